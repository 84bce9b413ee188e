//! `synod backup --keep`: maintains a directory with the most recent backups, for scheduled jobs
//! such as systemd timers and Kubernetes CronJobs.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt, fchown, symlink};
use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use jiff::Timestamp;
use jiff::civil::DateTime;
use synod_console::eprintln;
use synod_operator::backup::verify;

/// The file name of a new backup until it has been verified. The names of partly written backups
/// also begin with this string.
const UNVERIFIED: &str = ".synod-unverified";
const LOCK: &str = ".synod-lock";
/// A symbolic link to the newest backup.
const LATEST: &str = "latest.backup";
const TIME_FORMAT: &str = "%Y%m%dT%H%M%SZ";

/// Opens the lock file in `directory`. Creates the directory and the file if they are missing.
fn open_lock(directory: &Path) -> anyhow::Result<File> {
    let unwritable = || format!("--keep needs a writable directory, and {} isn't one", directory.display());
    fs::create_dir_all(directory).with_context(unwritable)?;

    let path = directory.join(LOCK);
    let lock = match File::create_new(&path) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
            let advice = || {
                format!(
                    "cannot open the lock file {} (it is safe to delete while no backup is running)",
                    path.display()
                )
            };
            return File::options().write(true).open(&path).with_context(advice);
        }
        created => created.with_context(unwritable)?,
    };

    // Make the directory's owner the owner of the lock file. Otherwise, after one manual backup as
    // root, the scheduled job couldn't open the file any more. Errors are ignored, because only
    // root may change a file's owner.
    let _ = fchown(&lock, Some(directory.metadata()?.uid()), None);
    Ok(lock)
}

/// A locked directory of backups that are named `synod-TIME-rREVISION.backup`.
pub(super) struct Series {
    directory: PathBuf,
    _lock: File,
}

impl Series {
    /// Locks the directory, which is created if it is missing, and removes the leftovers of an
    /// interrupted backup.
    pub(super) fn open(directory: &Path) -> anyhow::Result<Series> {
        let shown = directory.display();
        let lock = open_lock(directory)?;
        lock.try_lock().with_context(|| format!("cannot lock {shown}, which another backup may be using"))?;

        let series = Series { directory: directory.into(), _lock: lock };
        for name in file_names(directory)?.iter().filter(|name| name.starts_with(UNVERIFIED)) {
            series.remove(name)?;
        }
        Ok(series)
    }

    /// The path to which the caller must write the new backup.
    pub(super) fn unverified(&self) -> PathBuf {
        self.directory.join(UNVERIFIED)
    }

    /// Verifies the new backup and gives it its final name. Only then are all but the newest `keep`
    /// backups deleted. A backup with a higher revision than the new one is always kept. Returns
    /// the new backup's path.
    pub(super) fn finish(self, keep: usize) -> anyhow::Result<PathBuf> {
        let verified = verify(File::open(self.unverified())?)
            .context("cannot read the new backup back from the disk, so no older backup was deleted")?;
        let revision = verified.summary.revision.0;

        // Deny access to users outside the file's owner and group, as `chmod o-rwx` does. The umask
        // can't be relied on for this, because containers usually have no setting for it. Errors
        // are ignored, because some file systems have no permissions.
        let mode = self.unverified().metadata()?.permissions().mode();
        let _ = fs::set_permissions(self.unverified(), Permissions::from_mode(mode & 0o770));

        let name = format!("synod-{}-r{revision}.backup", Timestamp::now().strftime(TIME_FORMAT));
        let path = self.directory.join(&name);
        fs::rename(self.unverified(), &path)?;
        let linked = self.link_latest(&name);
        synod_operator::backup::sync_directory(&self.directory)?;
        self.prune(&name, revision, keep)?;

        let latest = self.directory.join(LATEST);
        match linked {
            Ok(()) => {}
            // An outdated `latest.backup` remains, and a restore would mistake it for the newest
            // backup. Fail, so that the operator notices.
            Err(error) if latest.exists() => bail!(
                "the backup {} is complete, but {} is outdated and can't be updated: {error}. Rename or delete \
                 that file, and the next backup will create the link",
                path.display(),
                latest.display()
            ),
            // Only warn, because some file systems have no symbolic links.
            Err(error) => eprintln!("warning: cannot point {LATEST} to the new backup: {error}"),
        }
        Ok(path)
    }

    fn link_latest(&self, name: &str) -> io::Result<()> {
        let latest = self.directory.join(LATEST);
        if latest.exists() && !latest.is_symlink() {
            return Err(io::Error::other("it isn't a symbolic link"));
        }

        symlink(name, self.unverified())?;
        fs::rename(self.unverified(), latest)
    }

    fn prune(&self, newest: &str, newest_revision: u64, keep: usize) -> anyhow::Result<()> {
        let others = file_names(&self.directory)?.into_iter().filter(|name| name != newest);
        let mut others = Vec::from_iter(others.filter_map(|name| Some((parse_name(&name)?, name))));
        others.sort();

        for (age, ((_, revision), name)) in (1..).zip(others.iter().rev()) {
            // Never delete a backup that has a higher revision than the new one. The cluster may
            // have lost its data, and that backup may be the only remaining copy.
            if *revision > newest_revision {
                eprintln!(
                    "warning: keeping the backup {name}, whose revision is higher than the cluster's; \
                     delete it if you don't need it"
                );
            } else if age >= keep {
                self.remove(name)?;
            }
        }
        Ok(())
    }

    fn remove(&self, name: &str) -> anyhow::Result<()> {
        let path = self.directory.join(name);
        fs::remove_file(&path).with_context(|| format!("cannot delete {}", path.display()))
    }
}

/// Fails if `path` is the link `latest.backup`, and an older backup in the same directory has a
/// higher revision than the link's target.
///
/// In that case, the cluster has either lost its data or been rolled back on purpose. Only the user
/// knows which backup should be restored.
pub(super) fn check_latest(path: &Path) -> anyhow::Result<()> {
    if !path.ends_with(LATEST) {
        return Ok(());
    }
    let Ok(newest) = fs::read_link(path) else { return Ok(()) };
    let newest = newest.to_string_lossy();
    let Some((time, revision)) = parse_name(&newest) else { return Ok(()) };

    // A directory that can't be listed must not prevent a restore.
    let names = file_names(&path.with_file_name(".")).unwrap_or_default();
    let backups = names.iter().filter_map(|name| Some((parse_name(name)?, name)));
    let ahead = backups.filter(|((made, reached), _)| *made <= time && *reached > revision);
    if let Some((_, older)) = ahead.max() {
        bail!(
            "{LATEST} points to {newest}, but the older backup {older} has a higher revision, so the \
             cluster may have lost data between them; nothing was done\n\
             hint: give the name of the file that you want to restore"
        );
    }
    Ok(())
}

fn file_names(directory: &Path) -> io::Result<Vec<String>> {
    fs::read_dir(directory)?.map(|entry| Ok(entry?.file_name().to_string_lossy().into())).collect()
}

/// Parses the time and the revision from a backup's file name. Returns `None` for other files,
/// which are never deleted.
fn parse_name(name: &str) -> Option<(DateTime, u64)> {
    let (time, revision) = name.strip_prefix("synod-")?.strip_suffix(".backup")?.split_once("-r")?;
    Some((DateTime::strptime(TIME_FORMAT, time).ok()?, revision.parse().ok()?))
}
