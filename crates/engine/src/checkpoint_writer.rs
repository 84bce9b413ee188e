//! The interface through which a learner makes checkpoints durable. It works in steps, so that the
//! caller controls the pace.
//!
//! A daemon runs the steps on a thread of their own, and the simulator runs them in virtual time.
//! The learner decides when a checkpoint is due, and what to do if the disk is full.

use std::fmt::Display;
use std::sync::mpsc::Sender;

use synod_protocol::{ClusterId, Slot};
use synod_store::{Snapshot, StateSnapshot};

/// The result of a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CheckpointStep {
    /// About this many bytes were written, and more steps are needed.
    Wrote(u64),
    /// The checkpoint has ended. With a slot, it is durable. With `None`, it was abandoned, usually
    /// because the disk is full, and the previous checkpoint is unchanged.
    Over(Option<Slot>),
}

/// Makes the checkpoints of one learner durable, one at a time. After an error, the process must
/// exit, because a failed sync must never be retried (rule S3 of the specification).
pub trait CheckpointWriter {
    /// The engine's snapshot of the keys.
    type Snapshot: Snapshot;
    /// A fatal error, after which the process must exit.
    type Error: Display;

    /// Begins a checkpoint of `snapshot`, which must be no older than the last checkpoint.
    /// `is_replaced` means that the whole state must be saved, usually because a snapshot from a
    /// peer has replaced the learner's state since the last checkpoint.
    fn begin(
        &mut self,
        snapshot: StateSnapshot<Self::Snapshot>,
        cluster: ClusterId,
        is_replaced: bool,
    ) -> Result<CheckpointStep, Self::Error>;

    /// Runs the next step of the checkpoint.
    fn step(&mut self) -> Result<CheckpointStep, Self::Error>;

    /// Compacts the engine's files after a checkpoint, which may take a long time. Returns true if
    /// there may be more to do.
    fn tidy(&mut self) -> Result<bool, Self::Error> {
        Ok(false)
    }

    /// Makes [`CheckpointWriter::tidy`] reconsider the compactions that it has postponed. They are
    /// run if little was written since the previous call of this method. Call this a few times a
    /// minute.
    fn request_review(&mut self) {}

    /// Makes [`CheckpointWriter::tidy`] reclaim the space of old records immediately. Afterwards,
    /// `_reply` receives whether the disk had enough free space for that. If there is nothing to
    /// do, `_reply` is dropped instead.
    fn request_defragmentation(&mut self, _reply: Sender<bool>) {}
}
