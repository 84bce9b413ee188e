//! A role's data directory: private to this user, and monitored for as long as the process runs.
//!
//! If the directory is removed, renamed or replaced, writes still succeed: the files stay open
//! without a name, and are lost when the process exits. So the daemon checks periodically that the
//! directory and its lock file are still the same inodes. If only the lock file is gone, a cleaner
//! of old files has removed it, and it is recreated.

pub(crate) mod cluster_version;
pub(crate) mod open;
pub(crate) mod placement;
pub(crate) mod starts;
pub(crate) mod tmpfs;

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustix::fs::{StatVfsMountFlags, statvfs};
use synod_journal::directory::{Ancestors, LOCK, lock_file};
use synod_journal::io_errors::{ClassifiedError, ErrorClass, is_missing};
use synod_protocol::{Halt, HaltCause, NodeId};
use tokio::time::{Duration, Instant};
use tracing::{error, info, warn};

use crate::config::RoleKind;

/// Time between two checks.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// A data directory in use.
#[derive(Clone, Debug)]
pub(crate) struct DataDir {
    node: NodeId,
    directory: PathBuf,
    ancestors: Ancestors,
    /// The file that is locked by this process.
    lock: PathBuf,
    /// Device and inode number of the directory, and of that file.
    identities: [(u64, u64); 2],
    /// Keeps the lock on a recreated lock file.
    _new_lock: Option<Arc<File>>,
    /// Whether the lock file was missing at the last check.
    lock_was_missing: bool,
    /// Whether files of the role were ever seen.
    had_data: bool,
    /// Whether the disk was read-only at the last check.
    was_read_only: bool,
    /// Whether the data is lost when the host stops.
    is_in_memory: bool,
    checked_at: Instant,
}

impl DataDir {
    /// Adopts the directory that `node` has locked through the file `lock`. Removes other users'
    /// access.
    pub(crate) fn adopt(node: NodeId, lock: PathBuf) -> Result<DataDir, ClassifiedError> {
        let directory = PathBuf::from(lock.parent().unwrap_or(&lock));
        let path = directory.display();
        restrict_permissions(&directory);
        let stat_failed = |error| {
            ClassifiedError::new(
                ErrorClass::of_read(&error),
                format!("can't access the data directory {path}: {error}. Check that its disk is mounted"),
            )
        };
        let identities = [identity(&directory).map_err(stat_failed)?, identity(&lock).map_err(stat_failed)?];
        let is_in_memory = tmpfs::is_in_memory(&directory);
        if is_in_memory {
            warn!(
                %path,
                hint = "check that the intended disk is mounted",
                "the data directory is in memory (tmpfs), and will be lost when this host stops"
            );
        }
        write_lock_holder(&lock, node);
        Ok(DataDir {
            node,
            ancestors: Ancestors::of(&directory),
            directory,
            lock,
            identities,
            _new_lock: None,
            lock_was_missing: false,
            had_data: false,
            was_read_only: false,
            is_in_memory,
            checked_at: Instant::now(),
        })
    }

    pub(crate) fn is_in_memory(&self) -> bool {
        self.is_in_memory
    }

    /// Whether the disk refuses writes.
    pub(crate) fn is_read_only(&self) -> bool {
        is_read_only(&self.directory)
    }

    /// Free space on the disk.
    pub(crate) fn free_bytes(&self) -> u64 {
        statvfs(&self.directory).map_or(0, |disk| disk.f_bavail * disk.f_frsize)
    }

    /// The space that is used or available. As in df(1), blocks reserved for root don't count.
    pub(crate) fn total_bytes(&self) -> u64 {
        statvfs(&self.directory)
            .map_or(0, |disk| (disk.f_blocks.saturating_sub(disk.f_bfree) + disk.f_bavail) * disk.f_frsize)
    }

    /// The directory.
    pub(crate) fn directory(&self) -> PathBuf {
        self.directory.clone()
    }

