//! Writes a learner's checkpoints on a background thread, while the learner keeps running.
//!
//! A [`RateLimiter`] slows the thread down, so that clients are served first. Between checkpoints,
//! the thread lets the storage engine do maintenance, such as merging its tables. If the engine
//! fails, the thread notifies the event loop, which exits the process (S3: a failed write or sync
//! is never retried).
//!
//! Tests may run the daemon on a *virtual host*, which has simulated time and no threads. There the
//! event loop writes each checkpoint itself, in zero simulated time.

use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, TryRecvError, channel};
use std::time::Duration;

use synod_daemon::host;
use synod_engine::{CheckpointStep, CheckpointWriter};
use synod_protocol::Slot;
use synod_store::Storage;

use super::divergence_file::DivergenceFile;
use super::history_thread::HistoryThread;
use super::rate_limit::RateLimiter;
use super::restart_files::RestartFiles;
use crate::checkpoint::Checkpoint;
use crate::learner::Learner;

/// How long a shutdown waits for the checkpoint in progress. It then waits as long again for a
/// final checkpoint, which leaves fewer slots to fetch at the next start.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(3);

/// The thread's nice value. When it competes for a processor with a thread of normal priority, it
/// gets about a third as much time. It is set only on Linux, because other systems have no nice
/// value per thread.
#[cfg(target_os = "linux")]
const NICE: i32 = 5;

/// If the disk is too full to create an empty storage, the next attempt comes after this many
/// batches of events. On an idle learner, that takes a few seconds.
const STORAGE_RETRY_BATCHES: u32 = 256;

/// The time between two *reviews*. The disk engine postpones some merges of its tables. In a
/// review, it runs them if little was written since the last review. Writes reach the engine only
/// through checkpoints, so this interval is longer than the one between periodic checkpoints.
/// Otherwise a busy store could look idle.
const REVIEW_INTERVAL: Duration = Duration::from_secs(12);

/// Creates a second, empty storage, into which a peer's snapshot can be loaded. Returns `None` if
/// the disk is full.
type StorageFactoryFn<S> = Box<dyn FnMut(&S) -> Result<Option<S>, String> + Send>;

/// Submits a job to the checkpoint thread. Returns false if the thread has ended.
type SubmitFn<S> = Box<dyn FnMut(Job<<S as Storage>::Snapshot>) -> bool + Send>;

enum Job<T> {
    Checkpoint(Box<Checkpoint<T>>),
    /// See [`CheckpointWriter::request_review`].
    Review,
    /// See [`CheckpointWriter::request_defragmentation`].
    Defragment(Sender<bool>),
}

/// The event loop's handle to the thread.
pub(crate) struct CheckpointThread<S: Storage> {
    submit: SubmitFn<S>,
    /// For each checkpoint, its slot once it is durable, or `None` if the disk was full.
    done: Receiver<Result<Option<Slot>, String>>,
    /// The limit on the thread's write rate.
    rate: RateLimiter,
    new_storage: StorageFactoryFn<S>,
    /// The number of batches to wait until `new_storage` is called again.
    storage_retry_batches: u32,
    divergence: DivergenceFile,
    restart: RestartFiles,
    history: HistoryThread,
    /// Whether a checkpoint is being written.
    is_writing: bool,
    /// The Unix time of the last review.
    reviewed_at: Duration,
}

impl<S: Storage> CheckpointThread<S> {
    pub(crate) fn start<K>(
        mut writer: K,
        history: HistoryThread,
        divergence: DivergenceFile,
        restart: RestartFiles,
        new_storage: impl FnMut(&S) -> Result<Option<S>, String> + Send + 'static,
    ) -> std::io::Result<Self>
    where
        K: CheckpointWriter<Snapshot = S::Snapshot> + Send + 'static,
    {
        let (outbox, done) = channel();
        let rate = RateLimiter::new(1);
        let (throttled, synced_history) = (rate.clone(), history.clone());

        let submit: SubmitFn<S> = if host::is_virtual() {
            Box::new(move |job| {
                let result = run_job(&mut writer, job, &synced_history, |_| {}).and_then(|ended| {
                    while writer.tidy().map_err(|error| error.to_string())? {}
                    Ok(ended)
                });
                let report = result.transpose();
                report.is_none_or(|report| outbox.send(report).is_ok())
            })
        } else {
            let (jobs, inbox) = channel();
            std::thread::Builder::new().name("checkpoints".into()).spawn(move || {
                lower_priority();
                while let Some(job) = next_job(&mut writer, &inbox).unwrap_or_else(|error| {
                    let _gone = outbox.send(Err(error.to_string()));
                    None
                }) {
                    let result =
                        run_job(&mut writer, job, &synced_history, |bytes| throttled.on_written(bytes));
                    let Some(result) = result.transpose() else {
                        continue;
                    };
                    let has_failed = result.is_err();
                    if outbox.send(result).is_err() || has_failed {
                        return;
                    }
                }
            })?;
            Box::new(move |job| jobs.send(job).is_ok())
        };

        Ok(CheckpointThread {
            submit,
            done,
            rate,
            new_storage: Box::new(new_storage),
            storage_retry_batches: 0,
            divergence,
            restart,
            history,
            is_writing: false,
            reviewed_at: host::unix_time(),
        })
    }

