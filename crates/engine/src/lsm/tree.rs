//! The disk engine's LSM tree, as a wrapper around `lsm-tree`. It writes batches, and
//! `tree/merging.rs` runs the merges.
//!
//! - A *batch* is a sorted, atomic set of writes, usually a checkpoint. It becomes new *tables*
//!   (SSTables) in level 0. A *run* is a sorted sequence of tables whose keys don't overlap.
//! - A *merge* is a compaction. A *rewrite* is a merge of the whole tree.
//! - New tables are *published* when they are made visible to readers.
//!
//! A manifest lists all tables of the tree, and the file `current` names the manifest. New tables
//! are synced before `current` names their manifest, and a failed sync is never retried (rule S3 of
//! the specification). After a crash at any point, the tree therefore has all of a batch or none of
//! it, and there is no journal to replay.

mod merging;

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};
use std::time::Duration;

use lsm_tree::config::{BlockSizePolicy, CompressionPolicy, PinningPolicy};
use lsm_tree::{AbstractTree, AnyTree, Cache, Config, DescriptorTable, SeqNo, SequenceNumberCounter};
use parking_lot::{Mutex, RwLock, RwLockReadGuard};
use rustix::io::Errno;
use rustix::process::{Resource, getrlimit};
use synod_journal::io_errors::{ClassifiedError, ErrorClass, is_missing};

use super::encoding::Write;
use super::error::{CORRUPTION_MARKER, EngineError, retry_read};
use super::foreign_files;
use super::internals::{self};
use super::key_index;
use super::long_keys::LongRecords;
use super::manifest::{self};
use super::merge_hook::MergeHook;
use super::options::Options;
use super::policy::MIN_L0_TABLES;
use super::room;
use super::sampler::Sampler;
use super::spilled_index::SpilledIndex;
use super::tables::Tables;
use super::write_lock::WriteLock;
use crate::data_dir::should_abandon_write;

/// The maximum number of table files that are open at once.
const MAX_OPEN_FILES: u64 = 400;
/// A table is synced in parts of this size, like RocksDB's `bytes_per_sync`. One large sync would
/// delay the votes of an acceptor on the same disk.
const SYNC_BYTES: u64 = 2 << 20;
/// With this many level-0 runs, further batches fail. A manifest can list at most 255 runs per
/// level.
const MAX_L0_RUNS: usize = 100;
/// With up to this many level-0 runs, a batch usually interrupts a running merge immediately. With
/// more runs, the batch waits, so that merges can catch up. Each extra run lets the merge write
/// half of `table_bytes` between two batches. For example, with 20 runs it writes two tables.
const SLOWDOWN_L0_RUNS: usize = 16;
/// With this many level-0 runs, a batch waits until the running merge ends.
const STOP_L0_RUNS: usize = 40;
/// A merge that isn't urgent pauses for this long at each sync, which limits it to about 50 MB/s.
const PAUSE: Duration = Duration::from_millis(40);
/// The usual size of a data block. A table's index is split into partitions of this size too.
const BLOCK_BYTES: usize = 4 << 10;
const MAX_BLOCK_BYTES: usize = 1 << 20;
/// A table's index has one key for each data block, and is split into partitions. One key of each
/// partition stays in memory (is *pinned*). If keys are long, few fit into a block or a partition,
/// so the pinned keys could take too much memory. Data blocks are therefore enlarged until at most
/// one in this many of the tree's keys is pinned.
const KEYS_PER_PINNED_KEY: usize = 64;
/// A scan may always use this much memory, even if the options set a lower limit. See
/// `are_scans_too_large`.
const MIN_SCAN_BYTES: u64 = 16 << 20;

/// A handle on a tree, which is shared by its storage, its flusher and snapshots.
#[derive(Clone)]
pub(super) struct Tree(Arc<Shared>);

