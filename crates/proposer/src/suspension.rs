//! Suspension: a leader that has stepped down for lack of a quorum keeps its ballot aside.
//!
//! It can't tell a partition from acceptors that all wait for their disks. So it acts as in a
//! partition: it stops its heartbeats, and refuses proposals. If the acceptors answer a rival, that
//! one does better, and is elected. If they were only slow, they answer this proposer as soon as
//! any other, and it resumes before a rival's backoff has ended.
//!
//! To the acceptors, a leader that resumes is one that was paused, so no safety rule depends on
//! this file. Its slots keep their values (S1).

use std::collections::BTreeSet;

use synod_protocol::message::Accepted;
use synod_protocol::{AcceptorId, Ballot, Rosters, Voter};

use crate::leader::Leader;

/// A leadership that waits for its quorum.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Suspension {
    leader: Box<Leader>,
    /// The disks that have answered since.
    present: BTreeSet<Voter>,
    /// Their replies to the Accepts from before.
    votes: Vec<(AcceptorId, Accepted)>,
}

impl Suspension {
    /// `None` while votes count in two rosters, since the pre-vote asks only one.
    pub(crate) fn of(leader: Box<Leader>) -> Option<Suspension> {
        let is_joint = leader.rosters().heir.is_some();
        (!is_joint).then(|| Suspension { leader, present: BTreeSet::new(), votes: Vec::new() })
    }

    pub(crate) fn on_accepted(&mut self, from: AcceptorId, accepted: &Accepted) {
        self.votes.push((from, accepted.clone()));
    }

    pub(crate) fn on_transfer(&mut self, acceptor: AcceptorId, is_under_way: bool) {
        self.leader.on_transfer(acceptor, is_under_way);
    }

    /// Whether another ballot or roster has followed.
    pub(crate) fn is_overtaken(&self, highest: Ballot, known: &Rosters) -> bool {
        highest > self.leader.ballot || known.version() != self.leader.rosters().version()
    }

    /// A disk has answered. Returns whether a quorum has.
    pub(crate) fn record_presence(&mut self, voter: Voter) -> bool {
        self.present.insert(voter);
        self.leader.rosters().now.is_phase2(&self.present)
    }

    /// The leader, and the replies that it has yet to count.
    pub(crate) fn end(self) -> (Box<Leader>, Vec<(AcceptorId, Accepted)>) {
        (self.leader, self.votes)
    }
}
