//! Maps Synod's errors to etcd's gRPC codes and messages. Clients compare these texts, so they must
//! not change.

pub(crate) mod details;

use std::error::Error;
use std::fmt;
use std::panic::Location;
use std::sync::Arc;

use synod_client::rights::RightsError;
use synod_client::{CallError, Failure, RecipeError};
use synod_protocol::Size;
use synod_protocol::command::Refusal;
use tonic::{Code, Status};

use crate::member_list::ChangeError;

/// The reason why a request failed. The errors that the gateway's own code must recognize have
/// their own variants, and the rest are `Other`.
#[derive(Clone, Debug)]
pub(crate) enum EtcdError {
    Compacted,
    Future,
    KeyNotFound,
    Busy,
    /// A request's results exceed its tenant's memory quota.
    MemoryQuota,
    /// Too little of the response budget is free at the moment. That budget is one memory limit for
    /// the responses of all tenants together.
    OverBudget,
    /// A request's results exceed the part of the response budget that one response may use.
    ResponseTooLarge {
        max_bytes: usize,
    },
    NoLeader,
    /// The outcome is unknown, so the request may have taken effect. To find out, the client must
    /// read the keys.
    TimedOut,
    Denied,
    NotLoggedIn,
    /// The request requires root or another existing user, and the common name in the client's
    /// certificate isn't a user.
    UnknownCaller,
    BadToken,
    /// The cluster's CA signed the client's certificate, but issued it for a Synod process or for
    /// another cluster.
    ForeignCertificate,
    /// A bug: see [`EtcdError::internal`].
    Internal(&'static str),
    Other(Status),
}

/// A marker that is set as the `source` of each status that denies access, so that the denial can
/// be recognized and logged.
#[derive(Debug)]
struct Denial;

impl fmt::Display for Denial {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("denied")
    }
}

impl Error for Denial {}

/// Whether this status denies access because of missing permissions or credentials.
pub(crate) fn is_denial(status: &Status) -> bool {
    status.source().is_some_and(|source| source.is::<Denial>())
}

/// A marker that is set as the `source` of a status that rejects a request or its value as too
/// large. Its `Display` text explains how to raise the limit. That advice appears only in the log,
/// because the client must receive etcd's exact message.
#[derive(Debug)]
pub(crate) struct TooLarge;

impl fmt::Display for TooLarge {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(
            "to raise the limit (up to 4 MiB), run `synod admin limit --value-bytes`, or in etcd mode set \
             --max-request-bytes on all members",
        )
    }
}

impl Error for TooLarge {}

/// Marks a status as [`TooLarge`].
pub(crate) fn too_large(mut status: Status) -> Status {
    status.set_source(Arc::new(TooLarge));
    status
}

pub(crate) fn is_too_large(status: &Status) -> bool {
    status.source().is_some_and(|source| source.is::<TooLarge>())
}

fn with_prefix(code: Code, text: &str) -> Status {
    Status::new(code, format!("etcdserver: {text}"))
}

impl EtcdError {
    /// An error with etcd's prefix `etcdserver: `.
    pub(crate) fn new(code: Code, text: &str) -> EtcdError {
        EtcdError::Other(with_prefix(code, text))
    }

    /// Logs a state that should be impossible, and returns an internal error, so that a bug isn't
    /// mistaken for an outage.
    #[track_caller]
    pub(crate) fn internal(what: &'static str) -> EtcdError {
        tracing::error!("internal error; please report this bug: {what} ({})", Location::caller());
        EtcdError::Internal(what)
    }

    /// Whether the request failed because the cluster didn't answer.
    pub(crate) fn is_outage(&self) -> bool {
        matches!(self, EtcdError::NoLeader | EtcdError::TimedOut)
    }

    pub(crate) fn invalid(text: &str) -> EtcdError {
        EtcdError::new(Code::InvalidArgument, text)
    }

