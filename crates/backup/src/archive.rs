//! Continuous archiving for point-in-time recovery, like PostgreSQL's: a directory with base
//! backups of a cluster, and all changes since the oldest base.
//!
//! [`run`] does four things concurrently, and retries each after an error. It streams the learners'
//! history, and appends the pages to a file. It reports its position to every learner, so that they
//! retain later history while the archiver is down. It takes new bases, and removes expired files.
//! And it ships finished files elsewhere. [`recover_to`] reconstructs the state at any recovery
//! target from such a directory.

mod continuity;
mod files;
mod history_stream;
mod keyless;
mod last_moment;
mod page_fetch;
mod recovery;
mod retention;
mod timeline;

use std::cell::{Cell, RefCell};
use std::io;
use std::path::PathBuf;
use std::time::Duration;

use synod_admin::ScopedCluster;
use synod_admin::history::{HistoryFetch, HistoryUnavailable};
use synod_admin::membership::{self, ReconfigurationError};
use synod_admin::waiter::Waiter;
use synod_client::{CallError, Client};
use synod_link::host;
use synod_protocol::message::{Consistency, HistoryRequest};
use synod_protocol::{Cluster, ClusterId, Revision, Slot};
use synod_store::history::{EntryOffset, HistoryPosition, ReplayError};
pub use synod_store::history::{RecoveryTarget as Moment, Replay};
use tokio::time::{Instant, sleep, timeout};

use crate::backup::{BackUpError, ReadError};
use crate::source::{DISCOVERY_TIMEOUT, Source};
use files::Files;
use history_stream::HistoryStream;
pub use keyless::KeylessState;
pub use recovery::{RecoveryWindow, exact_moment, is_archive, key_history, recover_to, salvage, verify};

/// Time between two polls for new changes.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(1);
/// Time between two position reports to the learners.
const PIN_INTERVAL: Duration = Duration::from_secs(2);
/// Time between two member discoveries while all learners answer.
const DISCOVERY_INTERVAL: Duration = Duration::from_secs(10);
/// Timeout for fetching the last changes, once the archiver is asked to stop.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);

/// The settings of an archiver.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The archive's directory.
    pub directory: PathBuf,
    /// Time between two bases.
    pub base_every: Duration,
    /// The retention period: how far back recovery is possible. If absent, nothing is removed.
    pub keep: Option<Duration>,
    /// A shell command that ships each finished file: `%p` is the file's path, `%f` its name.
    pub carry: Option<String>,
    /// Maximum time for which changes stay in an unfinished file.
    pub finish_every: Duration,
}

