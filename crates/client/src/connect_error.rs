//! The error type of `Client::connect_to` and `Client::from_env`.

use std::fmt;

use synod_protocol::cluster::ReadError;

/// The reason why a client couldn't be created.
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum ConnectError {
    /// An address, an environment variable or a certificate file is missing or invalid.
    #[error("{0}")]
    Invalid(String),
    /// The cluster file can't be read, or is invalid.
    #[error(transparent)]
    File(#[from] ReadError),
    /// No address is usable with these settings. For example, the member rejected the client's TLS
    /// setup or limits, or the address is on another host and the client allows only local
    /// connections.
    #[error("{0}")]
    Mismatch(String),
    /// No cluster was reached in time. The message gives the reason. For example, no address
    /// responded, the cluster isn't formed, or its members aren't at their advertised addresses.
    #[error("{0}")]
    Unreachable(String),
}

/// Includes the error message, because `unwrap` and a `main` that returns an error print the
/// `Debug` form.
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
    /// Whether a later attempt to connect may succeed with the same settings.
    pub fn is_retryable(&self) -> bool {
        matches!(self, ConnectError::Unreachable(_))
    }
}
