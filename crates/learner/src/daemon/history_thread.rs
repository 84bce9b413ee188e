//! Writes a learner's MVCC history to disk on a background thread, while the learner keeps running.
//! The history is synced before each checkpoint, so that it survives a restart (invariant I22).
//! If the disk fails, the event loop exits the process, and no further checkpoint begins (S3).

use std::io;
use std::path::Path;
use std::sync::mpsc::{Receiver, RecvTimeoutError, sync_channel};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use synod_daemon::host;
use synod_engine::history::{DiskFailure, HISTORY_DIR, HistoryFiles};
use synod_journal::directory::folder::Folder;
use synod_journal::io_errors::{ErrorClass, retry_transient};
use synod_protocol::scrub::ScrubTarget;
use synod_store::Storage;
use tracing::{info, warn};

use crate::learner::Learner;

/// How long transient read errors are retried when the history is opened.
const OPEN_TIMEOUT: Duration = Duration::from_secs(60);
/// Pause after a write has failed.
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// The longest time between two writes. Each write also removes the expired changes.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(10);

/// The history files, which are shared with the writing thread.
#[derive(Clone)]
pub(crate) struct HistoryThread {
    files: Arc<HistoryFiles<Folder>>,
    failure: Failure,
}

/// The first disk failure that any thread has met.
#[derive(Clone, Default)]
struct Failure(Arc<OnceLock<String>>);

impl Failure {
    /// Runs a step of I/O, unless the disk has failed. Returns the step's own result if it may be
    /// retried.
    fn guard(&self, step: impl FnOnce() -> io::Result<()>) -> Result<io::Result<()>, String> {
        self.check()?;
        let result = step();
        if let Err(error) = &result
            && DiskFailure::is_cause_of(error)
        {
            self.0.get_or_init(|| format!("{error}. Check the disk, and restart this learner"));
        }

        // The kernel reports a failure only once, so another thread may have got this step's error.
        self.check().map(|()| result)
    }

    #[inline]
    fn check(&self) -> Result<(), String> {
        self.0.get().cloned().map_or(Ok(()), Err)
    }
}

impl HistoryThread {
    /// Opens the history in the data directory, and starts the thread. Call this before the learner
    /// starts. The history retains `max_bytes` of changes, or more if that is needed to cover the
    /// last `min_age_s` seconds.
    pub(crate) fn open<S: Storage>(
        data_dir: &Path,
        learner: &mut Learner<S>,
        (max_bytes, min_age_s): (u64, u64),
        memory_bytes: u64,
    ) -> io::Result<HistoryThread> {
        let (wake, wakeups) = sync_channel(1);
        let state = (learner.machine().applied(), learner.machine().state_hash());
        let folder = data_dir.join(HISTORY_DIR);
        let opened = retry_transient(OPEN_TIMEOUT, ErrorClass::of_read, || {
            let wake = wake.clone();
            HistoryFiles::open(Folder(folder.clone()), state, max_bytes, move || _ = wake.try_send(()))
        });
        let advice =
            "If this persists, remove that directory, which holds only the history of older revisions";
        let (files, resume) =
            opened.map_err(|error| io::Error::other(format!("{}: {error}. {advice}", folder.display())))?;
        let files = files.retaining_for(min_age_s).fitted_to(memory_bytes);
        let failure = Failure::default();

        if host::is_virtual() {
            let files = Arc::new(files);
            host::spawn(write_as_task(Arc::downgrade(&files), wakeups, failure.clone()));
            learner.keep_history_on(files.clone(), resume);
            learner.enable_backfill();
            return Ok(HistoryThread { files, failure });
        }

        let files = Arc::new(files.pausing_with(std::thread::sleep));
        // The thread holds only a weak reference, so that it ends when the learner closes. In a
        // server, the process may keep running after that.
        let written = Arc::downgrade(&files);
        let reported = failure.clone();
        let thread = std::thread::Builder::new().name(HISTORY_DIR.into());
        thread.spawn(move || write_on_thread(&written, &wakeups, &reported))?;

        learner.keep_history_on(files.clone(), resume);
        learner.enable_backfill();
        Ok(HistoryThread { files, failure })
    }