struct Shared {
    folder: PathBuf,
    /// The tree of `lsm-tree`. This `RwLock` is locked exclusively only to change the format of new
    /// tables, and only while `write_lock` is held.
    tree: RwLock<AnyTree>,
    /// The published tables, which readers use.
    tables: Mutex<Arc<Tables>>,
    /// The number and checksum of the published manifest, for scrubs (checks for corruption).
    /// `lsm-tree` doesn't keep the checksum, so it is read back from `current`. If that read fails,
    /// this is `None`, and scrubs skip the manifest and `current`.
    current: Mutex<Option<(u64, u128)>>,
    /// The target size in bytes of the tables that a merge writes. It is about the size of one
    /// batch. With larger tables, a single merge would take long enough to delay many batches.
    table_bytes: u64,
    /// Locked while the tree is written or compacted.
    write_lock: WriteLock,
    /// The bytes of records that were written since the last sync.
    unsynced_bytes: AtomicU64,
    options: Options,
    /// The cluster's limit on the length of keys.
    max_key_bytes: u64,
    /// The size of the blocks of new tables.
    block_bytes: AtomicUsize,
    /// The bytes of tables that batches have added since the last call of `take_added_bytes`.
    added_bytes: AtomicU64,
    /// Whether a merge has filled the disk since the last batch.
    has_filled_disk: AtomicBool,
    /// Whether compression is allowed. It is allowed only if older releases, which can't read
    /// compressed tables, will refuse to open this tree.
    may_compress: AtomicBool,
    /// Whether new tables should be compressed as soon as `may_compress` is set.
    wants_compression: AtomicBool,
    /// Whether the running merge is optional, which means that it isn't urgent. Only such a merge
    /// sleeps between its writes. See `pace`.
    is_optional: AtomicBool,
    /// Whether an optional merge may sleep between its writes. This is false while other work waits
    /// for the merge.
    may_pause: AtomicBool,
    #[cfg(test)]
    pauses: AtomicU64,
    rewrites: Mutex<Rewrites>,
    rewriting: Mutex<Option<RunningRewrite>>,
    /// The index entries of all records, if only spills have written to the tree.
    spilled_index: Mutex<Option<SpilledIndex>>,
}

#[derive(Clone, Copy)]
struct RunningRewrite {
    /// The lowest id that the rewrite's new tables can have.
    first_table: u64,
    /// See `Space::copy_bytes`.
    copy_bytes: u64,
}

/// The state for deciding when to rewrite the whole tree.
#[derive(Default)]
struct Rewrites {
    sampler: Sampler,
    /// The remaining calls of `reclaim` until a rewrite may be attempted again. See
    /// `REWRITE_BACKOFF`.
    skips: u32,
    /// Whether the lack of free space has already been logged.
    has_warned: bool,
}

fn sync(path: &Path) -> Result<(), EngineError> {
    File::open(path).and_then(|file| file.sync_all()).map_err(EngineError::io("sync", path))
}

impl Tree {
    /// Opens the tree in `folder`, or creates it. Everything in it is synced when this returns.
    pub(super) fn open(folder: &Path, options: Options, max_key_bytes: u64) -> Result<Tree, EngineError> {
        if let Ok(text) = std::fs::read_to_string(folder.join(CORRUPTION_MARKER)) {
            return Err(EngineError::Damaged(format!(
                "this was detected during an earlier run: {}",
                text.trim()
            )));
        }

        let manifest = manifest::read(folder)?;
        if let Some(manifest) = &manifest {
            manifest::check_tables(folder, manifest)?;
        }

        let (next, visible) = (SequenceNumberCounter::default(), SequenceNumberCounter::default());
        // Inbound connections may use all file descriptors except a reserve, which is at most a
        // quarter of them. Several trees may be open at once, so each tree gets a sixteenth of all
        // descriptors.
        let files = (getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX) / 16).clamp(4, MAX_OPEN_FILES);
        let hook = MergeHook::default();
        let config = Config::new(folder, next.clone(), visible.clone())
            .with_compaction_filter_factory(Some(Arc::new(hook.clone())))
            .use_cache(Arc::new(Cache::with_capacity_bytes(options.cache_bytes)))
            .data_block_size_policy(BlockSizePolicy::all(BLOCK_BYTES as u32))
            // Disable compression, because Synod's earlier releases can't read compressed tables.
            // It is enabled later, if that is allowed.
            .data_block_compression_policy(CompressionPolicy::disabled())
            .index_block_compression_policy(CompressionPolicy::disabled())
            // Partition the indexes and filters. Otherwise a read that misses the cache would load
            // a table's whole index.
            .index_block_partitioning_policy(PinningPolicy::all(true))
            .filter_block_partitioning_policy(PinningPolicy::all(true))
            .use_descriptor_table(Some(Arc::new(DescriptorTable::new(files as usize))));
        let mut tree = foreign_files::with_hidden(folder, || config.open())?;

