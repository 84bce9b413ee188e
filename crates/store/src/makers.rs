//! Who made each lease.
//!
//! The first release knows no makers, and a learner may go back to it. S7 holds all the same:
//!
//! 1. A slot under the first rules makes every learner forget all makers.
//! 2. An image with users has an item for each lease's maker, even if there is none. The first
//!    release drops these items. So a state that went through it is recognised: its makers are
//!    *lost*, until all forget them.
//! 3. Such a state isn't used for a slot that asks for makers: see
//!    [`can_apply`](crate::StateMachine::can_apply).

use std::sync::Arc;

use imbl::OrdMap;
use synod_protocol::LeaseId;
use synod_protocol::rights::Rights;

use crate::places::Places;

/// The maker's name for whoever may do everything. No user has it.
pub(crate) const OPERATOR: &str = "";

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Makers {
    names: OrdMap<LeaseId, Arc<str>>,
    pub(crate) made: Places,
    /// Whether other learners may know makers that aren't here.
    pub(crate) are_lost: bool,
}

impl Makers {
    pub(crate) fn of(&self, lease: LeaseId) -> Option<&str> {
        self.names.get(&lease).map(|name| &**name)
    }

    pub(crate) fn set(&mut self, lease: LeaseId, name: &str) {
        self.end(lease);
        self.names.insert(lease, self.made.take(name));
    }

    pub(crate) fn end(&mut self, lease: LeaseId) {
        if let Some(name) = self.names.remove(&lease) {
            self.made.leave(&name);
        }
    }

    #[cold]
    pub(crate) fn forget(&mut self) {
        *self = Makers::default();
    }

    /// Operators get the leases of removed users: a new user of that name is somebody else.
    pub(crate) fn follow(&mut self, rights: &Rights) {
        let is_gone = |name: &str| name != OPERATOR && !rights.users.contains_key(name);
        if rights.users.is_empty() {
            self.forget();
        } else if self.made.names().any(is_gone) {
            for (lease, _) in self.names.clone().iter().filter(|(_, name)| is_gone(name)) {
                self.set(*lease, OPERATOR);
            }
        }
    }
}

/// All possible makers, in order. An image names a maker by its place among them.
pub(crate) fn possible(rights: &Rights) -> impl Iterator<Item = Option<&str>> {
    [None, Some(OPERATOR)].into_iter().chain(rights.users.keys().map(|name| Some(name.as_str())))
}
