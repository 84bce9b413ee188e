//! Holds back the results of transactions that have deleted a large range, until the number of
//! deleted keys is known. Such a delete only adds a *range tombstone*, which hides the keys. They
//! are counted later, in the background.
//!
//! Every learner completes these results and caches the most recent ones, so the client may request
//! them from any learner. They aren't stored on disk. No checkpoint begins until the keys are
//! counted, so a learner that crashes earlier applies the transaction again, and recomputes them.

use std::collections::{BTreeMap, VecDeque};

use synod_protocol::command::{Outcome, Reply};
use synod_protocol::message::{QueryResult, RangeQuery, ToClient};
use synod_protocol::metamorphic::Cap;
use synod_protocol::txn::StepResult;
use synod_protocol::{ClientId, Revision};
use synod_store::{Storage, TxnResults};

use crate::admission::{Admission, Request, may_serve};
use crate::outbox::Outbox;
use crate::query::{busy, send_result};
use crate::session::Sessions;
use crate::state::State;
use crate::timer::Out;

/// When the cached results exceed this many bytes, the oldest complete ones are evicted.
const MAX_CACHED_BYTES: Cap<u64> = Cap::size(2 << 20, 1..=1_500);

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct DeleteResults {
    /// The tombstones whose keys aren't counted yet, oldest first. Each has its revision, and the
    /// index of the transaction step whose result needs the count.
    uncounted: VecDeque<(Revision, Option<usize>)>,
    /// The cached results by revision, each with its size in bytes.
    cached: BTreeMap<Revision, (TxnResults, u64)>,
    cached_bytes: u64,
    /// Results that have just been completed, and haven't been sent yet.
    completed: Vec<TxnResults>,
    /// `Some` while a transaction is being applied whose results lack a count. The number is the
    /// size of its results in bytes.
    applying: Option<u64>,
}

impl DeleteResults {
    /// Records that the current transaction has added a range tombstone, in this step.
    pub(crate) fn on_tombstone(&mut self, revision: Revision, step: Option<usize>) {
        self.uncounted.push_back((revision, step));
        self.applying = step.map(|_| 0);
    }

    /// Records that the current transaction's results take `bytes`. If `has_results`, a call of
    /// `on_txn_results` follows.
    pub(crate) fn on_txn_read(&mut self, bytes: u64, has_results: bool) {
        self.applying = self.applying.and(has_results.then_some(bytes));
    }

    /// Returns the results of an applied transaction if they are complete. If they lack a count,
    /// caches them instead.
    pub(crate) fn on_txn_results(&mut self, results: TxnResults) -> Option<TxnResults> {
        let Some(bytes) = self.applying.take() else { return Some(results) };
        while self.cached_bytes > MAX_CACHED_BYTES.get()
            && self.cached.keys().next().is_some_and(|oldest| !self.is_incomplete(*oldest))
        {
            self.cached_bytes -= self.cached.pop_first().map_or(0, |(_, (_, bytes))| bytes);
        }
        self.cached_bytes += bytes;
        self.cached.insert(results.revision, (results, bytes));
        None
    }

    /// Adds the count of the keys under the oldest tombstone to the results of its transaction.
    pub(crate) fn on_counted(&mut self, count: u64) {
        let Some((revision, Some(step))) = self.uncounted.pop_front() else { return };
        let is_complete = !self.is_incomplete(revision);
        let Some((results, _)) = self.cached.get_mut(&revision) else { return };
        if let Some(StepResult::Deleted(deleted)) = results.steps.get_mut(step) {
            *deleted += count;
        }
        self.completed.extend(is_complete.then(|| results.clone()));
    }

    /// Whether the cached results of this revision still lack a count.
    fn is_incomplete(&self, revision: Revision) -> bool {
        self.uncounted.front().is_some_and(|(oldest, _)| *oldest <= revision)
    }

    /// The revision of the cached results that belong to this reply.
    fn cached_for(&self, reply: &Reply) -> Option<Revision> {
        let Outcome::Txn { revision, .. } = reply.outcome else { return None };
        revision.filter(|revision| self.cached.contains_key(revision))
    }

    /// Tells clients that their deleted keys are still being counted. Each reply in the outbox
    /// whose results lack a count is replaced by a `Counting` message.
    ///
    /// `attached` is a client that has just attached to its session. It gets `Counting` even if its
    /// results are complete, because it has missed them and must request them.
    pub(crate) fn announce_counting(
        &self,
        attached: Option<ClientId>,
        outbox: &mut Outbox,
        effects: &mut Out,
    ) {
        let lacks_results = |client, reply: &Reply| {
            self.cached_for(reply)
                .is_some_and(|revision| attached == Some(client) || self.is_incomplete(revision))
        };
        for (client, reply) in outbox.take_replies(lacks_results) {
            effects.send(client, ToClient::Counting(reply));
        }
    }

    /// Sends the newly completed results to the clients that are attached to their sessions.
    pub(crate) fn send_completed<S: Storage>(
        &mut self,
        sessions: &Sessions,
        outbox: &mut Outbox,
        state: &State<S>,
        effects: &mut Out,
    ) {
        let completed = std::mem::take(&mut self.completed);
        for results in completed.iter().filter(|_| may_serve(state)) {
            let Some(client) = sessions.client(results.session) else { continue };
            // Also send the ordinary reply. Clients of Synod's first release ignore `Counting`, and
            // are still waiting for that reply.
            for reply in state.machine.cached_replies(results.session, &[results.sequence]) {
                outbox.push_reply(client, reply);
            }
        }
        sessions.send_txn_results(completed, state, effects);
    }

    /// Answers a client that requests the results of its transaction. This learner has already
    /// applied that transaction.
    pub(crate) fn answer<S: Storage>(
        &self,
        client: ClientId,
        query: &RangeQuery,
        admission: &mut Admission,
        state: &State<S>,
        effects: &mut Out,
    ) {
        let cached = query.revision.and_then(|revision| self.cached.get(&revision));
        let result = match cached.filter(|(results, _)| admission.may_attach(client, results.session, state))
        {
            None => QueryResult::Elsewhere { oldest: state.machine.revision() },
            Some((results, _)) if self.is_incomplete(results.revision) => busy(state),
            Some((results, bytes)) => match admission.admit(client, Request::RangeDeleteResults, state) {
                Err(rejection) => rejection.into_result(state),
                Ok(()) => {
                    admission.charge_reply(client, *bytes);
                    let TxnResults { session, sequence, revision, steps } = results.clone();
                    return effects.send(client, ToClient::Done { session, sequence, revision, steps });
                }
            },
        };
        send_result(client, query.id, result, state, effects);
    }

    pub(super) fn assert_invariants(&self) {
        let (counted, actual) =
            (self.cached_bytes, self.cached.values().map(|(_, bytes)| bytes).sum::<u64>());
        assert!(
            counted == actual,
            "I14: results of range deletes count as {counted} bytes, but take {actual}"
        );
    }
}
