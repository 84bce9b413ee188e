//! The places at which lists continue.
//!
//! A list that has begun may finish after a compaction, but no other list may begin (D9). So each
//! page that has a successor leaves a cursor, and only a query from exactly there sees a compacted
//! revision. A cursor is small and independent of any snapshot, so no list ever displaces
//! another's. It names no connection, since a client may reconnect between two pages.
//!
//! A new list may happen to begin at a cursor, and only its client can tell. So a report of the
//! compaction precedes each page of a compacted revision, and the client refuses a first one.

use std::collections::BTreeMap;

use synod_protocol::message::{KeyRange, RangePage, RangeQuery};
use synod_protocol::{Revision, wire};

/// The number of cursors at which further pages wait (I14). It takes tens of thousands of pages a
/// second to reach it.
const MAX_CURSORS: usize = 1 << 18;

#[derive(Clone, Copy, Debug)]
struct Cursor {
    /// Whether the page from here was served. A client may still ask for it again.
    is_served: bool,
    /// Whether it was made or used since the last tick.
    was_used: bool,
}

/// The cursors, by their revision and the hash of the keys that remain.
#[derive(Clone, Debug, Default)]
pub(super) struct ListCursors(BTreeMap<(Revision, u128), Cursor>);

impl ListCursors {
    /// Whether a query continues a list. One that asks for no keys only keeps its cursor alive.
    pub(super) fn take(&mut self, query: &RangeQuery) -> bool {
        let Some(revision) = query.revision.filter(|_| !self.0.is_empty()) else { return false };
        let cursor = self.0.get_mut(&(revision, wire::hash_of(&query.keys)));
        cursor.map(|cursor| *cursor = Cursor { is_served: query.limit > 0, was_used: true }).is_some()
    }

    /// Leaves a cursor behind a page that has a successor. Returns false if there is no space.
    pub(super) fn add(&mut self, query: &RangeQuery, page: &RangePage) -> bool {
        let Some(first) = page.next.clone().filter(|_| page.count < query.limit) else { return true };
        if self.0.len() >= MAX_CURSORS {
            self.0.retain(|_, cursor| !cursor.is_served);
            if self.0.len() >= MAX_CURSORS {
                return false;
            }
        }
        let rest = KeyRange { first, end: query.keys.end.clone() };
        self.0.insert((page.revision, wire::hash_of(&rest)), Cursor { is_served: false, was_used: true });
        true
    }

    /// Whether a list at this revision hasn't had its last page.
    pub(super) fn is_listing(&self, revision: Revision) -> bool {
        self.0.range((revision, 0)..=(revision, u128::MAX)).any(|(_, cursor)| !cursor.is_served)
    }

    /// The oldest revision that has a cursor.
    pub(super) fn oldest(&self) -> Option<Revision> {
        self.0.keys().next().map(|(revision, _)| *revision)
    }

    /// Drops the cursors that weren't used since the last tick.
    pub(super) fn on_tick(&mut self) {
        self.0.retain(|_, cursor| std::mem::take(&mut cursor.was_used));
    }
}
