//! The error type of connecting by addresses, or as the environment says.

use std::fmt;

use synod_protocol::cluster::ReadError;

/// Why no client was created.
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum ConnectError {
    /// An address, a variable of the environment or a certificate's file is missing or wrong.
    #[error("{0}")]
    Invalid(String),
    /// The cluster file can't be used.
    #[error(transparent)]
    File(#[from] ReadError),
    /// Each address has refused this client's certificate, its lack of one, or its limits, or is on
    /// another host though connections aren't encrypted.
    #[error("{0}")]
    Mismatch(String),
    /// No cluster was reached in time. The text says why: no address has answered, the cluster
    /// isn't formed, or its members aren't at the addresses that it names.
    #[error("{0}")]
    Unreachable(String),
}

/// Shows the message too, since `unwrap` and a `main` that returns the error print this form.
impl fmt::Debug for ConnectError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ConnectError::Invalid(_) => write!(f, "Invalid({self})"),
            ConnectError::File(_) => write!(f, "File({self})"),
            ConnectError::Mismatch(_) => write!(f, "Mismatch({self})"),
            ConnectError::Unreachable(_) => write!(f, "Unreachable({self})"),
        }
    }
}

impl ConnectError {
    /// Whether connecting may succeed later without a change of the settings.
    pub fn is_retryable(&self) -> bool {
        matches!(self, ConnectError::Unreachable(_))
    }
}
