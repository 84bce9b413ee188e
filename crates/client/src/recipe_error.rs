//! The error type of locks, elections and counters.

use std::fmt;

use crate::outcome::CallError;

/// The reason why an operation on a lock, an election or a counter failed.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
pub enum RecipeError {
    /// A request to the cluster failed, or its outcome is unknown.
    #[error(transparent)]
    Call(#[from] CallError),
    /// The client lost its place in the wait queue before it acquired the lock or leadership. Its
    /// ticket (its key in the queue) was deleted, or the ticket's lease has ended or may have
    /// ended.
    #[error(
        "lost the place in the wait queue, because its key or lease was removed or the lease couldn't be \
         renewed in time; no lock or leadership is held\n\
         hint: check the cluster with `synod status`, then try again"
    )]
    Lost,
    /// The counter's value isn't an `i64` in decimal, or the sum would overflow.
    #[error("the counter wasn't changed: its value isn't a 64-bit signed integer, or the sum would overflow")]
    NotANumber,
}

/// Includes the error message, because `unwrap` and a `main` that returns an error print the
/// `Debug` form.
impl fmt::Debug for RecipeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            RecipeError::Call(error) => write!(f, "Call({error:?})"),
            RecipeError::Lost => write!(f, "Lost: {self}"),
            RecipeError::NotANumber => write!(f, "NotANumber: {self}"),
        }
    }
}

impl RecipeError {
    /// Whether the operation had no effect, and may succeed if it is retried later. This is also
    /// true for [`RecipeError::Lost`].
    pub fn is_retryable(&self) -> bool {
        match self {
            RecipeError::Call(error) => error.is_retryable(),
            RecipeError::Lost => true,
            RecipeError::NotANumber => false,
        }
    }

    /// Whether the write may have taken effect, or may still do so. See
    /// [`Client::settle`](crate::Client::settle).
    pub fn is_unknown(&self) -> bool {
        matches!(self, RecipeError::Call(CallError::Unknown))
    }
}
