//! What the lanes show: promises, votes, who believed that it leads, and who was gone.

use std::collections::{BTreeMap, BTreeSet};

use synod_protocol::{Ballot, DiskId, NodeId, Slot, Value};

/// What lanes show: each entry has the moment at which it began.
#[derive(Default)]
pub(crate) struct Lanes {
    pub(crate) promises: BTreeMap<NodeId, Vec<(f64, Ballot)>>,
    pub(crate) votes: Vec<Vote>,
    /// The ballots at which a quorum has voted on a slot.
    pub(super) won: BTreeSet<(Slot, Ballot)>,
    /// From when to when a proposer believed that it leads.
    pub(crate) leads: BTreeMap<NodeId, Vec<(f64, Option<f64>, Ballot)>>,
    /// When a proposer asked who leads, and sent no prepare request.
    pub(super) held_back: Vec<(NodeId, f64)>,
    /// From when to when a process was dead or paused.
    pub(crate) gone: BTreeMap<NodeId, Vec<(f64, Option<f64>)>>,
}

/// A vote on an acceptor's disk.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Vote {
    pub(crate) acceptor: NodeId,
    pub(crate) disk: DiskId,
    pub(crate) at: f64,
    pub(crate) ballot: Ballot,
    pub(crate) slot: Slot,
    pub(crate) value: Value,
}
