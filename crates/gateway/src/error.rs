//! Maps Synod's errors to etcd's gRPC codes and messages. Clients compare these texts, so they must
//! not change.

use synod_client::rights::Unfit;
use synod_client::{CallError, Failure, RecipeError};
use synod_protocol::command::Refusal;
use tonic::{Code, Status};

/// Why a call failed, as the gRPC status that the client gets.
#[derive(Clone, Debug)]
pub(crate) struct EtcdError(pub(crate) Status);

impl EtcdError {
    /// An error with etcd's prefix `etcdserver: `.
    pub(crate) fn new(code: Code, text: &str) -> EtcdError {
        EtcdError(Status::new(code, format!("etcdserver: {text}")))
    }

    /// Whether this is the same error as `other`.
    pub(crate) fn is(&self, other: &EtcdError) -> bool {
        self.0.message() == other.0.message()
    }

    /// Whether the cluster hasn't answered.
    pub(crate) fn is_outage(&self) -> bool {
        self.is(&EtcdError::no_leader()) || self.is(&EtcdError::timed_out())
    }

    pub(crate) fn invalid(text: &str) -> EtcdError {
        EtcdError::new(Code::InvalidArgument, text)
    }

    pub(crate) fn compacted() -> EtcdError {
        EtcdError::new(Code::OutOfRange, "mvcc: required revision has been compacted")
    }

    pub(crate) fn future() -> EtcdError {
        EtcdError::new(Code::OutOfRange, "mvcc: required revision is a future revision")
    }

    pub(crate) fn busy() -> EtcdError {
        EtcdError::new(Code::ResourceExhausted, "too many requests")
    }

    pub(crate) fn no_leader() -> EtcdError {
        EtcdError::new(Code::Unavailable, "no leader")
    }

    pub(crate) fn no_lease() -> EtcdError {
        EtcdError::new(Code::NotFound, "requested lease not found")
    }

    pub(crate) fn denied() -> EtcdError {
        EtcdError::new(Code::PermissionDenied, "permission denied")
    }

    pub(crate) fn bad_token() -> EtcdError {
        EtcdError::new(Code::Unauthenticated, "invalid auth token")
    }

    pub(crate) fn no_user() -> EtcdError {
        EtcdError::new(Code::FailedPrecondition, "user name not found")
    }

    pub(crate) fn no_role() -> EtcdError {
        EtcdError::new(Code::FailedPrecondition, "role name not found")
    }

    /// The outcome is unknown: the call may have taken effect. Clients that get this read again.
    pub(crate) fn timed_out() -> EtcdError {
        EtcdError::new(Code::Unavailable, "request timed out")
    }
}

impl From<EtcdError> for Status {
    fn from(EtcdError(status): EtcdError) -> Status {
        status
    }
}

impl From<CallError> for EtcdError {
    fn from(error: CallError) -> EtcdError {
        match error {
            CallError::Unknown => EtcdError::new(Code::Unavailable, "request timed out"),
            CallError::Failed(failure) => EtcdError::from(failure),
        }
    }
}

impl From<Failure> for EtcdError {
    fn from(failure: Failure) -> EtcdError {
        match failure {
            Failure::NoQuorum { .. } => EtcdError::no_leader(),
            Failure::Closed => EtcdError::new(Code::Unavailable, "server stopped"),
            Failure::Mismatch { .. } => EtcdError(Status::failed_precondition(failure.to_string())),
            Failure::Busy | Failure::TooManySessions => EtcdError::busy(),
            Failure::Compacted { .. } => EtcdError::compacted(),
            Failure::Future => EtcdError::future(),
            Failure::Refused(refusal) => EtcdError::from(refusal),
        }
    }
}

impl From<Unfit> for EtcdError {
    fn from(error: Unfit) -> EtcdError {
        let text = match error {
            Unfit::NoUser => return EtcdError::no_user(),
            Unfit::NoRole => return EtcdError::no_role(),
            Unfit::UnnamedUser => return EtcdError::invalid("user name is empty"),
            Unfit::UnnamedRole => return EtcdError::invalid("role name is empty"),
            Unfit::RootStays => return EtcdError::invalid("invalid auth management"),
            Unfit::TooMuch => return EtcdError(Status::resource_exhausted(error.to_string())),
            Unfit::UserExists => "user name already exists",
            Unfit::RoleExists => "role name already exists",
            Unfit::NotGiven => "role is not granted to the user",
            Unfit::NotGranted => "permission is not granted to the role",
            Unfit::NoRoot => "root user does not exist",
            Unfit::RootWithoutRole => "root user does not have root role",
        };
        EtcdError::new(Code::FailedPrecondition, text)
    }
}

impl From<Refusal> for EtcdError {
    fn from(refusal: Refusal) -> EtcdError {
        match refusal {
            Refusal::FULL => EtcdError::new(Code::ResourceExhausted, "mvcc: database space exceeded"),
            Refusal::KeyTooLong { .. } | Refusal::ValueTooLong { .. } => {
                EtcdError::invalid("request is too large")
            }
            Refusal::DuplicateKey => EtcdError::invalid("duplicate key given in txn request"),
            Refusal::Unsound => EtcdError::invalid("too many operations in txn request"),
            Refusal::NoLease => EtcdError::no_lease(),
            Refusal::LeaseExists => EtcdError::new(Code::FailedPrecondition, "lease already exists"),
            Refusal::Future { .. } => EtcdError::future(),
            Refusal::Denied => EtcdError::denied(),
            Refusal::NotLoggedIn => EtcdError::invalid("user name is empty"),
            Refusal::LoginOver => EtcdError::bad_token(),
            Refusal::Unfit(error) => EtcdError::from(error),
            Refusal::TooManyKeys { .. } | Refusal::TooManyLeases { .. } | Refusal::LeaseFull { .. } => {
                EtcdError(Status::resource_exhausted(refusal.to_string()))
            }
            Refusal::NoSession
            | Refusal::OutsideWindow
            | Refusal::Restoring
            | Refusal::NotEmpty { .. }
            | Refusal::BadRevision
            | Refusal::OtherBackup { .. } => EtcdError(Status::unavailable(refusal.to_string())),
        }
    }
}

impl From<RecipeError> for EtcdError {
    fn from(error: RecipeError) -> EtcdError {
        match error {
            RecipeError::Call(error) => error.into(),
            RecipeError::Lost => EtcdError(Status::unknown("mutex: session is expired")),
            RecipeError::NotANumber => EtcdError(Status::unknown(error.to_string())),
        }
    }
}
