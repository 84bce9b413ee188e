//! Standing probes: an acceptor answers a proposer's latest probe again when the answer changes.
//!
//! So proposers may probe seldom while the leader is healthy, and still learn of its silence at
//! once. This is the acceptor's part of [quiescence](synod_protocol::transport#quiescence). To the
//! proposer, such a reply looks like that to a probe which the network has duplicated and delayed.

use std::collections::{BTreeMap, BTreeSet};

use synod_protocol::membership::roster::RosterVersion;
use synod_protocol::{Ballot, ProposerId};

/// What a reply to a probe says.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Answer {
    pub(crate) promised: Ballot,
    pub(crate) is_silent: bool,
    /// Whether the leader's messages arrive as a transfer.
    pub(crate) is_delayed: bool,
    pub(crate) rosters: RosterVersion,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Probe {
    pub(crate) from: ProposerId,
    pub(crate) number: u64,
    /// The rosters that the proposer knew.
    pub(crate) known: RosterVersion,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct StandingProbes {
    /// The proposers whose connections allow quiescence.
    allowed: BTreeSet<ProposerId>,
    /// Their latest probes, with the latest answers.
    answered: BTreeMap<ProposerId, (Probe, Answer)>,
}

impl StandingProbes {
    pub(crate) fn allow(&mut self, proposer: ProposerId) {
        self.allowed.insert(proposer);
    }

    pub(crate) fn on_disconnect(&mut self, proposer: ProposerId) {
        self.allowed.remove(&proposer);
        self.answered.remove(&proposer);
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.answered.is_empty()
    }

    pub(crate) fn record(&mut self, probe: Probe, answer: Answer) {
        // The proposer of the promised ballot never relies on a standing probe. If it is cut off in
        // one direction, it would take the reply as proof that its messages arrive.
        if probe.from == answer.promised.proposer {
            self.answered.remove(&probe.from);
        } else if self.allowed.contains(&probe.from) {
            self.answered.insert(probe.from, (probe, answer));
        }
    }

    /// Removes a probe whose latest answer differs from the current one.
    pub(crate) fn take_outdated(&mut self, current: Answer) -> Option<Probe> {
        let (probe, _) = *self.answered.values().find(|(_, answer)| *answer != current)?;
        self.answered.remove(&probe.from);
        Some(probe)
    }
}
