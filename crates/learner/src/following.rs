//! Followers: peers that have fetched a snapshot here, and now fetch the log after it.
//!
//! Acceptors keep that log, as during the transfer (S11): otherwise a slow peer would have to start
//! over after each checkpoint. Each follower's hash chains tell how far it has come. Following ends
//! when this learner itself keeps all slots that the follower lacks, when the follower is gone, or
//! when the log has outgrown its budget. Absent on purpose: the log itself. Followers may fetch it
//! from anybody.

use std::collections::BTreeMap;

use synod_protocol::{LearnerId, Slot};
use tracing::{debug, warn};

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Following {
    /// The last slot that each follower has applied.
    peers: BTreeMap<LearnerId, Slot>,
    /// Bytes of values applied since the oldest follower's snapshot.
    since_bytes: u64,
    /// Bytes of log that followers may pin.
    budget_bytes: u64,
}

impl Following {
    /// `peer` has fetched all of the snapshot of `slot`. `since_bytes` were applied since.
    pub(crate) fn begin(&mut self, peer: LearnerId, slot: Slot, since_bytes: u64, budget_bytes: u64) {
        if self.peers.is_empty() {
            (self.since_bytes, self.budget_bytes) = (since_bytes, budget_bytes);
        }
        self.peers.insert(peer, slot);
    }

    /// The slot above which followers need the log.
    pub(crate) fn lowest(&self) -> Option<Slot> {
        self.peers.values().copied().min()
    }

    /// `peer` has applied `slot`; the tail begins at `tail`.
    pub(crate) fn note_progress(&mut self, peer: LearnerId, slot: Slot, tail: Slot) {
        let Some(applied) = self.peers.get_mut(&peer) else { return };
        *applied = slot.max(*applied);
        if applied.next() >= tail {
            debug!(%peer, %slot, "this learner keeps all the log that the peer needs: pins nothing for it");
            self.peers.remove(&peer);
        }
    }

    /// A slot was applied here.
    pub(crate) fn note_applied(&mut self, value_bytes: u64) {
        self.since_bytes += value_bytes;
        if self.since_bytes > self.budget_bytes && !self.peers.is_empty() {
            warn!(
                budget_bytes = self.budget_bytes,
                "the log grew over pin_bytes while peers fetched what came after their snapshot: pins nothing for them"
            );
            self.peers.clear();
        }
    }

    /// The connection to `peer` is gone.
    pub(crate) fn forget(&mut self, peer: LearnerId) {
        self.peers.remove(&peer);
    }

    /// This learner's own state was replaced.
    pub(crate) fn clear(&mut self) {
        self.peers.clear();
    }
}
