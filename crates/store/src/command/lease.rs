//! Grant, renew, revoke and lapse: what happens to leases.
//!
//! A lease that ends takes its keys with it, all at one revision.

use synod_protocol::command::{Outcome, Refusal, leases_in};
use synod_protocol::{LeaseId, Revision, Slot};

use super::{State, kind};
use crate::chain::SlotHash;
use crate::lease::MOST;
use crate::storage::Storage;
use crate::witness::Entry;

impl<S: Storage> State<'_, S> {
    pub(super) fn grant(&mut self, lease: LeaseId, ttl_ms: u64) -> Result<Outcome, Refusal> {
        if self.leases.len() >= MOST.get() {
            return Err(Refusal::TooManyLeases { limit: MOST.get() });
        }
        let is_new = self.leases.grant(lease, ttl_ms, self.slot());
        if is_new {
            self.witness.see_other(Entry::Granted(lease, ttl_ms));
            Ok(Outcome::Granted)
        } else {
            Err(Refusal::LeaseExists)
        }
    }

    pub(super) fn renew(&mut self, leases: &[u8]) -> Outcome {
        let slot = self.slot();
        let gone = leases_in(leases)
            .filter(|lease| !self.is_restoring(*lease) && !self.leases.renew(*lease, slot))
            .count();
        Outcome::LeasesRenewed { gone: gone as u64 }
    }

    pub(super) fn revoke(&mut self, lease: LeaseId) -> Result<Outcome, Refusal> {
        self.leases.get(lease).ok_or(Refusal::NoLease)?;
        if self.is_restoring(lease) {
            return Err(Refusal::Restoring);
        }
        Ok(Outcome::Deleted { revision: self.end(lease) })
    }

    /// Ends a lease if `renewed` is still its last renewal.
    pub(crate) fn lapse(&mut self, lease: LeaseId, renewed: Slot) {
        let has_lapsed = self.leases.get(lease).is_some_and(|found| found.renewed == renewed);
        let has_lapsed = has_lapsed && !self.is_restoring(lease);
        self.hash.lapse(lease, has_lapsed);
        if has_lapsed {
            self.end(lease);
        }
    }

    /// Ends a lease. Returns the revision that removed its keys, if it had any.
    fn end(&mut self, lease: LeaseId) -> Option<Revision> {
        let revision = self.progress.revision.next();
        let had_keys = self.remove_attached(lease, revision);
        self.leases.end(lease);
        self.witness.see_other(Entry::Ended(lease));
        if !had_keys {
            return None;
        }
        self.progress.revision = revision;
        Some(revision)
    }

    /// The slot that is being applied.
    fn slot(&self) -> Slot {
        self.progress.applied.next()
    }
}

impl SlotHash {
    /// A lease has lapsed, or was renewed in time.
    fn lapse(&mut self, lease: LeaseId, lapsed: bool) {
        self.parts([&[kind::LAPSE, u8::from(lapsed)], &lease.0.get().to_le_bytes()]);
    }

    /// A key that was just set is attached to a lease.
    pub(super) fn attach(&mut self, lease: LeaseId) {
        self.parts([&[kind::ATTACH], &lease.0.get().to_le_bytes()]);
    }
}
