//! The audit log: one `tracing` event for each write that takes effect, such as a put, a delete or
//! a lease grant. Some commands aren't logged, such as lease renewals.
//!
//! A retried request is logged only once, because logging comes after deduplication (S9: a command
//! takes effect at most once). A line is built only from the replicated state. So every learner
//! logs the same lines, even when it applies a slot again after a restart.

use synod_protocol::command::{AdminCommand, Operation, Outcome, SessionId};
use synod_protocol::request_log::{AUDIT_TARGET, LoggedKeys, loggable};
use synod_protocol::rights::{Access, RightsChange};
use synod_protocol::{LeaseId, Revision, wire};

use super::ApplyContext;
use crate::storage::Storage;

/// The fields of one audit log line. The line never includes the written value.
#[derive(Default)]
struct Line {
    operation: &'static str,
    /// The revision of the write, if the write changed any keys.
    revision: Option<Revision>,
    keys: Option<LoggedKeys>,
    value_bytes: Option<usize>,
    lease: Option<LeaseId>,
    auth: Option<AuthChange>,
}

/// What a change of users or roles has changed. It never includes a password, its hash, or a key
/// for signing tokens.
#[derive(Default)]
struct AuthChange {
    name: &'static str,
    user: Option<String>,
    role: Option<String>,
    access: Option<Access>,
    keys: Option<LoggedKeys>,
}

impl AuthChange {
    fn of(change: &RightsChange) -> AuthChange {
        use RightsChange::*;
        let (name, user, role) = match change {
            AddUser { user, .. } => ("user_add", Some(user), None),
            RemoveUser { user } | RetireUser { user } => ("user_remove", Some(user), None),
            SetPassword { user, password: Some(_) } => ("password_set", Some(user), None),
            SetPassword { user, password: None } => ("password_remove", Some(user), None),
            Give { user, role } => ("user_grant_role", Some(user), Some(role)),
            Take { user, role } => ("user_revoke_role", Some(user), Some(role)),
            AddRole { role } => ("role_add", None, Some(role)),
            RemoveRole { role } => ("role_remove", None, Some(role)),
            Grant { role, .. } => ("role_grant_permission", None, Some(role)),
            Revoke { role, .. } => ("role_revoke_permission", None, Some(role)),
            RequireLogin { .. } => ("auth_enable", None, None),
            RequireNoLogin => ("auth_disable", None, None),
            Restore(_) | RetireNames { .. } => ("restore", None, None),
            ReuseName { user } => ("user_reuse_name", Some(user), None),
        };

        let (access, keys) = match change {
            Grant { access, keys, .. } => (Some(*access), Some(keys)),
            Revoke { keys, .. } => (None, Some(keys)),
            _ => (None, None),
        };
        AuthChange {
            name,
            user: user.map(|user| loggable(user.as_bytes())),
            role: role.map(|role| loggable(role.as_bytes())),
            access,
            keys: keys.map(|keys| LoggedKeys::range(keys.borrowed())),
        }
    }
}

impl<S: Storage> ApplyContext<'_, S> {
    /// Logs a successful request, and reports it to the observer, which may know its client.
    #[cold]
    pub(crate) fn audit_call(&mut self, session: SessionId, operation: Operation<&[u8]>, outcome: Outcome) {
        let changed_keys = outcome.written_revision().is_some();
        match self.line_of(operation, outcome) {
            Some(line) => self.audit(&line),
            None if changed_keys || matches!(operation, Operation::Revoke { .. }) => {}
            None => return,
        }
        self.observer.audited(session, self.apply_state.time_us, self.apply_state.revision, changed_keys);
    }

    /// The line of a successful request. This doesn't cover puts, range deletes, lease revocations
    /// and lease expiries. Those are logged where they are executed, because they can be part of
    /// different kinds of commands.
    fn line_of(&self, operation: Operation<&[u8]>, outcome: Outcome) -> Option<Line> {
        let line = |operation| Line { operation, ..Line::default() };
        Some(match (operation, outcome) {
            (Operation::Delete { key }, Outcome::Deleted { revision: revision @ Some(_) }) => {
                Line { revision, keys: Some(LoggedKeys::one(key)), ..line("delete") }
            }
            (Operation::Grant { lease, .. }, _) => Line { lease: Some(lease), ..line("lease_grant") },
            (Operation::Compact { revision }, _) if revision > Revision::ZERO => line("compact"),
            (Operation::RestoreEnd { .. }, _) => line("restore"),
            (Operation::Limit { .. }, Outcome::LIMIT_SET) => line("limit"),
            (Operation::Rights { change }, _) => {
                match AdminCommand::decode(change, self.batch_version.into()) {
                    None => {
                        let auth = wire::decode_opaque(change).ok().as_ref().map(AuthChange::of);
                        Line { auth, ..line("auth") }
                    }
                    Some(AdminCommand::RaiseValueLimit(_)) => line("limit"),
                    Some(_) => return None,
                }
            }
            _ => return None,
        })
    }

    #[cold]
    pub(super) fn audit_put(
        &self,
        key: &[u8],
        value_bytes: usize,
        lease: Option<LeaseId>,
        revision: Revision,
    ) {
        let keys = Some(LoggedKeys::one(key));
        self.audit(&Line {
            operation: "put",
            revision: Some(revision),
            keys,
            value_bytes: Some(value_bytes),
            lease,
            auth: None,
        });
    }

    #[cold]
    pub(super) fn audit_delete(&self, keys: LoggedKeys, revision: Revision) {
        let operation = if keys.range_end.is_some() { "delete_range" } else { "delete" };
        self.audit(&Line { operation, revision: Some(revision), keys: Some(keys), ..Line::default() });
    }

    pub(super) fn audit_lease(&self, operation: &'static str, lease: LeaseId, revision: Option<Revision>) {
        self.audit(&Line { operation, revision, lease: Some(lease), ..Line::default() });
    }

    fn audit(&self, line: &Line) {
        let Some(user) = self.audited_user else { return };
        let auth = line.auth.as_ref();
        let permission = auth.and_then(|auth| auth.keys.as_ref());
        tracing::info!(
            target: AUDIT_TARGET,
            time_us = self.apply_state.time_us,
            revision = line.revision.unwrap_or(self.apply_state.revision).0,
            operation = line.operation,
            user = (!user.is_empty()).then(|| loggable(user.as_bytes())),
            key = line.keys.as_ref().map(|keys| keys.key.as_str()),
            range_end = line.keys.as_ref().and_then(|keys| keys.range_end.as_deref()),
            value_bytes = line.value_bytes,
            lease = line.lease.map(tracing::field::display),
            change = auth.map(|auth| auth.name),
            target_user = auth.and_then(|auth| auth.user.as_deref()),
            role = auth.and_then(|auth| auth.role.as_deref()),
            permission = auth.and_then(|auth| auth.access).map(tracing::field::display),
            permission_key = permission.map(|keys| keys.key.as_str()),
            permission_range_end = permission.and_then(|keys| keys.range_end.as_deref()),
            changed_keys = line.revision.is_some(),
        );
    }
}
