//! The two engines of a simulated learner, as they ship: checkpoint files on a disk in memory, or
//! an LSM tree in a real directory.
//!
//! This file has all their differences. The rest of the simulator sees a [`StoredLearner`].

use std::sync::Arc;

use synod_engine::checkpoint_files::{CheckpointFiles, Options, QuarantinedFile, RecoveredState};
use synod_engine::lsm::open_stores;
use synod_engine::{CheckpointStep, CheckpointWriter, DiskStorage, Options as Bounds};
use synod_journal::Directory;
use synod_journal::io_errors::ClassifiedError;
use synod_journal::memory::MemoryDisk;
use synod_learner::{Checkpoint, Config, Learner};
use synod_protocol::Slot;
use synod_protocol::message::ToLearner;
use synod_protocol::role::{Never, Role};
use synod_store::history::{History, HistoryStore, ResumeState};
use synod_store::{Cursor, MemoryStorage, SnapshotError, SnapshotLoader, StateMachine, Storage};

use crate::folder::Folder;
use crate::violation::Violation;

/// A learner's role, wherever its keys lie.
type AnyLearner = dyn Role<Message = ToLearner, Record = Never, Timer = synod_learner::Timer>;

/// A learner with its store, whichever engine that is.
pub(crate) trait StoredLearner {
    fn role(&mut self) -> &mut AnyLearner;

    /// The same role, read-only.
    fn as_role(&self) -> &AnyLearner;

    fn history(&self) -> &History;

    fn write_history_on(&mut self, history_store: Arc<dyn HistoryStore>, resume_state: ResumeState);

    /// The applied slot.
    fn applied(&self) -> Slot;

    /// The hash chain at the applied slot.
    fn chain(&self) -> u64;

    /// Number of states of peers that were installed.
    fn installed(&self) -> u64;

    /// Whether all tombstones are collected. Only then can the state be compared.
    fn has_no_tombstones(&self) -> bool;
    /// The whole state, to compare it.
    fn state(&self) -> Result<StateMachine<MemoryStorage>, Violation>;

    /// Passes the outcome of a checkpoint to the learner, as the daemon does after a batch.
    fn on_checkpoint(&mut self, synced: Option<Slot>);

    /// Gives the learner an empty storage if it needs one, and takes its next checkpoint if one is
    /// due and wanted. True if one is to be made durable.
    fn after_batch(&mut self, makes_checkpoints: bool) -> Result<bool, String>;

    /// Does the next step of the checkpoint.
    fn step(&mut self) -> Result<CheckpointStep, String>;
}

/// Makes an empty storage beside the learner's own; `None` if the disk is full.
type Empty<S> = Box<dyn FnMut(&S) -> Result<Option<S>, String>>;

struct Stored<S: Storage, K> {
    role: Learner<S>,
    keep: K,
    empty: Empty<S>,
    /// A checkpoint that hasn't begun.
    given: Option<Checkpoint<S::Snapshot>>,
    in_memory: fn(&StateMachine<S>) -> Result<StateMachine<MemoryStorage>, SnapshotError>,
}

