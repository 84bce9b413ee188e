//! What a proposer waits for.

/// A proposer's timers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Timer {
    /// Probe the acceptors again.
    Probe,
    /// The random wait before Phase 1 is over, or the time to confirm that the leader is silent.
    Stand,
    /// Send unanswered Prepares or Accepts again.
    Resend,
    /// No promise has come for an election timeout.
    PrepareTimeout,
    /// Leading: tell that the leader is alive.
    Heartbeat,
    /// Leading: heal acceptors that are behind.
    Heal,
    /// Leading: check that a quorum and a learner still answer.
    Check,
    /// Leading: send what was kept back from spare acceptors and from learners that can wait.
    Thrifty,
    /// A tick of the callers' budget.
    Turn,
}
