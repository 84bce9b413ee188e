//! Builds one page of a range query, in bounded time and memory.
//!
//! A page at an older revision consists of the current keys, overlaid with the old records of the
//! keys that have changed since. A query that only counts keys needs no further pages if the
//! storage engine can count them from its index.

use std::collections::BTreeMap;
use std::ops::{Bound, ControlFlow};

use bytes::{Bytes, BytesMut};
use synod_protocol::command::Record;
use synod_protocol::message::{KeyRange, KeyValue, QueryKind, RangePage, RangeQuery};
use synod_protocol::metamorphic::Cap;
use synod_protocol::{LeaseId, Revision};
use synod_store::{FilteredSnapshot, Leases, RecordRef, Snapshot, StateMachine, Storage};

/// Maximum keys in one page, if only keys or their count are requested. Also the maximum number of
/// leases in one page.
pub(super) const MAX_PAGE_KEYS: Cap<u64> = Cap::size(10_000, 1..=6);
/// Maximum records in one page.
const MAX_PAGE_RECORDS: Cap<u64> = Cap::size(1_000, 1..=5);
/// To count the keys at an older revision, the disk engine looks up each key that has changed
/// since. If more than this many have changed, it scans the range instead.
const MAX_LOOKUPS: usize = 128;
/// The maximum size of a buffer that several records share.
const BUFFER_BYTES: usize = 64 << 10;
/// Bytes that a record takes in addition to its key and value.
const RECORD_OVERHEAD_BYTES: usize = 64;

/// The keys that have changed since a revision, each with its record at that revision, or `None` if
/// it didn't exist then.
pub(crate) type OldRecords = BTreeMap<Bytes, Option<Record>>;

/// The source of a page's keys: the current state, or a snapshot that was kept for a list.
pub(crate) enum Keys<'a, S: Storage> {
    Current(&'a StateMachine<S>),
    Snapshot(&'a FilteredSnapshot<S::Snapshot>, &'a Leases),
}

impl<S: Storage> Keys<'_, S> {
    fn leases(&self) -> &Leases {
        match self {
            Keys::Current(machine) => machine.leases(),
            Keys::Snapshot(_, leases) => leases,
        }
    }

    fn snapshot(&self) -> FilteredSnapshot<S::Snapshot> {
        match self {
            Keys::Current(machine) => machine.storage().snapshot(),
            Keys::Snapshot(keys, _) => (*keys).clone(),
        }
    }

    fn slice(
        &self,
        KeyRange { first, end }: KeyRange<&[u8]>,
        max_bytes: u64,
        wants_values: bool,
        visit: &mut dyn FnMut(&[u8], RecordRef<'_>) -> ControlFlow<()>,
    ) -> Option<Bytes> {
        if S::IS_SLOW && !wants_values {
            return self.snapshot().without_values().slice(Bound::Included(first), end, max_bytes, visit);
        }
        match self {
            Keys::Current(machine) => machine.storage().slice(Bound::Included(first), end, max_bytes, visit),
            Keys::Snapshot(keys, _) => keys.slice(Bound::Included(first), end, max_bytes, visit),
        }
    }

    fn count(&self, range: KeyRange<&[u8]>) -> Option<u64> {
        match self {
            Keys::Current(machine) => machine.storage().count(range),
            Keys::Snapshot(keys, _) => keys.count(range),
        }
    }

    /// Counts the keys that a range had at an older revision. It takes the current count from the
    /// engine's index, and corrects it for each key in `old_records`. Returns `None` if the index
    /// can't give the count, so that the keys must be scanned.
    fn count_before(&self, range: &KeyRange, old_records: &OldRecords) -> Option<u64> {
        let mut count = self.count(range.borrowed())?;
        for (key, before) in old_records {
            count =
                count + u64::from(before.is_some()) - self.count(KeyRange::one(key.clone()).borrowed())?;
        }
        Some(count)
    }

    /// Like `count_before`, but for the disk engine, which may count only the first part of the
    /// range. Also returns the key at which the count must continue.
    fn count_slice_before(
        &self,
        range: &KeyRange,
        old_records: &OldRecords,
        max_bytes: u64,
    ) -> Option<(u64, Option<Bytes>)> {
        let keys = (S::IS_SLOW && old_records.len() <= MAX_LOOKUPS).then(|| self.snapshot())?;
        let (mut count, next) = keys.count_slice(range, max_bytes)?;
        for (key, before) in old_records {
            if next.as_ref().is_none_or(|next| key < next) {
                count = count + u64::from(before.is_some()) - u64::from(keys.get(key).is_some());
            }
        }
        Some((count, next))
    }
}

