//! The lease commands: grant, renew, revoke and lease expiry (D22, D24).
//!
//! When a lease ends, all its keys are deleted at one revision.

use synod_protocol::Receipt;
use synod_protocol::command::{Outcome, Refusal, SessionId, decode_lease_ids};
use synod_protocol::{LeaseId, Revision, Slot};

use super::ApplyContext;
use crate::history::HistoryEntry;
use crate::lease::MAX_LEASES;
use crate::storage::Storage;

impl<S: Storage> ApplyContext<'_, S> {
    pub(super) fn grant(&mut self, lease: LeaseId, ttl_ms: u64) -> Result<Outcome, Refusal> {
        if self.leases.len() >= MAX_LEASES.get() {
            return Err(Refusal::TooManyLeases { limit: MAX_LEASES.get() });
        }
        let is_new = self.leases.grant(lease, ttl_ms, self.slot());
        if is_new {
            self.observer.see_other(HistoryEntry::Granted(lease, ttl_ms));
            Ok(Outcome::Granted)
        } else {
            Err(Refusal::LeaseExists)
        }
    }

    pub(super) fn renew(&mut self, leases: &[u8]) -> Outcome {
        let slot = self.slot();
        let gone = decode_lease_ids(leases)
            .filter(|lease| !self.is_restoring(*lease) && !self.leases.renew(*lease, slot))
            .count();
        Outcome::LeasesRenewed { gone: gone as u64 }
    }

    /// Reports the receipt of a renewal, if a client waits for it.
    #[inline(never)]
    pub(super) fn report_ttls(&mut self, call @ (session, _): (SessionId, u64), leases: &[u8]) {
        if self.observer.awaits_receipts(session) {
            let ttls_ms = decode_lease_ids(leases).map(|id| Some(self.leases.get(id)?.ttl_ms)).collect();
            let receipt = Receipt { ttls_ms, ..self.receipt(call) };
            self.observer.receipt(receipt);
        }
    }

    pub(super) fn revoke(&mut self, lease: LeaseId) -> Result<Outcome, Refusal> {
        self.leases.get(lease).ok_or(Refusal::NoLease)?;
        if self.is_restoring(lease) {
            return Err(Refusal::Restoring);
        }
        let revision = self.end(lease);
        self.audit_lease("lease_revoke", lease, revision);
        Ok(Outcome::Deleted { revision })
    }

    /// Ends a lease if `renewed` is still its last renewal.
    pub(crate) fn expire_lease(&mut self, lease: LeaseId, renewed: Slot) {
        let has_expired = self.leases.get(lease).is_some_and(|found| found.renewed == renewed);
        let has_expired = has_expired && !self.is_restoring(lease);
        self.hash.expire_lease(lease, has_expired);
        if has_expired {
            let revision = self.end(lease);
            self.audit_lease("lease_expire", lease, revision);
            self.observer.lease_expired();
        }
    }

    /// Ends a lease. Returns the revision that removed its keys, if it had any.
    fn end(&mut self, lease: LeaseId) -> Option<Revision> {
        let revision = self.apply_state.revision.next();
        let had_keys = self.remove_attached(lease, revision);
        self.leases.end(lease);
        self.observer.see_other(HistoryEntry::Ended(lease));
        if !had_keys {
            return None;
        }
        self.apply_state.revision = revision;
        Some(revision)
    }

    /// The slot that is being applied.
    pub(super) fn slot(&self) -> Slot {
        self.apply_state.applied.next()
    }
}
