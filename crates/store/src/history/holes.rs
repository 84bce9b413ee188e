//! Holes: places in the history that are reserved for the deletes of the keys under a [range
//! tombstone](crate::RangeDeleteStorage).
//!
//! A large delete only hides its keys under a tombstone. Tombstone collection finds the individual
//! keys later, at a different time on each learner. Their entries must still appear in the slot of
//! the delete command, so that all learners have the same history (I23: an archive holds a single
//! history). So the command opens a hole, and the collection fills it.
//!
//! The pages after a hole are *deferred*: they wait in memory until the hole is filled. Meanwhile,
//! readers of other keys skip the hole.

use std::collections::VecDeque;

use bytes::Bytes;
use synod_protocol::Revision;
use synod_protocol::message::KeyRange;
use synod_protocol::metamorphic::Cap;

use super::entry::{Change, HistoryEntry};
use super::page::OpenPage;
use super::{EntryOffset, History, HistoryPosition, Page, SeekTarget};

/// The number of entry indexes that a hole reserves in its slot. The number of deleted keys isn't
/// known when the hole opens, so this is more than any delete needs.
const PLACEHOLDER_ENTRIES: u64 = 1 << 40;
/// The number of pages in a [`KeySpan`].
const SPAN_PAGES: Cap<usize> = Cap::size(8, 1..=3);

#[derive(Clone, Debug, Default)]
pub(super) struct Holes {
    /// The open holes, oldest first. Only the oldest is being filled.
    open: VecDeque<Hole>,
    /// The closed pages after the first hole. `deferred_bytes` is their total size.
    deferred: VecDeque<Page>,
    deferred_bytes: u64,
    /// The spans of filled holes, in order. Spans aren't saved to disk. After a restart, readers
    /// therefore can't skip the pages of earlier holes, which is slower but still correct.
    spans: VecDeque<KeySpan>,
}

#[derive(Clone, Debug)]
struct Hole {
    keys: KeyRange,
    from: HistoryPosition,
    filling: OpenPage,
    /// The span that is being filled: its start, its first key, and its number of pages so far.
    span: (EntryOffset, Bytes, usize),
}

/// A few consecutive pages of a filled hole, with the range of their keys. The deletes of one
/// revision may take gigabytes, so a reader uses the ranges to skip the pages that it doesn't need.
#[derive(Clone, Debug)]
pub(super) struct KeySpan {
    pub(super) from: EntryOffset,
    pub(super) to: EntryOffset,
    pub(super) revision: Revision,
    /// A range that contains all keys of these pages.
    pub(super) keys: KeyRange,
}

/// Whether two ranges have a key in common.
pub(super) fn overlaps(one: &KeyRange, other: &KeyRange) -> bool {
    let first = (&one.first).max(&other.first);
    one.contains(first) && other.contains(first)
}

impl Holes {
    pub(super) fn are_open(&self) -> bool {
        !self.open.is_empty()
    }

    /// Keeps a page until the holes before it are filled.
    pub(super) fn defer(&mut self, page: Page) {
        self.deferred_bytes += page.head.bytes;
        self.deferred.push_back(page);
    }

    /// Finds the deferred page that contains `start`. Returns:
    ///
    /// - `None` if there is no hole, or if `start` comes before the page that is being filled in
    ///   the first hole;
    /// - `Some(None)` if `start` comes after all deferred pages, in the history's open page.
    pub(super) fn deferred_page(&self, start: SeekTarget) -> Option<Option<&Page>> {
        let is_deferred = start.is_at_or_after(self.open.front()?.filling.from);
        is_deferred.then(|| {
            self.deferred.get(self.deferred.partition_point(|page| start.is_at_or_after(page.head.to)))
        })
    }

    pub(super) fn span_at(&self, start: SeekTarget) -> Option<&KeySpan> {
        let SeekTarget::At(spot) = start else { return None };
        self.spans.get(self.spans.binary_search_by_key(&spot, |span| span.from).ok()?)
    }
}

