//! The tasks with which a server replaces its own acceptor's disk, if `heal_after` is set.
//!
//! The new disk is a new voter, so the rules of reconfiguration (M1 to M10) make this safe. Each
//! step is atomic, and the next one follows from what is on disk, so it resumes after a crash.
//!
//! | the acceptor is | the next step |
//! |---|---|
//! | corrupt | Its directory is renamed, and an empty acceptor starts. |
//! | empty | A marker names the lost disk, and the acceptor joins with a new one. |
//! | open, with a marker | The leader is asked to replace the lost disk. |
//! | a member, with a marker | The marker is removed. |

pub(crate) mod directory;

use std::path::PathBuf;
use std::sync::Mutex;
use std::time::Duration;

use anyhow::Result;
use synod_link::host;
use synod_operator::membership::{Confirmation, Obstacle};
use synod_protocol::message::{Formation, Status};
use synod_protocol::transport::timeouts::JOIN_RETRY;
use synod_protocol::{AcceptorId, DiskId};
use tokio::time::sleep;
use tracing::{debug, info, warn};

use crate::composition::Composition;
use directory::{AcceptorDirectory, Fingerprint, Label};

const SETTLE_TIME: Duration = Duration::from_millis(200);

/// What a server knows about its own acceptor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OwnDisk {
    /// It is a member's disk, or an operator is making it one.
    Intact,
    /// The acceptor is loading, is busy, or has stopped.
    Silent,
    Empty,
    /// It has joined the cluster to replace the lost disk.
    Joined,
}

/// The result of a look at the acceptor and its directory.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Finding {
    pub(crate) disk: OwnDisk,
    /// The disk that this directory is meant to replace.
    pub(crate) replaces: Option<DiskId>,
    /// The disk that was last set aside because it was corrupt.
    pub(crate) corrupt: Option<DiskId>,
    /// Whether the directory was replaced since the last look. For an acceptor that doesn't answer,
    /// a changed file counts too.
    pub(crate) has_changed: bool,
}

/// Does the I/O of self-replacement for one acceptor.
pub(crate) struct Healer {
    id: AcceptorId,
    directory: AcceptorDirectory,
    /// Where the server's configuration says that others reach the acceptor.
    addresses: Vec<String>,
    confirmation: Mutex<Option<Confirmation>>,
    /// The acceptor's state and its directory at the last look.
    last_look: Mutex<Option<(OwnDisk, Fingerprint)>>,
}

impl Healer {
    pub(crate) fn new(id: AcceptorId, directory: PathBuf, addresses: Vec<String>) -> Healer {
        Healer {
            id,
            directory: AcceptorDirectory(directory),
            addresses,
            confirmation: Mutex::default(),
            last_look: Mutex::default(),
        }
    }

    pub(crate) fn directory(&self) -> &AcceptorDirectory {
        &self.directory
    }

    /// The disk may be stuck, so another thread uses it.
    async fn on_disk<T: Send + 'static>(
        &self,
        work: impl FnOnce(AcceptorDirectory) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let directory = self.directory.clone();
        host::spawn_blocking(move || work(directory)).await?
    }

    /// Looks at the acceptor, and removes the marker of a finished replacement.
    pub(crate) async fn examine(&self, server: &Composition) -> Result<Finding> {
        // An acceptor that is still loading creates and changes files.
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
            // A marker that stays has no effect on a member, and the next start removes it.
            let _ = self.on_disk(|it| it.remove_marker()).await;
            info!("{} has replaced its disk, and votes again", self.id);
        }

        let has_changed = self.compare_with_last_look(disk, fingerprint);
        Ok(Finding { disk, replaces, corrupt: corrupt.map(|it| it.disk), has_changed })
    }

    /// Returns whether the directory has changed, and remembers it for the next look.
    fn compare_with_last_look(&self, disk: OwnDisk, now: Fingerprint) -> bool {
        let mut last_look = self.last_look.lock().expect("no holder panics");
        let has_changed = last_look.as_ref().is_some_and(|(last_disk, last)| {
            // A running acceptor writes its own files, but never replaces their directory.
            let is_still_silent = disk == OwnDisk::Silent && *last_disk == OwnDisk::Silent;
            last.directory != now.directory || is_still_silent && last.files != now.files
        });

        *last_look = Some((disk, now));
        has_changed
    }

    /// The acceptor's disk in the roster that a quorum of the others confirms.
    pub(crate) async fn confirm(&self, server: &Composition) -> Result<DiskId, Obstacle> {
        // The learner's data may name the cluster.
        server.roles().loaded().await;
        let file = server.own_cluster();
        let expected = file.affiliation_or_new().id();
        let confirmation = Confirmation::of_others(file, expected, self.id, &self.addresses).await?;

        let disk = confirmation.disk();
        *self.confirmation.lock().expect("no holder panics") = Some(confirmation);
        Ok(disk)
    }

    /// Renames the directory of the stopped acceptor, and starts an empty one.
    pub(crate) async fn set_aside(&self, server: &Composition, label: Label, lost: DiskId) -> Result<()> {
        let now = host::unix_time();
        let path = self.on_disk(move |it| it.set_aside(label, lost, now)).await?;
        warn!("{} starts with an empty directory; its old files are in {}", self.id, path.display());

        *self.last_look.lock().expect("no holder panics") = None;
        server.start(self.id.into(), self.directory.0.clone());
        Ok(())
    }

    /// Makes one attempt to replace the confirmed disk. Fails only if the marker can't be written.
    pub(crate) async fn replace(&self) -> Result<()> {
        let confirmation = self.confirmation.lock().expect("no holder panics").take();
        let confirmation = confirmation.expect("the machine asks the others first");
        let lost = confirmation.disk();
        self.on_disk(move |it| it.write_marker(lost)).await?;

        warn!("{} replaces its lost disk {lost}, because heal_after is set", self.id);
        let on_progress = |line: &str| {
            synod_console::still_starting();
            debug!("{line}");
        };
        if let Err(error) = confirmation.replace(on_progress).await {
            warn!(%error, "{} hasn't replaced its disk yet, and tries again by itself", self.id);
            // The leader makes one change at a time, so operators get their turn meanwhile.
            sleep(JOIN_RETRY).await;
        } else {
            // The acceptor may learn of the new roster a moment later.
            sleep(SETTLE_TIME).await;
        }
        Ok(())
    }
}
