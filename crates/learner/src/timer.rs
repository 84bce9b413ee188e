//! A learner's timers, and the effects in which its subsystems set them.

use synod_protocol::role::{Effects, Never};

/// The messages and timers that one event-loop step produces. A learner has no journal records.
pub(crate) type Out = Effects<Never, Timer>;

/// A learner's timers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Timer {
    /// Renew the subscription at every proposer.
    Subscribe,
    /// Catch-up: a chosen slot is still missing, or a Fetch wasn't answered.
    CatchUp,
    /// Quorum reads: ask the acceptors that haven't answered a round.
    Round,
    /// Quorum reads may wait for a slot that no leader will get chosen unless it is asked to.
    Settle,
    /// Session expiry tick: find the sessions that were idle for their whole time to live.
    Sweep,
    /// Lease expiry tick: find the leases that weren't renewed in time.
    Lapse,
    /// Divergence detection: send the hash chains to the peers.
    Compare,
    /// Snapshot receiver: a chunk may have been lost.
    Transfer,
    /// Rate limit of a join: the pause before the next chunk of the snapshot or the log is over.
    Pace,
    /// Snapshot sender: drop the snapshot if nobody has fetched from it since the last tick.
    Give,
    /// Disk full: retry the checkpoint.
    Room,
    /// Range queries: drop the snapshots that no client has paged since the last tick.
    Look,
    /// Range tombstones: collect the next part of the deleted keys.
    Removed,
    /// Fair scheduling: requests wait for the next round, so another step follows at once.
    Share,
    /// Relay: check whether the leader is heard, and otherwise ask a peer for chosen slots.
    Relay,
    /// Checkpoints: the interval is over, so write one if the state has changed.
    Checkpoint,
    /// Fair scheduling: tell the clients whose queries are still queued.
    QueuedQueries,
    /// Backfill: the pause after a chunk of a peer's history is over.
    Backfill,
    /// History: index the next part.
    HistoryIndex,
}
