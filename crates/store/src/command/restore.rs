//! Restore and its end: sets keys, with the revisions from a backup.
//!
//! A restore is many commands. The first one needs a state without any mutation; the last one sets
//! the revision. In between, the state refuses all other mutations, so that nobody writes to a
//! state that is restored only in part.

use synod_protocol::Revision;
use synod_protocol::command::{Outcome, Refusal, Stamp};

use super::{State, kind};
use crate::chain::SlotHash;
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
        self.storage.put(key, record.value, |_| record.stamp);
        self.hash.record(kind::RESTORE, key, record);
        let before = self.progress.restoring.map_or(Revision::ZERO, |restoring| restoring.highest);
        self.progress.restoring = Some(Restoring { backup, highest: before.max(record.stamp.modified) });
        Ok(Outcome::Restored)
    }

    pub(super) fn restore_end(&mut self, revision: Revision, backup: u64) -> Result<Outcome, Refusal> {
        self.check_same_restore(backup)?;
        let highest = self.progress.restoring.map_or(Revision::ZERO, |restoring| restoring.highest);
        if revision < highest || revision > HIGHEST_RESTORED {
            return Err(Refusal::BadRevision);
        }
        self.hash.restore_end(revision);
        self.progress.restoring = None;
        self.progress.revision = revision;
        Ok(Outcome::Restored)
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

/// Whether a log can produce such a stamp.
pub(crate) fn is_possible(stamp: Stamp) -> bool {
    let Stamp { created, modified, version } = stamp;
    Revision::ZERO < created
        && created <= modified
        && modified <= HIGHEST_RESTORED
        && (1..=modified.0 - created.0 + 1).contains(&version)
}
