//! The history's index from key to changes. It lets watches, and range reads at older revisions,
//! skip the changes of other keys.
//!
//! The history is a sequence of pages, and the index is a size-tiered LSM tree over them. Each
//! finished page gets a [run], which lists the page's changes sorted by key. Small runs that are
//! adjacent in the history are merged. The oldest runs move to the history store on disk, which
//! keeps the memory bounded (rule I14).
//!
//! The index can always be rebuilt from the pages, so it may have *gaps*: pages without a run. Gaps
//! arise after a restart, when older pages are copied from another learner, and when a run can't be
//! read. They also arise when writes arrive faster than [`Pacer`] allows, or too many runs wait to
//! be written to disk. A learner fills the gaps in the background after it starts. A reader also
//! fills the gaps that it encounters, a limited amount per request, and all later readers benefit.

mod block;
mod changes;
mod cursor;
mod entry;
mod filter;
mod run;
mod seek_cache;
mod values;

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use synod_protocol::message::KeyRange;
use synod_protocol::metamorphic::Cap;
use synod_protocol::{Revision, Slot};

use super::holes::overlaps;
use super::{EntryOffset, History, HistoryReadError, HistoryStore, Page, PageHeader, SeekTarget};
pub(super) use cursor::{Cursor, MergingCursor};
pub(super) use entry::IndexedChange;
pub use entry::ValueLocation;
pub(super) use run::Run;
pub use values::ValueReader;

/// This many adjacent runs of the same tier are merged.
const FAN_IN: Cap<usize> = Cap::size(8, 2..=4);
/// A run of this many bytes is *full*. It isn't merged again, so that no merge takes long. Runs
/// should still be large, because each run stores a key once, and costs a reader one lookup.
const FULL_RUN_BYTES: Cap<u64> = Cap::size(2 << 20, 200..=3_000);
/// A run with this many changes is full too.
const FULL_RUN_CHANGES: Cap<u64> = Cap::size(64_000, 10..=200);
/// When the runs in memory exceed this many bytes, the oldest are moved to the history store.
const RESIDENT_BYTES: Cap<u64> = Cap::size(4 << 20, 0..=4_000);
/// A watch that starts within this many of the newest pages scans them, which is as quick as using
/// the index.
const RECENT_PAGES: Cap<usize> = Cap::size(32, 0..=32);
/// The cost of indexing or reporting one change, expressed as bytes read.
const CHANGE_COST_BYTES: u64 = 256;
/// The cost of moving one change in a merge, expressed as bytes read.
const MERGE_COST_BYTES: u64 = 48;
/// The fixed cost of one read from disk, expressed as bytes.
const READ_COST_BYTES: u64 = 4 << 10;
/// A request may always read this many bytes to fill a gap, even if its own limit is lower. Making
/// the client repeat the request would cost more.
const MIN_SLICE_BYTES: Cap<u64> = Cap::size(64 << 10, 0..=3_000);
/// Replaces `MIN_SLICE_BYTES` until the index has all changes of the first revision that the
/// request needs. A watch gets only completely indexed revisions, so a request that stops earlier
/// returns no events.
const REVISION_SLICE_BYTES: Cap<u64> = Cap::size(4 << 20, 0..=6_000);
/// The maximum number of changes per second that are indexed as they are written. Indexing at this
/// rate takes about 1 % of a core.
const EAGER_CHANGES_PER_S: u64 = 20_000;
/// The number of changes by which a burst may exceed that rate.
const EAGER_BURST_CHANGES: Cap<u64> = Cap::size(100_000, 0..=30);
/// If slots average more revisions than this, the cluster is taken to be saturated with small
/// writes, and indexing pauses. Small writes are so cheap that indexing would add much to their
/// cost. `EAGER_CHANGES_PER_S` alone isn't enough, because a slow machine may be saturated below
/// that rate.
const SATURATED_BATCH: u64 = 16;
/// Checksumming this many bytes of values costs as much as indexing one change.
const BYTES_PER_CHANGE: u64 = 4 << 10;

/// The index of one history. It is behind a mutex because readers, which have only a shared
/// reference, fill its gaps.
#[derive(Debug, Default)]
pub(super) struct Index(Mutex<IndexState>);

