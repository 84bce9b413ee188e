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
//!
//! A query that its client must repeat leaves a [`Retry`] instead. That keeps its revision in the
//! history too, but gives no right to read a compacted revision.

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

/// How far an unfinished query has got.
#[derive(Clone, Copy, Debug)]
struct Retry {
    /// The query's result is the same at this revision as at its own.
    unchanged_until: Revision,
    /// Whether the query was tried since the last tick.
    was_used: bool,
}

#[derive(Clone, Debug, Default)]
pub(super) struct ListCursors {
    /// The cursors, by their revision and the hash of the remaining key range.
    cursors: BTreeMap<(Revision, u128), Cursor>,
    /// The unfinished queries, by their revision and the hash of their key range and kind.
    retries: BTreeMap<(Revision, u128), Retry>,
}

fn retry_key(query: &RangeQuery, revision: Revision) -> (Revision, u128) {
    (revision, wire::hash_of(&(&query.keys, query.want)))
}

impl ListCursors {
    /// Returns whether a query continues a list, and marks its cursor as used. A query with a limit
    /// of 0 only keeps the cursor alive.
    pub(super) fn take(&mut self, query: &RangeQuery) -> bool {
        let Some(revision) = query.revision.filter(|_| !self.cursors.is_empty()) else { return false };
        let cursor = self.cursors.get_mut(&(revision, wire::hash_of(&query.keys)));
        cursor
            .map(|cursor| *cursor = Cursor { is_served: query.limit > 0, was_used: true, ..*cursor })
            .is_some()
    }

    /// The `changed_keys` that were passed to [`ListCursors::add`] with the page before this query.
    pub(super) fn changed_keys(&self, query: &RangeQuery) -> Option<u16> {
        self.cursors.get(&(query.revision?, wire::hash_of(&query.keys)))?.changed_keys
    }

    /// Adds a cursor after a page, if the list continues. Returns false if there are too many
    /// cursors.
    pub(super) fn add(&mut self, query: &RangeQuery, page: &RangePage, changed_keys: Option<u16>) -> bool {
        let Some(first) = page.next.clone().filter(|_| page.count < query.limit) else { return true };
        if self.cursors.len() >= MAX_CURSORS {
            self.cursors.retain(|_, cursor| !cursor.is_served);
            if self.cursors.len() >= MAX_CURSORS {
                return false;
            }
        }
        let rest = KeyRange { first, end: query.keys.end.clone() };
        self.cursors.insert(
            (page.revision, wire::hash_of(&rest)),
            Cursor { is_served: false, was_used: true, changed_keys },
        );
        true
    }

    /// Whether a list at this revision still has pages to fetch.
    pub(super) fn is_listing(&self, revision: Revision) -> bool {
        self.cursors.range((revision, 0)..=(revision, u128::MAX)).any(|(_, cursor)| !cursor.is_served)
    }

    /// Removes the query's [`Retry`]. Returns the revision from which to search the history.
    pub(super) fn take_retry(&mut self, query: &RangeQuery, revision: Revision) -> Revision {
        self.retries.remove(&retry_key(query, revision)).map_or(revision, |retry| retry.unchanged_until)
    }

    /// Records that the client will repeat a query at `revision`.
    pub(super) fn add_retry(&mut self, query: &RangeQuery, revision: Revision, unchanged_until: Revision) {
        if self.retries.len() < MAX_CURSORS {
            self.retries.insert(retry_key(query, revision), Retry { unchanged_until, was_used: true });
        }
    }

    /// Forgets the unfinished queries, because the history has started over.
    pub(super) fn clear_retries(&mut self) {
        self.retries.clear();
    }

    /// The oldest revision that has a cursor or an unfinished query.
    pub(super) fn oldest(&self) -> Option<Revision> {
        let firsts = self.cursors.keys().take(1).chain(self.retries.keys().take(1));
        firsts.map(|(revision, _)| *revision).min()
    }

    /// Drops the cursors that weren't used since the last tick.
    pub(super) fn on_tick(&mut self) {
        self.cursors.retain(|_, cursor| std::mem::take(&mut cursor.was_used));
        self.retries.retain(|_, retry| std::mem::take(&mut retry.was_used));
    }
}
