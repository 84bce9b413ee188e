//! The lease-owner table, which records the user who created each lease (A8: no user can keep alive
//! or end another user's lease).
//!
//! Synod's first release has no such table. If a learner is downgraded to that release and upgraded
//! again, it has lost the owners that the other learners still know. Three rules keep the learners
//! from diverging (S7: all learners have the same state):
//!
//! 1. The loss is detected. If there are users, a snapshot has an owner item for every lease, even
//!    for a lease without an owner. The first release drops these items. So if a loaded state lacks
//!    them, its owners are marked as *lost*.
//! 2. A learner with lost owners doesn't apply a slot whose outcome depends on owners; see
//!    [`can_apply`](crate::StateMachine::can_apply).
//! 3. Applying a slot with commands at cluster version 1, the version of the first release, clears
//!    the table on every learner. All tables are then equal, and no owners count as lost.

use std::sync::Arc;

use imbl::OrdMap;
use synod_protocol::LeaseId;
use synod_protocol::rights::Rights;

use crate::footprint::entry_bytes;
use crate::user_counts::UserCounts;

/// The owner name that is recorded for the leases of operators (clients with all permissions). No
/// user can have this name.
pub(crate) const OPERATOR: &str = "";

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct LeaseOwners {
    names: OrdMap<LeaseId, Arc<str>>,
    counts: UserCounts,
    /// Whether other learners may know owners that this table lacks.
    are_lost: bool,
}

impl LeaseOwners {
    pub(crate) fn get(&self, lease: LeaseId) -> Option<&str> {
        self.names.get(&lease).map(|name| &**name)
    }

    pub(crate) fn memory_bytes(&self) -> u64 {
        self.names.len() as u64 * entry_bytes::<(LeaseId, Arc<str>)>()
    }

    /// The number of leases that the user `name` owns.
    pub(crate) fn count_of(&self, name: &str) -> u64 {
        self.counts.get(name)
    }

    /// Whether other learners may know owners that this table lacks.
    #[inline]
    pub(crate) fn are_lost(&self) -> bool {
        self.are_lost
    }

    pub(crate) fn set_lost(&mut self, are_lost: bool) {
        self.are_lost = are_lost;
    }

    pub(crate) fn set(&mut self, lease: LeaseId, name: &str) {
        self.end(lease);
        self.names.insert(lease, self.counts.increment(name));
    }

    pub(crate) fn end(&mut self, lease: LeaseId) {
        if let Some(name) = self.names.remove(&lease) {
            self.counts.decrement(&name);
        }
    }

    #[cold]
    pub(crate) fn clear(&mut self) {
        *self = LeaseOwners::default();
    }

    /// Hands the leases of removed users to the operators, so that a new user of the same name
    /// doesn't inherit them. Clears the table if no users remain.
    pub(crate) fn on_rights_changed(&mut self, rights: &Rights) {
        let is_removed = |name: &str| name != OPERATOR && !rights.users.contains_key(name);
        if rights.users.is_empty() {
            self.clear();
        } else if self.counts.names().any(is_removed) {
            for (lease, _) in self.names.clone().iter().filter(|(_, name)| is_removed(name)) {
                self.set(*lease, OPERATOR);
            }
        }
    }
}

/// All possible owners of a lease, sorted: no owner, the operators, and each user. A snapshot
/// encodes an owner as an index into this list.
pub(crate) fn owner_candidates(rights: &Rights) -> impl Iterator<Item = Option<&str>> {
    [None, Some(OPERATOR)].into_iter().chain(rights.users.keys().map(|name| Some(name.as_str())))
}
