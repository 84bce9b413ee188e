//! Leases, and the keys that are attached to them.
//!
//! A lease is granted for a time to live. It ends when it is revoked, or by a command that learners
//! propose if it wasn't renewed for that time; its keys are removed with it. Which key has which
//! lease is kept here, not in the keys' records, so a cluster without leases pays nothing for them.
//! The maps are persistent: an image of them costs next to nothing. Absent on purpose: time.

use std::ops::Bound;

use bytes::Bytes;
use imbl::{OrdMap, OrdSet};
use synod_protocol::cap::Cap;
use synod_protocol::command::Refusal;
use synod_protocol::message::Keys;
use synod_protocol::{LeaseId, Slot};

use crate::makers::Makers;

/// Leases at most.
pub(crate) const MOST: Cap<u64> = Cap::rule(1_000_000, 4..=24);
/// Keys of one lease, at most.
pub(crate) const MOST_KEYS: Cap<u64> = Cap::rule(100_000, 3..=12);

/// A lease that hasn't ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Lease {
    /// Milliseconds after its last renewal for which it lives on, at least.
    pub ttl_ms: u64,
    /// Slot of its last renewal.
    pub renewed: Slot,
    /// How many keys are attached to it, with those that wait for a sweep.
    pub keys: u64,
}

/// The leases that haven't ended. A copy costs next to nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Leases {
    granted: OrdMap<LeaseId, Lease>,
    /// The lease of each attached key.
    of_keys: OrdMap<Bytes, LeaseId>,
    /// The same pairs in the order of the leases.
    attached: OrdSet<(LeaseId, Bytes)>,
    pub(crate) makers: Makers,
    /// Which of these pairs don't count, since their keys wait for a sweep. The oldest first.
    loose: Vec<Loose>,
}

/// The pairs of a range: all, or those of one lease.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Loose {
    keys: Keys,
    lease: Option<LeaseId>,
    /// But for these keys, which were attached later.
    anew: OrdSet<Bytes>,
}

impl Loose {
    fn has(&self, key: &[u8], id: LeaseId) -> bool {
        self.lease.is_none_or(|lease| lease == id) && self.keys.contains(key) && !self.anew.contains(key)
    }
}

impl Leases {
    /// Grants a lease. Returns false if there is one with this id.
    pub(crate) fn grant(&mut self, id: LeaseId, ttl_ms: u64, slot: Slot) -> bool {
        let is_new = !self.granted.contains_key(&id);
        if is_new {
            // Keys of an earlier lease with this id may wait for their sweep.
            let keys = self.pairs_of(id, Bytes::new()).count() as u64;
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
        self.makers.end(id);
        self.makers.are_lost &= !self.granted.is_empty();
    }

    /// The lease with the highest id.
    pub(crate) fn last(&self) -> Option<LeaseId> {
        self.granted.get_max().map(|(id, _)| *id)
    }

    /// Refuses to attach a key to a lease that doesn't exist or is full.
    pub(crate) fn check(&self, id: LeaseId) -> Result<(), Refusal> {
        match self.get(id) {
            None => Err(Refusal::NoLease),
            Some(lease) if lease.keys >= MOST_KEYS.get() && self.key_count(id) >= MOST_KEYS.get() => {
                Err(Refusal::LeaseFull { limit: MOST_KEYS.get() })
            }
            Some(_) => Ok(()),
        }
    }

    /// A key is set or removed: from now on it belongs to this lease, or to none.
    #[inline]
    pub(crate) fn attach(&mut self, key: &[u8], id: Option<LeaseId>) {
        if self.of_keys.is_empty() && id.is_none() {
            return;
        }
        for loose in self.loose.iter_mut().filter(|loose| id.is_some_and(|id| loose.has(key, id))) {
            loose.anew.insert(Bytes::copy_from_slice(key));
        }
        let before = self.of_keys.get(key).copied();
        if before == id {
            return;
        }
        let key = Bytes::copy_from_slice(key);
        if let Some(before) = before {
            self.of_keys.remove(&key);
            self.attached.remove(&(before, key.clone()));
            self.count(before, |keys| keys - 1);
        }
        if let Some(id) = id {
            self.of_keys.insert(key.clone(), id);
            self.attached.insert((id, key));
            self.count(id, |keys| keys + 1);
        }
    }

    /// These keys are gone. Each will be released.
    pub(crate) fn loosen(&mut self, keys: Keys, lease: Option<LeaseId>) {
        self.loose.push(Loose { keys, lease, anew: OrdSet::new() });
    }

    /// Forgets the lease that a key had when it went.
    pub(crate) fn release(&mut self, key: &[u8]) {
        if self.of(key).is_none() {
            self.attach(key, None);
        }
    }

    /// All keys of the oldest [`Leases::loosen`] are released.
    pub(crate) fn all_released(&mut self) {
        self.loose.remove(0);
    }

    fn is_loose(&self, key: &[u8], id: LeaseId) -> bool {
        self.loose.iter().any(|loose| loose.has(key, id))
    }

    /// How many keys a lease has.
    pub fn key_count(&self, id: LeaseId) -> u64 {
        match self.loose.is_empty() {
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
        self.pairs_of(id, first).filter(move |key| !self.is_loose(key, id))
    }

    fn pairs_of(&self, id: LeaseId, first: Bytes) -> impl Iterator<Item = &Bytes> + '_ {
        let its = self.attached.range((id, first)..).take_while(move |(lease, _)| *lease == id);
        its.map(|(_, key)| key)
    }

    /// The lease of a key.
    #[inline]
    pub fn of(&self, key: &[u8]) -> Option<LeaseId> {
        if self.of_keys.is_empty() {
            None
        } else {
            self.of_keys.get(key).copied().filter(|id| !self.is_loose(key, *id))
        }
    }

    /// Whether there are none.
    pub fn is_empty(&self) -> bool {
        self.granted.is_empty()
    }

    pub(crate) fn len(&self) -> u64 {
        self.granted.len() as u64
    }

    /// The leases after this one, in the order of their ids.
    pub fn after(&self, after: Option<LeaseId>) -> impl Iterator<Item = (LeaseId, Lease)> + '_ {
        let first = after.map_or(Bound::Unbounded, Bound::Excluded);
        self.granted.range::<_, LeaseId>((first, Bound::Unbounded)).map(|(id, lease)| (*id, *lease))
    }

    /// The attached keys after this one, in order, each with its lease.
    pub(crate) fn keys_after(&self, after: Option<&[u8]>) -> impl Iterator<Item = (&Bytes, LeaseId)> + '_ {
        let first = after.map_or(Bound::Unbounded, Bound::Excluded);
        self.of_keys.range::<_, [u8]>((first, Bound::Unbounded)).map(|(key, id)| (key, *id))
    }
}
