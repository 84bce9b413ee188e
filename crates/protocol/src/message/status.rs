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
    /// How far its formation is.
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
    /// Number of the roster that it works on, if members are about to change.
    pub heir: Option<u64>,
}

/// What a proposer is doing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum PhaseName {
    /// Watching the leader through the acceptors.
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
    /// Hash chain at the applied slot.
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
    /// Whether its disk has no room for a checkpoint.
    pub full: bool,
    /// Whether its state differs from a peer's, and nobody knows yet whose is right (S7). Then it
    /// answers no client.
    pub in_doubt: bool,
    /// The snapshot that it is fetching, if any.
    pub transfer: Option<Transfer>,
    /// The slot of the snapshot that others fetch from it, if any.
    pub serving: Option<Slot>,
    /// How full the cluster is, if it has a limit.
    pub total: Option<Total>,
}

/// The bytes of all keys and values, and their limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Total {
    /// The limit.
    pub most_bytes: u64,
    /// Bytes of the keys and values that are counted.
    pub bytes: u64,
    /// Whether all are counted.
    pub is_counted: bool,
}

/// A snapshot on its way to a learner.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Transfer {
    /// The learner that gives it. Absent if no connected learner can.
    pub from: Option<LearnerId>,
    /// Its slot, once known.
    pub slot: Option<Slot>,
    /// Bytes received.
    pub bytes: u64,
}
