//! Removing many keys at one revision: those of a range, or of a lease.
//!
//! Under the second rules only the first keys are removed one by one, and go into the hash chain.
//! The rest is [swept away](crate::sweeping) later.

use std::ops::ControlFlow;

use bytes::Bytes;
use synod_protocol::cap::Cap;
use synod_protocol::command::Rules;
use synod_protocol::message::Keys;
use synod_protocol::{LeaseId, Revision};

use super::State;
use crate::storage::{READ_TOGETHER, Storage};

/// Keys that are removed one by one, and the bytes of a range's values. Part of the second rules.
const FIRST_KEYS: Cap<usize> = Cap::part(512, 1..=3);
const FIRST_BYTES: Cap<usize> = Cap::part(4 << 20, 1..=200);
/// Keys whose removal leaves a stretch that is worth skipping.
const MANY: Cap<u64> = Cap::part(100, 1..=4);
/// Bytes that are swept in one go while a command waits. No outcome depends on it.
const PART_BYTES: Cap<u64> = Cap::part(64 << 10, 1..=1_000);

impl<S: Storage> State<'_, S> {
    /// Removes the keys of a range. Returns how many there were, but for those that the witness
    /// counts later for `step`.
    pub(super) fn remove_range(&mut self, keys: Keys<&[u8]>, revision: Revision, step: Option<usize>) -> u64 {
        let (mut first, mut bytes, mut rest) = (Vec::new(), 0, None);
        let _stopped = self.each(&keys, &mut |key, record| {
            let key = Bytes::copy_from_slice(key);
            if self.may_sweep() && (first.len() == FIRST_KEYS.get() || bytes >= FIRST_BYTES.get()) {
                rest = Some(Keys { first: key, end: keys.end.map(Bytes::copy_from_slice) });
                return ControlFlow::Break(());
            }
            bytes += record.value.len();
            first.push(key);
            ControlFlow::Continue(())
        });
        let count = first.iter().filter(|key| self.remove(key, revision)).count() as u64;
        let count = count + rest.map_or(0, |rest| self.remove_rest(rest, None, revision, step));
        if count >= MANY.get() {
            self.storage.emptied(keys);
        }
        count
    }

    /// Removes the keys of a lease. Returns whether it had any.
    pub(super) fn remove_attached(&mut self, lease: LeaseId, revision: Revision) -> bool {
        let most = if self.may_sweep() { FIRST_KEYS.get() } else { usize::MAX };
        let mut keys = self.leases.keys_of(lease, Bytes::new());
        let first: Vec<Bytes> = keys.by_ref().take(most).cloned().collect();
        let rest = keys.next().map(move |next| Keys {
            first: next.clone(),
            end: Keys::one(keys.last().unwrap_or(next).clone()).end,
        });
        for some in first.chunks(READ_TOGETHER.get()) {
            self.storage.expect(some.iter().map(|key| &key[..]));
            some.iter().for_each(|key| _ = self.remove(key, revision));
        }
        if let Some(rest) = rest {
            self.remove_rest(rest, Some(lease), revision, None);
        }
        !first.is_empty()
    }

    fn may_sweep(&self) -> bool {
        self.rules >= Rules::SECOND
    }

    /// Returns how many keys were swept away here, for a witness that doesn't sweep.
    fn remove_rest(
        &mut self,
        keys: Keys,
        lease: Option<LeaseId>,
        revision: Revision,
        step: Option<usize>,
    ) -> u64 {
        self.storage.veil(keys.clone(), lease, revision, self.leases, self.guard.count.clone());
        if let Some(past) = self.witness.past() {
            past.open_hole(keys);
            self.witness.sweeps(revision, step);
            return 0;
        }
        let mut count = 0;
        while !self.storage.is_swept() {
            count = self.sweep().unwrap_or(count);
        }
        count
    }

    /// Sweeps a part. Returns the number of a sweep's keys, once it has counted them.
    pub(super) fn sweep(&mut self) -> Option<u64> {
        self.storage.sweep(PART_BYTES.get(), self.leases, self.guard, self.witness)
    }
}
