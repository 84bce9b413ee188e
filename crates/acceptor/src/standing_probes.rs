//! Standing probes: an acceptor remembers a proposer's latest pre-vote probe, and replies to it
//! again whenever the answer changes.
//!
//! This lets proposers probe rarely while the leader is healthy, and still learn immediately when
//! the leader falls silent. It is the acceptor's part of
//! [quiescence](synod_protocol::transport#quiescence), a mode in which a connection reports changes
//! promptly but rarely repeats unchanged messages. To the proposer, the second reply looks as if
//! the network had duplicated and delayed the probe.

use std::collections::{BTreeMap, BTreeSet};

use synod_protocol::membership::roster::RosterVersion;
use synod_protocol::{Ballot, ProposerId};

/// The contents of a reply to a probe.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Answer {
    pub(crate) promised: Ballot,
    pub(crate) is_silent: bool,
    /// Whether the leader's messages are delayed by a transfer, that is, by a message that is still
    /// arriving over a slow link.
    pub(crate) is_delayed: bool,
    pub(crate) rosters: RosterVersion,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Probe {
    pub(crate) from: ProposerId,
    pub(crate) number: u64,
    /// The version of the rosters that the proposer knew when it sent the probe.
    pub(crate) known: RosterVersion,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct StandingProbes {
    /// The proposers whose connections allow quiescence.
    allowed: BTreeSet<ProposerId>,
    /// The latest probe of each of these proposers, with the answer that was last sent.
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
        // Don't remember a probe from the leader, that is, the proposer of the promised ballot. The
        // leader treats a reply as proof that its messages reach this acceptor. But a repeated
        // reply would be sent even while a one-way partition blocks those messages.
        if probe.from == answer.promised.proposer {
            self.answered.remove(&probe.from);
        } else if self.allowed.contains(&probe.from) {
            self.answered.insert(probe.from, (probe, answer));
        }
    }

    /// Removes and returns one probe whose last answer differs from `current`.
    pub(crate) fn take_outdated(&mut self, current: Answer) -> Option<Probe> {
        let (probe, _) = *self.answered.values().find(|(_, answer)| *answer != current)?;
        self.answered.remove(&probe.from);
        Some(probe)
    }
}
