//! The scalar part of the replicated state: applied slot, state hash, revision, cluster version,
//! time, stage, lineage and raised limit. Commands update it, and every snapshot carries it (I10).

use synod_protocol::command::KeyMetadata;
use synod_protocol::{ClusterVersion, Lineage, Revision, Slot, Stage};

/// The highest revision that a backup may have. Later mutations have the other half.
pub(crate) const MAX_RESTORED_REVISION: Revision = Revision(u64::MAX / 2);

/// The latest time that a state can have, some 70,000 years after 1970.
pub(crate) const MAX_TIME_US: u64 = (1 << 61) - 1;

/// The scalar part of the replicated state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct ApplyState {
    /// Every slot up to here is applied.
    pub(crate) applied: Slot,
    /// The state hash at the applied slot.
    pub(crate) state_hash: u64,
    /// The revision of the last mutation.
    pub(crate) revision: Revision,
    /// The restore under way, if any.
    pub(crate) restoring: Option<RestoreState>,
    /// The cluster version, from 3 on. Below that, each slot applies by its own header.
    pub(crate) version: Option<ClusterVersion>,
    /// Whether the cluster began with a restore that ended at cluster version 3 or higher.
    pub(crate) is_restored: bool,
    /// What the cluster is loaded from, from cluster version 4 on.
    pub(crate) lineage: Option<Lineage>,
    /// The time of the last slot that had one, in microseconds since 1970. It is 0 below cluster
    /// version 3. No command depends on it.
    pub(crate) time_us: u64,
    /// No learner serves a state before this revision: it was compacted, or lies before a restore.
    /// There is none below cluster version 4. No command's outcome depends on it.
    pub(crate) compacted: Option<Revision>,
    /// The bytes to which the limit of a value was raised, from cluster version 6 on; else 0.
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

/// A restore under way.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct RestoreState {
    /// The checksum of the backup. Commands that restore any other backup are refused.
    pub(crate) backup: u64,
    /// The highest revision set so far.
    pub(crate) highest: Revision,
}

impl RestoreState {
    /// The cluster was formed to be loaded, and takes whichever backup comes first.
    pub(crate) const AWAITED: RestoreState = RestoreState { backup: u64::MAX, highest: Revision::ZERO };
}

/// Whether some log could have produced this key metadata.
pub(crate) fn is_valid_metadata(stamp: KeyMetadata) -> bool {
    let KeyMetadata { created, modified, version } = stamp;
    Revision::ZERO < created
        && created <= modified
        && modified <= MAX_RESTORED_REVISION
        && (1..=modified.0 - created.0 + 1).contains(&version)
}