    /// The file that this process has locked.
    pub(crate) fn lock(&self) -> PathBuf {
        self.lock.clone()
    }

    /// Fails if the directory is gone. Checks at most once every half second.
    pub(crate) fn check(&mut self, now: Instant) -> Result<(), Halt> {
        if now < self.checked_at + CHECK_INTERVAL {
            return Ok(());
        }
        self.checked_at = now;
        if self.is_read_only() != self.was_read_only {
            self.was_read_only ^= true;
            match self.was_read_only {
                true => {
                    error!(
                        hint = "check the kernel log, and remount the disk read-write",
                        "the disk of the data directory has become read-only"
                    )
                }
                false => info!("the disk is writable again"),
            }
        }
        match self.is_intact() {
            Ok(true) => Ok(()),
            // Other errors say nothing about the directory.
            Err(error) if !is_missing(&error) => Ok(()),
            Ok(false) | Err(_) => {
                Err(HaltCause::DirectoryLost.because(self.ancestors.describe_loss(&self.directory)))
            }
        }
    }

    fn is_intact(&mut self) -> io::Result<bool> {
        if identity(&self.directory)? != self.identities[0] {
            return Ok(false);
        }
        self.had_data = self.had_data || !roles_in(&self.directory)?.is_empty();
        match identity(&self.lock) {
            Err(error) if is_missing(&error) => {}
            found => return Ok(found? == self.identities[1]),
        }
        if self.had_data && roles_in(&self.directory)?.is_empty() {
            return Ok(false);
        }
        // Wait for a second miss: somebody may be in the middle of removing everything.
        if std::mem::replace(&mut self.lock_was_missing, true)
            && let Ok(lock) = lock_file(&self.directory)
        {
            warn!(
                hint = "exclude the data directory from jobs that delete old files",
                "recreated the lock file, which was deleted"
            );
            write_lock_holder(&self.lock, self.node);
            (self._new_lock, self.lock_was_missing) = (Some(lock.into()), false);
            self.identities[1] = identity(&self.lock)?;
        }
        Ok(true)
    }
}

/// Whether the disk of a data directory refuses writes.
pub(crate) fn is_read_only(directory: &Path) -> bool {
    // After an error, ext4 may refuse writes without showing it in its flags.
    let opened = File::options().write(true).open(directory.join(LOCK));
    opened.is_err_and(|error| error.kind() == ErrorKind::ReadOnlyFilesystem)
        || statvfs(directory).is_ok_and(|disk| disk.f_flag.contains(StatVfsMountFlags::RDONLY))
}

/// Appends the holder's name to a lock file, for messages, and then its release, which shows the
/// next holder that no older release ran in between.
fn write_lock_holder(lock: &Path, node: NodeId) {
    let lines = format!("{node}\n{}\n", synod_console::RELEASE);
    // The lock holds without these lines, so a full disk needn't prevent the start.
    let _ = File::options().append(true).open(lock).and_then(|mut file| file.write_all(lines.as_bytes()));
}

/// The node that last held this lock file, if the file names it.
pub(crate) fn lock_holder(lock: &Path) -> Option<String> {
    fs::read_to_string(lock).ok()?.lines().nth(1).map(String::from)
}

/// For each segment, checkpoint and store in a directory, the role that writes such files.
pub(crate) fn roles_in(directory: &Path) -> io::Result<Vec<RoleKind>> {
    let mut roles = Vec::new();
    for entry in fs::read_dir(directory)? {
        let name = entry?.file_name();
        let parts = name.to_str().and_then(|name| name.split_once('-'));
        match parts.filter(|(_, number)| u64::from_str_radix(number, 16).is_ok()) {
            Some(("segment", _)) => roles.push(RoleKind::Acceptor),
            Some(("checkpoint" | "store", _)) => roles.push(RoleKind::Learner),
            Some(_) | None => {}
        }
    }
    Ok(roles)
}