    /// The error for a transaction that is too large only because of its puts with `ignore_value`.
    /// Synod writes the current values of those keys again, so they add to the transaction's size.
    pub(crate) fn kept_values_too_large(kept_bytes: usize) -> EtcdError {
        let cause = format!(
            "puts with ignore_value refer to at least {kept_bytes} bytes of existing values. Synod writes those values \
             again, so they count towards the size limit of a transaction: split it into smaller transactions"
        );
        let status = with_prefix(Code::InvalidArgument, "request is too large");
        EtcdError::Other(too_large(details::with_cause(&status, cause)))
    }

    pub(crate) fn no_lease() -> EtcdError {
        EtcdError::new(Code::NotFound, "requested lease not found")
    }

    pub(crate) fn no_user() -> EtcdError {
        EtcdError::new(Code::FailedPrecondition, "user name not found")
    }

    pub(crate) fn no_role() -> EtcdError {
        EtcdError::new(Code::FailedPrecondition, "role name not found")
    }

    /// The error message that the client receives.
    pub(crate) fn message(&self) -> String {
        Status::from(self.clone()).message().into()
    }
}

impl From<ChangeError> for EtcdError {
    fn from(error: ChangeError) -> EtcdError {
        let code = match error {
            ChangeError::Invalid(_) => Code::InvalidArgument,
            ChangeError::NotFound => Code::NotFound,
            ChangeError::Precondition(_) => Code::FailedPrecondition,
            ChangeError::Unhealthy => Code::Unavailable,
            ChangeError::TimedOut => return EtcdError::TimedOut,
        };
        EtcdError::new(code, &error.to_string())
    }
}

impl From<EtcdError> for Status {
    fn from(error: EtcdError) -> Status {
        let denial = |code, text| {
            let mut status = with_prefix(code, text);
            status.set_source(Arc::new(Denial));
            status
        };
        match error {
            EtcdError::Compacted => {
                with_prefix(Code::OutOfRange, "mvcc: required revision has been compacted")
            }
            EtcdError::Future => {
                with_prefix(Code::OutOfRange, "mvcc: required revision is a future revision")
            }
            EtcdError::KeyNotFound => with_prefix(Code::InvalidArgument, "key not found"),
            EtcdError::ResponseTooLarge { max_bytes } => Status::resource_exhausted(format!(
                "the results would take too much memory: this server's limit for one response is {}\n\
                 hint: read the keys with range requests outside a transaction, or raise the server's memory limit",
                Size(max_bytes as u64)
            )),
            EtcdError::Busy | EtcdError::OverBudget => {
                with_prefix(Code::ResourceExhausted, "too many requests")
            }
            EtcdError::MemoryQuota => Status::resource_exhausted(Refusal::MEMORY_QUOTA_EXCEEDED.to_string()),
            EtcdError::NoLeader => with_prefix(Code::Unavailable, "no leader"),
            EtcdError::TimedOut => with_prefix(Code::Unavailable, "request timed out"),
            EtcdError::Denied => denial(Code::PermissionDenied, "permission denied"),
            EtcdError::NotLoggedIn => denial(Code::InvalidArgument, "user name is empty"),
            EtcdError::UnknownCaller => denial(Code::FailedPrecondition, "user name not found"),
            EtcdError::BadToken => denial(Code::Unauthenticated, "invalid auth token"),
            EtcdError::ForeignCertificate => denial(
                Code::PermissionDenied,
                "permission denied: the client certificate is neither this cluster's client.pem nor a \
                 user's certificate (create one with `synod admin certificates --user`, or with the \
                 Helm chart's tls.users)",
            ),
            EtcdError::Internal(what) => Status::internal(format!(
                "internal error in the gateway: {what}. If this request was a write, it may have taken \
                 effect"
            )),
            EtcdError::Other(status) => status,
        }
    }
}

