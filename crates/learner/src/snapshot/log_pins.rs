//! Log pins make the acceptors keep the log for peers that have fetched a whole snapshot from this
//! learner, and are still catching up with the slots after it.
//!
//! Log truncation stops at a peer's pin, as it does while the snapshot is being sent. Otherwise
//! each checkpoint could remove slots that a slow peer still needs, and the peer would need another
//! snapshot. The peer may fetch the pinned slots from any source. This learner follows its progress
//! through the state hashes that it sends periodically.
//!
//! A pin is released in four cases:
//!
//! - This learner's *tail*, the latest slots that it keeps in memory, has all that the peer lacks.
//! - The peer disconnects.
//! - The pinned log has outgrown its limit.
//! - This learner replaces its own state with a snapshot.

use std::collections::BTreeMap;

use synod_protocol::{LearnerId, Slot};
use tracing::{debug, warn};

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct LogPins {
    /// The last slot that each peer with a pin has applied.
    peers: BTreeMap<LearnerId, Slot>,
    /// Bytes of values that were applied after the snapshot for which the oldest pin was made.
    since_bytes: u64,
    /// Maximum bytes of log that may be pinned.
    max_bytes: u64,
}

impl LogPins {
    /// Pins the log for `peer`, which has fetched the whole snapshot of `slot`. `since_bytes` of
    /// values were applied after that slot.
    pub(super) fn pin(&mut self, peer: LearnerId, slot: Slot, since_bytes: u64, max_bytes: u64) {
        if self.peers.is_empty() {
            (self.since_bytes, self.max_bytes) = (since_bytes, max_bytes);
        }
        self.peers.insert(peer, slot);
    }

    /// The slot above which peers need the log.
    pub(super) fn lowest(&self) -> Option<Slot> {
        self.peers.values().copied().min()
    }

    /// Records that `peer` has applied `slot`. Releases its pin if this learner's tail has all
    /// later slots. The tail begins at the slot `tail`.
    pub(super) fn on_progress(&mut self, peer: LearnerId, slot: Slot, tail: Slot) {
        let Some(applied) = self.peers.get_mut(&peer) else { return };
        *applied = slot.max(*applied);
        if applied.next() >= tail {
            debug!(%peer, %slot, "released the log that was retained for a peer, which no longer needs it");
            self.peers.remove(&peer);
        }
    }

    /// Counts an applied slot, and releases all pins if the pinned log exceeds its limit.
    pub(super) fn on_applied(&mut self, value_bytes: u64) {
        self.since_bytes += value_bytes;
        if self.since_bytes > self.max_bytes && !self.peers.is_empty() {
            warn!(
                budget_bytes = self.max_bytes,
                "stopped retaining the log for peers that are catching up after a snapshot, because it \
                 exceeded pin_bytes"
            );
            self.peers.clear();
        }
    }

    /// Releases the pin of `peer`.
    pub(super) fn release(&mut self, peer: LearnerId) {
        self.peers.remove(&peer);
    }

    /// Releases all pins.
    pub(super) fn clear(&mut self) {
        self.peers.clear();
    }
}
