//! The status of a process.

use serde::{Deserialize, Serialize};

use super::Formation;
use crate::ids::{AcceptorId, Ballot, LearnerId, Slot};

/// The status of a process.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Status {
    /// An acceptor.
    Acceptor(AcceptorStatus),
    /// A proposer.
    Proposer(ProposerStatus),
    /// A learner.
    Learner(LearnerStatus),
}

/// The status of an acceptor.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct AcceptorStatus {
    /// Its formation state.
    pub formation: Formation,
    /// The ballot promised.
    pub promised: Ballot,
    /// Whether that ballot's leader is silent.
    pub silent: bool,
    /// First slot kept.
    pub floor: Slot,
    /// Held prefix.
    pub held: Slot,
    /// Highest slot voted on.
    pub highest: Slot,
    /// Whether its disk is full. Then it votes on no new slots.
    pub full: bool,
}

/// The status of a proposer.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ProposerStatus {
    /// What it is doing.
    pub phase: PhaseName,
    /// The ballot with which it leads or prepares, or else the highest one that it knows.
    pub ballot: Ballot,
    /// Chosen prefix, while leading.
    pub chosen: Slot,
    /// First slot that acceptors need to keep, while leading (S11).
    pub floor: Slot,
    /// Slots in flight.
    pub in_flight: u64,
    /// Bytes of commands waiting.
    pub queued_bytes: u64,
    /// Bytes of chosen values in memory.
    pub retained_bytes: u64,
    /// Learners subscribed.
    pub learners: Vec<LearnerId>,
    /// The held prefix of each acceptor that has answered in this ballot.
    pub held: Vec<(AcceptorId, Slot)>,
    /// Acceptors whose disks are full.
    pub full: Vec<AcceptorId>,
    /// The number of the next roster, during a reconfiguration.
    #[serde(rename = "heir")]
    pub next_roster: Option<u64>,
}

/// What a proposer is doing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum PhaseName {
    /// Pre-vote: asking the acceptors whether the leader is silent.
    Probing,
    /// Running Phase 1.
    Preparing,
    /// Past Phase 1.
    Leading,
}

/// The status of a learner.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct LearnerStatus {
    /// Applied slot.
    pub applied: Slot,
    /// Highest slot it knows to be chosen.
    pub known: Slot,
    /// The state hash at the applied slot.
    pub chain: u64,
    /// Keys in the store.
    pub keys: u64,
    /// About how many bytes they and their values take, in memory or on disk.
    pub bytes: u64,
    /// Sessions open.
    pub sessions: u64,
    /// Reads waiting.
    pub waiting_reads: u64,
    /// The ballot of the leader that streams to it.
    pub leader: Ballot,
    /// Every slot up to here is applied and synced.
    pub synced: Slot,
    /// Its storage engine: `memory` or `disk`.
    pub engine: String,
    /// Whether its disk has no space for a checkpoint.
    pub full: bool,
    /// Suspected divergence: its state differs from a peer's, and it isn't known yet which is right
    /// (S7). It then answers no client.
    pub in_doubt: bool,
    /// The snapshot that it is fetching, if any.
    pub transfer: Option<SnapshotProgress>,
    /// The slot of the snapshot that others fetch from it, if any.
    pub serving: Option<Slot>,
    /// The usage of the size quota, if the cluster has one.
    pub total: Option<SizeQuota>,
}

/// The size quota for all keys and values, and its usage.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct SizeQuota {
    /// The quota, in bytes.
    pub most_bytes: u64,
    /// Bytes of the keys and values counted so far.
    pub bytes: u64,
    /// Whether all keys are counted.
    pub is_counted: bool,
}

/// The progress of a snapshot transfer to a learner.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct SnapshotProgress {
    /// The sender; `None` if no connected learner can send a snapshot.
    pub from: Option<LearnerId>,
    /// Its slot, once known.
    pub slot: Option<Slot>,
    /// Bytes received.
    pub bytes: u64,
}
