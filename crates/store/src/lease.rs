//! Leases, and the keys that are attached to them (D22).
//!
//! A lease is granted for a time to live. It ends when it is revoked, or by lease expiry: a command
//! that learners propose if the lease was not renewed for that time. Its keys are deleted with it.
//! Attachments are kept here and not in the keys' records, so a cluster without leases pays nothing
//! for them. The maps are persistent, so a snapshot of them is cheap. Clocks are the learner's
//! business.

pub(crate) mod owners;

use std::ops::Bound;

use bytes::Bytes;
use imbl::{OrdMap, OrdSet};
use synod_protocol::command::Refusal;
use synod_protocol::message::KeyRange;
use synod_protocol::metamorphic::Cap;
use synod_protocol::{LeaseId, Slot};

use crate::footprint::{ALLOCATION_BYTES, entry_bytes};
use owners::LeaseOwners;

/// The maximum number of leases.
pub const MAX_LEASES: Cap<u64> = Cap::limit(1_000_000, 4..=24);
/// The maximum number of keys attached to one lease.
pub(crate) const MAX_KEYS: Cap<u64> = Cap::limit(100_000, 3..=12);

/// A lease that hasn't ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Lease {
    /// The time to live: the lease lasts at least this many milliseconds after its last renewal.
    pub ttl_ms: u64,
    /// Slot of its last renewal.
    pub renewed: Slot,
    /// The number of attached keys, including deleted ones that tombstone collection has not
    /// reached.
    pub keys: u64,
}

/// The lease table. A clone shares the memory.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Leases {
    granted: OrdMap<LeaseId, Lease>,
    /// The lease of each attached key.
    by_key: OrdMap<Bytes, LeaseId>,
    /// The same pairs in the order of the leases.
    attached: OrdSet<(LeaseId, Bytes)>,
    /// The total length of the attached keys.
    key_bytes: u64,
    owners: LeaseOwners,
    /// For each uncollected range tombstone, oldest first, the attachments that no longer count.
    pending: Vec<PendingDetach>,
}

/// The attachments under one range tombstone: all in its range, or only those of one lease.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct PendingDetach {
    keys: KeyRange,
    lease: Option<LeaseId>,
    /// Exceptions: the keys that were attached again after the delete.
    reattached: OrdSet<Bytes>,
}

impl PendingDetach {
    fn covers(&self, key: &[u8], id: LeaseId) -> bool {
        self.lease.is_none_or(|lease| lease == id)
            && self.keys.contains(key)
            && !self.reattached.contains(key)
    }
}

impl Leases {
    /// Grants a lease. Returns false if there is one with this id.
    pub(crate) fn grant(&mut self, id: LeaseId, ttl_ms: u64, slot: Slot) -> bool {
        let is_new = !self.granted.contains_key(&id);
        if is_new {
            // Keys of an earlier lease with this id may still wait for tombstone collection.
            let keys = self.attachments_of(id, Bytes::new()).count() as u64;
            self.granted.insert(id, Lease { ttl_ms, renewed: slot, keys });
        }
        is_new
    }

    /// Renews a lease. Returns false if there is none.
    pub(crate) fn renew(&mut self, id: LeaseId, slot: Slot) -> bool {
        self.granted.get_mut(&id).map(|lease| lease.renewed = slot).is_some()
    }

    /// Ends a lease whose keys are gone.
    pub(crate) fn end(&mut self, id: LeaseId) {
        self.granted.remove(&id);
        self.owners.end(id);
        if self.granted.is_empty() {
            self.owners.set_lost(false);
        }
    }

    /// The lease-owner table.
    #[inline]
    pub(crate) fn owners(&self) -> &LeaseOwners {
        &self.owners
    }

    pub(crate) fn owners_mut(&mut self) -> &mut LeaseOwners {
        &mut self.owners
    }

    /// Drops the attachments, for a snapshot that is written without them.
    pub(crate) fn forget_keys(&mut self) {
        (self.by_key, self.attached, self.key_bytes) = Default::default();
    }

    /// The lease with the highest id.
    pub(crate) fn last(&self) -> Option<LeaseId> {
        self.granted.get_max().map(|(id, _)| *id)
    }

    /// Refuses to attach a key to a lease that doesn't exist or is full.
    pub(crate) fn check(&self, id: LeaseId) -> Result<(), Refusal> {
        match self.get(id) {
            None => Err(Refusal::NoLease),
            Some(lease) if lease.keys >= MAX_KEYS.get() && self.key_count(id) >= MAX_KEYS.get() => {
                Err(Refusal::LeaseFull { limit: MAX_KEYS.get() })
            }
            Some(_) => Ok(()),
        }
    }

    /// A key is set or removed: from now on it belongs to this lease, or to none.
    #[inline]
    pub(crate) fn attach(&mut self, key: &[u8], id: Option<LeaseId>) {
        if self.by_key.is_empty() && id.is_none() {
            return;
        }
        for pending in self.pending.iter_mut().filter(|pending| id.is_some_and(|id| pending.covers(key, id)))
        {
            pending.reattached.insert(Bytes::copy_from_slice(key));
        }
        let before = self.by_key.get(key).copied();
        if before == id {
            return;
        }
        let key = Bytes::copy_from_slice(key);
        if let Some(before) = before {
            self.key_bytes -= key.len() as u64;
            self.by_key.remove(&key);
            self.attached.remove(&(before, key.clone()));
            self.count(before, |keys| keys - 1);
        }
        if let Some(id) = id {
            self.key_bytes += key.len() as u64;
            self.by_key.insert(key.clone(), id);
            self.attached.insert((id, key));
            self.count(id, |keys| keys + 1);
        }
    }

