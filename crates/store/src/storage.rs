//! The traits that a storage engine implements.
//!
//! An engine is an ordered map with snapshots. A snapshot is cheap, never changes, and
//! can be read on another thread while the storage changes. Checkpoints, transfers and backups are
//! made from snapshots ([`StateSnapshot`](crate::StateSnapshot)). If an engine's disk fails or
//! returns wrong bytes, the engine ends the process instead of returning (S3): no later answer
//! could be trusted. The exception is [`Snapshot::try_read`], whose caller discards what it read.
//!
//! Older versions of keys aren't kept here: [`History`](crate::History) has them.

use std::fmt;
use std::ops::{Bound, ControlFlow};

use bytes::Bytes;
use synod_protocol::ClusterVersion;
use synod_protocol::command::KeyMetadata;
pub use synod_protocol::command::Record;
use synod_protocol::message::KeyRange;
use synod_protocol::metamorphic::Cap;

/// The number of keys that justifies one prefetch ([`Storage::expect`]).
pub(crate) const PREFETCH_KEYS: Cap<usize> = Cap::size(128, 1..=3);

/// A record that borrows its value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct RecordRef<'a> {
    /// The key metadata: its revisions and version.
    pub stamp: KeyMetadata,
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

    /// Whether a lookup may wait for a disk. If so, transactions are decoded early to prefetch
    /// their keys.
    const IS_SLOW: bool = false;

    /// The record of `key`.
    fn get(&self, key: &[u8]) -> Option<Record>;

    /// Calls `see` with the record of `key`. Unlike [`Storage::get`], this needn't copy the value.
    fn inspect<T>(&self, key: &[u8], see: impl FnOnce(Option<RecordRef<'_>>) -> T) -> T {
        see(self.get(key).as_ref().map(RecordRef::of))
    }

    /// Multi-get: calls `see` with each key's index and record, in order. The memory engine doesn't
    /// copy the records.
    fn show(&self, keys: &[&[u8]], mut see: impl FnMut(usize, Option<RecordRef<'_>>)) {
        for (number, key) in keys.iter().enumerate() {
            see(number, self.get(key).as_ref().map(RecordRef::of));
        }
    }

    /// Prefetch hint: these keys will be read or written next. The default does nothing.
    fn expect<'a>(&self, _keys: impl Iterator<Item = &'a [u8]>) {}

    /// Prefetch hint: several slots or requests are waiting, and will use these keys in this order.
    /// An engine takes only as many keys as it wants to read at once, which by default is none.
    fn read_ahead<'a>(&self, _keys: impl Iterator<Item = &'a [u8]>) {}

    /// Sets `key`. `stamp` computes the new key metadata from the previous record; that metadata is
    /// returned.
    fn put(
        &mut self,
        key: &[u8],
        value: &[u8],
        stamp: impl FnOnce(Option<RecordRef<'_>>) -> KeyMetadata,
    ) -> KeyMetadata;

    /// Deletes `key`, after passing its record to `see`. Returns whether the key existed.
    fn delete(&mut self, key: &[u8], see: impl FnOnce(RecordRef<'_>)) -> bool;

    /// Hint that many keys were just deleted and this range is empty. An engine whose deletes leave
    /// tombstones may skip the range from now on.
    fn emptied(&mut self, _keys: KeyRange<&[u8]>) {}

    /// A range tombstone now hides the current records of this range. An engine may drop any of
    /// them here, without updating its key count. The others are deleted one by one until
    /// [`Storage::swept`].
    fn abandon(&mut self, _keys: &KeyRange) {}

    /// Tombstone collection is complete: all abandoned records are gone, and `len` keys remain.
    fn swept(&mut self, _len: u64) {}

    /// How many keys there are.
    fn len(&self) -> u64;

    /// As [`Snapshot::slice`], over the current keys. The memory engine takes no snapshot for it.
    fn slice<V>(&self, first: Bound<&[u8]>, end: Option<&[u8]>, max_bytes: u64, visit: V) -> Option<Bytes>
    where
        V: FnMut(&[u8], RecordRef<'_>) -> ControlFlow<()>,
    {
        self.snapshot().slice(first, end, max_bytes, visit)
    }

    /// The number of keys in a range, if an index knows it. Otherwise the keys must be scanned.
    fn count(&self, _keys: KeyRange<&[u8]>) -> Option<u64> {
        None
    }

    /// About how many bytes the keys and values take, in memory or on disk.
    fn bytes(&self) -> u64;

    /// About how many bytes of memory grow with the keys: records, garbage and indexes. It is
    /// cheap. It leaves out what only snapshots keep alive, and is 0 for an engine on disk.
    fn memory_bytes(&self) -> u64 {
        0
    }

    /// Backpressure: whether memory holds too many changes that no checkpoint has. If so, no more
    /// should be applied until a checkpoint is durable (I14). Never true for the memory engine.
    fn is_full(&self) -> bool {
        false
    }

    /// The free bytes until the storage is full, if they are running short. Writers should then
    /// slow down, since a checkpoint may take long.
    fn scarce_bytes(&self) -> Option<u64> {
        None
    }

    /// Whether a checkpoint would free much memory or disk. True long before [`Storage::is_full`].
    fn wants_checkpoint(&self) -> bool {
        self.is_full()
    }

    /// Spills changes that no checkpoint has to disk, as far as there is free space. The memory
    /// engine has nothing to do.
    fn relieve(&mut self) {}

    /// All further checkpoints will have at least this cluster version.
    fn on_cluster_version(&mut self, _version: ClusterVersion) {}

    /// Hint that a whole state is being loaded, from a snapshot or a backup.
    fn on_bulk_load(&mut self) {}

    /// Marks the beginning and the end of loading a snapshot. In between, no client reads the
    /// storage, so an engine may write to its disk in the background.
    fn set_loading(&mut self, _is_loading: bool) {}

    /// Whether there are no keys.
    fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Takes a snapshot of the keys. This must be cheap.
    fn snapshot(&self) -> Self::Snapshot;

    /// A checkpoint begins, with the next [`Storage::snapshot`]. An engine that writes checkpoints
    /// itself must keep later changes apart. The engine in memory has nothing to do.
    fn freeze(&mut self) {}

    /// The last checkpoint is durable. An engine that wrote it may forget its copy in memory.
    fn thaw(&mut self) {}
}

/// A snapshot without keys, which only knows their number: the engine has written them itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeylessSnapshot(pub u64);

impl Snapshot for KeylessSnapshot {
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
    /// The delta base: the part of a snapshot that is kept in order to compare later ones with it.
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

    /// Like [`Snapshot::scan`], but bounded: stops before `end`, and an engine on disk also stops
    /// after reading about `max_bytes`, even if it has met only tombstones. In that case it returns
    /// the last key that it has passed, after which there may be more.
    fn slice<V>(
        &self,
        first: Bound<&[u8]>,
        end: Option<&[u8]>,
        _max_bytes: u64,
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

    /// Calls `read`, whose scans of the given snapshot don't end the process if the disk fails.
    /// Such a scan yields wrong records, so only the reason is returned then.
    fn try_read<T>(&self, read: impl FnOnce(&Self) -> T) -> Result<T, String> {
        Ok(read(self))
    }

    /// This snapshot for a scan that needs only the lengths of values. An engine on disk then shows
    /// zeros in their place, and doesn't read them.
    #[must_use]
    fn without_values(self) -> Self {
        self
    }

    /// As [`Storage::count`].
    fn count(&self, _keys: KeyRange<&[u8]>) -> Option<u64> {
        None
    }

    /// Counts the first keys of a range, and reads about `max_bytes` for that. Also returns the key
    /// at which to continue, if any. `None` if the caller must scan the keys itself.
    fn count_slice(&self, _keys: &KeyRange, _max_bytes: u64) -> Option<(u64, Option<Bytes>)> {
        None
    }

    /// The delta base of this snapshot, for [`Snapshot::difference`].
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

    /// Whether there are no keys.
    fn is_empty(&self) -> bool {
        self.len() == 0
    }
}
