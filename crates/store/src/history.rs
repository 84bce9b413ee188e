//! The MVCC history: a learner's recent changes, for watches and for reads at older revisions (D9).
//!
//! Unlike etcd, which keeps every version of a key, Synod keeps only the current version and a log
//! of changes with their before-images, like an undo log. The history is not replicated state: each
//! learner retains as much as fits its budget. Every change is appended to a [`Page`], with the
//! key's previous record and the time of its slot. The newest pages are in memory; a
//! [`HistoryStore`] retains them for longer, and across restarts.
//!
//! An index finds the changes of a range of keys. [`UndoScans`] uses it to roll the current keys
//! back to an older revision. [`Replay`] rolls a backup forward.

mod backfill;
mod entry;
mod holes;
mod index;
mod page;
mod raised_limit;
mod replay;
mod undo;

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::fmt::Debug;
use std::ops::{ControlFlow, Range};
use std::sync::Arc;

use bytes::Bytes;
use synod_protocol::command::BatchHeader;
use synod_protocol::message::{KeyRange, WatchCursor};
use synod_protocol::metamorphic::Cap;
use synod_protocol::{Revision, Slot};

use crate::storage::RecordRef;
#[doc(hidden)]
pub use backfill::OlderEnd;
pub use entry::{Change, HistoryEntry};
use holes::{Holes, KeySpan, overlaps};
use index::Index;
#[doc(hidden)]
pub use index::{IndexReader, ValueLocation, ValueReader};
use page::{Entries, IndexedPage, OpenPage};
pub use page::{EntryOffset, HistoryPosition, Page, PageHeader, ResumeState};
pub(crate) use raised_limit::RaisedLimit;
pub use replay::{RecoveryTarget, Replay, ReplayError};
#[doc(hidden)]
pub use undo::{ChangedKeys, OldRecord, UndoRequest};
pub use undo::{UndoRecords, UndoScans};

/// Pages that stay in memory, however small the budget is.
const MIN_PAGES: usize = 7;
/// Bytes after which a page is closed.
const PAGE_BYTES: Cap<u64> = Cap::size(64 << 10, 100..=2_000);
/// Bytes of recent pages that stay in memory although the history store has them.
const RECENT_BYTES: Cap<u64> = Cap::size(2 << 20, 1..=10_000);
/// Bytes of the current revision that may stay in memory beyond the budget, for its waiting
/// readers.
const REVISION_BYTES: Cap<u64> = Cap::size(64 << 20, 1..=20_000);
/// How many versions of one key are followed backwards. A key that changes more often is found
/// quickly by reading forwards.
const MAX_BACK_STEPS: Cap<usize> = Cap::size(8, 1..=3);

/// A page for an archive omits previous values, but only this many times its own size of them.
/// Reading more would keep the learner from its other clients.
const MAX_OMITTED_RATIO: u64 = 16;

/// Where a read of the history begins.
#[derive(Clone, Copy, Debug)]
pub enum SeekTarget {
    /// With the first change after this revision.
    After(Revision),
    /// At this entry offset.
    At(EntryOffset),
}

impl SeekTarget {
    /// Whether the target lies at or after `position`, so that all earlier entries can be skipped.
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
    /// That part was compacted, or is no longer retained.
    Forgotten,
    /// A disk read failed, or tombstone collection has not appended that part yet. A retry may
    /// succeed.
    Failed,
}

/// Keeps pages outside memory. Only lookups, such as [`HistoryStore::find`], use a disk.
pub trait HistoryStore: Debug + Send + Sync {
    /// Appends the next page. It may wait for a writer that is far behind.
    fn put(&self, page: Page);
    /// Whether the store is backlogged: many pages wait in memory to be written.
    fn is_behind(&self) -> bool {
        false
    }

    /// Whether so many pages wait that their source should pause. The caller has paused for
    /// `waited_ms` since its last call; a store whose writer is stuck ends the pause.
    fn is_congested(&self, _waited_ms: u64) -> bool {
        false
    }

    /// How often a small or slow disk has made the store drop pages that it should retain.
    fn truncations(&self) -> u64 {
        0
    }

    /// The history was compacted: no client can read the changes before `revision` any more.
    fn compact(&self, _revision: Revision) {}

    /// A list is under way at this revision, so the changes after it stay beyond the budget.
    #[doc(hidden)]
    fn keep_for_lists(&self, _oldest: Option<Revision>) {}

    /// Where older pages can be added. `None` if the store is empty, or has no room for them.
    #[doc(hidden)]
    fn older_end(&self) -> Option<OlderEnd> {
        None
    }

    /// Adds consecutive pages, newest first, at the older end, as far as there is room. They can be
    /// read once they are durable.
    #[doc(hidden)]
    fn prepend(&self, _pages: Vec<Page>) {}

    /// Returns the header of the page that contains `at`, and a part of its body. The caller must
    /// verify that part. `None` if the caller should read the whole page instead.
    #[doc(hidden)]
    fn find_part(&self, _at: EntryOffset, _part: Range<usize>) -> Option<(PageHeader, Bytes)> {
        None
    }