    /// Hides the attachments under a new range tombstone. Its collection will detach each key.
    pub(crate) fn begin_detach(&mut self, keys: KeyRange, lease: Option<LeaseId>) {
        self.pending.push(PendingDetach { keys, lease, reattached: OrdSet::new() });
    }

    /// Detaches a key that tombstone collection has reached, unless it was attached again.
    pub(crate) fn detach_deleted(&mut self, key: &[u8]) {
        if self.lease_of(key).is_none() {
            self.attach(key, None);
        }
    }

    /// Ends the oldest [`Leases::begin_detach`], all of whose keys are detached.
    pub(crate) fn finish_detach(&mut self) {
        self.pending.remove(0);
    }

    fn is_pending_detach(&self, key: &[u8], id: LeaseId) -> bool {
        self.pending.iter().any(|pending| pending.covers(key, id))
    }

    /// How many keys a lease has.
    pub fn key_count(&self, id: LeaseId) -> u64 {
        match self.pending.is_empty() {
            true => self.get(id).map_or(0, |lease| lease.keys),
            false => self.keys_of(id, Bytes::new()).count() as u64,
        }
    }

    fn count(&mut self, id: LeaseId, change: impl FnOnce(u64) -> u64) {
        if let Some(lease) = self.granted.get_mut(&id) {
            lease.keys = change(lease.keys);
        }
    }

    pub(crate) fn get(&self, id: LeaseId) -> Option<Lease> {
        self.granted.get(&id).copied()
    }

    /// The keys of a lease from `first` on, in order.
    pub fn keys_of(&self, id: LeaseId, first: Bytes) -> impl Iterator<Item = &Bytes> + '_ {
        let mut keys = self.attachments_of(id, first);
        std::iter::from_fn(move || {
            loop {
                let key = keys.next()?;
                let Some(pending) = self.pending.iter().find(|pending| pending.covers(key, id)) else {
                    return Some(key);
                };

                // Under a tombstone, only the keys that were attached again count.
                let next = pending.reattached.get_next(key).or(pending.keys.end.as_ref())?;
                keys = self.attachments_of(id, next.clone());
            }
        })
        .fuse()
    }

    fn attachments_of(&self, id: LeaseId, first: Bytes) -> impl Iterator<Item = &Bytes> + '_ {
        let attachments = self.attached.range((id, first)..).take_while(move |(lease, _)| *lease == id);
        attachments.map(|(_, key)| key)
    }

    /// The lease of a key.
    #[inline]
    pub fn lease_of(&self, key: &[u8]) -> Option<LeaseId> {
        if self.by_key.is_empty() {
            None
        } else {
            self.by_key.get(key).copied().filter(|id| !self.is_pending_detach(key, *id))
        }
    }

    /// Whether there are no leases.
    pub fn is_empty(&self) -> bool {
        self.granted.is_empty()
    }

    /// The number of leases and attached keys together.
    pub fn item_count(&self) -> u64 {
        (self.granted.len() + self.by_key.len()) as u64
    }

    /// About how many bytes of memory the table takes.
    pub(crate) fn memory_bytes(&self) -> u64 {
        // Both maps share one copy of a key, whose reference count is a second allocation.
        let attachment_bytes = 2 * entry_bytes::<(Bytes, LeaseId)>() + 3 * ALLOCATION_BYTES;
        let attached_bytes = self.by_key.len() as u64 * attachment_bytes + self.key_bytes;
        self.len() * entry_bytes::<(LeaseId, Lease)>() + attached_bytes + self.owners.memory_bytes()
    }

    pub(crate) fn len(&self) -> u64 {
        self.granted.len() as u64
    }

    /// The leases after this one, in the order of their ids.
    pub fn iter_after(&self, after: Option<LeaseId>) -> impl Iterator<Item = (LeaseId, Lease)> + '_ {
        let first = after.map_or(Bound::Unbounded, Bound::Excluded);
        self.granted.range::<_, LeaseId>((first, Bound::Unbounded)).map(|(id, lease)| (*id, *lease))
    }

    /// The first key from `from` on that is attached to any lease.
    pub(crate) fn first_key(&self, from: &[u8]) -> Option<&Bytes> {
        self.by_key.range::<_, [u8]>((Bound::Included(from), Bound::Unbounded)).next().map(|(key, _)| key)
    }

    /// The attached keys after this one, in order, each with its lease.
    pub(crate) fn keys_after(&self, after: Option<&[u8]>) -> impl Iterator<Item = (&Bytes, LeaseId)> + '_ {
        let first = after.map_or(Bound::Unbounded, Bound::Excluded);
        self.by_key.range::<_, [u8]>((first, Bound::Unbounded)).map(|(key, id)| (key, *id))
    }
}
