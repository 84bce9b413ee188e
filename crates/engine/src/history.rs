//! A learner's MVCC history on disk. It is a log of *pages*, each of which holds a batch of
//! consecutive changes. The log is split into files, called *segments*.
//!
//! The learner only queues its new pages. A writer thread, which the caller provides, calls
//! [`HistoryFiles::write`] to append them and to remove the oldest segments. [`HistoryFiles::sync`]
//! is called before each checkpoint, so that a restarted learner has the changes that it had
//! applied (invariant I22 of the specification). A restart cuts the history off at the checkpoint,
//! and the learner appends the rest again while it replays the slots.
//!
//! The history retains a configured number of bytes. Beyond that, it retains:
//!
//! - Optionally, all changes younger than a given age, unless a client has compacted them.
//! - The revisions that a *list* (a paginated range read) in progress needs.
//! - The changes that an archive hasn't saved yet. This is the only reason for which the history
//!   may take more than an eighth of the disk.
//!
//! A [`DiskFailure`] stops the learner (rule S3). After other errors, such as a full disk, pages
//! stay in memory until they can be written. A slow writer slows the learner down. If a page is
//! corrupt, its segment and all older ones are dropped. The history must have no gaps, because
//! readers would silently miss changes (rule D9).

mod backfill;
mod backpressure;
mod disk_failure;
mod frame;
mod index_files;
mod retention;
mod scrub;
mod writer;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;
use std::io;
use std::ops::Range;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use synod_journal::io_errors::is_missing;
use synod_journal::{Disk, DiskFile};
use synod_protocol::metamorphic::Cap;
use synod_protocol::scrub::ScrubTarget;
use synod_protocol::{ClusterVersion, Revision, Slot};
use synod_store::history::{
    EntryOffset, HistoryPosition, HistoryReadError, HistoryStore, OlderEnd, Page, PageHeader, ResumeState,
    SeekTarget,
};
use tracing::warn;

use backpressure::{Backpressure, MAX_PENDING_BYTES, MIN_PENDING_BYTES, PAUSE_MS};
pub use disk_failure::DiskFailure;
use frame::{FrameHeader, Packer};
use index_files::{INDEX_PREFIX, IndexFiles};
use retention::Retention;

/// The subdirectory of a learner's data directory that holds the segments.
pub const HISTORY_DIR: &str = "past";
/// The temporary name of a segment during a *backfill*, which extends the history backwards with
/// older pages from a peer.
const UNFINISHED_FILE: &str = "older.new";
/// The writer is woken once this many bytes are pending.
const WRITE_BYTES: u64 = 1 << 20;
/// The *sparse index* records the location of one page about every this many bytes. A lookup starts
/// at such a page, and reads page headers sequentially from there.
const INDEX_INTERVAL_BYTES: Cap<u64> = Cap::size(512 << 10, 200..=5_000);
/// Each byte of a new page lets this many more bytes of the index count towards the history's
/// limits. A page's own index is smaller, so the count catches up with an index of older pages.
const INDEX_BYTES_PER_PAGE_BYTE: u64 = 2;
/// The number of page headers that are cached. They take 2 MB, and describe 1 GB of history.
const MAX_CACHED_HEADERS: Cap<usize> = Cap::size(16_000, 1..=30);

/// The segment files of the history: the [`HistoryStore`] of a learner.
pub struct HistoryFiles<D> {
    disk: D,
    max_bytes: u64,
    /// Changes that are younger than this many seconds are retained beyond `max_bytes`.
    min_age_s: u64,
    /// The limit on the bytes that wait for the writer.
    max_pending_bytes: u64,
    /// Whether new pages are packed, which is a form of compression (see `frame.rs`). Packing
    /// begins at cluster version 3, because older releases can't read packed pages.
    is_packing: AtomicBool,
    /// The function that sleeps while the learner waits for the writer.
    pause: fn(Duration),
    /// Signals that [`HistoryFiles::write`] has work.
    wake_writer: Box<dyn Fn() + Send + Sync>,
    /// This lock is never held during disk I/O.
    file_set: Mutex<FileSet>,
    /// The number of the next segment, and the packer of the newest segment. The lock is also held
    /// throughout each write, so that only one write runs at a time.
    next: Mutex<(u64, Packer)>,
    headers: Mutex<HeaderCache>,
    index_files: IndexFiles,
}

