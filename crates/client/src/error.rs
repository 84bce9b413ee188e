//! The error type of namespaces, transactions and caches.

use std::fmt;

use bytes::Bytes;
use synod_protocol::cluster::ReadError;

use crate::connect_error::ConnectError;
use crate::outcome::{CallError, Failure};
use crate::recipe_error::RecipeError;

/// An error of any type, from a codec or from a transaction's closure.
pub type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// The error of an operation on a [`Namespace`](crate::Namespace), a
/// [`Transaction`](crate::Transaction) or a [`Cache`](crate::Cache). Unless its outcome [is
/// unknown](Error::is_unknown), the operation has written nothing. The `?` operator converts the
/// client's other error types to this type.
///
/// `?` also converts strings, a [`BoxError`], and parsing, I/O and JSON errors, which become
/// [`Error::Aborted`]. For other errors, write `.map_err(Error::abort)?`, or keep their type with
/// [`Client::try_transact`](crate::Client::try_transact).
///
/// ```no_run
/// use synod_client::{Client, Error};
///
/// async fn port() -> Result<u16, Error> {
///     let client = Client::from_env().await?;
///     let value = client.get("port").await?.value.ok_or("no port is set")?;
///     Ok(str::from_utf8(&value)?.parse()?)
/// }
/// ```
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A request to the cluster failed, or its outcome is unknown.
    #[error(transparent)]
    Call(#[from] CallError),
    /// A transaction reached its deadline before it could commit.
    #[error(
        "the transaction timed out {}, and had no effect\n\
         hint: try again, or allow more time with `Client::with_deadline`",
        time_spent(*.conflicts)
    )]
    #[non_exhaustive]
    TimedOut {
        /// How many attempts conflicted with other writes.
        conflicts: u32,
    },
    /// A value can't be encoded or decoded.
    #[error("cannot encode or decode the value of the key {:?}: {cause}; nothing was written", String::from_utf8_lossy(.key))]
    #[non_exhaustive]
    Codec {
        /// The full key, including the prefix of its namespace.
        key: Bytes,
        /// The codec's error.
        cause: BoxError,
    },
    /// The lock or leadership that guards the operation was lost.
    #[error(
        "the lock or leadership was lost, so the operation had no effect\n\
         hint: stop the work that depends on it"
    )]
    Fenced,
    /// A lock, an election or a counter failed with an error that is specific to it. Failed
    /// requests to the cluster become [`Error::Call`] instead.
    #[error(transparent)]
    Recipe(RecipeError),
    /// A transaction's closure returned [`Error::abort`], or `?` converted an application's error
    /// to this type.
    #[error(transparent)]
    Aborted(BoxError),
    /// The client couldn't be created.
    #[error(transparent)]
    Connect(Box<ConnectError>),
    /// A [`Transaction`](crate::Transaction) was used after its closure had ended.
    #[error(
        "the transaction was used after its closure had returned, so the operation had no effect\n\
         hint: await all operations of a transaction inside its closure"
    )]
    TransactionEnded,
}

fn time_spent(conflicts: u32) -> String {
    match conflicts {
        0 => "before its closure had finished".into(),
        _ => format!("after {conflicts} conflicts"),
    }
}

/// Includes the error message, because `unwrap` and a `main` that returns an error print the
/// `Debug` form.
impl fmt::Debug for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Error::Call(error) => write!(f, "Call({error:?})"),
            Error::TimedOut { conflicts } => write!(f, "TimedOut {{ conflicts: {conflicts} }}: {self}"),
            Error::Codec { .. } => write!(f, "Codec {{ .. }}: {self}"),
            Error::Fenced => write!(f, "Fenced: {self}"),
            Error::Recipe(error) => write!(f, "Recipe({error:?})"),
            Error::Aborted(reason) => write!(f, "Aborted({reason:?}): {self}"),
            Error::Connect(error) => write!(f, "Connect({error:?})"),
            Error::TransactionEnded => write!(f, "TransactionEnded: {self}"),
        }
    }
}

impl Error {
    /// Creates the error that a closure returns to abandon its transaction.
    pub fn abort(reason: impl Into<BoxError>) -> Error {
        Error::Aborted(reason.into())
    }