/// What can go wrong with an archive.
#[derive(Debug, thiserror::Error)]
pub enum ArchiveError {
    /// A file can't be read or written.
    #[error("{0}: {1}")]
    File(PathBuf, io::Error),
    /// A file is corrupt from this byte offset on.
    #[error("{0} is corrupt at byte {1}; use another copy of the file")]
    Damaged(PathBuf, u64),
    /// A base can't be used.
    #[error("{0}: {1}; remove this file to use the previous base backup")]
    Base(PathBuf, ReadError),
    /// Another archiver holds the directory's lock.
    #[error("another `synod archive` process is writing to this directory")]
    Locked,
    /// The directory holds the history of another cluster, or of this one before a rollback.
    #[error(
        "this archive holds another history, which doesn't match the cluster's log\n\
         hint: use a new directory; each cluster needs its own, and so does a cluster that was restored or \
         rolled back"
    )]
    OtherCluster,
    /// The directory has no base backup.
    #[error(
        "this directory is not an archive: it has no base backup (a .backup file written by `synod archive`)"
    )]
    NoBase,
    /// The recovery target lies before the first base, whose position this is.
    #[error("the requested point is too early: the archive begins at revision {}\nhint: choose a later revision or time", .0.revision)]
    TooEarly(HistoryPosition),
    /// The recovery target lies after the last page, which ends at this position.
    #[error("the requested point is too late: the archive ends at revision {}\n\
     hint: choose an earlier revision or time, or omit --at to use the whole archive", .0.revision)]
    TooLate(HistoryPosition),
    /// Replaying the pages doesn't reach the recovery target.
    #[error(transparent)]
    Replay(#[from] ReplayError),
    /// The shipping command has failed.
    #[error("the --carry command failed for {0} ({1}); the local file was kept")]
    Carry(PathBuf, std::process::ExitStatus),
    /// Taking a base backup has failed.
    #[error(transparent)]
    BackUp(#[from] BackUpError),
    /// The cluster doesn't answer.
    #[error("the cluster doesn't answer")]
    Call(#[from] CallError),
    /// Member discovery has failed.
    #[error("{0}")]
    Members(Box<ReconfigurationError>),
    /// No learner provides the next changes.
    #[error(transparent)]
    Untold(#[from] HistoryUnavailable),
}

/// The state that the archiver's concurrent tasks share.
struct Archiver<'a> {
    settings: &'a Settings,
    client: &'a Client,
    /// The cluster with its current members.
    cluster: RefCell<ScopedCluster>,
    id: ClusterId,
    /// The random id by which learners know this archive.
    number: u64,
    /// All history before this position is durable in the archive.
    reached: Cell<HistoryPosition>,
    /// The slot of the archive's last entry, which is compared with the cluster's after a restart.
    last_entry: Cell<Option<Slot>>,
    /// The position of the last base that this incarnation has taken, and when it was whole.
    last_base: Cell<Option<(EntryOffset, Instant)>>,
    /// The position of a downloaded base, until a page that was fetched later has reached it.
    unlinked_base: Cell<Option<EntryOffset>>,
    report: &'a dyn Fn(&str),
}

/// Keeps an archive of `file`'s cluster until `stop` completes. `report` gets lines for a log.
pub async fn run(
    file: &Cluster,
    client: &Client,
    settings: &Settings,
    stop: impl Future<Output = ()>,
    report: &dyn Fn(&str),
) -> Result<(), ArchiveError> {
    let (_lock, number) = files::lock(&settings.directory)?;
    crate::backup::attach(client).await;
    // This changes no key, but uses a slot: a cluster without any slot has no snapshot to send.
    client.compact(Revision::ZERO).await?;

    let file = &ScopedCluster::of(client.cluster()).affiliated().with_cluster(file);
    let membership = membership::discover(file, DISCOVERY_TIMEOUT)
        .await
        .map_err(|error| ArchiveError::Members(error.into()))?;
    let cluster = file.with_cluster(&membership.cluster).into();
    let reached = HistoryPosition::after_slot(Slot::ZERO, Revision::ZERO).into();
    let id = membership.id;
    let last_entry = Cell::new(None);
    let last_base = Cell::new(None);
    let unlinked_base = Cell::new(None);
    let archiver = Archiver {
        settings,
        client,
        cluster,
        id,
        number,
        reached,
        last_entry,
        last_base,
        unlinked_base,
        report,
    };

    let mut learners = Source::new(file, Some(id));
    let mut located_at = None;
    let mut stream = HistoryStream::resume(&archiver, file)?;

    let work = async {
        archiver.pin_history(&mut learners, &mut located_at).await?;
        tokio::try_join!(
            archiver.repeat(POLL_INTERVAL, async || stream.catch_up(false).await),
            archiver
                .repeat(PIN_INTERVAL, async || archiver.pin_history(&mut learners, &mut located_at).await),
            archiver.repeat(MAINTENANCE_INTERVAL, async || archiver.enforce_retention().await),
            archiver.repeat(MAINTENANCE_INTERVAL, async || archiver.ship_files().await),
        )
    };

    let mut outcome = tokio::select! {
        biased;
        () = stop => Ok(()),
        result = work => result.map(drop),
    };
    if outcome.is_ok() {
        outcome = archive_last_changes(&mut stream, report).await;
    }

    // Even if the cluster has another history by now, the copies get the end of this one.
    let finished = async {
        stream.finish_file()?;
        archiver.last_base.set(None);
        archiver.ship_files().await
    };
    outcome.and(finished.await)?;
    report(&format!("archived up to revision {}", archiver.reached.get().revision));
    Ok(())
}

/// Catches up once more before a stop. Only another history is an error.
async fn archive_last_changes(
    stream: &mut HistoryStream<'_>,
    report: &dyn Fn(&str),
) -> Result<(), ArchiveError> {
    let attempts = async {
        match stream.catch_up(true).await {
            outcome @ (Ok(()) | Err(ArchiveError::OtherCluster)) => outcome,
            // The first attempt may find a connection that a learner has closed meanwhile.
            Err(_) => stream.catch_up(true).await,
        }
    };
    match timeout(SHUTDOWN_TIMEOUT, attempts).await {
        Ok(outcome @ (Ok(()) | Err(ArchiveError::OtherCluster))) => outcome,
        Ok(Err(_)) | Err(_) => {
            report(
                "the latest changes may be missing from the archive; the learners keep them for the next run of `synod archive`",
            );
            Ok(())
        }
    }
}

impl Archiver<'_> {
    /// Runs `work` repeatedly, and waits after an error. Only another history is fatal.
    async fn repeat(
        &self,
        pause: Duration,
        mut work: impl AsyncFnMut() -> Result<(), ArchiveError>,
    ) -> Result<(), ArchiveError> {
        let mut waiter = Waiter::default();
        loop {
            match work().await {
                Err(ArchiveError::OtherCluster) => return Err(ArchiveError::OtherCluster),
                Err(ArchiveError::Call(error)) => {
                    waiter.pause(&format!("the cluster doesn't answer: {error}"), self.report).await;
                }
                Err(error) => {
                    let why = self.client.lasting_refusal().unwrap_or_else(|| error.to_string());
                    waiter.pause(&why, self.report).await;
                }
                Ok(()) => {
                    waiter.on_progress(self.report);
                    sleep(pause).await;
                }
            }
        }
    }

    /// Asks each learner to retain the history from the archive's last entry on. `located_at` is
    /// when the members were discovered, unless a learner has failed since.
    async fn pin_history(
        &self,
        learners: &mut Source,
        located_at: &mut Option<Instant>,
    ) -> Result<(), ArchiveError> {
        if located_at.is_none_or(|at| at.elapsed() >= DISCOVERY_INTERVAL) {
            learners.locate(Slot::ZERO).await;
            if learners.found_id().is_some_and(|id| id != self.id) {
                return Err(ArchiveError::OtherCluster);
            }
            self.cluster.replace(learners.cluster().clone());
            *located_at = Some(Instant::now());
        }
        let slot = self.last_entry.get().unwrap_or(self.reached.get().spot.0);
        let request = HistoryRequest::Hold { archive: self.number, slot };
        // A learner that is down gets the position in a later round.
        if !learners.broadcast(&mut HistoryFetch(request)).await {
            *located_at = None;
        }
        Ok(())
    }

    fn cluster(&self) -> ScopedCluster {
        self.cluster.borrow().clone()
    }

    /// The prefix of the names of this cluster's files.
    fn prefix(&self) -> String {
        format!("{:08x}", self.id.0 as u32)
    }

    fn files(&self) -> Result<Files, ArchiveError> {
        Files::list(&self.settings.directory, Some(self.prefix()))
    }

    /// Returns a slot at or after every write acknowledged so far, by a linearizable read.
    async fn linearizable_slot(&self) -> Result<Slot, CallError> {
        Ok(self.client.record("", Consistency::Linearizable).await?.slot)
    }
}

fn now_us() -> u64 {
    host::unix_time().as_micros() as u64
}