#[derive(Debug, Default)]
struct IndexState {
    /// The runs, which are disjoint and in the order of the history.
    runs: VecDeque<Arc<Run>>,
    /// The start positions of the runs in memory, in the order in which the runs were built.
    resident: VecDeque<EntryOffset>,
    resident_bytes: u64,
    pacer: Pacer,
    /// The pages from which values were read most recently.
    cached_pages: VecDeque<Page>,
}

/// A leaky bucket that limits how many changes are indexed as they are written, so that indexing
/// doesn't slow down writes.
#[derive(Debug, Default)]
struct Pacer {
    /// The level of the bucket, in changes. It drains at `EAGER_CHANGES_PER_S`.
    level: u64,
    time_us: u64,
    is_paused: bool,
}

impl Pacer {
    /// Decides whether to index this page now.
    fn admit(&mut self, page: &PageHeader) -> bool {
        let elapsed_us = page.to.time_us.saturating_sub(self.time_us);
        self.time_us = page.to.time_us;
        self.level = self.level.saturating_sub(elapsed_us.saturating_mul(EAGER_CHANGES_PER_S) / 1_000_000);

        let burst = EAGER_BURST_CHANGES.get();
        let revisions = page.to.revision.0.saturating_sub(page.from.revision.0);
        let slots = page.to.spot.0.0 - page.from.spot.0.0 + 1;
        if revisions > SATURATED_BATCH * slots.max(4) {
            self.level = burst + 1;
        }

        // Pause when the bucket overflows, but resume only when it is half empty. That leaves a few
        // long gaps instead of many short ones, which matters because runs can't be merged across a
        // gap.
        self.is_paused = self.level > if self.is_paused { burst / 2 } else { burst };
        if self.is_paused {
            self.charge(page, revisions);
            self.level = self.level.min(burst);
        }
        !self.is_paused
    }

    fn charge(&mut self, page: &PageHeader, changes: u64) {
        self.level += changes + page.bytes.min(2 * entry::MAX_CHECKED_BYTES.get()) / BYTES_PER_CHANGE;
    }
}

/// A copy of a history builds its own index.
impl Clone for Index {
    fn clone(&self) -> Index {
        Index::default()
    }
}

impl Index {
    fn lock(&self) -> MutexGuard<'_, IndexState> {
        self.0.lock()
    }

    /// Indexes the newest page while it is still in memory, unless that would slow down writes.
    pub(super) fn on_page(&self, page: &Page, store: &dyn HistoryStore) {
        let mut state = self.lock();
        if page.head.from.spot < page.head.to.spot
            && !store.is_index_backlogged()
            && state.pacer.admit(&page.head)
        {
            let added = state.add(SeekTarget::At(page.head.from.spot), page, Some(store));
            state.pacer.charge(&page.head, added.changes);
        }
    }

    /// Drops the runs that end at or before `first`.
    pub(super) fn trim(&self, first: EntryOffset) {
        let mut state = self.lock();
        while state.runs.front().is_some_and(|run| run.to.spot <= first) {
            state.remove(0);
        }
    }
}

impl IndexState {
    /// The index in `runs` of the first run that ends after `start`.
    fn place_of(&self, start: SeekTarget) -> usize {
        self.runs.partition_point(|run| start.is_at_or_after(run.to))
    }

    fn run_at(&self, start: SeekTarget) -> Option<&Arc<Run>> {
        self.runs.get(self.place_of(start)).filter(|run| start.is_at_or_after(run.from))
    }

    fn remove(&mut self, place: usize) -> Arc<Run> {
        let run = self.runs.remove(place).expect("the caller has found this run");
        if run.is_resident() {
            self.resident.retain(|from| *from != run.from.spot);
            self.resident_bytes -= run.bytes;
        }
        run
    }

    fn insert(&mut self, place: usize, run: Run) {
        if run.is_resident() {
            self.resident.push_back(run.from.spot);
            self.resident_bytes += run.bytes;
        }
        self.runs.insert(place, Arc::new(run));
    }

