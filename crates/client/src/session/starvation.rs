//! Detects an attached learner that serves no linearizable reads, so that the client can fail over.
//!
//! In a partial partition, a learner may reach the leader but not a quorum of acceptors. It then
//! can't serve linearizable reads, but still replies to writes and stale reads. Each such reply
//! restarts the client's timeout for that learner, so the timeout alone would never make a busy
//! client fail over.

use std::time::Duration;

use synod_protocol::message::Consistency;

/// How long linearizable reads may be retried at one learner without any success. This is longer
/// than a leader election takes.
const STARVATION_TIMEOUT: Duration = Duration::from_secs(3);

/// When the client began to retry linearizable reads, or `None` if it hasn't retried any since one
/// last succeeded.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Starvation(Option<Duration>);

impl Starvation {
    /// Records the retry of a read. Returns whether the client should fail over to another learner.
    pub(super) fn on_retry(&mut self, consistency: Consistency, now: Duration) -> bool {
        consistency == Consistency::Linearizable && now >= *self.0.get_or_insert(now) + STARVATION_TIMEOUT
    }

    /// The learner has served a read.
    #[inline]
    pub(super) fn on_served(&mut self, consistency: Consistency) {
        if consistency == Consistency::Linearizable {
            self.0 = None;
        }
    }
}
