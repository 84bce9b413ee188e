//! Reads keys as they were at an older revision (D14: a list shows all keys as they were at one
//! moment). If a key has changed since that revision, its first later change holds the record that
//! the key had then. This module finds those old records, and the caller substitutes them for the
//! current ones.
//!
//! The history's index consists of *runs*, each of which lists the changes of a stretch of the
//! history by key. The runs are merged as in an LSM tree, except that each key's oldest change
//! wins. A request does bounded work and leaves no state behind: the client continues by
//! pagination. Values are read separately, once the caller knows which of them fit into its reply.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use synod_protocol::Revision;
use synod_protocol::command::Record;
use synod_protocol::message::{KeyRange, QueryKind};
use synod_protocol::metamorphic::Cap;

use super::index::{Coverage, Cursor, IndexReader, IndexedChange, MergingCursor, Run, ValueLocation};
use super::{History, HistoryEntry, HistoryReadError, SeekTarget};

/// The maximum number of keys in one result.
const MAX_PAGE_KEYS: Cap<usize> = Cap::size(2_000, 1..=4);
/// The cost of one key in a result, expressed as bytes read.
const RECORD_COST_BYTES: u64 = 256;
/// If the changes since a revision fill at most this many pages, those pages are scanned without
/// the index.
const SCANNED_PAGES: Cap<usize> = Cap::size(2, 0..=3);

/// The parameters of a read at an older revision.
#[derive(Clone, Copy, Debug)]
pub struct UndoRequest<'a> {
    /// The keys to read.
    pub keys: &'a KeyRange,
    /// The revision at which to read. A compacted revision isn't refused here, because a paginated
    /// list that began before the compaction may continue. The caller must refuse other reads of a
    /// compacted revision (rule D9).
    pub revision: Revision,
    /// The kind of query. For a count, changes that only overwrite a key are ignored, and the
    /// result shows only whether each key existed.
    pub want: QueryKind,
    /// The result may end once it has this many keys that existed at the revision.
    pub limit: u64,
    /// The result may also end once it has this many keys, whether or not they existed.
    pub max_keys: usize,
    /// The approximate limit on the bytes read.
    pub max_bytes: u64,
}

/// A record as it was at an older revision.
#[derive(Clone, Debug)]
pub struct OldRecord {
    /// The record. Its value is empty if `location` is set.
    pub record: Record,
    /// The location of the value in the history, if the value hasn't been read yet.
    pub location: Option<ValueLocation>,
}

/// Like [`UndoRecords`], before the values are read.
#[derive(Clone, Debug, Default)]
pub struct ChangedKeys {
    /// See [`UndoRecords::records`].
    pub records: BTreeMap<Bytes, Option<OldRecord>>,
    /// See [`UndoRecords::next`].
    pub next: Option<Bytes>,
}

