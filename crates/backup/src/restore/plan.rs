//! The plan of a load, and what follows from it and the backup: the new cluster's lineage, and the
//! clusters that it replaces. This module does no I/O.

use std::fs::File;

use synod_admin::bootstrap::Descent;
use synod_protocol::{ClusterId, Lineage, Predecessors, Revision, Succession};
use synod_store::SnapshotOrigin;
use synod_store::history::Replay;

use super::revisions;
use crate::backup::Reader;

/// Who loads a backup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Purpose {
    /// `synod restore`.
    #[default]
    Restore,
    /// `synod admin recover`.
    Recovery,
    /// A member in etcd mode, which has formed its cluster itself. It loads its own recovered
    /// state, or the output of `etcdutl snapshot restore`. That command keeps etcd's meaning: it
    /// has accepted the file, and has decided whether revisions are skipped.
    MemberStart,
}

/// What to load, and how. The default is a restore without flags.
#[derive(Clone, Debug, Default)]
pub struct Plan {
    /// Who loads the backup.
    pub purpose: Purpose,
    /// The archived changes to apply on top of the backup.
    pub replay: Option<Replay>,
    /// Whether to leave out the leases, and the keys that have one.
    pub without_leases: bool,
    /// The minimum number of revisions to skip. `Some(0)` keeps the backup's numbering, except in a
    /// recovery.
    pub bump: Option<u64>,
    /// Whether to load a file that has a [flaw](crate::backup::Flaw).
    pub allows_incomplete: bool,
    /// The backup's cluster and its predecessors, if a recovery has found them out.
    pub ancestry: Option<(ClusterId, Predecessors)>,
}

impl Plan {
    /// The lineage of a cluster that is loaded from a backup with this checksum and revision.
    pub(super) fn lineage(
        &self,
        backup: &Provenance,
        checksum: u64,
        revision: Revision,
        now_ms: u64,
    ) -> Lineage {
        let mut lineage = Lineage::of_etcd(checksum, revision, backup.term);
        lineage.source = backup.sources.first().copied();
        lineage.is_recovery = self.purpose == Purpose::Recovery || backup.origin.is_rescued;

        // No file knows the terms of the clusters that were restored since it was made. The clock
        // is above them all, since no cluster elects a leader each millisecond.
        if backup.term < now_ms {
            lineage.base_round = now_ms;
        }

        let keeps_numbering = match self.purpose {
            Purpose::MemberStart => backup.bump == 0,
            Purpose::Restore | Purpose::Recovery => self.bump == Some(0),
        };
        if lineage.is_recovery || !keeps_numbering {
            let unbumped = Revision(lineage.revision.0 - backup.bump);
            let bump = self.min_skip(backup).saturating_add(backup.bump);
            lineage.skip =
                revisions::continuation(unbumped, backup.lineage, bump, now_ms).0 - lineage.revision.0;
        }
        lineage
    }

    pub(super) fn min_skip(&self, backup: &Provenance) -> u64 {
        self.bump.unwrap_or(0).max(backup.origin.skip)
    }

    /// The clusters that the new one replaces, for its roster.
    pub(super) fn descent(&self, backup: Provenance, lineage: &Lineage, now_ms: u64) -> Descent {
        let is_of_backup = |old: ClusterId| backup.origin.cluster_id.is_none_or(|id| id == old);
        let (old, predecessors) = self.ancestry.clone().filter(|(old, _)| is_of_backup(*old)).unzip();
        Descent {
            replaces: old.or(lineage.source),
            predecessors: predecessors.unwrap_or_default(),
            sources: backup.sources,
            succession: Some(Succession {
                time_ms: now_ms,
                backup: Some(lineage.checksum),
                is_recovery: lineage.is_recovery,
                roster: 1,
            }),
        }
    }
}

/// What a backup says about the cluster that it comes from.
pub(super) struct Provenance {
    origin: SnapshotOrigin,
    /// The backup's cluster, and the one from which that was loaded.
    sources: Vec<ClusterId>,
    lineage: Option<Lineage>,
    /// The highest Raft term that etcd's clients are known to have seen.
    term: u64,
    /// The revisions that `etcdutl` has added to the file.
    bump: u64,
}

impl Provenance {
    pub(super) fn of(reader: &Reader<File>) -> Provenance {
        let lineage = reader.lineage();
        let term = reader.etcd_term().max(lineage.map(|it| it.base_round)).unwrap_or(0);
        Provenance { origin: reader.origin(), sources: reader.sources(), lineage, term, bump: reader.bump() }
    }
}
