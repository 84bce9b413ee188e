//! Reads at an older revision: the current keys, with each key's first change since then undone
//! (D14).
//!
//! The history may have gigabytes. So each request scans only a slice of it, and the partial result
//! is cached until the client asks again. A scan is an index: of a large value it keeps only the
//! place in the history, and reads the value again for the page that needs it. So one scan serves
//! all pages and counts of a long list. If too many keys have changed even for that, only the first
//! are kept, and the client continues by pagination.

use std::collections::{BTreeMap, VecDeque};
use std::ops::ControlFlow;

use bytes::Bytes;
use synod_protocol::Revision;
use synod_protocol::command::Record;
use synod_protocol::message::{KeyRange, RangeQuery, WatchCursor};
use synod_protocol::metamorphic::Cap;

use super::change_index::ChangeIndex;
use super::holes::is_final;
use super::old_values::{KEY_BYTES, MAX_LOADS, MAX_PAGE_KEYS, RESULTS_PER_SLICE, UndoRecords, ValueCache};
use super::{EntryOffset, History, HistoryReadError};

/// The maximum number of cached scans.
const MAX_SCANS: Cap<usize> = Cap::size(4, 1..=2);
/// After this many requests for other scans, an unfinished scan counts as abandoned.
const IDLE_REQUESTS: Cap<u64> = Cap::size(256, 4..=16);
/// A value of at most this many bytes always stays in the scan.
const SMALL_VALUE_BYTES: Cap<usize> = Cap::size(256, 0..=4);
/// A key as it was at the revision of a scan.
#[derive(Clone, Debug)]
struct OldRecord {
    record: Option<Record>,
    /// The change that has the record's value, if the record here lacks it.
    value_at: Option<EntryOffset>,
}

#[derive(Clone, Debug)]
struct UndoScan {
    keys: KeyRange,
    revision: Revision,
    /// Changes up to this revision were read.
    upto: Revision,
    records: BTreeMap<Bytes, OldRecord>,
    bytes: u64,
    cache: ValueCache,
    /// The request count from which on another scan may evict this one.
    pinned_until: u64,
}

/// A cache of the undo scans that clients will come back for.
#[derive(Clone, Debug, Default)]
pub struct UndoScans {
    /// The least recently used scan comes first.
    scans: VecDeque<UndoScan>,
    requests: u64,
    /// The value of `requests` at the last call of [`UndoScans::evict_idle`].
    requests_at_last_tick: u64,
    index: ChangeIndex,
}

impl UndoScans {
    /// Returns the first keys of a range that have changed since `revision`. Reads and caches about
    /// `slice_bytes`. Returns `None` if there is more to read; the caller then asks again.
    pub fn undo(
        &mut self,
        history: &History,
        keys: &KeyRange,
        revision: Revision,
        slice_bytes: u64,
    ) -> Result<Option<UndoRecords>, HistoryReadError> {
        check_readable(history, revision)?;
        self.undo_retained(history, keys, revision, slice_bytes, true)
    }

    /// Like [`UndoScans::undo`], but the values in the records may be empty. Counts and lists of
    /// keys need none.
    pub fn undo_keys(
        &mut self,
        history: &History,
        keys: &KeyRange,
        revision: Revision,
        slice_bytes: u64,
    ) -> Result<Option<UndoRecords>, HistoryReadError> {
        check_readable(history, revision)?;
        self.undo_retained(history, keys, revision, slice_bytes, false)
    }

    /// Like [`UndoScans::undo`], also at a compacted revision whose changes are still retained.
    /// Only a list that began before the compaction may see that (D9).
    #[doc(hidden)]
    pub fn undo_retained(
        &mut self,
        history: &History,
        keys: &KeyRange,
        revision: Revision,
        slice_bytes: u64,
        wants_values: bool,
    ) -> Result<Option<UndoRecords>, HistoryReadError> {
        if revision < history.retained_after() {
            return Err(HistoryReadError::Forgotten);
        }
        if revision >= history.end_position().revision || keys.is_empty() {
            return Ok(Some(UndoRecords::default()));
        }
        self.requests += 1;
        let existing = self.scans.iter().position(|scan| scan.serves(keys, revision));
        let mut scan = existing.and_then(|at| self.scans.remove(at)).unwrap_or_else(|| UndoScan {
            keys: keys.clone(),
            revision,
            upto: revision,
            records: BTreeMap::new(),
            bytes: 0,
            cache: ValueCache::default(),
            pinned_until: 0,
        });
        // New changes may have pushed these keys out of the scan. Then the next request starts
        // another.
        let is_complete = scan.advance(history, slice_bytes)? && scan.keys.contains(&keys.first);
        let undone = is_complete.then(|| scan.page(history, keys, slice_bytes, wants_values)).transpose()?;
        scan.pinned_until = if undone.is_some() { 0 } else { self.requests + IDLE_REQUESTS.get() };
        self.scans.push_back(scan);
        if self.scans.len() > MAX_SCANS.get() {
            // Scans that evicted each other would never finish, so the new one is dropped instead.
            let idle = self.scans.iter().position(|scan| scan.pinned_until <= self.requests);
            self.scans.remove(idle.unwrap_or(MAX_SCANS.get()));
        }
        Ok(undone)
    }

