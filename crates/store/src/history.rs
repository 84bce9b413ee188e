//! The MVCC history: a learner's recent changes, for watches and for reads at older revisions. A
//! request for a revision that the history has discarded is refused (rule D9).
//!
//! etcd keeps every version of a key. Synod keeps only the current version, and an undo log: each
//! change is appended to a [`Page`], with the key's previous record and the time of its slot. The
//! newest page is *open* for appends, and is *closed* when it is full. Recent pages are in memory.
//! A [`HistoryStore`] keeps pages on disk, for longer and across restarts. The history is not
//! replicated state: each learner retains as much as fits its size budget.
//!
//! A large delete only hides its keys under a range tombstone, and tombstone collection finds the
//! individual keys later. Until then, their deletes are *pending*, and the history reserves a
//! *hole* for them. Pages after a hole are *deferred*: they wait in memory until the hole is
//! filled.
//!
//! An index, made of sorted *runs* like an LSM tree, finds the changes of a range of keys.
//! [`UndoScans`] uses it to roll the current keys back to an older revision. [`Replay`] rolls a
//! backup forward.

mod backfill;
mod entry;
mod holes;
mod index;
mod page;
mod raised_limit;
mod replay;
mod undo;
mod work;

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::fmt::Debug;
use std::ops::{ControlFlow, Range};
use std::sync::Arc;

use bytes::Bytes;
use synod_protocol::command::BatchHeader;
use synod_protocol::fair_scheduling::KEY_BYTES;
use synod_protocol::message::{KeyRange, WatchCursor};
use synod_protocol::metamorphic::Cap;
use synod_protocol::{Revision, Slot};

use crate::storage::RecordRef;
pub use backfill::OlderEnd;
pub use entry::{Change, HistoryEntry};
use holes::{Holes, KeySpan, overlaps};
use index::Index;
pub use index::{IndexReader, ValueLocation, ValueReader};
use page::{Entries, IndexedPage, OpenPage};
pub use page::{EntryOffset, HistoryPosition, Page, PageHeader, ResumeState};
pub(crate) use raised_limit::RaisedLimit;
pub use replay::{RecoveryTarget, Replay, ReplayError};
pub use undo::{ChangedKeys, OldRecord, UndoRecords, UndoRequest, UndoScans};
use work::WorkMeter;

/// The number of pages that stay in memory, however small the budget is.
const MIN_PAGES: usize = 7;
/// The size in bytes at which a page is closed.
const PAGE_BYTES: Cap<u64> = Cap::size(64 << 10, 100..=2_000);
/// With a history store, at most about this many bytes of recent pages also stay in memory.
const RECENT_BYTES: Cap<u64> = Cap::size(2 << 20, 1..=10_000);
/// The pages of one large revision may exceed the memory budget. They stay in memory anyway while
/// that revision is being written, because readers are waiting for it. But the pages are evicted if
/// all pages in memory together exceed this many bytes.
const REVISION_BYTES: Cap<u64> = Cap::size(64 << 20, 1..=20_000);
/// The maximum number of a key's versions that `unchanged_until` follows backwards. If a key has
/// changed more often, a forward scan soon finds one of its changes.
const MAX_BACK_STEPS: Cap<usize> = Cap::size(8, 1..=3);

/// A page for an archive omits the keys' previous values, but building the page still reads them.
/// Reading too many would delay the learner's other clients. So the page ends early once the
/// omitted bytes exceed the page's size limit times this factor. For example, a page with a limit
/// of 1 MiB ends after 16 MiB of omitted values.
const MAX_OMITTED_RATIO: u64 = 16;

/// Where a read of the history begins.
#[derive(Clone, Copy, Debug)]
pub enum SeekTarget {
    /// At the first change after this revision.
    After(Revision),
    /// At this entry, which is given by its slot and its index within the slot.
    At(EntryOffset),
}

impl SeekTarget {
    /// The target that is in the page which ends at `end`, or which contains it.
    fn just_before(end: EntryOffset) -> SeekTarget {
        SeekTarget::At(match end {
            (slot, 0) => (slot.previous(), u64::MAX),
            (slot, entry) => (slot, entry - 1),
        })
    }

    /// Whether the target is at or after `position`, so that all entries before `position` can be
    /// skipped.
    pub fn is_at_or_after(self, position: HistoryPosition) -> bool {
        match self {
            SeekTarget::After(revision) => position.revision <= revision,
            SeekTarget::At(spot) => position.spot <= spot,
        }
    }
}

