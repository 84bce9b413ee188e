//! The results of transactions that have removed very many keys.
//!
//! Every learner completes them while it sweeps, and keeps the latest, so the caller may ask any.
//! A learner that is killed meanwhile applies the transaction again. Absent on purpose: the disk.

use std::collections::{BTreeMap, VecDeque};

use synod_protocol::cap::Cap;
use synod_protocol::command::{Outcome, Reply};
use synod_protocol::message::{Query, Sight, ToClient};
use synod_protocol::txn::Done;
use synod_protocol::{ClientId, Revision};
use synod_store::{Results, Storage};

use crate::clients::answers;
use crate::looking::{busy, tell};
use crate::{Learner, Out};

/// Bytes of results beyond which the oldest are forgotten, once they are whole (I14).
const KEPT_BYTES: Cap<u64> = Cap::part(2 << 20, 1..=1_500);

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Counts {
    /// For each sweep that still counts: its revision, and the step that lacks the number.
    lacking: VecDeque<(Revision, Option<usize>)>,
    /// Results by their revision, each with its bytes.
    kept: BTreeMap<Revision, (Results, u64)>,
    kept_bytes: u64,
    /// Results that have become whole in this batch.
    untold: Vec<Results>,
    /// The bytes of the transaction that is being applied, if it lacks a number.
    applying: Option<u64>,
}

impl Counts {
    /// A sweep begins.
    pub(crate) fn begin(&mut self, revision: Revision, step: Option<usize>) {
        self.lacking.push_back((revision, step));
        self.applying = step.map(|_| 0);
    }

    /// A transaction has read so many bytes. Its results follow if they are told.
    pub(crate) fn on_read(&mut self, bytes: u64, is_told: bool) {
        self.applying = self.applying.and(is_told.then_some(bytes));
    }

    /// A transaction is applied. Returns its results if they are whole.
    pub(crate) fn on_done(&mut self, results: Results) -> Option<Results> {
        let Some(bytes) = self.applying.take() else { return Some(results) };
        while self.kept_bytes > KEPT_BYTES.get() && self.kept.keys().next().is_some_and(|at| !self.lacks(*at))
        {
            self.kept_bytes -= self.kept.pop_first().map_or(0, |(_, (_, bytes))| bytes);
        }
        self.kept_bytes += bytes;
        self.kept.insert(results.revision, (results, bytes));
        None
    }

    /// The oldest sweep has counted its keys.
    pub(crate) fn on_counted(&mut self, count: u64) {
        let Some((revision, Some(step))) = self.lacking.pop_front() else { return };
        let is_whole = !self.lacks(revision);
        let Some((results, _)) = self.kept.get_mut(&revision) else { return };
        if let Some(Done::Deleted(first)) = results.steps.get_mut(step) {
            *first += count;
        }
        self.untold.extend(is_whole.then(|| results.clone()));
    }

    /// Whether the results that are kept for this revision lack a number.
    fn lacks(&self, revision: Revision) -> bool {
        self.lacking.front().is_some_and(|(oldest, _)| *oldest <= revision)
    }

    /// The revision of the results that are kept for this reply.
    fn kept_for(&self, reply: &Reply) -> Option<Revision> {
        let Outcome::Txn { revision, .. } = reply.outcome else { return None };
        revision.filter(|revision| self.kept.contains_key(revision))
    }
}

impl<S: Storage> Learner<S> {
    /// Sends `Counting` in place of replies whose results lack a number. A client that has just
    /// `attached` has missed whole results too: it will ask for them.
    pub(crate) fn announce_counts(&mut self, attached: Option<ClientId>, effects: &mut Out) {
        let counts = &self.sweeper.counts;
        let is_missed = |client, reply: &Reply| {
            counts.kept_for(reply).is_some_and(|revision| attached == Some(client) || counts.lacks(revision))
        };
        for (client, reply) in self.clients.outgoing.take_replies(is_missed) {
            effects.send(client, ToClient::Counting(reply));
        }
    }

    /// Tells attached clients the results that have become whole.
    pub(super) fn tell_counted(&mut self, effects: &mut Out) {
        let (clients, state) = (&mut self.clients, &self.state);
        let whole = std::mem::take(&mut self.sweeper.counts.untold);
        for results in whole.iter().filter(|_| answers(state)) {
            let Some(client) = clients.attachments.client(results.session) else { continue };
            // Clients of the first release ignore `Counting`, and still wait for the reply.
            for reply in state.machine.kept_replies(results.session, &[results.sequence]) {
                clients.outgoing.reply(client, reply);
            }
        }
        clients.tell_done(whole, state, effects);
    }

    /// Answers a client that asks for the results of its transaction, which is applied here.
    pub(crate) fn tell_steps(&mut self, client: ClientId, look: &Query, effects: &mut Out) {
        let (counts, clients, state) = (&self.sweeper.counts, &mut self.clients, &self.state);
        let kept = look.revision.and_then(|revision| counts.kept.get(&revision));
        let sight = match kept.filter(|(it, _)| clients.acting.may_attach(client, it.session, &state.machine))
        {
            None => Sight::Elsewhere { oldest: state.machine.revision() },
            Some((results, _)) if counts.lacks(results.revision) || !answers(state) => busy(state),
            Some(_) if let Some(retry_ms) = clients.shares.put_off(client) => Sight::Busy { retry_ms },
            Some((results, bytes)) => {
                clients.shares.answer(client, *bytes);
                let Results { session, sequence, revision, steps } = results.clone();
                return effects.send(client, ToClient::Done { session, sequence, revision, steps });
            }
        };
        tell(client, look.id, sight, state, effects);
    }
}
