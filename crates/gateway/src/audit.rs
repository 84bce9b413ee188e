//! The audit log's *client lines*, which give the address of the etcd client that has sent a write.
//!
//! Learners log what each write has changed, but they see only the gateway's address. So the
//! gateway logs a separate line, with the same revision as the learners' lines.

use std::any::Any;
use std::net::IpAddr;
use std::sync::Arc;

use synod_client::{At, CallError, Committed, Outcome, Revision, Ticket};
use synod_protocol::Receipt;
use synod_protocol::request_log::AUDIT_CLIENT_TARGET;

/// The client and the method of a request.
#[derive(Clone, Debug)]
pub(crate) struct Requester {
    address: IpAddr,
    method: &'static str,
    /// The context of which the request has a copy. A user's context stays cached only while a
    /// request refers to it.
    _shared_context: Arc<dyn Any + Send + Sync>,
}

/// What a write has done.
#[derive(Clone, Copy)]
pub(crate) enum Effect {
    Nothing,
    ChangedKeys(Revision),
    /// It has changed something else, such as a lease or a user, at this revision if that is known.
    ChangedOther(Option<Revision>),
    /// It has timed out or was cancelled, so it may or may not take effect.
    Unknown,
}

/// The result of a successful write.
pub(crate) trait Written {
    fn effect(&self) -> Effect;
}

impl Written for At<Revision> {
    fn effect(&self) -> Effect {
        Effect::ChangedKeys(self.value)
    }
}

impl Written for At<Committed> {
    fn effect(&self) -> Effect {
        self.value.revision.map_or(Effect::Nothing, Effect::ChangedKeys)
    }
}

impl Written for (Outcome, Option<Receipt>) {
    fn effect(&self) -> Effect {
        let (outcome, receipt) = self;
        let other = Effect::ChangedOther(receipt.as_ref().map(|receipt| receipt.revision));
        outcome.written_revision().map_or(other, Effect::ChangedKeys)
    }
}

/// The end of a wait for a lock or an election. The wait can fail after it has created its ticket.
impl<E, F> Written for Result<Result<(Ticket, Revision), E>, F> {
    fn effect(&self) -> Effect {
        match self {
            Ok(Ok((ticket, _))) => Effect::ChangedKeys(ticket.made),
            Ok(Err(_)) | Err(_) => Effect::Unknown,
        }
    }
}

/// A write in flight. It logs its line when it is dropped, so that a client can't avoid the log by
/// cancelling its request.
pub(crate) struct PendingWrite<'a>(Option<&'a Requester>);

impl<'a> PendingWrite<'a> {
    /// `requester` is `None` while the audit log is off.
    #[inline]
    pub(crate) fn begin(requester: Option<&'a Requester>) -> PendingWrite<'a> {
        PendingWrite(requester)
    }

    #[inline]
    pub(crate) fn end(mut self, result: &Result<impl Written, CallError>) {
        if let Some(requester) = self.0.take() {
            requester.log(match result {
                Ok(written) => written.effect(),
                Err(CallError::Failed(_)) => Effect::Nothing,
                Err(CallError::Unknown) => Effect::Unknown,
            });
        }
    }
}

impl Drop for PendingWrite<'_> {
    #[inline]
    fn drop(&mut self) {
        if let Some(requester) = self.0 {
            requester.log(Effect::Unknown);
        }
    }
}

impl Requester {
    pub(crate) fn new(
        address: IpAddr,
        method: &'static str,
        shared_context: Arc<dyn Any + Send + Sync>,
    ) -> Requester {
        Requester { address, method, _shared_context: shared_context }
    }

    #[cold]
    fn log(&self, effect: Effect) {
        let (revision, changed_keys) = match effect {
            Effect::Nothing => return,
            Effect::ChangedKeys(revision) => (Some(revision), Some(true)),
            Effect::ChangedOther(revision) => (revision, Some(false)),
            Effect::Unknown => (None, None),
        };
        tracing::info!(
            target: AUDIT_CLIENT_TARGET,
            time_us = 0_u64,
            revision = revision.map(|revision| revision.0),
            client = %self.address,
            method = self.method,
            changed_keys,
            outcome = matches!(effect, Effect::Unknown).then_some("unknown"),
        );
    }
}
