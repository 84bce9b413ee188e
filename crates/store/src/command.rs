//! The effect of each command on the replicated state (S7), with one file for each command or
//! family of commands.
//!
//! To add an operation, add a variant in `synod_protocol::command`, a file here, an arm in
//! [`ApplyContext::apply`], and its golden bytes. What all calls have in common, their session and
//! its deduplication of retries, is in [`state_machine`](crate::state_machine).

use std::sync::Arc;

use synod_protocol::Receipt;
use synod_protocol::cluster::Limits;
use synod_protocol::command::{
    AdminCommand, BatchVersion, Command, KeyMetadata, Operation, Outcome, Refusal, SessionId,
};
use synod_protocol::fair_scheduling::{CALL_BYTES, CallerId, is_keepalive};
use synod_protocol::rights::Actor;
use synod_protocol::txn::first_tested_key;
use synod_protocol::{LeaseId, Revision};

use crate::apply_state::ApplyState;
use crate::auth::{Authorizer, required_permissions};
use crate::history::Change;
use crate::lease::Leases;
use crate::observer::{ApplyObserver, TxnResults};
use crate::range_delete::RangeDeleteStorage;
use crate::state_hash::{SlotHasher, kind};
use crate::storage::{RecordRef, Storage};

mod admin;
mod audit;
mod compact;
mod delete;
mod delete_range;
mod import;
mod lease;
pub(crate) mod lease_ownership;
mod put;
mod quota;
mod restore;
mod rights;
pub(crate) mod txn;
mod txn_meter;
mod txn_selection;
mod value_limit;

/// A borrow of the state that an operation may change: everything but the sessions.
pub(crate) struct ApplyContext<'a, S: Storage> {
    /// The limits of the formation. Commands obey [`ApplyContext::limits_in_force`].
    pub(crate) limits: &'a Limits,
    /// The cluster version of the slot that is being applied.
    pub(crate) batch_version: BatchVersion,
    pub(crate) apply_state: &'a mut ApplyState,
    pub(crate) leases: &'a mut Leases,
    pub(crate) authorizer: &'a mut Arc<Authorizer>,
    pub(crate) storage: &'a mut RangeDeleteStorage<S>,
    pub(crate) hash: &'a mut SlotHasher,
    pub(crate) observer: &'a mut dyn ApplyObserver,
    /// Present if the audit log is enabled, and empty if the command has no user.
    pub(crate) audited_user: Option<&'a str>,
}

