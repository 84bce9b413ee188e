//! Classification of I/O errors, and retries of transient errors. The journal, the storage engines
//! and the daemons all use this module.
//!
//! An error from the operating system never proves corruption. Only bytes that were actually read
//! can prove it.
//!
//! A failed read changes nothing, so it is retried, unless the error usually needs an operator, as
//! a missing file does. After a failed write or sync, the content of the disk is unknown. So the
//! process exits instead of retrying (rule S3 of the specification), and examines the disk at its
//! next start. The exception is a file that can be discarded and written again: that write is
//! retried if it failed for lack of a resource, such as free space.

use std::error::Error;
use std::fmt::Display;
use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::time::Duration;

use tracing::{info, warn};

/// The first delay between two attempts. It doubles up to [`MAX_BACKOFF`].
const MIN_BACKOFF: Duration = Duration::from_millis(10);
const MAX_BACKOFF: Duration = Duration::from_secs(2);
/// A persistent error is logged again after this many attempts.
const LOG_EVERY_ATTEMPTS: u64 = 15;

/// The error number for a system that is out of file descriptors. This number and the next are the
/// same on every Unix.
const ENFILE: i32 = 23;
/// The error number for a process that is out of file descriptors.
const EMFILE: i32 = 24;

/// The class of an error, which determines how to react to the error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ErrorClass {
    /// A transient error: retry.
    Passing,
    /// A fatal error: this process must exit, but a restart may succeed.
    Restart,
    /// Corruption: the bytes that were read differ from the bytes that were written.
    Damaged,
    /// Misconfiguration: the data is intact, but doesn't match how this process was started.
    Wrong,
}

impl ErrorClass {
    /// Classifies an error from listing, opening or reading files.
    #[must_use]
    pub fn of_read(error: &io::Error) -> ErrorClass {
        use ErrorKind::{InvalidFilename, InvalidInput, IsADirectory, NotADirectory, PermissionDenied};
        // These errors usually last until an operator acts, so they aren't retried, even though a
        // briefly unmounted volume can cause them too.
        let permanent = [PermissionDenied, NotADirectory, IsADirectory, InvalidFilename, InvalidInput];
        if is_missing(error) || permanent.contains(&error.kind()) {
            ErrorClass::Restart
        } else {
            ErrorClass::Passing
        }
    }

    /// Classifies an error from writing a file that can be discarded and written again.
    #[must_use]
    pub fn of_write(error: &io::Error) -> ErrorClass {
        if is_resource_exhausted(error) { ErrorClass::Passing } else { ErrorClass::Restart }
    }
}

/// Whether the disk is full, or the disk quota is used up.
#[must_use]
pub fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded)
}

/// Whether a file can't be created or written at the moment, although nothing is broken: the disk
/// is full or read-only, or no file descriptor is left.
#[must_use]
pub fn is_resource_exhausted(error: &io::Error) -> bool {
    is_full(error)
        || error.kind() == ErrorKind::ReadOnlyFilesystem
        || matches!(error.raw_os_error(), Some(ENFILE | EMFILE))
}

/// Whether a file wasn't found, or ended too early. Either the data is lost, or its volume isn't
/// mounted.
#[must_use]
pub fn is_missing(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::NotFound | ErrorKind::UnexpectedEof)
}

/// Whether this error, or one of its causes, is a transient failure to open or read a file. Such an
/// error is no evidence that the file's content or path is wrong.
#[must_use]
pub fn is_transient(error: &(dyn Error + 'static)) -> bool {
    let causes = std::iter::successors(Some(error), |error| (*error).source());
    let mut causes = causes
        .filter_map(|cause| cause.downcast_ref::<Arc<io::Error>>().map(Arc::as_ref).or(cause.downcast_ref()));
    causes.any(|cause| cause.raw_os_error().is_some() && ErrorClass::of_read(cause) == ErrorClass::Passing)
}

/// An error message with its class.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{text}")]
pub struct ClassifiedError {
    /// The error's class.
    pub meaning: ErrorClass,
    /// The error message.
    pub text: String,
}

impl ClassifiedError {
    /// Creates an error with the class `meaning` and the message `text`.
    pub fn new(meaning: ErrorClass, text: impl Display) -> ClassifiedError {
        ClassifiedError { meaning, text: text.to_string() }
    }
}

impl From<ClassifiedError> for String {
    fn from(error: ClassifiedError) -> String {
        error.text
    }
}

/// Retries `attempt` with exponential backoff while its error is transient, and logs the error.
/// Blocks the thread.
///
/// # Errors
/// The first error that isn't transient, or the last error once the delays add up to `timeout`.
#[inline]
pub fn retry_transient<T, E: Display>(
    timeout: Duration,
    classify: impl Fn(&E) -> ErrorClass,
    mut attempt: impl FnMut() -> Result<T, E>,
) -> Result<T, E> {
    let (mut failures, mut waited) = (0, Duration::ZERO);
    loop {
        match attempt() {
            Err(error) if classify(&error) == ErrorClass::Passing && waited < timeout => {
                waited += back_off(failures, &error);
                failures += 1;
            }
            outcome => {
                if failures > 0 && outcome.is_ok() {
                    info!(failures, "the disk works again");
                }
                return outcome;
            }
        }
    }
}

/// Logs the error now and then, and sleeps before the next attempt. Returns the length of the
/// sleep.
#[cold]
fn back_off(failures: u64, error: &dyn Display) -> Duration {
    if failures.is_multiple_of(LOG_EVERY_ATTEMPTS) {
        warn!(%error, hint = "check that the disk is mounted and writable, and has free space", "a disk operation failed; retrying");
    }
    let pause = MAX_BACKOFF.min(MIN_BACKOFF * (1 << failures.min(16)));
    std::thread::sleep(pause);
    pause
}

#[cfg(all(test, unix))]
mod tests {
    use rustix::io::Errno;

    use super::ErrorClass::{Damaged, Passing, Restart};
    use super::*;

    #[test]
    fn s3_a_read_is_tried_again_and_a_write_only_if_it_was_refused() {
        for (numbers, expected) in [
            (&[Errno::IO, Errno::NOMEM, Errno::STALE, Errno::NOTCONN][..], (Passing, Restart)),
            (&[Errno::MFILE, Errno::NFILE, Errno::NOSPC, Errno::DQUOT, Errno::ROFS], (Passing, Passing)),
            (&[Errno::NOENT, Errno::ACCESS, Errno::NOTDIR], (Restart, Restart)),
        ] {
            for error in numbers.iter().copied().map(io::Error::from) {
                assert_eq!((ErrorClass::of_read(&error), ErrorClass::of_write(&error)), expected, "{error}");
                assert_eq!(is_transient(&error), expected.0 == Passing, "{error}");
            }
        }
    }

    #[test]
    fn only_transient_errors_are_retried_with_backoff_until_the_timeout() {
        for (meaning, expected) in [(Passing, 4), (Restart, 1), (Damaged, 1)] {
            let mut attempts = 1..;
            let last =
                retry_transient(7 * MIN_BACKOFF, |_| meaning, || Err::<(), _>(attempts.next().unwrap()));
            assert_eq!(last, Err(expected));
        }
    }
}