    /// Indexes the page that contains `start`, which must be in a gap of the index.
    fn add(&mut self, start: SeekTarget, page: &Page, store: Option<&dyn HistoryStore>) -> Added {
        // Index only the part of the page that is within the gap. A page that was copied from
        // another learner may overlap existing runs, because each learner has its own page
        // boundaries.
        let mut place = self.place_of(start);
        let PageHeader { from, to, .. } = page.head;
        let gap_from = place.checked_sub(1).map(|earlier| self.runs[earlier].to);
        let gap_to = self.runs.get(place).map(|later| later.from);
        let from = gap_from.filter(|gap| gap.spot > from.spot).unwrap_or(from);
        let to = gap_to.filter(|gap| gap.spot < to.spot).unwrap_or(to);

        let run = Run::of_page(page, from, to);
        let mut added = Added { changes: run.changes, merged_changes: 0 };
        self.insert(place, run);

        while let Some(places) = self.mergeable_around(place) {
            place = places.start;
            let merged = cursor::merge(&Vec::from_iter(places.map(|_| self.remove(place))));
            added.merged_changes += merged.changes;
            self.insert(place, merged);
        }

        // Move the oldest runs in memory to the store.
        while self.resident_bytes > RESIDENT_BYTES.get() {
            let oldest = self.place_of(SeekTarget::At(self.resident[0]));
            let Some(spilled) = store.and_then(|store| self.runs[oldest].spill(store)) else { break };
            self.remove(oldest);
            self.insert(oldest, spilled);
        }
        added
    }

    /// Looks for runs that should be merged with the run at `place`: `FAN_IN` runs of its tier, or
    /// enough runs of any tier to make a full run.
    fn mergeable_around(&self, place: usize) -> Option<Range<usize>> {
        let tier = self.runs[place].tier;
        let peers = self.adjacent(place, FAN_IN.get(), |run| run.tier <= tier);
        if peers.len() == FAN_IN.get() {
            return Some(peers);
        }

        let all = self.adjacent(place, usize::MAX, |_| true);
        (all.len() > 1 && self.are_enough(all.clone())).then_some(all)
    }

    /// Collects up to `max_runs` adjacent runs around `place` that may be merged, and that satisfy
    /// `is_wanted`. Stops early if they are enough for a full run.
    fn adjacent(&self, place: usize, max_runs: usize, is_wanted: impl Fn(&Run) -> bool) -> Range<usize> {
        let may_merge = |run: &Run| {
            let is_full = run.bytes >= FULL_RUN_BYTES.get() || run.changes >= FULL_RUN_CHANGES.get();
            run.is_resident() && !is_full && is_wanted(run)
        };
        let joins_next = |place: usize| {
            let run = &self.runs[place];
            let next = self.runs.get(place + 1).filter(|next| next.from.spot == run.to.spot);
            may_merge(run) && next.is_some_and(|next| may_merge(next))
        };

        let mut places = place..place + 1;
        while places.len() < max_runs && !self.are_enough(places.clone()) {
            if places.start > 0 && joins_next(places.start - 1) {
                places.start -= 1;
            } else if joins_next(places.end - 1) {
                places.end += 1;
            } else {
                break;
            }
        }
        places
    }

    /// Whether these runs are enough for a full run. They need more than `FULL_RUN_BYTES`, because
    /// a merge shrinks them. Without that margin, the result would be merged again with every page.
    fn are_enough(&self, places: Range<usize>) -> bool {
        let runs = || self.runs.range(places.clone());
        runs().map(|run| run.bytes).sum::<u64>() >= FULL_RUN_BYTES.get() / 2 * 3
            || runs().map(|run| run.changes).sum::<u64>() >= FULL_RUN_CHANGES.get()
    }
}

/// The work of indexing one page.
struct Added {
    changes: u64,
    /// The total number of changes in the merges that followed.
    merged_changes: u64,
}

/// Reads a history through its index.
#[derive(Clone, Copy, Debug)]
pub struct IndexReader<'a> {
    pub(super) history: &'a History,
}

/// The part of the index that one request can use.
pub(super) struct Coverage {
    /// The runs that may have changes of the wanted keys, oldest first.
    pub(super) runs: Vec<Arc<Run>>,
    /// If the index still has a gap, the last revision that is completely before the gap.
    pub(super) gap_after: Option<Revision>,
}

impl<'a> IndexReader<'a> {
    /// Whether the changes after the revision `after` are so few that a watch scans them instead of
    /// using the index.
    pub fn is_recent(self, after: Revision) -> bool {
        self.is_within_pages(after, RECENT_PAGES.get())
    }

    /// Whether a reader should use the index for the changes after a revision: they are too many to
    /// scan, and the index has no gap among them.
    pub fn covers(self, after: Revision) -> bool {
        if self.is_recent(after) {
            return false;
        }

        let state = self.history.index.lock();
        let mut start = SeekTarget::After(after);
        while let Some(run) = state.run_at(start) {
            start = SeekTarget::At(run.to.spot);
        }
        start.is_at_or_after(self.history.stored_end())
    }