    /// Whether the operation had no effect, and may succeed if it is retried later.
    pub fn is_retryable(&self) -> bool {
        match self {
            Error::Call(error) => error.is_retryable(),
            Error::Recipe(error) => error.is_retryable(),
            Error::Connect(error) => error.is_retryable(),
            Error::TimedOut { .. } => true,
            Error::Codec { .. } | Error::Fenced | Error::Aborted(_) | Error::TransactionEnded => false,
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

impl From<ConnectError> for Error {
    fn from(error: ConnectError) -> Error {
        Error::Connect(Box::new(error))
    }
}

impl From<ReadError> for Error {
    fn from(error: ReadError) -> Error {
        ConnectError::File(error).into()
    }
}

/// Whether this error, or one of its sources, is an unknown outcome.
fn wraps_unknown(error: &(dyn std::error::Error + 'static)) -> bool {
    // For an I/O error, `source` skips the wrapped error, so get the wrapped error with `get_ref`.
    let wrapped = error.downcast_ref().and_then(std::io::Error::get_ref);
    error.downcast_ref().is_some_and(Error::is_unknown)
        || matches!(error.downcast_ref(), Some(CallError::Unknown))
        || matches!(error.downcast_ref(), Some(RecipeError::Call(CallError::Unknown)))
        || wrapped.map(|wrapped| wrapped as _).or(error.source()).is_some_and(wraps_unknown)
}

/// Converts a boxed error. An error of this crate becomes its usual variant, and any other error
/// becomes `Aborted`.
///
/// If the error or any error in its chain of `source`s reports an unknown outcome, the result is an
/// unknown outcome instead. `Aborted` would wrongly state that nothing was written. This check
/// can't see through a wrapper that hides its cause, as a boxed `anyhow::Error` may.
impl From<BoxError> for Error {
    fn from(error: BoxError) -> Error {
        fn unbox<E: std::error::Error + Into<Error> + 'static>(error: BoxError) -> Result<Error, BoxError> {
            error.downcast::<E>().map(|error| (*error).into())
        }

        if wraps_unknown(&*error) {
            return CallError::Unknown.into();
        }
        unbox::<Error>(error)
            .or_else(unbox::<CallError>)
            .or_else(unbox::<Failure>)
            .or_else(unbox::<RecipeError>)
            .or_else(unbox::<ConnectError>)
            .or_else(unbox::<ReadError>)
            .unwrap_or_else(Error::Aborted)
    }
}

/// Lets `?` convert each of these types to `Error`, by way of a [`BoxError`].
macro_rules! aborts {
    ($($reason:ty),+) => {$(
        impl From<$reason> for Error {
            fn from(reason: $reason) -> Error {
                BoxError::from(reason).into()
            }
        }
    )+};
}

aborts!(&str, String, std::io::Error, serde_json::Error, std::array::TryFromSliceError);
aborts!(std::num::ParseIntError, std::num::ParseFloatError, std::num::TryFromIntError);
aborts!(std::str::ParseBoolError, std::str::Utf8Error, std::string::FromUtf8Error);

#[cfg(test)]
mod tests {
    use std::io;

    use synod_protocol::Cluster;

    use super::*;

    #[derive(Debug, thiserror::Error)]
    #[error("the order isn't saved")]
    struct Unsaved(#[source] Error);

    #[test]
    fn a_wrapped_unknown_outcome_stays_unknown() {
        for cause in [CallError::Unknown, Failure::Busy.into()] {
            let errors: [Error; 4] = [
                io::Error::other(cause.clone()).into(),
                io::Error::other(RecipeError::Call(cause.clone())).into(),
                io::Error::other(Unsaved(cause.clone().into())).into(),
                BoxError::from(Unsaved(cause.clone().into())).into(),
            ];
            assert_eq!(errors.map(|error| error.is_unknown()), [cause == CallError::Unknown; 4]);
        }
    }

    #[test]
    fn a_boxed_error_of_a_cluster_file_keeps_its_kind() {
        let boxed = BoxError::from(Cluster::read("none.toml").unwrap_err());
        assert!(matches!(boxed.into(), Error::Connect(_)));
    }

    #[test]
    fn the_debug_form_of_an_abort_has_its_message() {
        assert!(format!("{:?}", Error::abort(Unsaved(Error::Fenced))).contains("the order isn't saved"));
    }
}
