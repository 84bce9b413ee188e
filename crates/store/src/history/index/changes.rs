//! Uses the history's index to read the changes of a key range, for a watch that catches up (D18: a
//! watcher receives each change once and in order).
//!
//! The index consists of *runs*. Each run lists the changes of a stretch of the history, sorted by
//! key.

use std::ops::ControlFlow;

use bytes::Bytes;
use synod_protocol::Revision;
use synod_protocol::message::{KeyRange, WatchCursor};
use synod_protocol::metamorphic::Cap;

use super::entry::{IndexedChange, IndexedRecord};
use super::{CHANGE_COST_BYTES, Coverage, Cursor, IndexReader, Run, ValueReader};
use crate::history::{Change, EntryOffset, HistoryEntry, HistoryReadError, SeekTarget};
use crate::storage::RecordRef;

/// A run is sorted by key, but a watch needs its changes by time. To bound the memory for sorting
/// them, one pass over a run yields only about this many, which is enough for most replies.
const PASS_CHANGES: Cap<usize> = Cap::size(12_000, 1..=30);

/// This many changes are sampled to estimate whether a watch wants most of the history.
const SAMPLED_CHANGES: u64 = 64;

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
        if self.is_recent(after.revision)
            || is_backlogged && !self.covers(after.revision)
            || self.is_dense(keys, after)
        {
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

    /// Whether most of the next changes belong to `keys`. A scan is then cheaper than the index,
    /// which would have to sort them by key and back again. That is the usual case for a watcher of
    /// a busy prefix that has fallen behind.
    fn is_dense(self, keys: &KeyRange, after: WatchCursor) -> bool {
        // Only the index can skip the delivered part of a large revision quickly.
        if after.more > 0 {
            return false;
        }
        if let Some(run) = self.history.index.lock().run_at(SeekTarget::After(after.revision)) {
            return run.is_within(keys);
        }

        let mut sampled = 0;
        let mut wanted = 0;
        let scanned = self.history.changes(after.revision, u64::MAX, &mut |_, change| {
            sampled += 1;
            wanted += u64::from(keys.contains(change.key));
            if sampled < SAMPLED_CHANGES { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        });
        scanned.is_ok() && 2 * wanted > sampled
    }
}

/// The result of one pass over a run.
struct Pass {
    /// The earliest changes that were wanted, oldest first.
    changes: Vec<(Bytes, IndexedChange)>,
    /// The position at which the next pass must begin. `None` if no changes are left.
    rest: Option<EntryOffset>,
    cost_bytes: u64,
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

        let mut rest = self.skip_delivered_in(run)?;
        while let Some(from) = rest {
            let pass = self.pass(run, from)?;
            for (key, change) in &pass.changes {
                if self.reach(change.revision).is_break() {
                    return Ok(ControlFlow::Break(()));
                }
                if self.deliver(key, change, visit)?.is_break() {
                    self.end_before_current();
                    return Ok(ControlFlow::Break(()));
                }
            }

            // Count the pass only after its changes. Otherwise a pass over a large run could use up
            // `max_bytes`, and each request would repeat it for the sake of one revision.
            self.bytes += pass.cost_bytes;
            rest = pass.rest;
        }
        Ok(ControlFlow::Continue(()))
    }

    /// Skips the changes in a run that the client already has, if its cursor is in the middle of a
    /// revision. Returns the position at which to continue, or `None` if nothing is left.
    fn skip_delivered_in(&mut self, run: &Run) -> Result<Option<EntryOffset>, HistoryReadError> {
        let revision = self.after.revision.next();
        if self.after.more == 0 || run.from.revision > revision {
            return Ok(Some(run.from.spot));
        }

        let mut positions = Vec::new();
        let mut cursor = Cursor::new(Some(self.reader), run, self.keys)?;
        while !cursor.is_at_end() {
            let changes = cursor.changes().take_while(|change| change.revision <= revision);
            positions.extend(changes.filter(|change| change.revision == revision).map(|change| change.at));
            cursor.advance()?;
        }

        if self.skip_delivered(revision, positions.len() as u64) {
            let next = positions.iter().max().map_or(run.from.spot, |(slot, entry)| (*slot, entry + 1));
            return Ok((run.to.revision > revision).then_some(next));
        }
        let delivered = std::mem::take(&mut self.after.more) as usize;
        Ok(Some(*positions.select_nth_unstable(delivered).1))
    }

    /// Finds the earliest changes in a run that are within the watched keys, after the cursor's
    /// revision, and not before the position `from`.
    fn pass(&self, run: &Run, from: EntryOffset) -> Result<Pass, HistoryReadError> {
        let max_changes = PASS_CHANGES.get();
        let mut changes: Vec<(Bytes, IndexedChange)> = Vec::new();
        let mut rest: Option<EntryOffset> = None;
        let mut cursor = Cursor::new(Some(self.reader), run, self.keys)?;
        while !cursor.is_at_end() {
            let mut key = None;
            for change in cursor.changes().take_while(|change| rest.is_none_or(|rest| change.at < rest)) {
                if change.revision > self.after.revision && change.at >= from {
                    let key = key.get_or_insert_with(|| Bytes::copy_from_slice(cursor.key()));
                    changes.push((key.clone(), change));
                }
            }

            if changes.len() > max_changes + max_changes / 2 {
                let (_, (_, first_dropped), _) =
                    changes.select_nth_unstable_by_key(max_changes, |it| it.1.at);
                rest = Some(first_dropped.at);
                changes.truncate(max_changes);
            }
            cursor.advance()?;
        }

        changes.sort_by_cached_key(|(_, change)| change.at);
        let sorting_bytes = CHANGE_COST_BYTES * changes.len() as u64;
        self.reader.history.work.add(sorting_bytes);
        Ok(Pass { changes, rest, cost_bytes: cursor.cost_bytes })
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
