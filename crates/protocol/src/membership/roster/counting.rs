//! The Paxos core, part 3: the test for a quorum.
//!
//! A [`Roster`] lists the acceptors, the disk of each, and the two quorum sizes. `quorum.rs` allows
//! only sizes whose sum exceeds the number of acceptors, so every Phase-1 quorum shares an acceptor
//! with every Phase-2 quorum. By default both are majorities, such as 2 of 3.
//!
//! A [`Voter`] is an acceptor together with its disk. Callers must pass each voter only once.

use super::{Roster, Rosters, Voter};

impl Roster {
    /// Whether the roster names this disk for this acceptor. An acceptor with a new disk has
    /// forgotten its promises and votes, so it isn't the same member (M1).
    pub fn is_member(&self, (acceptor, disk): Voter) -> bool {
        self.disks.get(&acceptor) == Some(&disk)
    }

    fn count<'a>(&self, voters: impl IntoIterator<Item = &'a Voter>) -> usize {
        voters.into_iter().filter(|voter| self.is_member(**voter)).count()
    }

    /// Whether the distinct `voters` contain a Phase-1 quorum.
    pub fn is_phase1<'a>(&self, voters: impl IntoIterator<Item = &'a Voter>) -> bool {
        self.count(voters) >= self.quorums.phase1()
    }

    /// Whether the distinct `voters` contain a Phase-2 quorum.
    pub fn is_phase2<'a>(&self, voters: impl IntoIterator<Item = &'a Voter>) -> bool {
        self.count(voters) >= self.quorums.phase2()
    }
}

impl Rosters {
    /// Whether the distinct `voters` contain a Phase-1 quorum. During a reconfiguration, an
    /// election (M5) or a read (M8) needs a quorum of both the current and the next roster.
    pub fn is_phase1(&self, voters: &[Voter]) -> bool {
        self.all().all(|roster| roster.is_phase1(voters))
    }

    /// Whether the distinct `voters` contain a Phase-2 quorum. During a reconfiguration, a slot
    /// needs a quorum of both the current and the next roster (M4).
    pub fn is_phase2(&self, voters: &[Voter]) -> bool {
        self.now.is_phase2(voters) && self.next.as_ref().is_none_or(|(_, next)| next.is_phase2(voters))
    }
}
