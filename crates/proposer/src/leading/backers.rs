//! Who answers the leader. It steps down when no Phase-2 quorum of acceptors does, or when no
//! learner is subscribed. Pure state.

use std::collections::BTreeSet;

use synod_protocol::role::Delay;
use synod_protocol::times::Times;
use synod_protocol::{AcceptorId, Rosters, Voter};

use crate::{Out, Timer};

/// Checks without a learner after which a leader steps down.
const MOST_CHECKS_WITHOUT_LEARNER: u64 = 5;

/// Why a leader should stop leading.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unfit {
    /// No Phase-2 quorum answered for a whole period.
    NoQuorum,
    /// No learner was subscribed for five periods.
    NoLearner,
}

/// The acceptors that have answered in this ballot, by periods. The first is an election timeout.
/// Each other one is the time after which a leader without a quorum steps down.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Backers {
    /// In this period.
    lately: BTreeSet<AcceptorId>,
    /// In the period before.
    before: BTreeSet<AcceptorId>,
    /// Checks in a row without a learner.
    checks_without_learner: u64,
    /// How long this period is, as its timer was set: milliseconds. 0 before the first.
    period_ms: u64,
}

impl Backers {
    /// An acceptor has answered.
    pub(crate) fn note(&mut self, acceptor: AcceptorId) {
        self.lately.insert(acceptor);
    }

    /// Whether an acceptor answers: it did in this period, or in the one before.
    pub(crate) fn has(&self, acceptor: AcceptorId) -> bool {
        self.lately.contains(&acceptor) || self.before.contains(&acceptor)
    }

    /// Whether this is the first period, in which acceptors may not have had time to answer.
    pub(crate) fn is_first(&self) -> bool {
        self.before.is_empty()
    }

    /// Begins a period, at whose end the leader checks who has answered.
    pub(crate) fn begin(&mut self, times: Times, effects: &mut Out) {
        self.period_ms = self.due_ms(times);
        effects.set_timer(Timer::Check, Delay::exactly(self.period_ms));
    }

    /// How long this period would be if it began now.
    fn due_ms(&self, times: Times) -> u64 {
        if self.is_first() { times.election_timeout_ms } else { times.step_down_ms }
    }

    /// Begins the first period. Begins any other anew if the network seemed far slower when its
    /// timer was set.
    pub(crate) fn keep_pace(&mut self, times: Times, effects: &mut Out) {
        if self.period_ms == 0 || self.period_ms > 2 * self.due_ms(times) {
            self.begin(times, effects);
        }
    }

    /// A period is over: may the leader lead on? `voter` tells an acceptor's disk, `learner`
    /// whether one that counts is subscribed.
    pub(crate) fn check(
        &mut self,
        learner: bool,
        rosters: &Rosters,
        voter: impl Fn(&AcceptorId) -> Option<Voter>,
    ) -> Result<(), Unfit> {
        self.before = std::mem::take(&mut self.lately);
        let voters: Vec<Voter> = self.before.iter().filter_map(voter).collect();
        if !rosters.is_phase2(&voters) {
            return Err(Unfit::NoQuorum);
        }
        self.checks_without_learner = if learner { 0 } else { self.checks_without_learner + 1 };
        if self.checks_without_learner >= MOST_CHECKS_WITHOUT_LEARNER {
            Err(Unfit::NoLearner)
        } else {
            Ok(())
        }
    }
}