    /// Keeps a run of the index as long as any page before `end`. Returns the run's number, or
    /// `None` if this store keeps no runs.
    #[doc(hidden)]
    fn put_index(&self, _run: Bytes, _end: EntryOffset) -> Option<u64> {
        None
    }

    /// Returns a part of a run, which the caller must verify. `None` if it can't be read.
    #[doc(hidden)]
    fn read_index(&self, _number: u64, _part: Range<usize>) -> Option<Bytes> {
        None
    }

    /// A part of this run has failed its verification.
    #[doc(hidden)]
    fn on_corrupt_index(&self, _number: u64) {}

    /// Whether so many runs wait in memory to be written that the index shouldn't grow.
    #[doc(hidden)]
    fn is_index_backlogged(&self) -> bool {
        false
    }

    /// Whether that backlog will last, because the disk refuses writes.
    #[doc(hidden)]
    fn is_index_stuck(&self) -> bool {
        false
    }

    /// Forgets all runs.
    #[doc(hidden)]
    fn clear_index(&self) {}

    /// Forgets all pages.
    fn clear(&self);
    /// Where the oldest page begins.
    fn first(&self) -> Option<HistoryPosition>;
    /// Returns the page that contains `start`.
    fn find(&self, start: SeekTarget) -> Result<Page, HistoryReadError>;
    /// Retains the slots from `slot` on, even beyond the budget, because `archive` still lacks
    /// them.
    fn hold(&self, archive: u64, slot: Slot);
}

/// A learner's MVCC history.
#[derive(Clone, Debug)]
pub struct History {
    open: OpenPage,
    /// The newest closed pages, and their bytes.
    pages: VecDeque<IndexedPage>,
    bytes: u64,
    max_bytes: u64,
    page_bytes: usize,
    resume: ResumeState,
    /// The oldest revision at which a list is under way.
    listed: Option<Revision>,
    store: Option<Arc<dyn HistoryStore>>,
    holes: Holes,
    index: Index,
    /// The store's last answer to [`HistoryStore::is_congested`].
    is_congested: bool,
}

