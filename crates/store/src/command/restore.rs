//! The restore commands: each sets keys, with the revisions from a backup.
//!
//! A restore is many commands. The first one needs a state without any mutation; the last one sets
//! the revision. In between, the state refuses all other mutations, so that no client writes to a
//! state that is restored only in part. Restored leases neither expire nor lose keys until then.

use synod_protocol::command::{BatchVersion, Outcome, Refusal};
use synod_protocol::{LeaseId, Revision, Slot};

use super::ApplyContext;
use crate::apply_state::{MAX_RESTORED_REVISION, RestoreState, is_valid_metadata};
use crate::lease::{Lease, MAX_LEASES};
use crate::state_hash::kind;
use crate::storage::{RecordRef, Storage};

impl<S: Storage> ApplyContext<'_, S> {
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
        let before = self.apply_state.restoring.map_or(Revision::ZERO, |restoring| restoring.highest);
        self.apply_state.restoring =
            Some(RestoreState { backup, highest: before.max(record.stamp.modified) });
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
        self.apply_state.restoring.get_or_insert(RestoreState { backup, highest: Revision::ZERO });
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
            Some(other) if other.backup != backup => Err(Refusal::OtherBackup { backup: other.backup }),
            Some(_) | None => Ok(()),
        }
    }
}

/// Whether a lease comes from the restore under way: every other one was granted at a slot.
fn is_restored(lease: Lease) -> bool {
    lease.renewed == Slot::ZERO
}