/// Why a part of the history can't be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HistoryReadError {
    /// The requested part was compacted or discarded.
    Forgotten,
    /// A disk read failed, or tombstone collection has not appended the requested part yet. A retry
    /// may succeed.
    Failed,
}

/// Stores the history's pages on disk. Only lookups, such as [`HistoryStore::find`], access the
/// disk on the calling thread.
pub trait HistoryStore: Debug + Send + Sync {
    /// Appends the next page. May block if the store's background writer is far behind.
    fn put(&self, page: Page);
    /// Whether the store is backlogged: many pages wait in memory to be written.
    fn is_behind(&self) -> bool {
        false
    }

    /// Whether so many pages wait to be written that the caller should pause adding changes.
    /// `waited_ms` is how long the caller has paused since its last call. With that, the store can
    /// end a pause that lasts too long because its writer is stuck.
    fn is_congested(&self, _waited_ms: u64) -> bool {
        false
    }

    /// How many times the store had to drop pages early, because its disk was too small or too
    /// slow.
    fn truncations(&self) -> u64 {
        0
    }

    /// Reports a compaction: clients can't read the changes before `revision` any more.
    fn compact(&self, _revision: Revision) {}

    /// Sets the oldest revision at which a list (a paginated range read) is in progress. The store
    /// retains the changes after that revision even beyond its budget.
    fn keep_for_lists(&self, _oldest: Option<Revision>) {}

    /// The position at which a backfill (a copy of older history from another learner) can add
    /// pages. `None` if the store is empty, or has no free space for more pages.
    fn older_end(&self) -> Option<OlderEnd> {
        None
    }

    /// Adds consecutive pages before the oldest stored page, as far as there is free space. `pages`
    /// is ordered newest first. The pages can be read once they are durable.
    fn prepend(&self, _pages: Vec<Page>) {}

    /// Reads only the bytes `part` of the body of the page that contains `at`, and returns them
    /// with the page's header. The bytes aren't checked for corruption, so the caller must do that.
    /// Returns `None` if the caller should read the whole page instead.
    fn find_part(&self, _at: EntryOffset, _part: Range<usize>) -> Option<(PageHeader, Bytes)> {
        None
    }

    /// Stores a run of the index, and keeps it as long as any page before `end` is retained.
    /// Returns a number by which the run can be read, or `None` if this store keeps no runs.
    fn put_index(&self, _run: Bytes, _end: EntryOffset) -> Option<u64> {
        None
    }

    /// Reads the bytes `part` of a run. The caller must check them for corruption. Returns `None`
    /// if they can't be read.
    fn read_index(&self, _number: u64, _part: Range<usize>) -> Option<Bytes> {
        None
    }

    /// A part of this run has failed its verification.
    fn on_corrupt_index(&self, _number: u64) {}

    /// Whether so many runs wait in memory to be written that the index shouldn't grow.
    fn is_index_backlogged(&self) -> bool {
        false
    }

    /// Whether the backlog of runs will persist, because the disk refuses writes.
    fn is_index_stuck(&self) -> bool {
        false
    }

    /// Deletes all runs.
    fn clear_index(&self) {}

    /// Deletes all pages.
    fn clear(&self);
    /// The position at which the oldest page begins.
    fn first(&self) -> Option<HistoryPosition>;
    /// Returns the page that contains `start`.
    fn find(&self, start: SeekTarget) -> Result<Page, HistoryReadError>;
    /// Reports that the archive with the id `archive` still needs the slots from `slot` on. The
    /// store retains them even beyond its budget.
    fn hold(&self, archive: u64, slot: Slot);
}

/// A learner's MVCC history.
#[derive(Clone, Debug)]
pub struct History {
    open: OpenPage,
    /// The newest closed pages. `bytes` is their total size.
    pages: VecDeque<IndexedPage>,
    bytes: u64,
    max_bytes: u64,
    page_bytes: usize,
    resume: ResumeState,
    /// The oldest revision at which a list is in progress.
    oldest_listed: Option<Revision>,
    store: Option<Arc<dyn HistoryStore>>,
    holes: Holes,
    index: Index,
    work: WorkMeter,
    /// The store's last answer to [`HistoryStore::is_congested`].
    is_congested: bool,
}

