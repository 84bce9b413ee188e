//! Handles corruption in the files that hold a learner's replicated state. It lists those files for
//! the daemon's *scrub*, which reads files back and verifies their checksums. It then tells the
//! learner which repair a corrupt file needs:
//!
//! - If the file's contents are still in memory, the next checkpoint rewrites the file.
//! - If the file is a table of the disk engine, a peer's snapshot must replace the whole store.

use std::path::{Path, PathBuf};

use synod_daemon::Setup;
use synod_engine::integrity::{Integrity, Remedy};
use synod_journal::Disk;
use synod_journal::directory::folder::Folder;
use synod_protocol::scrub::ScrubTarget;
use synod_protocol::{Size, Slot};
use synod_store::Storage;
use tracing::{error, info};

use super::checkpoint_thread::CheckpointThread;
use crate::learner::Learner;
use crate::state::Corruption;

/// The files that hold the replicated state.
pub(super) struct StateFiles {
    directory: PathBuf,
    integrity: Box<dyn Integrity>,
    /// The free space on the disk. It is measured at most once per tick.
    free_bytes: Option<u64>,
    /// The corrupt file that was quarantined at startup, if any, and the applied slot of the state
    /// that could still be loaded.
    set_aside: Option<(String, Slot)>,
}

impl StateFiles {
    /// Call this before the learner starts. If the engine already knows of a corrupt file, this
    /// informs the learner.
    pub(super) fn new<S: Storage>(
        directory: &Path,
        integrity: Box<dyn Integrity>,
        learner: &mut Learner<S>,
    ) -> StateFiles {
        let mut files =
            StateFiles { directory: directory.into(), integrity, free_bytes: None, set_aside: None };
        files.inform(learner);
        files
    }

    /// Reports and remembers `file`, a corrupt file that was quarantined at startup, if there is
    /// one.
    pub(super) fn after_quarantine<S: Storage>(
        self,
        file: Option<String>,
        setup: &Setup,
        learner: &Learner<S>,
    ) -> StateFiles {
        let Some(file) = file else { return self };
        setup.report_corruption(file.clone());
        StateFiles { set_aside: Some((file, learner.machine().applied())), ..self }
    }

    pub(super) fn targets(&self) -> Vec<ScrubTarget> {
        [Remedy::Checkpoint, Remedy::Snapshot]
            .into_iter()
            .flat_map(|remedy| self.integrity.targets(remedy))
            .collect()
    }

    /// Records that the file `name` is corrupt. Returns false if it isn't one of the state's files,
    /// or is no longer in use.
    pub(super) fn on_corrupt_file<S: Storage>(&mut self, learner: &mut Learner<S>, name: &str) -> bool {
        let is_in_use = self.integrity.on_corrupt_file(name);
        self.inform(learner);
        is_in_use
    }

    pub(super) fn on_tick(&mut self) {
        self.free_bytes = None;
    }

    #[inline]
    pub(super) fn after_batch<S: Storage>(&mut self, learner: &mut Learner<S>) {
        if learner.state.corruption.is_some() {
            self.inform(learner);
        }
    }

    /// Copies the engine's record of corruption to the learner. If a table is corrupt, also tells
    /// the learner whether the disk has enough space for the repair.
    #[cold]
    fn inform<S: Storage>(&mut self, learner: &mut Learner<S>) {
        let corruption = self.integrity.corruption().map(|(_, remedy)| match remedy {
            Remedy::Checkpoint => Corruption::Rewritable,
            Remedy::Snapshot => Corruption::Table,
        });
        if corruption.is_none() && learner.state.corruption.is_some() {
            info!("the corrupt files are repaired");
        }
        learner.state.corruption = corruption;

        if corruption == Some(Corruption::Table) && self.free_bytes.is_none() {
            let free_bytes = *self.free_bytes.insert(self.measure_free_bytes());
            learner.store_repair.set_has_space(free_bytes >= second_store_bytes(learner));
        }
    }

