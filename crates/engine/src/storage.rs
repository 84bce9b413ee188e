//! The disk engine's storage and its snapshots.

use std::cell::RefCell;
use std::cmp::Ordering;
use std::collections::HashMap;
use std::fmt;
use std::ops::{Bound, ControlFlow};
use std::sync::Arc;

use bytes::Bytes;
use synod_protocol::cap::Cap;
use synod_protocol::message::Keys;
use synod_store::{Record, RecordRef, Snapshot, Stamp, Storage};

use crate::base::{Base, reading};
use crate::error::EngineError;
use crate::gaps::Gaps;
use crate::layer::Layer;
use crate::merged::Merged;
use crate::open::Options;
use crate::record;
use crate::tables::Tables;
use crate::threads::{discard, read_together};
use crate::vault::Vault;

/// Most keys that are read ahead at once.
const AHEAD: Cap<usize> = Cap::part(256, 1..=4);
/// Larger values aren't held when they are read ahead: they are read again, from a cache.
const AHEAD_BYTES: Cap<usize> = Cap::part(32 << 10, 1..=40);

/// What the tree has for some keys.
type Ahead = HashMap<Vec<u8>, Option<Record>>;

/// Keys on disk, with an overlay in memory for the writes since the last checkpoint.
pub struct DiskStorage {
    base: Base,
    /// Writes since the last checkpoint began.
    live: Layer,
    /// Writes that the checkpoint under way stores in the tree. Absent once it is durable.
    frozen: Option<Layer>,
    /// Records that the next slots will need. Forgotten when an overlay goes.
    expected: RefCell<Ahead>,
    gaps: Gaps,
    /// Whether abandoned records are left. Their sweep must find them, even in gaps.
    has_abandoned: bool,
    /// Bytes of the values that were deleted since the last checkpoint began.
    deleted_bytes: u64,
    /// Number of keys.
    len: u64,
    /// Whether the tree has a checkpoint. Before the first one, writes may go to the tree at any
    /// time.
    kept: bool,
    /// Before the first checkpoint: bytes of overlay at which writes go to the tree.
    spill_bytes: u64,
    /// The same, but raised while the disk is full.
    spill_at_bytes: u64,
    most_overlay_bytes: u64,
}

impl DiskStorage {
    pub(crate) fn new(base: Base, kept: Option<u64>, options: Options) -> DiskStorage {
        let Options { spill_bytes, most_overlay_bytes, .. } = options;
        let len = kept.unwrap_or(0);
        let (live, frozen, kept) = (Layer::default(), None, kept.is_some());
        DiskStorage {
            base,
            live,
            frozen,
            expected: RefCell::default(),
            gaps: Gaps::default(),
            has_abandoned: false,
            deleted_bytes: 0,
            len,
            kept,
            spill_bytes,
            spill_at_bytes: spill_bytes,
            most_overlay_bytes,
        }
    }

    /// Makes this storage's checkpoints durable. May go to another thread.
    pub fn vault(&self) -> Vault {
        Vault::new(self.base.clone())
    }

    /// About how many bytes in memory wait for a checkpoint.
    pub fn overlay_bytes(&self) -> u64 {
        self.live.bytes() + self.frozen.as_ref().map_or(0, Layer::bytes)
    }

    fn in_overlay(&self, key: &[u8]) -> Option<Option<&Record>> {
        self.live.get(key).or_else(|| self.frozen.as_ref()?.get(key))
    }

    /// The first of these keys that the overlay doesn't have.
    fn on_disk<'a>(&self, keys: impl Iterator<Item = &'a [u8]>) -> Vec<&'a [u8]> {
        keys.filter(|key| self.in_overlay(key).is_none()).take(AHEAD.get()).collect()
    }

    /// Reads keys from the tree, together.
    fn read_ahead(&self, mut keys: Vec<&[u8]>) -> Ahead {
        keys.dedup();
        let tables = self.base.tables();
        // A failed read is done again when its record is needed, and is dealt with then.
        let found = read_together(&keys, |key| match tables.get(&record::record_key(key)).ok()? {
            Some(bytes) if bytes.len() > AHEAD_BYTES.get() => None,
            found => found.map(|bytes| record::decode(key, &bytes)).transpose().ok(),
        });
        keys.iter().zip(found).filter_map(|(key, found)| Some((key.to_vec(), found?))).collect()
    }

    fn find(&self, key: &[u8], ahead: &Ahead) -> Option<Record> {
        match self.in_overlay(key).or_else(|| ahead.get(key).map(Option::as_ref)) {
            Some(known) => known.cloned(),
            None => read(&self.base.tables(), key).unwrap_or_else(|error| self.base.stop(error)),
        }
    }

    fn set(&mut self, key: &[u8], record: Option<Record>) {
        self.live.set(key, record);
        if !self.kept && self.frozen.is_none() && self.live.bytes() > self.spill_at_bytes {
            self.spill();
        }
    }

    /// Before the first checkpoint: writes the overlay to the tree. If the disk is full, the
    /// overlay stays in memory, and is tried again when it has twice the size.
    fn spill(&mut self) {
        self.expected.take();
        match self.vault().spill(&self.live) {
            Ok(()) => (self.live, self.spill_at_bytes) = (Layer::default(), self.spill_bytes),
            // The learner stops when the storage is full, so the overlay can't grow much more.
            Err(error) if error.is_no_space() && self.live.bytes() < 2 * self.most_overlay_bytes => {
                self.spill_at_bytes = 2 * self.live.bytes();
            }
            Err(error) => self.base.stop(error),
        }
    }
}

