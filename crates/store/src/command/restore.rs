//! The restore commands: each sets keys, with the revisions from a backup.
//!
//! A restore is many commands. The first one needs a state without any mutation; the last one sets
//! the revision. In between, the state refuses all other mutations, so that no client writes to a
//! state that is restored only in part. Restored leases neither expire nor lose keys until then.
//!
//! From cluster version 4 on, the state also records the restore's lineage, and refuses changes of
//! leases and users meanwhile.

use std::ops::ControlFlow;

use synod_protocol::command::{BatchVersion, Outcome, Refusal};
use synod_protocol::message::KeyRange;
use synod_protocol::metamorphic::Cap;
use synod_protocol::{LeaseId, Lineage, Revision, Slot};

use super::ApplyContext;
use crate::apply_state::{MAX_RESTORED_REVISION, RestoreState, is_valid_metadata};
use crate::lease::{Lease, MAX_LEASES};
use crate::state_hash::kind;
use crate::storage::{RecordRef, Storage};

/// The keys or leases that one command unloads. It is a part of cluster version 4.
const UNLOAD_STEP: Cap<usize> = Cap::size(2_048, 1..=4);

impl<S: Storage> ApplyContext<'_, S> {
    pub(super) fn begin_load(&mut self, lineage: Lineage) -> Result<Outcome, Refusal> {
        self.check_same_restore(lineage.checksum)?;
        let lineage = self.lineage_of(lineage.checksum).map_or(lineage, |begun| begun.resumed_by(lineage));
        if lineage.loaded_revision() > MAX_RESTORED_REVISION {
            return Err(Refusal::BadRevision);
        }
        self.note_restored(lineage.checksum, Revision::ZERO);
        self.apply_state.lineage = Some(lineage);
        self.hash.lineage(&lineage);
        Ok(Outcome::RightsChanged)
    }

    /// An import may take over from an import, and only from that. Its id differs if its revision
    /// does, so late calls of the earlier one are refused.
    pub(super) fn begin_import(&mut self, lineage: Lineage) -> Result<Outcome, Refusal> {
        let under_way = self.apply_state.lineage.filter(|it| it.is_import);
        self.check_same_restore(under_way.unwrap_or(lineage).checksum)?;
        if lineage.loaded_revision() > MAX_RESTORED_REVISION {
            return Err(Refusal::BadRevision);
        }
        self.apply_state.restoring = Some(RestoreState { backup: lineage.checksum, highest: Revision::ZERO });
        self.apply_state.lineage = Some(lineage);
        self.hash.lineage(&lineage);
        Ok(Outcome::number(self.unload_some() as u64))
    }

    /// Removes some of the restored keys, or else some of the restored leases. Returns how many.
    fn unload_some(&mut self) -> usize {
        let mut records = Vec::new();
        let _stopped = self.scan(&KeyRange::all().borrowed(), &mut |key, record| {
            records.push((key.to_vec(), record.value.len()));
            if records.len() < UNLOAD_STEP.get() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        });
        for (key, value_bytes) in &records {
            self.storage.delete(key, |_| {});
            self.hash.delete(key, Revision::ZERO);
            self.release_deleted(key, *value_bytes);
            self.leases.attach(key, None);
        }
        if let Some((last, _)) = records.last() {
            self.storage.emptied(KeyRange { first: &[][..], end: Some(&last[..]) });
            return records.len();
        }
        let restored = self.leases.iter_after(None).filter(|(_, lease)| is_restored(*lease));
        let leases = Vec::from_iter(restored.map(|(id, _)| id).take(UNLOAD_STEP.get()));
        leases.iter().for_each(|lease| self.leases.end(*lease));
        leases.len()
    }

    pub(super) fn restore(
        &mut self,
        key: &[u8],
        record: RecordRef<'_>,
        backup: u64,
    ) -> Result<Outcome, Refusal> {
        self.check_same_restore(backup)?;
        if !is_valid_metadata(record.stamp) {
            return Err(Refusal::BadRevision);
        }
        self.charge_puts([(key, record.value)])?;
        self.storage.put(key, record.value, |_| record.stamp);
        self.hash.record(kind::RESTORE, key, record);
        self.note_restored(backup, record.stamp.modified);
        Ok(Outcome::Restored)
    }

    pub(super) fn restore_lease(
        &mut self,
        lease: LeaseId,
        ttl_ms: u64,
        backup: u64,
    ) -> Result<Outcome, Refusal> {
        assert!(
            self.batch_version >= BatchVersion::V2,
            "S7: a lease is restored under {:?}",
            self.batch_version
        );
        self.check_same_restore(backup)?;
        if self.leases.len() >= MAX_LEASES.get() && self.leases.get(lease).is_none() {
            return Err(Refusal::TooManyLeases { limit: MAX_LEASES.get() });
        }
        // The lease exists already if the restore is being retried.
        if !self.leases.grant(lease, ttl_ms, Slot::ZERO) {
            self.leases.renew(lease, Slot::ZERO);
        }
        self.note_restored(backup, Revision::ZERO);
        Ok(Outcome::Restored)
    }

    pub(super) fn restore_attached(
        &mut self,
        key: &[u8],
        lease: LeaseId,
        backup: u64,
    ) -> Result<Outcome, Refusal> {
        self.check_same_restore(backup)?;
        self.storage.get(key).ok_or(Refusal::BadRevision)?;
        self.leases.get(lease).filter(|lease| is_restored(*lease)).ok_or(Refusal::NoLease)?;
        self.leases.attach(key, Some(lease));
        self.hash.attach(lease);
        Ok(Outcome::Restored)
    }

    pub(super) fn restore_end(&mut self, revision: Revision, backup: u64) -> Result<Outcome, Refusal> {
        self.check_same_restore(backup)?;
        let highest = self.apply_state.restoring.map_or(Revision::ZERO, |restoring| restoring.highest);
        if revision < highest || revision > MAX_RESTORED_REVISION {
            return Err(Refusal::BadRevision);
        }
        // Whichever program ends the restore, it skips the revisions that its beginning has named.
        let mut lineage = self.lineage_of(backup).unwrap_or(Lineage::new(backup, revision));
        let revision = revision.max(lineage.loaded_revision());
        lineage.skip = revision.0 - lineage.revision.0;
        self.apply_state.lineage = (self.batch_version >= BatchVersion::V4).then_some(lineage);
        self.hash.restore_end(revision);
        for (id, _) in self.leases.clone().iter_after(None).filter(|(_, lease)| is_restored(*lease)) {
            self.leases.renew(id, self.apply_state.applied.next());
        }
        self.apply_state.restoring = None;
        self.apply_state.revision = revision;
        self.apply_state.is_restored = self.batch_version >= BatchVersion::V3;
        self.raise_compacted(revision);
        self.observer.restored(revision);
        Ok(Outcome::Restored)
    }

    /// Something of this backup with this revision was restored.
    fn note_restored(&mut self, backup: u64, revision: Revision) {
        let before = self.apply_state.restoring.map_or(Revision::ZERO, |restoring| restoring.highest);
        self.apply_state.lineage = self.lineage_of(backup);
        self.apply_state.restoring = Some(RestoreState { backup, highest: before.max(revision) });
    }

    /// The lineage with which the restore of this backup has begun, if it is under way.
    fn lineage_of(&self, backup: u64) -> Option<Lineage> {
        let lineage = self.apply_state.restoring.and(self.apply_state.lineage);
        lineage.filter(|lineage| lineage.checksum == backup)
    }

    /// Refuses changes of leases and users while a restore is under way: their outcomes would show
    /// a part of the state, and the restore would overwrite them.
    pub(super) fn check_not_loading(&self) -> Result<(), Refusal> {
        if self.batch_version >= BatchVersion::V4 { self.check_no_restore() } else { Ok(()) }
    }

    /// Whether a lease waits for the end of its restore.
    pub(super) fn is_restoring(&self, lease: LeaseId) -> bool {
        self.apply_state.restoring.is_some() && self.leases.get(lease).is_some_and(is_restored)
    }

    /// Refuses other mutations while a restore is under way.
    pub(super) fn check_no_restore(&self) -> Result<(), Refusal> {
        if self.apply_state.restoring.is_none() { Ok(()) } else { Err(Refusal::Restoring) }
    }

    /// Refuses a restore if the state has mutations, or if another backup is being restored.
    fn check_same_restore(&self, backup: u64) -> Result<(), Refusal> {
        let revision = self.apply_state.revision;
        if revision != Revision::ZERO {
            return Err(Refusal::NotEmpty { revision });
        }
        match self.apply_state.restoring {
            Some(RestoreState::AWAITED) if self.batch_version >= BatchVersion::V4 => Ok(()),
            Some(other) if other.backup != backup => Err(Refusal::OtherBackup { backup: other.backup }),
            Some(_) | None => Ok(()),
        }
    }
}

/// Whether a lease comes from the restore under way: every other one was granted at a slot.
fn is_restored(lease: Lease) -> bool {
    lease.renewed == Slot::ZERO
}
