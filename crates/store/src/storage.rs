//! The traits that a storage engine implements.
//!
//! An engine is an ordered map with snapshots. A snapshot costs next to nothing, never changes, and
//! can be read on another thread while the storage changes. Checkpoints, transfers and backups are
//! made from snapshots ([`Image`](crate::Image)). If an engine's disk fails or returns wrong bytes,
//! the engine ends the process instead of returning (S3): no later answer could be trusted.
//!
//! Older versions of keys aren't kept here: [`Past`](crate::Past) has them.

use std::fmt;
use std::ops::{Bound, ControlFlow};

use bytes::Bytes;
use synod_protocol::cap::Cap;
pub use synod_protocol::command::{Record, Stamp};
use synod_protocol::message::Keys;

/// Keys that are worth one [`Storage::expect`].
pub(crate) const READ_TOGETHER: Cap<usize> = Cap::part(128, 1..=3);

/// A record that borrows its value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct RecordRef<'a> {
    /// Its revisions and version.
    pub stamp: Stamp,
    /// The value.
    pub value: &'a [u8],
}

impl<'a> RecordRef<'a> {
    /// Borrows `record`.
    pub fn of(record: &'a Record) -> RecordRef<'a> {
        RecordRef { stamp: record.stamp, value: &record.value }
    }

    /// The record with a copy of its value, without its lease.
    pub fn to_record(self) -> Record {
        Record { stamp: self.stamp, value: Bytes::copy_from_slice(self.value), lease: None }
    }
}

/// Keys in order, with their records. Keys and values are any bytes, and may be empty.
pub trait Storage {
    /// The keys at one moment.
    type Snapshot: Snapshot;

    /// Whether a lookup may wait for a disk. Then even the keys of transactions are worth finding
    /// for [`Storage::expect`].
    const IS_SLOW: bool = false;

    /// The record of `key`.
    fn get(&self, key: &[u8]) -> Option<Record>;

    /// Calls `see` with each key's number and record, in order. Engines in memory don't copy the
    /// records.
    fn show(&self, keys: &[&[u8]], mut see: impl FnMut(usize, Option<RecordRef<'_>>)) {
        for (number, key) in keys.iter().enumerate() {
            see(number, self.get(key).as_ref().map(RecordRef::of));
        }
    }

    /// These keys will be read or set next. An engine may look them up together; by default, does
    /// nothing.
    fn expect<'a>(&self, _keys: impl Iterator<Item = &'a [u8]>) {}