/// Builds the first page of a query from `keys`, overlaid with `old_records`. All old records must
/// be in the query's range.
pub(crate) fn build_page<S: Storage>(
    query: &RangeQuery,
    revision: Revision,
    keys: Keys<'_, S>,
    old_records: OldRecords,
    max_bytes: u64,
) -> RangePage {
    let mut builder = PageBuilder::new(query, revision, max_bytes);
    if query.limit == 0 || query.keys.is_empty() {
        return builder.page;
    }
    if query.want == QueryKind::Count {
        let whole = keys.count_before(&query.keys, &old_records).map(|count| (count, None));
        let counted = whole.or_else(|| keys.count_slice_before(&query.keys, &old_records, max_bytes));
        if let Some((count, next)) = counted {
            return RangePage { count: count.min(query.limit), next, ..builder.page };
        }
    }

    // If the query's single key has changed, its current record isn't needed. Skip the lookup,
    // which may read the disk.
    if let Some((key, before)) = query.keys.single().and_then(|key| old_records.get_key_value(key)) {
        if let Some(before) = before {
            let _only = builder.push(key, RecordRef::of(before), before.lease);
        }
        return builder.page;
    }

    let (leases, mut old_records) = (keys.leases(), old_records.into_iter().peekable());
    let mut is_full = false;
    let wants_values = query.want == QueryKind::Records;
    let scanned_upto = keys.slice(query.keys.borrowed(), max_bytes, wants_values, &mut |key, record| {
        while let Some((earlier, before)) = old_records.next_if(|(earlier, _)| **earlier < *key) {
            if let Some(before) = before
                && builder.push(&earlier, RecordRef::of(&before), before.lease).is_break()
            {
                is_full = true;
                return ControlFlow::Break(());
            }
        }
        let flow = match old_records.next_if(|(changed, _)| **changed == *key) {
            Some((_, Some(before))) => builder.push(key, RecordRef::of(&before), before.lease),
            Some((_, None)) => ControlFlow::Continue(()),
            None => builder.push(key, record, leases.lease_of(key)),
        };
        is_full = flow.is_break();
        flow
    });

    builder.page.next = builder.page.next.or(scanned_upto.clone().and_then(|key| KeyRange::one(key).end));
    let old_records = old_records
        .take_while(|(key, _)| scanned_upto.as_ref().is_none_or(|scanned_upto| key <= scanned_upto));
    // Add the remaining old records. They belong to keys that were deleted after the revision, and
    // that sort after the last key that the scan visited.
    for (key, before) in old_records.filter(|_| !is_full) {
        if before.is_some_and(|before| builder.push(&key, RecordRef::of(&before), before.lease).is_break()) {
            break;
        }
    }
    builder.page
}

/// A page that is being filled.
pub(super) struct PageBuilder<'a> {
    query: &'a RangeQuery,
    page: RangePage,
    bytes: u64,
    /// The limit of `bytes`. A single larger record is sent alone.
    max_bytes: u64,
    /// Free space for the next keys and values. They share buffers, to save allocations.
    buffer: BytesMut,
}

impl<'a> PageBuilder<'a> {
    pub(super) fn new(query: &'a RangeQuery, revision: Revision, max_bytes: u64) -> PageBuilder<'a> {
        let page = RangePage { revision, count: 0, found: Vec::new(), next: None };
        PageBuilder { query, page, bytes: 0, max_bytes, buffer: BytesMut::new() }
    }

    pub(super) fn finish(self) -> RangePage {
        self.page
    }

    /// Adds the next key. Breaks at the end of the range, or when the page is full.
    pub(super) fn push(
        &mut self,
        key: &[u8],
        record: RecordRef<'_>,
        lease: Option<LeaseId>,
    ) -> ControlFlow<()> {
        let size = (record.value.len() as u32).to_le_bytes();
        let placeholder: &[u8] = if self.query.wants_sizes() { &size } else { &[] };
        let PageBuilder { query: RangeQuery { keys, limit, want, .. }, page, bytes, max_bytes, buffer } =
            self;
        if !keys.contains(key) || page.count == *limit {
            return ControlFlow::Break(());
        }

        let max_count =
            if *want == QueryKind::Records { MAX_PAGE_RECORDS.get() } else { MAX_PAGE_KEYS.get() };
        let value: &[u8] = if *want == QueryKind::Records { record.value } else { placeholder };
        let more_bytes = (key.len() + value.len() + RECORD_OVERHEAD_BYTES) as u64;
        if page.count == max_count || (*bytes > 0 && *bytes + more_bytes > *max_bytes) {
            page.next = Some(Bytes::copy_from_slice(key));
            return ControlFlow::Break(());
        }

        page.count += 1;
        if *want != QueryKind::Count {
            *bytes += more_bytes;
            if buffer.capacity() < key.len() + value.len() {
                // Buffers grow with the page, so that a short page takes little memory.
                *buffer =
                    BytesMut::with_capacity((*bytes as usize).min(BUFFER_BYTES).max(more_bytes as usize));
            }
            let [key, value] = [key, value].map(|part| {
                buffer.extend_from_slice(part);
                buffer.split().freeze()
            });
            page.found.push(KeyValue { key, record: Record { stamp: record.stamp, value, lease } });
        }
        if page.count == *limit { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    }
}