impl History {
    /// Reserves a hole at the end of the history, for deletes within `keys`. The deletes will have
    /// the same revision as the last appended change.
    pub(crate) fn open_hole(&mut self, keys: KeyRange) {
        self.close_page(0);
        let (from, forgotten) = (self.end_position(), self.retained_after());
        self.holes.spans.retain(|span| span.revision > forgotten);

        let span = (from.spot, keys.first.clone(), 0);
        self.holes.open.push_back(Hole { keys, from, filling: OpenPage::new(from), span });
        self.open =
            OpenPage::new(HistoryPosition { spot: (from.spot.0, from.spot.1 + PLACEHOLDER_ENTRIES), ..from });
    }

    /// Appends the next deleted key to the oldest hole.
    pub(crate) fn fill_hole(&mut self, change: Change<'_>) {
        let hole = self.holes.open.front_mut().expect("each range tombstone has a hole");
        hole.filling.push(HistoryEntry::Change(change));
        if hole.filling.body.len() < self.page_bytes {
            return;
        }

        let page = hole.filling.close(self.resume);
        hole.filling.body.reserve(self.page_bytes + self.page_bytes / 8);
        hole.span.2 += 1;
        if hole.span.2 == SPAN_PAGES.get() {
            let (to, end) = (page.head.to.spot, Bytes::from([change.key, &[0]].concat()));
            let (from, first, _) = std::mem::replace(&mut hole.span, (to, end.clone(), 0));
            self.holes.spans.push_back(KeySpan {
                from,
                to,
                revision: change.revision,
                keys: KeyRange::range(first, end),
            });
        }
        self.store_page(page);
    }

    /// Closes the oldest hole, renumbers the later entries of its slot, and stores the deferred
    /// pages up to the next hole.
    pub(crate) fn close_hole(&mut self) {
        self.close_page(0);
        let Hole { from, mut filling, .. } =
            self.holes.open.pop_front().expect("each range tombstone has a hole");

        // The later entries of the hole's slot were numbered as if the hole had
        // `PLACEHOLDER_ENTRIES` entries. Subtract the number that it didn't use.
        let unused = PLACEHOLDER_ENTRIES - (filling.to.spot.1 - from.spot.1);
        let pages =
            self.holes.deferred.iter_mut().flat_map(|it| [&mut it.head.from.spot, &mut it.head.to.spot]);
        let holes = self.holes.open.iter_mut().flat_map(|it| {
            [&mut it.from.spot, &mut it.filling.from.spot, &mut it.filling.to.spot, &mut it.span.0]
        });
        let later = pages.chain(holes).chain([&mut self.open.from.spot, &mut self.open.to.spot]);
        later.filter(|spot| spot.0 == from.spot.0).for_each(|spot| spot.1 -= unused);

        self.store_page(filling.close(self.resume));
        let next = self.holes.open.front().map_or(self.end_position(), |hole| hole.from).spot;
        while self.holes.deferred.front().is_some_and(|page| page.head.to.spot <= next)
            && let Some(page) = self.holes.deferred.pop_front()
        {
            self.holes.deferred_bytes -= page.head.bytes;
            self.store_page(page);
        }
    }

    /// Whether an unfilled hole may hide deletes of `keys` that are later than the revision
    /// `after`.
    pub fn has_pending_deletes(&self, keys: &KeyRange, after: Revision) -> bool {
        self.holes.open.iter().any(|hole| hole.from.revision > after && overlaps(&hole.keys, keys))
    }

    /// How far the oldest hole has been filled. `None` if no deletes are pending.
    pub fn hole_progress(&self) -> Option<EntryOffset> {
        self.holes.open.front().map(|hole| hole.filling.to.spot)
    }

    /// The bytes of later changes that wait in memory until the holes before them are filled.
    #[inline]
    pub fn deferred_bytes(&self) -> u64 {
        self.holes.deferred_bytes
    }

    /// Whether pages arrive faster than the history store writes them.
    pub fn is_store_backlogged(&self) -> bool {
        self.store.iter().any(|store| store.is_behind())
    }
}