impl IndexReader<'_> {
    /// Finds the keys in a range that have changed since a revision. Returns the lowest of those
    /// keys, up to the request's limits, with their old records. Returns `None` if this call has
    /// spent its budget on building missing parts of the index. The caller should then call again.
    pub fn undo(self, mut request: UndoRequest<'_>) -> Result<Option<ChangedKeys>, HistoryReadError> {
        self.undo_within(&mut request, u64::MAX)
    }

    /// Like [`IndexReader::undo`], but also returns `None` if the search for a single key has used
    /// up the budget. Advances `request.revision` past the part of the history that doesn't affect
    /// the result. The next call must continue from there.
    pub fn undo_resumable(
        self,
        request: &mut UndoRequest<'_>,
    ) -> Result<Option<ChangedKeys>, HistoryReadError> {
        let max_search_bytes = request.max_bytes;
        self.undo_within(request, max_search_bytes)
    }

    fn undo_within(
        self,
        remaining: &mut UndoRequest<'_>,
        max_search_bytes: u64,
    ) -> Result<Option<ChangedKeys>, HistoryReadError> {
        let request @ UndoRequest { keys, revision, max_bytes, .. } = *remaining;
        let history = self.history;
        if revision < history.retained_after() {
            return Err(HistoryReadError::Forgotten);
        }
        if revision >= history.end_position().revision || keys.is_empty() {
            return Ok(Some(ChangedKeys::default()));
        }
        history.check_no_pending_deletes(keys, revision)?;

        // On a full disk, missing parts of the index can't be built, so scan instead. That is
        // affordable because a full disk also keeps the history short.
        let is_stuck = history.store.as_ref().is_some_and(|store| store.is_index_stuck());
        if self.is_within_pages(revision, SCANNED_PAGES.get()) || is_stuck && !self.covers(revision) {
            return self.undo_scanned(request, SeekTarget::After(revision), ChangedKeys::default()).map(Some);
        }

        let Coverage { mut runs, gap_after } = self.cover(keys, revision, max_bytes)?;
        runs.retain(|run| request.want != QueryKind::Count || !run.has_only_updates);

        // For a single key, only its first change matters. So search the runs oldest first, and
        // return at the first hit, even if later parts of the index are missing.
        if keys.single().is_some() {
            let work_before = history.work.total_bytes();
            for run in std::mem::take(&mut runs) {
                if remaining.revision > revision
                    && history.work.total_bytes() - work_before > max_search_bytes
                {
                    return Ok(None);
                }

                let last_complete = run.last_complete_revision();
                let changed = self.undo_indexed(request, &[run])?;
                if !changed.records.is_empty() {
                    return Ok(Some(changed));
                }
                remaining.revision = revision.max(last_complete);
            }
        }
        if gap_after.is_some() {
            return Ok(None);
        }

        let changed = self.undo_indexed(request, &runs)?;
        self.undo_scanned(request, SeekTarget::At(history.stored_end().spot), changed).map(Some)
    }

    fn undo_indexed(
        self,
        request: UndoRequest<'_>,
        runs: &[Arc<Run>],
    ) -> Result<ChangedKeys, HistoryReadError> {
        let UndoRequest { keys, revision, want, limit, max_keys, max_bytes } = request;
        let max_keys = max_keys.min(MAX_PAGE_KEYS.get());
        let is_wanted = |change: &IndexedChange| {
            change.revision > revision && (want != QueryKind::Count || !change.is_update())
        };

        let mut merging = MergingCursor::new(Some(self), runs, keys)?;
        let mut records: Vec<(Bytes, Option<OldRecord>)> = Vec::new();
        let mut existing = 0;
        let mut bytes = 0;
        let mut next = None;
        let mut key = Vec::new();
        while let Some(cursor) = merging.current() {
            key.clear();
            key.extend_from_slice(cursor.key());
            if records.last().is_some_and(|(last, _)| *last == key) {
                bytes += merging.step(|cursor| cursor.skip_key(&key))?;
            } else {
                let first = cursor.changes().find(is_wanted);
                if let Some(change) = first {
                    existing += u64::from(change.before.is_some());
                    records.push((Bytes::copy_from_slice(&key), record_before(&change)));
                }
                bytes += merging.step(Cursor::advance)?;
            }

            let is_full = existing >= limit || records.len() >= max_keys || bytes > max_bytes;
            if is_full && let Some(later) = merging.current().filter(|later| later.key() != key) {
                next = Some(Bytes::copy_from_slice(later.key()));
                break;
            }
        }

        self.history.work.add(records.len() as u64 * RECORD_COST_BYTES);
        Ok(ChangedKeys { records: records.into_iter().collect(), next })
    }

    /// Scans the history from `start` on, without the index, and adds the changed keys that aren't
    /// in the result yet.
    fn undo_scanned(
        self,
        UndoRequest { keys, revision, want, max_bytes, .. }: UndoRequest<'_>,
        start: SeekTarget,
        ChangedKeys { mut records, mut next }: ChangedKeys,
    ) -> Result<ChangedKeys, HistoryReadError> {
        let mut bytes = 0;
        self.history.read(
            start,
            |_| false,
            |(_, entry)| {
                let HistoryEntry::Change(change) = entry else { return ControlFlow::Continue(()) };
                let is_covered =
                    keys.contains(change.key) && next.as_ref().is_none_or(|next| change.key < &next[..]);
                let is_update = change.before.is_some() && change.after.is_some();
                let is_wanted = change.revision > revision && (want != QueryKind::Count || !is_update);
                if !is_covered || !is_wanted || records.contains_key(change.key) {
                    return ControlFlow::Continue(());
                }

                bytes += change.before.map_or(0, |record| record.value.len() as u64);
                let record = change.record_before().map(|record| OldRecord { record, location: None });
                records.insert(Bytes::copy_from_slice(change.key), record);

                // Drop the highest keys to keep the result's memory bounded (rule I14). This scan
                // may cover many megabytes: the pages after a large delete aren't indexed until all
                // its deleted keys are in the history.
                while (records.len() > MAX_PAGE_KEYS.get() || bytes > max_bytes && records.len() > 1)
                    && let Some((key, dropped)) = records.pop_last()
                {
                    bytes -= dropped.map_or(0, |old| old.record.value.len() as u64);
                    next = Some(key);
                }
                ControlFlow::Continue(())
            },
        )?;
        Ok(ChangedKeys { records, next })
    }
}

fn record_before(change: &IndexedChange) -> Option<OldRecord> {
    change.before.map(|before| OldRecord {
        record: Record { stamp: before.metadata, value: Bytes::new(), lease: change.leases[0] },
        location: Some(before.value),
    })
}

/// The keys that have changed since a revision, with their records at that revision.
#[derive(Clone, Debug, Default)]
pub struct UndoRecords {
    /// The records at that revision. `None` for a key that didn't exist then.
    pub records: BTreeMap<Bytes, Option<Record>>,
    /// The first key that this result doesn't cover. `None` if it covers the whole range.
    pub next: Option<Bytes>,
}

/// Reads keys as they were at an older revision, with a limited amount of work per call.
#[derive(Clone, Debug, Default)]
pub struct UndoScans {
    _private: (),
}

