//! The disk engine's implementation of [`Storage`]: point reads with prefetching, and writes.
//!
//! Writes go into an *overlay* (a memtable), which the next checkpoint stores in the LSM tree. When
//! the overlay is full, the learner waits for a checkpoint, which bounds the memory (invariant I14
//! of the specification).

use std::cell::RefCell;
use std::fmt;
use std::ops::{Bound, ControlFlow};

use synod_protocol::ClusterVersion;
use synod_protocol::command::KeyMetadata;
use synod_protocol::message::KeyRange;
use synod_protocol::metamorphic::Cap;
use synod_store::{Record, RecordRef, Snapshot, Storage};

use super::background_drop::drop_in_background;
use super::encoding;
use super::error::{EngineError, retry_read};
use super::flush::Flusher;
use super::gaps::Gaps;
use super::options::Options;
use super::overlay::Overlay;
use super::owner::StoreFormat;
use super::prefetch::{Prefetched, Prefetcher};
use super::snapshot::DiskSnapshot;
use super::span_counts::SpanCounts;
use super::spill_thread::SpillThread;
use super::tree::Tree;

/// The maximum number of keys in the prefetch for one slot or one command.
const MAX_PREFETCH_KEYS: Cap<usize> = Cap::size(4_096, 1..=4);
/// The maximum number of keys in a prefetch for several slots, or for gets. Nothing is answered
/// until all of them are read.
const READ_AHEAD_KEYS: Cap<usize> = Cap::size(512, 1..=4);
/// Unless the store is cold, a request with fewer keys isn't prefetched, which saves copying its
/// records.
const MIN_PREFETCH_KEYS: usize = 5;
/// After some deletes, a short scan looks for a [gap](super::gaps), which is a range with only
/// tombstones. That scan reads at most this many bytes.
const PROBE_BYTES: u64 = 512 << 10;

/// Keys on disk, with an overlay in memory for the writes since the last checkpoint.
pub struct DiskStorage {
    tree: Tree,
    /// Writes since the last checkpoint began.
    live: Overlay,
    /// The writes that a checkpoint or `spill_thread` is storing in the tree. `None` once they are
    /// durable.
    frozen: Option<Overlay>,
    spill_thread: Option<SpillThread>,
    /// Whether a snapshot is being loaded. Only then do spills run on another thread. Lookups find
    /// the spilled writes in `frozen` meanwhile, so no result depends on that thread's timing.
    is_loading: bool,
    prefetcher: Prefetcher,
    gaps: RefCell<Gaps>,
    counts: SpanCounts,
    /// Bytes of the values that were deleted since the last checkpoint began.
    deleted_bytes: u64,
    /// Number of keys.
    len: u64,
    /// Whether the tree has a checkpoint. Until it has one, it holds no state that must be
    /// preserved, so the overlay may be *spilled* (written to the tree) at any time.
    has_checkpoint: bool,
    /// The overlay size at which writes are spilled to the tree before the first checkpoint.
    spill_bytes: u64,
    /// The current spill threshold in bytes: `spill_bytes`, but raised while the disk is full.
    spill_at_bytes: u64,
    max_overlay_bytes: u64,
}

impl DiskStorage {
    pub(super) fn new(tree: Tree, checkpoint_len: Option<u64>, options: Options) -> DiskStorage {
        let Options { spill_bytes, most_overlay_bytes, cache_bytes } = options;
        let len = checkpoint_len.unwrap_or(0);
        let (live, frozen, has_checkpoint) = (Overlay::default(), None, checkpoint_len.is_some());
        DiskStorage {
            tree,
            live,
            frozen,
            spill_thread: None,
            is_loading: false,
            prefetcher: Prefetcher::new(cache_bytes),
            gaps: RefCell::default(),
            counts: SpanCounts::default(),
            deleted_bytes: 0,
            len,
            has_checkpoint,
            spill_bytes,
            spill_at_bytes: spill_bytes,
            max_overlay_bytes: most_overlay_bytes,
        }
    }

    /// Returns the flusher of this storage's checkpoints, which may be sent to another thread.
    pub fn flusher(&self) -> Flusher {
        Flusher::new(self.tree.clone())
    }

    /// The approximate size of the writes in memory that wait for a checkpoint.
    pub fn overlay_bytes(&self) -> u64 {
        self.live.bytes() + self.frozen.as_ref().map_or(0, Overlay::bytes)
    }

    fn in_overlay(&self, key: &[u8]) -> Option<Option<&Record>> {
        self.live.get(key).or_else(|| self.frozen.as_ref()?.get(key))
    }

