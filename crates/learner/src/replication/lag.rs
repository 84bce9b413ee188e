//! Measures whether this learner is keeping up with the log, catching up, or stuck.
//!
//! A leader is useless if none of the learners that it reaches can apply a write, because clients
//! then get no replies. So each learner reports its lag to the proposers, which use it to rank
//! their fitness to lead. The lag is reported as a `Handicap`: `LearnerBehind` if the learner is
//! catching up, and `NoLearner` if it is stuck.
//!
//! Only progress is measured, so the cause of a lag doesn't matter. For example, the learner may be
//! unable to reach a source of its next slot, or its apply loop may be stalled. Safety doesn't
//! depend on this measurement.

use synod_protocol::transport::timeouts::Timeouts;
use synod_protocol::{Handicap, Slot};

/// A learner is behind if it takes too long to apply a slot that it knows to be chosen. The limit
/// is this multiple of the learner's basic timeout, `patience_ms`.
const BEHIND_TIMEOUTS: u64 = 2;
/// A learner is stuck if it makes no progress for this many times `patience_ms`.
const STUCK_TIMEOUTS: u64 = 4;

/// A learner's progress. A change in either field counts as progress.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Position {
    pub(super) applied: Slot,
    /// The bytes of a snapshot that were received so far, if a snapshot is needed.
    pub(super) snapshot_bytes: Option<u64>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Lag {
    position: Position,
    /// The lag is sampled with one slot at a time. `target` is the last chosen slot when the sample
    /// began, and `target_ms` is the time since then.
    target: Slot,
    target_ms: u64,
    /// The milliseconds that it took to reach the previous target.
    last_target_ms: u64,
    /// Milliseconds without progress, while there was something to apply.
    idle_ms: u64,
    handicap: Handicap,
    /// Whether the learner has reached a target in time since its start.
    has_caught_up: bool,
}

impl Lag {
    /// The lag, in the form in which it is reported to the proposers.
    pub(super) fn handicap(&self) -> Handicap {
        self.handicap
    }

    /// Whether the learner is lagging, and has never been caught up since it started. If so, it
    /// advises clients to try another learner. A lag that begins later doesn't count, because the
    /// other learners may then be lagging just as much.
    #[inline]
    pub(super) fn is_recovering(&self) -> bool {
        self.handicap != Handicap::None && !self.has_caught_up
    }

    /// Updates the handicap after `elapsed_ms`. The slots up to `known` are chosen.
    ///
    /// `is_fetching` means that a large reply is still arriving, or that a rate limit delays the
    /// next request. Such a learner doesn't count as stuck.
    pub(super) fn on_tick(
        &mut self,
        elapsed_ms: u64,
        position: Position,
        known: Slot,
        is_fetching: bool,
        times: Timeouts,
    ) {
        let has_moved = std::mem::replace(&mut self.position, position) != position;
        let is_idle = !has_moved && !is_fetching && position.applied < known;
        self.idle_ms = if is_idle { self.idle_ms + elapsed_ms } else { 0 };

        self.target_ms += elapsed_ms;
        if position.applied >= self.target {
            self.has_caught_up |= self.target > Slot::ZERO && self.handicap == Handicap::None;
            self.target = known;
            self.last_target_ms = std::mem::take(&mut self.target_ms);
        }

        let is_late = self.target_ms.max(self.last_target_ms) > BEHIND_TIMEOUTS * times.patience_ms();
        self.handicap = if self.idle_ms > STUCK_TIMEOUTS * times.patience_ms() {
            Handicap::NoLearner
        } else if is_late || position.snapshot_bytes.is_some() {
            Handicap::LearnerBehind
        } else {
            Handicap::None
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The handicaps in order, while the applied and the known slot take these steps in each tick.
    fn handicaps(known: u64, runs: &[(u64, u64, u64)]) -> Vec<Handicap> {
        let (mut lag, mut applied, mut known, mut all) = (Lag::default(), 0, known, Vec::new());
        for &(ticks, applied_step, known_step) in runs {
            for _ in 0..ticks {
                known += known_step;
                applied = known.min(applied + applied_step);
                let position = Position { applied: Slot(applied), snapshot_bytes: None };
                lag.on_tick(100, position, Slot(known), false, Timeouts::default());
                all.push(lag.handicap());
            }
        }
        all.dedup();
        all
    }

    #[test]
    fn a_learner_is_judged_by_its_progress() {
        use Handicap::{LearnerBehind, NoLearner, None};
        assert_eq!(handicaps(0, &[(99, 0, 0)]), [None], "a quiet cluster");
        assert_eq!(handicaps(30, &[(99, 10, 10)]), [None], "a steady lag of three ticks");
        assert_eq!(handicaps(500, &[(200, 20, 10)]), [None, LearnerBehind, None]);
        assert_eq!(
            handicaps(5, &[(99, 0, 0), (9, 5, 0)]),
            [None, LearnerBehind, NoLearner, LearnerBehind, None]
        );
    }
}
