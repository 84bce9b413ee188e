//! Moves a running learner from the memory engine to the disk engine, when
//! [`engine_choice`](super::engine_choice) decides that it should.
//!
//! The move has three steps:
//!
//! 1. The learner writes a full checkpoint.
//! 2. Another thread converts that checkpoint to the disk engine's store, while the learner keeps
//!    serving. The learner writes no further checkpoint, so acceptors keep the later slots (S11:
//!    only synced slots are discarded).
//! 3. The learner closes, and reopens with the new store. It fetches the later slots again, as
//!    after a crash.
//!
//! Clients have to wait only during the last step. But if memory runs short earlier, the learner
//! closes immediately, and the conversion is finished before it reopens.

use std::sync::mpsc::{Receiver, channel};

use synod_console::memory::{MemoryGauge, Usage};
use synod_daemon::host;
use synod_engine::conversion::{self, Contents};
use synod_engine::lsm;
use synod_journal::Directory;
use synod_protocol::Size;
use synod_store::{SnapshotLoader, Storage};
use tracing::{Span, info, warn};

use super::checkpoint_thread::CheckpointThread;
use super::engine_choice::{Choice, Engine, Facts, Obstacle, choose};
use crate::learner::Learner;

/// Memory use is measured whenever the received slots and snapshot chunks amount to another 1/1024
/// of the memory limit. That is often enough even for tiny keys, which take ten times their size in
/// memory. Between two measurements, the use then grows by 10/1024 of the limit, or about 1%.
const MEASURE_DIVISOR: u64 = 1_024;
/// The conversion's cache takes at most the memory limit divided by this number. The cache must be
/// small, because the memory engine still holds all keys.
const CACHE_DIVISOR: u64 = 32;
/// The number of ticks until the free disk space is checked again. A tick is about a second.
const DISK_CHECK_TICKS: u32 = 3;
/// The number of ticks until a failed move is retried.
const RETRY_TICKS: u32 = 30;

enum Stage {
    Staying,
    /// The full checkpoint has yet to begin.
    Due,
    Checkpointing,
    /// The conversion thread is running, and will send its result through this channel.
    Converting(Receiver<Result<(), String>>),
    /// The learner must close, and reopen with the disk engine.
    Closing,
}

/// The progress of one learner's move from the memory engine to the disk engine.
pub(super) struct EngineMove {
    /// The engine that the operator has configured.
    engine: Engine,
    directory: Directory,
    stage: Stage,
    /// `measured_at_bytes` is the count of received bytes at the last measurement. The next
    /// measurement is due when the count has changed by `measure_after_bytes`.
    measured_at_bytes: u64,
    measure_after_bytes: u64,
    /// `disk_trouble` is the reason why the disk allows no conversion, if there is one.
    /// `disk_ticks` is the number of ticks until the disk is checked again.
    disk_trouble: Option<String>,
    disk_ticks: u32,
    /// The obstacle that prevents a move that is due.
    obstacle: Option<Obstacle>,
}

impl EngineMove {
    pub(super) fn new(engine: Engine, directory: Directory) -> EngineMove {
        EngineMove {
            engine,
            directory,
            stage: Stage::Staying,
            measured_at_bytes: 0,
            measure_after_bytes: 0,
            disk_trouble: None,
            disk_ticks: 0,
            obstacle: None,
        }
    }

    #[inline]
    pub(super) fn is_under_way(&self) -> bool {
        !matches!(self.stage, Stage::Staying)
    }

    #[inline]
    pub(super) fn is_closing(&self) -> bool {
        matches!(self.stage, Stage::Closing)
    }

    /// Whether the directory may already contain the disk engine's store. No checkpoint of the
    /// memory engine may be written next to that store.
    pub(super) fn forbids_checkpoints(&self) -> bool {
        matches!(self.stage, Stage::Converting(_) | Stage::Closing)
    }

