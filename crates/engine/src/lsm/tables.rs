//! `Tables`: an immutable view of the LSM tree's tables (SSTables) at one moment. All reads go
//! through this type instead of the read API of `lsm-tree`, for three reasons:
//!
//! 1. `lsm-tree` blocks its readers while it syncs a manifest (the file that lists the tables).
//! 2. Its scans skip deleted keys internally, so a single step may take arbitrarily long.
//! 3. Its snapshots keep obsolete tables on disk until a later compaction, even tables that are
//!    newer than the snapshot. With this type, a table's file is removed as soon as neither the
//!    tree nor a view uses it.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use lsm_tree::{AbstractTree, AnyTree, SeqNo, UserKey, UserValue};
use parking_lot::{Mutex, MutexGuard};
use synod_store::Record;

use super::background_drop::drop_in_background;
use super::error::{EngineError, retry_read};
use super::internals::{self, Filter, InternalValue, KeyRange, Table};
use super::long_keys::{self, STEM_BYTES, Unpacker};
use super::run_heap::RunHeap;
use super::{block_prefix, encoding};

/// A table's blocks count as large if they have this size on average. Reads of small records then
/// avoid loading whole blocks.
const LARGE_BLOCK_BYTES: u64 = 32 << 10;

pub(super) struct Tables {
    /// The runs, newest first. A *run* is a sorted sequence of tables whose keys don't overlap.
    runs: Vec<Vec<Table>>,
    manifest: u64,
    is_indexed: bool,
    /// Whether the cluster allows keys that are too long for `lsm-tree`. Such keys are grouped in
    /// [buckets](long_keys) by their *stem*, which is the part that fits.
    has_buckets: bool,
    /// The size of each table before compression.
    uncompressed_bytes: BTreeMap<u64, u64>,
    /// The ids of the tables that were found corrupt. All views of a tree share this set.
    corrupt_ids: Arc<Mutex<BTreeSet<u64>>>,
}

/// The tables of a run that may contain `key` or greater keys.
fn from<'a>(run: &'a [Table], key: &[u8]) -> &'a [Table] {
    &run[run.partition_point(|table| table.metadata.key_range.max()[..] < *key)..]
}

impl Tables {
    pub(super) fn of(tree: &AnyTree, older: Option<&Tables>, is_indexed: bool, max_key_bytes: u64) -> Tables {
        let version = tree.current_version();
        let mut runs = internals::runs_by_age(version.l0().iter().flat_map(|run| run.iter()));
        runs.extend(version.iter_levels().skip(1).flat_map(|level| level.iter()).map(|run| run.to_vec()));
        let has_buckets = max_key_bytes > encoding::MAX_KEY_BYTES;

        let sized = |table: &Table| {
            let known = older.and_then(|older| older.uncompressed_bytes.get(&table.id()).copied());
            Some((table.id(), known.or_else(|| internals::uncompressed_bytes(table))?))
        };
        let uncompressed_bytes = version.iter_tables().filter_map(sized).collect();
        let corrupt_ids = older.map(|older| Arc::clone(&older.corrupt_ids)).unwrap_or_default();
        Tables { runs, manifest: version.id(), is_indexed, has_buckets, uncompressed_bytes, corrupt_ids }
    }

