//! The Paxos core, part 7: a proposer picks its ballot. The parts are listed in
//! `crates/protocol/src/paxos.rs`.
//!
//! A proposer never uses a ballot twice (S5). Otherwise it could propose two values for one slot in
//! the same ballot. It may start a ballot at any time without harming safety, so the decision when
//! to campaign is outside the core.

use synod_protocol::{Ballot, ProposerId};

/// The source of the ballots of one incarnation of a proposer.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Ballots {
    /// The highest round that this incarnation has used or seen. It never decreases.
    highest_round: u64,
}

impl Ballots {
    /// Notes a ballot from a message, so that the next own ballot is higher and can win.
    pub(super) fn observe(&mut self, ballot: Ballot) {
        self.highest_round = self.highest_round.max(ballot.round);
    }

    /// Phase 1a: returns a new ballot, for a Prepare to all acceptors. A restarted proposer may
    /// repeat a round, but its random 64-bit `incarnation` makes the ballot a different one.
    pub(super) fn next(&mut self, proposer: ProposerId, incarnation: u64) -> Ballot {
        let ballot = Ballot { round: self.highest_round + 1, proposer, life: incarnation };
        self.observe(ballot);
        ballot
    }
}
