//! Deletes many keys at one revision: all keys of a range, or of a lease.
//!
//! From cluster version 2 on, a command deletes at most the first 512 keys one by one. A [range
//! tombstone](crate::range_delete) hides the rest at once. Only the individual deletes are recorded
//! as mutations in the state hash.
//!
//! *Tombstone collection* later removes the hidden keys from the storage engine. It also counts
//! them, because a delete's result includes the number of deleted keys. Normally, the learner runs
//! the collection in small steps between later slots.

use std::ops::ControlFlow;

use bytes::Bytes;
use synod_protocol::command::BatchVersion;
use synod_protocol::message::KeyRange;
use synod_protocol::metamorphic::Cap;
use synod_protocol::{LeaseId, Revision};

use super::ApplyContext;
use crate::storage::{PREFETCH_KEYS, Storage};

/// The maximum number of keys of a range or a lease that are deleted one by one. A tombstone covers
/// the rest. Changing this limit would change the state hash, so it is part of the definition of
/// cluster version 2.
const INLINE_KEYS: Cap<usize> = Cap::size(512, 1..=3);
/// The delete of a range (but not of a lease) also switches to a tombstone once the deleted values
/// total this many bytes. This limit is part of cluster version 2 too.
const INLINE_BYTES: Cap<usize> = Cap::size(4 << 20, 1..=200);
/// After a delete of this many keys, the engine gets a hint that scans can skip the range.
const EMPTY_RANGE_MIN_KEYS: Cap<u64> = Cap::size(100, 1..=4);
/// The number of bytes that `collect_step` reads at a time. A command calls that function if it
/// can't leave the collection to the learner, for example because a put needs the freed storage
/// quota. This number affects neither the state nor any command's result.
const COLLECT_STEP_BYTES: Cap<u64> = Cap::size(64 << 10, 1..=1_000);

impl<S: Storage> ApplyContext<'_, S> {
    /// Deletes the keys of a range, and returns how many keys it has counted so far. Keys under a
    /// tombstone are normally counted later, by the collection.
    ///
    /// `step` is the index of this delete's result among the transaction's results. After the
    /// collection, the learner adds the tombstone's keys to the count at that index. `step` is
    /// `None` if the results are too large to be returned.
    pub(super) fn remove_range(
        &mut self,
        keys: KeyRange<&[u8]>,
        revision: Revision,
        step: Option<usize>,
    ) -> u64 {
        let (mut first, mut bytes, mut rest) = (Vec::new(), 0, None);
        let _stopped = self.scan(&keys, &mut |key, record| {
            let key = Bytes::copy_from_slice(key);
            if self.may_use_tombstone() && (first.len() == INLINE_KEYS.get() || bytes >= INLINE_BYTES.get()) {
                rest = Some(KeyRange { first: key, end: keys.end.map(Bytes::copy_from_slice) });
                return ControlFlow::Break(());
            }
            bytes += record.value.len();
            first.push(key);
            ControlFlow::Continue(())
        });

        let count = first.iter().filter(|key| self.remove(key, revision)).count() as u64;
        let count = count + rest.map_or(0, |rest| self.remove_by_tombstone(rest, None, revision, step));
        if count >= EMPTY_RANGE_MIN_KEYS.get() {
            self.storage.emptied(keys);
        }
        count
    }

    /// Deletes the keys of a lease. Returns whether the lease had any.
    pub(super) fn remove_attached(&mut self, lease: LeaseId, revision: Revision) -> bool {
        let max_inline = if self.may_use_tombstone() { INLINE_KEYS.get() } else { usize::MAX };
        let mut keys = self.leases.keys_of(lease, Bytes::new());
        let first: Vec<Bytes> = keys.by_ref().take(max_inline).cloned().collect();
        let rest = keys.next().map(move |next| KeyRange {
            first: next.clone(),
            end: KeyRange::one(keys.last().unwrap_or(next).clone()).end,
        });

        for batch in first.chunks(PREFETCH_KEYS.get()) {
            self.storage.expect(batch.iter().map(|key| &key[..]));
            batch.iter().for_each(|key| _ = self.remove(key, revision));
        }
        if let Some(rest) = rest {
            self.remove_by_tombstone(rest, Some(lease), revision, None);
        }
        !first.is_empty()
    }

    fn may_use_tombstone(&self) -> bool {
        self.batch_version >= BatchVersion::V2
    }

    /// Deletes `keys` by adding a range tombstone, and returns how many keys it has counted so far.
    ///
    /// On a learner, the `ApplyObserver` (which is notified of a slot's effects) has a history. The
    /// learner collects the tombstone later to complete that history, so this returns 0. If the
    /// `ApplyObserver` has no history, as with `()`, no later collection is expected. This function
    /// then collects the tombstone at once, and returns the number of deleted keys.
    fn remove_by_tombstone(
        &mut self,
        keys: KeyRange,
        lease: Option<LeaseId>,
        revision: Revision,
        step: Option<usize>,
    ) -> u64 {
        self.storage.add_tombstone(
            keys.clone(),
            lease,
            revision,
            self.leases,
            self.authorizer.quota().cloned(),
        );

        if let Some(history) = self.observer.past() {
            // Reserve a place in the history for the deletes, and report that their count is still
            // to come.
            history.open_hole(keys);
            self.observer.sweeps(revision, step);
            return 0;
        }

        let mut count = 0;
        while !self.storage.is_collected() {
            count = self.collect_step().unwrap_or(count);
        }
        count
    }

    /// Runs one step of tombstone collection. If this step finishes counting a tombstone's keys,
    /// returns their number.
    pub(super) fn collect_step(&mut self) -> Option<u64> {
        self.storage.collect(COLLECT_STEP_BYTES.get(), self.leases, self.authorizer, self.observer)
    }
}
