//! Which records are gone though an engine still has them, and snapshots without them.

use std::ops::{Bound, ControlFlow};
use std::sync::Arc;

use bytes::Bytes;
use synod_protocol::message::Keys;
use synod_protocol::{LeaseId, Revision};

use crate::lease::Leases;
use crate::storage::{Record, RecordRef, Snapshot, Stamp};

/// Bytes that are read in the time that the next key takes, and one that must be looked up.
const KEY_BYTES: usize = 256;
const LOOKUP_BYTES: usize = 2 << 10;

/// Hides the records that one step of a command has removed.
#[derive(Debug, PartialEq, Eq, Hash)]
pub(super) struct Veil {
    pub(super) keys: Keys,
    /// Only keys that had this lease are gone.
    pub(super) lease: Option<LeaseId>,
    /// The command's revision. Later records aren't hidden.
    pub(super) revision: Revision,
    /// The leases before the step.
    pub(super) leases: Leases,
}

/// Whether no veil hides this record.
#[inline]
pub(super) fn shown(veils: &[Arc<Veil>], key: &[u8], stamp: Stamp) -> bool {
    !veils.iter().any(|veil| veil.hides(key, stamp.modified))
}

impl Veil {
    #[cold]
    fn hides(&self, key: &[u8], modified: Revision) -> bool {
        modified < self.revision
            && self.keys.contains(key)
            && (self.lease.is_none() || self.leases.of(key) == self.lease)
    }

    /// Visits the records that it hides, from `first` on, and reads about `most_bytes`. Returns
    /// where to go on.
    pub(super) fn walk(
        &self,
        snapshot: &impl Snapshot,
        first: &Bytes,
        most_bytes: u64,
        visit: &mut dyn FnMut(&[u8], RecordRef<'_>),
    ) -> Option<Bytes> {
        let (mut bytes, mut last) = (0, None);
        let mut pass = |key: &[u8], record: Option<RecordRef<'_>>, more_bytes: usize| {
            if let Some(record) = record.filter(|record| self.hides(key, record.stamp.modified)) {
                visit(key, record);
            }
            bytes += (more_bytes + key.len() + record.map_or(0, |record| record.value.len())) as u64;
            stop_if(bytes >= most_bytes, key, &mut last)
        };
        let passed = match self.lease {
            None => {
                snapshot.slice(Bound::Included(first), self.keys.end.as_deref(), most_bytes, |key, record| {
                    pass(key, Some(record), KEY_BYTES)
                })
            }
            Some(lease) => {
                let look_up =
                    |key: &Bytes| pass(key, snapshot.get(key).as_ref().map(RecordRef::of), LOOKUP_BYTES);
                let _stopped = self.leases.keys_of(lease, first.clone()).try_for_each(look_up);
                None
            }
        };
        Keys::one(passed.or(last)?).end
    }
}

/// Ends a scan behind `key`, and notes that in `last`.
fn stop_if(is_enough: bool, key: &[u8], last: &mut Option<Bytes>) -> ControlFlow<()> {
    *last = is_enough.then(|| Bytes::copy_from_slice(key));
    if is_enough { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
}

/// An engine's snapshot without the keys that are gone but not yet swept away.
#[derive(Clone, Debug)]
pub struct Veiled<T> {
    pub(super) keys: T,
    pub(super) veils: Vec<Arc<Veil>>,
    pub(super) len: u64,
}

impl<T: Snapshot> Snapshot for Veiled<T> {
    type Mark = T::Mark;
    type Difference = T::Difference;

    fn get(&self, key: &[u8]) -> Option<Record> {
        self.keys.get(key).filter(|record| shown(&self.veils, key, record.stamp))
    }

    fn slice<V>(
        &self,
        first: Bound<&[u8]>,
        end: Option<&[u8]>,
        most_bytes: u64,
        mut visit: V,
    ) -> Option<Bytes>
    where
        V: FnMut(&[u8], RecordRef<'_>) -> ControlFlow<()>,
    {
        let (mut hidden_bytes, mut last) = (0, None);
        let passed = self.keys.slice(first, end, most_bytes, |key, record| {
            if shown(&self.veils, key, record.stamp) {
                return visit(key, record);
            }
            hidden_bytes += (KEY_BYTES / 8 + key.len()) as u64;
            stop_if(hidden_bytes > most_bytes, key, &mut last)
        });
        passed.or(last)
    }

    fn mark(&self) -> T::Mark {
        self.swept().mark()
    }

    fn difference(&self, older: &T::Mark) -> T::Difference {
        self.swept().difference(older)
    }

    fn changes<V>(&self, difference: &T::Difference, after: Option<&[u8]>, visit: V)
    where
        V: FnMut(&[u8], Option<RecordRef<'_>>) -> ControlFlow<()>,
    {
        self.swept().changes(difference, after, visit);
    }

    fn len(&self) -> u64 {
        self.len
    }
}

impl<T: Clone> Veiled<T> {
    /// The engine's own snapshot, for images.
    pub(crate) fn swept(&self) -> &T {
        assert!(self.veils.is_empty(), "I10: an image would have keys that are gone");
        &self.keys
    }
}
