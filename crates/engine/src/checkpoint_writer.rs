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
    /// The checkpoint has ended. With a slot, it is durable. With `None`, it was abandoned because
    /// the disk is full, and the previous checkpoint is unchanged.
    Over(Option<Slot>),
}

/// Makes the checkpoints of one learner durable, one at a time. After an error the process must end
/// (S3).
pub trait CheckpointWriter {
    /// The keys of a snapshot.
    type Snapshot: Snapshot;
    /// Why the process must end.
    type Error: Display;

    /// Begins a checkpoint of `snapshot`, which is no older than the last one. `is_replaced` says
    /// that a snapshot from a peer has replaced the learner's state since the last checkpoint.
    fn begin(
        &mut self,
        snapshot: StateSnapshot<Self::Snapshot>,
        cluster: ClusterId,
        is_replaced: bool,
    ) -> Result<CheckpointStep, Self::Error>;

    /// Runs the next step of the checkpoint.
    fn step(&mut self) -> Result<CheckpointStep, Self::Error>;

    /// Compacts after a checkpoint, which may take long. Returns true if there may be more to do.
    fn tidy(&mut self) -> Result<bool, Self::Error> {
        Ok(false)
    }

    /// Has [`CheckpointWriter::tidy`] catch up on what it has put off, if little was written since
    /// the last call. Call it a few times a minute.
    #[doc(hidden)]
    fn request_review(&mut self) {}

    /// Has [`CheckpointWriter::tidy`] free the space of old records at once. The reply says whether
    /// the disk had room for that. Its sender is dropped if there is nothing to do.
    #[doc(hidden)]
    fn request_defragmentation(&mut self, _reply: Sender<bool>) {}
}
