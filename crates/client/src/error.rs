//! The error type of namespaces, transactions and caches.

use bytes::Bytes;

use crate::outcome::{CallError, Failure};
use crate::recipe_error::RecipeError;

/// An error of any type, from a codec or from a transaction's closure.
pub type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// Why a call of a [`Namespace`](crate::Namespace), a [`Transaction`](crate::Transaction) or a
/// [`Cache`](crate::Cache) didn't succeed. Unless it [is unknown](Error::is_unknown), the call has
/// written nothing. `?` converts the errors of all other calls of a client to this type.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A call to the cluster has failed, or its outcome is unknown.
    #[error(transparent)]
    Call(#[from] CallError),
    /// A transaction's deadline came before it could commit.
    #[error(
        "the transaction didn't commit before its deadline, after {conflicts} conflicts: nothing was done; try again, or \
         give it more time with `Client::with_deadline`"
    )]
    #[non_exhaustive]
    TimedOut {
        /// How often it conflicted with other writes.
        conflicts: u32,
    },
    /// A value can't be encoded or decoded.
    #[error("the value of the key {:?} doesn't fit its type: {cause}; nothing was done", String::from_utf8_lossy(.key))]
    #[non_exhaustive]
    Codec {
        /// The whole key, with the prefix of its namespace.
        key: Bytes,
        /// The codec's error.
        cause: BoxError,
    },
    /// The lock or the leadership on which the call depends is lost.
    #[error("the lock or the leadership is lost: nothing was done; stop the work that it protects")]
    Fenced,
    /// A lock, an election or a counter has failed for a reason of its own. Their failed calls
    /// become [`Error::Call`].
    #[error(transparent)]
    Recipe(RecipeError),
    /// A transaction's closure has given up with [`Error::abort`].
    #[error(transparent)]
    Aborted(BoxError),
}

impl Error {
    /// The error with which a closure gives up its transaction, for a reason of its own.
    pub fn abort(reason: impl Into<BoxError>) -> Error {
        Error::Aborted(reason.into())
    }

    /// Whether the call has had no effect, and may succeed if it is made again later.
    pub fn is_retryable(&self) -> bool {
        match self {
            Error::Call(error) => error.is_retryable(),
            Error::Recipe(error) => error.is_retryable(),
            Error::TimedOut { .. } => true,
            Error::Codec { .. } | Error::Fenced | Error::Aborted(_) => false,
        }
    }

    /// Whether the write may have taken effect, or may still do so. See
    /// [`Client::settle`](crate::Client::settle).
    pub fn is_unknown(&self) -> bool {
        matches!(self, Error::Call(CallError::Unknown))
    }
}

impl From<Failure> for Error {
    fn from(failure: Failure) -> Error {
        Error::Call(failure.into())
    }
}

impl From<RecipeError> for Error {
    fn from(error: RecipeError) -> Error {
        match error {
            RecipeError::Call(error) => Error::Call(error),
            RecipeError::Lost | RecipeError::NotANumber => Error::Recipe(error),
        }
    }
}
