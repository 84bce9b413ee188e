//! Automatic disk replacement, which the setting `heal_after` enables. This file has the tasks with
//! which a server replaces its own acceptor's empty or corrupt disk. `machine/replacing.rs`
//! determines when they run.
//!
//! A "disk" is one incarnation of an acceptor's directory, and has its own ID. The replacement is
//! safe because the cluster treats the new disk as a new voter, and swaps it for the lost disk in
//! an ordinary reconfiguration. Each step is atomic, and the next step follows from the state on
//! disk, so a replacement resumes after a crash.
//!
//! | state of the acceptor | next step |
//! |---|---|
//! | corrupt | Its directory is renamed, and an empty acceptor starts. |
//! | empty | A marker file records the lost disk's ID, and the acceptor joins with a new disk ID. |
//! | joined, with a marker | The leader is asked to replace the lost disk in the roster. |
//! | in the roster, with a marker | The marker is removed. |

pub(crate) mod directory;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Result;
use parking_lot::Mutex;
use synod_admin::membership::{Confirmation, Obstacle};
use synod_link::host;
use synod_protocol::message::{Formation, Status};
use synod_protocol::transport::timeouts::JOIN_RETRY;
use synod_protocol::{AcceptorId, DiskId};
use tokio::time::sleep;
use tracing::{debug, info, warn};

use crate::composition::Composition;
use directory::{AcceptorDirectory, Fingerprint, Label};

/// The time that the acceptor gets to learn of the new roster after a replacement.
const SETTLE_TIME: Duration = Duration::from_millis(200);

/// The state of a server's own acceptor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OwnDisk {
    /// The acceptor needs no replacement. Its disk is in the roster, or something other than this
    /// module is adding it.
    Intact,
    /// The acceptor doesn't answer, because it is reading its journal, is busy, or has stopped.
    Silent,
    Empty,
    /// The acceptor has joined the cluster to replace the lost disk, but isn't in the roster yet.
    Joined,
}

/// The result of examining the acceptor and its directory.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Finding {
    pub(crate) disk: OwnDisk,
    /// The lost disk that this directory is meant to replace, according to the marker file.
    pub(crate) replaces: Option<DiskId>,
    /// The disk that was last set aside because it was corrupt.
    pub(crate) corrupt: Option<DiskId>,
    /// Whether the directory has changed since the previous examination. A replaced directory
    /// always counts. A running acceptor writes its own files, so a changed file counts only if the
    /// acceptor was `Silent` at both examinations.
    pub(crate) has_changed: bool,
}

/// Does the I/O for the automatic replacement of one acceptor's disk.
pub(crate) struct Replacer {
    id: AcceptorId,
    directory: AcceptorDirectory,
    /// The addresses at which other members reach the acceptor, according to this server's
    /// configuration.
    addresses: Vec<String>,
    /// The result of the last successful `confirm`, until `replace` uses it.
    confirmation: Mutex<Option<Confirmation>>,
    /// The state of the acceptor and its directory at the previous examination.
    last_examination: Mutex<Option<(OwnDisk, Fingerprint)>>,
}

impl Replacer {
    pub(crate) fn new(id: AcceptorId, directory: PathBuf, addresses: Vec<String>) -> Replacer {
        Replacer {
            id,
            directory: AcceptorDirectory(directory),
            addresses,
            confirmation: Mutex::default(),
            last_examination: Mutex::default(),
        }
    }

    pub(crate) fn directory(&self) -> &AcceptorDirectory {
        &self.directory
    }