    /// Returns a reader for the values to which the index refers.
    pub fn values(self) -> ValueReader<'a> {
        ValueReader::new(self.history)
    }

    /// Whether the changes after the revision `after` begin no earlier than the newest `count`
    /// pages in memory.
    pub(super) fn is_within_pages(self, after: Revision, count: usize) -> bool {
        let pages = &self.history.pages;
        let first = pages.get(pages.len().saturating_sub(count));
        first.map_or(self.history.stored_end(), |first| first.page.head.from).revision <= after
    }

    /// Finds the runs for the changes of `keys` after a revision. Reads about `max_bytes` to fill
    /// gaps between them.
    pub(super) fn cover(
        self,
        keys: &KeyRange,
        after: Revision,
        max_bytes: u64,
    ) -> Result<Coverage, HistoryReadError> {
        let history = self.history;
        let mut state = history.index.lock();

        let mut start = SeekTarget::After(after);
        let mut reached = after;
        let mut bytes = 0;
        let mut gap_after = None;
        while !start.is_at_or_after(history.stored_end()) {
            let min_bytes = if reached > after.next() { MIN_SLICE_BYTES } else { REVISION_SLICE_BYTES };
            if let Some(run) = state.run_at(start) {
                start = SeekTarget::At(run.to.spot);
                reached = run.to.revision;
            } else if let Some(span) = history.holes.span_at(start).filter(|span| !overlaps(&span.keys, keys))
            {
                start = SeekTarget::At(span.to);
            } else if bytes > max_bytes.max(min_bytes.get()) {
                // The revision `reached` may have more changes in the gap, so only the revision
                // before it is known to be complete.
                gap_after = Some(Revision(reached.0.saturating_sub(1)).max(after));
                break;
            } else {
                bytes += self.index_page(&mut state, start)?;
            }
        }

        let later = state.runs.range(state.place_of(SeekTarget::After(after))..);
        let before_gap = later.take_while(|run| gap_after.is_none_or(|last| run.from.revision <= last));
        let runs = before_gap.filter(|run| run.may_contain(keys)).cloned().collect();
        Ok(Coverage { runs, gap_after })
    }

    /// Indexes the page that contains `start`, which must be in a gap. Returns the cost in bytes.
    fn index_page(self, state: &mut IndexState, start: SeekTarget) -> Result<u64, HistoryReadError> {
        let store = self.history.store.as_deref();
        let is_on_disk = !start.is_at_or_after(self.history.first_in_memory());
        if is_on_disk && store.is_some_and(HistoryStore::is_index_backlogged) {
            return Err(HistoryReadError::Failed);
        }

        let page = self.history.stored_page(start)?;
        let added = state.add(start, &page, store);
        let cost_bytes = CHANGE_COST_BYTES * added.changes + MERGE_COST_BYTES * added.merged_changes;
        self.history.work.add(cost_bytes);
        Ok(page.head.bytes + cost_bytes)
    }

    /// Fills the gaps in the slots up to `last`, for about `max_bytes` of work. Returns whether no
    /// such gap is left. The newest gaps are filled first, because most readers need only those.
    /// Compacted changes are left out.
    pub fn fill_gaps(self, last: Slot, max_bytes: u64) -> Result<bool, HistoryReadError> {
        let history = self.history;
        let first = history.first_retained();
        let mut state = history.index.lock();

        let mut end = history.stored_end().spot.min((last.next(), 0));
        let mut bytes = 0;
        while end > first {
            let start = SeekTarget::just_before(end);
            match state.run_at(start) {
                Some(run) if run.from.revision < history.compacted() => break,
                Some(run) => end = run.from.spot,
                None if bytes > max_bytes => return Ok(false),
                None => bytes += self.index_page(&mut state, start)?,
            }
        }
        Ok(true)
    }

    /// Drops all runs on disk, after one of them couldn't be read. Later requests rebuild them.
    fn on_unreadable(self) -> HistoryReadError {
        self.history.index.lock().runs.retain(|run| run.is_resident());
        if let Some(store) = &self.history.store {
            store.clear_index();
        }
        HistoryReadError::Failed
    }
}

#[cfg(test)]
mod tests;
