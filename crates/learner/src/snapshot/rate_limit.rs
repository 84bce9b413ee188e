//! Limits the rate of a *join*, in which a new learner fetches a snapshot and then the log after
//! it. The limit protects the latency of the cluster's clients.
//!
//! The learner pauses after each chunk, so that a snapshot arrives at no more than
//! `join_bytes_per_s`. The log arrives at half that rate, because it must also be applied.
//!
//! A join must end even if the log grows faster than that. So the learner pauses only while it is
//! far enough ahead: it must have fetched at least [`SNAPSHOT_RATIO`] or [`LOG_RATIO`] times as
//! many bytes as the log has grown.
//!
//! For example, while a snapshot of 300 MB arrives, the log grows by at most 200 MB, which the
//! learner then lacks. From then on, the learner fetches at least 4 bytes for every 3 bytes of
//! growth. So it has caught up when the log has grown by another 600 MB. The total growth is 800
//! MB, or 8/3 of the snapshot. The [sender](super::sender) makes the acceptors keep up to three
//! times the snapshot's size, so none of those slots is truncated.
//!
//! Unless the operator has set `join_bytes_per_s`, pauses must also be *earned*: each newly chosen
//! slot allows a little more pause. So a learner joins a quiet cluster at full speed.
//!
//! The learner knows the log's growth from the leader's messages. Normally they contain the new
//! values. A learner that is far behind asks the leader to *withhold* the values, and the leader
//! then reports only their size.

use synod_protocol::message::Chosen;
use synod_protocol::role::Delay;
use synod_protocol::tuning::Tuning;
use synod_protocol::{ProposerId, Slot, Value};

use crate::timer::{Out, Timer};

/// Fetch at least 3 bytes of a snapshot while the log grows by 2.
const SNAPSHOT_RATIO: (u64, u64) = (3, 2);
/// Fetch at least 4 bytes of the log while it grows by 3.
const LOG_RATIO: (u64, u64) = (4, 3);
/// The milliseconds of pause that each newly chosen slot earns. At 500 slots per second, every
/// second earns a whole second of pause, so the full rate limit applies.
const PAUSE_MS_PER_SLOT: u64 = 2;
/// The most milliseconds of earned pause that can be saved for later.
const MAX_EARNED_MS: u64 = 500;

/// The rate limit of a join, until the learner has caught up with the log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct JoinRateLimit {
    withheld: Withheld,
    /// The phase of the join, or `None` if the learner isn't joining and so never pauses.
    phase: Option<Phase>,
    /// The earned milliseconds of pause, and the last slot that was counted. `None` if pauses
    /// needn't be earned.
    earned: Option<(u64, Slot)>,
}

impl JoinRateLimit {
    /// From this call on, pauses must be earned by newly chosen slots. The rate limit then depends
    /// on the cluster's write load.
    pub(super) fn follow_load(&mut self) {
        self.earned = Some((0, Slot::ZERO));
    }

    /// Called when the learner begins to fetch a snapshot, with `known` as the last chosen slot.
    /// The rate limit applies only if the learner `is_joining`.
    pub(super) fn begin(&mut self, is_joining: bool, known: Slot) {
        self.earned = self.earned.map(|_| (0, known));
        self.phase = is_joining.then(|| Phase::snapshot(known));
    }

    /// Called when the snapshot is complete. If the snapshot was rate-limited, so is the log after
    /// it.
    pub(super) fn on_snapshot_complete(&mut self, known: Slot) {
        self.phase = self.phase.take().map(|_| Phase::log(known));
    }

    /// Ends the rate limit, because the learner has caught up with the log.
    pub(super) fn end(&mut self) {
        self.phase = None;
    }

    pub(super) fn is_joining(&self) -> bool {
        self.phase.is_some()
    }

    /// Whether the next request must wait for the timer.
    pub(super) fn is_paused(&self) -> bool {
        self.phase.as_ref().is_some_and(|phase| phase.is_paused)
    }