    /// Why the learner doesn't move although it should, and the remedy.
    pub(super) fn warning(&self) -> Option<String> {
        let rest = match self.obstacle? {
            Obstacle::NamedEngine => {
                "--engine memory (SYNOD_ENGINE) prevents a switch to the disk engine. Restart it without \
                 that setting, or give it more memory"
            }
            Obstacle::Disk => self.disk_trouble.as_deref()?,
        };
        Some(format!("its keys are outgrowing its memory, and {rest}"))
    }

    pub(super) fn on_tick(&mut self) {
        self.measure_after_bytes = 0;
        self.disk_ticks = self.disk_ticks.saturating_sub(1);
    }

    /// Measures the memory if that is due, and advances the move. If no move is under way, begins
    /// an ordinary checkpoint instead, if one is due.
    #[inline]
    pub(super) fn after_batch<S: Storage>(
        &mut self,
        learner: &mut Learner<S>,
        checkpoints: &mut CheckpointThread<S>,
        gauge: &MemoryGauge,
    ) -> Result<(), String> {
        // This sum drops when a checkpoint begins or a snapshot transfer ends. That is harmless: at
        // worst, it causes an early measurement.
        let arrived_bytes = learner.checkpoints.since_bytes() + learner.snapshot_receiver.fetched_bytes();
        if arrived_bytes.abs_diff(self.measured_at_bytes) >= self.measure_after_bytes {
            self.measured_at_bytes = arrived_bytes;
            self.measure(learner, gauge.usage());
        }

        if self.is_under_way() {
            self.advance(learner, checkpoints, gauge)
        } else {
            checkpoints.begin_if_due(learner)
        }
    }

    #[cold]
    fn measure<S: Storage>(&mut self, learner: &Learner<S>, usage: Usage) {
        let Usage { limit_bytes, used_bytes } = usage;
        self.measure_after_bytes = limit_bytes / MEASURE_DIVISOR;

        // Check the free disk space only when a move is due.
        let facts = facts_of(learner, self.engine, usage);
        if self.disk_ticks == 0 && !self.is_under_way() && choose(facts) != Choice::Stay {
            self.disk_trouble = self.disk_space_shortage(learner);
            self.disk_ticks = DISK_CHECK_TICKS;
        }
        // Don't convert a corrupt checkpoint. Until it is rewritten, the only intact copy of the
        // state is in memory.
        let can_convert = self.disk_trouble.is_none() && learner.state.corruption.is_none();
        let choice = choose(Facts { can_convert, ..facts });

        let before = self.obstacle.take();
        match choice {
            Choice::Warn(obstacle) => self.obstacle = Some(obstacle),
            Choice::Move if !self.is_under_way() => {
                info!(
                    used_bytes,
                    limit_bytes,
                    "switching to the disk engine, because the keys are outgrowing the available memory"
                );
                self.stage = Stage::Due;
            }
            Choice::MoveAtOnce => {
                warn!(
                    used_bytes,
                    limit_bytes,
                    "switching to the disk engine, because memory is almost exhausted; not serving \
                         clients until the switch is complete"
                );
                self.stage = Stage::Closing;
            }
            Choice::Stay | Choice::Move => {}
        }

        if self.obstacle != before
            && let Some(warning) = self.warning()
        {
            warn!(used_bytes, limit_bytes, "{warning}");
        }
    }

    fn disk_space_shortage<S: Storage>(&self, learner: &Learner<S>) -> Option<String> {
        // If the files can't be read, the conversion will report the error.
        let room = conversion::room(self.directory.path(), 0).ok()?;

        // The estimate from the files may be too low, because most keys may not be in a checkpoint
        // yet.
        let needed_bytes = room.needed_bytes.max(learner.machine().storage().bytes());
        (room.free_bytes < needed_bytes).then(|| {
            format!(
                "switching to the disk engine needs {} of disk space, but only {} are free. Free \
                 space in its data directory, or give it more memory",
                Size(needed_bytes),
                Size(room.free_bytes)
            )
        })
    }

