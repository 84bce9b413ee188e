//! Errors of the disk engine, and what to do about them.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use synod_journal::io_errors::{ErrorClass, is_missing, is_resource_exhausted, retry_transient};
use synod_store::SnapshotError;

/// The name of the marker file that records corruption found while the store was in use.
pub(super) const CORRUPTION_MARKER: &str = "damaged";

/// How long a failed read is retried. The learner does nothing else meanwhile, and can't even shut
/// down. So the process stops after this time, and its next start continues to wait.
const READ_RETRY_TIMEOUT: Duration = Duration::from_secs(30);

/// Retries a read for as long as its error is transient.
pub(super) fn retry_read<T>(read: impl FnMut() -> Result<T, EngineError>) -> Result<T, EngineError> {
    retry_transient(READ_RETRY_TIMEOUT, EngineError::meaning, read)
}

/// Whether a read returned too few bytes although the file has them all. Linux does that if the
/// disk fails after the first page, and reports the error only to a read of the rest. `lsm-tree`
/// makes no such read, and gives the sizes only in its message.
fn is_short_read(error: &io::Error) -> bool {
    let message = error.to_string();
    let numbers = message.split(|it: char| !it.is_ascii_digit()).filter_map(|it| it.parse::<u64>().ok());
    error.kind() == io::ErrorKind::UnexpectedEof
        && matches!(Vec::from_iter(numbers)[..], [_, offset, wanted, length] if offset + wanted <= length)
}

/// Why a store on disk can't be opened or written.
#[derive(Debug, thiserror::Error)]
pub enum EngineError {
    /// The tree failed: an I/O error, no space, or files it can't read.
    #[error(
        "the store on disk failed: {}. Acknowledged writes are safe on the other learners and the \
         acceptors. If the store is corrupt, restart this learner to fetch the state from a peer",
        describe_tree_error(.0)
    )]
    Tree(#[from] lsm_tree::Error),
    /// A file can't be read or synced.
    #[error("can't {what} {}: {source}. Acknowledged writes are safe on the other learners and the acceptors", path.display())]
    Io {
        /// What failed.
        what: &'static str,
        /// The file.
        path: PathBuf,
        /// The I/O error.
        source: io::Error,
    },
    /// Corruption: the bytes read are not the bytes written.
    #[error(
        "the store on disk is corrupt: {0}. No corrupt data was served. Restart this learner to fetch the \
         state from a peer"
    )]
    Damaged(String),
    /// A write failed so late that it may have succeeded.
    #[error(
        "a write to the store failed, and may or may not have taken effect: {}. Restart this learner",
        .0.without_advice()
    )]
    Halfway(Box<EngineError>),
    /// Too many tables wait to be merged, because the disk is full.
    #[error(
        "the disk is too full to compact the store ({runs} tables are waiting). Free space in the data directory"
    )]
    Uncompacted {
        /// The number of level-0 runs.
        runs: usize,
    },
    /// The metadata chunks in the tree are not a valid snapshot.
    #[error(
        "the store on disk can't be used: {0}. Keep its directory. Once `synod status` shows that another \
         learner is serving, start this learner with an empty directory to fetch the state from there"
    )]
    Image(#[from] SnapshotError),
    /// The limit for keys is higher than the engine's, and than any cluster file allows.
    #[error(
        "[limits] key_bytes = {key_bytes} exceeds the disk engine's maximum of {most} bytes. Start this \
         learner with --engine memory"
    )]
    KeysTooLong {
        /// The limit.
        key_bytes: u64,
        /// The engine's maximum key length, in bytes.
        most: u64,
    },
}

/// Describes an error of `lsm-tree`, whose own `Display` prints the `Debug` format.
fn describe_tree_error(error: &lsm_tree::Error) -> String {
    match error {
        lsm_tree::Error::Io(error) => error.to_string(),
        lsm_tree::Error::ChecksumMismatch { .. } => "a checksum doesn't match".into(),
        lsm_tree::Error::Decompress(_) => "a block can't be decompressed".into(),
        lsm_tree::Error::InvalidVersion(version) => {
            format!("a file has the unknown format version {version}")
        }
        lsm_tree::Error::Unrecoverable => "a required file is missing or corrupt".into(),
        _ => "a file has invalid contents".into(),
    }
}

