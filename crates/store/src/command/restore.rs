//! Restore and its end: sets keys, with the revisions from a backup.
//!
//! A restore is many commands. The first one needs a state without any mutation; the last one sets
//! the revision. In between, the state refuses all other mutations, so that nobody writes to a
//! state that is restored only in part. Restored leases neither lapse nor lose keys until then.

use synod_protocol::command::{Outcome, Refusal, Rules, Stamp};
use synod_protocol::{LeaseId, Revision, Slot};

use super::{State, kind};
use crate::chain::SlotHash;
use crate::lease::{Lease, MOST};
use crate::storage::{RecordRef, Storage};

/// The highest revision that a backup may have. Later mutations have the other half.
const HIGHEST_RESTORED: Revision = Revision(u64::MAX / 2);

/// A restore under way.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Restoring {
    /// The checksum of the backup. Others are refused.
    pub(crate) backup: u64,
    /// The highest revision set so far.
    pub(crate) highest: Revision,
}

impl<S: Storage> State<'_, S> {
    pub(super) fn restore(
        &mut self,
        key: &[u8],
        record: RecordRef<'_>,
        backup: u64,
    ) -> Result<Outcome, Refusal> {
        self.check_same_restore(backup)?;
        if !is_possible(record.stamp) {
            return Err(Refusal::BadRevision);
        }
        self.count_puts([(key, record.value)])?;
        self.storage.put(key, record.value, |_| record.stamp);
        self.hash.record(kind::RESTORE, key, record);
        let before = self.progress.restoring.map_or(Revision::ZERO, |restoring| restoring.highest);
        self.progress.restoring = Some(Restoring { backup, highest: before.max(record.stamp.modified) });
        Ok(Outcome::Restored)
    }

    pub(super) fn restore_lease(
        &mut self,
        lease: LeaseId,
        ttl_ms: u64,
        backup: u64,
    ) -> Result<Outcome, Refusal> {
        assert!(self.rules >= Rules::SECOND, "S7: a lease is restored under {:?}", self.rules);
        self.check_same_restore(backup)?;
        if self.leases.len() >= MOST.get() && self.leases.get(lease).is_none() {
            return Err(Refusal::TooManyLeases { limit: MOST.get() });
        }
        // It is there already if the restore is run again.
        if !self.leases.grant(lease, ttl_ms, Slot::ZERO) {
            self.leases.renew(lease, Slot::ZERO);
        }
        self.progress.restoring.get_or_insert(Restoring { backup, highest: Revision::ZERO });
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
        let highest = self.progress.restoring.map_or(Revision::ZERO, |restoring| restoring.highest);
        if revision < highest || revision > HIGHEST_RESTORED {
            return Err(Refusal::BadRevision);
        }
        self.hash.restore_end(revision);
        for (id, _) in self.leases.clone().after(None).filter(|(_, lease)| is_restored(*lease)) {
            self.leases.renew(id, self.progress.applied.next());
        }
        self.progress.restoring = None;
        self.progress.revision = revision;
        self.witness.restored(revision);
        Ok(Outcome::Restored)
    }

    /// Whether a lease waits for the end of its restore.
    pub(super) fn is_restoring(&self, lease: LeaseId) -> bool {
        self.progress.restoring.is_some() && self.leases.get(lease).is_some_and(is_restored)
    }

    /// Refuses other mutations while a restore is under way.
    pub(super) fn check_no_restore(&self) -> Result<(), Refusal> {
        if self.progress.restoring.is_none() { Ok(()) } else { Err(Refusal::Restoring) }
    }

    /// Refuses a restore if the state has mutations, or if another backup is being restored.
    fn check_same_restore(&self, backup: u64) -> Result<(), Refusal> {
        let revision = self.progress.revision;
        if revision != Revision::ZERO {
            return Err(Refusal::NotEmpty { revision });
        }
        match self.progress.restoring {
            Some(other) if other.backup != backup => Err(Refusal::OtherBackup { backup: other.backup }),
            Some(_) | None => Ok(()),
        }
    }
}

impl SlotHash {
    /// A restore has ended.
    pub(crate) fn restore_end(&mut self, revision: Revision) {
        self.parts([&[kind::RESTORE_END], &revision.0.to_le_bytes()]);
    }
}

/// Whether a lease comes from the restore under way: every other one was granted at a slot.
fn is_restored(lease: Lease) -> bool {
    lease.renewed == Slot::ZERO
}

/// Whether a log can produce such a stamp.
pub(crate) fn is_possible(stamp: Stamp) -> bool {
    let Stamp { created, modified, version } = stamp;
    Revision::ZERO < created
        && created <= modified
        && modified <= HIGHEST_RESTORED
        && (1..=modified.0 - created.0 + 1).contains(&version)
}