/// The disk usage of a directory, recursively. Files that vanish meanwhile are skipped.
pub(crate) fn used_bytes(directory: &Path) -> u64 {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let sizes = entries.filter_map(|entry| {
        let metadata = entry.metadata().ok()?;
        Some(if metadata.is_dir() { used_bytes(&entry.path()) } else { metadata.blocks() * 512 })
    });
    sizes.sum()
}

fn identity(file: &Path) -> io::Result<(u64, u64)> {
    fs::metadata(file).map(|metadata| (metadata.dev(), metadata.ino()))
}

/// Makes the directory private to this user, because its files contain users' values.
fn restrict_permissions(directory: &Path) {
    let path = directory.display();
    let Ok(metadata) = fs::metadata(directory) else { return };
    let mode = metadata.mode() & 0o777;
    if mode & 0o077 == 0 {
        return;
    }
    match fs::set_permissions(directory, fs::Permissions::from_mode(0o700)) {
        Ok(()) => {
            info!(%path, before = %format!("{mode:o}"), "removed other users' access to the data directory")
        }
        Err(error) => {
            warn!(%path, %error, "can't remove other users' access to the data directory")
        }
    }
}

/// The names of the daemon's own files in `directory` whose contents are corrupt.
pub(crate) fn corrupt_small_files(directory: &Path) -> impl Iterator<Item = String> {
    let check = |name: &str, is_intact: fn(&[u8]) -> bool| {
        fs::read(directory.join(name)).is_ok_and(|bytes| !is_intact(&bytes)).then(|| name.to_string())
    };
    let version = check(cluster_version::CLUSTER_VERSION_FILE, cluster_version::is_intact);
    version.into_iter().chain(check(placement::FILE, placement::is_intact))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mode(path: &Path) -> u32 {
        fs::metadata(path).unwrap().mode() & 0o777
    }

    #[test]
    fn a_directory_is_made_private_and_its_loss_is_detected() {
        let directory = std::env::temp_dir().join(format!("synod-data-{}", std::process::id()));
        let lock = directory.join("LOCK");
        fs::create_dir(&directory).unwrap();
        fs::set_permissions(&directory, fs::Permissions::from_mode(0o755)).unwrap();
        fs::write(&lock, "").unwrap();
        let mut data = DataDir::adopt(synod_protocol::AcceptorId(1).into(), lock.clone()).unwrap();
        assert_eq!(mode(&directory), 0o700);
        let start = data.checked_at;
        assert!(data.check(start + CHECK_INTERVAL).is_ok());
        let moved = directory.with_extension("moved");
        fs::rename(&directory, &moved).unwrap();
        assert!(data.check(start + CHECK_INTERVAL).is_ok(), "not checked again so soon");
        let text = data.check(start + 2 * CHECK_INTERVAL).unwrap_err().worded(Default::default());
        assert!(text.contains(&directory.display().to_string()) && text.contains("synod status"), "{text}");
        // Another directory with the same name doesn't count.
        fs::create_dir(&directory).unwrap();
        fs::write(&lock, "").unwrap();
        assert!(data.check(start + 3 * CHECK_INTERVAL).is_err());
        fs::remove_dir_all(&directory).unwrap();
        fs::rename(&moved, &directory).unwrap();
        assert!(data.check(start + 4 * CHECK_INTERVAL).is_ok());
        // The lock file alone may go, but not with the data.
        fs::write(directory.join("segment-01"), "").unwrap();
        fs::remove_file(&lock).unwrap();
        assert!(
            data.check(start + 5 * CHECK_INTERVAL).is_ok() && data.check(start + 6 * CHECK_INTERVAL).is_ok()
        );
        assert!(File::open(&lock).unwrap().try_lock().is_err(), "earlier releases are kept out again");
        assert!(data.check(start + 7 * CHECK_INTERVAL).is_ok());
        fs::remove_file(&lock).unwrap();
        fs::remove_file(directory.join("segment-01")).unwrap();
        assert!(data.check(start + 8 * CHECK_INTERVAL).is_err());
        fs::remove_dir_all(&directory).unwrap();
    }
}