impl History {
    /// An empty history that begins at `current`, and uses at most about `max_bytes` of memory.
    pub fn new(current: HistoryPosition, max_bytes: u64) -> History {
        let page_bytes = (max_bytes / 8).min(PAGE_BYTES.get()) as usize;
        let (open, resume) = (OpenPage::new(current), ResumeState::default());
        History {
            open,
            pages: VecDeque::new(),
            bytes: 0,
            max_bytes,
            page_bytes,
            resume,
            oldest_listed: None,
            store: None,
            holes: Holes::default(),
            index: Index::default(),
            work: WorkMeter::default(),
            is_congested: false,
        }
    }

    /// Attaches a history store, whose pages must end at this history's current position. `resume`
    /// is the state with which the history continues from there, such as the compacted revision.
    pub fn attach_store(&mut self, store: Arc<dyn HistoryStore>, resume: ResumeState) {
        (self.store, self.resume) = (Some(store), resume);
        self.max_bytes = self.max_bytes.min(RECENT_BYTES.get());
    }

    /// Begins the next slot, and reads the slot's time from the header of `batch`.
    #[inline]
    pub fn begin_slot(&mut self, batch: &[u8]) {
        self.open.to.time_us = BatchHeader::parse(batch).unwrap_or_default().time_us;
    }

    /// Appends an entry of the current slot.
    #[inline]
    pub fn append(&mut self, entry: HistoryEntry<'_>) {
        self.open.push(entry);
        if self.open.body.len() >= self.page_bytes {
            self.close_page(0);
            self.open.body.reserve(self.page_bytes + self.page_bytes / 8);
        }
    }

    /// Ends the current slot.
    #[inline]
    pub fn end_slot(&mut self) {
        self.open.to.spot = (self.open.to.spot.0.next(), 0);
    }

    /// Closes the open page. If a checkpoint begins here, pass its state hash as `chain`, and
    /// otherwise 0. The hash is recorded in the page's header, so that after a restart from that
    /// checkpoint the history can resume at this position.
    pub fn close_page(&mut self, chain: u64) {
        let page = self.open.close(ResumeState { chain, ..self.resume });
        if self.holes.are_open() { self.holes.defer(page) } else { self.store_page(page) }
    }

    fn store_page(&mut self, page: Page) {
        if let Some(store) = &self.store {
            store.put(page.clone());
            self.index.on_page(&page, &**store);
        }

        self.poll_store(0);
        self.bytes += page.head.bytes;
        self.pages.push_back(IndexedPage::new(page));

        // Evict the oldest pages from memory, except those of the revision that is still being
        // written.
        while self.bytes > self.max_bytes && self.pages.len() > MIN_PAGES {
            let (oldest, current) = (self.pages[0].page.head, self.end_position());
            let is_under_way = (oldest.to.spot.0, oldest.to.revision) == (current.spot.0, current.revision);
            if is_under_way && self.bytes <= REVISION_BYTES.get() {
                break;
            }
            self.bytes -= oldest.bytes;
            self.pages.pop_front();
        }

        self.index.trim(self.first_retained());
    }

    /// Where the oldest page begins, whether it is in memory or in the store.
    fn first_retained(&self) -> EntryOffset {
        let stored = self.store.iter().filter_map(|store| store.first());
        stored.fold(self.first_in_memory().spot, |first, stored| first.min(stored.spot))
    }

    /// Whether further changes should wait for the history store. This is a cached answer, so a
    /// waiting caller must refresh it with [`History::poll_store`].
    #[inline]
    pub fn is_congested(&self) -> bool {
        self.is_congested
    }

    /// Checks whether the store is congested. `waited_ms` is the time that the caller has paused
    /// since the last check.
    pub fn poll_store(&mut self, waited_ms: u64) {
        self.is_congested = self.store.iter().any(|store| store.is_congested(waited_ms));
    }

    /// See [`HistoryStore::truncations`].
    pub fn truncations(&self) -> u64 {
        self.store.as_ref().map_or(0, |store| store.truncations())
    }

    /// Discards the history, because the state has jumped to `current` and the changes in between
    /// are unknown.
    pub fn reset(&mut self, current: HistoryPosition) {
        (self.open, self.pages, self.bytes) = (OpenPage::new(current), VecDeque::new(), 0);
        self.holes = Holes::default();
        self.index = Index::default();
        self.store.iter().for_each(|store| store.clear());
    }