/// A cache of the page headers that lookups have read. Each entry holds the headers of consecutive
/// pages, and is keyed by the address of the first. The cache is emptied when it is full.
#[derive(Default)]
struct HeaderCache {
    indexes: BTreeMap<PageAddress, PageIndex>,
    count: usize,
}

/// The address of a page: its segment's number, and its offset in bytes.
type PageAddress = (u64, u64);
/// The offsets and headers of consecutive pages of one segment.
type PageIndex = Vec<(u64, FrameHeader)>;

#[derive(Default)]
struct FileSet {
    /// The segments, oldest first. A file may end with stale data, for example if it was recycled.
    /// So each segment is read only up to the history position at which the next one begins.
    files: VecDeque<Segment>,
    /// The locations of some pages, in order. It covers only pages written since the last restart.
    sparse_index: VecDeque<(PageAddress, HistoryPosition)>,
    /// The pages that have not been written yet. They follow those in the segments.
    pending: VecDeque<Page>,
    pending_bytes: u64,
    /// Backfilled pages from a peer that have not been written yet, newest first. They precede the
    /// segments.
    older: Vec<Page>,
    /// Whether old pages were dropped, or fetched pages discarded, to stay within the history's
    /// limits. Backfilling older pages is pointless in that case.
    is_full: bool,
    /// The numbers of the segments whose files are still to be removed.
    dropped: Vec<u64>,
    /// The segment that was dropped last, if its file is worth reusing. The next segment overwrites
    /// that file. Overwriting is several times cheaper than writing a new file, for which the
    /// kernel must allocate cache memory. A segment's file may therefore end with stale bytes.
    recycled: Option<Segment>,
    retention: Retention,
    /// The time span of the history, in microseconds since 1970. The first number is the time up to
    /// which old pages were dropped (0 if none were), and the second is the time of the newest
    /// page.
    times_us: (u64, u64),
    /// The revision up to which clients have compacted the history.
    compacted: Revision,
    /// The oldest revision that a list in progress is reading.
    listed: Option<Revision>,
    /// At most this many bytes of the index count towards the history's limits. The number grows
    /// only with new pages, so that building the index for a reader doesn't drop what it reads.
    counted_index_bytes: u64,
    /// When the last warning was logged that the disk is too small for the history, in seconds
    /// since 1970.
    warned_s: Option<u64>,
    backpressure: Backpressure,
    /// How many times pages were dropped early. Either the writer couldn't keep up, or the disk had
    /// no space for pages that were younger than `min_age_s`, or that a list or an archive needed.
    truncations: u64,
    /// Whether the last read has failed.
    is_failing: bool,
    /// The position after the last page that was written to a segment.
    written_to: EntryOffset,
    /// The numbers of the segments that the running scrub (a background check for corruption) is
    /// reading. A backfill may reuse the number of a dropped segment. The number is then removed
    /// from this list, so that corruption in the old file isn't blamed on the new one.
    scrubbed: Vec<u64>,
    /// The paths of the files that reads have found corrupt, until `take_corrupt_files` returns
    /// them.
    unreported: BTreeSet<String>,
}

#[derive(Clone, Copy)]
struct Segment {
    number: u64,
    from: HistoryPosition,
    /// The size of the file.
    bytes: u64,
    /// The size of the segment's pages before packing. For a segment written before a restart, this
    /// is the size of the file.
    page_bytes: u64,
    /// Whether pages may be appended. False for a segment written before a restart.
    is_open: bool,
    synced_bytes: u64,
    /// When the file was created, in seconds since 1970. Recycling a file doesn't change this time.
    /// It is 0 for a file created before a restart.
    created_s: u64,
    /// When the segment's last page was written, in seconds since 1970. `u64::MAX` if that is
    /// unknown.
    written_s: u64,
}

