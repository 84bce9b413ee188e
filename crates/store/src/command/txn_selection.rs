//! Executes a transaction's range read with a [`Selection`]: a filter on revisions, a sort order
//! and a limit, as in etcd's `Range` request. All keys of the range are counted, but only the
//! selected records are copied. Like all read results, they don't affect the replicated state.

use std::ops::{Bound, ControlFlow};

use bytes::Bytes;
use synod_protocol::command::Record;
use synod_protocol::message::{KeyRange, KeyValue};
use synod_protocol::selection::{Detail, Selection, SortField};

use super::ApplyContext;
use super::txn_meter::TxnMeter;
use crate::storage::{RecordRef, Snapshot, Storage};

/// The disk engine can count the keys of a range without passing each key to the caller. It may
/// read this many bytes for that. Any remaining keys are then counted by a scan.
const MAX_COUNT_BYTES: u64 = 512 << 10;
/// The typical number of bytes that the disk engine reads for one count. Each count adds this
/// amount to the `TxnMeter`.
const COUNT_BYTES: usize = 32 << 10;

impl<S: Storage> ApplyContext<'_, S> {
    /// Returns the selected records, and the total number of keys in the range. The work stops
    /// early if `meter` exceeds its limit, and both results are then incomplete.
    pub(super) fn read_selected(
        &self,
        keys: KeyRange<&[u8]>,
        selection: &Selection,
        meter: &mut TxnMeter,
    ) -> (Vec<KeyValue>, u64) {
        let ranks_values = selection.sort_field == SortField::Value;
        let mut found = Vec::new();
        let mut scanned = 0;
        let mut has_stopped = false;
        self.scan_metered(keys, ranks_values, meter, |key, RecordRef { stamp, value }| {
            has_stopped = selection.is_key_order() && found.len() as u64 == selection.limit;
            if has_stopped {
                return ControlFlow::Break(());
            }
            scanned += 1;
            if selection.matches(stamp) {
                let record = Record { stamp, value: Bytes::copy_from_slice(value), lease: None };
                found.push(KeyValue { key: Bytes::copy_from_slice(key), record });
            }
            ControlFlow::Continue(())
        });
        selection.retain(&mut found);

        // The scan has copied no values, unless it needed them for sorting. Fetch the values now,
        // only for the selected records.
        for KeyValue { key, record } in &mut found {
            if !meter.fits() {
                break;
            }
            if selection.detail == Detail::Value
                && let Some(stored) = self.storage.get(key)
            {
                record.value = stored.value;
            }
            record.lease = self.leases.lease_of(key);
            meter.add_record(key, &record.value);
        }

        (found, if has_stopped { self.count_metered(keys, meter) } else { scanned })
    }

    /// Counts a range with the engine's index, and scans any part that the engine doesn't count.
    fn count_metered(&self, keys: KeyRange<&[u8]>, meter: &mut TxnMeter) -> u64 {
        if let Some(count) = self.storage.count(keys) {
            return count;
        }

        let owned =
            KeyRange { first: Bytes::copy_from_slice(keys.first), end: keys.end.map(Bytes::copy_from_slice) };
        let counted = self.storage.snapshot().count_slice(&owned, MAX_COUNT_BYTES);
        if counted.is_some() {
            meter.add_scanned(COUNT_BYTES);
        }

        let (mut count, next) = counted.unwrap_or((0, Some(owned.first)));
        if let Some(first) = next {
            self.scan_metered(KeyRange { first: &first[..], end: keys.end }, false, meter, |_, _| {
                count += 1;
                ControlFlow::Continue(())
            });
        }
        count
    }

    /// Visits the keys of a range for as long as `meter` allows. Unless `wants_values` is set, the
    /// visitor gets empty values.
    fn scan_metered(
        &self,
        keys: KeyRange<&[u8]>,
        wants_values: bool,
        meter: &mut TxnMeter,
        mut visit: impl FnMut(&[u8], RecordRef<'_>) -> ControlFlow<()>,
    ) {
        let metered = |key: &[u8], record: RecordRef<'_>| {
            let value = if wants_values { record.value } else { &[] };
            meter.add_scanned(key.len() + value.len());
            if meter.fits() { visit(key, RecordRef { value, ..record }) } else { ControlFlow::Break(()) }
        };

        let first = Bound::Included(keys.first);
        if S::IS_SLOW && !wants_values {
            self.storage.snapshot().without_values().slice(first, keys.end, u64::MAX, metered);
        } else {
            self.storage.slice(first, keys.end, u64::MAX, metered);
        }
    }
}
