//! Lets a paginated list finish even if its revision is compacted between two pages.
//!
//! No new list may begin at a compacted revision (rule D9), so the learner must tell new lists from
//! continued ones. Each page except the last therefore leaves a *cursor*: the revision, and the
//! range of keys that remains. Only a query that matches a cursor exactly may read a compacted
//! revision.
//!
//! Cursors are small, so the learner can keep very many. If it reaches the limit, it evicts only
//! cursors whose page has been served. A timer also drops the cursors that weren't used between two
//! of its ticks. A cursor isn't tied to a connection, because a client may reconnect between two
//! pages.
//!
//! The first query of a new list may happen to match another list's cursor. The learner then serves
//! it, because only the client knows that its list is new. To let the client enforce D9, the
//! learner reports the compaction before each page of a compacted revision. The client rejects such
//! a page if it is the first of its list.

use std::collections::BTreeMap;

use synod_protocol::message::{KeyRange, RangePage, RangeQuery};
use synod_protocol::{Revision, wire};

/// The maximum number of cursors, which bounds their memory. Reaching it takes tens of thousands of
/// pages per second.
const MAX_CURSORS: usize = 1 << 18;

#[derive(Clone, Copy, Debug)]
struct Cursor {
    /// Whether the page that starts here was served. The cursor is kept anyway, because the client
    /// may request that page again.
    is_served: bool,
    /// Whether the cursor was created or used since the last tick.
    was_used: bool,
    /// How many keys of the previous page were changed after the list's revision, if that page was
    /// read from the history.
    changed_keys: Option<u16>,
}

/// The cursors, by their revision and the hash of the remaining key range.
#[derive(Clone, Debug, Default)]
pub(super) struct ListCursors(BTreeMap<(Revision, u128), Cursor>);

impl ListCursors {
    /// Returns whether a query continues a list, and marks its cursor as used. A query with a limit
    /// of 0 only keeps the cursor alive.
    pub(super) fn take(&mut self, query: &RangeQuery) -> bool {
        let Some(revision) = query.revision.filter(|_| !self.0.is_empty()) else { return false };
        let cursor = self.0.get_mut(&(revision, wire::hash_of(&query.keys)));
        cursor
            .map(|cursor| *cursor = Cursor { is_served: query.limit > 0, was_used: true, ..*cursor })
            .is_some()
    }

    /// The `changed_keys` that were passed to [`ListCursors::add`] with the page before this query.
    pub(super) fn changed_keys(&self, query: &RangeQuery) -> Option<u16> {
        self.0.get(&(query.revision?, wire::hash_of(&query.keys)))?.changed_keys
    }

    /// Adds a cursor after a page, if the list continues. Returns false if there are too many
    /// cursors.
    pub(super) fn add(&mut self, query: &RangeQuery, page: &RangePage, changed_keys: Option<u16>) -> bool {
        let Some(first) = page.next.clone().filter(|_| page.count < query.limit) else { return true };
        if self.0.len() >= MAX_CURSORS {
            self.0.retain(|_, cursor| !cursor.is_served);
            if self.0.len() >= MAX_CURSORS {
                return false;
            }
        }
        let rest = KeyRange { first, end: query.keys.end.clone() };
        self.0.insert(
            (page.revision, wire::hash_of(&rest)),
            Cursor { is_served: false, was_used: true, changed_keys },
        );
        true
    }

    /// Whether a list at this revision still has pages to fetch.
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
