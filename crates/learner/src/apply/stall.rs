//! The conditions that stop the apply loop even if the next chosen slot is available. Most of them
//! exist to keep memory bounded (invariant I14).

use std::fmt;

use synod_protocol::ClusterVersion;
use synod_protocol::command::BatchVersion;
use synod_store::Storage;

use crate::history::LocalHistory;
use crate::range_delete::{MAX_DEFERRED_BYTES, TombstoneCollector};
use crate::replication::Replication;
use crate::state::State;

/// The reason why a learner currently applies no slots. If several reasons hold, only one is
/// reported.
///
/// Waiting for a slot that hasn't arrived is not a stall. In that case, the learner's status shows
/// that its `known` slot, the highest known to be chosen, is above its applied slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Stall {
    /// The learner is removing the keys of a large range delete in the background. Later changes
    /// wait in memory until that ends, so writes are rate-limited (I14). Each tick of the removal
    /// allows more slots to be applied.
    TombstoneCollection,
    /// The cluster version is newer than this release supports, so applying more slots could make
    /// the state diverge (S7). The learner must be upgraded.
    UnsupportedClusterVersion,
    /// The storage holds too many changes in memory that no checkpoint has saved (I14). The stall
    /// ends when a checkpoint is durable.
    StorageFull,
    /// Too many changes wait in memory behind a large range delete (I14). The history records
    /// changes in order, so it must first record the deletion of each key in that range. The stall
    /// ends when it has done so.
    HistoryBacklog,
    /// The state was written by an old release that didn't record which user owns each lease.
    /// Applying the next slot without the owners could make the state diverge (S7). The stall ends
    /// when a peer's snapshot is installed.
    MissingLeaseOwners,
    /// Too much of the history waits to be written to disk. The learner waits instead of dropping
    /// changes that an archive may still need (I14, I23). The stall ends when the disk has caught
    /// up, is full, or has made no progress for a while.
    HistoryWriter,
    /// The storage is close to `StorageFull`. Writes are rate-limited, so that it doesn't fill up
    /// before the next checkpoint is durable (I14). Each timer tick allows more slots to be
    /// applied.
    StorageScarce,
}

impl Stall {
    /// The reason for which the next slot can't be applied, if there is one.
    #[inline]
    pub(crate) fn find<S: Storage>(
        state: &State<S>,
        replication: &Replication,
        tombstones: &TombstoneCollector,
        history: &LocalHistory,
    ) -> Option<Stall> {
        if tombstones.throttles_writes() {
            let is_collected = state.machine.storage().is_collected();
            Some(if is_collected { Stall::StorageScarce } else { Stall::TombstoneCollection })
        } else if state.version > Some(ClusterVersion::NEWEST) {
            Some(Stall::UnsupportedClusterVersion)
        } else if state.machine.storage().is_full() {
            Some(Stall::StorageFull)
        } else if history.deferred_bytes() >= MAX_DEFERRED_BYTES.get() {
            Some(Stall::HistoryBacklog)
        } else if state.machine.max_applicable_version() != BatchVersion::NEWEST
            && needs_lease_owners(state, replication)
        {
            Some(Stall::MissingLeaseOwners)
        } else if history.is_congested() {
            Some(Stall::HistoryWriter)
        } else {
            None
        }
    }

    /// A stable name for JSON and metric labels, such as `storage_full`.
    pub fn name(self) -> &'static str {
        match self {
            Stall::TombstoneCollection => "tombstone_collection",
            Stall::UnsupportedClusterVersion => "unsupported_cluster_version",
            Stall::StorageFull => "storage_full",
            Stall::HistoryBacklog => "history_backlog",
            Stall::MissingLeaseOwners => "missing_lease_owners",
            Stall::HistoryWriter => "history_writer",
            Stall::StorageScarce => "storage_scarce",
        }
    }
}

/// Formats the reason as a human-readable phrase.
impl fmt::Display for Stall {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Stall::TombstoneCollection => "writes are rate-limited during a range delete",
            Stall::UnsupportedClusterVersion => "this release doesn't support the cluster version",
            Stall::StorageFull => "too many changes are waiting for a checkpoint",
            Stall::HistoryBacklog => "too many changes are waiting for a range delete to finish",
            Stall::MissingLeaseOwners => "the state lacks the lease owners that the next slot needs",
            Stall::HistoryWriter => "the disk is too slow to keep up with the history of changes",
            Stall::StorageScarce => "writes are rate-limited until a checkpoint is durable",
        })
    }
}

/// Whether the next slot depends on the lease owners, which this state lacks. Always false if this
/// is the cluster's only learner: it has no peer from which it could diverge, so it applies the
/// slot anyway.
#[cold]
fn needs_lease_owners<S: Storage>(state: &State<S>, replication: &Replication) -> bool {
    let is_alone = !state.is_observer() && state.peers().next().is_none();
    !is_alone && replication.log().peek().is_some_and(|value| !state.machine.can_apply(value))
}
