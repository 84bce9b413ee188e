//! The grace periods of log truncation. Once at least half of the learners have synced a slot,
//! acceptors still keep it for a grace period, so that the other learners can catch up without a
//! snapshot. A period isn't measured in time, but in the bytes by which the log has grown.

use std::collections::VecDeque;

use synod_protocol::tuning::{SLOT_BYTES, Tuning, journal_bytes};
use synod_protocol::{Slot, Value};

/// The slots whose grace period has begun.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct GracePeriods {
    /// Runs of consecutive slots whose periods began together, oldest first. Each entry has the
    /// run's last slot, and the value of `grown_bytes` when its period began.
    runs: VecDeque<(Slot, u64)>,
    /// Bytes by which the acceptors' journals have grown while some slot was in its grace period.
    grown_bytes: u64,
}

impl GracePeriods {
    pub(super) fn record_chosen(&mut self, values: &[Value]) {
        if !self.runs.is_empty() {
            self.grown_bytes += values.iter().map(|value| journal_bytes(value.len() as u64)).sum::<u64>();
        }
    }

    /// Begins the grace period of the slots up to `slot`, which enough learners have synced.
    pub(super) fn begin(&mut self, slot: Slot) {
        if self.runs.back().is_none_or(|(last, _)| *last < slot) {
            self.runs.push_back((slot, self.grown_bytes));
        }
    }

    /// The last slot that is in its grace period; zero if there is none.
    pub(super) fn last_slot(&self) -> Slot {
        self.runs.back().map_or(Slot::ZERO, |(slot, _)| *slot)
    }

    /// The highest slot for which the log has grown by at least `bytes` since its grace period
    /// began.
    pub(super) fn last_older_than(&self, bytes: u64, chosen: Slot, tuning: &Tuning) -> Slot {
        let older = self.runs.iter().take_while(|(_, began)| self.grown_bytes - began >= bytes);

        // `grown_bytes` doesn't include the growth under earlier leaders. So also estimate the
        // growth from the number of later slots, each of which takes at least `SLOT_BYTES`. A
        // slot's period begins only when checkpoints include it. So the estimate adds
        // `checkpoint_bytes`, the growth of the log between two checkpoints.
        let slots = bytes.saturating_add(tuning.checkpoint_bytes).div_ceil(SLOT_BYTES);
        older.map(|(slot, _)| *slot).fold(Slot(chosen.0.saturating_sub(slots)), Slot::max)
    }

    /// Forgets the slots that have been truncated.
    pub(super) fn drop_below(&mut self, floor: Slot) {
        self.runs.retain(|(slot, _)| *slot >= floor);
    }
}