        for table in tree.current_version().iter_tables() {
            if table.path.file_name() != Some(table.id().to_string().as_ref()) {
                return Err(EngineError::Damaged(format!(
                    "the file that holds table {} has the wrong name",
                    table.id()
                )));
            }
        }

        // Keep compressing a tree that has compressed tables. Otherwise a merge's output could be
        // many times larger than its input.
        if tree.current_version().iter_tables().any(internals::is_compressed) {
            internals::compress_new_tables(&mut tree);
        }

        // New writes need higher sequence numbers than all writes in the tree.
        let version = tree.current_version();
        next.set(version.iter_tables().map(internals::highest_seqno).max().map_or(1, |highest| highest + 1));
        visible.set(next.get());

        // If the previous process was killed, file names may not be durable yet. Sync them before
        // anything relies on them.
        for path in [&manifest::path(folder, version.id()), &folder.join(manifest::TABLES), folder] {
            sync(path)?;
        }

        let tables = Mutex::new(Arc::new(Tables::of(&tree, None, false, max_key_bytes)));
        let table_bytes = (options.most_overlay_bytes / 4).clamp(16 << 10, 64 << 20);
        let folder = folder.to_path_buf();
        let (write_lock, unsynced_bytes) = Default::default();
        let shared = Arc::new(Shared {
            current: manifest::read_current(&folder).ok().flatten().into(),
            folder,
            tree: tree.into(),
            tables,
            table_bytes,
            write_lock,
            unsynced_bytes,
            options,
            max_key_bytes,
            block_bytes: BLOCK_BYTES.into(),
            added_bytes: 0.into(),
            has_filled_disk: false.into(),
            may_compress: false.into(),
            wants_compression: false.into(),
            is_optional: false.into(),
            may_pause: false.into(),
            #[cfg(test)]
            pauses: 0.into(),
            rewrites: Mutex::default(),
            rewriting: Mutex::default(),
            spilled_index: Mutex::default(),
        });

