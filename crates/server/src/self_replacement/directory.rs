//! The files and directories of automatic disk replacement (the setting `heal_after`), in which a
//! server replaces its acceptor's empty or corrupt directory. The old directory is only renamed
//! ("set aside"), so votes are never deleted. For the acceptor a1, the names are:
//!
//! - `a1/replaces`: the marker file, which contains the ID of the lost disk.
//! - `a1.corrupt-TIME-DISK`: the corrupt directory of the disk with the ID `DISK`.
//! - `a1.unused-TIME-DISK`: the new directory of a replacement that was given up. Its acceptor had
//!   stopped, because it found a newer roster without its disk. `DISK` is the disk that the roster
//!   listed when the directory was renamed.
//!
//! `TIME` is the time of the renaming, in Unix seconds.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use synod_journal::directory::{remove_file, replace_file};
use synod_protocol::{DiskId, Size};

const MARKER: &str = "replaces";
/// The minimum time between two replacements of a corrupt directory. If data is corrupted again
/// sooner, the hardware is probably failing, so the replacement is refused.
const MIN_INTERVAL: Duration = Duration::from_secs(24 * 60 * 60);

/// Why a directory is set aside.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Label {
    Corrupt,
    Unused,
}

/// A corrupt directory that was set aside.
#[derive(Debug)]
pub(crate) struct CorruptCopy {
    pub(crate) path: PathBuf,
    pub(crate) disk: DiskId,
    /// When the directory was renamed, as a Unix time.
    time: Duration,
}

/// The identity of a directory and the timestamps of its files. Comparing two fingerprints reveals
/// a change.
#[derive(Debug)]
pub(super) struct Fingerprint {
    /// The directory's device and inode, if it exists.
    pub(super) directory: Option<(u64, u64)>,
    /// The time at which each file was last written or replaced, in seconds and nanoseconds.
    pub(super) files: BTreeMap<OsString, (i64, i64)>,
}

/// The configured path of an acceptor's directory.
#[derive(Clone, Debug)]
pub(crate) struct AcceptorDirectory(pub(crate) PathBuf);

fn parse_disk(text: &str) -> Option<DiskId> {
    u64::from_str_radix(text.trim(), 16).ok().map(DiskId)
}

impl AcceptorDirectory {
    pub(super) fn fingerprint(&self) -> Fingerprint {
        // Use the change time (ctime). The modification time would miss files that were restored
        // with `cp -a`, which preserves it.
        let changed_at = |entry: fs::DirEntry| {
            let metadata = entry.metadata().ok()?;
            Some((entry.file_name(), (metadata.ctime(), metadata.ctime_nsec())))
        };

        Fingerprint {
            directory: fs::metadata(&self.0).ok().map(|it| (it.dev(), it.ino())),
            files: fs::read_dir(&self.0).into_iter().flatten().flatten().filter_map(changed_at).collect(),
        }
    }

    /// The ID of the lost disk in the marker file, if that file exists.
    pub(super) fn marker(&self) -> Option<DiskId> {
        parse_disk(&fs::read_to_string(self.0.join(MARKER)).ok()?)
    }

    pub(super) fn write_marker(&self, lost: DiskId) -> Result<()> {
        if self.marker() == Some(lost) {
            return Ok(());
        }
        replace_file(&self.0, MARKER, format!("{:016x}\n", lost.0).as_bytes())
            .with_context(|| format!("cannot write to {}", self.0.display()))
    }

    pub(super) fn remove_marker(&self) -> Result<()> {
        Ok(remove_file(&self.0, MARKER)?)
    }

    /// The directory's path with symbolic links resolved, so that the new directory is created on
    /// the same volume as the old one.
    fn resolved(&self) -> PathBuf {
        self.0.canonicalize().or_else(|_| std::path::absolute(&self.0)).unwrap_or_else(|_| self.0.clone())
    }

    /// The corrupt directory that was set aside most recently.
    pub(crate) fn last_corrupt(&self) -> Option<CorruptCopy> {
        let own = self.resolved();
        let prefix = format!("{}.corrupt-", own.file_name()?.to_string_lossy());
        let parse = |entry: fs::DirEntry| {
            let name = entry.file_name().to_string_lossy().into_owned();
            let (time, disk) = name.strip_prefix(&prefix)?.split_once('-')?;
            let time = Duration::from_secs(time.parse().ok()?);
            Some(CorruptCopy { path: entry.path(), disk: parse_disk(disk)?, time })
        };
        fs::read_dir(own.parent()?).ok()?.flatten().filter_map(parse).max_by_key(|copy| copy.time)
    }

    /// Renames the directory, and creates an empty one in its place. Returns the old directory's
    /// new path.
    pub(super) fn set_aside(&self, label: Label, lost: DiskId, now: Duration) -> Result<PathBuf> {
        if label == Label::Corrupt
            && let Some(last) = self.last_corrupt()
        {
            ensure!(
                now.abs_diff(last.time) >= MIN_INTERVAL,
                "the acceptor's directory was also corrupt less than a day ago, so the hardware may be failing (to \
                 allow another attempt, move {} away and restart the server)",
                last.path.display()
            );
        }

        let own = self.resolved();
        check_space(&own)?;

        let word = if label == Label::Corrupt { "corrupt" } else { "unused" };
        let mut aside = own.clone().into_os_string();
        aside.push(format!(".{word}-{}-{:016x}", now.as_secs(), lost.0));
        fs::rename(&own, &aside).with_context(|| {
            format!(
                "cannot rename {} (its parent must be writable, and it must not be a mount point)",
                own.display()
            )
        })?;

        fs::create_dir(&own)
            .and_then(|()| fs::File::open(own.join(".."))?.sync_all())
            .with_context(|| format!("cannot create the directory {}", own.display()))?;
        Ok(aside.into())
    }
}

/// Checks that the disk has free space for a second journal. The old journal is kept, and the new
/// one grows to about the same size.
fn check_space(directory: &Path) -> Result<()> {
    let sizes = fs::read_dir(directory)?.flatten().filter_map(|entry| Some(entry.metadata().ok()?.len()));
    let needed: u64 = sizes.sum();
    let disk = rustix::fs::statvfs(directory)?;
    let free = disk.f_bavail * disk.f_frsize;

    ensure!(
        free >= needed,
        "a new journal needs {} of free space, but the disk has only {}",
        Size(needed),
        Size(free)
    );
    Ok(())
}
