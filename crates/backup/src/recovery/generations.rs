//! Determines which of several clusters descends from which, for a disaster recovery. This module
//! does no I/O.
//!
//! Each restore or recovery creates a new cluster, or *generation*, from the state of an old
//! cluster. After a second disaster, the *survivors* (the remaining processes, directories, backups
//! and archives) may therefore belong to several generations. They are ordered by the following
//! evidence:
//!
//! - A cluster's lineage names the cluster that it was loaded from. Only clusters of cluster
//!   version 4 or higher record a lineage.
//! - The disk ids of a recovered cluster's acceptors are derived from the old cluster's id.
//! - If neither of these helps, the timestamps of the states are compared.

use synod_protocol::{ClusterId, DiskId, Lineage, Revision};

/// A cluster's id, which may be only partly known. A backup that was taken at cluster version 3
/// records only the low 32 bits of the id.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PartialClusterId {
    /// The low 32 bits of the id.
    pub(crate) low_bits: u32,
    /// The full id, if it is known.
    pub(crate) id: Option<ClusterId>,
}

impl From<ClusterId> for PartialClusterId {
    fn from(id: ClusterId) -> PartialClusterId {
        PartialClusterId { low_bits: id.0 as u32, id: Some(id) }
    }
}

impl PartialClusterId {
    /// The id that a recovery of this cluster hashes into the new cluster's disk ids: the full id,
    /// or the low 32 bits if only those are known.
    pub(crate) fn replaced_id(self) -> ClusterId {
        self.id.unwrap_or(ClusterId(self.low_bits.into()))
    }

    pub(crate) fn matches(self, other: PartialClusterId) -> bool {
        self.low_bits == other.low_bits && self.id.zip(other.id).is_none_or(|(own, other)| own == other)
    }
}

/// The facts that the survivors reveal about one cluster and its state.
#[derive(Clone, Debug, Default)]
pub(crate) struct Generation {
    pub(crate) cluster: Option<PartialClusterId>,
    pub(crate) lineage: Option<Lineage>,
    /// Whether the cluster is known to have been created by a restore or a recovery.
    pub(crate) is_restored: bool,
    /// The disk ids of the cluster's acceptors.
    pub(crate) disks: Vec<DiskId>,
    /// The checksums of the backups that contain exactly this state.
    pub(crate) checksums: Vec<u64>,
    pub(crate) revision: Option<Revision>,
    /// The timestamp of the state, in microseconds since 1970.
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

    /// Whether this cluster's disk ids show that it is the successor of `other`.
    fn replaces(&self, other: &Generation) -> bool {
        other
            .cluster
            .map(PartialClusterId::replaced_id)
            .is_some_and(|old| self.disks.iter().any(|disk| disk.succeeds(old)))
    }

    /// Whether this cluster has finished loading the recovered state `result`. If so, an earlier
    /// run of the same recovery has created this cluster.
    pub(crate) fn is_recovered_from(&self, result: &Generation) -> bool {
        let has_loaded = |lineage: Lineage| lineage.skip > 0 && result.checksums.contains(&lineage.checksum);
        self.revision > result.revision && self.lineage.map_or(self.replaces(result), has_loaded)
    }

    /// Whether this cluster is known to have had no write since it was loaded.
    pub(crate) fn is_as_loaded(&self) -> bool {
        self.lineage.is_some_and(|lineage| self.revision == Some(lineage.loaded_revision()))
    }

    /// Whether this cluster may have accepted writes after `result`, which is a state of a
    /// different cluster. `is_running` says whether this cluster runs at the old cluster's
    /// addresses.
    ///
    /// The first rule that applies gives the answer:
    ///
    /// - Yes, if this cluster descends from `result`.
    /// - No, if `result` descends from this cluster.
    /// - No, if this cluster's timestamp is no later than that of `result`.
    /// - Yes, if this cluster is running or was restored, and otherwise no.
    pub(crate) fn is_newer_than(&self, result: &Generation, is_running: bool) -> bool {
        let is_earlier = self.time_us.zip(result.time_us).is_some_and(|(own, result)| own <= result);
        self.descends_from(result)
            || (!result.descends_from(self) && !is_earlier && (is_running || self.is_restored))
    }
}

/// A survivor that belongs to a different cluster than the one being recovered.
#[derive(Clone, Debug)]
pub(crate) struct ForeignSurvivor {
    /// The survivor's name in the report.
    pub(crate) name: String,
    /// The names that the operator would still have to pass to `--without` to exclude this
    /// survivor. Empty if it is excluded already.
    pub(crate) not_excluded: Vec<String>,
    pub(crate) generation: Generation,
    pub(crate) is_running: bool,
    /// Whether the survivor's cluster is running, with a quorum of acceptors and a usable learner.
    pub(crate) is_healthy: bool,
}