    #[cold]
    fn advance<S: Storage>(
        &mut self,
        learner: &mut Learner<S>,
        checkpoints: &mut CheckpointThread<S>,
        gauge: &MemoryGauge,
    ) -> Result<(), String> {
        checkpoints.hurry();
        if learner.is_writing_checkpoint() {
            return Ok(());
        }

        match &self.stage {
            Stage::Due => {
                // Write a full checkpoint, because it converts fastest. It also doesn't depend on
                // older checkpoint files, which may be corrupt.
                if checkpoints.begin_full(learner)?
                    || learner.checkpoints.synced() == learner.machine().applied()
                {
                    self.stage = Stage::Checkpointing;
                }
            }
            Stage::Checkpointing if learner.checkpoints.is_disk_full() => {
                self.postpone("no space for a checkpoint")
            }
            Stage::Checkpointing if learner.state.corruption.is_some() => self.stage = Stage::Due,
            Stage::Checkpointing => self.convert(learner, gauge.usage().limit_bytes),
            Stage::Converting(result) => match result.try_recv() {
                Ok(Err(why)) if self.has_checkpoints() => self.postpone(&why),
                // The conversion failed after the store had replaced the checkpoints. The state of
                // the disk is unknown, so the process must exit (S3: a failed write or sync is
                // never retried).
                Ok(Err(why)) => return Err(why),
                Ok(Ok(())) => self.stage = Stage::Closing,
                Err(_) => {}
            },
            Stage::Staying | Stage::Closing => {}
        }
        Ok(())
    }

    /// Starts the thread that converts the checkpoints. Tests on a virtual host have no threads, so
    /// there the conversion runs synchronously.
    fn convert<S: Storage>(&mut self, learner: &Learner<S>, limit_bytes: u64) {
        let config = learner.state.config.clone();
        let options =
            lsm::Options::with_cache(config.tuning.engine_cache_bytes.min(limit_bytes / CACHE_DIVISOR));
        let directory = self.directory.share();
        let span = Span::current();

        let (report, result) = channel();
        let work = move || {
            // This closure holds `directory` until the store is closed again. The learner reopens
            // only after all such handles are dropped, so the store is never open twice.
            let converted = span
                .in_scope(|| conversion::prepare_store(directory.share(), config.id, config.limits, options));
            // Sending fails if the learner has closed meanwhile, and then nothing needs the result.
            let _ = report.send(converted.map_err(|error| error.to_string()));
        };

        self.stage = Stage::Converting(result);
        if host::is_virtual() {
            work();
        } else if let Err(error) = std::thread::Builder::new().name("conversion".into()).spawn(work) {
            self.postpone(&format!("can't start a thread: {error}"));
        }
    }

    fn has_checkpoints(&self) -> bool {
        matches!(conversion::contents(self.directory.path()), Ok(Contents::Checkpoints { .. }))
    }

    /// Abandons this attempt. The learner keeps the memory engine, and retries after `RETRY_TICKS`.
    fn postpone(&mut self, why: &str) {
        self.stage = Stage::Staying;
        self.disk_trouble = Some(format!(
            "switching to the disk engine failed ({why}) and will be retried. Check its disk and free \
             space, or give it more memory"
        ));
        self.disk_ticks = RETRY_TICKS;
    }
}

/// Collects the inputs of `choose`, assuming that a conversion is possible.
fn facts_of<S: Storage>(learner: &Learner<S>, engine: Engine, usage: Usage) -> Facts {
    let state = &learner.state;
    let own: &S = state.machine.storage();
    let fetched = learner.snapshot_receiver.fetched_state();
    Facts {
        engine,
        rank: state.peers().filter(|peer| *peer < state.config.id).count() as u64,
        peers: state.peers().count() as u64,
        limit_bytes: usage.limit_bytes,
        used_bytes: usage.used_bytes,
        state_bytes: state.machine.memory_bytes(),
        fetched_bytes: fetched.map_or(0, SnapshotLoader::memory_bytes),
        keys: own.len() + fetched.map_or(0, |loader| loader.storage().len()),
        can_convert: true,
    }
}