    /// Records that a restore has ended at `revision`, and discards the history before that point.
    /// The restore takes up one entry index in its slot, but no entry is stored for it.
    pub fn on_restored(&mut self, revision: Revision) {
        let HistoryPosition { spot: (slot, entries), time_us, .. } = self.end_position();
        self.reset(HistoryPosition { spot: (slot, entries + 1), revision, time_us });
        self.resume.is_restored = true;
    }

    /// Whether the cluster began with a restore, as far as this learner has seen.
    #[inline]
    pub fn is_restored(&self) -> bool {
        self.resume.is_restored
    }

    /// Compacts the history: from now on, the versions of keys before `revision` are served only to
    /// archives, and to lists that are already in progress.
    pub fn compact(&mut self, revision: Revision) {
        self.resume.compacted = self.resume.compacted.max(revision);
        self.store.iter().for_each(|store| store.compact(self.resume.compacted));
    }

    /// Sets the oldest revision at which a list is in progress, so that the store retains the later
    /// changes.
    pub fn keep_for_lists(&mut self, oldest: Option<Revision>) {
        if std::mem::replace(&mut self.oldest_listed, oldest) != oldest {
            self.store.iter().for_each(|store| store.keep_for_lists(oldest));
        }
    }

    /// Fails if some of the changes after the revision `after` are compacted.
    fn check_not_compacted(&self, after: Revision) -> Result<(), HistoryReadError> {
        if after.next() < self.resume.compacted { Err(HistoryReadError::Forgotten) } else { Ok(()) }
    }

    fn check_no_pending_deletes(&self, keys: &KeyRange, after: Revision) -> Result<(), HistoryReadError> {
        if self.has_pending_deletes(keys, after) { Err(HistoryReadError::Failed) } else { Ok(()) }
    }

    /// The revision of the latest compaction. New reads at older revisions must be refused.
    pub fn compacted(&self) -> Revision {
        self.resume.compacted
    }

    /// See [`HistoryStore::hold`].
    pub fn retain_for_archive(&self, archive: u64, slot: Slot) {
        self.store.iter().for_each(|store| store.hold(archive, slot));
    }

    /// The position after the last entry.
    pub fn end_position(&self) -> HistoryPosition {
        self.open.to
    }

    fn first_in_memory(&self) -> HistoryPosition {
        self.pages.front().map_or(self.open.from, |first| first.page.head.from)
    }

    /// The position at which the closed pages end, not counting deferred pages. Next comes either
    /// the open page, or a hole.
    fn stored_end(&self) -> HistoryPosition {
        self.pages.back().map_or(self.open.from, |last| last.page.head.to)
    }

    /// The page that contains `start`, which must be before [`History::stored_end`].
    fn stored_page(&self, start: SeekTarget) -> Result<Page, HistoryReadError> {
        if start.is_at_or_after(self.first_in_memory()) {
            let place = self.pages.partition_point(|it| start.is_at_or_after(it.page.head.to));
            return Ok(self.pages[place].page.clone());
        }
        self.load_page(start)
    }

    /// Reads the page that contains `start` from the store.
    fn load_page(&self, start: SeekTarget) -> Result<Page, HistoryReadError> {
        let page = self.store.as_ref().ok_or(HistoryReadError::Forgotten)?.find(start)?;
        self.work.add(page.head.bytes);
        Ok(page)
    }

    /// The total work that readers of this history and its index have caused, expressed as bytes
    /// read. The difference between two calls is the cost of the reads in between.
    pub fn work_bytes(&self) -> u64 {
        self.work.total_bytes()
    }