    pub(crate) fn history(&self) -> &HistoryThread {
        &self.history
    }

    pub(crate) fn restart_files(&self) -> &RestartFiles {
        &self.restart
    }

    /// Reports a finished checkpoint to the learner, updates the auxiliary files, and supplies an
    /// empty storage if the learner needs one for a snapshot.
    pub(crate) fn after_batch(&mut self, learner: &mut Learner<S>) -> Result<(), String> {
        match self.done.try_recv() {
            Ok(done) => {
                self.is_writing = false;
                learner.on_checkpoint(done?);
            }
            Err(TryRecvError::Empty) => {}
            Err(TryRecvError::Disconnected) => return Err(THREAD_ENDED.into()),
        }

        self.divergence.update(learner);
        self.restart.update(learner);
        self.history.after_batch(learner)?;
        if learner.needs_storage() {
            self.supply_storage(learner)?;
        }
        Ok(())
    }

    /// Sets the rate limit that the learner has computed, and begins the next checkpoint if one is
    /// due.
    #[inline(always)]
    pub(crate) fn begin_if_due(&mut self, learner: &mut Learner<S>) -> Result<(), String> {
        self.rate.set(learner.checkpoint_bytes_per_s());
        learner.next_checkpoint().map_or(Ok(()), |next| self.begin(next))
    }

    /// Begins a full checkpoint, which doesn't build on an earlier one. Returns false if no
    /// checkpoint can begin.
    pub(crate) fn begin_full(&mut self, learner: &mut Learner<S>) -> Result<bool, String> {
        let Some(checkpoint) = learner.last_checkpoint() else { return Ok(false) };
        // `is_other` normally marks a state that came from a peer's snapshot. It is set here
        // because it makes the writer save the whole state.
        self.begin(Checkpoint { is_other: true, ..checkpoint }).map(|()| true)
    }

    /// Begins a checkpoint, due or not, if one can begin.
    pub(crate) fn begin_now(&mut self, learner: &mut Learner<S>) -> Result<(), String> {
        learner.last_checkpoint().map_or(Ok(()), |checkpoint| self.begin(checkpoint))
    }

    /// Periodically lets the engine review its postponed merges, even if there are no more writes.
    pub(crate) fn review_if_due(&mut self) {
        // Skip the review during a checkpoint. Writes reach the store only through checkpoints, so
        // a delayed checkpoint would make a busy store look idle.
        let now = host::unix_time();
        if !self.is_writing && now.abs_diff(self.reviewed_at) >= REVIEW_INTERVAL {
            self.reviewed_at = now;
            // If the thread has ended, the next `after_batch` reports its error.
            (self.submit)(Job::Review);
        }
    }

    /// See [`CheckpointWriter::request_defragmentation`].
    pub(crate) fn defragment(&mut self) -> Receiver<bool> {
        let (reply, had_space) = channel();
        // If the thread has ended, the next `after_batch` reports its error.
        (self.submit)(Job::Defragment(reply));
        had_space
    }

    /// Removes the rate limit, until `begin_if_due` sets it again.
    pub(crate) fn hurry(&self) {
        self.rate.set(u64::MAX);
    }

