//! What a role tells its host about itself, for health checks, metrics and shutdown.

use crate::control::StallReport;
use crate::ids::NodeId;
use crate::membership::redundancy::SpareDisks;

/// The state of a role at one moment. Each role fills in the fields that concern it.
#[derive(Clone, Debug, Default)]
pub struct RoleState {
    /// For an acceptor, the leader that gets its votes, or why none does.
    pub votes_for: Option<Result<NodeId, &'static str>>,
    /// Whether a proposer is still handing over the lead, so that its process must not stop yet.
    pub delays_stop: bool,
    /// For a leader, how many disks the cluster may lose.
    pub spare_disks: Option<SpareDisks>,
    /// For a leader, the members that the cluster could rely on if others failed.
    pub usable_members: Option<Vec<NodeId>>,
    /// Why a learner applies no slots, if it is stalled.
    pub stall: Option<StallReport>,
    /// How often a small or slow disk has cut a learner's MVCC history short.
    pub history_truncations: u64,
    /// For a learner, the lease expiries that it has applied.
    pub expired_leases: Option<u64>,
    /// Whether a learner has fetched a state that isn't on its disk yet.
    pub is_unsaved: bool,
    /// Whether the size quota has refused a write that still wouldn't fit.
    pub is_out_of_quota: bool,
    /// Whether a learner's restore, recovery or import is unfinished.
    pub is_loading: bool,
}
