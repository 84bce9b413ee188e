//! Serves an operator's request to give back disk space: first a checkpoint, which takes the latest
//! deletes to the engine, and then the engine's merge. A request names a slot, so a caller repeats
//! it to ask how far it is. The work goes on if the caller leaves.

use std::sync::mpsc::{Receiver, TryRecvError};

use synod_protocol::{Defragmentation, Slot};
use synod_store::Storage;

use super::checkpoint_thread::CheckpointThread;
use crate::learner::Learner;

#[derive(Default)]
pub(super) struct Defragmenter {
    /// The highest slot that was asked for.
    wanted: Slot,
    /// The space of what was overwritten or deleted up to here is free.
    done: Slot,
    /// The slot that the running merge covers, and its reply.
    merging: Option<(Slot, Receiver<bool>)>,
    /// The slot of an attempt that lacked room, until a caller is told. That may be a later one,
    /// who knows it for old because it hasn't seen the attempt running, and asks again.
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
            // The next request tries again.
            self.failed = Slot::ZERO;
            return Defragmentation::NoRoom;
        }

        if !self.is_active() {
            tracing::info!(%slot, "defragmentation has begun, and goes on if its caller's deadline passes");
        }
        self.wanted = self.wanted.max(slot);
        Defragmentation::Running
    }

    #[inline]
    pub(super) fn is_active(&self) -> bool {
        self.wanted > self.done
    }

    #[cold]
    pub(super) fn advance<S: Storage>(
        &mut self,
        learner: &mut Learner<S>,
        checkpoints: &mut CheckpointThread<S>,
    ) -> Result<(), String> {
        if let Some((slot, reply)) = &self.merging {
            match reply.try_recv() {
                Err(TryRecvError::Empty) => return Ok(()),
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
            "defragmentation has ended for lack of room; nothing is lost; free space in the data directory, and ask again"
        );
        self.failed = self.wanted;
        self.wanted = self.done;
    }
}