    /// Measures the log's growth from a leader's message, which has new values or the number of
    /// bytes that the leader has withheld.
    pub(super) fn on_chosen(&mut self, from: ProposerId, chosen: &Chosen) {
        let withheld_bytes = self.withheld.update(from, chosen.withheld_bytes);
        if let Some(phase) = &mut self.phase {
            phase.on_streamed(chosen.first, &chosen.values);
            phase.on_withheld(withheld_bytes, chosen.prefix);
            if let Some((ms, counted)) = &mut self.earned
                && chosen.prefix > *counted
            {
                *ms = MAX_EARNED_MS.min(*ms + PAUSE_MS_PER_SLOT * (chosen.prefix.0 - counted.0));
                *counted = chosen.prefix;
            }
        }
    }

    /// Counts a chunk of `bytes`, and starts a pause if one is due. Returns whether the next
    /// request must wait for the timer.
    pub(super) fn pause_after(&mut self, bytes: u64, tuning: &Tuning, effects: &mut Out) -> bool {
        let Some(phase) = &mut self.phase else { return false };
        let mut pause_ms = phase.pause_ms(bytes, tuning);
        if let Some((earned_ms, _)) = &mut self.earned {
            pause_ms = pause_ms.map(|ms| ms.min(*earned_ms)).filter(|ms| *ms > 0);
            *earned_ms -= pause_ms.unwrap_or(0);
            phase.is_paused = pause_ms.is_some();
        }
        if let Some(pause_ms) = pause_ms {
            effects.set_timer(Timer::Pace, Delay::exactly(pause_ms));
        }
        pause_ms.is_some()
    }