    pub(super) fn corrupt_ids(&self) -> MutexGuard<'_, BTreeSet<u64>> {
        self.corrupt_ids.lock()
    }

    /// A corrupt table that is part of this view, if any. `corrupt_ids` may also list tables that
    /// are gone, because a compaction can replace a table without reading its corrupt part.
    pub(super) fn corrupt_table(&self) -> Option<u64> {
        self.corrupt_ids().iter().copied().find(|id| self.contains(*id))
    }

    /// The number of the manifest that lists these tables.
    pub(super) fn manifest(&self) -> u64 {
        self.manifest
    }

    pub(super) fn contains(&self, id: u64) -> bool {
        self.all().any(|table| table.id() == id)
    }

    /// Whether the [key index](super::key_index), a copy of the keys without their values, is up to
    /// date.
    pub(super) fn is_indexed(&self) -> bool {
        self.is_indexed
    }

    pub(super) fn all(&self) -> impl Iterator<Item = &Table> {
        self.runs.iter().flatten()
    }

    /// The total size of the tables on disk.
    pub(super) fn bytes(&self) -> u64 {
        self.all().map(|table| table.metadata.file_size).sum()
    }

    pub(super) fn tombstones(&self) -> u64 {
        self.all().map(Table::tombstone_count).sum()
    }

    /// Each table, with the index of its run.
    pub(super) fn with_runs(&self) -> impl Iterator<Item = (usize, &Table)> {
        self.runs.iter().enumerate().flat_map(|(number, run)| run.iter().map(move |table| (number, table)))
    }

    /// The newest entry for `key` in these runs.
    fn newest(&self, runs: &[Vec<Table>], key: &[u8]) -> lsm_tree::Result<Option<InternalValue>> {
        let hash = Filter::get_hash(key);
        let nearest = runs.iter().filter_map(|run| from(run, key).first());
        for table in nearest.filter(|table| table.metadata.key_range.contains_key(key)) {
            if self.has_large_blocks(table)
                && let Some(entry) = block_prefix::get(table, key, hash)
            {
                return Ok(Some(entry));
            }
            let found = table.get(key, SeqNo::MAX, hash);
            if let Some(entry) = found.or_else(|error| self.get_without_filter(table, key, error))? {
                return Ok(Some(entry));
            }
        }
        Ok(None)
    }

    /// If a lookup has failed in a table that is known to be corrupt, repeats it as a scan. The
    /// corrupt part may be the table's Bloom filter, which a scan doesn't read.
    #[cold]
    fn get_without_filter(
        &self,
        table: &Table,
        key: &[u8],
        error: lsm_tree::Error,
    ) -> lsm_tree::Result<Option<InternalValue>> {
        if !self.corrupt_ids().contains(&table.id()) {
            return Err(error);
        }
        let only = Bound::Included(UserKey::from(key));
        table.range((only.clone(), only)).next().transpose()
    }

    /// Whether a run that is newer than `run` has a record or a tombstone for `key`.
    pub(super) fn has_newer(&self, key: &[u8], run: usize) -> lsm_tree::Result<bool> {
        Ok(self.newest(&self.runs[..run], key)?.is_some())
    }

    /// The size of `table` before compression.
    pub(super) fn uncompressed_bytes(&self, table: &Table) -> u64 {
        *self.uncompressed_bytes.get(&table.id()).unwrap_or(&table.metadata.file_size)
    }

    /// The approximate memory that a scan holds at once, which is one block of each run.
    pub(super) fn scan_bytes(&self) -> u64 {
        self.runs.iter().filter_map(|run| run.iter().map(|table| self.block_bytes(table)).max()).sum()
    }

    /// The average size of a table's blocks before compression.
    fn block_bytes(&self, table: &Table) -> u64 {
        self.uncompressed_bytes(table) / table.metadata.data_block_count.max(1)
    }

    fn has_large_blocks(&self, table: &Table) -> bool {
        self.block_bytes(table) >= LARGE_BLOCK_BYTES
    }

    /// Whether a short scan from `key` on may load large blocks. It checks two tables per run,
    /// because the scan may cross into the next table.
    pub(super) fn has_large_blocks_near(&self, key: &[u8]) -> bool {
        self.runs
            .iter()
            .flat_map(|run| from(run, key).iter().take(2))
            .any(|table| self.has_large_blocks(table))
    }

    /// The median length of the user keys at which tables begin and end.
    pub(super) fn usual_key_bytes(&self) -> usize {
        let ranges = self.all().map(|table| &table.metadata.key_range);
        let keys = ranges.flat_map(|range| [range.min(), range.max()]);
        let mut lengths: Vec<usize> =
            keys.filter(|key| encoding::has_user_key(key)).map(|key| key.len()).collect();
        lengths.sort_unstable();
        lengths.get(lengths.len().saturating_sub(1) / 2).copied().unwrap_or(0)
    }

    /// The stem of `key`, if the key is long enough to be stored in a bucket.
    pub(super) fn stem_of<'a>(&self, key: &'a [u8]) -> Option<&'a [u8]> {
        if self.has_buckets { key.get(..STEM_BYTES) } else { None }
    }

    pub(super) fn get(&self, key: &[u8]) -> lsm_tree::Result<Option<UserValue>> {
        let Some(stem) = self.stem_of(key) else { return self.stored(key) };
        let address = self.stored(stem)?.and_then(|bucket| long_keys::address_in(&bucket, key));
        address.map(|address| long_keys::listed(self.stored(&address)?)).transpose()
    }

    /// The raw value that the tree stores for `key`, which may be a bucket.
    pub(super) fn stored(&self, key: &[u8]) -> lsm_tree::Result<Option<UserValue>> {
        Ok(self.newest(&self.runs, key)?.filter(|entry| !entry.key.is_tombstone()).map(|entry| entry.value))
    }

    /// Reads and decodes the record of a user's key. Retries transient I/O errors.
    pub(super) fn record(&self, key: &[u8]) -> Result<Option<Record>, EngineError> {
        retry_read(|| Ok(self.get(&encoding::record_key(key))?))?
            .map(|bytes| encoding::decode(key, &bytes))
            .transpose()
    }

    /// All entries from `first` on, in order. A key may have several entries, of which the first is
    /// the newest. After a failed read, the scan resumes after the last key that it returned.
    fn entries(&self, mut first: Bound<UserKey>) -> impl Iterator<Item = Result<InternalValue, EngineError>> {
        let mut rest = None;
        let mut next = move || {
            let found = rest.get_or_insert_with(|| self.merged(first.clone())).next();
            let found = found.transpose().inspect_err(|_| rest = None)?;
            Ok(found.inspect(|entry| first = Bound::Excluded(entry.key.user_key.clone())))
        };
        std::iter::from_fn(move || retry_read(&mut next).transpose())
    }

    /// Like [`Tables::entries`], but only for the keys under `prefix`, starting at the user key
    /// `first`. Buckets are expanded into their keys.
    pub(super) fn entries_under<'a>(
        &'a self,
        prefix: &'static [u8],
        first: Bound<&[u8]>,
    ) -> impl Iterator<Item = Result<InternalValue, EngineError>> + use<'a> {
        let first = if first == Bound::Unbounded { Bound::Included(&[][..]) } else { first };
        let first: Bound<UserKey> = first.map(|key| [prefix, key].concat().into());
        let mut unpacker = self.has_buckets.then(|| Unpacker::new(first.clone()));
        let mut scan =
            self.entries(unpacker.as_ref().map_or(first, Unpacker::start)).take_while(move |found| {
                found.as_ref().ok().is_none_or(|entry| entry.key.user_key.starts_with(prefix))
            });

        let read = move |address: &[u8]| retry_read(|| Ok(long_keys::listed(self.stored(address)?)?));
        std::iter::from_fn(move || match &mut unpacker {
            None => scan.next(),
            Some(unpacker) => unpacker.advance(&mut scan, read).transpose(),
        })
    }

    fn merged(&self, first: Bound<UserKey>) -> impl Iterator<Item = lsm_tree::Result<InternalValue>> {
        let runs = self.runs.iter().map(|run| {
            let tables = match &first {
                Bound::Included(key) | Bound::Excluded(key) => from(run, key),
                Bound::Unbounded => &run[..],
            };
            let first = first.clone();
            tables.iter().flat_map(move |table| table.range((first.clone(), Bound::Unbounded)))
        });
        RunHeap::new(runs.collect())
    }

    /// Finds a table in whose key range all keys have been deleted, and returns that range. The
    /// caller can then drop every table that lies within the range, without a compaction. A range
    /// is skipped if a table within it has a tombstone, because dropping the tombstone could bring
    /// back an older record.
    pub(super) fn dead_range(&self) -> lsm_tree::Result<Option<&KeyRange>> {
        let deleting = self.all().filter(|table| table.tombstone_count() > 0);
        let deleting: Vec<&KeyRange> = deleting.map(|table| &table.metadata.key_range).collect();
        for range in self.all().map(|table| &table.metadata.key_range) {
            let is_touched = deleting.iter().any(|other| other.contains_key(range.max()));
            let is_plain = !deleting.iter().any(|other| range.contains_range(other));
            if is_touched && is_plain && self.stored(range.max())?.is_none() && self.is_dead(range)? {
                return Ok(Some(range));
            }
        }
        Ok(None)
    }

    fn is_dead(&self, range: &KeyRange) -> lsm_tree::Result<bool> {
        let mut last: Option<UserKey> = None;
        for entry in self.merged(Bound::Included(range.min().clone())) {
            let key = entry?.key;
            if key.user_key[..] > range.max()[..] {
                break;
            }
            if !key.is_tombstone() && last.as_deref() != Some(&key.user_key[..]) {
                return Ok(false);
            }
            last = Some(key.user_key);
        }
        Ok(true)
    }
}

impl Drop for Tables {
    fn drop(&mut self) {
        let merged = self.all().filter(|table| table.is_deleted.load(Ordering::Relaxed));
        let bytes = merged.map(|table| table.metadata.file_size).sum();
        drop_in_background(std::mem::take(&mut self.runs), bytes);
    }
}
