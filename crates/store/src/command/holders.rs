//! Whose a lease is: theirs who made it, or may write all its keys. Only they keep or end it.
//!
//! Makers are noted under the second rules, in clusters that have users. A lease without a maker
//! and without keys belongs to all who may write anything. An operator may make a lease for a user:
//! it becomes the user's with its first key.

use synod_protocol::LeaseId;
use synod_protocol::budget::{Who, has_place};
use synod_protocol::cap::Cap;
use synod_protocol::command::{Operation, Refusal, Rules, leases_in};
use synod_protocol::rights::{Access, Actor};

use super::State;
use crate::guard::{Need, needs};
use crate::lease::MOST;
use crate::storage::Storage;

/// Leases of one user, at most: learners look at every lease four times a second.
const MOST_OF_USER: Cap<u64> = Cap::rule(100_000, 1..=4);

impl<S: Storage> State<'_, S> {
    /// Refuses what a user does with others' leases, and a lease beyond the user's share.
    pub(super) fn check_holder(&self, actor: &Actor, operation: Operation<&[u8]>) -> Result<(), Refusal> {
        let is_bound = self.rules >= Rules::SECOND && !self.leases.is_empty();
        let who = Who::of(actor.borrowed()).filter(|_| is_bound && !self.guard.is_operator(actor));
        let Some(who) = who else { return Ok(()) };
        let may = |need| self.guard.check(actor, [need], self.leases).is_ok();
        let holds = |lease| match self.leases.maker(lease) {
            Some(maker) if maker == who => true,
            _ if self.leases.get(lease).is_none() => true,
            _ if self.has_keys(lease) => may(Need::Attached(lease, Access::Write)),
            maker => maker.is_none() && may(Need::AnyWrite),
        };
        let own = self.leases.made_by(who);
        let is_allowed = match operation {
            Operation::Grant { .. }
                if own >= MOST_OF_USER.get() || !has_place(own, self.leases.len(), MOST.get()) =>
            {
                return Err(Refusal::TooManyLeases { limit: own });
            }
            Operation::Renew { leases } => leases_in(leases).all(holds),
            Operation::Revoke { lease } => holds(lease),
            Operation::Txn { .. } => needs(operation).into_iter().all(|need| match need {
                Need::Attached(lease, _) => self.leases.maker(lease) == Some(Who::OPERATOR) || holds(lease),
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
            self.leases
                .set_maker(lease, user.and_then(|user| Who::of(user.borrowed())).unwrap_or(Who::OPERATOR));
        }
    }
}
