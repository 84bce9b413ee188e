//! Tells when the attached learner serves no linearizable read (I26).
//!
//! A learner that reaches the leader but no quorum still answers writes and stale reads. Those
//! replies restart its timeout, so that alone would never move a busy client on.

use std::time::Duration;

use synod_protocol::message::Consistency;

/// How long linearizable reads may be retried at one learner without any success. An election takes
/// less.
const PATIENCE: Duration = Duration::from_secs(3);

/// Since when linearizable reads have been retried without any success.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Starvation(Option<Duration>);

impl Starvation {
    /// A read is retried. Returns whether the client should leave its learner.
    pub(super) fn on_retry(&mut self, consistency: Consistency, now: Duration) -> bool {
        consistency == Consistency::Linearizable && now >= *self.0.get_or_insert(now) + PATIENCE
    }

    /// The learner has served a read.
    #[inline]
    pub(super) fn on_served(&mut self, consistency: Consistency) {
        if consistency == Consistency::Linearizable {
            self.0 = None;
        }
    }
}
