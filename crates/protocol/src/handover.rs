//! The messages of a handover, by which a leader passes the lead to another proposer, as in Raft's
//! leadership transfer (Ongaro's dissertation, section 3.10).
//!
//! Proposers have no connections to each other, so acceptors relay these notes. Each may be lost,
//! repeated or late. No safety rule depends on them: the successor runs a whole Phase 1.

use serde::{Deserialize, Serialize};

use crate::ids::{Ballot, ProposerId};

/// A note from one proposer to another. Its ballot is that of the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[non_exhaustive]
pub enum HandoverNote {
    /// The sender could lead. It repeats this as long as that is so.
    Candidate(Fitness),
    /// The sender can't lead, or is about to stop.
    Withdraw,
    /// The leader asks whether the receiver can take over now.
    Offer(Ballot),
    /// The receiver of an offer can, and holds the proposals that reach it from now on.
    Ready(Ballot),
    /// The leader redirects its clients: the receiver should begin Phase 1 without a pre-vote.
    TakeOver {
        /// The leader's ballot.
        ballot: Ballot,
        /// The leader's [`Fitness::delay_ms`], if it gives way because it is slow; otherwise 0.
        delay_ms: u64,
    },
    /// Like [`HandoverNote::Candidate`], from a sender with a handicap. A leader of release 0.1.1
    /// skips it, and so doesn't take the sender for healthy.
    #[doc(hidden)]
    Fallback(Handicap, Fitness),
    /// The sender has just measured how many bytes a second its links carry to a quorum.
    #[doc(hidden)]
    Bandwidth(u64),
}

/// What keeps a proposer that reaches a quorum from getting a write chosen, applied and answered
/// promptly. The lesser is the better. Campaigns, handovers and priorities all rank by this first.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Handicap {
    /// Nothing: it is fit to lead.
    #[default]
    None,
    /// Its links were the bottleneck when it led, and are no wider yet.
    NarrowLinks,
    /// Its best learner is catching up, or has a full disk.
    LearnerBehind,
    /// It reaches no member learner, or only those that are in doubt or can't catch up.
    NoLearner,
}

/// How well a proposer would lead.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Fitness {
    /// Its priority.
    pub priority: u32,
    /// How many acceptors and learners it reaches.
    pub peers: u32,
    /// Its usual round trip to a quorum of acceptors.
    pub usual_ms: u64,
    /// What a write would take beyond that, because its process or its network is slow.
    pub delay_ms: u64,
}

/// How promptly a process runs and is answered, as its host measures it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct Pace {
    /// How late the timer is that fires now.
    pub lag_ms: u64,
    /// The round trip to a quorum of the connected acceptors, when nothing is slow.
    pub usual_round_trip_ms: u64,
}

impl Pace {
    /// The pace with these measurements.
    pub fn new(lag_ms: u64, usual_round_trip_ms: u64) -> Pace {
        Pace { lag_ms, usual_round_trip_ms }
    }
}

/// A proposer's reply to an operator's request for a handover.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[non_exhaustive]
pub enum MoveReply {
    /// It doesn't lead.
    NotLeading,
    /// This proposer leads already, or has been told to take over.
    Moved(ProposerId),
    /// No proposer has accepted the offer.
    NoSuccessor,
    /// A reconfiguration or another handover is under way.
    Busy,
}