    /// Runs `work` on another thread, because the disk may hang.
    async fn on_disk<T: Send + 'static>(
        &self,
        work: impl FnOnce(AcceptorDirectory) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let directory = self.directory.clone();
        host::spawn_blocking(move || work(directory)).await?
    }

    /// Examines the acceptor and its directory. Removes the marker file if the replacement is
    /// complete.
    pub(crate) async fn examine(&self, server: &Composition) -> Result<Finding> {
        // Wait until the acceptor has opened its journal. Until then it creates and changes files,
        // which would look like a change of the directory.
        server.roles().loaded().await;
        let report = server.roles().probes().report_of(self.id.into()).await;
        let (replaces, corrupt, fingerprint) =
            self.on_disk(|it| Ok((it.marker(), it.last_corrupt(), it.fingerprint()))).await?;

        let disk = match report.as_ref().map(|report| (&report.status, &report.rosters.now)) {
            Some((Status::Acceptor(status), roster)) => match status.formation {
                Formation::Empty => OwnDisk::Empty,
                Formation::Open { disk, .. } if replaces.is_some() && !roster.is_member((self.id, disk)) => {
                    OwnDisk::Joined
                }
                _ => OwnDisk::Intact,
            },
            Some(_) | None => OwnDisk::Silent,
        };

        if disk == OwnDisk::Intact && replaces.is_some() {
            // A failure is harmless: a leftover marker has no effect on a disk that is in the
            // roster, and the next start removes it.
            let _ = self.on_disk(|it| it.remove_marker()).await;
            info!(acceptor = %self.id, "the acceptor has replaced its disk and is voting again");
        }

        let has_changed = self.compare_with_last_examination(disk, fingerprint);
        Ok(Finding { disk, replaces, corrupt: corrupt.map(|it| it.disk), has_changed })
    }

    /// Returns whether the directory has changed since the previous examination, and saves its
    /// state for the next one.
    fn compare_with_last_examination(&self, disk: OwnDisk, now: Fingerprint) -> bool {
        let mut last_examination = self.last_examination.lock();
        let has_changed = last_examination.as_ref().is_some_and(|(last_disk, last)| {
            // A running acceptor writes its own files, so changed files are ignored unless it was
            // silent both times. It never replaces the directory itself, so that always counts.
            let is_still_silent = disk == OwnDisk::Silent && *last_disk == OwnDisk::Silent;
            last.directory != now.directory || is_still_silent && last.files != now.files
        });

        *last_examination = Some((disk, now));
        has_changed
    }

    /// Asks the other acceptors for the roster, which a quorum of them must confirm. Returns the ID
    /// of the disk that this roster lists for this server's acceptor.
    pub(crate) async fn confirm(&self, server: &Composition) -> Result<DiskId, Obstacle> {
        // Wait until the learner has read its data, which may show which cluster this server
        // belongs to.
        server.roles().loaded().await;
        let file = server.own_cluster();
        let expected = file.affiliation_or_new().id();
        let confirmation = Confirmation::of_others(file, expected, self.id, &self.addresses).await?;

        let disk = confirmation.disk();
        *self.confirmation.lock() = Some(confirmation);
        Ok(disk)
    }

    /// Renames the directory of the stopped acceptor, and starts an empty one.
    pub(crate) async fn set_aside(&self, server: &Composition, label: Label, lost: DiskId) -> Result<()> {
        let now = host::unix_time();
        let path = self.on_disk(move |it| it.set_aside(label, lost, now)).await?;
        warn!(
            acceptor = %self.id,
            old_files = %path.display(),
            "moved the acceptor's files aside; starting it with an empty directory"
        );
        if label == Label::Corrupt {
            let name = path.file_name().unwrap_or_default().display().to_string();
            server.roles().report_corruption(self.id.into(), name);
        }

        *self.last_examination.lock() = None;
        server.start(self.id.into(), self.directory.0.clone());
        Ok(())
    }

    /// Makes one attempt to replace the disk that `confirm` returned. Fails only if the marker file
    /// can't be written.
    pub(crate) async fn replace(&self) -> Result<()> {
        let confirmation = self.confirmation.lock().take();
        let confirmation = confirmation.expect("the machine asks the others first");
        let lost = confirmation.disk();
        self.on_disk(move |it| it.write_marker(lost)).await?;

        warn!(
            acceptor = %self.id,
            disk = %lost,
            "replacing the acceptor's lost disk, because heal_after is set"
        );
        let on_progress = |line: &str| {
            synod_console::still_starting();
            debug!("{line}");
        };
        if let Err(error) = confirmation.replace(on_progress).await {
            warn!(
                error = %error.to_string().lines().next().unwrap_or_default(),
                acceptor = %self.id,
                "failed to replace the acceptor's disk; retrying"
            );
            // The leader makes only one membership change at a time. Pause before the next attempt,
            // so that the retries don't block a change that an operator has requested.
            sleep(JOIN_RETRY).await;
        } else {
            // The acceptor may learn of the new roster a moment later.
            sleep(SETTLE_TIME).await;
        }
        Ok(())
    }
}
