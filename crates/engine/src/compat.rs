//! Aliases for names that an earlier release (commit 15f95a26) exported, so that programs written
//! for that release still compile. Synod's own code doesn't use them.

use std::path::{Path, PathBuf};

use synod_journal::Disk;
use synod_store::StateSnapshot;

use crate::checkpoint_files::CheckpointFiles;
use crate::lsm::{DiskSnapshot, DiskStorage, EngineError, Flusher, OwnerFile, StoreFactory};

pub use crate::checkpoint_writer::CheckpointStep as Step;
pub use crate::checkpoint_writer::CheckpointWriter as Keep;
pub use crate::lsm::Flusher as Vault;
pub use crate::lsm::VerifyReport as Verified;

/// The earlier name of [`checkpoint_files`](crate::checkpoint_files).
pub mod files {
    pub use crate::checkpoint_files::CheckpointError as KeeperError;
    pub use crate::checkpoint_files::CheckpointFiles;
    pub use crate::checkpoint_files::CheckpointFiles as Keeper;
    pub use crate::checkpoint_files::Options;
    pub use crate::checkpoint_files::QuarantinedFile as SetAside;
    pub use crate::checkpoint_files::RecoveredState as Recovered;
    pub use crate::checkpoint_files::VerifyReport as Verified;
    pub use crate::checkpoint_files::verify;
}

/// The earlier name of [`history`](crate::history).
pub mod past {
    pub use crate::history::HISTORY_DIR as PAST;
    pub use crate::history::HistoryFiles as PastFiles;
}

/// The earlier name of [`lsm`](crate::lsm).
pub mod stores {
    pub use crate::lsm::LsmCheckpointWriter as Stores;
    pub use crate::lsm::OpenedDataDir as Opened;
    pub use crate::lsm::OwnerFile as Owned;
    pub use crate::lsm::STORE_PREFIX as STORE;
    pub use crate::lsm::StoreFactory as Folders;
    pub use crate::lsm::find_owner;
    pub use crate::lsm::open_stores;
}

impl Flusher {
    /// The earlier name of [`Self::write_checkpoint`].
    #[inline]
    pub fn keep(&self, snapshot: &StateSnapshot<DiskSnapshot>) -> Result<(), EngineError> {
        self.write_checkpoint(snapshot)
    }
}

impl DiskStorage {
    /// The earlier name of [`Self::flusher`].
    #[inline]
    pub fn vault(&self) -> Flusher {
        self.flusher()
    }
}

impl OwnerFile {
    /// The earlier name of [`Self::store_dir`].
    #[inline]
    pub fn folder(&self, directory: &Path) -> PathBuf {
        self.store_dir(directory)
    }
}

impl StoreFactory {
    /// The earlier name of [`Self::create_empty`].
    #[inline]
    pub fn empty(&mut self, state: &DiskStorage) -> Result<Option<DiskStorage>, String> {
        self.create_empty(state)
    }
}

impl<D: Disk> CheckpointFiles<D> {
    /// The earlier name of [`Self::max_bytes`].
    #[inline]
    pub fn most_bytes(&self) -> u64 {
        self.max_bytes()
    }
}
