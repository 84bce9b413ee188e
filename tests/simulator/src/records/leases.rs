//! Leases, worked out from the rules that their holders know: a lease ends when it is revoked, or
//! by a command that names its last renewal; its keys go with it.

use std::collections::BTreeMap;

use bytes::Bytes;
use synod_protocol::command::decode_lease_ids;
use synod_protocol::{LeaseId, Revision, Slot};

use super::Records;

#[derive(Default)]
pub(super) struct Leases {
    /// The slot of each lease's last renewal.
    pub(super) renewed: BTreeMap<LeaseId, Slot>,
    /// Which keys go with which lease.
    pub(super) of_keys: BTreeMap<Bytes, LeaseId>,
}

impl Records {
    pub(super) fn grant(&mut self, slot: Slot, lease: LeaseId) {
        self.leases.renewed.insert(lease, slot);
    }

    pub(crate) fn has_lease(&self, lease: LeaseId) -> bool {
        self.leases.renewed.contains_key(&lease)
    }

    /// Renews leases. Returns how many there are no more.
    pub(super) fn renew(&mut self, slot: Slot, leases: &[u8]) -> u64 {
        let last = |lease| self.leases.renewed.get_mut(&lease).map(|last| *last = slot);
        decode_lease_ids(leases).map(last).filter(Option::is_none).count() as u64
    }

    /// Ends a lease. Returns whether that removed keys.
    pub(super) fn end(&mut self, slot: Slot, revision: Revision, lease: LeaseId) -> bool {
        self.leases.renewed.remove(&lease);
        let its = self.leases.of_keys.iter().filter(|(_, of)| **of == lease);
        let keys: Vec<Bytes> = its.map(|(key, _)| key.clone()).collect();
        for key in &keys {
            self.change(slot, revision, key, None, None);
        }
        !keys.is_empty()
    }

    /// A learner has proposed the expiry of a lease. Returns whether the lease ends.
    pub(crate) fn expire(&mut self, slot: Slot, lease: LeaseId, renewed: Slot) -> bool {
        let has_expired = self.leases.renewed.get(&lease) == Some(&renewed);
        if has_expired {
            self.end(slot, self.revision().next(), lease);
        }
        has_expired
    }
}
