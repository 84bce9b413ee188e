//! An index of the history by key, for clients that read many ranges at older revisions (D14).
//!
//! Without it, each range scans the changes of all other keys. Writes don't pay for it: each read
//! extends it by about as much as its own scan will cost, until it has reached the present. From
//! then on it answers for all keys, at any revision since its beginning. It may always decline.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use bytes::Bytes;
use synod_protocol::command::{KeyMetadata, Record};
use synod_protocol::message::{QueryKind, RangeQuery};
use synod_protocol::{LeaseId, Revision};

use super::old_values::{KEY_BYTES, MAX_LOADS, MAX_PAGE_KEYS, RESULTS_PER_SLICE, UndoRecords, ValueCache};
use super::{Change, EntryOffset, History};

/// Fewer revisions than this are scanned about as quickly.
const MIN_REVISIONS: u64 = 512;
/// Any request may read this many bytes for the index.
const MIN_EFFORT_BYTES: u64 = 64 << 10;
/// What it costs to read one value again, expressed as bytes scanned.
const LOAD_BYTES: u64 = 8 << 10;

/// The changes of each key in a stretch of revisions.
#[derive(Clone, Debug, Default)]
pub(super) struct ChangeIndex {
    /// It has the changes after the first revision, up to the second.
    covered: Option<(Revision, Revision)>,
    /// It begins at no older revision, since too much has changed from there on.
    floor: Revision,
    keys: BTreeMap<Bytes, KeyChanges>,
    bytes: u64,
    values: ValueCache,
    was_used: bool,
}

#[derive(Clone, Debug)]
struct KeyChanges {
    /// The oldest first.
    changes: Vec<IndexedChange>,
    /// Whether the key exists after the last of them.
    exists: bool,
}

#[derive(Clone, Copy, Debug)]
struct IndexedChange {
    revision: Revision,
    at: EntryOffset,
    /// The record that it has replaced, without the value.
    before: Option<(KeyMetadata, Option<LeaseId>)>,
}

impl ChangeIndex {
    /// See [`UndoScans::undo_indexed`](super::UndoScans::undo_indexed). `needs_scan` says whether
    /// the query would otherwise read all changes since `revision`.
    pub(super) fn undo(
        &mut self,
        history: &History,
        query: &RangeQuery,
        revision: Revision,
        slice_bytes: u64,
        needs_scan: bool,
    ) -> Option<UndoRecords> {
        let distance = history.end_position().revision.0.saturating_sub(revision.0);
        if distance < MIN_REVISIONS || query.limit == 0 {
            return None;
        }
        self.was_used = true;
        // An open hole lacks deletes, and the entries behind it are yet to be renumbered.
        if history.holes.are_open() || revision < self.floor.max(history.retained_after()) {
            return None;
        }

        let useful = history.oldest_readable().min(revision)..=revision;
        if self.covered.is_none_or(|(after, _)| !useful.contains(&after)) {
            self.clear();
            self.covered = Some((revision, revision));
        }

        let scan_bytes = if needs_scan { distance.saturating_mul(KEY_BYTES as u64) } else { 0 };
        let effort_bytes = scan_bytes.max(MIN_EFFORT_BYTES).min(slice_bytes / 8);
        if self.extend(history, effort_bytes, slice_bytes)? != history.end_position().revision {
            return None;
        }
        let max_loads = MAX_LOADS.get().min((effort_bytes / LOAD_BYTES) as usize);
        self.page(history, query, revision, slice_bytes, max_loads)
    }

    /// Forgets everything if there was no request since the last call. Returns whether there was.
    pub(super) fn evict_idle(&mut self) -> bool {
        if !self.was_used {
            *self = ChangeIndex::default();
        }
        std::mem::take(&mut self.was_used)
    }

    fn clear(&mut self) {
        *self = ChangeIndex { floor: self.floor, was_used: self.was_used, ..ChangeIndex::default() };
    }

    /// Reads about `effort_bytes` of further changes, and returns the revision that it has reached.
    /// It gives up if the index, or one revision, exceeds `max_bytes` (I14).
    fn extend(&mut self, history: &History, effort_bytes: u64, max_bytes: u64) -> Option<Revision> {
        let (after, upto) = self.covered?;
        if upto == history.end_position().revision {
            return Some(upto);
        }

        let mut read_bytes = 0;
        let reached = history.changes_skipping(upto, effort_bytes, |_| false, &mut |at, change| {
            read_bytes += change.bytes();
            if self.bytes.max(read_bytes) > max_bytes {
                self.floor = change.revision;
                return ControlFlow::Break(());
            }
            self.add(at.spot, change);
            ControlFlow::Continue(())
        });

        // A failed read may have ended within a revision too.
        let reached = reached.ok().filter(|_| self.floor <= after);
        match reached {
            Some(upto) => self.covered = Some((after, upto)),
            None => self.clear(),
        }
        reached
    }

    fn add(&mut self, at: EntryOffset, change: Change<'_>) {
        let before = change.before.map(|record| (record.stamp, change.leases[0]));
        let indexed = IndexedChange { revision: change.revision, at, before };
        let exists = change.after.is_some();

        self.bytes += size_of::<IndexedChange>() as u64;
        if let Some(known) = self.keys.get_mut(change.key) {
            known.changes.push(indexed);
            known.exists = exists;
        } else {
            self.bytes += (KEY_BYTES + change.key.len()) as u64;
            self.keys
                .insert(Bytes::copy_from_slice(change.key), KeyChanges { changes: vec![indexed], exists });
        }
    }

    /// `None` if more than `max_loads` values must be read again: a scan finds them more cheaply.
    fn page(
        &mut self,
        history: &History,
        query: &RangeQuery,
        revision: Revision,
        slice_bytes: u64,
        mut max_loads: usize,
    ) -> Option<UndoRecords> {
        let wants_values = query.want == QueryKind::Records || query.wants_sizes();
        let from_first = self.keys.range(query.keys.first.clone()..);
        let (mut records, mut next) = (Vec::new(), None);
        let (mut existing, mut bytes) = (0, 0);

        for (key, KeyChanges { changes, exists }) in
            from_first.take_while(|(key, _)| query.keys.contains(key))
        {
            let earlier = changes.partition_point(|change| change.revision <= revision);
            let Some(change) = changes.get(earlier) else { continue };
            if query.want == QueryKind::Count && change.before.is_some() == *exists {
                continue;
            }
            let is_full = bytes > slice_bytes / RESULTS_PER_SLICE || records.len() == MAX_PAGE_KEYS.get();
            if is_full || existing == query.limit {
                next = Some(key.clone());
                break;
            }

            let mut record = change.before.map(|(stamp, lease)| Record { stamp, value: Bytes::new(), lease });
            if let Some(record) = record.as_mut().filter(|_| wants_values) {
                max_loads = max_loads.checked_sub(usize::from(!self.values.contains(change.at)))?;
                record.value = self.values.load(history, change.at, slice_bytes / 2).ok()?;
                bytes += record.value.len() as u64;
            }
            existing += u64::from(record.is_some());
            records.push((key.clone(), record));
        }
        Some(UndoRecords { records: records.into_iter().collect(), next })
    }
}

#[cfg(test)]
mod tests;
