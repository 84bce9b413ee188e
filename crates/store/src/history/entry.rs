//! The entries of the MVCC history. An entry records one effect of a slot, such as the change of a
//! key. Watches, reads at older revisions and point-in-time restores read the entries.

use bytes::Bytes;
use synod_protocol::command::Record;
use synod_protocol::message::WatchEvent;
use synod_protocol::{LeaseId, Revision};

use crate::storage::RecordRef;

/// A change of one key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Change<'a> {
    /// The revision of the change.
    pub revision: Revision,
    /// The key.
    pub key: &'a [u8],
    /// The key's previous record, if it had one.
    pub before: Option<RecordRef<'a>>,
    /// The key's new record. `None` for a delete.
    pub after: Option<RecordRef<'a>>,
    /// The key's lease before and after the change.
    pub leases: [Option<LeaseId>; 2],
}

impl Change<'_> {
    /// The approximate size of this change in a message, in bytes.
    pub fn bytes(&self) -> u64 {
        let value = |record: Option<RecordRef<'_>>| record.map_or(0, |record| record.value.len());
        (128 + self.key.len() + value(self.before) + value(self.after)) as u64
    }

    pub(crate) fn record_before(&self) -> Option<Record> {
        self.before.map(|record| Record { lease: self.leases[0], ..record.to_record() })
    }

    pub(crate) fn record_after(&self) -> Option<Record> {
        self.after.map(|record| Record { lease: self.leases[1], ..record.to_record() })
    }

    /// Copies the change into a watch event.
    pub fn to_event(&self) -> WatchEvent {
        let key = Bytes::copy_from_slice(self.key);
        WatchEvent { revision: self.revision, key, before: self.record_before(), after: self.record_after() }
    }
}

/// One effect of a slot, which a point-in-time restore must replay.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HistoryEntry<'a> {
    /// A key changes.
    Change(Change<'a>),
    /// A lease is granted, with this time to live in milliseconds.
    Granted(LeaseId, u64),
    /// A lease has ended. Its keys were deleted by earlier entries. With the id of a nonexistent
    /// lease, this entry instead records that the maximum size of a value was raised.
    Ended(LeaseId),
    /// Users or roles change. Holds an encoded
    /// [`RightsChange`](synod_protocol::rights::RightsChange).
    Rights(&'a [u8]),
}
