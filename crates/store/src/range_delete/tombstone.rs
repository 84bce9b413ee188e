//! A range tombstone marks many keys as deleted before the storage engine has removed them. This
//! file defines the tombstone, and a wrapper for an engine's snapshot that hides those keys.

use std::ops::{Bound, ControlFlow};
use std::sync::Arc;

use bytes::Bytes;
use synod_protocol::command::KeyMetadata;
use synod_protocol::message::KeyRange;
use synod_protocol::{LeaseId, Revision};

use super::empty_ranges::EmptyRanges;
use crate::lease::Leases;
use crate::storage::{Record, RecordRef, Snapshot};

/// The fixed cost of scanning one key, and of looking one up, expressed as bytes read.
const KEY_BYTES: usize = 256;
const LOOKUP_BYTES: usize = 2 << 10;
/// A seek costs about as much as stepping over this many hidden keys.
const SEEK_KEYS: u64 = 32;

/// Hides the keys that one range delete, or the end of one lease, has deleted.
#[derive(Debug, PartialEq, Eq, Hash)]
pub(super) struct RangeTombstone {
    pub(super) keys: KeyRange,
    /// If set, only the keys that were attached to this lease are deleted.
    pub(super) lease: Option<LeaseId>,
    /// The command's revision. Records that were written at this revision or later aren't hidden.
    pub(super) revision: Revision,
    /// The lease table as it was before the delete.
    pub(super) leases: Leases,
}

/// Whether no tombstone hides this record.
#[inline]
pub(super) fn is_visible(tombstones: &[Arc<RangeTombstone>], key: &[u8], stamp: KeyMetadata) -> bool {
    !tombstones.iter().any(|tombstone| tombstone.hides(key, stamp.modified))
}

/// Whether no tombstone can hide a key of this range.
pub(super) fn hides_none(tombstones: &[Arc<RangeTombstone>], keys: KeyRange<&[u8]>) -> bool {
    let is_before =
        |one: KeyRange<&[u8]>, other: KeyRange<&[u8]>| one.end.is_some_and(|end| end <= other.first);
    let mut deleted = tombstones.iter().map(|tombstone| tombstone.keys.borrowed());
    deleted.all(|deleted| is_before(deleted, keys) || is_before(keys, deleted))
}

impl RangeTombstone {
    #[cold]
    fn hides(&self, key: &[u8], modified: Revision) -> bool {
        modified < self.revision
            && self.keys.contains(key)
            && (self.lease.is_none() || self.leases.lease_of(key) == self.lease)
    }

    /// Visits the records that the tombstone hides, from `first` on, and reads about `max_bytes`.
    /// Returns the key at which to continue, or `None` at the end.
    pub(super) fn scan_hidden(
        &self,
        snapshot: &impl Snapshot,
        first: &Bytes,
        max_bytes: u64,
        visit: &mut dyn FnMut(&[u8], RecordRef<'_>),
    ) -> Option<Bytes> {
        let (mut bytes, mut last) = (0, None);
        let mut on_key = |key: &[u8], record: Option<RecordRef<'_>>, more_bytes: usize| {
            if let Some(record) = record.filter(|record| self.hides(key, record.stamp.modified)) {
                visit(key, record);
            }
            bytes += (more_bytes + key.len() + record.map_or(0, |record| record.value.len())) as u64;
            stop_if(bytes >= max_bytes, key, &mut last)
        };

        let stopped_at = match self.lease {
            None => {
                snapshot.slice(Bound::Included(first), self.keys.end.as_deref(), max_bytes, |key, record| {
                    on_key(key, Some(record), KEY_BYTES)
                })
            }
            Some(lease) => {
                let look_up =
                    |key: &Bytes| on_key(key, snapshot.get(key).as_ref().map(RecordRef::of), LOOKUP_BYTES);
                let _stopped = self.leases.keys_of(lease, first.clone()).try_for_each(look_up);
                None
            }
        };
        KeyRange::one(stopped_at.or(last)?).end
    }
}