impl<D: Disk + Clone> HistoryFiles<D> {
    /// Opens the history that belongs to a recovered state. `applied` is the state's slot, and
    /// `chain` is its state hash. About `max_bytes` of history are retained. `wake_writer` is
    /// called whenever [`HistoryFiles::write`] has work. If opening fails, it can be retried.
    pub fn open(
        mut disk: D,
        (applied, chain): (Slot, u64),
        max_bytes: u64,
        wake_writer: impl Fn() + Send + Sync + 'static,
    ) -> io::Result<(HistoryFiles<D>, ResumeState)> {
        let names = disk.names()?;
        for name in names.iter().filter(|name| *name == UNFINISHED_FILE || name.starts_with(INDEX_PREFIX)) {
            disk.remove(name)?;
        }

        let mut numbers: Vec<u64> =
            names.iter().filter_map(|name| name.strip_prefix("pages-")?.parse().ok()).collect();
        numbers.sort_unstable();
        let mut file_set = FileSet { retention: Retention::read(&mut disk)?, ..FileSet::default() };

        // Go through the segments from newest to oldest. Find the page that ends exactly after the
        // slot `applied`, and whose header has the state hash `chain`. Keep that page's segment and
        // the older ones.
        let (end, mut resume) = ((applied.next(), 0), None);
        // The newest segment in which an invalid or missing header has cost some of the history.
        let mut broken = None;
        for &number in numbers.iter().rev() {
            let file = disk.open(&segment_name(number))?;
            let from = FrameHeader::read(&file, 0)?.map(|frame| frame.page.from);
            let mut offset = 0;
            while resume.is_none()
                && let Some(FrameHeader { page: head, bytes, .. }) = FrameHeader::read(&file, offset)?
                && head.to.spot <= end
            {
                resume = Some(head.bookmark).filter(|it| head.to.spot == end && it.chain == chain);
                offset += bytes;
                // The segments that were passed over are newer than the state, and aren't needed.
                broken = broken.filter(|_| resume.is_none());
            }

            if from.is_none() || resume.is_none() && FrameHeader::read(&file, offset)?.is_none() {
                broken.get_or_insert(number);
                if FrameHeader::has_flipped_bit(&file, offset) {
                    warn!(file = segment_name(number), hint = "check the disk", "a history file is corrupt");
                    file_set.unreported.insert(scrub::target_name(number));
                }
            }

            let fits = |from: &HistoryPosition| {
                resume.is_some() && file_set.files.front().is_none_or(|next| from.spot <= next.from.spot)
            };
            let bytes = file.size()?;
            // The time at which this segment was written isn't stored. As an upper bound, use the
            // time at which the next segment begins. If that is unknown too, use the next segment's
            // `written_s`.
            let written_s = file_set.files.front().map_or(u64::MAX, |next| match next.from.time_us {
                0 => next.written_s,
                time_us => time_us.div_ceil(1_000_000),
            });

            match from.filter(fits) {
                Some(from) => file_set.files.push_front(Segment {
                    number,
                    from,
                    bytes,
                    page_bytes: bytes,
                    is_open: false,
                    synced_bytes: bytes,
                    created_s: 0,
                    written_s,
                }),
                None => file_set.dropped.push(number),
            }
        }

        if let Some(number) = broken.filter(|_| applied > Slot::ZERO) {
            warn!(
                file = segment_name(number),
                "dropping older revisions and fetching them from peers, because a history page is corrupt \
                 or wasn't saved before a crash; current keys are unaffected"
            );
        }

        // Make the removals durable. Otherwise a power loss could bring back segments that don't
        // belong to this state, and they would be mixed with new ones.
        if !file_set.dropped.is_empty() {
            file_set.dropped.drain(..).try_for_each(|number| disk.remove(&segment_name(number)))?;
            disk.sync_directory()?;
        }

        let resume = resume.unwrap_or_default();
        file_set.compacted = resume.compacted;
        file_set.written_to = end;
        let files = HistoryFiles {
            disk,
            max_bytes,
            min_age_s: 0,
            max_pending_bytes: MAX_PENDING_BYTES,
            is_packing: false.into(),
            pause: |_| {},
            wake_writer: Box::new(wake_writer),
            file_set: file_set.into(),
            next: Mutex::new((numbers.last().map_or(1, |last| last + 1), Packer::default())),
            headers: Mutex::default(),
            index_files: IndexFiles::default(),
        };
        Ok((files, resume))
    }

