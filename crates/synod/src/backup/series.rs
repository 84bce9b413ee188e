//! `synod backup --keep`: a directory with the most recent backups, for timers and CronJobs.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};

use anyhow::Context;
use jiff::Timestamp;
use jiff::civil::DateTime;
use synod_console::eprintln;
use synod_operator::backup::verify;

/// The name of a backup until it is verified. The names of partial files begin with it.
const UNVERIFIED: &str = ".synod-unverified";
const LOCK: &str = ".synod-lock";
/// A symbolic link to the newest backup.
const LATEST: &str = "latest.backup";
const TIME_FORMAT: &str = "%Y%m%dT%H%M%SZ";

/// A locked directory of backups that are named `synod-TIME-rREVISION.backup`.
pub(super) struct Series {
    directory: PathBuf,
    _lock: File,
}

impl Series {
    /// Creates the directory if it is missing, and removes what an interrupted backup has left.
    pub(super) fn open(directory: &Path) -> anyhow::Result<Series> {
        let shown = directory.display();
        let lock = fs::create_dir_all(directory)
            .and_then(|()| File::create(directory.join(LOCK)))
            .with_context(|| format!("--keep needs a writable directory, and {shown} isn't one"))?;
        lock.try_lock()
            .with_context(|| format!("cannot lock {shown}; wait for the backup that is using it"))?;

        let series = Series { directory: directory.into(), _lock: lock };
        for name in series.names()?.iter().filter(|name| name.starts_with(UNVERIFIED)) {
            series.remove(name)?;
        }
        Ok(series)
    }

    /// Where the next backup must be written.
    pub(super) fn unverified(&self) -> PathBuf {
        self.directory.join(UNVERIFIED)
    }

    /// Verifies the new backup, and only then deletes all but the newest `keep`. Returns its path.
    pub(super) fn finish(self, keep: usize) -> anyhow::Result<PathBuf> {
        let verified = verify(File::open(self.unverified())?)
            .context("the new backup can't be read back, so check this disk; no older backup was deleted")?;
        let revision = verified.summary.revision.0;

        // A container has no umask setting. The call fails on file systems without permissions.
        let mode = self.unverified().metadata()?.permissions().mode();
        let _ = fs::set_permissions(self.unverified(), Permissions::from_mode(mode & 0o770));

        let name = format!("synod-{}-r{revision}.backup", Timestamp::now().strftime(TIME_FORMAT));
        let path = self.directory.join(&name);
        fs::rename(self.unverified(), &path)?;
        if let Err(error) = self.link_latest(&name) {
            eprintln!("warning: {LATEST} doesn't lead to the new backup: {error}");
        }
        synod_operator::backup::sync_directory(&self.directory)?;

        self.prune(&name, revision, keep)?;
        Ok(path)
    }

    fn link_latest(&self, name: &str) -> io::Result<()> {
        let latest = self.directory.join(LATEST);
        if latest.exists() && !latest.is_symlink() {
            return Err(io::ErrorKind::AlreadyExists.into());
        }

        symlink(name, self.unverified())?;
        fs::rename(self.unverified(), latest)
    }

    fn prune(&self, newest: &str, newest_revision: u64, keep: usize) -> anyhow::Result<()> {
        let others = self.names()?.into_iter().filter(|name| name != newest);
        let mut others = Vec::from_iter(others.filter_map(|name| Some((parse_name(&name)?, name))));
        others.sort();

        for ((_, revision), name) in others.iter().rev().skip(keep - 1) {
            // A cluster that has lost its data must not rotate out the backups that still have it.
            if *revision > newest_revision {
                eprintln!(
                    "warning: keeping {name}, which is ahead of the cluster; delete it if you don't need it"
                );
            } else {
                self.remove(name)?;
            }
        }
        Ok(())
    }

    fn names(&self) -> io::Result<Vec<String>> {
        fs::read_dir(&self.directory)?.map(|entry| Ok(entry?.file_name().to_string_lossy().into())).collect()
    }

    fn remove(&self, name: &str) -> anyhow::Result<()> {
        let path = self.directory.join(name);
        fs::remove_file(&path).with_context(|| format!("cannot delete {}", path.display()))
    }
}

/// The time and the revision of a backup. `None` for other files, which are never deleted.
fn parse_name(name: &str) -> Option<(DateTime, u64)> {
    let (time, revision) = name.strip_prefix("synod-")?.strip_suffix(".backup")?.split_once("-r")?;
    Some((DateTime::strptime(TIME_FORMAT, time).ok()?, revision.parse().ok()?))
}
