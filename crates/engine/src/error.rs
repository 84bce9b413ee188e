//! Errors of the disk engine, and what to do about them.

use std::io;
use std::path::PathBuf;

use synod_journal::trouble::{Meaning, is_full, is_missing, is_refusal};
use synod_store::ImageError;

/// The file in a store that notes damage which was found while the store was in use.
pub(crate) const TOLD: &str = "damaged";

/// Whether a write is given up, to be made anew later. Logs the system's reason unless the disk is
/// full: the learner says that itself.
pub(crate) fn gives_up(error: &io::Error) -> bool {
    if is_refusal(error) && !is_full(error) {
        tracing::warn!(%error, "can't write to its data directory: tries again later");
    }
    is_refusal(error)
}

/// Why a store on disk can't be opened or written.
#[derive(Debug, thiserror::Error)]
pub enum EngineError {
    /// The tree failed: an I/O error, no room, or files it can't read.
    #[error(
        "the store on disk failed: {0:?}; what the cluster acknowledged is safe with the other learners and the acceptors. If the store \
         is damaged, start again: the state is fetched from a peer"
    )]
    Tree(#[from] lsm_tree::Error),
    /// A file can't be read or synced.
    #[error("can't {what} {}: {source}; what the cluster acknowledged is safe with the other learners and the acceptors", path.display())]
    Io {
        /// What failed.
        what: &'static str,
        /// The file.
        path: PathBuf,
        /// Why.
        source: io::Error,
    },
    /// The bytes read aren't the ones written.
    #[error(
        "the store on disk is damaged: {0}; nothing was served from it. Start again: the state is fetched from a peer"
    )]
    Damaged(String),
    /// A write failed so late that it may have succeeded.
    #[error("a write failed halfway: {0}; start again: the store opens with it or without it")]
    Halfway(Box<EngineError>),
    /// Too many tables wait to be merged, because the disk is full.
    #[error("{runs} tables wait to be merged; make room in the data directory")]
    Uncompacted {
        /// Number of sets of tables.
        runs: usize,
    },
    /// The sessions and the head that were read aren't a state.
    #[error(
        "the store on disk can't be used: {0}; keep its directory, and once `synod status` says that another learner serves, start \
         with a new one: the state is fetched from there"
    )]
    Image(#[from] ImageError),
    /// The cluster's limit for keys is higher than the engine's.
    #[error(
        "[limits] key_bytes = {key_bytes} is more than the disk engine holds ({most} bytes): let this learner use the memory engine"
    )]
    KeysTooLong {
        /// The limit.
        key_bytes: u64,
        /// The engine's limit.
        most: u64,
    },
}

impl EngineError {
    pub(crate) fn io(what: &'static str, path: impl Into<PathBuf>) -> impl FnOnce(io::Error) -> EngineError {
        let path = path.into();
        move |source| EngineError::Io { what, path, source }
    }

    pub(crate) fn io_error(&self) -> Option<&io::Error> {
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

    /// Whether the system refused a write, mostly for lack of room. The store is unchanged then.
    pub fn is_no_space(&self) -> bool {
        matches!(self, EngineError::Uncompacted { .. }) || self.io_error().is_some_and(is_refusal)
    }

    /// Whether files are missing or damaged.
    pub fn is_damage(&self) -> bool {
        self.meaning() == Meaning::Damaged
    }

    /// What follows if a store can't be opened or read for this reason.
    pub(crate) fn meaning(&self) -> Meaning {
        match self {
            EngineError::Io { what: "sync", source, .. } => Meaning::of_write(source),
            EngineError::Tree(lsm_tree::Error::Io(error)) | EngineError::Io { source: error, .. } => {
                // The manifest names every file, so none may be missing.
                let is_flaw = is_missing(error) || error.kind() == io::ErrorKind::InvalidData;
                if is_flaw { Meaning::Damaged } else { Meaning::of_read(error) }
            }
            EngineError::Image(ImageError::OtherLimits) | EngineError::KeysTooLong { .. } => Meaning::Wrong,
            EngineError::Tree(_) | EngineError::Damaged(_) | EngineError::Image(_) => Meaning::Damaged,
            EngineError::Uncompacted { .. } => Meaning::Passing,
            EngineError::Halfway(_) => Meaning::Restart,
        }
    }
}
