//! The disk engine's storage and its snapshots.

use std::cmp::Ordering;
use std::fmt;
use std::ops::{Bound, ControlFlow};

use synod_store::{Record, RecordRef, Snapshot, Stamp, Storage};

use crate::base::{Base, BaseSnapshot};
use crate::layer::Layer;
use crate::merged::Merged;
use crate::open::Options;
use crate::record;
use crate::vault::Vault;

/// Keys on disk, with an overlay in memory for the writes since the last checkpoint.
pub struct DiskStorage {
    base: Base,
    /// Writes since the last checkpoint began.
    live: Layer,
    /// Writes that the checkpoint under way stores in the tree. Absent once it is durable.
    frozen: Option<Layer>,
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

    fn set(&mut self, key: &[u8], record: Option<Record>) {
        self.live.set(key, record);
        if !self.kept && self.frozen.is_none() && self.live.bytes() > self.spill_at_bytes {
            self.spill();
        }
    }

    /// Before the first checkpoint: writes the overlay to the tree. If the disk is full, the
    /// overlay stays in memory, and is tried again when it has twice the size.
    fn spill(&mut self) {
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

impl fmt::Debug for DiskStorage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} keys, {} bytes of overlay", self.len, self.overlay_bytes())
    }
}

impl Storage for DiskStorage {
    type Snapshot = DiskSnapshot;

    fn get(&self, key: &[u8]) -> Option<Record> {
        if let Some(known) = self.live.get(key).or_else(|| self.frozen.as_ref()?.get(key)) {
            return known.cloned();
        }
        let found = self.base.get(&record::record_key(key));
        let decoded = found.and_then(|found| found.map(|bytes| record::decode(key, &bytes)).transpose());
        decoded.unwrap_or_else(|error| self.base.stop(error))
    }

    fn put(&mut self, key: &[u8], value: &[u8], stamp: impl FnOnce(Option<RecordRef<'_>>) -> Stamp) -> Stamp {
        let before = self.get(key);
        self.len += u64::from(before.is_none());
        let stamp = stamp(before.as_ref().map(RecordRef::of));
        self.set(key, Some(RecordRef { stamp, value }.to_record()));
        stamp
    }

    fn delete(&mut self, key: &[u8], see: impl FnOnce(RecordRef<'_>)) -> bool {
        let before = self.get(key);
        if let Some(record) = &before {
            see(RecordRef::of(record));
            self.len -= 1;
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

    fn relieve(&mut self) {
        if !self.kept && self.frozen.is_none() && !self.live.is_empty() {
            self.spill();
        }
    }

    fn snapshot(&self) -> DiskSnapshot {
        DiskSnapshot {
            base: self.base.snapshot(),
            live: self.live.clone(),
            frozen: self.frozen.clone(),
            len: self.len,
        }
    }

    fn freeze(&mut self) {
        let live = std::mem::take(&mut self.live);
        // If the last checkpoint found no room, its writes are still here. This one writes both.
        self.frozen.get_or_insert_default().absorb(live);
    }

    fn thaw(&mut self) {
        self.frozen = None;
        self.kept = true;
    }
}

/// A [`DiskStorage`] at one moment. The tree keeps this data while the snapshot exists.
#[derive(Clone)]
pub struct DiskSnapshot {
    pub(crate) base: BaseSnapshot,
    pub(crate) live: Layer,
    pub(crate) frozen: Option<Layer>,
    len: u64,
}

impl DiskSnapshot {
    /// Makes the checkpoints of its storage durable.
    pub(crate) fn vault(&self) -> Vault {
        Vault::new(self.base.base().clone())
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

    fn scan<V>(&self, first: Bound<&[u8]>, mut visit: V)
    where
        V: FnMut(&[u8], RecordRef<'_>) -> ControlFlow<()>,
    {
        for (key, record) in Merged::new(self, first) {
            if visit(&key, RecordRef::of(&record)).is_break() {
                return;
            }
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
        let (mut newer, mut older) =
            (Merged::new(self, after).peekable(), Merged::new(older, after).peekable());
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