impl<S: Storage + 'static, K: CheckpointWriter<Snapshot = S::Snapshot>> StoredLearner for Stored<S, K> {
    fn role(&mut self) -> &mut AnyLearner {
        &mut self.role
    }

    fn as_role(&self) -> &AnyLearner {
        &self.role
    }

    fn history(&self) -> &History {
        self.role.history()
    }

    fn write_history_on(&mut self, history_store: Arc<dyn HistoryStore>, resume_state: ResumeState) {
        self.role.keep_history_on(history_store, resume_state);
    }

    fn applied(&self) -> Slot {
        self.role.machine().applied()
    }

    fn chain(&self) -> u64 {
        self.role.machine().state_hash()
    }

    fn has_no_tombstones(&self) -> bool {
        self.role.machine().storage().is_collected()
    }

    fn installed(&self) -> u64 {
        self.role.installed()
    }

    fn state(&self) -> Result<StateMachine<MemoryStorage>, Violation> {
        (self.in_memory)(self.role.machine()).map_err(|error| Violation {
            rule: "I10",
            what: format!("the state at slot {} has an image that is none: {error}", self.applied()),
        })
    }

    fn on_checkpoint(&mut self, synced: Option<Slot>) {
        self.role.on_checkpoint(synced);
    }

    fn after_batch(&mut self, makes_checkpoints: bool) -> Result<bool, String> {
        if self.role.needs_storage()
            && let Some(storage) = (self.empty)(self.role.machine().storage())?
        {
            self.role.on_storage(storage);
        }
        if makes_checkpoints && let Some(next) = self.role.next_checkpoint() {
            self.given = Some(next);
            return Ok(true);
        }
        Ok(false)
    }

    fn step(&mut self) -> Result<CheckpointStep, String> {
        let stepped = match self.given.take() {
            // The daemon tidies up as soon as a checkpoint is over. Here a crash may come between.
            Some(Checkpoint { image: snapshot, cluster, is_other }) => {
                self.keep.tidy().and_then(|_| self.keep.begin(snapshot, cluster, is_other))
            }
            None => self.keep.step(),
        };
        stepped.map_err(|error| error.to_string())
    }
}

/// What recovery has found in a store.
pub(crate) struct Opened {
    pub(crate) learner: Box<dyn StoredLearner>,
    /// Whether there was a checkpoint.
    pub(crate) is_found: bool,
    /// The files that were quarantined.
    pub(crate) set_aside: Vec<QuarantinedFile>,
}

/// A learner whose keys lie in memory, with checkpoint files.
pub(super) fn open_files(
    disk: MemoryDisk,
    config: Config,
    chunk_bytes: u64,
) -> Result<Opened, ClassifiedError> {
    let options = Options { chunk_bytes, ..Options::new(config.id, config.limits, 0) };
    let (keep, recovered) = CheckpointFiles::open(disk, options)?;
    let RecoveredState { machine, cluster, set_aside } = recovered;
    let role = Learner::recovered(config, machine, cluster);
    let empty: Empty<_> = Box::new(|_: &_| Ok(Some(MemoryStorage::default())));
    let learner =
        Box::new(Stored { role, keep, empty, given: None, in_memory: |machine| Ok(machine.clone()) });
    Ok(Opened { learner, is_found: cluster.is_some(), set_aside })
}

/// A learner whose keys lie on disk.
pub(super) fn open_folder(folder: &Folder, config: Config, bounds: Bounds) -> Result<Opened, String> {
    let directory = Directory::open(folder.path()).map_err(|error| folder.unnamed(&error))?;
    let opened = open_stores(directory, config.id, config.limits, bounds);
    let opened = opened.map_err(|error| folder.unnamed(&error))?;
    let set_aside = opened.set_aside.map(|(renamed, why)| {
        let renamed = folder.unnamed(&renamed.display());
        QuarantinedFile { name: renamed.clone(), renamed, why: folder.unnamed(&why) }
    });
    let mut folders = opened.folders;
    let learner = Box::new(Stored {
        role: Learner::recovered(Config { engine: "disk", ..config }, opened.machine, opened.cluster),
        keep: opened.stores,
        empty: Box::new(move |state: &_| folders.create_empty(state)),
        given: None,
        in_memory,
    });
    Ok(Opened { learner, is_found: opened.cluster.is_some(), set_aside: set_aside.into_iter().collect() })
}

/// The same state with its keys in memory.
fn in_memory(machine: &StateMachine<DiskStorage>) -> Result<StateMachine<MemoryStorage>, SnapshotError> {
    let mut builder = SnapshotLoader::new(*machine.limits(), MemoryStorage::default());
    let snapshot = machine.snapshot().chunk(&Cursor::start(), u64::MAX);
    builder.push_chunk(&snapshot.bytes)?;
    builder.finish()
}
