//! The pace at which a learner [sweeps removed keys away](synod_store::Sweeping), and who waits for
//! that: the caller for their number, checkpoints and snapshots for the end.

mod counts;

use std::collections::BTreeMap;

use synod_protocol::NodeId;
use synod_protocol::cap::Cap;
use synod_protocol::message::SnapshotFetch;
use synod_protocol::role::{Delay, Misdirected};
use synod_store::{Storage, Sweeping};

use crate::{Learner, Out, Timer};
use counts::Counts;

/// Bytes of later changes that may wait in memory for a sweep. Beyond that, slots wait (I14).
pub(crate) const HELD_BACK_BYTES: Cap<u64> = Cap::part(48 << 20, 1..=12_000);
/// Milliseconds between two parts, and the same while the disk lags behind with the past.
const PAUSE_MS: u64 = 1;
const LONG_PAUSE_MS: u64 = 20;
/// Bytes of slots that may come ahead of their time while the storage's room is scarce.
const AHEAD_BYTES: u64 = 256 << 10;

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Sweeper {
    pub(crate) counts: Counts,
    /// Bytes of the slots since all was swept, and whether one has come since the last part.
    applied_bytes: u64,
    has_applied: bool,
    /// Bytes of slots that were let in bit by bit, after the first ones.
    rationed_bytes: u64,
    /// After a sweep, while the storage's room is scarce: bytes of slots that came ahead of time.
    ahead_bytes: u64,
    /// Requests for a new snapshot.
    fetches: BTreeMap<NodeId, SnapshotFetch>,
    is_timer_set: bool,
}

impl Sweeper {
    #[inline]
    pub(crate) fn note_applied(&mut self, value_bytes: u64, storage: &Sweeping<impl Storage>) {
        if !storage.is_swept() {
            (self.applied_bytes, self.has_applied) = (self.applied_bytes + value_bytes, true);
        } else if storage.scarce_bytes().is_some() {
            self.ahead_bytes += value_bytes;
        }
    }

    /// Whether the next slot may be applied before the timer fires.
    #[inline]
    pub(crate) fn may_apply(&self) -> bool {
        self.ahead_bytes <= AHEAD_BYTES
            && (self.applied_bytes == 0
                || self.applied_bytes <= HELD_BACK_BYTES.get() / 6 + self.rationed_bytes)
    }

    /// Lets slots in for a small share of the memory that is left. So writers slow down, but don't
    /// stop. A slot holds back about twice its bytes: new values and old ones.
    fn ration(&mut self, scarce_bytes: Option<u64>) {
        let share_bytes = scarce_bytes.map_or(u64::MAX, |bytes| (bytes / 2_048).max(1 << 10));
        self.ahead_bytes = self.ahead_bytes.saturating_sub(share_bytes);
        if !self.may_apply() {
            self.rationed_bytes += (HELD_BACK_BYTES.get() / 3 - self.rationed_bytes) / 512;
        }
    }

    /// Bytes of the next part. It is small while others write. But their changes wait in memory
    /// for the end, and so does the next checkpoint: the more there are, the larger it is.
    fn part_bytes(&mut self, chunk_bytes: u64, held_back_bytes: u64) -> u64 {
        let least_bytes = chunk_bytes / if std::mem::take(&mut self.has_applied) { 8 } else { 2 };
        least_bytes + self.applied_bytes.max(held_back_bytes / 2) / 16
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

    /// Ends a batch while there is something to sweep, or slots must wait.
    pub(crate) fn watch_sweep(&mut self, effects: &mut Out) {
        self.tell_counted(effects);
        self.announce_counts(None, effects);
        if !std::mem::replace(&mut self.sweeper.is_timer_set, true) {
            let pause_ms = if self.watching.past.is_ahead_of_shelf() { LONG_PAUSE_MS } else { PAUSE_MS };
            effects.set_timer(Timer::Removed, Delay::exactly(pause_ms));
        }
    }

    /// Sweeps a part.
    pub(crate) fn on_removed_timer(&mut self, effects: &mut Out) {
        self.sweeper.is_timer_set = false;
        let (past, chunk_bytes) = (&mut self.watching.past, self.state.config.tuning.chunk_bytes);
        let most_bytes = match past.is_ahead_of_shelf() {
            true => chunk_bytes / 2,
            false => self.sweeper.part_bytes(chunk_bytes, past.held_back_bytes()),
        };
        if let Some(count) = self.state.machine.sweep(most_bytes, past) {
            self.sweeper.counts.on_counted(count);
        }
        self.tell_counted(effects);
        self.sweeper.ration(self.state.machine.storage().scarce_bytes());
        if self.state.machine.storage().is_swept() {
            (self.sweeper.applied_bytes, self.sweeper.rationed_bytes) = (0, 0);
            for (from, fetch) in std::mem::take(&mut self.sweeper.fetches) {
                let _has_no_place = self.giving.on_snapshot_fetch(from, fetch, &self.state, effects);
            }
        }
        self.learn_waiting(effects);
    }
}