        let merged = Arc::downgrade(&shared);
        hook.set(Box::new(move |bytes| {
            let tree = Tree(merged.upgrade().expect("a merge holds its tree"));
            if tree.0.write_lock.on_merged(bytes)? {
                tree.check_free_space()?;
            }
            tree.pace();
            tree.on_written(bytes)
        }));
        Ok(Tree(shared))
    }

    fn inner(&self) -> RwLockReadGuard<'_, AnyTree> {
        self.0.tree.read()
    }

    /// Pauses a merge that isn't urgent after every `SYNC_BYTES`, to leave the disk and the CPU to
    /// other work.
    fn pace(&self) {
        let Shared { unsynced_bytes, is_optional, may_pause, .. } = &*self.0;
        if unsynced_bytes.load(Relaxed) >= SYNC_BYTES && is_optional.load(Relaxed) && may_pause.load(Relaxed)
        {
            #[cfg(test)]
            self.0.pauses.fetch_add(1, Relaxed);
            std::thread::sleep(PAUSE);
        }
    }

    #[cfg(test)]
    pub(super) fn pauses(&self) -> u64 {
        self.0.pauses.load(Relaxed)
    }

    /// Whether the running merge is a rewrite of the whole tree.
    pub(super) fn is_rewriting(&self) -> bool {
        self.0.rewriting.lock().is_some()
    }

    /// Aborts a rewrite before it fills the disk, if other writes have used up the free space that
    /// it needs.
    fn check_free_space(&self) -> io::Result<()> {
        let Some(RunningRewrite { first_table, copy_bytes }) = *self.0.rewriting.lock() else {
            return Ok(());
        };
        let written = self.unpublished(first_table).filter_map(|table| Some(table.metadata().ok()?.len()));
        if room::free_bytes(self.folder()) < copy_bytes.saturating_sub(written.sum()) {
            return Err(Errno::NOSPC.into());
        }
        Ok(())
    }

    /// The paths of the tables with ids from `first` on that aren't published to readers. Some of
    /// these files may not exist.
    fn unpublished(&self, first: u64) -> impl DoubleEndedIterator<Item = PathBuf> {
        let published = self.tables();
        let ids = (first..self.inner().next_table_id()).filter(move |id| !published.contains(*id));
        ids.map(|id| manifest::table_path(self.folder(), id))
    }

    pub(super) fn allow_pauses(&self, may_pause: bool) {
        self.0.may_pause.store(may_pause, Relaxed);
    }

    /// Allows compression. It begins when it is worthwhile or is requested.
    pub(super) fn allow_compression(&self) {
        self.0.may_compress.store(true, Relaxed);
    }

    /// Requests compression for new tables. It begins when it is allowed.
    pub(super) fn request_compression(&self) {
        self.0.wants_compression.store(true, Relaxed);
    }

    /// Enlarges the blocks of new tables to suit keys of this length. See `KEYS_PER_PINNED_KEY`.
    pub(super) fn fit_blocks(&self, key_bytes: usize) {
        let blocks_per_partition = (BLOCK_BYTES / key_bytes.max(1)).max(1);
        let block_bytes =
            (KEYS_PER_PINNED_KEY * key_bytes / blocks_per_partition).next_power_of_two().min(MAX_BLOCK_BYTES);
        self.0.block_bytes.fetch_max(block_bytes, Relaxed);
    }

    fn apply_format(&self, tree: &mut AnyTree) {
        internals::set_block_bytes(tree, self.0.block_bytes.load(Relaxed));
        if self.0.may_compress.load(Relaxed) && self.0.wants_compression.load(Relaxed) {
            internals::compress_new_tables(tree);
        }
    }

    /// The bytes that batches have added since the last call.
    pub(super) fn take_added_bytes(&self) -> u64 {
        self.0.added_bytes.swap(0, Relaxed)
    }

    /// Counts written bytes. After every `SYNC_BYTES`, syncs the table that is being written, which
    /// is the newest unpublished table.
    fn on_written(&self, bytes: u64) -> io::Result<()> {
        if self.0.unsynced_bytes.fetch_add(bytes, Relaxed) < SYNC_BYTES {
            return Ok(());
        }
        self.0.unsynced_bytes.store(0, Relaxed);

        // Ignore a failure to open the file. This sync only spreads out the I/O, and the table is
        // synced again when it is complete.
        let file = self.unpublished(0).next_back().and_then(|table| File::open(table).ok());
        file.map_or(Ok(()), |file| file.sync_data())
    }

    pub(super) fn folder(&self) -> &Path {
        &self.0.folder
    }

    /// How much space the tables take on disk.
    pub(super) fn bytes(&self) -> u64 {
        self.tables().bytes()
    }

    /// Whether the key index (a copy of the keys without their values) can hold the longest allowed
    /// key.
    pub(super) fn can_index(&self) -> bool {
        self.0.max_key_bytes <= key_index::MAX_KEY_BYTES
    }

    pub(super) fn options(&self) -> Options {
        self.0.options
    }

    pub(super) fn replace_spilled_index(&self, index: Option<SpilledIndex>) -> Option<SpilledIndex> {
        std::mem::replace(&mut self.0.spilled_index.lock(), index)
    }

    /// Whether so many runs are waiting for a merge that merging is urgent.
    pub(super) fn has_backlog(&self) -> bool {
        self.inner().l0_run_count() >= SLOWDOWN_L0_RUNS || self.are_scans_too_large()
    }

    /// Whether a scan or merge would take too much memory. Each holds one block of every run, and a
    /// block is at least as large as its largest value. A scan may use as much memory as the
    /// overlay (the memtable).
    fn are_scans_too_large(&self) -> bool {
        self.tables().scan_bytes() > self.0.options.most_overlay_bytes.max(MIN_SCAN_BYTES)
    }

    /// Immediately removes the files of the tables that `clear` or a merge has made obsolete.
    /// Normally a background thread removes them, but it might still be doing so when the tree is
    /// reopened. The caller must be the tree's only user.
    pub(super) fn remove_obsolete_tables(&self) {
        for table in self.unpublished(0) {
            // Most files have been removed already, and the next start removes any that remain.
            let _ = std::fs::remove_file(table);
        }
    }

    /// Records whether the key index is up to date, and publishes that to readers.
    pub(super) fn set_indexed(&self, is_indexed: bool) {
        let _write_lock = self.0.write_lock.for_batch(0);
        let tables = Tables::of(&self.inner(), Some(&self.tables()), is_indexed, self.0.max_key_bytes);
        *self.0.tables.lock() = Arc::new(tables);
    }

    /// Removes everything.
    pub(super) fn clear(&self) -> Result<(), EngineError> {
        let _write_lock = self.0.write_lock.exclusive();
        if self.inner().table_count() > 0 {
            self.modify(|tree| tree.clear())?;
        }
        Ok(())
    }

    pub(super) fn get(&self, key: &[u8]) -> Result<Option<lsm_tree::UserValue>, EngineError> {
        retry_read(|| Ok(self.tables().get(key)?))
    }

    /// Atomically writes and syncs a batch, which must be sorted by key. If the disk is full
    /// ([`EngineError::is_no_space`]), the tree is unchanged and can still be used. After any other
    /// failure, the process must end, because a failed sync must never be retried.
    pub(super) fn write(&self, set: impl Iterator<Item = Write>) -> Result<(), EngineError> {
        let runs = self.inner().l0_run_count();
        let merge_bytes = match runs {
            STOP_L0_RUNS.. => u64::MAX,
            MIN_L0_TABLES.. if self.are_scans_too_large() => u64::MAX,
            runs => runs.saturating_sub(SLOWDOWN_L0_RUNS) as u64 * self.0.table_bytes / 2,
        };
        if merge_bytes > 0 {
            self.allow_pauses(false);
        }

        let _write_lock = self.0.write_lock.for_batch(merge_bytes);
        let runs = self.inner().l0_run_count();
        if runs >= MAX_L0_RUNS {
            return Err(EngineError::Uncompacted { runs });
        }

        // Apply the block size and compression, if possible. This fails if the batch has
        // interrupted a merge, which holds a read lock on the tree. The next call of `reclaim`
        // applies them then.
        if let Some(mut tree) = self.0.tree.try_write() {
            self.apply_format(&mut tree);
        }

        let before_bytes = self.bytes();
        self.modify(|tree| {
            let mut ingestion = tree.ingestion()?;
            let mut write = |(key, value): Write| -> lsm_tree::Result<()> {
                self.on_written((key.len() + value.as_ref().map_or(0, Vec::len)) as u64)?;
                match value {
                    Some(value) => ingestion.write(&key, &value),
                    None => ingestion.write_tombstone(&key),
                }
            };

            let tables = self.tables();
            let mut long_records = LongRecords::of_batch(tables.manifest());
            let mut set = set.peekable();
            while let Some((key, _)) = set.peek() {
                let Some(stem) = tables.stem_of(key).map(<[u8]>::to_vec) else {
                    set.next().map_or(Ok(()), &mut write)?;
                    continue;
                };
                let writes = std::iter::from_fn(|| set.next_if(|(key, _)| key.starts_with(&stem)));
                let bucket = long_records.update(tables.stored(&stem)?.as_deref(), writes);
                write((stem, bucket))?;
            }

            long_records.into_writes().try_for_each(write)?;
            ingestion.finish()
        })?;
        self.0.added_bytes.fetch_add(self.bytes() - before_bytes, Relaxed);
        self.0.has_filled_disk.store(false, Relaxed);
        Ok(())
    }

    /// The currently published tables.
    pub(super) fn tables(&self) -> Arc<Tables> {
        Arc::clone(&self.0.tables.lock())
    }

    /// The number and checksum of the published manifest.
    pub(super) fn published_manifest(&self) -> Option<(u64, u128)> {
        *self.0.current.lock()
    }

    /// The number of the manifest that `current` names. This blocks while that file is being
    /// replaced.
    pub(super) fn newest_manifest(&self) -> u64 {
        self.inner().current_version().id()
    }

    /// Publishes the tree's current version to readers, and releases older manifests.
    fn publish(&self) -> Result<(), EngineError> {
        let tree = self.inner();
        let older = self.tables();
        let newer = Tables::of(&tree, Some(&older), older.is_indexed(), self.0.max_key_bytes);
        if newer.manifest() != older.manifest() {
            // Some versions of `lsm-tree` don't sync the manifest. See `internals`.
            let synced = sync(&manifest::path(self.folder(), newer.manifest()));
            synced.map_err(|error| EngineError::Halfway(Box::new(error)))?;
            let current = manifest::read_current(self.folder()).ok().flatten();
            *self.0.current.lock() = current;
        }
        *self.0.tables.lock() = Arc::new(newer);
        Ok(tree.get_version_history_lock().maintenance(self.folder(), SeqNo::MAX)?)
    }

    /// Runs `work`, which writes tables, and publishes the result. If the disk is full, the new
    /// tables are removed, because they take space that other writers may need.
    fn modify(&self, work: impl FnOnce(&AnyTree) -> lsm_tree::Result<()>) -> Result<(), EngineError> {
        self.0.write_lock.check().map_err(EngineError::io("write", self.folder()))?;
        self.modify_or_undo(work).inspect_err(|error| {
            if !error.is_no_space() {
                self.0.write_lock.set_failed();
            }
        })
    }

    fn modify_or_undo(&self, work: impl FnOnce(&AnyTree) -> lsm_tree::Result<()>) -> Result<(), EngineError> {
        let folder = self.folder();
        let tree = self.inner();
        let first = tree.next_table_id();
        self.0.unsynced_bytes.store(0, Relaxed);
        let Err(error) = work(&tree).map_err(EngineError::from) else { return self.publish() };
        if !error.io_error().is_some_and(should_abandon_write) {
            return Err(error);
        }

        // Batches may have been published while `work` was paused, so get the latest manifest
        // number.
        let number = self.tables().manifest();
        // The disk is full, so undo the change by removing its files. That is impossible if
        // `current` has already been replaced, because the new tables are then part of the state.
        if retry_read(|| manifest::read_current(folder))
            .ok()
            .flatten()
            .is_none_or(|(current, _)| current != number)
        {
            return Err(EngineError::Halfway(Box::new(error)));
        }

        for file in self.unpublished(first).chain([manifest::path(folder, number + 1)]) {
            let _tried = std::fs::remove_file(file);
        }
        Err(error)
    }

    /// Stops the process after a read or write has failed, because no later reply could be trusted.
    /// If the tree is corrupt, this first leaves a marker file for the next start.
    pub(super) fn fail_stop(&self, error: impl Into<EngineError>) -> ! {
        let error = error.into();
        self.mark_if_corrupt(&error);
        assert!(!is_corruption(&error), "{error}");
        let text = format!(
            "can't access the store in {} (check that its disk is mounted): {error}",
            self.folder().display()
        );
        std::panic::panic_any(ClassifiedError::new(ErrorClass::Restart, text))
    }

    /// If `error` proves corruption, leaves a marker file, so that the next start refuses the
    /// store. Otherwise each start might run until it reads the corrupt block, and fail again.
    pub(super) fn mark_if_corrupt(&self, error: &EngineError) {
        if is_corruption(error) {
            let _tried = std::fs::write(self.0.folder.join(CORRUPTION_MARKER), format!("{error}\n"));
        }
    }
}

/// Whether `error` means that wrong bytes were read. A missing file doesn't prove corruption,
/// because its volume may only be unmounted. The next start looks for that file again.
fn is_corruption(error: &EngineError) -> bool {
    error.is_damage() && !error.io_error().is_some_and(is_missing)
}

#[cfg(test)]
mod tests;