    /// Supplies the learner with an empty storage for a peer's snapshot. If the disk is full, the
    /// learner waits.
    fn supply_storage(&mut self, learner: &mut Learner<S>) -> Result<(), String> {
        if self.storage_retry_batches > 0 {
            self.storage_retry_batches -= 1;
        } else if let Some(storage) = (self.new_storage)(learner.machine().storage())? {
            learner.on_storage(storage);
        } else {
            tracing::warn!(
                hint = "free space in the data directory",
                "no space on disk to fetch a peer's snapshot; retrying"
            );
            self.storage_retry_batches = STORAGE_RETRY_BATCHES;
        }
        Ok(())
    }

    fn begin(&mut self, checkpoint: Checkpoint<S::Snapshot>) -> Result<(), String> {
        self.is_writing = true;
        if (self.submit)(Job::Checkpoint(Box::new(checkpoint))) {
            return Ok(());
        }

        // The thread has ended. If it failed between two checkpoints, its error is waiting in the
        // channel.
        Err(self.done.try_iter().find_map(Result::err).unwrap_or_else(|| THREAD_ENDED.into()))
    }

    /// Writes a final checkpoint at shutdown, if the timeout allows it.
    pub(crate) fn write_last(&mut self, learner: &mut Learner<S>) -> Result<(), String> {
        self.hurry();
        self.wait(learner, SHUTDOWN_TIMEOUT)?;
        if let Some(last) = learner.last_checkpoint() {
            self.begin(last)?;
            self.wait(learner, SHUTDOWN_TIMEOUT)?;
        }
        Ok(())
    }

    /// Records a clean shutdown in the data directory, if the learner's state is fully saved.
    pub(crate) fn close(&self, learner: &Learner<S>) {
        self.restart.close(learner);
    }

    /// Waits for the current checkpoint, without a timeout.
    pub(crate) fn finish(&mut self, learner: &mut Learner<S>) -> Result<(), String> {
        self.wait(learner, Duration::MAX)
    }

    fn wait(&mut self, learner: &mut Learner<S>, timeout: Duration) -> Result<(), String> {
        if !learner.is_writing_checkpoint() {
            return Ok(());
        }
        match self.done.recv_timeout(timeout) {
            Ok(done) => learner.on_checkpoint(done?),
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return Err(THREAD_ENDED.into()),
        }
        Ok(())
    }
}

/// Waits for the next job, and runs the engine's background maintenance meanwhile. At least one
/// step of maintenance runs, even if a job is already waiting. Returns `None` if the event loop has
/// ended.
fn next_job<K: CheckpointWriter, J>(writer: &mut K, inbox: &Receiver<J>) -> Result<Option<J>, K::Error> {
    while writer.tidy()? {
        if let Ok(job) = inbox.try_recv() {
            return Ok(Some(job));
        }
    }
    Ok(inbox.recv().ok())
}

/// Runs one job. For a checkpoint, returns the result of [`write_checkpoint`] in `Some`. For other
/// jobs, returns `None`.
fn run_job<K: CheckpointWriter>(
    writer: &mut K,
    job: Job<K::Snapshot>,
    history: &HistoryThread,
    on_written: impl Fn(u64),
) -> Result<Option<Option<Slot>>, String> {
    match job {
        Job::Checkpoint(checkpoint) => {
            history.sync()?;
            return write_checkpoint(writer, *checkpoint, on_written)
                .map(Some)
                .map_err(|error| error.to_string());
        }
        Job::Review => writer.request_review(),
        Job::Defragment(reply) => writer.request_defragmentation(reply),
    }
    Ok(None)
}

/// Makes a checkpoint durable. Returns `None` if the disk is full.
fn write_checkpoint<K: CheckpointWriter>(
    writer: &mut K,
    Checkpoint { image, cluster, is_other }: Checkpoint<K::Snapshot>,
    on_written: impl Fn(u64),
) -> Result<Option<Slot>, K::Error> {
    let mut step = writer.begin(image, cluster, is_other)?;
    loop {
        match step {
            CheckpointStep::Wrote(bytes) => on_written(bytes),
            CheckpointStep::Over(synced) => return Ok(synced),
        }
        step = writer.step()?;
    }
}

/// Lowers this thread's priority, so that clients are served first. The change is small, because
/// checkpoints must make progress even if the machine is never idle.
fn lower_priority() {
    #[cfg(target_os = "linux")]
    if let Err(error) = rustix::process::setpriority_process(None, NICE) {
        tracing::debug!(%error, "can't lower the priority of the checkpoint thread");
    }
}

const THREAD_ENDED: &str = "the checkpoint thread has exited";
