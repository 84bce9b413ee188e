//! Distinguishes the I/O errors after which a learner must exit from those that it may retry.
//!
//! After a failed sync, the kernel may have dropped the data, and a second sync would succeed
//! without it. So rule S3 applies to the history as it does to the journal.

use std::io;

use synod_journal::io_errors::{is_missing, is_resource_exhausted};

/// A write or sync of the history has failed, so the content of its files is unknown. This is the
/// payload of an [`io::Error`].
#[derive(Debug, thiserror::Error)]
#[error("can't write the history to disk: {0}")]
pub struct DiskFailure(io::Error);

impl DiskFailure {
    /// Whether the caller must stop using the history after this error.
    pub fn is_cause_of(error: &io::Error) -> bool {
        error.get_ref().is_some_and(|payload| payload.is::<DiskFailure>())
    }
}

/// Classifies a failed sync of data that won't be written again. Even a full disk is fatal then.
pub(super) fn sync_failed(error: io::Error) -> io::Error {
    io::Error::other(DiskFailure(error))
}

/// Classifies a failure of a step that the next attempt repeats in full. A full disk may be waited
/// for, and the daemon itself notices if its directory is gone.
pub(super) fn write_failed(error: io::Error) -> io::Error {
    if is_resource_exhausted(&error) || is_missing(&error) { error } else { sync_failed(error) }
}