impl UndoScans {
    /// Finds the keys in a range that have changed since `revision`. Returns the lowest of those
    /// keys with their old records, and reads about `slice_bytes` for that. Returns `None` if more
    /// must be read before there is a result. The caller should then call again.
    pub fn undo(
        &mut self,
        history: &History,
        keys: &KeyRange,
        revision: Revision,
        slice_bytes: u64,
    ) -> Result<Option<UndoRecords>, HistoryReadError> {
        read_records(history, keys, revision, QueryKind::Records, slice_bytes)
    }

    /// Like [`UndoScans::undo`], but the values in the records may be empty. Counts and lists of
    /// keys don't need values.
    #[cfg(test)]
    fn undo_keys(
        &mut self,
        history: &History,
        keys: &KeyRange,
        revision: Revision,
        slice_bytes: u64,
    ) -> Result<Option<UndoRecords>, HistoryReadError> {
        read_records(history, keys, revision, QueryKind::Keys, slice_bytes)
    }
}

fn read_records(
    history: &History,
    keys: &KeyRange,
    revision: Revision,
    want: QueryKind,
    max_bytes: u64,
) -> Result<Option<UndoRecords>, HistoryReadError> {
    if revision < history.oldest_readable() {
        return Err(HistoryReadError::Forgotten);
    }
    let request = UndoRequest { keys, revision, want, limit: u64::MAX, max_keys: usize::MAX, max_bytes };
    let Some(changed) = history.index().undo(request)? else { return Ok(None) };

    let mut undone = UndoRecords { records: BTreeMap::new(), next: changed.next };
    let mut values = history.index().values();
    let mut bytes = 0;
    for (key, mut old) in changed.records {
        let key = Bytes::copy_from_slice(&key);
        if bytes > max_bytes {
            undone.next = Some(key);
            break;
        }
        if want == QueryKind::Records
            && let Some(OldRecord { record, location: Some(location) }) = &mut old
        {
            record.value = Bytes::copy_from_slice(&values.read(*location)?);
            bytes += location.bytes as u64;
        }
        undone.records.insert(key, old.map(|old| old.record));
    }
    Ok(Some(undone))
}

#[cfg(test)]
mod tests {
    use synod_protocol::Slot;
    use synod_protocol::command::KeyMetadata;

    use super::*;
    use crate::history::{HistoryEntry, HistoryPosition};
    use crate::{Change, RecordRef};

    #[test]
    fn d14_one_scan_serves_all_pages_of_a_list_of_large_values() {
        const KEYS: u32 = 400;
        const SLICE_BYTES: u64 = 100_000;
        let mut history = History::new(HistoryPosition::after_slot(Slot::ZERO, Revision::ZERO), 1 << 30);
        let value = |key: u32, round: u32| [key, round].map(u32::to_be_bytes).concat().repeat(500);
        for (revision, number) in (1..).map(Revision).zip(0..2 * KEYS) {
            let (key, round) = (number * 7 % KEYS, number / KEYS);
            let stamp = KeyMetadata { created: Revision::ZERO, modified: Revision::ZERO, version: 1 };
            history.append(HistoryEntry::Change(Change {
                revision,
                key: &key.to_be_bytes(),
                before: Some(RecordRef { stamp, value: &value(key, round) }),
                after: None,
                leases: [None; 2],
            }));
            if number % 3 == 0 {
                history.end_slot();
            }
        }
        let (mut scans, mut keys, mut values, mut slices) =
            (UndoScans::default(), Some(KeyRange::all()), Vec::new(), 0);
        while let Some(rest) = &keys {
            let Some(page) = scans.undo(&history, rest, Revision::ZERO, SLICE_BYTES).unwrap() else {
                slices += 1;
                continue;
            };
            values.extend(page.records.into_values().map(|record| record.unwrap().value));
            keys = page.next.map(|first| KeyRange { first, end: None });
        }
        assert!(values.into_iter().eq((0..KEYS).map(|key| value(key, 0))), "D14: the values at the revision");
        assert!(slices < 40, "a history of 33 slices was read in {slices}");
        let all = scans.undo_keys(&history, &KeyRange::all(), Revision::ZERO, SLICE_BYTES).unwrap().unwrap();
        assert_eq!((all.records.len(), all.next), (KEYS as usize, None));
    }

    #[test]
    fn d14_keys_that_new_changes_push_out_of_a_scan_are_searched_again() {
        let (mut history, mut undo_scans) = (
            History::new(HistoryPosition::after_slot(Slot::ZERO, Revision::ZERO), 1 << 20),
            UndoScans::default(),
        );
        for (revision, key) in (1..).map(Revision).zip([b"z", b"b", b"a"]) {
            history.append(HistoryEntry::Change(Change {
                revision,
                key,
                before: None,
                after: None,
                leases: [None; 2],
            }));
            let keys = if revision.0 < 3 { KeyRange::all() } else { KeyRange::prefix("z") };
            let slice_bytes = if revision.0 < 3 { 1_000 } else { 200 };
            let undone =
                (0..9).find_map(|_| undo_scans.undo(&history, &keys, Revision::ZERO, slice_bytes).unwrap());
            assert!(undone.unwrap().records.contains_key(&b"z"[..]), "after revision {revision}");
        }
    }
}
