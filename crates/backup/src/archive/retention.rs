//! The archiver's housekeeping, which has three jobs:
//!
//! - It takes new *bases* (full backups).
//! - It *ships* finished files: it runs the operator's `--carry` command to copy them elsewhere.
//! - It removes expired files, but never a file that still waits to be shipped.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use synod_store::SnapshotSummary;
use synod_store::history::HistoryPosition;
use tokio::process::Command;
use tokio::time::{Instant, sleep};

use super::files::{BASE, Files, UNFINISHED, failed, is_open};
use super::{ArchiveError, Archiver, POLL_INTERVAL, now_us};
use crate::backup::{Download, Target, sync_directory};
use crate::source::Source;

/// The subdirectory for receipts. When a file has been shipped, an empty file with the same name is
/// created here as its receipt.
const CARRIED: &str = "carried";
/// A new base is taken ahead of schedule if the changes since the last base exceed both this many
/// bytes and the size of that base. The limit exists because a restore may have to hold the changes
/// in memory.
const CHANGES_BYTES: u64 = 1 << 30;
/// Time between two progress reports while a base is downloaded.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(60);
/// The longest time for which a new base is held back, so that the changes before it can be shipped
/// first.
const SHIPPING_DELAY: Duration = Duration::from_secs(10);

/// A base that is completely downloaded, but not yet part of the archive. Dropping it removes its
/// file.
pub(super) struct NewBase {
    path: PathBuf,
    summary: SnapshotSummary,
    bytes: u64,
    /// When the download finished, in microseconds since 1970.
    time_us: u64,
}

impl NewBase {
    /// The position at which the changes after this base begin.
    fn position(&self) -> HistoryPosition {
        HistoryPosition::after_slot(self.summary.applied, self.summary.revision)
    }
}

impl Drop for NewBase {
    fn drop(&mut self) {
        // This fails if the file was renamed into the archive. After any other failure, the
        // archiver removes the file at its next start.
        let _ = fs::remove_file(&self.path);
    }
}

