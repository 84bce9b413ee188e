//! Uses the history's index to read the changes of a key range, for a watch that catches up (D18: a
//! watcher receives each change once and in order).
//!
//! The index consists of *runs*. Each run lists the changes of a stretch of the history, sorted by
//! key.

use std::ops::ControlFlow;

use bytes::Bytes;
use synod_protocol::Revision;
use synod_protocol::message::{KeyRange, WatchCursor};

use super::entry::{IndexedChange, IndexedRecord};
use super::{CHANGE_COST_BYTES, Coverage, Cursor, IndexReader, Run, ValueReader};
use crate::history::{Change, HistoryEntry, HistoryReadError, SeekTarget};
use crate::storage::RecordRef;

/// Receives each change with the time of its slot, in microseconds since 1970.
type Visitor<'a> = dyn FnMut(u64, Change<'_>) -> ControlFlow<()> + 'a;

impl IndexReader<'_> {
    /// Like [`History::changes_of`](crate::history::History::changes_of), but without reading the
    /// changes of other keys. The keys' previous values may be empty unless `wants_old_values` is
    /// set.
    ///
    /// A call may spend all of `max_bytes` on building missing parts of the index. It then returns
    /// `after.revision`, and the caller should call again.
    pub fn changes_of(
        self,
        keys: &KeyRange,
        after: WatchCursor,
        wants_old_values: bool,
        max_bytes: u64,
        visit: &mut Visitor<'_>,
    ) -> Result<Revision, HistoryReadError> {
        let history = self.history;

        // While the disk can't take more runs, for example because it is full, missing parts of the
        // index can't be built. Fall back to a scan, which still makes progress.
        let is_backlogged = history.store.as_ref().is_some_and(|store| store.is_index_backlogged());
        if self.is_recent(after.revision) || is_backlogged && !self.covers(after.revision) {
            return history.changes_of(&mut keys.clone(), after, max_bytes, &mut |time_us, change, _| {
                visit(time_us, change)
            });
        }
        if after.revision < history.watchable_after() {
            return Err(HistoryReadError::Forgotten);
        }
        history.check_no_pending_deletes(keys, after.revision)?;

        let Coverage { runs, gap_after } = self.cover(keys, after.revision, max_bytes)?;
        let mut catch_up = CatchUp {
            reader: self,
            values: self.values(),
            keys,
            after,
            wants_old_values,
            current: after.revision.next(),
            last: gap_after.unwrap_or(history.end_position().revision),
            bytes: 0,
            max_bytes,
        };
        for run in &runs {
            if catch_up.read_run(run, visit)?.is_break() {
                return Ok(catch_up.last);
            }
        }

        if gap_after.is_none() {
            catch_up.read_unstored(visit)?;
        }
        Ok(catch_up.last)
    }
}

/// The progress of one request.
struct CatchUp<'a> {
    reader: IndexReader<'a>,
    values: ValueReader<'a>,
    keys: &'a KeyRange,
    /// The client's cursor. `more` counts down as the changes that the client already has are
    /// skipped.
    after: WatchCursor,
    wants_old_values: bool,
    /// The revision that is being read. It is read to its end even if that exceeds `max_bytes`.
    current: Revision,
    /// The last revision of the result.
    last: Revision,
    /// The cost so far in bytes, excluding the reads of values.
    bytes: u64,
    max_bytes: u64,
}

impl CatchUp<'_> {
    /// Advances to `revision`. Breaks if the result ends before that revision, for example because
    /// `max_bytes` is used up.
    fn reach(&mut self, revision: Revision) -> ControlFlow<()> {
        if revision > self.current {
            self.current = revision;
            if self.bytes + self.values.read_bytes > self.max_bytes {
                self.end_before_current();
            }
        }
        if self.current > self.last { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    }

    fn end_before_current(&mut self) {
        self.last = self.last.min(Revision(self.current.0 - 1));
    }

    /// Returns whether the client already has the next `count` changes, which must all belong to
    /// `revision`. If so, counts them as skipped.
    fn skip_delivered(&mut self, revision: Revision, count: u64) -> bool {
        let are_delivered = revision == self.after.revision.next() && count <= self.after.more;
        if are_delivered {
            self.after.more -= count;
        }
        are_delivered
    }

    fn read_run(&mut self, run: &Run, visit: &mut Visitor<'_>) -> Result<ControlFlow<()>, HistoryReadError> {
        if self.reach(run.from.revision).is_break() {
            return Ok(ControlFlow::Break(()));
        }

        // One large delete may fill many runs, and takes many requests to deliver. So if the client
        // already has all changes of this run, skip the run without reading it.
        let is_uniform = run.from.revision == run.to.revision && run.is_within(self.keys);
        if is_uniform && self.skip_delivered(run.to.revision, run.changes) {
            return Ok(ControlFlow::Continue(()));
        }

        for (key, change) in self.changes_in(run)? {
            if self.reach(change.revision).is_break() {
                return Ok(ControlFlow::Break(()));
            }
            if !self.skip_delivered(change.revision, 1) && self.deliver(&key, &change, visit)?.is_break() {
                self.end_before_current();
                return Ok(ControlFlow::Break(()));
            }
        }
        Ok(ControlFlow::Continue(()))
    }

    /// The changes in a run that are within the watched keys and after the cursor's revision,
    /// oldest first.
    fn changes_in(&mut self, run: &Run) -> Result<Vec<(Bytes, IndexedChange)>, HistoryReadError> {
        let mut changes = Vec::new();
        let mut cursor = Cursor::new(self.reader, run, &self.keys.first)?;
        while let Some((key, entry)) = cursor.key_in(self.keys).zip(cursor.entry_in(self.keys)) {
            if entry.revision() > self.after.revision {
                changes.push((key, entry.decode()));
            }
            cursor.advance(|entry| entry.revision() > self.after.revision)?;
        }
        self.bytes += cursor.read_bytes;

        changes.sort_by_cached_key(|(_, change)| change.at);
        Ok(changes)
    }

    fn deliver(
        &mut self,
        key: &[u8],
        change: &IndexedChange,
        visit: &mut Visitor<'_>,
    ) -> Result<ControlFlow<()>, HistoryReadError> {
        let mut read = |record: Option<IndexedRecord>| {
            record.map_or(Ok(Bytes::new()), |record| self.values.read(record.value))
        };
        let new_value = read(change.after)?;
        let old_value = if self.wants_old_values { read(change.before)? } else { Bytes::new() };
        self.bytes += CHANGE_COST_BYTES;

        let before = change.before.map(|record| RecordRef { stamp: record.metadata, value: &old_value });
        let after = change.after.map(|record| RecordRef { stamp: record.metadata, value: &new_value });
        Ok(visit(
            change.time_us,
            Change { revision: change.revision, key, before, after, leases: change.leases },
        ))
    }

    /// Scans the newest pages, which have no runs yet. These are the page that is being written,
    /// and the pages that wait in memory until all keys of an earlier large delete are in the
    /// history.
    fn read_unstored(&mut self, visit: &mut Visitor<'_>) -> Result<(), HistoryReadError> {
        let history = self.reader.history;
        history.read(
            SeekTarget::At(history.stored_end().spot),
            |_| false,
            |(at, entry)| {
                let HistoryEntry::Change(change) = entry else { return ControlFlow::Continue(()) };
                self.reach(change.revision)?;

                let is_new = self.keys.contains(change.key) && !self.skip_delivered(change.revision, 1);
                if is_new && visit(at.time_us, change).is_break() {
                    self.end_before_current();
                    return ControlFlow::Break(());
                }
                ControlFlow::Continue(())
            },
        )
    }
}
