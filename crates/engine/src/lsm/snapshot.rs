//! Read-only views of the disk engine's keys at one moment, with point reads and range scans.
//!
//! A view consists of the LSM tree's tables, and the *overlays* (memtables) with the newer writes.
//! A scan reads its range in *slices* of limited size. If it doesn't need the values, it reads the
//! *key index*, which is a copy of the keys without their values.

use std::cmp::Ordering;
use std::fmt;
use std::ops::{Bound, ControlFlow};
use std::panic::AssertUnwindSafe;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use synod_protocol::message::KeyRange;
use synod_store::{Record, RecordRef, Snapshot};

use super::encoding;
use super::error::EngineError;
use super::gaps::{SnapshotGaps, lowest_key};
use super::merge::{Entry, MergeIterator};
use super::overlay::Overlay;
use super::span_counts::SpanCounts;
use super::tables::Tables;
use super::tree::Tree;

/// A seek costs about as much as reading this many bytes. So a scan seeks past a *gap* (a range
/// with only tombstones) only after it has stepped through that much of it.
const SEEK_BYTES: u64 = 4 << 10;
/// In a range with large values, a slice looks up this many records individually before it switches
/// to an ordinary scan. See `slice_by_lookups`.
const MAX_LOOKUPS: usize = 128;

type Visitor<'a> = &'a mut dyn FnMut(&[u8], RecordRef<'_>) -> ControlFlow<()>;

/// A consistent view of a [`DiskStorage`](crate::DiskStorage) at one moment. It keeps the files of
/// its tables from being removed.
#[derive(Clone)]
pub struct DiskSnapshot {
    tree: Tree,
    tables: Arc<Tables>,
    gaps: SnapshotGaps,
    counts: SpanCounts,
    live: Overlay,
    frozen: Option<Overlay>,
    len: u64,
    /// Whether scans read the key index.
    uses_index: bool,
    /// Within [`Snapshot::try_read`], this receives the first read error. If it is `None`, a read
    /// error stops the process.
    failure: Option<Arc<AssertUnwindSafe<OnceLock<EngineError>>>>,
}

impl DiskSnapshot {
    /// Pins the tree's current tables, and puts these overlays on top of them.
    pub(super) fn new(
        tree: &Tree,
        gaps: SnapshotGaps,
        counts: SpanCounts,
        live: Overlay,
        frozen: Option<Overlay>,
        len: u64,
    ) -> DiskSnapshot {
        DiskSnapshot {
            tree: tree.clone(),
            tables: tree.tables(),
            gaps,
            counts,
            live,
            frozen,
            len,
            uses_index: false,
            failure: None,
        }
    }

    fn merged<'a>(&'a self, first: Bound<&'a [u8]>) -> MergeIterator<'a> {
        MergeIterator::new(
            (&self.live, self.frozen.as_ref()),
            &self.tables,
            self.uses_index,
            first,
            |error| self.on_error(error),
        )
    }

    #[cold]
    fn on_error(&self, error: EngineError) {
        match &self.failure {
            Some(failure) => _ = failure.get_or_init(|| error),
            None => self.tree.fail_stop(error),
        }
    }

    fn has_failed(&self) -> bool {
        self.failure.as_ref().is_some_and(|failure| failure.get().is_some())
    }

    /// Whether the key index may be read. It is avoided if any table is corrupt, because the
    /// corruption may be in the index, and the records give the same results.
    fn has_usable_index(&self) -> bool {
        self.tables.is_indexed() && self.tables.corrupt_table().is_none()
    }

    fn record_of<'a>(&self, entry: &'a Entry<'_>, zeros: &'a mut Vec<u8>) -> Option<RecordRef<'a>> {
        entry.record(zeros).map_err(|error| self.on_error(error)).ok()?
    }

    /// Scans the overlays and the tree together, in key order. The scan seeks past known
    /// [gaps](super::gaps), and reports new ones.
    fn slice_by_merging(
        &self,
        first: Bound<&[u8]>,
        end: Option<&[u8]>,
        max_bytes: u64,
        visit: Visitor<'_>,
    ) -> Option<Bytes> {
        let known = self.gaps.known();
        let is_wanted = |key: &[u8]| end.is_none_or(|end| key < end);
        let mut merged = self.merged(match known.containing(&lowest_key(first)) {
            Some(gap) => Bound::Included(gap.end.as_deref().filter(|next| is_wanted(next))?),
            None => first,
        });

        let mut last_record: Option<Entry<'_>> = None;
        let mut zeros = Vec::new();
        loop {
            // Skip the tombstones before the next record.
            let start_bytes = merged.read_bytes;
            let mut last_tombstone: Option<Entry<'_>> = None;
            let mut is_gap = false;
            let next = loop {
                let Some(entry) = merged.next().filter(|entry| is_wanted(entry.key())) else {
                    break ControlFlow::Break(None);
                };
                let read_bytes = merged.read_bytes;
                if read_bytes > max_bytes
                    && let Some(last) = last_tombstone.as_ref().or(last_record.as_ref())
                {
                    break ControlFlow::Break(Some(Bytes::copy_from_slice(last.key())));
                }
                if !entry.is_tombstone() {
                    break ControlFlow::Continue(entry);
                }

                let key = last_tombstone.insert(entry).key();
                is_gap = read_bytes - start_bytes >= SEEK_BYTES;
                if is_gap && let Some(gap) = known.containing(key) {
                    let Some(next) = gap.end.as_deref().filter(|next| is_wanted(next)) else {
                        break ControlFlow::Break(None);
                    };
                    merged = self.merged(Bound::Included(next));
                    merged.read_bytes = read_bytes + SEEK_BYTES;
                }
            };

            // Stop before reporting a gap. After a read error, records are missing from this scan,
            // and other scans would skip them if they were reported as part of a gap.
            if self.has_failed() {
                return None;
            }

            // End the gap at its last tombstone, not at the next record. A client that uses keys as
            // a queue puts new keys right after the deleted ones. Those puts would keep splitting a
            // gap that reached up to the next record.
            if is_gap && let Some(last) = last_tombstone {
                let from = last_record.as_ref().map_or(first, |entry| Bound::Excluded(entry.key()));
                self.gaps.report(from, last.key());
            }

            let entry = match next {
                ControlFlow::Continue(entry) => last_record.insert(entry),
                ControlFlow::Break(passed) => return passed,
            };
            let record = self.record_of(entry, &mut zeros)?;
            visit(entry.key(), record).continue_value()?;
        }
    }

    /// Reads the first keys from the key index, and looks up their records individually. This is
    /// for ranges with large values. An ordinary scan reads ahead in all overlapping tables, and so
    /// would load large values that are outdated or outside the range.
    fn slice_by_lookups(
        &self,
        first: Bound<&[u8]>,
        end: Option<&[u8]>,
        max_bytes: u64,
        visit: Visitor<'_>,
    ) -> Option<Bytes> {
        let mut lookups = 0;
        let mut bytes = 0;
        let mut last = None;
        let mut is_full = false;
        let index = self.clone().without_values();
        let passed = index.slice_by_merging(first, end, max_bytes, &mut |key, indexed| {
            bytes += (key.len() + indexed.value.len()) as u64;
            is_full = bytes > max_bytes && lookups > 0;
            if is_full {
                return ControlFlow::Break(());
            }

            let Some(record) = self.get(key) else {
                self.on_error(EngineError::Damaged("a key of the index has no record".into()));
                return ControlFlow::Break(());
            };
            let flow = visit(key, RecordRef::of(&record));
            last = flow.is_continue().then(|| Bytes::copy_from_slice(key));
            lookups += 1;
            if lookups == MAX_LOOKUPS { ControlFlow::Break(()) } else { flow }
        });

        if is_full {
            last
        } else if lookups == MAX_LOOKUPS {
            self.slice_by_merging(Bound::Excluded(&last?), end, max_bytes - bytes, visit)
        } else {
            passed
        }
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
            None => self.tables.record(key).map_err(|error| self.on_error(error)).ok()?,
        }
    }

    fn slice<V>(&self, first: Bound<&[u8]>, end: Option<&[u8]>, max_bytes: u64, mut visit: V) -> Option<Bytes>
    where
        V: FnMut(&[u8], RecordRef<'_>) -> ControlFlow<()>,
    {
        let can_look_up = !self.uses_index && self.has_usable_index();
        if can_look_up && self.tables.has_large_blocks_near(&encoding::record_key(&lowest_key(first))) {
            self.slice_by_lookups(first, end, max_bytes, &mut visit)
        } else {
            self.slice_by_merging(first, end, max_bytes, &mut visit)
        }
    }

    fn try_read<T>(&self, read: impl FnOnce(&Self) -> T) -> Result<T, String> {
        let failure = Arc::new(AssertUnwindSafe(OnceLock::new()));
        let result = read(&DiskSnapshot { failure: Some(Arc::clone(&failure)), ..self.clone() });
        failure.get().map_or(Ok(result), |error| Err(error.cause()))
    }

    fn without_values(self) -> DiskSnapshot {
        DiskSnapshot { uses_index: self.has_usable_index(), ..self }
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

    /// Compares the two snapshots key by key. That is slow, but this engine doesn't use it for its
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
