//! Stage and lineage: whether a cluster is being loaded, and where its state came from.
//!
//! A cluster is new, loading or serving. `synod restore`, `synod admin recover` and an import
//! from etcd load it through its log, and nothing shows a part of the state meanwhile. From cluster
//! version 4 on, the state records its [`Lineage`], and so do its backups and archives.
//!
//! A cluster that is formed in order to be loaded must not serve its empty store first. Its first
//! roster says so, in the ids of its disks, and whichever proposer leads puts a
//! fixed value into the first slot.

use serde::{Deserialize, Serialize};

use crate::codec;
use crate::ids::{ClusterId, DiskId, Revision};
use crate::membership::roster::Roster;

/// The top 20 bits of a disk's id, if its cluster was formed to be loaded.
const LOAD_MARK: u64 = 0xb0075 << 44;
const MARK_MASK: u64 = u64::MAX << 44;

/// How far a cluster's state is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Stage {
    /// It was never written to or loaded, and serves its empty store.
    New,
    /// It was formed to be loaded, and no restore has begun.
    AwaitingLoad,
    /// It is being loaded by the restore with this id.
    Loading(u64),
    /// It was written to, or its restore has ended.
    Serving,
}

impl Stage {
    /// Whether the state is incomplete, so that no client may read it.
    pub fn is_loading(self) -> bool {
        matches!(self, Stage::AwaitingLoad | Stage::Loading(_))
    }
}

/// What a cluster is loaded from. A new field goes at the end, and reads as zeros from older data.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Lineage {
    /// The cluster whose state it is, if the backup names that in full.
    pub source: Option<ClusterId>,
    /// The backup's checksum, which is also the id of its restore.
    pub checksum: u64,
    /// The backup's revision.
    pub revision: Revision,
    /// How many revisions the cluster skips after it.
    pub skip: u64,
    /// Whether `synod admin recover` loads it.
    pub is_recovery: bool,
    /// Whether `synod-gateway import` loads it, from a running etcd.
    pub is_import: bool,
    /// A number above the terms that etcd's clients have seen before. Gateways add it to the round
    /// of the leader's ballot. Release 0.1.2 leaves it 0, unless the state is an etcd's.
    pub base_round: u64,
}

impl Lineage {
    /// The lineage of a plain restore of this backup.
    pub fn new(checksum: u64, revision: Revision) -> Lineage {
        Lineage { checksum, revision, ..Lineage::default() }
    }

    /// The lineage of an etcd's state, after so many elections. A snapshot may not say how many,
    /// and clients such as Patroni refuse a lower number than they have seen.
    #[doc(hidden)]
    pub fn of_etcd(checksum: u64, revision: Revision, elections: u64) -> Lineage {
        Lineage { base_round: elections.min(1 << 62) + (1 << 20), ..Lineage::new(checksum, revision) }
    }

    /// The cluster's revision when the loading has ended.
    pub fn loaded_revision(&self) -> Revision {
        Revision(self.revision.0.saturating_add(self.skip))
    }

    /// This lineage, if `other` resumes its restore. The skip never falls, so that fencing tokens
    /// rise as either of the two has promised.
    #[must_use]
    pub fn resumed_by(self, other: Lineage) -> Lineage {
        Lineage {
            source: self.source.or(other.source),
            skip: self.skip.max(other.skip),
            is_recovery: self.is_recovery || other.is_recovery,
            ..self
        }
    }

    /// Decodes its bytes, which may lack later fields, or have more.
    #[doc(hidden)]
    pub fn decode(bytes: &[u8]) -> Option<Lineage> {
        let padded = [bytes, &[0; size_of::<Lineage>()]].concat();
        codec::decode_prefix(&padded).ok().map(|(lineage, _)| lineage)
    }
}

/// The id of a disk in a cluster that is formed to be loaded, and that replaces the cluster `old`.
/// The low 12 bits of `number` must differ between the cluster's disks.
#[doc(hidden)]
pub fn disk_for_load(old: Option<ClusterId>, number: u32, random: u32) -> DiskId {
    let upper = LOAD_MARK | (u64::from(number) << 32 & !MARK_MASK);
    old.map_or(DiskId(upper | u64::from(random)), |old| DiskId::succeeding(old, (upper >> 32) as u32))
}

/// Whether a disk's id has the form that [`disk_for_load`] gives it.
#[doc(hidden)]
pub fn is_for_load(disk: DiskId) -> bool {
    disk.0 & MARK_MASK == LOAD_MARK
}

/// Whether this is the first roster of a cluster that was formed to be loaded.
#[doc(hidden)]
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
