//! What is told to a client whose call failed: the codes and texts of etcd, which clients compare.

use synod_client::rights::Unfit;
use synod_client::{CallError, Failure};
use synod_protocol::command::Refusal;
use tonic::{Code, Status};

/// Why a call failed.
#[derive(Debug)]
pub(crate) struct Failed(pub(crate) Status);

impl Failed {
    /// An error of etcd's server: the text without its usual beginning.
    pub(crate) fn new(code: Code, text: &str) -> Failed {
        Failed(Status::new(code, format!("etcdserver: {text}")))
    }

    pub(crate) fn invalid(text: &str) -> Failed {
        Failed::new(Code::InvalidArgument, text)
    }

    pub(crate) fn compacted() -> Failed {
        Failed::new(Code::OutOfRange, "mvcc: required revision has been compacted")
    }

    pub(crate) fn future() -> Failed {
        Failed::new(Code::OutOfRange, "mvcc: required revision is a future revision")
    }

    pub(crate) fn busy() -> Failed {
        Failed::new(Code::ResourceExhausted, "too many requests")
    }

    pub(crate) fn no_leader() -> Failed {
        Failed::new(Code::Unavailable, "no leader")
    }

    pub(crate) fn no_lease() -> Failed {
        Failed::new(Code::NotFound, "requested lease not found")
    }

    pub(crate) fn denied() -> Failed {
        Failed::new(Code::PermissionDenied, "permission denied")
    }

    pub(crate) fn bad_token() -> Failed {
        Failed::new(Code::Unauthenticated, "invalid auth token")
    }

    pub(crate) fn no_user() -> Failed {
        Failed::new(Code::FailedPrecondition, "user name not found")
    }

    pub(crate) fn no_role() -> Failed {
        Failed::new(Code::FailedPrecondition, "role name not found")
    }

    /// The call may have been done. Clients that are told this read again.
    pub(crate) fn lost() -> Failed {
        Failed::new(Code::Unavailable, "request timed out")
    }
}

impl From<Failed> for Status {
    fn from(Failed(status): Failed) -> Status {
        status
    }
}

impl From<CallError> for Failed {
    fn from(error: CallError) -> Failed {
        match error {
            CallError::Unknown => Failed::new(Code::Unavailable, "request timed out"),
            CallError::Failed(failure) => Failed::from(failure),
        }
    }
}

impl From<Failure> for Failed {
    fn from(failure: Failure) -> Failed {
        match failure {
            Failure::NoQuorum { .. } => Failed::no_leader(),
            Failure::Closed => Failed::new(Code::Unavailable, "server stopped"),
            Failure::Mismatch { .. } => Failed(Status::failed_precondition(failure.to_string())),
            Failure::Busy | Failure::TooManySessions => Failed::busy(),
            Failure::Compacted { .. } => Failed::compacted(),
            Failure::Future => Failed::future(),
            Failure::Refused(refusal) => Failed::from(refusal),
        }
    }
}

impl From<Unfit> for Failed {
    fn from(unfit: Unfit) -> Failed {
        let text = match unfit {
            Unfit::NoUser => return Failed::no_user(),
            Unfit::NoRole => return Failed::no_role(),
            Unfit::UnnamedUser => return Failed::invalid("user name is empty"),
            Unfit::UnnamedRole => return Failed::invalid("role name is empty"),
            Unfit::RootStays => return Failed::invalid("invalid auth management"),
            Unfit::TooMuch => return Failed(Status::resource_exhausted(unfit.to_string())),
            Unfit::UserExists => "user name already exists",
            Unfit::RoleExists => "role name already exists",
            Unfit::NotGiven => "role is not granted to the user",
            Unfit::NotGranted => "permission is not granted to the role",
            Unfit::NoRoot => "root user does not exist",
            Unfit::RootWithoutRole => "root user does not have root role",
        };
        Failed::new(Code::FailedPrecondition, text)
    }
}

impl From<Refusal> for Failed {
    fn from(refusal: Refusal) -> Failed {
        match refusal {
            Refusal::FULL => Failed::new(Code::ResourceExhausted, "mvcc: database space exceeded"),
            Refusal::KeyTooLong { .. } | Refusal::ValueTooLong { .. } => {
                Failed::invalid("request is too large")
            }
            Refusal::DuplicateKey => Failed::invalid("duplicate key given in txn request"),
            Refusal::Unsound => Failed::invalid("too many operations in txn request"),
            Refusal::NoLease => Failed::no_lease(),
            Refusal::LeaseExists => Failed::new(Code::FailedPrecondition, "lease already exists"),
            Refusal::Future { .. } => Failed::future(),
            Refusal::Denied => Failed::denied(),
            Refusal::NotLoggedIn => Failed::invalid("user name is empty"),
            Refusal::LoginOver => Failed::bad_token(),
            Refusal::Unfit(unfit) => Failed::from(unfit),
            Refusal::TooManyKeys { .. } | Refusal::TooManyLeases { .. } | Refusal::LeaseFull { .. } => {
                Failed(Status::resource_exhausted(refusal.to_string()))
            }
            Refusal::NoSession
            | Refusal::OutsideWindow
            | Refusal::Restoring
            | Refusal::NotEmpty { .. }
            | Refusal::BadRevision
            | Refusal::OtherBackup { .. } => Failed(Status::unavailable(refusal.to_string())),
        }
    }
}