fn read(tables: &Tables, key: &[u8]) -> Result<Option<Record>, EngineError> {
    reading(|| Ok(tables.get(&record::record_key(key))?))?
        .map(|bytes| record::decode(key, &bytes))
        .transpose()
}

impl fmt::Debug for DiskStorage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} keys, {} bytes of overlay", self.len, self.overlay_bytes())
    }
}

impl Storage for DiskStorage {
    type Snapshot = DiskSnapshot;

    const IS_SLOW: bool = true;

    fn get(&self, key: &[u8]) -> Option<Record> {
        self.find(key, &self.expected.borrow())
    }

    fn show(&self, keys: &[&[u8]], mut see: impl FnMut(usize, Option<RecordRef<'_>>)) {
        for (part, some) in keys.chunks(AHEAD.get()).enumerate() {
            let ahead = self.read_ahead(self.on_disk(some.iter().copied()));
            for (number, key) in (part * AHEAD.get()..).zip(some) {
                see(number, self.find(key, &ahead).as_ref().map(RecordRef::of));
            }
        }
    }

    fn expect<'a>(&self, keys: impl Iterator<Item = &'a [u8]>) {
        let keys = self.on_disk(keys);
        // They may have been read with those of earlier slots.
        if !keys.iter().all(|key| self.expected.borrow().contains_key(*key)) {
            self.expected.replace(self.read_ahead(keys));
        }
    }

    fn emptied(&mut self, Keys { first, end }: Keys<&[u8]>) {
        self.gaps.add(Keys { first: Bytes::copy_from_slice(first), end: end.map(Bytes::copy_from_slice) });
    }

    fn abandon(&mut self, keys: &Keys) {
        self.live.cleared.push(keys.clone());
        self.has_abandoned = true;
    }

    fn swept(&mut self, len: u64) {
        (self.len, self.has_abandoned) = (len, false);
    }

    fn put(&mut self, key: &[u8], value: &[u8], stamp: impl FnOnce(Option<RecordRef<'_>>) -> Stamp) -> Stamp {
        let before = self.get(key);
        self.len += u64::from(before.is_none());
        self.gaps.fill(key);
        let stamp = stamp(before.as_ref().map(RecordRef::of));
        self.set(key, Some(RecordRef { stamp, value }.to_record()));
        stamp
    }

    fn delete(&mut self, key: &[u8], see: impl FnOnce(RecordRef<'_>)) -> bool {
        let before = self.get(key);
        if let Some(record) = &before {
            see(RecordRef::of(record));
            self.len -= 1;
            self.deleted_bytes += record.value.len() as u64;
            self.set(key, None);
        }
        before.is_some()
    }

    fn len(&self) -> u64 {
        self.len
    }

    fn bytes(&self) -> u64 {
        self.base.bytes() + self.overlay_bytes()
    }

    fn is_full(&self) -> bool {
        self.overlay_bytes() >= self.most_overlay_bytes
    }

    fn scarce_bytes(&self) -> Option<u64> {
        let clears = std::iter::once(&self.live).chain(&self.frozen).any(|layer| !layer.cleared.is_empty());
        let room_bytes = self.most_overlay_bytes.saturating_sub(self.overlay_bytes());
        (clears && room_bytes < self.most_overlay_bytes / 2).then_some(room_bytes)
    }

    fn wants_checkpoint(&self) -> bool {
        self.overlay_bytes() + self.deleted_bytes >= self.most_overlay_bytes / 4
            || !self.live.cleared.is_empty()
    }

    fn relieve(&mut self) {
        if !self.kept && self.frozen.is_none() && !self.live.is_empty() {
            self.spill();
        }
    }

    fn snapshot(&self) -> DiskSnapshot {
        DiskSnapshot {
            base: self.base.clone(),
            tables: self.base.tables(),
            gaps: if self.has_abandoned { Gaps::default() } else { self.gaps.clone() },
            live: self.live.clone(),
            frozen: self.frozen.clone(),
            len: self.len,
        }
    }

    fn freeze(&mut self) {
        self.deleted_bytes = 0;
        let live = std::mem::take(&mut self.live);
        // If the last checkpoint found no room, its writes are still here. This one writes both.
        self.frozen.get_or_insert_default().absorb(live);
    }

    fn thaw(&mut self) {
        let bytes = self.frozen.as_ref().map_or(0, Layer::bytes);
        discard(self.frozen.take(), bytes);
        self.expected.take();
        self.kept = true;
    }
}

/// A [`DiskStorage`] at one moment. The files of its tables stay while the snapshot exists.
#[derive(Clone)]
pub struct DiskSnapshot {
    pub(crate) base: Base,
    pub(crate) tables: Arc<Tables>,
    gaps: Gaps,
    pub(crate) live: Layer,
    pub(crate) frozen: Option<Layer>,
    len: u64,
}

impl DiskSnapshot {
    /// Makes the checkpoints of its storage durable.
    pub(crate) fn vault(&self) -> Vault {
        Vault::new(self.base.clone())
    }
}

impl fmt::Debug for DiskSnapshot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} keys", self.len)
    }
}