    /// Returns a reader that uses the index to find the changes of some keys without scanning the
    /// other changes.
    pub fn index(&self) -> IndexReader<'_> {
        IndexReader { history: self }
    }

    /// The revision after which every change is retained.
    fn retained_after(&self) -> Revision {
        let stored = self.store.iter().filter_map(|store| store.first());
        stored.fold(self.first_in_memory().revision, |oldest, position| oldest.min(position.revision))
    }

    /// The oldest revision at which the keys can be read.
    pub fn oldest_readable(&self) -> Revision {
        self.retained_after().max(self.resume.compacted)
    }

    /// The oldest revision after which every change can be watched. As in etcd, the changes at the
    /// compaction revision itself can still be watched.
    pub fn watchable_after(&self) -> Revision {
        self.retained_after().max(Revision(self.resume.compacted.0.saturating_sub(1)))
    }

    /// Visits the entries from `start` on, until the visitor breaks. The visitor may also get a few
    /// entries before `start`.
    ///
    /// A large delete fills many pages, which are grouped into spans with known key ranges. A span
    /// isn't read if `skips` returns true for it.
    fn read(
        &self,
        start: SeekTarget,
        skips: impl Fn(&KeySpan) -> bool,
        mut visit: impl FnMut((HistoryPosition, HistoryEntry<'_>)) -> ControlFlow<()>,
    ) -> Result<(), HistoryReadError> {
        let mut visited = 0;
        let result = self.read_unmetered(start, skips, |entry| {
            visited += 1;
            visit(entry)
        });
        self.work.add(visited * KEY_BYTES);
        result
    }

    fn read_unmetered(
        &self,
        mut start: SeekTarget,
        skips: impl Fn(&KeySpan) -> bool,
        mut visit: impl FnMut((HistoryPosition, HistoryEntry<'_>)) -> ControlFlow<()>,
    ) -> Result<(), HistoryReadError> {
        while !start.is_at_or_after(self.open.from) {
            if let Some(span) = self.holes.span_at(start).filter(|span| skips(span)) {
                start = SeekTarget::At(span.to);
                continue;
            }

            // Find the page among the deferred pages, among the other pages in memory, or in the
            // store.
            let mut mark = None;
            let page = if let Some(deferred) = self.holes.deferred_page(start) {
                let Some(page) = deferred else { break };
                page.clone()
            } else if start.is_at_or_after(self.first_in_memory()) {
                let found =
                    &self.pages[self.pages.partition_point(|it| start.is_at_or_after(it.page.head.to))];
                mark = found.last_mark(|position| start.is_at_or_after(position));
                found.page.clone()
            } else {
                self.load_page(start)?
            };

            let (from, offset) = mark.unwrap_or((page.head.from, 0));
            if Entries::new(from, &page.body[offset..]).try_for_each(&mut visit).is_break() {
                return Ok(());
            }
            start = SeekTarget::At(page.head.to.spot);
        }

        // Finish with the open page, skipping the slots before `start`.
        let OpenPage { from, body, slots, .. } = &self.open;
        let before = &slots[..slots.partition_point(|(position, _)| start.is_at_or_after(*position))];
        let (from, offset) = before.last().copied().unwrap_or((*from, 0));
        let _over = Entries::new(from, &body[offset..]).try_for_each(visit);
        Ok(())
    }

    /// Visits the changes after a revision, each with the time of its slot in microseconds.
    /// [Pending deletes](History::has_pending_deletes) are left out. Stops when the visitor breaks,
    /// or at the end of a revision once `max_bytes` were read. Returns the last revision whose
    /// changes were all visited.
    pub fn changes(
        &self,
        after: Revision,
        max_bytes: u64,
        visit: &mut dyn FnMut(u64, Change<'_>) -> ControlFlow<()>,
    ) -> Result<Revision, HistoryReadError> {
        self.check_not_compacted(after)?;
        self.changes_skipping(after, max_bytes, |_| false, &mut |at, change| visit(at.time_us, change))
    }

    /// Like [`History::changes`], but only for `keys`, and starting at the watch cursor `after`.
    /// The visitor may narrow `keys`. Fails if deletes within `keys` are pending, because leaving
    /// them out would make a watcher miss changes (D18: a watcher receives every change).
    pub fn changes_of(
        &self,
        keys: &mut KeyRange,
        after: WatchCursor,
        max_bytes: u64,
        visit: &mut dyn FnMut(u64, Change<'_>, &mut KeyRange) -> ControlFlow<()>,
    ) -> Result<Revision, HistoryReadError> {
        self.check_not_compacted(after.revision)?;
        self.check_no_pending_deletes(keys, after.revision)?;

        // The cursor may be in the middle of a revision. Skip the first `after.more` changes of
        // `keys` in that revision, because the client already has them.
        let (keys, left_to_skip) = (RefCell::new(keys), Cell::new(after.more));
        let were_delivered = |revision, count| {
            let left = left_to_skip.get().checked_sub(count).filter(|_| revision == after.revision.next());
            left.inspect(|left| left_to_skip.set(*left)).is_some()
        };

        let skips = |KeySpan { from, to, revision, keys: span_keys }: &KeySpan| {
            let keys = keys.borrow();
            let is_within =
                keys.first <= span_keys.first && (keys.end.is_none() || span_keys.end <= keys.end);
            !overlaps(span_keys, &keys) || is_within && were_delivered(*revision, to.1 - from.1)
        };

        self.changes_skipping(after.revision, max_bytes, skips, &mut |at, change| {
            let is_new = keys.borrow().contains(change.key) && !were_delivered(change.revision, 1);
            if is_new { visit(at.time_us, change, &mut keys.borrow_mut()) } else { ControlFlow::Continue(()) }
        })
    }

    fn changes_skipping(
        &self,
        after: Revision,
        max_bytes: u64,
        skips: impl Fn(&KeySpan) -> bool,
        visit: &mut dyn FnMut(HistoryPosition, Change<'_>) -> ControlFlow<()>,
    ) -> Result<Revision, HistoryReadError> {
        let (mut bytes, mut upto) = (0, self.end_position().revision);
        self.read(SeekTarget::After(after), skips, |(position, entry)| {
            if let HistoryEntry::Change(change) = entry
                && change.revision > after
            {
                let is_enough = bytes > max_bytes && change.revision > position.revision;
                if is_enough || visit(position, change).is_break() {
                    upto = Revision(change.revision.0 - 1);
                    return ControlFlow::Break(());
                }
                bytes += change.bytes();
            }
            ControlFlow::Continue(())
        })?;
        Ok(upto)
    }

    /// Returns a revision up to which `key` has not changed since the revision `after`. A search
    /// for the key's changes can start at that revision instead of at `after`. If nothing better is
    /// known, the result is `after` itself. `modified` is the revision of the key's current record,
    /// if the key exists.
    ///
    /// This follows the key's versions backwards, which avoids scanning the changes of other keys.
    pub fn unchanged_until(&self, key: &[u8], mut modified: Option<Revision>, after: Revision) -> Revision {
        let mut unchanged = self.end_position().revision;
        for _ in 0..MAX_BACK_STEPS.get() {
            let Some(changed) = modified.take() else { break };
            if changed <= after {
                return unchanged;
            }

            // Each step backwards reads a whole revision. If the index covers all changes since
            // `after`, the caller finds the key faster there, so give up.
            if self.index().covers(after) {
                break;
            }

            unchanged = Revision(changed.0 - 1);
            // An error can be ignored here, because the caller's forward read will hit the same
            // error.
            let (mut key, cursor) =
                (KeyRange::one(Bytes::copy_from_slice(key)), WatchCursor { revision: unchanged, more: 0 });
            let _read = self.changes_of(&mut key, cursor, 0, &mut |_, change, _| {
                if change.revision == changed {
                    modified = change.before.map(|before| before.stamp.modified);
                }
                ControlFlow::Continue(())
            });
        }
        after
    }

    /// Builds a page of up to `max_bytes` for an archive. The page starts at `spot`, which must not
    /// be beyond the end of the history, and omits the previous values of keys. An entry that is
    /// larger than `max_bytes` gets a page of its own. Fails while any deletes are pending.
    pub fn archive_page(&self, spot: EntryOffset, max_bytes: u64) -> Result<Page, HistoryReadError> {
        if self.holes.are_open() {
            return Err(HistoryReadError::Failed);
        }

        let (mut page, mut to) =
            (OpenPage::new(HistoryPosition { spot, ..self.end_position() }), self.end_position());
        let mut omitted_bytes = 0;
        self.read(
            SeekTarget::At(spot),
            |_| false,
            |(position, mut entry)| {
                if position.spot < spot {
                    return ControlFlow::Continue(());
                }
                if let HistoryEntry::Change(Change { before: Some(RecordRef { value, .. }), .. }) = &mut entry
                {
                    omitted_bytes += std::mem::take(value).len() as u64;
                }

                // Append the entry. If that makes the page too large, remove the entry again,
                // unless it is the page's first.
                let length = page.body.len();
                page.to = position;
                page.push(entry);
                if length == 0 {
                    page.from = HistoryPosition { spot, ..position };
                } else if (page.body.len() as u64).max(omitted_bytes / MAX_OMITTED_RATIO) > max_bytes {
                    page.body.truncate(length);
                    to = position;
                    return ControlFlow::Break(());
                }
                ControlFlow::Continue(())
            },
        )?;

        page.to = to;
        Ok(page.close(ResumeState::default()))
    }
}

#[cfg(test)]
mod tests;