    /// Also retains the changes of the last `seconds`, unless a client compacts them. They expire
    /// only in [`HistoryFiles::write`], so call that periodically even if no pages are pending.
    #[must_use]
    pub fn retaining_for(self, seconds: u64) -> HistoryFiles<D> {
        HistoryFiles { min_age_s: seconds, ..self }
    }

    /// Lowers the limit on pending pages, if the process has little memory.
    #[must_use]
    pub fn fitted_to(self, memory_bytes: u64) -> HistoryFiles<D> {
        HistoryFiles {
            max_pending_bytes: (memory_bytes / 16).clamp(MIN_PENDING_BYTES, MAX_PENDING_BYTES),
            ..self
        }
    }

    /// Sets the cluster version of the state, which determines the format of new pages.
    #[inline]
    pub fn set_cluster_version(&self, version: Option<ClusterVersion>) {
        self.is_packing.store(version >= Some(ClusterVersion::V3), Relaxed);
    }

    /// Makes the learner sleep, by calling `pause`, while the writer is far behind. The history
    /// stores the old value of each deleted key, so a single slot with range deletes can append
    /// gigabytes. Without the pauses, pages would then have to be dropped.
    #[must_use]
    pub fn pausing_with(self, pause: fn(Duration)) -> HistoryFiles<D> {
        HistoryFiles { pause, ..self }
    }

    /// Reads from a segment the page that contains `start`. Returns `None` if that page is corrupt
    /// or missing.
    fn read(&self, address: PageAddress, start: SeekTarget) -> io::Result<Option<Page>> {
        let Some(file) = if_exists(self.disk.clone().open(&segment_name(address.0)))? else {
            return Ok(None);
        };
        let Some((offset, frame)) = self.find_frame(&file, address, start)? else { return Ok(None) };
        let page = frame.read_page(&file, offset)?;
        // Check that it is still the expected page, because the file may have been recycled.
        Ok(page.filter(|page| page.head == frame.page && start.is_at_or_after(frame.page.from)))
    }

    /// Finds the offset and header of the page that contains `start`, searching forwards from
    /// `address`.
    fn find_frame(
        &self,
        file: &D::File,
        address @ (_, first): PageAddress,
        start: SeekTarget,
    ) -> io::Result<Option<(u64, FrameHeader)>> {
        let mut headers = self.headers.lock();
        if headers.count > MAX_CACHED_HEADERS.get() {
            *headers = HeaderCache::default();
        }

        let HeaderCache { indexes, count } = &mut *headers;
        let index = indexes.entry(address).or_default();
        while index.last().is_none_or(|(_, frame)| start.is_at_or_after(frame.page.to)) {
            let offset = index.last().map_or(first, |(offset, frame)| offset + frame.bytes);
            let follows = |frame: &FrameHeader| {
                index.last().is_none_or(|(_, last)| last.page.to.spot == frame.page.from.spot)
            };
            let Some(frame) = FrameHeader::read(file, offset)?.filter(follows) else { return Ok(None) };
            index.push((offset, frame));
            *count += 1;
        }
        Ok(Some(index[index.partition_point(|(_, frame)| start.is_at_or_after(frame.page.to))]))
    }
}

impl<D: Disk + Clone + Send + 'static> HistoryFiles<D> {
    /// Lists the segments for a scrub to check. Each is checked up to the last page written so far.
    pub fn scrub_targets(&self) -> Vec<ScrubTarget> {
        let mut file_set = self.file_set.lock();
        file_set.scrubbed = file_set.files.iter().map(|file| file.number).collect();

        let ends = file_set.files.iter().skip(1).map(|next| next.from.spot).chain([file_set.written_to]);
        let target = |(&number, end)| scrub::target(self.disk.clone(), number, end);
        file_set.scrubbed.iter().zip(ends).map(target).collect()
    }

    /// Drops the corrupt segment `name` and all older ones, because the history must have no gaps.
    /// The dropped pages may later be fetched from a peer. Returns false if the segment isn't in
    /// use.
    pub fn on_corrupt_file(&self, name: &str) -> bool {
        let mut file_set = self.file_set.lock();
        let mut numbers = file_set.files.iter().map(|file| file.number);
        let found =
            numbers.find(|number| scrub::target_name(*number) == name && file_set.scrubbed.contains(number));
        let Some(number) = found else { return false };

        file_set.drop_files(number);
        file_set.is_full = false;
        (self.wake_writer)();
        true
    }

    /// The files that reads have found corrupt since the last call. They are no longer used.
    pub fn take_corrupt_files(&self) -> Vec<String> {
        std::mem::take(&mut self.file_set.lock().unreported).into_iter().collect()
    }
}

