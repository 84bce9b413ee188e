//! Locates the user's local clusters, which `synod-supervisor up` and `synod-server` create when
//! they are started without a cluster file.
//!
//! A local cluster is a directory with a cluster file, data and logs. The program that runs the
//! cluster holds a lock on that directory.
//!
//! At the top of a clone of Synod's repository, `up` without `--dev` doesn't create such a
//! directory. It runs the cluster of the example file `deploy/local.toml`, and locks the directory
//! of that file.

use std::fs::{File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The name of the cluster file in a local cluster's directory.
pub const FILE: &str = "cluster.toml";
/// The path of the example cluster file, relative to the root of Synod's repository.
pub const EXAMPLE: &str = "deploy/local.toml";

/// The directory of the cluster that `up` creates, or that `up --dev` creates if `is_dev` is set.
/// Returns `None` if neither `XDG_DATA_HOME` nor a home directory is available.
pub fn directory(is_dev: bool) -> Option<PathBuf> {
    let named = std::env::var_os("XDG_DATA_HOME").map(PathBuf::from).filter(|path| path.is_absolute());
    let data = named.or_else(|| Some(std::env::home_dir()?.join(".local/share")))?;
    Some(data.join(if is_dev { "synod/dev" } else { "synod" }))
}

/// The directory of the local cluster that `synod-server` creates.
pub fn server_directory() -> Option<PathBuf> {
    Some(directory(false)?.join("server"))
}

/// Marks the cluster in `directory` as running by locking the directory, until the returned file is
/// dropped. Returns `None` if the cluster is already running.
pub fn claim(directory: &Path) -> io::Result<Option<File>> {
    std::fs::create_dir_all(directory)?;
    let directory = File::open(directory)?;

    // Retry, because [`find`] in another process may hold the lock for a moment.
    let claimed = retry_for_a_second(|| match directory.try_lock() {
        Err(TryLockError::WouldBlock) => None,
        // Continue without a lock if the file system can't lock directories. A second instance of
        // the cluster still can't start, because the first one uses its ports.
        Ok(()) | Err(TryLockError::Error(_)) => Some(()),
    });
    Ok(claimed.map(|()| directory))
}

/// Returns the cluster file of a local cluster.
///
/// A running cluster is preferred to a stopped one. If several are running, the cluster of
/// `up --dev` is preferred. Inside a clone of Synod's repository, the example file is a candidate
/// too, but only while a supervisor is running its cluster.
pub fn find() -> Option<PathBuf> {
    let [dev, regular, server] =
        [directory(true), directory(false), server_directory()].map(|directory| Some(directory?.join(FILE)));
    let example = surrounding_clone().map(|clone| clone.join(EXAMPLE));

    // Retry, because in `synod-supervisor up & synod put ..` the second command may get here before
    // the supervisor has locked its directory.
    let running = retry_for_a_second(|| {
        let mut files = [&dev, &regular, &server, &example].into_iter().flatten();
        files.find(|file| file.parent().is_some_and(is_running)).filter(|file| file.is_file()).cloned()
    });
    running.or_else(|| [regular, dev, server].into_iter().flatten().find(|file| file.is_file()))
}

/// The root of the clone of Synod's repository that contains the working directory.
pub fn surrounding_clone() -> Option<PathBuf> {
    let here = std::env::current_dir().ok()?;
    here.ancestors().find(|directory| directory.join(EXAMPLE).is_file()).map(PathBuf::from)
}

/// Whether any process holds a [`claim`] on the directory.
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