    fn measure_free_bytes(&self) -> u64 {
        Folder(self.directory.clone()).capacity().free_bytes
    }

    /// Verifies the files whose contents are also in memory, and rewrites them if one is corrupt.
    /// This has no time limit, because the intact copy in memory is lost when the process exits.
    pub(super) fn verify_at_shutdown<S: Storage>(
        &mut self,
        learner: &mut Learner<S>,
        checkpoints: &mut CheckpointThread<S>,
    ) -> Result<(), String> {
        for file in
            synod_daemon::find_corrupt_files(&self.directory, self.integrity.targets(Remedy::Checkpoint))
        {
            if self.integrity.on_corrupt_file(&file) {
                error!(file, hint = "check the disk", "rewriting a corrupt file before shutdown");
            }
        }

        // Wait for any checkpoint in progress, and then check again. That checkpoint may repair the
        // file, but not if it began before the corruption was found.
        if self.integrity.corruption().is_some() {
            checkpoints.finish(learner)?;
        }
        self.inform(learner);
        if learner.state.corruption == Some(Corruption::Rewritable) {
            // End any backoff after a full disk, because space may have been freed since the last
            // attempt.
            learner.checkpoints.on_retry_timer();
            checkpoints.begin_now(learner)?;
            checkpoints.finish(learner)?;
            self.inform(learner);
        }

        if let Some((file, _)) = self.integrity.corruption() {
            error!(
                file,
                hint = "keep the data directory until another learner or a backup has supplied the state",
                "stopping with a corrupt file that isn't repaired"
            );
        }
        Ok(())
    }

    /// Describes any unrepaired corruption for the operator, with its consequence and advice.
    pub(super) fn describe<S: Storage>(&self, learner: &Learner<S>) -> Option<String> {
        if let Some((file, applied)) = &self.set_aside
            && *applied == learner.machine().applied()
            && learner.snapshot_receiver.needs_snapshot()
        {
            return Some(format!(
                "it has set the corrupt {file} aside, and needs another learner's snapshot. If no learner \
                 has the state, keep all data directories, and run `synod admin recover` with a backup or \
                 archive"
            ));
        }

        let (file, remedy) = self.integrity.corruption()?;
        let consequence = match remedy {
            Remedy::Checkpoint => "a restart would lose its state",
            Remedy::Snapshot => "the learner will stop if a request reads the corrupt data",
        };

        let needed_bytes = second_store_bytes(learner);
        let advice = if learner.state.suspects_divergence {
            "The repair can't start until the suspected divergence is resolved: run `synod admin divergence`"
                .into()
        } else if learner.checkpoints.is_disk_full() {
            "Keep it running, and free space in its data directory".into()
        } else if remedy == Remedy::Checkpoint {
            "Keep it running until it has rewritten that file from memory".into()
        } else if learner.snapshot_receiver.needs_snapshot() || learner.checkpoints.is_unsaved() {
            "It is replacing its store with a peer's snapshot".into()
        } else if learner.state.peers().next().is_none() {
            "No other learner can supply the state. Try `synod backup` now, keep all data directories, \
             and run `synod admin recover` with a backup or archive"
                .into()
        } else if self.measure_free_bytes() < needed_bytes {
            format!("The repair needs {} of free space in its data directory", Size(needed_bytes))
        } else {
            "The repair needs another learner with intact files, so start any that are down. If all are \
             corrupt, try `synod backup` now, keep all data directories, and run `synod admin recover` \
             with a backup or archive"
                .into()
        };
        Some(format!("its file {file} is corrupt, so {consequence}. {advice}"))
    }
}

/// The free space that is needed to load a peer's snapshot into a second store. It includes a
/// margin of a quarter, because an acceptor may share the disk.
fn second_store_bytes<S: Storage>(learner: &Learner<S>) -> u64 {
    learner.machine().storage().bytes() / 4 * 5
}
