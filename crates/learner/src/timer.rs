//! What a learner waits for.

/// A learner's timers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Timer {
    /// Subscribe again.
    Subscribe,
    /// A chosen slot is still missing, or a Fetch wasn't answered.
    CatchUp,
    /// A read's round may lack answers.
    Round,
    /// Reads may wait for a slot that no leader will decide by itself.
    Settle,
    /// Look for sessions that were idle for their whole time.
    Sweep,
    /// Look for leases that weren't renewed in time.
    Lapse,
    /// Tell the peers our hash chains.
    Compare,
    /// A part of a snapshot may be lost.
    Transfer,
    /// A pause before the next part of a state, or of the log after it, is over.
    Pace,
    /// Nobody may be fetching our snapshot any more.
    Give,
    /// A checkpoint that found no room may be tried again.
    Room,
    /// Nobody may be reading a range any more.
    Look,
    /// Sweep the next part of very many removed keys away.
    Removed,
    /// A tick of the budget, while several users take from it.
    Share,
}
