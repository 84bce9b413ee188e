//! `synod backup --keep`: maintains a directory with the most recent backups, for scheduled jobs
//! such as systemd timers and Kubernetes CronJobs.

use std::collections::BTreeSet;
use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt, fchown, symlink};
use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use jiff::Timestamp;
use jiff::civil::DateTime;
use synod_protocol::{ClusterId, Revision};

use crate::archive::is_archive;
use crate::backup::{Reader, sync_directory, verify};
use crate::report::{Level, Report};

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
#[derive(Debug)]
pub struct Series {
    directory: PathBuf,
    _lock: File,
}

impl Series {
    /// Locks the directory, which is created if it is missing, and removes the leftovers of an
    /// interrupted backup.
    pub fn open(directory: &Path) -> anyhow::Result<Series> {
        let shown = directory.display();
        let lock = open_lock(directory)?;
        lock.try_lock().with_context(|| format!("cannot lock {shown}, which another backup may be using"))?;

        let series = Series { directory: directory.into(), _lock: lock };
        for name in file_names(directory)?.iter().filter(|name| name.starts_with(UNVERIFIED)) {
            remove(&directory.join(name))?;
        }
        Ok(series)
    }

    /// The path to which the caller must write the new backup.
    pub fn unverified(&self) -> PathBuf {
        self.directory.join(UNVERIFIED)
    }

    /// Verifies the new backup and gives it its final name. Only then are all but the newest `keep`
    /// backups deleted. Returns the new backup's path.
    pub fn finish(self, keep: usize, mut report: impl Report) -> anyhow::Result<PathBuf> {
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
        sync_directory(&self.directory)?;
        self.prune(&path, keep, &mut report)?;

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
            Err(error) => {
                report.line(Level::Warning, &format!("cannot point {LATEST} to the new backup: {error}"))
            }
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

    /// Deletes all but `keep` backups of the cluster that `newest` comes from, and of the clusters
    /// from which that one descends. Any other backup may be the only remaining copy of its data.
    fn prune(&self, newest: &Path, keep: usize, report: &mut impl Report) -> anyhow::Result<()> {
        let own = Header::read(newest).context("cannot read the new backup back from the disk")?;
        let mut family = BTreeSet::from([own.cluster]);
        family.extend(own.source.map(Some));

        // A cluster's backups are newer than those of its source, so the family is known in time.
        let mut kept = 1;
        for path in backups_in(&self.directory).iter().rev().filter(|path| *path != newest) {
            let why = match Header::read(path) {
                None => "which can't be read",
                Some(other) if !family.contains(&other.cluster) => "which comes from another cluster",
                Some(other) if other.revision > own.revision => "whose revision is higher than the cluster's",
                Some(other) => {
                    family.extend(other.source.map(Some));
                    kept += 1;
                    if kept > keep {
                        remove(path)?;
                    }
                    continue;
                }
            };
            let shown = path.display();
            report.line(
                Level::Warning,
                &format!("keeping the backup {shown}, {why}; delete it if you don't need it"),
            );
        }
        Ok(())
    }
}

fn remove(path: &Path) -> anyhow::Result<()> {
    fs::remove_file(path).with_context(|| format!("cannot delete {}", path.display()))
}

/// Where a backup comes from.
struct Header {
    /// The low 32 bits of the cluster's ID, which backups record from cluster version 3 on.
    cluster: Option<u32>,
    /// The same for the cluster from which that one was loaded.
    source: Option<u32>,
    /// Whether the cluster was loaded at all, instead of beginning empty.
    is_restored: bool,
    revision: u64,
}

impl Header {
    fn read(path: &Path) -> Option<Header> {
        let (_, revision) = parse_name(path)?;
        let mut reader = Reader::open(path).ok()?;
        while reader.records().ok()?.is_some_and(|records| records.is_empty()) {}

        let source = reader.lineage().and_then(|lineage| lineage.source).map(|ClusterId(id)| id as u32);
        Some(Header { cluster: reader.origin().cluster, source, is_restored: reader.is_restored(), revision })
    }
}

/// The backups that `--keep` has written into `directory`, the oldest first. There are none if it
/// isn't a directory that can be listed.
pub fn backups_in(directory: &Path) -> Vec<PathBuf> {
    let paths = file_names(directory).unwrap_or_default().into_iter().map(|name| directory.join(name));
    let mut backups = Vec::from_iter(paths.filter(|path| parse_name(path).is_some()));
    backups.sort_by_key(|path| parse_name(path));
    backups
}

/// The backup that `--keep` wrote last into `directory`. A copy of the directory may lack the link.
/// If the directory also holds an archive, its name stands for the archive.
pub fn newest_in(directory: &Path) -> Option<PathBuf> {
    if is_archive(directory) {
        return None;
    }

    let mut backups = backups_in(directory);
    let linked = fs::read_link(directory.join(LATEST)).ok().map(|name| directory.join(name));
    linked.filter(|path| backups.contains(path)).or_else(|| backups.pop())
}

/// Fails if `path` stands for the newest backup of a directory, and an older backup there may have
/// data that the cluster has lost since. Only the user knows which of them should be restored.
pub fn check_latest(path: &Path) -> anyhow::Result<()> {
    let is_link = path.ends_with(LATEST) && path.is_symlink();
    let directory = if is_link { path.with_file_name(".") } else { path.into() };
    let Some(newest) = newest_in(&directory) else { return Ok(()) };
    let Some(own) = Header::read(&newest) else { return Ok(()) };

    for older in backups_in(&directory).iter().rev() {
        let why = match Header::read(older) {
            Some(other) if other.revision > own.revision => "has a higher revision",
            Some(Header { cluster: cluster @ Some(_), .. }) if cluster != own.cluster && !own.is_restored => {
                "comes from another cluster"
            }
            Some(_) | None => continue,
        };
        bail!(
            "the newest backup is {}, but the older backup {} {why}, so the cluster may have lost its data \
             between them\n\
             hint: give the name of the file that you want, or move the other backups away",
            newest.display(),
            older.display()
        );
    }
    Ok(())
}

/// Fails if the archive in `directory`, which ends at `end`, lacks changes that a backup there has.
pub fn check_archive_end(directory: &Path, end: Revision) -> anyhow::Result<()> {
    let is_later = |path: &PathBuf| parse_name(path).is_some_and(|(_, revision)| revision > end.0);
    let Some(later) = backups_in(directory).into_iter().rfind(is_later) else { return Ok(()) };
    bail!(
        "the archive ends at revision {end}, but the backup {} has a higher revision\n\
         hint: give the name of that file instead. To restore or read the archive, add `--at {end}`",
        later.display()
    )
}

fn file_names(directory: &Path) -> io::Result<Vec<String>> {
    fs::read_dir(directory)?.map(|entry| Ok(entry?.file_name().to_string_lossy().into())).collect()
}

/// Parses the time and the revision from a backup's file name. Returns `None` for other files,
/// which are never deleted.
fn parse_name(path: &Path) -> Option<(DateTime, u64)> {
    let name = path.file_name()?.to_str()?;
    let (time, revision) = name.strip_prefix("synod-")?.strip_suffix(".backup")?.split_once("-r")?;
    Some((DateTime::strptime(TIME_FORMAT, time).ok()?, revision.parse().ok()?))
}