    /// Like [`UndoScans::undo_retained`], from an index that frequent reads build up. It returns
    /// only what the query needs: for a count, the keys that have come or gone. `None` if the
    /// history must be scanned.
    #[doc(hidden)]
    pub fn undo_indexed(
        &mut self,
        history: &History,
        query: &RangeQuery,
        revision: Revision,
        slice_bytes: u64,
    ) -> Option<UndoRecords> {
        let has_scan = self.scans.iter().any(|scan| scan.serves(&query.keys, revision));
        self.index.undo(history, query, revision, slice_bytes, !has_scan && query.keys.single().is_none())
    }

    /// Drops all scans if there was no request since the last call. Returns whether any scan
    /// remains.
    pub fn evict_idle(&mut self) -> bool {
        if std::mem::replace(&mut self.requests_at_last_tick, self.requests) == self.requests {
            self.scans.clear();
        }
        self.index.evict_idle() || !self.scans.is_empty()
    }
}

fn check_readable(history: &History, revision: Revision) -> Result<(), HistoryReadError> {
    if revision < history.oldest_readable() { Err(HistoryReadError::Forgotten) } else { Ok(()) }
}

impl UndoScan {
    fn serves(&self, keys: &KeyRange, revision: Revision) -> bool {
        self.revision == revision && self.keys.contains(&keys.first)
    }

    /// Reads the next slice. Returns whether the scan is complete.
    fn advance(&mut self, history: &History, slice_bytes: u64) -> Result<bool, HistoryReadError> {
        let size = |key: &[u8], old: &OldRecord| {
            (KEY_BYTES + key.len() + old.record.as_ref().map_or(0, |it| it.value.len())) as u64
        };
        let UndoScan { keys, upto, records, bytes, .. } = self;
        let is_single = keys.single().is_some();
        *upto = history.positioned_changes_of(
            keys,
            WatchCursor { revision: *upto, more: 0 },
            slice_bytes,
            |at, mut change, keys| {
                if !records.contains_key(change.key) {
                    let may_defer = *bytes > slice_bytes / 4 && is_final(at.spot);
                    let large = change.before.as_mut().filter(|it| it.value.len() > SMALL_VALUE_BYTES.get());
                    let value_at = large.filter(|_| may_defer).map(|before| {
                        before.value = &[];
                        at.spot
                    });
                    let record = OldRecord { record: change.record_before(), value_at };
                    *bytes += size(change.key, &record);
                    records.insert(Bytes::copy_from_slice(change.key), record);
                }
                while *bytes > slice_bytes
                    && records.len() > 1
                    && let Some((key, record)) = records.pop_last()
                {
                    *bytes -= size(&key, &record);
                    keys.end = Some(key);
                }
                if is_single && !records.is_empty() {
                    ControlFlow::Break(())
                } else {
                    ControlFlow::Continue(())
                }
            },
        )?;
        Ok(*upto == history.end_position().revision || is_single && !records.is_empty())
    }

    fn page(
        &mut self,
        history: &History,
        keys: &KeyRange,
        slice_bytes: u64,
        wants_values: bool,
    ) -> Result<UndoRecords, HistoryReadError> {
        let (mut records, mut next) = (Vec::new(), self.keys.end.as_ref());
        let (mut bytes, mut loads) = (0, 0);
        for (key, old) in self.records.range(keys.first.clone()..).take_while(|(key, _)| keys.contains(key)) {
            let is_full = bytes > slice_bytes / RESULTS_PER_SLICE || loads == MAX_LOADS.get();
            if is_full || records.len() == MAX_PAGE_KEYS.get() {
                next = Some(key);
                break;
            }
            let mut record = old.record.clone();
            if let Some(record) = record.as_mut().filter(|_| wants_values) {
                if let Some(at) = old.value_at {
                    loads += usize::from(!self.cache.contains(at));
                    record.value = self.cache.load(history, at, slice_bytes / 2)?;
                }
                bytes += record.value.len() as u64;
            }
            records.push((key.clone(), record));
        }
        let next = next.filter(|next| keys.contains(next)).cloned();
        Ok(UndoRecords { records: records.into_iter().collect(), next })
    }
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
