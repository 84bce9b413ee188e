//! How an engine makes a learner's checkpoints durable: in steps, so that the caller decides the
//! pace.
//!
//! A daemon runs the steps on their own thread, and the simulator in virtual time. Absent on
//! purpose: when a checkpoint is due, and what to do if the disk is full. The learner decides both.

use std::fmt::Display;

use synod_protocol::{ClusterId, Slot};
use synod_store::{Image, Snapshot};

/// The result of a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// About so many bytes were written, and more steps are needed.
    Wrote(u64),
    /// The checkpoint of this slot is durable. No slot: the disk is full, and the checkpoint was
    /// given up. The one before it is unchanged.
    Over(Option<Slot>),
}

/// Makes the checkpoints of one learner durable, one at a time. After an error the process must end
/// (S3).
pub trait CheckpointWriter {
    /// The keys of an image.
    type Snapshot: Snapshot;
    /// Why the process must end.
    type Error: Display;

    /// Begins a checkpoint of `image`, which is newer than the last one. `is_other`: a peer's state
    /// has replaced the learner's since the last checkpoint.
    fn begin(
        &mut self,
        image: Image<Self::Snapshot>,
        cluster: ClusterId,
        is_other: bool,
    ) -> Result<Step, Self::Error>;

    /// Runs the next step of the checkpoint.
    fn step(&mut self) -> Result<Step, Self::Error>;

    /// Tidies up after a checkpoint. May take long. True if there may be more to do.
    fn tidy(&mut self) -> Result<bool, Self::Error> {
        Ok(false)
    }
}
