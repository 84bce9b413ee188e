//! The maintenance that a learner's event loop performs between two batches of events. It starts
//! and finishes checkpoints, repairs corrupt files, and advances a defragmentation. It also
//! monitors the memory, and moves the learner to the disk engine if memory runs short.

use synod_console::memory::{MemoryGauge, Usage};
use synod_daemon::Maintenance;
use synod_protocol::role::{Never, Persist};
use synod_protocol::scrub::ScrubTarget;
use synod_protocol::{ClientId, ClusterVersion, Defragmentation, MemoryReport, Slot};
use synod_store::Storage;

use super::checkpoint_thread::CheckpointThread;
use super::defragmenter::Defragmenter;
use super::engine_move::EngineMove;
use super::scrub::StateFiles;
use crate::learner::Learner;
use crate::state::Corruption;

/// The process's memory limit is read again only after this many ticks, because that means reading
/// several files, and the limit rarely changes.
const LIMIT_TICKS: u64 = 5;

pub(super) struct Upkeep<S: Storage> {
    checkpoints: CheckpointThread<S>,
    files: StateFiles,
    gauge: MemoryGauge,
    defragmenter: Defragmenter,
    /// Moves the learner to the disk engine when memory runs short. `None` if the learner already
    /// uses the disk engine.
    engine_move: Option<EngineMove>,
    ticks: u64,
    /// Whether the reply budget needs a new measurement of the free memory.
    is_measurement_due: bool,
}

impl<S: Storage> Upkeep<S> {
    pub(super) fn new(
        checkpoints: CheckpointThread<S>,
        files: StateFiles,
        gauge: MemoryGauge,
        engine_move: Option<EngineMove>,
    ) -> Self {
        let defragmenter = Defragmenter::default();
        Upkeep { defragmenter, checkpoints, files, gauge, engine_move, ticks: 0, is_measurement_due: true }
    }

    /// Whether a conversion to the disk engine has taken over the checkpoint files. If so, they
    /// must be neither written nor checked here, because the conversion verifies and removes them
    /// itself.
    fn is_converting(&self) -> bool {
        self.engine_move.as_ref().is_some_and(EngineMove::forbids_checkpoints)
    }
}

impl<S: Storage> Persist<Never> for Upkeep<S> {
    type Error = String;

    fn persist(&mut self, _records: Vec<Never>) -> Result<(), String> {
        Ok(())
    }
}

impl<S: Storage> Maintenance<Learner<S>> for Upkeep<S> {
    fn after_batch(&mut self, learner: &mut Learner<S>) -> Result<(), String> {
        self.checkpoints.after_batch(learner)?;
        self.files.after_batch(learner);
        match &mut self.engine_move {
            Some(engine_move) => engine_move.after_batch(learner, &mut self.checkpoints, &self.gauge),
            None => {
                if self.defragmenter.is_active() {
                    self.defragmenter.advance(learner, &mut self.checkpoints)?;
                }
                self.checkpoints.begin_if_due(learner)
            }
        }
    }

    fn on_flushed(&mut self, learner: &mut Learner<S>, local_queues: &[(ClientId, u64)]) {
        let budget = learner.admission.reply_budget();
        budget.on_flushed(local_queues);

        // Only a gateway in this process is limited, so other learners measure nothing.
        if !local_queues.is_empty() && std::mem::take(&mut self.is_measurement_due) {
            let Usage { limit_bytes, used_bytes } = self.gauge.usage();
            budget.on_free_memory(limit_bytes.saturating_sub(used_bytes));
        }
    }

    fn on_tick(&mut self) {
        if self.ticks.is_multiple_of(LIMIT_TICKS) {
            self.gauge.refresh();
        }
        self.ticks += 1;
        self.is_measurement_due = true;
        self.files.on_tick();

        match &mut self.engine_move {
            Some(engine_move) => engine_move.on_tick(),
            None => self.checkpoints.review_if_due(),
        }
    }

    fn memory(&self) -> Option<MemoryReport> {
        let Usage { limit_bytes, used_bytes } = self.gauge.usage();
        let is_moving = self.engine_move.as_ref().is_some_and(EngineMove::is_under_way);
        let warning = self.engine_move.as_ref().and_then(EngineMove::warning);
        (limit_bytes < u64::MAX).then_some(MemoryReport { used_bytes, limit_bytes, is_moving, warning })
    }

    fn scrub_targets(&mut self, _learner: &Learner<S>) -> Vec<ScrubTarget> {
        let mut targets = if self.is_converting() { Vec::new() } else { self.files.targets() };
        targets.extend(self.checkpoints.restart_files().scrub_target());
        targets.extend(self.checkpoints.history().scrub_targets());
        targets
    }

    fn on_corrupt_file(&mut self, learner: &mut Learner<S>, name: &str) -> Result<bool, String> {
        Ok(self.checkpoints.restart_files().on_corrupt_file(name)
            || self.checkpoints.history().on_corrupt_file(learner, name)
            || (!self.is_converting() && self.files.on_corrupt_file(learner, name)))
    }

    fn take_corrupt_files(&mut self, learner: &mut Learner<S>) -> Vec<String> {
        self.checkpoints.history().take_corrupt_files(learner)
    }

    fn take_scrub_request(&mut self, learner: &mut Learner<S>) -> bool {
        learner.snapshot_sender.take_failed_read() && learner.state.corruption != Some(Corruption::Table)
    }

    fn unrepaired(&self, learner: &Learner<S>) -> Vec<String> {
        Vec::from_iter(self.files.describe(learner))
    }

    fn defragment(&mut self, learner: &Learner<S>, slot: Slot) -> Defragmentation {
        // Only the memory engine has an `engine_move`. Defragmentation wouldn't shrink the database
        // size that this engine reports, because that size counts only live records.
        if self.engine_move.is_some() {
            return Defragmentation::Done;
        }
        self.defragmenter.on_request(slot, learner)
    }

    fn wants_reopening(&self) -> bool {
        self.engine_move.as_ref().is_some_and(EngineMove::is_closing)
    }

    fn keep_cluster_version(
        &mut self,
        learner: &mut Learner<S>,
        version: ClusterVersion,
    ) -> Result<bool, String> {
        Ok(learner.has_checkpointed(version))
    }

    fn on_shutdown(&mut self, learner: &mut Learner<S>) -> Result<(), String> {
        if !self.is_converting() {
            self.checkpoints.write_last(learner)?;
            self.files.verify_at_shutdown(learner, &mut self.checkpoints)?;
        }
        self.checkpoints.close(learner);
        Ok(())
    }
}
