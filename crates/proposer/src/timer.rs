//! The proposer's timers, and the type of its effects.

use synod_protocol::role::{Effects, Never};

/// The effects of a proposer: messages and timers, but never a record for the disk.
pub(crate) type Out = Effects<Never, Timer>;

/// A proposer's timers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Timer {
    /// Pre-vote: probe the acceptors again.
    Probe,
    /// Campaign: the random backoff before Phase 1 is over, or the probe after it has timed out.
    Stand,
    /// Retransmit unanswered Prepares or Accepts.
    Resend,
    /// No promise has arrived for an election timeout.
    PrepareTimeout,
    /// The leader sends a heartbeat, as does a candidate whose quorum is far.
    Heartbeat,
    /// Every `heal_ms`, the leader sends missed slots to acceptors that are behind.
    Heal,
    /// Quorum check: the leader checks that a quorum replies and that a learner is subscribed.
    Check,
    /// Flush: the leader sends what it deferred for spare acceptors and for late learners.
    Thrifty,
    /// About every 100 ms, each proposer measures its delay, and the leader checks whether a
    /// candidate should take over.
    Succession,
    /// The other proposer of a handover hasn't done its step in time.
    Handover,
}
