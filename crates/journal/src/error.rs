//! What can go wrong with a journal. Each text says what happened, what is safe and what to do.

use std::error::Error as StdError;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use crate::io_errors::{ClassifiedError, ErrorClass, is_missing};

/// What follows if a journal has lost votes which it may have promised to keep (S12). The program
/// that runs the acceptor adds how it is replaced.
const WARNING: &str = "This acceptor may have lost votes, so it must not start. Data that a quorum of the other acceptors holds \
    is safe. The acceptor has to be replaced: never restore it from a copy or an image";

/// Why the journal can't go on. Cheap to clone: a journal that has failed answers every later call
/// with the same error.
#[derive(Debug, Clone, thiserror::Error)]
pub enum Error {
    /// A disk operation failed. The journal does not retry it (S3): after a failed sync, what is on
    /// the disk is unknown.
    #[error("can't {action} {name}: {source}. All acknowledged votes were synced before this error")]
    Io {
        /// The operation, as a verb.
        action: &'static str,
        /// The file.
        name: String,
        /// The operating system's error.
        source: Arc<io::Error>,
    },

    /// The disk has no free space for another segment. The journal still takes batches that fit
    /// into its preallocated space.
    #[error(
        "no space for the journal segment {name} ({} MiB). No acknowledged vote was lost. Free some space \
         on this disk", .needed_bytes.div_ceil(1 << 20)
    )]
    NoSpace {
        /// The file that was being prepared.
        name: String,
        /// Its size.
        needed_bytes: u64,
    },

    /// The file for another segment can't be opened at the moment, for instance for lack of
    /// descriptors. As after [`Error::NoSpace`], the journal still takes batches that fit into its
    /// own space.
    #[error("can't open {name}: {source}. No acknowledged vote was lost")]
    NoFile {
        /// The file that was to be prepared.
        name: String,
        /// The operating system's error.
        source: Arc<io::Error>,
    },

    /// A segment lacks data that the journal knows to be synced.
    #[error("corrupt journal: {name} at offset {offset}: {what}. {WARNING}")]
    Damaged {
        /// The segment's file.
        name: String,
        /// Where the damage starts, in bytes from the start of the file.
        offset: u64,
        /// What is wrong.
        what: String,
    },

    /// A segment is missing that a newer one needs, or that is marked as the newest.
    #[error("incomplete journal: {name} is missing. {WARNING}")]
    Missing {
        /// The segment's file.
        name: String,
    },

    /// A segment has a format that this program can't read.
    #[error(
        "{name} has journal format {found}, but this release reads format {supported}. The data is \
         untouched. Start the release that wrote the journal"
    )]
    Format {
        /// The segment's file.
        name: String,
        /// The format in the segment's head.
        found: u32,
        /// The format of this program.
        supported: u32,
    },

    /// The caller refused a head or a record during recovery, for instance because it is another
    /// acceptor's.
    #[error("can't use the journal ({name}, offset {offset}): {source}")]
    Refused {
        /// The segment's file.
        name: String,
        /// Where the refused head or batch starts.
        offset: u64,
        /// The caller's reason.
        source: Arc<dyn StdError + Send + Sync>,
    },

    /// Another process has this directory open.
    #[error(
        "{} is in use by process {pid}. Nothing was changed. Stop that process first, or give this \
         process its own data directory", directory.display()
    )]
    Locked {
        /// The directory.
        directory: PathBuf,
        /// The process that holds it, as written in the lock file.
        pid: String,
    },

    /// The directory can't be opened, created or locked.
    #[error("can't open the directory {}: {source}. Nothing was changed. Check that the disk is mounted and the \
        directory is writable", directory.display())]
    Directory {
        /// The directory.
        directory: PathBuf,
        /// The operating system's error.
        source: Arc<io::Error>,
    },

    /// The options contradict each other.
    #[error("invalid journal options: {what}. Nothing was changed")]
    Options {
        /// What is wrong.
        what: String,
    },
}

impl Error {
    /// Whether the journal stays usable after this error.
    #[must_use]
    pub fn is_no_space(&self) -> bool {
        matches!(self, Error::NoSpace { .. } | Error::NoFile { .. })
    }

    /// Classifies the error, for a caller that couldn't open the journal.
    #[must_use]
    pub fn class(&self) -> ErrorClass {
        match self {
            Error::Io {
                action: "read" | "read the size of" | "open" | "list" | "look for", source, ..
            }
            | Error::Directory { source, .. } => ErrorClass::of_read(source),
            Error::Io { source, .. } => ErrorClass::of_write(source),
            Error::NoSpace { .. } | Error::NoFile { .. } => ErrorClass::Passing,
            Error::Locked { .. } => ErrorClass::Restart,
            Error::Damaged { .. } | Error::Missing { .. } => ErrorClass::Damaged,
            Error::Format { .. } | Error::Refused { .. } | Error::Options { .. } => ErrorClass::Wrong,
        }
    }

    /// The system's error, if a read has failed in a way that shows no damage. A read changes
    /// nothing on the disk, so it may be tried again.
    #[must_use]
    pub fn failed_read(&self) -> Option<&io::Error> {
        let Error::Io { action: "read", source, .. } = self else { return None };
        (!is_missing(source)).then_some(source)
    }

    pub(crate) fn io(action: &'static str, name: &str, source: io::Error) -> Error {
        Error::Io { action, name: name.to_owned(), source: Arc::new(source) }
    }

    pub(crate) fn damaged(name: &str, offset: u64, what: impl Into<String>) -> Error {
        Error::Damaged { name: name.to_owned(), offset, what: what.into() }
    }
}

impl From<Error> for ClassifiedError {
    fn from(error: Error) -> ClassifiedError {
        ClassifiedError::new(error.class(), error)
    }
}