impl Archiver<'_> {
    pub(super) async fn download_base(&self) -> Result<NewBase, ArchiveError> {
        let directory = &self.settings.directory;
        let path = directory.join(format!("{UNFINISHED}{:x}", rand::random::<u32>()));
        let (min_slot, source) =
            (self.linearizable_slot().await?, Source::new(&self.cluster(), Some(self.id)));
        let download = Download::new(source, min_slot, self.report);
        let backup_info = download.run(Target::file(&path, true)?, PROGRESS_INTERVAL).await?;
        Ok(NewBase { path, summary: backup_info.summary, bytes: backup_info.bytes, time_us: now_us() })
    }

    /// Makes a base part of the archive. Returns the position at which the changes after the base
    /// begin.
    pub(super) fn add_base(&self, base: NewBase) -> Result<HistoryPosition, ArchiveError> {
        let directory = &self.settings.directory;
        let SnapshotSummary { applied, revision, keys, .. } = base.summary;
        let name = format!("{}-{:016}-{}-{}.{BASE}", self.prefix(), applied.0, revision.0, base.time_us);
        fs::rename(&base.path, directory.join(name))
            .and_then(|()| sync_directory(directory))
            .map_err(failed(&base.path))?;

        (self.report)(&format!("took a base backup: revision {revision}, {keys} keys, {} bytes", base.bytes));
        self.last_base.set(Some((base.position().spot, Instant::now())));
        Ok(base.position())
    }

    /// Removes the files that aren't needed to restore any moment of the retention period. Then
    /// takes a new base if one is due.
    pub(super) async fn enforce_retention(&self) -> Result<(), ArchiveError> {
        self.remove_expired()?;
        if !self.is_base_due()? {
            return Ok(());
        }

        // If the cluster was rolled back, the base belongs to another history than the archive. The
        // task that archives the changes detects a rollback, and then stops appending. So the base
        // is safe to add once that task has fetched more changes and reached the base's position.
        // The task signals this by clearing `unlinked_base`.
        let base = self.download_base().await?;
        self.unlinked_base.set(Some(base.position().spot));
        while self.unlinked_base.get().is_some() {
            sleep(POLL_INTERVAL).await;
            // Keep removing expired files, because that task may need free disk space.
            self.remove_expired()?;
        }
        self.add_base(base).map(drop)
    }

    fn remove_expired(&self) -> Result<(), ArchiveError> {
        let files = self.files()?;
        let keep = self.settings.keep.unwrap_or(Duration::MAX);
        if let Some(needed) = files.bases.iter().rposition(|(base, _)| age(base) >= keep) {
            self.remove_before(&files, needed)?;
        }

        // Keep only the two newest `.state` files (snapshots without keys). A disaster recovery
        // uses the newest, or the previous one if the newest is corrupt.
        let outdated = files.states.iter().rev().skip(2).map(|(_, path)| path);
        for path in outdated.filter(|path| !self.awaits_shipping(path)) {
            fs::remove_file(path).map_err(failed(path))?;
            let _absent = fs::remove_file(receipt(path));
        }
        Ok(())
    }

    fn is_base_due(&self) -> Result<bool, ArchiveError> {
        let files = self.files()?;
        let keep = self.settings.keep.unwrap_or(Duration::MAX);
        let Some((newest, path)) = files.bases.last() else { return Ok(false) };

        let bytes = |path: &Path| path.metadata().map_or(0, |file| file.len());
        let since_bytes: u64 =
            files.changes[files.first_after(*newest)..].iter().map(|(_, path)| bytes(path)).sum();
        let is_due =
            age(newest) >= self.settings.base_every.min(keep) || since_bytes > CHANGES_BYTES.max(bytes(path));
        Ok(is_due && self.reached.get().revision > newest.revision)
    }

    /// Removes the bases before index `base`, and then the changes that only those bases need.
    /// Stops at the first file that still waits to be shipped.
    fn remove_before(&self, files: &Files, base: usize) -> Result<(), ArchiveError> {
        let changes = files.changes[..files.first_after(files.bases[base].0)].iter().map(|(_, path)| path);
        let all = files.bases[..base].iter().map(|(_, path)| path).chain(changes);
        for path in all.take_while(|path| !self.awaits_shipping(path)) {
            fs::remove_file(path).map_err(failed(path))?;
            // No receipt exists if shipping is off.
            let _absent = fs::remove_file(receipt(path));
            (self.report)(&format!("removed {}", path.display()));
        }
        Ok(())
    }

    fn awaits_shipping(&self, path: &Path) -> bool {
        self.settings.carry.is_some() && !is_open(path) && !receipt(path).exists()
    }

    /// Runs the shipping command for each finished file that has no receipt yet. The files are
    /// shipped in the order of the history. If a base overtook the changes before it, the shipped
    /// copy of the archive would have a gap until those changes arrived.
    pub(super) async fn ship_files(&self) -> Result<(), ArchiveError> {
        let Some(command) = &self.settings.carry else { return Ok(()) };
        let Files { bases, changes, states } = self.files()?;

        // Hold back a new base for a short time, until the changes before it are in a finished file
        // and can be shipped first.
        let is_early = |base: &HistoryPosition| {
            self.last_base.get().is_some_and(|(spot, at)| spot == base.spot && at.elapsed() < SHIPPING_DELAY)
                && changes.last().is_some_and(|(from, path)| {
                    *from < base.spot && (is_open(path) || self.reached.get().spot < base.spot)
                })
        };
        let bases = bases.iter().filter(|(base, _)| !is_early(base)).map(|(base, path)| (base.spot, path));
        let mut all: Vec<_> =
            bases.chain(changes.iter().chain(&states).map(|(from, path)| (*from, path))).collect();
        all.sort_by_key(|(spot, _)| *spot);
        let all = all.into_iter().map(|(_, path)| path);

        // Check each file just before its turn. It may have been shipped and removed while the
        // command ran for an earlier file.
        for path in all.filter(|path| self.awaits_shipping(path) && path.exists()) {
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            let mut shell = Command::new("sh");
            shell.arg("-c").arg(command.replace("%f", &name).replace("%p", &quoted(path)));
            let status = shell
                .stdin(Stdio::null())
                .kill_on_drop(true)
                .status()
                .await
                .map_err(failed(Path::new("sh")))?;
            if !status.success() {
                return Err(ArchiveError::Carry(path.clone(), status));
            }

            let folder = path.with_file_name(CARRIED);
            fs::create_dir_all(&folder)
                .and_then(|()| fs::write(receipt(path), []))
                .map_err(failed(&folder))?;
        }
        Ok(())
    }
}

fn age(base: &HistoryPosition) -> Duration {
    Duration::from_micros(now_us().saturating_sub(base.time_us))
}

fn receipt(path: &Path) -> PathBuf {
    path.with_file_name(CARRIED).join(path.file_name().unwrap_or_default())
}

/// Quotes a path as one shell word.
fn quoted(path: &Path) -> String {
    let path = path.to_string_lossy();
    let is_plain = path.chars().all(|letter| letter.is_alphanumeric() || "/._-".contains(letter));
    if is_plain { path.into() } else { format!("'{}'", path.replace('\'', r"'\''")) }
}
