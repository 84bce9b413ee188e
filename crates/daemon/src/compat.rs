//! Aliases for names that an earlier release (commit 15f95a26) exported, so that programs written
//! for that release still compile. The rest of this crate doesn't use them.

use std::path::PathBuf;

pub use synod_process::{Maintenance as Upkeep, Maintenance as Storage};

pub use crate::config::RoleKind as Kind;
use crate::failure::Failure;
use crate::setup::Setup;

impl Setup {
    /// The earlier name of [`Setup::with_data_dir`].
    #[inline]
    pub fn keeps_data(self, lock: PathBuf) -> Result<Setup, Failure> {
        self.with_data_dir(lock)
    }
}
