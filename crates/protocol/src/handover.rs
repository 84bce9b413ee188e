//! The messages of a handover, in which a leader transfers leadership to another proposer, as in
//! Raft's leadership transfer (Ongaro's dissertation, section 3.10).
//!
//! Proposers have no connections to each other, so acceptors relay these messages, which are called
//! *notes*. A note may be lost, duplicated or delayed. That is safe, because the new leader still
//! runs a complete Phase 1.

use serde::{Deserialize, Serialize};

use crate::ids::{Ballot, ProposerId};

/// A handover message from one proposer to another. Any ballot in it is the current leader's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[non_exhaustive]
pub enum HandoverNote {
    /// The sender is able to lead. It repeats this note for as long as that is true.
    Candidate(Fitness),
    /// The sender can't lead, or is about to stop.
    Withdraw,
    /// The leader asks whether the receiver can take over now.
    Offer(Ballot),
    /// The reply to an `Offer`: the sender can take over, and from now on queues the proposals that
    /// reach it.
    Ready(Ballot),
    /// The leader is redirecting its clients, and the receiver should begin Phase 1 without a
    /// pre-vote.
    TakeOver {
        /// The leader's ballot.
        ballot: Ballot,
        /// If slowness is the reason for the handover, this is the leader's [`Fitness::delay_ms`].
        /// Otherwise it is 0. The receiver compares its own delay with this value, to judge whether
        /// the handover has helped.
        delay_ms: u64,
    },
    /// Like [`HandoverNote::Candidate`], from a sender with a handicap.
    ///
    /// This is a separate variant because release 0.1.1 drops messages with unknown variants. A
    /// leader of that release would ignore a new field in `Candidate`, and mistake the sender for a
    /// healthy candidate.
    Fallback(Handicap, Fitness),
    /// The sender's newly measured bandwidth to a quorum, in bytes per second.
    Bandwidth(u64),
}

/// A condition that prevents a proposer from serving writes promptly, although it reaches a quorum
/// of acceptors.
///
/// The variants are ordered from best to worst. Elections and handovers prefer the proposer with
/// the milder handicap, even if another proposer has a higher configured priority.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Handicap {
    /// No handicap: the proposer is fit to lead.
    #[default]
    None,
    /// The proposer's links were the bottleneck when it led, and its bandwidth hasn't improved
    /// since.
    NarrowLinks,
    /// The best learner that the proposer reaches is catching up, or has a full disk.
    LearnerBehind,
    /// The proposer reaches no usable learner. Observers don't count, and neither do learners that
    /// suspect divergence or can't catch up.
    NoLearner,
}

/// The measurements by which candidates for leadership are compared.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Fitness {
    /// The proposer's configured priority.
    pub priority: u32,
    /// The number of acceptors and learners that the proposer reaches.
    pub peers: u32,
    /// The proposer's usual round-trip time to a quorum of acceptors.
    pub usual_ms: u64,
    /// The additional time that a write would take because the proposer's process or network is
    /// slow.
    pub delay_ms: u64,
}

/// Latency measurements with which a proposer notices that it is slow. The proposer's own code has
/// no clock, so the process that runs it takes the measurements, and passes them to
/// `Event::Pace`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct Pace {
    /// How long after its deadline the current timer fired.
    pub lag_ms: u64,
    /// The round-trip time to a quorum of the connected acceptors when nothing is slow.
    pub usual_round_trip_ms: u64,
    /// How long a sync takes at a quorum of the acceptors, as they have reported it.
    pub sync_ms: u64,
}

impl Pace {
    /// The pace with these measurements.
    pub fn new(lag_ms: u64, usual_round_trip_ms: u64) -> Pace {
        Pace { lag_ms, usual_round_trip_ms, sync_ms: 0 }
    }
}

/// A proposer's reply to an operator's request for a handover.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[non_exhaustive]
pub enum MoveReply {
    /// The replying proposer isn't the leader.
    NotLeading,
    /// The named proposer is already the leader, or has been asked to take over.
    Moved(ProposerId),
    /// No proposer has taken over, because each was unsuitable, declined, or didn't respond in
    /// time.
    NoSuccessor,
    /// A reconfiguration or another handover is under way.
    Busy,
}