    /// Called when the timer fires. Returns whether that ends a pause.
    pub(super) fn on_timer(&mut self) -> bool {
        self.phase.as_mut().is_some_and(|phase| std::mem::take(&mut phase.is_paused))
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Phase {
    /// The minimum ratio of fetched bytes to the log's growth, as numerator and denominator.
    min_ratio: (u64, u64),
    /// The factor by which pauses are lengthened: 1 for the snapshot, and 2 for the log.
    pause_factor: u64,
    /// Bytes fetched in this phase.
    fetched_bytes: u64,
    /// Bytes by which the log has grown in this phase.
    growth_bytes: u64,
    /// The last slot that was counted as growth, or was chosen before this phase.
    counted: Slot,
    /// Whether the next request must wait for the timer.
    is_paused: bool,
}

impl Phase {
    /// The phase that fetches the snapshot. `known` is the last chosen slot at its start.
    fn snapshot(known: Slot) -> Phase {
        Phase {
            min_ratio: SNAPSHOT_RATIO,
            pause_factor: 1,
            fetched_bytes: 0,
            growth_bytes: 0,
            counted: known,
            is_paused: false,
        }
    }

    /// The phase that fetches the log after the snapshot.
    fn log(known: Slot) -> Phase {
        Phase { min_ratio: LOG_RATIO, pause_factor: 2, ..Phase::snapshot(known) }
    }

    /// Counts the values that the leader has streamed as growth.
    fn on_streamed(&mut self, first: Slot, values: &[Value]) {
        for (slot, value) in (first.0..).zip(values) {
            if slot > self.counted.0 {
                self.growth_bytes += value.len() as u64;
                self.counted = Slot(slot);
            }
        }
    }

    /// Counts another `bytes` of withheld values as growth. They belong to slots up to `prefix`.
    fn on_withheld(&mut self, bytes: u64, prefix: Slot) {
        if bytes > 0 {
            self.growth_bytes += bytes;
            self.counted = self.counted.max(prefix);
        }
    }

    /// Counts a chunk of `bytes`. Returns the milliseconds to pause before the next request, if
    /// any.
    fn pause_ms(&mut self, bytes: u64, tuning: &Tuning) -> Option<u64> {
        self.fetched_bytes += bytes;
        let (numerator, denominator) = self.min_ratio;
        let is_ahead =
            self.fetched_bytes.saturating_mul(denominator) >= self.growth_bytes.saturating_mul(numerator);
        // Cap the pause, because the sender drops its snapshot if it gets no request for
        // `snapshot_keep_ms`.
        let max_ms = tuning.snapshot_keep_ms / 4;
        let pause_ms =
            (bytes.saturating_mul(1_000) / tuning.join_bytes_per_s).saturating_mul(self.pause_factor);
        self.is_paused = pause_ms > 0 && max_ms > 0 && is_ahead;
        self.is_paused.then_some(pause_ms.min(max_ms))
    }
}

/// Tracks the total size of the values that the leader has withheld from this learner.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Withheld {
    /// The leader, and the total that it last reported. `None` if it streams all values.
    reported: Option<(ProposerId, u64)>,
}

impl Withheld {
    /// Records that `from` has withheld a total of `bytes`. Returns the increase since its last
    /// report.
    fn update(&mut self, from: ProposerId, bytes: u64) -> u64 {
        let before = self.reported.filter(|(leader, _)| *leader == from).map_or(0, |(_, bytes)| bytes);
        self.reported = (bytes > 0).then_some((from, bytes));
        // A lower total means that the leader has restarted its count.
        bytes.checked_sub(before).unwrap_or(bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn values(count: usize) -> Vec<Value> {
        vec![Value::new(vec![7; 100].into()); count]
    }

    #[test]
    fn a_snapshot_is_rate_limited_while_it_outpaces_the_log_by_half() {
        let tuning = Tuning { join_bytes_per_s: 10_000, ..Tuning::default() };
        let mut phase = Phase::snapshot(Slot(9));
        assert_eq!(phase.pause_ms(1_000, &tuning), Some(100));
        assert!(phase.is_paused);
        // Slots chosen before the start, and slots sent again, aren't growth.
        phase.on_streamed(Slot(5), &values(8));
        phase.on_streamed(Slot(8), &values(5));
        assert_eq!(phase.growth_bytes, 300);
        assert_eq!(phase.pause_ms(0, &tuning), None, "nothing came");
        phase.on_streamed(Slot(13), &values(3));
        phase.on_streamed(Slot(16), &values(2));
        assert_eq!(phase.pause_ms(190, &tuning), None, "1,190 for 800");
        assert_eq!(phase.pause_ms(10, &tuning), Some(1), "1,200 for 800");
        assert_eq!(phase.pause_ms(1_000_000, &tuning), Some(tuning.snapshot_keep_ms / 4));
    }

    #[test]
    fn the_log_pauses_twice_as_long_and_comes_a_third_faster_than_it_grows() {
        let tuning = Tuning { join_bytes_per_s: 10_000, ..Tuning::default() };
        let mut phase = Phase::log(Slot(0));
        phase.on_streamed(Slot(1), &values(12));
        assert_eq!(phase.pause_ms(1_590, &tuning), None);
        assert_eq!(phase.pause_ms(10, &tuning), Some(2));
        assert_eq!(phase.pause_ms(1_000, &tuning), Some(200));
    }

    #[test]
    fn a_join_that_follows_the_load_pauses_only_as_long_as_writes_have_earned() {
        let mut limit = JoinRateLimit::default();
        limit.follow_load();
        limit.begin(true, Slot(9));
        let pauses = |limit: &mut JoinRateLimit| {
            (0..9).filter(|_| limit.pause_after(1 << 20, &Tuning::default(), &mut Out::default())).count()
        };
        assert_eq!(pauses(&mut limit), 0);
        limit.earned = Some((40, Slot(29)));
        assert_eq!(pauses(&mut limit), 2);
        assert!(!limit.is_paused());
    }

    #[test]
    fn what_is_withheld_is_growth_once() {
        let (mut withheld, mut phase) = (Withheld::default(), Phase::log(Slot(4)));
        let (p1, p2) = (ProposerId(1), ProposerId(2));
        for (from, bytes, prefix, growth_bytes) in [
            (p1, 0, 4, 0),
            (p1, 500, 9, 500),
            (p1, 500, 9, 500),
            (p1, 800, 12, 800),
            (p2, 50, 13, 850),
            (p2, 60, 14, 860),
            (p2, 7, 15, 867),
        ] {
            phase.on_withheld(withheld.update(from, bytes), Slot(prefix));
            assert_eq!(phase.growth_bytes, growth_bytes, "{from} {bytes}");
        }
        // Slot 14 was counted as withheld, so it doesn't count again.
        phase.on_streamed(Slot(14), &values(3));
        assert_eq!(phase.growth_bytes, 967);
    }
}