impl<D: Disk + Clone + Send + Sync> HistoryStore for HistoryFiles<D> {
    fn put(&self, page: Page) {
        let mut file_set = self.file_set.lock();
        file_set.times_us.1 = file_set.times_us.1.max(page.head.to.time_us);
        file_set.pending_bytes += page.head.bytes;
        file_set.counted_index_bytes += INDEX_BYTES_PER_PAGE_BYTE * page.head.bytes;
        file_set.pending.push_back(page);
        if file_set.pending_bytes >= WRITE_BYTES.min(self.max_bytes / 4) {
            (self.wake_writer)();
        }

        while file_set.must_wait(self.max_pending_bytes, PAUSE_MS) {
            drop(file_set);
            (self.pause)(Duration::from_millis(PAUSE_MS));
            file_set = self.file_set.lock();
        }

        while file_set.pending_bytes > self.max_pending_bytes {
            file_set.drop_files(u64::MAX);
            file_set.pop_pending();
            file_set.is_full = true;
            if file_set.backpressure.on_dropped() {
                file_set.truncations += 1;
                warn!(
                    "dropping older revisions, because the disk is full or too slow for the history; \
                     current keys are unaffected"
                );
            }
        }
    }

    fn is_behind(&self) -> bool {
        self.file_set.lock().pending_bytes > 4 * WRITE_BYTES
    }

    fn is_congested(&self, waited_ms: u64) -> bool {
        self.file_set.lock().must_wait(self.max_pending_bytes / 2, waited_ms)
    }

    fn truncations(&self) -> u64 {
        self.file_set.lock().truncations
    }

    fn compact(&self, revision: Revision) {
        let mut file_set = self.file_set.lock();
        file_set.compacted = file_set.compacted.max(revision);
        (self.wake_writer)();
    }

    fn keep_for_lists(&self, oldest: Option<Revision>) {
        self.file_set.lock().listed = oldest;
    }

    fn older_end(&self) -> Option<OlderEnd> {
        self.file_set.lock().older_end()
    }

    fn prepend(&self, pages: Vec<Page>) {
        let mut file_set = self.file_set.lock();
        if !file_set.is_full && file_set.older.is_empty() {
            file_set.older = pages;
            (self.wake_writer)();
        }
    }

    fn clear(&self) {
        let mut file_set = self.file_set.lock();
        file_set.drop_files(u64::MAX);
        (file_set.pending, file_set.pending_bytes) = (VecDeque::new(), 0);
        file_set.older.clear();
        file_set.is_full = false;
    }

    fn first(&self) -> Option<HistoryPosition> {
        self.file_set.lock().first()
    }

    fn find(&self, start: SeekTarget) -> Result<Page, HistoryReadError> {
        let address @ (number, _) = {
            let file_set = self.file_set.lock();
            if let Some(page) = file_set.pending_page(start) {
                return Ok(page.clone());
            }
            file_set.address_before(start).ok_or(HistoryReadError::Forgotten)?
        };
        let read = self.read(address, start);
        let mut file_set = self.file_set.lock();
        let was_failing = std::mem::replace(&mut file_set.is_failing, read.is_err());
        match read {
            Ok(Some(page)) => Ok(page),
            Ok(None) => {
                if file_set.drop_files(number) {
                    file_set.unreported.insert(scrub::target_name(number));
                    file_set.is_full = false;
                    warn!(
                        file = segment_name(number),
                        "dropping the revisions up to the end of a corrupt history file; current keys are \
                         unaffected"
                    );
                }
                Err(HistoryReadError::Forgotten)
            }
            Err(error) => {
                if !was_failing {
                    warn!(file = segment_name(number), %error, "can't read a history file; clients will retry");
                }
                Err(HistoryReadError::Failed)
            }
        }
    }

