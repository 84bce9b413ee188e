//! The user's local clusters: those that `synod-supervisor up` and `synod-server` make when no
//! cluster file is named.
//!
//! Each is a directory with a cluster file, data and logs. Its supervisor holds a lock on the
//! directory while it runs. In a clone, `up` starts the example file instead, and locks the
//! directory of that.

use std::fs::{File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The name of the cluster file in such a directory.
pub const FILE: &str = "cluster.toml";
/// The path of the example cluster file in a clone.
#[doc(hidden)]
pub const EXAMPLE: &str = "deploy/local.toml";

/// The directory of the cluster of `up`, or of `up --dev`. None for a user without a home.
pub fn directory(is_dev: bool) -> Option<PathBuf> {
    let named = std::env::var_os("XDG_DATA_HOME").map(PathBuf::from).filter(|path| path.is_absolute());
    let data = named.or_else(|| Some(std::env::home_dir()?.join(".local/share")))?;
    Some(data.join(if is_dev { "synod/dev" } else { "synod" }))
}

/// The directory of the cluster of `synod-server`.
#[doc(hidden)]
pub fn server_directory() -> Option<PathBuf> {
    Some(directory(false)?.join("server"))
}

/// Marks the cluster in `directory` as running, until the result is dropped. None if it runs
/// already.
pub fn claim(directory: &Path) -> io::Result<Option<File>> {
    std::fs::create_dir_all(directory)?;
    let directory = File::open(directory)?;
    // [`find`] in another process holds the lock for a moment.
    let claimed = retry_for_a_second(|| match directory.try_lock() {
        Err(TryLockError::WouldBlock) => None,
        // Not every file system locks directories. The ports still keep a second start out.
        Ok(()) | Err(TryLockError::Error(_)) => Some(()),
    });
    Ok(claimed.map(|()| directory))
}

/// The file of the cluster that runs; that of `up --dev` if several do. If none runs, one that
/// exists. The example of the surrounding clone counts only while a supervisor runs it.
pub fn find() -> Option<PathBuf> {
    let [dev, regular, server] =
        [directory(true), directory(false), server_directory()].map(|directory| Some(directory?.join(FILE)));
    let example = surrounding_clone().map(|clone| clone.join(EXAMPLE));

    // In `synod-supervisor up & synod put ..`, the second command may be the quicker one.
    let running = retry_for_a_second(|| {
        let mut files = [&dev, &regular, &server, &example].into_iter().flatten();
        files.find(|file| file.parent().is_some_and(is_running)).filter(|file| file.is_file()).cloned()
    });
    running.or_else(|| [regular, dev, server].into_iter().flatten().find(|file| file.is_file()))
}

/// The top of the clone that contains the working directory.
#[doc(hidden)]
pub fn surrounding_clone() -> Option<PathBuf> {
    let here = std::env::current_dir().ok()?;
    here.ancestors().find(|directory| directory.join(EXAMPLE).is_file()).map(PathBuf::from)
}

/// Whether somebody has a [`claim`] on the directory.
#[doc(hidden)]
pub fn is_running(directory: &Path) -> bool {
    File::open(directory).is_ok_and(|open| matches!(open.try_lock_shared(), Err(TryLockError::WouldBlock)))
}

fn retry_for_a_second<T>(attempt: impl Fn() -> Option<T>) -> Option<T> {
    (0..100).find_map(|_| {
        attempt().or_else(|| {
            std::thread::sleep(Duration::from_millis(10));
            None
        })
    })
}
