//! Whose a lease is: theirs who made it, or may write all its keys. Only they keep or end it.
//!
//! Makers are noted under the second rules, in clusters that have users. A lease without a maker
//! and without keys belongs to all who may write anything. An operator may make a lease for a user:
//! it becomes the user's with its first key.

use synod_protocol::LeaseId;
use synod_protocol::budget::has_place;
use synod_protocol::cap::Cap;
use synod_protocol::command::{Operation, Refusal, Rules, leases_in};
use synod_protocol::rights::{Access, Actor};

use super::State;
use crate::guard::{Need, needs};
use crate::lease::MOST;
use crate::makers::OPERATOR;
use crate::storage::Storage;

/// Leases of one user, at most: learners look at every lease four times a second.
const MOST_OF_USER: Cap<u64> = Cap::rule(100_000, 1..=4);

impl<S: Storage> State<'_, S> {
    /// Refuses what a user does with others' leases, and a lease beyond the user's share.
    pub(super) fn check_holder(&self, actor: &Actor, operation: Operation<&[u8]>) -> Result<(), Refusal> {
        if !asks_for_makers(operation)
            || self.rules < Rules::SECOND
            || self.leases.is_empty()
            || self.guard.is_operator(actor)
        {
            return Ok(());
        }
        let (who, makers) = (actor.borrowed().name(), &self.leases.makers);
        let may = |need| self.guard.check(actor, [need], self.leases).is_ok();
        let holds = |lease| match makers.of(lease) {
            Some(maker) if maker == who => true,
            _ if self.leases.get(lease).is_none() => true,
            _ if self.has_keys(lease) => may(Need::Attached(lease, Access::Write)),
            maker => maker.is_none() && may(Need::AnyWrite),
        };
        let own = makers.made.of(who);
        let is_allowed = match operation {
            Operation::Grant { .. }
                if own >= MOST_OF_USER.get() || !has_place(own, self.leases.len(), MOST.get()) =>
            {
                return Err(Refusal::TooManyLeases { limit: own });
            }
            Operation::Renew { leases } => leases_in(leases).all(holds),
            Operation::Revoke { lease } => holds(lease),
            Operation::Txn { .. } => needs(operation).into_iter().all(|need| match need {
                Need::Attached(lease, _) => makers.of(lease) == Some(OPERATOR) || holds(lease),
                _ => true,
            }),
            _ => true,
        };
        if is_allowed { Ok(()) } else { Err(Refusal::Denied) }
    }

    fn has_keys(&self, lease: LeaseId) -> bool {
        self.leases.keys_of(lease, bytes::Bytes::new()).next().is_some()
    }

    /// A lease was granted.
    pub(super) fn note_maker(&mut self, lease: LeaseId, actor: Option<&Actor>) {
        if self.rules >= Rules::SECOND && !self.guard.rights().users.is_empty() {
            let user = actor.filter(|actor| !self.guard.is_operator(actor));
            self.leases.makers.set(lease, user.map_or(OPERATOR, |user| user.borrowed().name()));
        }
    }
}

/// Whether the outcome of a user's operation may depend on who made which lease.
pub(crate) fn asks_for_makers(operation: Operation<&[u8]>) -> bool {
    matches!(
        operation,
        Operation::Grant { .. } | Operation::Renew { .. } | Operation::Revoke { .. } | Operation::Txn { .. }
    )
}