impl From<CallError> for EtcdError {
    fn from(error: CallError) -> EtcdError {
        match error {
            CallError::Unknown => EtcdError::TimedOut,
            CallError::Failed(failure) => EtcdError::from(failure),
        }
    }
}

impl From<Failure> for EtcdError {
    fn from(failure: Failure) -> EtcdError {
        match failure {
            Failure::NoQuorum { .. } => EtcdError::NoLeader,
            Failure::Closed => EtcdError::new(Code::Unavailable, "server stopped"),
            Failure::Mismatch { .. } => EtcdError::Other(Status::failed_precondition(failure.to_string())),
            Failure::Busy | Failure::TooManySessions => EtcdError::Busy,
            Failure::Compacted { .. } => EtcdError::Compacted,
            Failure::Future => EtcdError::Future,
            Failure::Refused(refusal) => EtcdError::from(refusal),
        }
    }
}

impl From<RightsError> for EtcdError {
    fn from(error: RightsError) -> EtcdError {
        let text = match error {
            RightsError::NoUser => return EtcdError::no_user(),
            RightsError::NoRole => return EtcdError::no_role(),
            RightsError::UnnamedUser => return EtcdError::invalid("user name is empty"),
            RightsError::UnnamedRole => return EtcdError::invalid("role name is empty"),
            RightsError::RootStays => return EtcdError::invalid("invalid auth management"),
            RightsError::TooMuch => return EtcdError::Other(Status::resource_exhausted(error.to_string())),
            RightsError::UserExists => "user name already exists",
            RightsError::RoleExists => "role name already exists",
            RightsError::NotGiven => "role is not granted to the user",
            RightsError::NotGranted => "permission is not granted to the role",
            RightsError::NoRoot => "root user does not exist",
            RightsError::RootWithoutRole => "root user does not have root role",
        };
        EtcdError::new(Code::FailedPrecondition, text)
    }
}

impl From<Refusal> for EtcdError {
    fn from(refusal: Refusal) -> EtcdError {
        match refusal {
            Refusal::FULL => EtcdError::new(Code::ResourceExhausted, "mvcc: database space exceeded"),
            Refusal::MEMORY_QUOTA_EXCEEDED => EtcdError::MemoryQuota,
            Refusal::KeyTooLong { .. } => EtcdError::invalid("request is too large"),
            Refusal::ValueTooLong { .. } => {
                EtcdError::Other(too_large(EtcdError::invalid("request is too large").into()))
            }
            Refusal::DuplicateKey => EtcdError::invalid("duplicate key given in txn request"),
            Refusal::Unsound => EtcdError::invalid("too many operations in txn request"),
            Refusal::NoLease => EtcdError::no_lease(),
            Refusal::LeaseExists => EtcdError::new(Code::FailedPrecondition, "lease already exists"),
            Refusal::Future { .. } => EtcdError::Future,
            Refusal::Denied => EtcdError::Denied,
            Refusal::NotLoggedIn => EtcdError::NotLoggedIn,
            Refusal::LoginOver => EtcdError::BadToken,
            Refusal::Unfit(error) => EtcdError::from(error),
            Refusal::TooManyKeys { .. } | Refusal::TooManyLeases { .. } | Refusal::LeaseFull { .. } => {
                EtcdError::Other(Status::resource_exhausted(refusal.to_string()))
            }
            Refusal::NoSession
            | Refusal::OutsideWindow
            | Refusal::Restoring
            | Refusal::NotEmpty { .. }
            | Refusal::BadRevision
            | Refusal::OtherBackup { .. } => EtcdError::Other(Status::unavailable(refusal.to_string())),
        }
    }
}

impl From<RecipeError> for EtcdError {
    fn from(error: RecipeError) -> EtcdError {
        match error {
            RecipeError::Call(error) => error.into(),
            RecipeError::Lost => EtcdError::Other(Status::unknown("mutex: session is expired")),
            RecipeError::NotANumber => EtcdError::Other(Status::unknown(error.to_string())),
        }
    }
}
