//! The quorum check, like `CheckQuorum` in etcd-io/raft. A leader steps down when no Phase-2 quorum
//! of acceptors has replied for a whole period. Such a leader can serve no client, so another
//! proposer should take over (I15). A user of [`crate::Leader`] that has no handovers may also let
//! it step down after several periods without a learner.
//!
//! The first period lasts an election timeout, and each later one `step_down_ms`. The progress
//! tracker records which acceptors have replied. A long period has several checks, because those
//! are also the clock of a reconfiguration.

use synod_protocol::role::Delay;
use synod_protocol::transport::timeouts::Timeouts;

use crate::progress::ProgressTracker;
use crate::timer::{Out, Timer};

/// Consecutive checks without a learner after which a leader steps down.
const MAX_CHECKS_WITHOUT_LEARNER: u64 = 5;

/// Why a leader should step down.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StepDownReason {
    /// No Phase-2 quorum replied for a whole period.
    NoQuorum,
    /// No learner was subscribed for five periods.
    NoLearner,
}

/// The quorum check of one ballot.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct QuorumCheck {
    /// Consecutive checks at which no member learner was subscribed.
    checks_without_learner: u64,
    /// The length of the current period, in milliseconds. 0 before the first.
    period_ms: u64,
    /// The checks before the one that ends it.
    checks_left: u64,
}

impl QuorumCheck {
    /// Starts a period, at whose end [`Timer::Check`] fires.
    pub(super) fn start_period(&mut self, progress: &ProgressTracker, times: Timeouts, effects: &mut Out) {
        self.period_ms = period_ms(progress, times);
        self.checks_left = Timeouts::checks_in(self.period_ms);
        self.continue_period(effects);
    }

    /// Sets the timer of the period's next check. False if it has none left.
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

    /// Starts the first period. Restarts the current one if its timer was set while the network
    /// seemed far slower.
    pub(super) fn on_heartbeat(&mut self, progress: &ProgressTracker, times: Timeouts, effects: &mut Out) {
        if self.period_ms == 0 || self.period_ms > 2 * period_ms(progress, times) {
            self.start_period(progress, times, effects);
        }
    }

    /// Judges the period that has ended.
    pub(super) fn check(&mut self, has_quorum: bool, has_learner: bool) -> Result<(), StepDownReason> {
        if !has_quorum {
            return Err(StepDownReason::NoQuorum);
        }
        self.checks_without_learner = if has_learner { 0 } else { self.checks_without_learner + 1 };
        if self.checks_without_learner >= MAX_CHECKS_WITHOUT_LEARNER {
            return Err(StepDownReason::NoLearner);
        }
        Ok(())
    }
}

/// The length of a period that starts at this moment.
fn period_ms(progress: &ProgressTracker, times: Timeouts) -> u64 {
    if progress.is_first_period() { times.election_timeout_ms } else { times.step_down_ms }
}
