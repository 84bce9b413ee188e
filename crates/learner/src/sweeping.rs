//! The pace at which a learner [sweeps removed keys away](synod_store::Sweeping), and who waits for
//! that: the caller for their number, checkpoints and snapshots for the end.

use std::collections::{BTreeMap, VecDeque};

use synod_protocol::NodeId;
use synod_protocol::command::Reply;
use synod_protocol::message::{SnapshotFetch, ToClient};
use synod_protocol::role::{Delay, Misdirected};
use synod_protocol::txn::Done;
use synod_store::{Results, Storage};

use crate::clients::answers;
use crate::{Learner, Out, Timer};

/// Bytes of later changes that may wait in memory for a sweep. Beyond that, slots wait (I14).
pub(crate) const HELD_BACK_BYTES: u64 = 48 << 20;
/// Milliseconds between two parts, and the same while the disk lags behind with the past.
const PAUSE_MS: u64 = 1;
const LONG_PAUSE_MS: u64 = 20;

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Sweeper {
    /// For each sweep that still counts: the step of a transaction that waits for the number.
    steps: VecDeque<Option<usize>>,
    /// Those transactions, each with how many numbers it lacks.
    results: VecDeque<(Results, usize)>,
    /// How many numbers the transaction lacks that is being applied.
    lacking: usize,
    /// Requests for a new snapshot.
    fetches: BTreeMap<NodeId, SnapshotFetch>,
    is_timer_set: bool,
}

impl Sweeper {
    /// A sweep begins.
    pub(crate) fn begin(&mut self, step: Option<usize>) {
        self.steps.push_back(step);
        self.lacking += usize::from(step.is_some());
    }

    /// A transaction is applied. Returns its results if they are whole.
    pub(crate) fn on_done(&mut self, results: Results) -> Option<Results> {
        if self.lacking == 0 {
            return Some(results);
        }
        self.results.push_back((results, std::mem::take(&mut self.lacking)));
        None
    }

    /// A transaction has read too much to be told: nobody waits for its numbers.
    pub(crate) fn on_untold(&mut self) {
        let awaited = self.steps.iter_mut().rev().filter(|step| step.is_some());
        awaited.take(std::mem::take(&mut self.lacking)).for_each(|step| *step = None);
    }

    /// The oldest sweep has counted its keys. Returns results that are whole with that.
    fn on_counted(&mut self, count: u64) -> Option<Results> {
        let step = self.steps.pop_front()??;
        let (results, lacking) = self.results.front_mut()?;
        if let Some(Done::Deleted(first)) = results.steps.get_mut(step) {
            *first += count;
        }
        *lacking -= 1;
        if *lacking > 0 { None } else { self.results.pop_front().map(|(results, _)| results) }
    }

    fn counts_for(&self, reply: &Reply) -> bool {
        self.results.iter().any(|(it, _)| (it.session, it.sequence) == (reply.session, reply.sequence))
    }
}

impl<S: Storage> Learner<S> {
    /// A new snapshot begins only when all is swept.
    pub(crate) fn on_snapshot_fetch(
        &mut self,
        from: NodeId,
        fetch: SnapshotFetch,
        effects: &mut Out,
    ) -> Result<(), Misdirected> {
        if fetch.slot.is_none() && fetch.cursor.is_empty() && !self.state.machine.storage().is_swept() {
            self.sweeper.fetches.insert(from, fetch);
            return Ok(());
        }
        self.giving.on_snapshot_fetch(from, fetch, &self.state, effects)
    }

    /// Ends a batch while there is something to sweep.
    pub(crate) fn watch_sweep(&mut self, effects: &mut Out) {
        for (client, reply) in self.clients.outgoing.take_replies(|reply| self.sweeper.counts_for(reply)) {
            effects.send(client, ToClient::Counting(reply));
        }
        if !std::mem::replace(&mut self.sweeper.is_timer_set, true) {
            let pause_ms = if self.watching.past.is_ahead_of_shelf() { LONG_PAUSE_MS } else { PAUSE_MS };
            effects.set_timer(Timer::Removed, Delay::exactly(pause_ms));
        }
    }

    /// Sweeps a part. The more changes wait for the end, the larger it is.
    pub(crate) fn on_removed_timer(&mut self, effects: &mut Out) {
        self.sweeper.is_timer_set = false;
        let past = &mut self.watching.past;
        let more_bytes = if past.is_ahead_of_shelf() { 0 } else { past.held_back_bytes() / 8 };
        let most_bytes = self.state.config.tuning.chunk_bytes / 2 + more_bytes;
        if let Some(count) = self.state.machine.sweep(most_bytes, &mut |change| past.fill_hole(change)) {
            past.close_hole();
            if let Some(results) = self.sweeper.on_counted(count) {
                self.tell_counted(results, effects);
            }
        }
        if self.state.machine.storage().is_swept() {
            for (from, fetch) in std::mem::take(&mut self.sweeper.fetches) {
                let _has_no_place = self.giving.on_snapshot_fetch(from, fetch, &self.state, effects);
            }
        }
        self.learn_waiting(effects);
    }

    fn tell_counted(&mut self, results: Results, effects: &mut Out) {
        let (clients, state) = (&mut self.clients, &self.state);
        if let Some(client) = clients.attachments.client(results.session).filter(|_| answers(state)) {
            // Clients of the first release ignore `Counting`, and still wait for the reply.
            for reply in state.machine.kept_replies(results.session, &[results.sequence]) {
                clients.outgoing.reply(client, reply);
            }
        }
        clients.tell_done(vec![results], state, effects);
    }
}
