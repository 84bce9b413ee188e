//! Decides who may renew or revoke a lease, or attach a key to it (A8: no user can keep alive or
//! end another user's lease). These clients pass the check:
//!
//! - the lease's *owner*, which is the user who created it;
//! - any *operator*, which is a client with all permissions;
//! - if the lease has keys, any user who can write all of them;
//! - if the lease has neither keys nor an owner, any user with some write permission.
//!
//! Revoking a lease deletes its keys, so even the owner also needs permission to write them. The
//! `auth` module checks that.
//!
//! Owners are recorded from cluster version 2 on, in clusters that have users.
//!
//! Attaching a key to an operator's lease is exempt from this check, so that an operator can create
//! a lease for a user. Once the user has attached a key, the third case above lets the user renew
//! and revoke the lease.

use synod_protocol::LeaseId;
use synod_protocol::command::{BatchVersion, Operation, Refusal, decode_lease_ids};
use synod_protocol::fair_scheduling::within_quota;
use synod_protocol::metamorphic::Cap;
use synod_protocol::rights::{Access, Actor};

use super::ApplyContext;
use crate::auth::{Permission, required_permissions};
use crate::lease::MAX_LEASES;
use crate::lease::owners::OPERATOR;
use crate::storage::Storage;

/// The maximum number of leases per user. Leases cost time, because learners check all of them for
/// expiry four times a second.
const MAX_LEASES_PER_USER: Cap<u64> = Cap::limit(100_000, 1..=4);

impl<S: Storage> ApplyContext<'_, S> {
    /// Refuses an operation on a lease that `actor` may not manage. Also refuses a grant if the
    /// user already owns too many leases.
    pub(super) fn check_lease_ownership(
        &self,
        actor: &Actor,
        operation: Operation<&[u8]>,
    ) -> Result<(), Refusal> {
        if !depends_on_owners(operation)
            || self.batch_version < BatchVersion::V2
            || self.leases.is_empty()
            || self.authorizer.is_operator(actor)
        {
            return Ok(());
        }

        let (user_name, owners) = (actor.borrowed().name(), self.leases.owners());
        let is_permitted = |permission| self.authorizer.check(actor, [permission], self.leases).is_ok();
        let may_manage = |lease| match owners.get(lease) {
            Some(owner) if owner == user_name => true,
            _ if self.leases.get(lease).is_none() => true,
            _ if self.has_keys(lease) => is_permitted(Permission::Attached(lease, Access::Write)),
            owner => owner.is_none() && is_permitted(Permission::AnyWrite),
        };

        let owned = owners.count_of(user_name);
        let is_allowed = match operation {
            Operation::Grant { .. }
                if owned >= MAX_LEASES_PER_USER.get()
                    || !within_quota(owned, self.leases.len(), MAX_LEASES.get()) =>
            {
                return Err(Refusal::TooManyLeases { limit: owned });
            }
            Operation::Renew { leases } => decode_lease_ids(leases).all(may_manage),
            Operation::Revoke { lease } => may_manage(lease),
            Operation::Txn { .. } => {
                required_permissions(operation, self.batch_version).into_iter().all(|permission| {
                    match permission {
                        Permission::Attached(lease, _) => {
                            owners.get(lease) == Some(OPERATOR) || may_manage(lease)
                        }
                        _ => true,
                    }
                })
            }
            _ => true,
        };
        if is_allowed { Ok(()) } else { Err(Refusal::Denied) }
    }

    fn has_keys(&self, lease: LeaseId) -> bool {
        self.leases.keys_of(lease, bytes::Bytes::new()).next().is_some()
    }

    /// Records `actor` as the owner of a lease that was just granted.
    pub(super) fn record_owner(&mut self, lease: LeaseId, actor: Option<&Actor>) {
        if self.batch_version >= BatchVersion::V2 && !self.authorizer.rights().users.is_empty() {
            let user = actor.filter(|actor| !self.authorizer.is_operator(actor));
            self.leases.owners_mut().set(lease, user.map_or(OPERATOR, |user| user.borrowed().name()));
        }
    }
}

/// Whether the outcome of a user's operation may depend on who owns a lease.
pub(crate) fn depends_on_owners(operation: Operation<&[u8]>) -> bool {
    matches!(
        operation,
        Operation::Grant { .. } | Operation::Renew { .. } | Operation::Revoke { .. } | Operation::Txn { .. }
    )
}
