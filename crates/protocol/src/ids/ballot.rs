//! The Paxos core, part 2: ballots, which the paper calls proposal numbers.
//!
//! Ballots are totally ordered, and each belongs to one run of one proposer process (S5). The
//! examples write a ballot as `5.p2`, which means round 5 of proposer p2. They leave out the
//! incarnation. So `4.p3` < `5.p1` < `5.p2`.

use serde::{Deserialize, Serialize};

use super::ProposerId;

/// One attempt of one proposer to lead. Ballots are compared by round, then by proposer, and then
/// by incarnation.
// The derived order compares the fields in the order of their declaration.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Ballot {
    /// The round, from 1. A proposer uses a higher round for each Phase 1 that it starts.
    pub round: u64,
    /// The proposer that owns the ballot. It distinguishes rivals that pick the same round.
    pub proposer: ProposerId,
    /// The proposer's incarnation: 64 random bits that the process generates when it starts. A
    /// proposer has no disk, so it may repeat a round after a restart, but in a different ballot.
    pub life: u64,
}

impl Ballot {
    /// A placeholder that is lower than every real ballot. An acceptor starts with this promise.
    pub const NONE: Ballot = Ballot { round: 0, proposer: ProposerId(0), life: 0 };

    /// Whether this is [`Ballot::NONE`].
    pub fn is_none(&self) -> bool {
        *self == Ballot::NONE
    }
}