impl<S: Storage> ApplyContext<'_, S> {
    /// Authorizes and executes the operation of a call. A refused operation changes nothing.
    pub(crate) fn apply(
        &mut self,
        (session, sequence): (SessionId, u64),
        actor: Option<&Actor>,
        operation: Operation<&[u8]>,
    ) -> Result<Outcome, Refusal> {
        operation.check(&self.limits_in_force())?;
        if let Some(actor) = actor.filter(|actor| !self.authorizer.is_unrestricted(actor)) {
            self.authorizer.check(actor, required_permissions(operation, self.batch_version), self.leases)?;
            self.check_lease_ownership(actor, operation)?;
        }
        match operation {
            Operation::Put { key, value } => self.put(key, value),
            Operation::Delete { key } => self.delete(key),
            Operation::Txn { body } => self.apply_txn((session, sequence), actor, body),
            Operation::Restore { key, value, stamp, backup } => {
                self.restore(key, RecordRef { stamp, value }, backup)
            }
            Operation::RestoreEnd { revision, backup } => self.restore_end(revision, backup),
            Operation::RestoreLease { lease, ttl_ms, backup } => self.restore_lease(lease, ttl_ms, backup),
            Operation::RestoreAttached { key, lease, backup } => self.restore_attached(key, lease, backup),
            Operation::Grant { lease, ttl_ms } => {
                self.check_not_loading()?;
                let outcome = self.grant(lease, ttl_ms).inspect(|_| self.record_owner(lease, actor))?;
                Ok(self.with_receipt((session, sequence), outcome))
            }
            Operation::Renew { leases } => {
                self.check_not_loading()?;
                self.report_ttls((session, sequence), leases);
                Ok(self.renew(leases))
            }
            Operation::Revoke { lease } => {
                self.check_not_loading()?;
                let outcome = self.revoke(lease)?;
                Ok(self.with_receipt((session, sequence), outcome))
            }
            // A restore compacts at revision 0, to see whether the cluster answers.
            Operation::Compact { revision }
                if revision > Revision::ZERO && self.check_not_loading().is_err() =>
            {
                Err(Refusal::Restoring)
            }
            Operation::Compact { revision } => self.compact((session, sequence), revision),
            Operation::Rights { change } => {
                let outcome = match AdminCommand::decode(change, self.batch_version.into()) {
                    Some(command) => self.administer(&command),
                    None => self.change_rights(actor, change),
                }?;
                Ok(self.with_receipt((session, sequence), outcome))
            }
            Operation::Limit { total_bytes } => Ok(self.set_quota(total_bytes)),
            // The state machine itself renews and ends sessions.
            Operation::KeepAlive => Ok(Outcome::Renewed),
            Operation::Close => Ok(Outcome::Closed),
        }
    }

    /// The receipt of a call that has just been executed.
    fn receipt(&self, (session, sequence): (SessionId, u64)) -> Receipt {
        let revision = self.apply_state.revision;
        Receipt { session, sequence, revision, was_compacted: false, ttls_ms: Vec::new() }
    }

    /// Reports the receipt of a call that has succeeded with this outcome.
    #[inline(never)]
    fn with_receipt(&mut self, call: (SessionId, u64), outcome: Outcome) -> Outcome {
        let receipt = self.receipt(call);
        self.observer.receipt(receipt);
        outcome
    }

    /// Executes a transaction, and reports its results and its cost to the observer.
    #[inline(never)]
    fn apply_txn(
        &mut self,
        (session, sequence): (SessionId, u64),
        actor: Option<&Actor>,
        body: &[u8],
    ) -> Result<Outcome, Refusal> {
        let mut meter = txn_meter::TxnMeter::new(self.observer.room_bytes(session));
        let done = self.txn(session, body, &mut meter);
        self.observer.read(session, meter.result_bytes(), meter.fits());
        self.observer.took(session, actor, meter.work_bytes());
        let (outcome, steps) = done?;
        if meter.fits() {
            let revision = self.apply_state.revision;
            self.observer.done(TxnResults { session, sequence, revision, steps });
        }
        Ok(outcome)
    }

    /// Sets a key at a revision, and attaches it to this lease or to none.
    pub(super) fn set(&mut self, key: &[u8], value: &[u8], lease: Option<LeaseId>, revision: Revision) {
        let initial = KeyMetadata { created: revision, modified: revision, version: 1 };
        let (observer, leases) = (&mut *self.observer, [self.leases.lease_of(key), lease]);
        let stamp = self.storage.put(key, value, |before| {
            let stamp = before.map_or(initial, |RecordRef { stamp, .. }| KeyMetadata {
                created: stamp.created,
                modified: revision,
                version: stamp.version + 1,
            });
            observer.see(Change { revision, key, before, after: Some(RecordRef { stamp, value }), leases });
            stamp
        });
        self.hash.record(kind::PUT, key, RecordRef { stamp, value });
        self.leases.attach(key, lease);
        if let Some(lease) = lease {
            self.hash.attach(lease);
        }
        if self.audited_user.is_some() {
            self.audit_put(key, value.len(), lease, revision);
        }
    }

    /// Removes a key at a revision, if it is there.
    pub(super) fn remove(&mut self, key: &[u8], revision: Revision) -> bool {
        let (observer, leases) = (&mut *self.observer, [self.leases.lease_of(key), None]);
        let mut value_bytes = 0;
        let on_delete = |before: RecordRef<'_>| {
            value_bytes = before.value.len();
            observer.see(Change { revision, key, before: Some(before), after: None, leases });
        };
        let existed = self.storage.delete(key, on_delete);
        if existed {
            self.hash.delete(key, revision);
            self.release_deleted(key, value_bytes);
            self.leases.attach(key, None);
        }
        existed
    }
}

/// The key that a command will look up. The storage prefetches all keys of a slot together.
#[inline]
pub(crate) fn prefetch_key<'a>(command: &Command<'a>) -> Option<&'a [u8]> {
    match command.unsigned()?.1 {
        Command::Call(call) => call.operation.key_and_value().map(|(key, _)| key),
        Command::Open { .. } | Command::Expire { .. } | Command::Lapse { .. } | Command::Signed { .. } => {
            None
        }
    }
}

/// Like [`prefetch_key`], but for a transaction returns the key of its first condition. That is the
/// only key of a typical guarded update.
#[inline]
pub(crate) fn likely_key<'a>(command: &Command<'a>) -> Option<&'a [u8]> {
    let Command::Call(call) = command.unsigned()?.1 else { return None };
    if let Operation::Txn { body } = call.operation {
        first_tested_key(body)
    } else {
        call.operation.key_and_value().map(|(key, _)| key)
    }
}

/// Charges a call to its user for fair scheduling, whether it is executed, deduplicated or refused.
#[cold]
pub(crate) fn charge_request(
    actor: Actor<&str>,
    operation: Operation<&[u8]>,
    observer: &mut dyn ApplyObserver,
) {
    if actor != Actor::Nobody && !is_keepalive(operation) {
        let bytes = operation.key_and_value().map_or(0, |(key, value)| key.len() + value.len());
        observer.called(CallerId::of_actor(actor), CALL_BYTES + bytes as u64);
    }
}
