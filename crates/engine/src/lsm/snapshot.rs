//! Snapshots of the disk engine.

use std::cmp::Ordering;
use std::fmt;
use std::ops::{Bound, ControlFlow};
use std::sync::Arc;

use bytes::Bytes;
use synod_protocol::message::KeyRange;
use synod_store::{Record, RecordRef, Snapshot};

use super::empty_ranges::EmptyRanges;
use super::merge::{Entry, MergeIterator};
use super::overlay::Overlay;
use super::span_counts::SpanCounts;
use super::tables::Tables;
use super::tree::Tree;

/// A [`DiskStorage`](crate::DiskStorage) at one moment. It pins the files of its tables.
#[derive(Clone)]
pub struct DiskSnapshot {
    tree: Tree,
    tables: Arc<Tables>,
    empty_ranges: EmptyRanges,
    counts: SpanCounts,
    live: Overlay,
    frozen: Option<Overlay>,
    len: u64,
    /// Whether scans read the key index.
    uses_index: bool,
}

impl DiskSnapshot {
    /// Pins the tree's current tables, and puts these overlays on top of them.
    pub(super) fn new(
        tree: &Tree,
        empty_ranges: EmptyRanges,
        counts: SpanCounts,
        live: Overlay,
        frozen: Option<Overlay>,
        len: u64,
    ) -> DiskSnapshot {
        DiskSnapshot {
            tree: tree.clone(),
            tables: tree.tables(),
            empty_ranges,
            counts,
            live,
            frozen,
            len,
            uses_index: false,
        }
    }

    fn merged<'a>(&'a self, first: Bound<&'a [u8]>) -> MergeIterator<'a> {
        MergeIterator::new(
            (&self.live, self.frozen.as_ref()),
            (&self.tree, &*self.tables),
            self.uses_index,
            first,
        )
    }

    fn record_of<'a>(&self, entry: &'a Entry<'_>, zeros: &'a mut Vec<u8>) -> Option<RecordRef<'a>> {
        entry.record(zeros).unwrap_or_else(|error| self.tree.fail_stop(error))
    }

    /// The tree of the storage from which the snapshot was taken.
    pub(super) fn tree(&self) -> &Tree {
        &self.tree
    }

    /// The overlay that a checkpoint of this snapshot must flush.
    pub(super) fn frozen_overlay(&self) -> Option<&Overlay> {
        assert!(self.live.is_empty(), "I10: only a snapshot from `StateMachine::checkpoint` can be flushed");
        self.frozen.as_ref()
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
        match std::iter::once(&self.live).chain(&self.frozen).find_map(|overlay| overlay.get(key)) {
            Some(known) => known.cloned(),
            None => self.tables.record(key).unwrap_or_else(|error| self.tree.fail_stop(error)),
        }
    }

    fn slice<V>(&self, first: Bound<&[u8]>, end: Option<&[u8]>, max_bytes: u64, mut visit: V) -> Option<Bytes>
    where
        V: FnMut(&[u8], RecordRef<'_>) -> ControlFlow<()>,
    {
        let mut merged = self.merged(first);
        let mut last: Option<Entry<'_>> = None;
        let mut zeros = Vec::new();
        loop {
            let entry = merged.next().filter(|entry| end.is_none_or(|end| entry.key() < end))?;
            let read_bytes = merged.read_bytes;
            if read_bytes > max_bytes
                && let Some(last) = last
            {
                return Some(Bytes::copy_from_slice(last.key()));
            }
            if let Some(record) = self.record_of(&entry, &mut zeros) {
                visit(entry.key(), record).continue_value()?;
            } else if let Some(range) = self.empty_ranges.containing(entry.key()) {
                merged = self.merged(Bound::Included(range.end.as_deref()?));
                (merged.read_bytes, last) = (read_bytes, None);
                continue;
            }
            last = Some(entry);
        }
    }

    fn without_values(self) -> DiskSnapshot {
        DiskSnapshot { uses_index: self.tables.is_indexed(), ..self }
    }

    fn count_slice(&self, keys: &KeyRange, max_bytes: u64) -> Option<(u64, Option<Bytes>)> {
        self.counts.count(&self.clone().without_values(), keys, max_bytes)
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
        let live = |entry: Entry<'_>| {
            Some((entry.key().to_vec(), self.record_of(&entry, &mut Vec::new())?.to_record()))
        };
        let [mut newer, mut older] = [self, older].map(|keys| keys.merged(after).filter_map(live).peekable());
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
