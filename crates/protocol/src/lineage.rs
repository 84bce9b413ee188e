//! A cluster's stage (whether it is still being loaded) and lineage (where its state came from).
//!
//! A cluster is new, loading or serving. `synod restore`, `synod admin recover` and an import from
//! etcd load a cluster through its log, and clients can't read the partial state in the meantime.
//! From cluster version 4 on, the state records its [`Lineage`], and so do its backups and
//! archives.
//!
//! A cluster that is formed in order to be loaded must not serve its empty store before the load
//! begins. So it is marked when it is formed: the ids of its acceptors' disks, which its first
//! roster lists, have a special bit pattern. A leader that sees this pattern proposes a fixed value
//! for the first slot, and applying that value begins the loading stage.

use serde::{Deserialize, Serialize};

use crate::codec;
use crate::ids::{ClusterId, DiskId, Revision};
use crate::membership::roster::Roster;

/// The top 20 bits of the disk ids in a cluster that was formed for a load.
const LOAD_MARK: u64 = 0xb0075 << 44;
const MARK_MASK: u64 = u64::MAX << 44;

/// The stage of a cluster's state with respect to loading.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Stage {
    /// No key has ever been written, and the cluster was never loaded. It serves its empty store.
    New,
    /// The cluster was formed in order to be loaded, but the load hasn't begun.
    AwaitingLoad,
    /// The cluster is being loaded by the restore with this id.
    Loading(u64),
    /// A key has been written, or the cluster's restore has finished.
    Serving,
}

impl Stage {
    /// Whether the state is incomplete, so that no client may read it.
    pub fn is_loading(self) -> bool {
        matches!(self, Stage::AwaitingLoad | Stage::Loading(_))
    }
}

/// The source from which a cluster was loaded. A new field goes at the end, and is decoded as zeros
/// from older data.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Lineage {
    /// The cluster from which the backup was taken, if the backup has that cluster's full ID.
    pub source: Option<ClusterId>,
    /// The backup's checksum, which is also the id of its restore.
    pub checksum: u64,
    /// The backup's revision.
    pub revision: Revision,
    /// The number of revisions that the cluster skips after the backup's revision, so that it
    /// doesn't reuse the revisions of writes that the backup lacks.
    pub skip: u64,
    /// Whether the state was loaded by `synod admin recover`.
    pub is_recovery: bool,
    /// Whether the state was loaded from a running etcd by `synod-gateway import`.
    pub is_import: bool,
    /// A number above every Raft term that etcd clients saw before the load. Gateways report the
    /// term as this number plus the round of the leader's ballot, so the term never decreases.
    /// Release 0.1.2 leaves the number at 0, unless the state came from etcd.
    pub base_round: u64,
}

impl Lineage {
    /// The lineage of a plain restore of this backup.
    pub fn new(checksum: u64, revision: Revision) -> Lineage {
        Lineage { checksum, revision, ..Lineage::default() }
    }

    /// The lineage of state that came from an etcd whose Raft term was `elections`. `base_round` is
    /// set far above that term, because a snapshot may not record the true term. Clients such as
    /// Patroni refuse a term that is lower than one they have seen.
    pub fn of_etcd(checksum: u64, revision: Revision, elections: u64) -> Lineage {
        Lineage { base_round: elections.min(1 << 62) + (1 << 20), ..Lineage::new(checksum, revision) }
    }

    /// The cluster's revision when the loading has ended.
    pub fn loaded_revision(&self) -> Revision {
        Revision(self.revision.0.saturating_add(self.skip))
    }

    /// The lineage to use when an interrupted restore is run again. `self` is the lineage of the
    /// interrupted run, and `other` that of the new run. The result has the larger `skip`. Clients
    /// use revisions as fencing tokens, so the revision must rise by at least as much as either run
    /// promised.
    #[must_use]
    pub fn resumed_by(self, other: Lineage) -> Lineage {
        Lineage {
            source: self.source.or(other.source),
            skip: self.skip.max(other.skip),
            is_recovery: self.is_recovery || other.is_recovery,
            ..self
        }
    }

    /// Decodes a lineage. Missing trailing fields are read as zeros, and unknown trailing fields
    /// are ignored.
    pub fn decode(bytes: &[u8]) -> Option<Lineage> {
        let padded = [bytes, &[0; size_of::<Lineage>()]].concat();
        codec::decode_prefix(&padded).ok().map(|(lineage, _)| lineage)
    }
}

/// Creates the id of a disk in a cluster that is formed in order to be loaded. If the new cluster
/// replaces the cluster `old`, the id records that too. `number` keeps the ids distinct, so its low
/// 12 bits must differ between the new cluster's disks.
pub fn disk_for_load(old: Option<ClusterId>, number: u32, random: u32) -> DiskId {
    let upper = LOAD_MARK | (u64::from(number) << 32 & !MARK_MASK);
    old.map_or(DiskId(upper | u64::from(random)), |old| DiskId::succeeding(old, (upper >> 32) as u32))
}

/// Whether a disk's id has the form that [`disk_for_load`] gives it.
pub fn is_for_load(disk: DiskId) -> bool {
    disk.0 & MARK_MASK == LOAD_MARK
}

/// Whether this is the first roster of a cluster that was formed for a load.
pub fn is_formed_for_load(roster: &Roster) -> bool {
    !roster.disks.is_empty() && roster.disks.values().copied().all(is_for_load)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_says_both_that_its_cluster_is_loaded_and_which_one_that_replaces() {
        let (old, other) = (ClusterId(7), ClusterId(8));
        let disks = [0, 1, u32::MAX].map(|number| disk_for_load(Some(old), number, 5));
        assert!(disks.iter().all(|disk| is_for_load(*disk) && disk.succeeds(old) && !disk.succeeds(other)));
        assert!(disks[0] != disks[1] && disks[1] != disks[2]);
        assert!(is_for_load(disk_for_load(None, 0, 5)) && !is_for_load(DiskId(5)));
    }

    #[test]
    fn a_lineage_is_read_with_fewer_fields_and_with_more() {
        let lineage = Lineage { source: Some(ClusterId(3)), skip: 9, ..Lineage::new(1, Revision(2)) };
        let bytes = codec::encode_opaque(&lineage);
        assert_eq!(Lineage::decode(&bytes[..bytes.len() - 1]), Some(lineage));
        assert_eq!(Lineage::decode(&[&bytes[..], &[7; 9]].concat()), Some(lineage));
    }
}
