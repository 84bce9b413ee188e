//! Suspension: a leader that steps down for lack of a quorum keeps its state, so that it can resume
//! the same ballot if the quorum answers again.
//!
//! The leader can't distinguish a network partition from acceptors that are all waiting for slow
//! disks. So it acts as in a partition: it stops its heartbeats, refuses proposals, and sends
//! pre-vote probes like any other proposer. If there really is a partition, the acceptors elect a
//! rival proposer that they can reach. If the acceptors were only slow, they answer the probes of
//! all proposers at about the same time. This proposer then resumes at once, while the rivals are
//! still in their election backoff.
//!
//! Resuming is safe, because to the acceptors it looks as if the leader's process had been paused.
//! The slots in flight keep their values, so no slot gets two values in one ballot.

use std::collections::BTreeSet;

use synod_protocol::message::Accepted;
use synod_protocol::{AcceptorId, Ballot, Rosters, Voter};

use crate::leader::Leader;

/// A suspended leader that is waiting for its quorum to answer.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Suspension {
    leader: Box<Leader>,
    /// The disks that have answered since the suspension began.
    present: BTreeSet<Voter>,
    /// The replies to earlier Accepts that have arrived during the suspension.
    votes: Vec<(AcceptorId, Accepted)>,
}

impl Suspension {
    /// Suspends `leader`. Returns `None` if it is in the middle of a reconfiguration, and needs
    /// quorums of two rosters. It couldn't tell when to resume, because the pre-vote probes that
    /// detect the quorum's return go to only one roster.
    pub(crate) fn of(leader: Box<Leader>) -> Option<Suspension> {
        let is_joint = leader.rosters().next.is_some();
        (!is_joint).then(|| Suspension { leader, present: BTreeSet::new(), votes: Vec::new() })
    }

    pub(crate) fn on_accepted(&mut self, from: AcceptorId, accepted: &Accepted) {
        self.votes.push((from, accepted.clone()));
    }

    pub(crate) fn on_transfer(&mut self, acceptor: AcceptorId, is_under_way: bool) {
        self.leader.on_transfer(acceptor, is_under_way);
    }

    /// Whether there is a higher ballot or a different roster version, so that the leader can't
    /// resume.
    pub(crate) fn is_overtaken(&self, highest: Ballot, known: &Rosters) -> bool {
        highest > self.leader.ballot() || known.version() != self.leader.rosters().version()
    }

    /// Records that a disk has answered. Returns whether a Phase-2 quorum has answered.
    pub(crate) fn record_presence(&mut self, voter: Voter) -> bool {
        self.present.insert(voter);
        self.leader.rosters().now.is_phase2(&self.present)
    }

    /// Ends the suspension. Returns the leader, and the replies that it has yet to count.
    pub(crate) fn end(self) -> (Box<Leader>, Vec<(AcceptorId, Accepted)>) {
        (self.leader, self.votes)
    }
}
