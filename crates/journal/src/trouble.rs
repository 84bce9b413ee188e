//! What an error of the system means. Journal, engines, daemons and gateway all ask here.
//!
//! An error of the system never proves damage: only bytes that were read do. A failed read changes
//! nothing, so it is tried again. After a failed write or sync nobody knows what the disk holds, so
//! the process ends (S3), and its next start finds out.

use std::error::Error;
use std::fmt::Display;
use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::time::Duration;

use tracing::{info, warn};

/// The first pause between two attempts. It doubles up to the longest.
const FIRST_PAUSE: Duration = Duration::from_millis(10);
const LONGEST_PAUSE: Duration = Duration::from_secs(2);
/// A trouble that lasts is logged again after so many attempts.
const QUIET_ATTEMPTS: u64 = 15;

/// The system has no more open files, or the process. The same numbers on every Unix.
const ENFILE: i32 = 23;
const EMFILE: i32 = 24;

/// What follows from an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Meaning {
    /// It may pass by itself: try again.
    Passing,
    /// This process can't go on, but its next start may serve.
    Restart,
    /// Bytes were read, and aren't those that were written.
    Damaged,
    /// The data is sound, but not for this process as it was started.
    Wrong,
}

impl Meaning {
    /// Of an error while files were listed, opened or read.
    #[must_use]
    pub fn of_read(error: &io::Error) -> Meaning {
        use ErrorKind::{InvalidFilename, InvalidInput, IsADirectory, NotADirectory, PermissionDenied};
        // A volume that isn't mounted looks like these too. But mostly they need a person.
        let stays = [PermissionDenied, NotADirectory, IsADirectory, InvalidFilename, InvalidInput];
        if is_missing(error) || stays.contains(&error.kind()) { Meaning::Restart } else { Meaning::Passing }
    }

    /// Of an error while something was written that can be given up and made anew.
    #[must_use]
    pub fn of_write(error: &io::Error) -> Meaning {
        if is_refusal(error) { Meaning::Passing } else { Meaning::Restart }
    }
}

/// Whether the disk or the quota is used up.
#[must_use]
pub fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded)
}

/// Whether the system takes no new file for the moment, though nothing broke: it has no room, no
/// more open files, or is read-only.
#[must_use]
pub fn is_refusal(error: &io::Error) -> bool {
    is_full(error)
        || error.kind() == ErrorKind::ReadOnlyFilesystem
        || matches!(error.raw_os_error(), Some(ENFILE | EMFILE))
}

/// Whether a file, or its end, wasn't found. It is lost, or its volume is away.
#[must_use]
pub fn is_missing(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::NotFound | ErrorKind::UnexpectedEof)
}

/// Whether a file couldn't be opened or read because of the system's state, as this error or one of
/// its causes says. Then the file and its name may well be right.
#[must_use]
pub fn may_pass(error: &(dyn Error + 'static)) -> bool {
    let causes = std::iter::successors(Some(error), |error| (*error).source());
    let mut causes = causes
        .filter_map(|cause| cause.downcast_ref::<Arc<io::Error>>().map(Arc::as_ref).or(cause.downcast_ref()));
    causes.any(|cause| cause.raw_os_error().is_some() && Meaning::of_read(cause) == Meaning::Passing)
}

/// An error in words, with its meaning.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{text}")]
pub struct Trouble {
    /// What follows from it.
    pub meaning: Meaning,
    /// What happened.
    pub text: String,
}

impl Trouble {
    /// An error with this meaning.
    pub fn new(meaning: Meaning, text: impl Display) -> Trouble {
        Trouble { meaning, text: text.to_string() }
    }
}

impl From<Trouble> for String {
    fn from(trouble: Trouble) -> String {
        trouble.text
    }
}

/// Repeats `attempt` while its error may pass, with growing pauses, and logs why. Blocks.
///
/// # Errors
/// The first one that doesn't pass, or the last one once the pauses add up to `patience`.
#[inline]
pub fn patiently<T, E: Display>(
    patience: Duration,
    meaning: impl Fn(&E) -> Meaning,
    mut attempt: impl FnMut() -> Result<T, E>,
) -> Result<T, E> {
    let (mut failures, mut waited) = (0, Duration::ZERO);
    loop {
        match attempt() {
            Err(error) if meaning(&error) == Meaning::Passing && waited < patience => {
                waited += pause(failures, &error);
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

#[cold]
fn pause(failures: u64, error: &dyn Display) -> Duration {
    if failures.is_multiple_of(QUIET_ATTEMPTS) {
        warn!(%error, "waits for its disk, and tries again: is the disk mounted? Is it writable, and has it room?");
    }
    let pause = LONGEST_PAUSE.min(FIRST_PAUSE * (1 << failures.min(16)));
    std::thread::sleep(pause);
    pause
}

#[cfg(all(test, unix))]
mod tests {
    use rustix::io::Errno;

    use super::Meaning::{Damaged, Passing, Restart};
    use super::*;

    #[test]
    fn s3_a_read_is_tried_again_and_a_write_only_if_it_was_refused() {
        for (numbers, expected) in [
            (&[Errno::IO, Errno::NOMEM, Errno::STALE, Errno::NOTCONN][..], (Passing, Restart)),
            (&[Errno::MFILE, Errno::NFILE, Errno::NOSPC, Errno::DQUOT, Errno::ROFS], (Passing, Passing)),
            (&[Errno::NOENT, Errno::ACCESS, Errno::NOTDIR], (Restart, Restart)),
        ] {
            for error in numbers.iter().copied().map(io::Error::from) {
                assert_eq!((Meaning::of_read(&error), Meaning::of_write(&error)), expected, "{error}");
                assert_eq!(may_pass(&error), expected.0 == Passing, "{error}");
            }
        }
    }

    #[test]
    fn pauses_grow_until_patience_ends_and_damage_gets_none() {
        for (meaning, expected) in [(Passing, 4), (Restart, 1), (Damaged, 1)] {
            let mut attempts = 1..;
            let last = patiently(7 * FIRST_PAUSE, |_| meaning, || Err::<(), _>(attempts.next().unwrap()));
            assert_eq!(last, Err(expected));
        }
    }
}