impl EngineError {
    pub(super) fn io(what: &'static str, path: impl Into<PathBuf>) -> impl FnOnce(io::Error) -> EngineError {
        let path = path.into();
        move |source| EngineError::Io { what, path, source }
    }

    pub(super) fn io_error(&self) -> Option<&io::Error> {
        match self {
            EngineError::Tree(lsm_tree::Error::Io(error)) | EngineError::Io { source: error, .. } => {
                Some(error)
            }
            EngineError::Tree(_)
            | EngineError::Damaged(_)
            | EngineError::Halfway(_)
            | EngineError::Uncompacted { .. }
            | EngineError::Image(_)
            | EngineError::KeysTooLong { .. } => None,
        }
    }

    /// What failed, for a message that gives its own advice.
    pub(super) fn without_advice(&self) -> String {
        match self {
            EngineError::Tree(error) => describe_tree_error(error),
            EngineError::Io { what, path, source } => format!("can't {what} {}: {source}", path.display()),
            EngineError::Damaged(what) => what.clone(),
            EngineError::Halfway(error) => error.without_advice(),
            EngineError::Uncompacted { runs } => format!("{runs} tables are waiting to be merged"),
            EngineError::Image(error) => error.to_string(),
            EngineError::KeysTooLong { most, .. } => format!("keys can't be longer than {most} bytes"),
        }
    }

    /// Why a read has failed, without the advice for a process that stops.
    pub(super) fn cause(&self) -> String {
        match self.io_error() {
            Some(error) => format!("a table is corrupt, or the disk is failing ({error})"),
            None => "a table is corrupt".into(),
        }
    }

    /// Whether the system refused a write, mostly for lack of space. The store is unchanged then.
    pub fn is_no_space(&self) -> bool {
        matches!(self, EngineError::Uncompacted { .. }) || self.io_error().is_some_and(is_resource_exhausted)
    }

    /// Whether files are missing or corrupt.
    pub fn is_damage(&self) -> bool {
        self.meaning() == ErrorClass::Damaged
    }

    /// Classifies the error, for a store that can't be opened or read.
    pub(super) fn meaning(&self) -> ErrorClass {
        match self {
            EngineError::Io { what: "sync", source, .. } => ErrorClass::of_write(source),
            EngineError::Tree(lsm_tree::Error::Io(error)) if is_short_read(error) => ErrorClass::Passing,
            EngineError::Tree(lsm_tree::Error::Io(error)) | EngineError::Io { source: error, .. } => {
                // The manifest names every file, so none may be missing.
                let is_corrupt = is_missing(error) || error.kind() == io::ErrorKind::InvalidData;
                if is_corrupt { ErrorClass::Damaged } else { ErrorClass::of_read(error) }
            }
            EngineError::Image(SnapshotError::OtherLimits) | EngineError::KeysTooLong { .. } => {
                ErrorClass::Wrong
            }
            EngineError::Tree(_) | EngineError::Damaged(_) | EngineError::Image(_) => ErrorClass::Damaged,
            EngineError::Uncompacted { .. } => ErrorClass::Passing,
            EngineError::Halfway(_) => ErrorClass::Restart,
        }
    }
}

#[test]
fn a_short_read_is_retried_unless_the_file_is_truncated() {
    let file = std::fs::File::open(std::env::current_exe().unwrap()).unwrap();
    let length = file.metadata().unwrap().len();
    let truncated = lsm_tree::file::read_exact(&file, length - 10, 11).unwrap_err();

    // The same error for a file that is one byte longer.
    let message = truncated.to_string().replace(&length.to_string(), &(length + 1).to_string());
    let short = io::Error::new(truncated.kind(), message);
    let classes = [truncated, short].map(|error| EngineError::Tree(error.into()).meaning());
    assert_eq!(classes, [ErrorClass::Damaged, ErrorClass::Passing]);
}
