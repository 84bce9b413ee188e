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
use synod_protocol::message::{KeyRange, WatchCursor};
use synod_protocol::metamorphic::Cap;

use super::holes::is_final;
use super::{EntryOffset, History, HistoryEntry, HistoryReadError, SeekTarget};

/// The maximum number of cached scans.
const MAX_SCANS: Cap<usize> = Cap::size(4, 1..=2);
/// After this many requests for other scans, an unfinished scan counts as abandoned.
const IDLE_REQUESTS: Cap<u64> = Cap::size(256, 4..=16);
/// The maximum number of keys in one result.
const MAX_PAGE_KEYS: Cap<usize> = Cap::size(2_000, 1..=4);
/// The memory overhead of one key, in bytes.
const KEY_BYTES: usize = 128;
/// A value of at most this many bytes always stays in the scan.
const SMALL_VALUE_BYTES: Cap<usize> = Cap::size(256, 0..=4);
/// The maximum number of values that one request reads again, each with its page of the history.
const MAX_LOADS: Cap<usize> = Cap::size(128, 1..=3);
/// A result ends once its values exceed this part of a slice, which is about one reply.
const RESULTS_PER_SLICE: u64 = 16;

/// Keys that have changed since a revision, as they were at it.
#[derive(Clone, Debug, Default)]
pub struct UndoRecords {
    /// The records at that revision. `None` for a key that didn't exist then.
    pub records: BTreeMap<Bytes, Option<Record>>,
    /// The first key that this result doesn't cover. `None` if it covers the whole range.
    pub next: Option<Bytes>,
}

/// A key as it was at the revision of a scan.
#[derive(Clone, Debug)]
struct OldRecord {
    record: Option<Record>,
    /// The change that has the record's value, if the record here lacks it.
    value_at: Option<EntryOffset>,
}

/// The values that were last read again. A reply seldom has space for all records of a result, so
/// the next request needs most of them too.
#[derive(Clone, Debug, Default)]
struct ValueCache {
    values: BTreeMap<EntryOffset, Bytes>,
    /// Their offsets, oldest first.
    order: VecDeque<EntryOffset>,
    bytes: u64,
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
        let existing =
            self.scans.iter().position(|it| it.revision == revision && it.keys.contains(&keys.first));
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

    /// Drops all scans if there was no request since the last call. Returns whether any scan
    /// remains.
    pub fn evict_idle(&mut self) -> bool {
        if std::mem::replace(&mut self.requests_at_last_tick, self.requests) == self.requests {
            self.scans.clear();
        }
        !self.scans.is_empty()
    }
}

fn check_readable(history: &History, revision: Revision) -> Result<(), HistoryReadError> {
    if revision < history.oldest_readable() { Err(HistoryReadError::Forgotten) } else { Ok(()) }
}

impl UndoScan {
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
                    loads += usize::from(!self.cache.values.contains_key(&at));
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

impl ValueCache {
    /// The value that the change at `at` has replaced. The cache keeps about `max_bytes`.
    fn load(
        &mut self,
        history: &History,
        at: EntryOffset,
        max_bytes: u64,
    ) -> Result<Bytes, HistoryReadError> {
        if let Some(value) = self.values.get(&at) {
            return Ok(value.clone());
        }
        let mut value = None;
        history.read(
            SeekTarget::At(at),
            |_| false,
            |(position, entry)| {
                if let (true, HistoryEntry::Change(change)) = (position.spot == at, entry) {
                    value = change.before.map(|before| Bytes::copy_from_slice(before.value));
                }
                if position.spot < at { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
            },
        )?;
        let value = value.ok_or(HistoryReadError::Failed)?;
        while self.bytes > max_bytes
            && let Some(oldest) = self.order.pop_front().and_then(|oldest| self.values.remove(&oldest))
        {
            self.bytes -= (KEY_BYTES + oldest.len()) as u64;
        }
        self.bytes += (KEY_BYTES + value.len()) as u64;
        self.order.push_back(at);
        self.values.insert(at, value.clone());
        Ok(value)
    }
}

#[cfg(test)]
mod tests {
    use synod_protocol::Slot;
    use synod_protocol::command::KeyMetadata;

    use super::*;
    use crate::history::HistoryPosition;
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
