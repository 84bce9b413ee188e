//! Refuses a data directory that is in memory by accident.
//!
//! Syncs succeed on a tmpfs, so writes are acknowledged although they vanish when the host stops.
//! That happens unnoticed under `/tmp` or `/run`, and when a volume isn't mounted. A tmpfs that is
//! mounted at the data directory itself is no accident.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use rustix::fs::statfs;

use crate::config::ALLOW_TMPFS_VARIABLE;
use crate::failure::Failure;

/// Linux's magic numbers of tmpfs and ramfs.
const MEMORY_FILESYSTEMS: [u32; 2] = [0x0102_1994, 0x8584_58f6];

pub(super) fn is_in_memory(path: &Path) -> bool {
    statfs(path).is_ok_and(|disk| MEMORY_FILESYSTEMS.contains(&(disk.f_type as u32)))
}

/// Fails if a role's `directory` is in memory, or would be created there, and the operator hasn't
/// asked for that. `named` is the directory in the operator's flag: `directory` or its parent.
pub fn refuse_tmpfs(directory: &Path, named: &Path) -> Result<(), Failure> {
    let is_allowed = std::env::var(ALLOW_TMPFS_VARIABLE).is_ok_and(|value| value == "1" || value == "true");
    let absolute = std::path::absolute(directory).unwrap_or_else(|_| directory.into());
    let existing = absolute.ancestors().find(|path| path.exists()).unwrap_or(&absolute);

    let device = |path: &Path| fs::metadata(path).ok().map(|metadata| metadata.dev());
    let is_mounted_at =
        |path: &Path| device(path) == device(existing) && device(path) != device(&path.join(".."));
    if is_allowed || !is_in_memory(existing) || is_mounted_at(directory) || is_mounted_at(named) {
        return Ok(());
    }
    Err(Failure::configuration(format!(
        "the data directory {} is in memory (tmpfs), so its data would be lost when this host stops\n\
         hint: mount the intended disk, or choose a directory on a disk. For data that you can afford \
         to lose, set {ALLOW_TMPFS_VARIABLE}=1",
        directory.display()
    )))
}
