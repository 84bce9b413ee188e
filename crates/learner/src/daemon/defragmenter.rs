//! Serves an operator's request to reclaim disk space. This takes two steps. First, a checkpoint
//! passes the latest deletes to the disk engine. Then the engine merges its tables, which drops the
//! deleted and overwritten records.
//!
//! A request names the slot up to which space should be reclaimed. The client polls for progress by
//! repeating the same request. The work continues if the client disconnects.

use std::sync::mpsc::{Receiver, TryRecvError};

use synod_protocol::{Defragmentation, Slot};
use synod_store::Storage;

use super::checkpoint_thread::CheckpointThread;
use crate::learner::Learner;

#[derive(Default)]
pub(super) struct Defragmenter {
    /// The highest slot that a client has requested.
    wanted: Slot,
    /// The slot up to which the space of overwritten and deleted records has been reclaimed.
    done: Slot,
    /// The slot that the running merge covers, and the channel on which the engine reports whether
    /// it had enough free space.
    merging: Option<(Slot, Receiver<bool>)>,
    /// The slot of an attempt that failed for lack of free space. It is reset once the failure has
    /// been reported to a client.
    ///
    /// If the attempt's own client has left, a later client may get that report. Such a client has
    /// never seen `Running`, so it knows that the failure is old, and repeats its request.
    failed: Slot,
}

impl Defragmenter {
    pub(super) fn on_request<S: Storage>(&mut self, slot: Slot, learner: &Learner<S>) -> Defragmentation {
        if slot <= self.done {
            return Defragmentation::Done;
        }
        if slot > learner.machine().applied()
            || learner.state.suspects_divergence
            || learner.state.corruption.is_some()
        {
            return Defragmentation::Behind;
        }
        if self.failed >= slot {
            // Report the failure only once, so that the next request starts a new attempt.
            self.failed = Slot::ZERO;
            return Defragmentation::NoRoom;
        }

        if !self.is_active() {
            tracing::info!(%slot, "defragmentation has begun; it continues even if the request times out");
        }
        self.wanted = self.wanted.max(slot);
        Defragmentation::Running
    }

    #[inline]
    pub(super) fn is_active(&self) -> bool {
        self.wanted > self.done
    }

    /// Takes the next step: begins the checkpoint, begins the merge, or handles the merge's result.
    #[cold]
    pub(super) fn advance<S: Storage>(
        &mut self,
        learner: &mut Learner<S>,
        checkpoints: &mut CheckpointThread<S>,
    ) -> Result<(), String> {
        if let Some((slot, reply)) = &self.merging {
            match reply.try_recv() {
                Err(TryRecvError::Empty) => return Ok(()),

                // The engine closes the channel without a reply if it has nothing to merge.
                Ok(true) | Err(TryRecvError::Disconnected) => {
                    tracing::info!(%slot, "defragmentation has finished");
                    self.done = *slot;
                }
                Ok(false) => self.give_up(),
            }
            self.merging = None;
            return Ok(());
        }

        let synced = learner.checkpoints.synced();
        if synced >= self.wanted {
            self.merging = Some((synced, checkpoints.defragment()));
        } else if learner.checkpoints.is_disk_full() {
            self.give_up();
        } else {
            checkpoints.begin_now(learner)?;
        }
        Ok(())
    }

    fn give_up(&mut self) {
        tracing::warn!(
            hint = "free space in the data directory, and defragment again",
            "defragmentation stopped because the disk is too full; no data was lost"
        );
        self.failed = self.wanted;
        self.wanted = self.done;
    }
}
