//! Checks the replies about many keys: I19 (lists) and I20 (watches).

use synod_protocol::Revision;
use synod_protocol::message::{KeyRange, KeyValue, QueryKind, RangeQuery, WatchCursor, WatchEvent};

use super::Ledger;
use crate::violation::{Check, check};

impl Ledger {
    /// The highest revision in any reply to a client.
    pub(crate) fn highest_replied(&self) -> Revision {
        self.highest_replied
    }

    /// A reply to a client has this revision. Every read that begins later must see it.
    pub(crate) fn record_reply(&mut self, revision: Revision) {
        self.highest_replied = self.highest_replied.max(revision);
    }

    /// I19: a list shows all keys of its range as they were at its revision. When it began, clients
    /// had seen revisions up to `since`.
    pub(crate) fn is_range(
        &self,
        asked: &RangeQuery,
        at: Revision,
        since: Revision,
        found: (u64, &[KeyValue]),
    ) -> Check {
        self.is_fresh("I19", at, since)?;
        let mut right = self.records.range(&asked.keys, asked.revision.unwrap_or(at));
        right.truncate(asked.limit as usize);
        let count = right.len() as u64;
        if asked.want == QueryKind::Count {
            right.clear();
        } else if asked.want == QueryKind::Keys {
            right.iter_mut().for_each(|found| found.record.value.clear());
        }
        check((count, &right[..]) == found, "I19", || {
            format!("a list of {asked:?} at revision {at} shows {found:?}, there was {right:?}")
        })
    }

    /// What was read at revision `at` includes what clients had seen before.
    pub(crate) fn is_fresh(&self, rule: &'static str, at: Revision, since: Revision) -> Check {
        check(since <= at && at <= self.records.revision(), rule, || {
            format!(
                "a client reads at revision {at}, had seen {since} before, and the last is {}",
                self.records.revision()
            )
        })
    }

    /// I20: a watch whose cursor is at `after` delivers each later change of its keys, up to
    /// `upto`.
    pub(crate) fn is_heard(
        &self,
        keys: &KeyRange,
        after: WatchCursor,
        upto: WatchCursor,
        events: &[WatchEvent],
    ) -> Check {
        // At the revision of a compaction, a learner that has applied it hides the previous record.
        let is_same = |made: &WatchEvent, heard: &WatchEvent| {
            made == heard
                || self.compactions.contains(&made.revision)
                    && *heard == WatchEvent { before: None, ..made.clone() }
        };
        let mut made = self.records.between(keys, after, upto);
        let are_same = events.iter().all(|heard| made.next().is_some_and(|made| is_same(made, heard)));
        check(after < upto && are_same && made.next().is_none(), "I20", || {
            let right: Vec<_> = self.records.between(keys, after, upto).collect();
            format!(
                "a watcher of {keys:?} hears of {events:?} between {after:?} and {upto:?}, there was {right:?}"
            )
        })
    }

    /// Whether a watch with this cursor has delivered every change.
    pub(crate) fn is_level(&self, keys: &KeyRange, after: WatchCursor) -> bool {
        let upto = WatchCursor { revision: self.records.revision(), more: 0 };
        self.records.between(keys, after, upto).next().is_none()
    }
}
