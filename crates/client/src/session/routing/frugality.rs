//! The routing state of a *frugal* client, which keeps only one connection because its process may
//! have thousands of clients.
//!
//! A frugal client sends its proposals through its learner. The proposals still name their user, so
//! the leader's fair scheduling applies to them as usual. The client temporarily connects directly
//! to the proposers in two cases:
//!
//! - Proposals through the learner keep failing. A direct connection lets writes still make
//!   progress.
//! - The client has a backlog of writes. The backlog would delay the other clients that share the
//!   learner's connection to the leader.
//!
//! The client's [home](super::home) is reached without a socket. A frugal client waits longer than
//! usual before it fails over from its home, because thousands of clients that connect elsewhere
//! would only add to an overload.

use std::time::Duration;

/// How long a frugal client tolerates a failure before it opens another connection. This applies to
/// a home learner that doesn't reply, and to proposals that keep failing through a learner.
pub(super) const DETOUR_DELAY: Duration = Duration::from_secs(2);
/// How long a frugal client sends proposals directly, before it routes them through its learner
/// again.
const DIRECT_TIME: Duration = Duration::from_secs(30);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Frugality {
    /// When proposals began to fail, or `None` if none has failed since a command was last applied.
    failing_since: Option<Duration>,
    direct_until: Duration,
}

impl Frugality {
    /// Whether proposals go through the learner.
    pub(super) fn forwards(&self, now: Duration) -> bool {
        now >= self.direct_until
    }

    /// Records that a proposal has timed out, or was refused because it didn't reach a leader.
    pub(super) fn on_failure(&mut self, now: Duration) {
        if now >= *self.failing_since.get_or_insert(now) + DETOUR_DELAY {
            self.go_direct(now);
        }
    }

    pub(super) fn go_direct(&mut self, now: Duration) {
        self.direct_until = now + DIRECT_TIME;
    }

    pub(super) fn on_progress(&mut self) {
        self.failing_since = None;
    }
}