    /// Returns a function that checks whether the learner and all threads have released the files.
    pub(crate) fn closed_check(&self) -> impl Fn() -> bool + Send + use<> {
        let files = Arc::downgrade(&self.files);
        move || files.strong_count() == 0
    }

    /// Passes the cluster version to the history files, because it determines the format in which
    /// they are written. Fails if the disk has failed.
    #[inline]
    pub(crate) fn after_batch<S: Storage>(&self, learner: &Learner<S>) -> Result<(), String> {
        self.files.set_cluster_version(learner.machine().cluster_version());
        self.failure.check()
    }

    pub(crate) fn scrub_targets(&self) -> Vec<ScrubTarget> {
        self.files.scrub_targets()
    }

    /// Handles a corrupt history file. Drops that file and all older history, and lets the learner
    /// fetch the lost part from its peers (a backfill). Returns false, and does nothing, unless
    /// `file` is a history file that is still in use.
    pub(crate) fn on_corrupt_file<S: Storage>(&self, learner: &mut Learner<S>, file: &str) -> bool {
        let is_in_use = self.files.on_corrupt_file(file);
        if is_in_use {
            warn!(
                file,
                "dropping the history up to the end of a corrupt file, and fetching it from peers; \
                 current keys are unaffected"
            );
            learner.enable_backfill();
        }
        is_in_use
    }

    /// Returns the files that reads have found corrupt since the last call. If there are any,
    /// starts a backfill, because peers may have the lost changes.
    pub(crate) fn take_corrupt_files<S: Storage>(&self, learner: &mut Learner<S>) -> Vec<String> {
        let files = self.files.take_corrupt_files();
        if !files.is_empty() {
            learner.enable_backfill();
        }
        files
    }

    /// Makes the history durable, up to the checkpoint that is about to be written.
    pub(crate) fn sync(&self) -> Result<(), String> {
        // A full disk must not prevent the checkpoint, which may be what frees space.
        if let Err(error) = self.failure.guard(|| self.files.sync(now_s()))? {
            info!(%error, "can't write the history to disk; older revisions may be unavailable after a restart");
        }
        Ok(())
    }
}

/// Writes the history until the learner closes or the disk fails.
fn write_on_thread(
    files: &Weak<HistoryFiles<Folder>>,
    wakeups: &Receiver<()>,
    failure: &Failure,
) -> Result<(), String> {
    let mut is_backfill_failing = false;
    while wakeups.recv_timeout(EXPIRY_INTERVAL) != Err(RecvTimeoutError::Disconnected)
        && let Some(files) = files.upgrade()
    {
        if let Err(error) = failure.guard(|| files.write(now_s()))? {
            warn!(%error, "can't write the history to disk; keeping recent changes in memory and retrying");
            while Arc::strong_count(&files) > 1 && failure.guard(|| files.write(now_s()))?.is_err() {
                std::thread::sleep(RETRY_PAUSE);
            }
            info!("the history is being written to disk again");
        }

        // Sync the new data in small steps, so that the next checkpoint needn't flush all of it at
        // once. If a file can't be opened, the sync before that checkpoint tries again and logs it.
        let _ = failure.guard(|| files.write_back())?;

        let older = failure.guard(|| files.write_older(now_s()))?;
        if !is_backfill_failing && let Err(error) = &older {
            warn!(%error, "can't write the older revisions that were fetched from a peer; retrying");
        }
        is_backfill_failing = older.is_err();
    }
    Ok(())
}

/// Does the thread's work as an async task. Tests on a virtual host use this, because they have no
/// threads.
async fn write_as_task(files: Weak<HistoryFiles<Folder>>, wakeups: Receiver<()>, failure: Failure) {
    let mut written_at = host::unix_time();
    loop {
        host::sleep(RETRY_PAUSE).await;
        let Some(files) = files.upgrade() else { return };
        let is_due = wakeups.try_recv().is_ok() || host::unix_time() >= written_at + EXPIRY_INTERVAL;
        let write = || files.write(now_s()).and_then(|()| files.write_older(now_s()));
        if is_due && matches!(failure.guard(write), Ok(Ok(()))) {
            written_at = host::unix_time();
        }
    }
}

fn now_s() -> u64 {
    host::unix_time().as_secs()
}