    /// The keys that are in neither overlay.
    fn on_disk<'a>(&self, keys: impl Iterator<Item = &'a [u8]>) -> impl Iterator<Item = &'a [u8]> {
        keys.filter(|key| self.in_overlay(key).is_none())
    }

    /// Prefetches the records for a multi-get of `keys`. Returns `None` if that isn't worthwhile,
    /// or has been done for several multi-gets together.
    fn prefetch_gets(&self, keys: &[&[u8]]) -> Option<Prefetched> {
        let min_keys = if self.prefetcher.readers().is_cold() { 2 } else { MIN_PREFETCH_KEYS };
        if keys.len() < min_keys {
            return None;
        }

        let keys = Vec::from_iter(self.on_disk(keys.iter().copied()));
        if self.prefetcher.upcoming().covers(&keys) {
            return None;
        }
        Some(self.prefetcher.read(&self.tree.tables(), keys))
    }

    /// Looks up a key in the overlays and the prefetched records. The outer `None` means that the
    /// tree must be read, and the inner `None` that the key doesn't exist.
    fn known<'a>(&'a self, key: &[u8], prefetched: &'a Prefetched) -> Option<Option<&'a Record>> {
        self.in_overlay(key).or_else(|| prefetched.get(key))
    }

    /// Reads a key's record from the tree, and passes it to `visit` without copying it out of its
    /// block.
    fn read<T>(&self, key: &[u8], visit: impl FnOnce(Option<RecordRef<'_>>) -> T) -> T {
        let read = || retry_read(|| Ok(self.tree.tables().get(&encoding::record_key(key))?));
        let stored = self.prefetcher.readers().read_one(read);
        let stored = stored.unwrap_or_else(|error| self.tree.fail_stop(error));
        let record = stored.as_ref().map(|bytes| encoding::borrow(key, bytes)).transpose();
        visit(record.unwrap_or_else(|error| self.tree.fail_stop(error)))
    }

    fn set(&mut self, key: &[u8], record: Option<Record>) {
        self.live.set(key, record);
        if !self.has_checkpoint && !self.is_checkpointing() && self.live.bytes() > self.spill_at_bytes {
            self.spill(self.is_loading);
        }

        // A loader takes a full storage for a full disk, so wait for a spill that is only slow.
        if self.spill_thread.is_some() && self.is_full() {
            self.finish_spill();
        }
    }

    fn is_checkpointing(&self) -> bool {
        self.frozen.is_some() && self.spill_thread.is_none()
    }

    /// Writes the overlay to the tree, which is allowed only before the first checkpoint. If the
    /// disk is full, the overlay stays in memory, and the spill is retried when the overlay has
    /// doubled in size.
    fn spill(&mut self, in_background: bool) {
        self.finish_spill();
        self.gaps.get_mut().on_overlay_end(&self.live);
        let overlay = std::mem::take(&mut self.live);

        if in_background && let Ok(thread) = SpillThread::start(self.flusher(), overlay.clone()) {
            self.frozen = Some(overlay);
            self.spill_thread = Some(thread);
        } else {
            let result = self.flusher().spill(&overlay);
            self.on_spilled(overlay, result);
        }
    }

    /// Waits for the spill on the other thread, if there is one.
    fn finish_spill(&mut self) {
        let Some(thread) = self.spill_thread.take() else { return };
        let result = thread.finish();
        let overlay = self.frozen.take().expect("an overlay is frozen while it is spilled");
        self.on_spilled(overlay, result);
    }

    fn on_spilled(&mut self, mut overlay: Overlay, result: Result<(), EngineError>) {
        self.prefetcher.clear();
        match result {
            Ok(()) => self.spill_at_bytes = self.spill_bytes,
            // Keep the overlay in memory. It won't grow without bound, because the learner stops
            // writing once `is_full` returns true.
            Err(error) if error.is_no_space() && overlay.bytes() < 2 * self.max_overlay_bytes => {
                overlay.absorb(std::mem::take(&mut self.live));
                self.live = overlay;
                self.spill_at_bytes = 2 * self.live.bytes();
            }
            Err(error) => self.tree.fail_stop(error),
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

    const IS_SLOW: bool = true;

    fn get(&self, key: &[u8]) -> Option<Record> {
        match self.known(key, &self.prefetcher.upcoming()) {
            Some(known) => known.cloned(),
            None => self.read(key, |record| record.map(RecordRef::to_record)),
        }
    }

    fn inspect<T>(&self, key: &[u8], see: impl FnOnce(Option<RecordRef<'_>>) -> T) -> T {
        match self.known(key, &self.prefetcher.upcoming()) {
            Some(known) => see(known.map(RecordRef::of)),
            None => self.read(key, see),
        }
    }

    fn show(&self, keys: &[&[u8]], mut visit: impl FnMut(usize, Option<RecordRef<'_>>)) {
        for (part, some) in keys.chunks(READ_AHEAD_KEYS.get()).enumerate() {
            let own = self.prefetch_gets(some);
            let upcoming = self.prefetcher.upcoming();
            for (number, key) in (part * READ_AHEAD_KEYS.get()..).zip(some) {
                match self.known(key, own.as_ref().unwrap_or(&upcoming)) {
                    Some(known) => visit(number, known.map(RecordRef::of)),
                    None => self.read(key, |record| visit(number, record)),
                }
            }
        }
    }

    fn expect<'a>(&self, keys: impl Iterator<Item = &'a [u8]>) {
        let keys = self.on_disk(keys).take(MAX_PREFETCH_KEYS.get()).collect();
        self.prefetcher.expect(|| self.tree.tables(), keys);
    }

    fn read_ahead<'a>(&self, keys: impl Iterator<Item = &'a [u8]>) {
        // If reads hit a cache, larger batches gain nothing, and finding their keys takes time.
        if self.prefetcher.readers().is_cold() {
            self.expect(keys.take(READ_AHEAD_KEYS.get()));
        }
    }

    fn emptied(&mut self, keys: KeyRange<&[u8]>) {
        self.gaps.get_mut().on_emptied(keys);
    }

    fn abandon(&mut self, keys: &KeyRange) {
        self.live.clear_range(keys.clone());
        self.counts = SpanCounts::default();
    }

    fn swept(&mut self, len: u64) {
        self.len = len;
    }

    fn put(
        &mut self,
        key: &[u8],
        value: &[u8],
        stamp: impl FnOnce(Option<RecordRef<'_>>) -> KeyMetadata,
    ) -> KeyMetadata {
        let before = self.get(key);
        if before.is_none() {
            self.len += 1;
            self.counts.adjust(key, 1, self.len);
        }
        self.gaps.get_mut().on_put(key);
        let stamp = stamp(before.as_ref().map(RecordRef::of));
        self.set(key, Some(RecordRef { stamp, value }.to_record()));
        stamp
    }

    fn delete(&mut self, key: &[u8], visit: impl FnOnce(RecordRef<'_>)) -> bool {
        let before = self.get(key);
        if let Some(record) = &before {
            visit(RecordRef::of(record));
            self.len -= 1;
            self.counts.adjust(key, -1, self.len);
            self.deleted_bytes += record.value.len() as u64;
            self.set(key, None);

            if let Some(probe) = self.gaps.get_mut().on_delete(key) {
                let keys = self.snapshot().without_values();
                keys.slice(Bound::Included(&probe), None, PROBE_BYTES, |_, _| ControlFlow::Break(()));
            }
        }
        before.is_some()
    }

    fn len(&self) -> u64 {
        self.len
    }

    fn bytes(&self) -> u64 {
        self.tree.bytes() + self.overlay_bytes()
    }

    fn is_full(&self) -> bool {
        self.overlay_bytes() >= self.max_overlay_bytes
    }

    fn scarce_bytes(&self) -> Option<u64> {
        let free_bytes = self.max_overlay_bytes.saturating_sub(self.overlay_bytes());
        (free_bytes < self.max_overlay_bytes / 2).then_some(free_bytes)
    }

    fn wants_checkpoint(&self) -> bool {
        self.overlay_bytes() + self.deleted_bytes >= self.max_overlay_bytes / 4
            || !self.live.cleared().is_empty()
    }

    fn relieve(&mut self) {
        self.finish_spill();
        if !self.has_checkpoint && self.frozen.is_none() && !self.live.is_empty() {
            self.spill(false);
        }
    }

    fn on_cluster_version(&mut self, version: ClusterVersion) {
        // Older releases can't read compressed tables. They must refuse such a tree, which they do
        // if the data directory's `owner` file states a format that they don't know. A new tree may
        // be compressed at once, because its first checkpoint will write that format. For any other
        // tree, the checkpoint writer allows compression after it has updated `owner`.
        let is_new = !self.has_checkpoint && !self.is_checkpointing();
        if is_new && StoreFormat::of(Some(version)) == StoreFormat::Compressed {
            self.tree.allow_compression();
        }
    }

    fn on_bulk_load(&mut self) {
        // Compress regardless of how well the first keys compress. The state may come from a
        // compressed tree that fills a disk of similar size, and then wouldn't fit uncompressed.
        self.tree.request_compression();
    }

    fn set_loading(&mut self, is_loading: bool) {
        self.finish_spill();
        self.is_loading = is_loading;
    }

    fn snapshot(&self) -> DiskSnapshot {
        let gaps = self.gaps.borrow_mut().snapshot(&self.live);
        let counts = self.counts.clone();
        DiskSnapshot::new(&self.tree, gaps, counts, self.live.clone(), self.frozen.clone(), self.len)
    }

    fn freeze(&mut self) {
        self.finish_spill();
        self.deleted_bytes = 0;
        self.gaps.get_mut().on_overlay_end(&self.live);
        let live = std::mem::take(&mut self.live);
        // If the last checkpoint failed for lack of space, its writes are still frozen. This
        // checkpoint includes them.
        self.frozen.get_or_insert_default().absorb(live);
    }

    fn thaw(&mut self) {
        let bytes = self.frozen.as_ref().map_or(0, Overlay::bytes);
        drop_in_background(self.frozen.take(), bytes);
        self.prefetcher.clear();
        self.has_checkpoint = true;
    }
}
