//! Generations of a cluster: each restore or recovery makes a new cluster from the state of an old
//! one, and survivors of several may meet in a second disaster. Their lineages say which descends
//! from which. Pure.
//!
//! Below cluster version 4 there is no lineage. Then a recovered cluster is known by the ids of its
//! disks, and any other by its time.

use synod_protocol::{ClusterId, DiskId, Lineage, Revision};

/// The revisions that the new cluster skips, so that it reuses none that was lost: more than 100
/// days of 100,000 writes per second.
pub const REVISION_BUMP: u64 = synod_operator::restore::RECOVERY_SKIP;

/// What names a cluster: the low 32 bits of its id, and all of them if they are known. A backup of
/// cluster version 3 has only the former.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ClusterName {
    pub(crate) digits: u32,
    pub(crate) id: Option<ClusterId>,
}

impl From<ClusterId> for ClusterName {
    fn from(id: ClusterId) -> ClusterName {
        ClusterName { digits: id.0 as u32, id: Some(id) }
    }
}

impl ClusterName {
    /// The id from which the disks of its successor take theirs.
    pub(crate) fn replaced_id(self) -> ClusterId {
        self.id.unwrap_or(ClusterId(self.digits.into()))
    }

    pub(crate) fn matches(self, other: ClusterName) -> bool {
        self.digits == other.digits && self.id.zip(other.id).is_none_or(|(own, other)| own == other)
    }
}

/// A cluster, as its survivors describe it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Generation {
    pub(crate) cluster: Option<ClusterName>,
    pub(crate) lineage: Option<Lineage>,
    /// Whether it is known to have been made by a restore or a recovery.
    pub(crate) is_restored: bool,
    /// The disks of its acceptors.
    pub(crate) disks: Vec<DiskId>,
    /// The checksums of the backups that have this very state.
    pub(crate) checksums: Vec<u64>,
    pub(crate) revision: Option<Revision>,
    /// The time of its state, in microseconds since 1970.
    pub(crate) time_us: Option<u64>,
}

impl Generation {
    /// Whether this cluster was loaded from a state of `other`.
    pub(crate) fn descends_from(&self, other: &Generation) -> bool {
        let source = self.lineage.and_then(|lineage| lineage.source);
        source.zip(other.cluster).is_some_and(|(source, other)| other.matches(source.into()))
            || self.lineage.is_some_and(|lineage| other.checksums.contains(&lineage.checksum))
            || self.replaces(other)
    }

    fn replaces(&self, other: &Generation) -> bool {
        other
            .cluster
            .map(ClusterName::replaced_id)
            .is_some_and(|old| self.disks.iter().any(|disk| disk.succeeds(old)))
    }

    /// Whether a recovery with this result has made this cluster, and has ended.
    pub(crate) fn is_recovered_from(&self, result: &Generation) -> bool {
        let skipped = result.revision.map(|revision| Revision(revision.0.saturating_add(REVISION_BUMP)));
        self.revision >= skipped
            && self
                .lineage
                .map_or(self.replaces(result), |lineage| result.checksums.contains(&lineage.checksum))
    }

    /// Whether this other cluster may have gone on after `result`. Without a lineage that relates
    /// them, a cluster that runs at the old one's addresses may, and so may a restored one.
    pub(crate) fn is_newer_than(&self, result: &Generation, is_running: bool) -> bool {
        let is_earlier = self.time_us.zip(result.time_us).is_some_and(|(own, result)| own <= result);
        self.descends_from(result)
            || (!result.descends_from(self) && !is_earlier && (is_running || self.is_restored))
    }

    /// The revisions that a cluster made from `result` must skip, to reuse none of this cluster's.
    pub(crate) fn skip_after(&self, result: Revision) -> u64 {
        self.revision
            .map_or(REVISION_BUMP, |own| own.0.saturating_sub(result.0))
            .saturating_add(REVISION_BUMP)
    }
}

/// A survivor of another cluster than the one that is recovered.
#[derive(Clone, Debug)]
pub(crate) struct Stranger {
    /// What the report calls it.
    pub(crate) name: String,
    /// Its names for `--without`, as far as the operator hasn't left them out.
    pub(crate) remaining: Vec<String>,
    pub(crate) generation: Generation,
    pub(crate) is_running: bool,
    /// Whether it runs with a quorum of acceptors and a learner that has the keys.
    pub(crate) is_healthy: bool,
}
