//! The quorum check, like `CheckQuorum` in etcd-io/raft. A leader steps down when no Phase-2 quorum
//! of acceptors has replied for a whole *period*. Such a leader can't serve any client, so another
//! proposer should take over.
//!
//! The first period lasts an election timeout, and each later period lasts `step_down_ms`.
//! `progress.rs` records which acceptors have replied. The timer fires several times during a long
//! period, because it also drives the timeouts of a reconfiguration. Each firing is called a
//! *check*, but only the last check of a period tests for a quorum.

use synod_protocol::role::Delay;
use synod_protocol::transport::timeouts::Timeouts;

use crate::progress::ProgressTracker;
use crate::timer::{Out, Timer};

/// No Phase-2 quorum has replied for a whole period, so the leader should step down.
#[derive(Debug)]
pub struct NoQuorum;

/// The quorum check of one ballot.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct QuorumCheck {
    /// The length of the current period, in milliseconds. It is 0 until the first period starts.
    period_ms: u64,
    /// How many more times the timer has to be set in this period.
    checks_left: u64,
}

impl QuorumCheck {
    /// Starts a period, and sets [`Timer::Check`] for its first check.
    pub(super) fn start_period(&mut self, progress: &ProgressTracker, times: Timeouts, effects: &mut Out) {
        self.period_ms = period_ms(progress, times);
        self.checks_left = Timeouts::checks_in(self.period_ms);
        self.continue_period(effects);
    }

    /// Sets the timer for the period's next check. Returns false if no check is left, which means
    /// that the period has ended.
    pub(super) fn continue_period(&mut self, effects: &mut Out) -> bool {
        let Some(left) = self.checks_left.checked_sub(1) else { return false };
        self.checks_left = left;
        effects.set_timer(Timer::Check, Delay::exactly(self.check_ms()));
        true
    }

    /// The time between two checks.
    pub(super) fn check_ms(&self) -> u64 {
        self.period_ms.div_ceil(Timeouts::checks_in(self.period_ms))
    }

    /// Starts the first period, if it hasn't begun. Restarts the current period if it is more than
    /// twice as long as a new period would be. Periods grow with the measured round trips and
    /// syncs, so that happens when those times have dropped sharply.
    pub(super) fn on_heartbeat(&mut self, progress: &ProgressTracker, times: Timeouts, effects: &mut Out) {
        if self.period_ms == 0 || self.period_ms > 2 * period_ms(progress, times) {
            self.start_period(progress, times, effects);
        }
    }
}

/// The length of a period that starts at this moment.
fn period_ms(progress: &ProgressTracker, times: Timeouts) -> u64 {
    if progress.is_first_period() { times.election_timeout_ms } else { times.step_down_ms }
}