impl History {
    /// An empty history that begins at `current`, and uses about `max_bytes` of memory at most.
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
            listed: None,
            store: None,
            holes: Holes::default(),
            index: Index::default(),
            is_congested: false,
        }
    }

    /// Attaches a history store, whose pages end at the current position with the state `resume`.
    pub fn attach_store(&mut self, store: Arc<dyn HistoryStore>, resume: ResumeState) {
        (self.store, self.resume) = (Some(store), resume);
        self.max_bytes = self.max_bytes.min(RECENT_BYTES.get());
    }

    /// Begins the next slot, and takes its time from the header of `batch`.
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

    /// Closes the open page. After a restart from a checkpoint with the state hash `chain`, the
    /// history resumes here.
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
        while self.bytes > self.max_bytes && self.pages.len() > MIN_PAGES {
            let (oldest, current) = (self.pages[0].page.head, self.end_position());
            let is_under_way = (oldest.to.spot.0, oldest.to.revision) == (current.spot.0, current.revision);
            if is_under_way && self.bytes <= REVISION_BYTES.get() {
                break;
            }
            self.bytes -= oldest.bytes;
            self.pages.pop_front();
        }

        let stored = self.store.iter().filter_map(|store| store.first());
        self.index.trim(stored.fold(self.first_in_memory().spot, |first, stored| first.min(stored.spot)));
    }

    /// Whether further changes should wait for the history store. It takes
    /// [`History::poll_store`] to end that.
    #[inline]
    pub fn is_congested(&self) -> bool {
        self.is_congested
    }

    /// Asks the store whether it is congested, `waited_ms` after the last time.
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

    /// Records that a restore has ended at `revision`. The restore counts as one entry, which is
    /// not retained.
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

    /// Compacts the history: from now on only archives may read versions before `revision`.
    pub fn compact(&mut self, revision: Revision) {
        self.resume.compacted = self.resume.compacted.max(revision);
        self.store.iter().for_each(|store| store.compact(self.resume.compacted));
    }

    /// Sets the oldest revision at which a list is under way.
    #[doc(hidden)]
    pub fn keep_for_lists(&mut self, oldest: Option<Revision>) {
        if std::mem::replace(&mut self.listed, oldest) != oldest {
            self.store.iter().for_each(|store| store.keep_for_lists(oldest));
        }
    }

    /// Refuses to show the changes after a revision if some of them are compacted.
    fn check_not_compacted(&self, after: Revision) -> Result<(), HistoryReadError> {
        if after.next() < self.resume.compacted { Err(HistoryReadError::Forgotten) } else { Ok(()) }
    }

    fn check_no_pending_deletes(&self, keys: &KeyRange, after: Revision) -> Result<(), HistoryReadError> {
        if self.has_pending_deletes(keys, after) { Err(HistoryReadError::Failed) } else { Ok(()) }
    }

    /// The revision of the latest compaction. Older versions of keys must not be served.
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

    /// Where the stored pages end. The open page follows, or a hole and the pages behind it.
    fn stored_end(&self) -> HistoryPosition {
        self.pages.back().map_or(self.open.from, |last| last.page.head.to)
    }

    /// The page that contains `start`, which lies before [`History::stored_end`].
    fn stored_page(&self, start: SeekTarget) -> Result<Page, HistoryReadError> {
        if start.is_at_or_after(self.first_in_memory()) {
            let place = self.pages.partition_point(|it| start.is_at_or_after(it.page.head.to));
            return Ok(self.pages[place].page.clone());
        }
        self.store.as_ref().ok_or(HistoryReadError::Forgotten)?.find(start)
    }

    /// Reads the changes of some keys without those of the others.
    #[doc(hidden)]
    pub fn index(&self) -> IndexReader<'_> {
        IndexReader { history: self }
    }

    /// The entries in memory, if every change after `revision` is among them.
    pub(crate) fn entries_in_memory(
        &self,
        revision: Revision,
    ) -> Option<impl Iterator<Item = HistoryEntry<'_>>> {
        let is_whole = self.first_in_memory().revision <= revision && !self.holes.are_open();
        let closed = self.pages.iter().flat_map(|it| it.page.entries());
        let entries = closed.chain(Entries::new(self.open.from, &self.open.body));
        is_whole.then(|| entries.map(|(_, entry)| entry))
    }

    /// Every change after this revision is kept.
    fn retained_after(&self) -> Revision {
        let stored = self.store.iter().filter_map(|store| store.first());
        stored.fold(self.first_in_memory().revision, |oldest, position| oldest.min(position.revision))
    }

    /// The oldest revision at which the keys can be read.
    pub fn oldest_readable(&self) -> Revision {
        self.retained_after().max(self.resume.compacted)
    }

    /// The oldest revision after which every change can be watched. As in etcd, the changes at the
    /// compaction revision itself still can.
    pub fn watchable_after(&self) -> Revision {
        self.retained_after().max(Revision(self.resume.compacted.0.saturating_sub(1)))
    }

    /// Visits entries until the visitor breaks. A few may lie before `start`.
    fn read(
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
                self.store.as_ref().ok_or(HistoryReadError::Forgotten)?.find(start)?
            };
            let (from, offset) = mark.unwrap_or((page.head.from, 0));
            if Entries::new(from, &page.body[offset..]).try_for_each(&mut visit).is_break() {
                return Ok(());
            }
            start = SeekTarget::At(page.head.to.spot);
        }
        let OpenPage { from, body, slots, .. } = &self.open;
        let before = &slots[..slots.partition_point(|(position, _)| start.is_at_or_after(*position))];
        let (from, offset) = before.last().copied().unwrap_or((*from, 0));
        let _over = Entries::new(from, &body[offset..]).try_for_each(visit);
        Ok(())
    }

    /// Visits the changes after a revision, each with the time of its slot in microseconds. Stops
    /// between two revisions once `max_bytes` were read, or when the visitor breaks. Returns the
    /// revision up to which all changes were visited. Skips [pending
    /// deletes](History::has_pending_deletes).
    pub fn changes(
        &self,
        after: Revision,
        max_bytes: u64,
        visit: &mut dyn FnMut(u64, Change<'_>) -> ControlFlow<()>,
    ) -> Result<Revision, HistoryReadError> {
        self.check_not_compacted(after)?;
        self.changes_skipping(after, max_bytes, |_| false, &mut |at, change| visit(at.time_us, change))
    }

    /// Like [`History::changes`], but only for `keys`, and from the watch cursor `after`. Fails
    /// rather than skip pending deletes (D18). The visitor may narrow `keys`.
    pub fn changes_of(
        &self,
        keys: &mut KeyRange,
        after: WatchCursor,
        max_bytes: u64,
        visit: &mut dyn FnMut(u64, Change<'_>, &mut KeyRange) -> ControlFlow<()>,
    ) -> Result<Revision, HistoryReadError> {
        self.check_not_compacted(after.revision)?;
        self.check_no_pending_deletes(keys, after.revision)?;
        let (keys, known) = (RefCell::new(keys), Cell::new(after.more));
        let were_delivered = |revision, count| {
            let left = known.get().checked_sub(count).filter(|_| revision == after.revision.next());
            left.inspect(|left| known.set(*left)).is_some()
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

    /// A revision up to which `key` has not changed since `after`. It follows the key's versions
    /// backwards, which avoids scanning the changes of other keys. `modified` is the revision of
    /// the key's current record, if it has one.
    pub fn unchanged_until(&self, key: &[u8], mut modified: Option<Revision>, after: Revision) -> Revision {
        let mut unchanged = self.end_position().revision;
        for _ in 0..MAX_BACK_STEPS.get() {
            let Some(changed) = modified.take() else { break };
            if changed <= after {
                return unchanged;
            }
            // Each step reads a whole revision, which only pays off where the index has a gap.
            if self.index().covers(after) {
                break;
            }
            unchanged = Revision(changed.0 - 1);
            // An error can be ignored here: the caller's forward read meets it again.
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

    /// Builds a page for an archive, from `spot` on, which must not lie in the future. It omits the
    /// previous values of keys. A single entry above `max_bytes` gets a page of its own.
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
