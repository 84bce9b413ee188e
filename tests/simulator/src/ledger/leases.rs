//! I21: no lease ends early, however clocks drift and processes pause.

use std::collections::BTreeMap;

use synod_protocol::LeaseId;

use super::Ledger;
use crate::plan::Us;
use crate::violation::{Check, check};

/// What holders know of their leases.
#[derive(Default)]
pub(super) struct Held {
    /// For each lease, the time up to which its holder may rely on it.
    until: BTreeMap<LeaseId, Us>,
    /// Leases that have expired, and weren't checked yet.
    pub(super) expired: Vec<LeaseId>,
}

impl Ledger {
    /// A holder got the reply that its lease is granted or renewed.
    pub(crate) fn note_held(&mut self, lease: LeaseId, until: Us) {
        let known = self.held.until.entry(lease).or_default();
        *known = until.max(*known);
    }

    /// Whether a lease exists after the chosen slots.
    pub(crate) fn has_lease(&self, lease: LeaseId) -> bool {
        self.records.has_lease(lease)
    }

    /// Checks the leases that have just expired. Returns how many there were.
    pub(crate) fn check_expired(&mut self, now: Us) -> Result<u64, crate::violation::Violation> {
        let expired = std::mem::take(&mut self.held.expired);
        for lease in &expired {
            let until = self.held.until.get(lease).copied().unwrap_or_default();
            let early: Check = check(until <= now, "I21", || {
                format!("lease {lease} has expired {} us before its holder could know", until - now)
            });
            early?;
        }
        Ok(expired.len() as u64)
    }
}
