//! The audit log: one `tracing` event for each write that takes effect, such as a put, a delete or
//! a lease grant. Some commands aren't logged, such as lease renewals.
//!
//! A retried request is logged only once, because logging comes after deduplication (S9: a command
//! takes effect at most once). A line is built only from the replicated state. So every learner
//! logs the same lines, even when it applies a slot again after a restart.

use synod_protocol::command::{AdminCommand, Operation, Outcome};
use synod_protocol::request_log::{AUDIT_TARGET, LoggedKeys, loggable};
use synod_protocol::{LeaseId, Revision};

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
}

impl<S: Storage> ApplyContext<'_, S> {
    /// Logs a successful request. This doesn't cover puts, range deletes, lease revocations and
    /// lease expiries. Those are logged where they are executed, because they can be part of
    /// different kinds of commands.
    #[cold]
    pub(crate) fn audit_call(&self, operation: Operation<&[u8]>, outcome: Outcome) {
        let operation = match (operation, outcome) {
            (Operation::Delete { key }, Outcome::Deleted { revision: Some(revision) }) => {
                return self.audit_delete(LoggedKeys::one(key), revision);
            }
            (Operation::Grant { lease, .. }, _) => return self.audit_lease("lease_grant", lease, None),
            (Operation::Compact { revision }, _) if revision > Revision::ZERO => "compact",
            (Operation::RestoreEnd { .. }, _) => "restore",
            (Operation::Limit { .. }, Outcome::LIMIT_SET) => "limit",
            (Operation::Rights { change }, _) => {
                match AdminCommand::decode(change, self.batch_version.into()) {
                    None => "auth",
                    Some(AdminCommand::RaiseValueLimit(_)) => "limit",
                    Some(_) => return,
                }
            }
            _ => return,
        };
        self.audit(&Line { operation, ..Line::default() });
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
            changed_keys = line.revision.is_some(),
        );
    }
}