    /// Sets `key`, with the stamp that `stamp` makes of the record it had; returns that.
    fn put(&mut self, key: &[u8], value: &[u8], stamp: impl FnOnce(Option<RecordRef<'_>>) -> Stamp) -> Stamp;

    /// Removes `key`, and shows its record first; tells whether it was there.
    fn delete(&mut self, key: &[u8], see: impl FnOnce(RecordRef<'_>)) -> bool;

    /// Many keys were just deleted, and this range has none left. An engine in which deleted keys
    /// leave traces may skip it from now on.
    fn emptied(&mut self, _keys: Keys<&[u8]>) {}

    /// Nobody needs the present records of this range any more. An engine may forget any of them
    /// here, without counting them. The others are deleted one by one until [`Storage::swept`].
    fn abandon(&mut self, _keys: &Keys) {}

    /// All abandoned records are gone, and so many keys are left.
    fn swept(&mut self, _len: u64) {}

    /// How many keys there are.
    fn len(&self) -> u64;

    /// About how many bytes the keys and values take, in memory or on disk.
    fn bytes(&self) -> u64;

    /// Whether too many changes that no checkpoint has are in memory. Then no more should come
    /// until a checkpoint is durable (I14). Never true for the engine in memory.
    fn is_full(&self) -> bool {
        false
    }

    /// Bytes until it is full, if they run short while a checkpoint must delete abandoned records.
    /// Such a checkpoint may take long.
    fn scarce_bytes(&self) -> Option<u64> {
        None
    }

    /// Whether a checkpoint would free much memory or disk. True long before [`Storage::is_full`].
    fn wants_checkpoint(&self) -> bool {
        self.is_full()
    }

    /// Writes changes that no checkpoint has to disk, as far as there is room. The engine in memory
    /// has nothing to do.
    fn relieve(&mut self) {}

    /// Whether there are none.
    fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The keys at this moment. Costs next to nothing.
    fn snapshot(&self) -> Self::Snapshot;

    /// A checkpoint begins, with the next [`Storage::snapshot`]. An engine that writes checkpoints
    /// itself must keep later changes apart. The engine in memory has nothing to do.
    fn freeze(&mut self) {}

    /// The last checkpoint is durable. An engine that wrote it may forget its copy in memory.
    fn thaw(&mut self) {}
}

/// A snapshot without keys, which only knows their number: the engine has written them itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Elsewhere(pub u64);

impl Snapshot for Elsewhere {
    type Mark = ();
    type Difference = ();

    fn scan<V>(&self, _first: Bound<&[u8]>, _visit: V)
    where
        V: FnMut(&[u8], RecordRef<'_>) -> ControlFlow<()>,
    {
    }

    fn mark(&self) {}

    fn difference(&self, _older: &()) {}

    fn changes<V>(&self, _difference: &(), _after: Option<&[u8]>, _visit: V)
    where
        V: FnMut(&[u8], Option<RecordRef<'_>>) -> ControlFlow<()>,
    {
    }

    fn len(&self) -> u64 {
        self.0
    }
}

/// The keys of a [`Storage`] at one moment.
pub trait Snapshot: Clone + Send + 'static {
    /// What is kept of a snapshot, to compare later ones with it.
    type Mark: Clone + fmt::Debug + Send;
    /// The differences between two snapshots, computed once, so that the changes can be visited in
    /// parts.
    type Difference: Clone + fmt::Debug + Send;

    /// The record of `key`.
    fn get(&self, key: &[u8]) -> Option<Record> {
        let mut found = None;
        self.scan(Bound::Included(key), |first, record| {
            found = (first == key).then(|| record.to_record());
            ControlFlow::Break(())
        });
        found
    }

    /// Visits keys in order, from `first` on, until the visitor breaks. An engine implements either
    /// this or [`Snapshot::slice`].
    fn scan<V>(&self, first: Bound<&[u8]>, visit: V)
    where
        V: FnMut(&[u8], RecordRef<'_>) -> ControlFlow<()>,
    {
        self.slice(first, None, u64::MAX, visit);
    }

    /// Visits keys in the same way, up to `end`. An engine on disk gives up after it has read about
    /// `most_bytes`, even if it has met only deleted keys. Then it returns the last key that it has
    /// passed, and there may be more behind that one.
    fn slice<V>(
        &self,
        first: Bound<&[u8]>,
        end: Option<&[u8]>,
        _most_bytes: u64,
        mut visit: V,
    ) -> Option<Bytes>
    where
        V: FnMut(&[u8], RecordRef<'_>) -> ControlFlow<()>,
    {
        self.scan(first, |key, record| match end {
            Some(end) if key >= end => ControlFlow::Break(()),
            Some(_) | None => visit(key, record),
        });
        None
    }

    /// What must be kept of this snapshot for [`Snapshot::difference`].
    fn mark(&self) -> Self::Mark;

    /// The differences to an older snapshot of the same storage, for [`Snapshot::changes`].
    fn difference(&self, older: &Self::Mark) -> Self::Difference;

    /// Visits, in the same way, the keys that differ from an older snapshot. Deleted keys come
    /// without a record. May visit keys that don't differ.
    fn changes<V>(&self, difference: &Self::Difference, after: Option<&[u8]>, visit: V)
    where
        V: FnMut(&[u8], Option<RecordRef<'_>>) -> ControlFlow<()>;

    /// How many keys there are.
    fn len(&self) -> u64;

    /// Whether there are none.
    fn is_empty(&self) -> bool {
        self.len() == 0
    }
}
