//! Room in the past for removed keys that are [swept away](crate::Sweeping) later.
//!
//! Their entries come late, but stand in their slot, so all learners have the same past. The pages
//! behind a hole wait in memory. Readers of other keys go past the hole.

use std::collections::VecDeque;

use bytes::Bytes;
use synod_protocol::Revision;
use synod_protocol::cap::Cap;
use synod_protocol::message::Keys;

use super::page::OpenPage;
use super::{Page, Past, Point, Spot, Start};
use crate::witness::{Change, Entry};

/// Entries that a hole counts as, until their number is known.
const WIDTH: u64 = 1 << 40;
/// Pages in a stretch.
const STRETCH_PAGES: Cap<usize> = Cap::part(8, 1..=3);

#[derive(Clone, Debug, Default)]
pub(super) struct Holes {
    /// The oldest first. Only that one is being filled.
    open: VecDeque<Hole>,
    /// The pages behind the first hole, and their bytes.
    behind: VecDeque<Page>,
    behind_bytes: u64,
    /// In order. They are lost at a restart, which only costs time.
    stretches: VecDeque<Stretch>,
}

#[derive(Clone, Debug)]
struct Hole {
    keys: Keys,
    from: Point,
    filling: OpenPage,
    /// Where the last stretch begins, its first key, and its pages so far.
    stretch: (Spot, Bytes, usize),
}

/// Pages of a filled hole. One revision may have gigabytes, so readers skip what they don't need.
#[derive(Clone, Debug)]
pub(super) struct Stretch {
    pub(super) from: Spot,
    pub(super) to: Spot,
    pub(super) revision: Revision,
    /// All its keys are among these.
    pub(super) keys: Keys,
}

/// Whether two ranges have a key in common.
pub(super) fn meet(one: &Keys, other: &Keys) -> bool {
    let first = (&one.first).max(&other.first);
    one.contains(first) && other.contains(first)
}

impl Holes {
    pub(super) fn are_open(&self) -> bool {
        !self.open.is_empty()
    }

    /// Keeps a page until the holes before it are filled.
    pub(super) fn hold_back(&mut self, page: Page) {
        self.behind_bytes += page.head.bytes;
        self.behind.push_back(page);
    }

    /// If reading begins behind a hole: in which page, unless in the open one.
    pub(super) fn page_behind(&self, start: Start) -> Option<Option<&Page>> {
        let is_behind = start.is_behind(self.open.front()?.filling.from);
        is_behind.then(|| self.behind.get(self.behind.partition_point(|page| start.is_behind(page.head.to))))
    }

    pub(super) fn stretch_at(&self, start: Start) -> Option<&Stretch> {
        let Start::At(spot) = start else { return None };
        self.stretches.get(self.stretches.binary_search_by_key(&spot, |stretch| stretch.from).ok()?)
    }
}

impl Past {
    /// More keys of this range go at the revision of the last change. They are noted later.
    pub(crate) fn open_hole(&mut self, keys: Keys) {
        self.close_page(0);
        let (from, forgotten) = (self.present(), self.kept_after());
        self.holes.stretches.retain(|stretch| stretch.revision > forgotten);
        let stretch = (from.spot, keys.first.clone(), 0);
        self.holes.open.push_back(Hole { keys, from, filling: OpenPage::new(from), stretch });
        self.open = OpenPage::new(Point { spot: (from.spot.0, from.spot.1 + WIDTH), ..from });
    }

    /// Notes the next key of the oldest hole.
    pub(crate) fn fill_hole(&mut self, change: Change<'_>) {
        let hole = self.holes.open.front_mut().expect("each sweep has a hole");
        hole.filling.push(Entry::Change(change));
        if hole.filling.body.len() < self.page_bytes {
            return;
        }
        let page = hole.filling.close(self.bookmark);
        hole.filling.body.reserve(self.page_bytes + self.page_bytes / 8);
        hole.stretch.2 += 1;
        if hole.stretch.2 == STRETCH_PAGES.get() {
            let (to, end) = (page.head.to.spot, Bytes::from([change.key, &[0]].concat()));
            let (from, first, _) = std::mem::replace(&mut hole.stretch, (to, end.clone(), 0));
            self.holes.stretches.push_back(Stretch {
                from,
                to,
                revision: change.revision,
                keys: Keys::range(first, end),
            });
        }
        self.keep(page);
    }

    /// The oldest hole is filled.
    pub(crate) fn close_hole(&mut self) {
        self.close_page(0);
        let Hole { from, mut filling, .. } = self.holes.open.pop_front().expect("each sweep has a hole");
        let unused = WIDTH - (filling.to.spot.1 - from.spot.1);
        let pages =
            self.holes.behind.iter_mut().flat_map(|it| [&mut it.head.from.spot, &mut it.head.to.spot]);
        let holes = self.holes.open.iter_mut().flat_map(|it| {
            [&mut it.from.spot, &mut it.filling.from.spot, &mut it.filling.to.spot, &mut it.stretch.0]
        });
        let later = pages.chain(holes).chain([&mut self.open.from.spot, &mut self.open.to.spot]);
        later.filter(|spot| spot.0 == from.spot.0).for_each(|spot| spot.1 -= unused);
        self.keep(filling.close(self.bookmark));
        let next = self.holes.open.front().map_or(self.present(), |hole| hole.from).spot;
        while self.holes.behind.front().is_some_and(|page| page.head.to.spot <= next)
            && let Some(page) = self.holes.behind.pop_front()
        {
            self.holes.behind_bytes -= page.head.bytes;
            self.keep(page);
        }
    }

    /// Whether changes of these keys after a revision aren't noted yet.
    pub fn lacks(&self, keys: &Keys, after: Revision) -> bool {
        self.holes.open.iter().any(|hole| hole.from.revision > after && meet(&hole.keys, keys))
    }

    /// Bytes of later changes that wait in memory until holes are filled.
    #[inline]
    pub fn held_back_bytes(&self) -> u64 {
        self.holes.behind_bytes
    }

    /// Whether pages come faster than the shelf writes them.
    pub fn is_ahead_of_shelf(&self) -> bool {
        self.shelf.iter().any(|shelf| shelf.is_behind())
    }
}