/// If `is_enough`, stops the scan after `key` and stores that key in `last`. Otherwise clears
/// `last`.
fn stop_if(is_enough: bool, key: &[u8], last: &mut Option<Bytes>) -> ControlFlow<()> {
    *last = is_enough.then(|| Bytes::copy_from_slice(key));
    if is_enough { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
}

/// An engine's snapshot without the keys that range tombstones hide.
#[derive(Clone, Debug)]
pub struct FilteredSnapshot<T> {
    inner: T,
    tombstones: Vec<Arc<RangeTombstone>>,
    empty_ranges: EmptyRanges,
    len: u64,
}

impl<T: Snapshot> Snapshot for FilteredSnapshot<T> {
    type Mark = T::Mark;
    type Difference = T::Difference;

    fn get(&self, key: &[u8]) -> Option<Record> {
        self.inner.get(key).filter(|record| is_visible(&self.tombstones, key, record.stamp))
    }

    fn slice<V>(&self, first: Bound<&[u8]>, end: Option<&[u8]>, max_bytes: u64, mut visit: V) -> Option<Bytes>
    where
        V: FnMut(&[u8], RecordRef<'_>) -> ControlFlow<()>,
    {
        let mut from = first;
        let mut hidden_bytes = 0;
        loop {
            let mut hidden_in_a_row = 0;
            let mut empty = None;
            let mut last = None;
            let stopped_at = self.inner.slice(from, end, max_bytes, |key, record| {
                if is_visible(&self.tombstones, key, record.stamp) {
                    hidden_in_a_row = 0;
                    return visit(key, record);
                }

                hidden_in_a_row += 1;
                hidden_bytes += (KEY_BYTES / 8 + key.len()) as u64;
                stop_if(hidden_bytes > max_bytes, key, &mut last)?;
                if hidden_in_a_row % SEEK_KEYS == 0 {
                    empty = self.empty_ranges.containing(key);
                }
                if empty.is_some() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
            });

            // If the scan stopped in a range that is known to be empty, continue after that range.
            let Some(empty) = empty else { return stopped_at.or(last) };
            from = Bound::Included(empty.end.as_deref().filter(|next| end.is_none_or(|end| *next < end))?);
            hidden_bytes += LOOKUP_BYTES as u64;
        }
    }

    fn without_values(self) -> Self {
        FilteredSnapshot { inner: self.inner.without_values(), ..self }
    }

    fn count(&self, keys: KeyRange<&[u8]>) -> Option<u64> {
        self.inner.count(keys).filter(|_| hides_none(&self.tombstones, keys))
    }

    fn count_slice(&self, keys: &KeyRange, max_bytes: u64) -> Option<(u64, Option<Bytes>)> {
        hides_none(&self.tombstones, keys.borrowed()).then(|| self.inner.count_slice(keys, max_bytes))?
    }

    fn mark(&self) -> T::Mark {
        self.unfiltered().mark()
    }

    fn difference(&self, older: &T::Mark) -> T::Difference {
        self.unfiltered().difference(older)
    }

    fn changes<V>(&self, difference: &T::Difference, after: Option<&[u8]>, visit: V)
    where
        V: FnMut(&[u8], Option<RecordRef<'_>>) -> ControlFlow<()>,
    {
        self.unfiltered().changes(difference, after, visit);
    }

    fn len(&self) -> u64 {
        self.len
    }
}

impl<T: Clone> FilteredSnapshot<T> {
    pub(super) fn new(
        inner: T,
        tombstones: Vec<Arc<RangeTombstone>>,
        empty_ranges: EmptyRanges,
        len: u64,
    ) -> Self {
        FilteredSnapshot { inner, tombstones, empty_ranges, len }
    }

    /// The engine's snapshot without the filter. Panics if there are tombstones, because that
    /// snapshot could then contain deleted keys.
    pub(crate) fn unfiltered(&self) -> &T {
        assert!(self.tombstones.is_empty(), "I10: a snapshot would have keys that are gone");
        &self.inner
    }
}
