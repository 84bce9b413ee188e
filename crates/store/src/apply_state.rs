//! The scalar fields of the replicated state, such as the applied slot, the state hash, the
//! revision and the cluster version. Commands update these fields, and every snapshot includes them
//! (I10: a snapshot is the complete state at its slot).

use synod_protocol::command::KeyMetadata;
use synod_protocol::{ClusterVersion, Lineage, Revision, Slot, Stage};

/// The highest revision that a backup may have. This leaves the upper half of the `u64` range for
/// the writes that follow a restore.
pub(crate) const MAX_RESTORED_REVISION: Revision = Revision(u64::MAX / 2);

/// The maximum of `ApplyState::time_us`, which is some 70,000 years after 1970. The snapshot format
/// can't encode later times.
pub(crate) const MAX_TIME_US: u64 = (1 << 61) - 1;

/// The scalar part of the replicated state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct ApplyState {
    /// The last applied slot.
    pub(crate) applied: Slot,
    /// The state hash at the applied slot.
    pub(crate) state_hash: u64,
    /// The revision of the last mutation.
    pub(crate) revision: Revision,
    /// The restore in progress, if any.
    pub(crate) restoring: Option<RestoreState>,
    /// The cluster version, if it is 3 or higher. Versions 1 and 2 aren't stored in the state: each
    /// slot is then applied at the version that the header of its batch names.
    pub(crate) version: Option<ClusterVersion>,
    /// Whether the cluster was created by a restore. It is recorded only if the restore ended at
    /// cluster version 3 or higher.
    pub(crate) is_restored: bool,
    /// The backup or import from which the cluster was loaded. Recorded from cluster version 4 on.
    pub(crate) lineage: Option<Lineage>,
    /// The time that the leader wrote into the header of the last applied batch, in microseconds
    /// since 1970. It is 0 below cluster version 3. No command depends on it.
    pub(crate) time_us: u64,
    /// The revision of the latest compaction or restore. No learner serves reads at earlier
    /// revisions. `None` below cluster version 4. No command's outcome depends on this field.
    pub(crate) compacted: Option<Revision>,
    /// The maximum size of a key's value in bytes, if a command has raised it above the cluster's
    /// initial limit. Otherwise 0. That command requires cluster version 6.
    pub(crate) raised_value_bytes: u64,
}

impl ApplyState {
    /// The state's time in microseconds since 1970, if it is known.
    pub(crate) fn time(&self) -> Option<u64> {
        (self.time_us > 0).then_some(self.time_us)
    }

    pub(crate) fn stage(&self) -> Stage {
        match self.restoring {
            Some(RestoreState::AWAITED) => Stage::AwaitingLoad,
            Some(restoring) => Stage::Loading(restoring.backup),
            None if self.revision == Revision::ZERO && !self.is_restored => Stage::New,
            None => Stage::Serving,
        }
    }
}

/// A restore in progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct RestoreState {
    /// The checksum of the backup. Commands that restore any other backup are refused.
    pub(crate) backup: u64,
    /// The highest revision among the keys restored so far.
    pub(crate) highest: Revision,
}

impl RestoreState {
    /// The state of a cluster that was formed as the target of a restore, before the restore has
    /// begun. The cluster accepts the first backup that arrives.
    pub(crate) const AWAITED: RestoreState = RestoreState { backup: u64::MAX, highest: Revision::ZERO };
}

/// Whether some sequence of commands could have produced this key metadata.
pub(crate) fn is_valid_metadata(stamp: KeyMetadata) -> bool {
    let KeyMetadata { created, modified, version } = stamp;
    Revision::ZERO < created
        && created <= modified
        && modified <= MAX_RESTORED_REVISION
        && (1..=modified.0 - created.0 + 1).contains(&version)
}