    fn find_part(&self, at: EntryOffset, part: Range<usize>) -> Option<(PageHeader, Bytes)> {
        let start = SeekTarget::At(at);
        let address = {
            let file_set = self.file_set.lock();
            if file_set.pending_page(start).is_some() {
                return None;
            }
            file_set.address_before(start)?
        };

        // Errors are ignored here. The caller falls back to reading the whole page, which reports
        // them.
        let file = self.disk.clone().open(&segment_name(address.0)).ok()?;
        let (offset, frame) = self.find_frame(&file, address, start).ok()??;
        Some((frame.page, frame.read_part(&file, offset, part)?.into()))
    }

    fn put_index(&self, run: Bytes, end: EntryOffset) -> Option<u64> {
        let number = self.index_files.put(run, end);
        (self.wake_writer)();
        Some(number)
    }

    fn read_index(&self, number: u64, part: Range<usize>) -> Option<Bytes> {
        self.index_files.read(self.disk.clone(), number, part)
    }

    fn on_corrupt_index(&self, number: u64) {
        let file = format!("{HISTORY_DIR}/{}", index_files::file_name(number));
        warn!(
            file,
            hint = "check the disk",
            "rebuilding a corrupt file of the history index; no data is lost"
        );
        self.file_set.lock().unreported.insert(file);
    }

    fn is_index_backlogged(&self) -> bool {
        self.index_files.unwritten_bytes() > self.max_pending_bytes / 2
    }

    fn is_index_stuck(&self) -> bool {
        self.is_index_backlogged()
            && (self.index_files.is_failing() || self.file_set.lock().backpressure.is_disk_full())
    }

    fn clear_index(&self) {
        self.index_files.clear();
    }

    fn hold(&self, archive: u64, slot: Slot) {
        self.file_set.lock().retention.record(archive, slot);
        (self.wake_writer)();
    }
}

impl<D> fmt::Debug for HistoryFiles<D> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PastFiles").finish_non_exhaustive()
    }
}

impl FileSet {
    fn first(&self) -> Option<HistoryPosition> {
        self.files.front().map(|file| file.from).or(self.pending.front().map(|page| page.head.from))
    }

    fn pending_page(&self, start: SeekTarget) -> Option<&Page> {
        let place = self.pending.partition_point(|page| start.is_at_or_after(page.head.to));
        self.pending.get(place).filter(|page| start.is_at_or_after(page.head.from))
    }

    /// The address from which to search forwards for `start`. This is the closest sparse-index
    /// entry that isn't after `start`. If the segment has no such entry, it is the beginning of the
    /// segment. `None` if no segment contains `start`.
    fn address_before(&self, start: SeekTarget) -> Option<PageAddress> {
        let files = self.files.partition_point(|file| start.is_at_or_after(file.from));
        let number = self.files[files.checked_sub(1)?].number;
        let entries = self.sparse_index.partition_point(|((file, _), from)| {
            *file < number || *file == number && start.is_at_or_after(*from)
        });
        let known = entries.checked_sub(1).map(|last| self.sparse_index[last].0);
        known.max(Some((number, 0)))
    }

    /// Whether the learner must wait for the writer. It must if more than `max_bytes` are pending,
    /// unless it has already waited too long (see `backpressure.rs`). Adds `waited_ms` to the time
    /// waited.
    fn must_wait(&mut self, max_bytes: u64, waited_ms: u64) -> bool {
        self.pending_bytes > max_bytes
            && self.backpressure.may_wait(waited_ms, self.retention.lowest().is_some())
    }

    /// Drops the segments with numbers up to and including `last`. Returns whether there were any.
    fn drop_files(&mut self, last: u64) -> bool {
        let count = self.files.partition_point(|file| file.number <= last);
        self.dropped.extend(
            self.recycled.take().into_iter().chain(self.files.drain(..count)).map(|file| file.number),
        );
        count > 0
    }

    fn pop_pending(&mut self) {
        self.pending_bytes -= self.pending.pop_front().map_or(0, |page| page.head.bytes);
    }
}

fn segment_name(number: u64) -> String {
    format!("pages-{number:012}")
}

/// Maps "the file, or that part of it, doesn't exist" to `None`. Other errors may be transient.
fn if_exists<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if is_missing(&error) => Ok(None),
        result => result.map(Some),
    }
}