impl Snapshot for DiskSnapshot {
    type Mark = DiskSnapshot;
    type Difference = DiskSnapshot;

    fn get(&self, key: &[u8]) -> Option<Record> {
        match std::iter::once(&self.live).chain(&self.frozen).find_map(|layer| layer.get(key)) {
            Some(known) => known.cloned(),
            None => read(&self.tables, key).unwrap_or_else(|error| self.base.stop(error)),
        }
    }

    fn slice<V>(
        &self,
        first: Bound<&[u8]>,
        end: Option<&[u8]>,
        most_bytes: u64,
        mut visit: V,
    ) -> Option<Bytes>
    where
        V: FnMut(&[u8], RecordRef<'_>) -> ControlFlow<()>,
    {
        let (mut merged, mut passed) = (Merged::new(self, first), None);
        loop {
            let (key, record) = merged.next().filter(|(key, _)| end.is_none_or(|end| key[..] < *end))?;
            let read_bytes = merged.read_bytes;
            if read_bytes > most_bytes && passed.is_some() {
                return passed;
            }
            if let Some(record) = record {
                visit(&key, RecordRef::of(&record)).continue_value()?;
            } else if let Some(gap) = self.gaps.around(&key) {
                merged = Merged::new(self, Bound::Included(gap.end.as_deref()?));
                (merged.read_bytes, passed) = (read_bytes, None);
                continue;
            }
            passed = Some(key);
        }
    }

    fn mark(&self) -> DiskSnapshot {
        self.clone()
    }

    fn difference(&self, older: &Self) -> DiskSnapshot {
        older.clone()
    }

    /// Compares both snapshots as a whole. That is slow, but this engine doesn't need it for its
    /// own checkpoints.
    fn changes<V>(&self, older: &DiskSnapshot, after: Option<&[u8]>, mut visit: V)
    where
        V: FnMut(&[u8], Option<RecordRef<'_>>) -> ControlFlow<()>,
    {
        let after = after.map_or(Bound::Unbounded, Bound::Excluded);
        let there = |(key, record): (Bytes, Option<Record>)| Some((key, record?));
        let [mut newer, mut older] =
            [self, older].map(|keys| Merged::new(keys, after).filter_map(there).peekable());
        loop {
            let order = match (newer.peek(), older.peek()) {
                (None, None) => return,
                (Some(_), None) => Ordering::Less,
                (None, Some(_)) => Ordering::Greater,
                (Some((new, _)), Some((old, _))) => new.cmp(old),
            };
            let old = if order.is_ge() { older.next() } else { None };
            let new = if order.is_le() { newer.next() } else { None };
            let flow = match (&new, &old) {
                (Some(new), Some(old)) if new == old => ControlFlow::Continue(()),
                (Some((key, record)), _) => visit(key, Some(RecordRef::of(record))),
                (None, Some((key, _))) => visit(key, None),
                (None, None) => return,
            };
            if flow.is_break() {
                return;
            }
        }
    }

    fn len(&self) -> u64 {
        self.len
    }
}
