//! A frugal client keeps one connection, because its process may have thousands of clients.
//!
//! It proposes through its learner. The proposals still name their user, so the leader schedules
//! them as fairly as any (A8). It dials proposers for a while if that route keeps failing (I15), or
//! if it has a backlog, behind which others would wait in the learner's connection.
//!
//! A learner in its own process is its *home*, which it reaches without a socket. It leaves late,
//! since thousands of handshakes would only add to an overload, and returns when it can.

use std::time::Duration;

/// How long a frugal client waits for its home, or for its proposals through a learner.
pub(super) const DETOUR_DELAY: Duration = Duration::from_secs(2);
/// How long it then uses connections to proposers.
const DIRECT_TIME: Duration = Duration::from_secs(30);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Frugality {
    /// When the first proposal has failed since a command was last applied.
    failing_since: Option<Duration>,
    direct_until: Duration,
}

impl Frugality {
    /// Whether proposals go through the learner.
    pub(super) fn forwards(&self, now: Duration) -> bool {
        now >= self.direct_until
    }

    /// A proposal has timed out, or has found no leader.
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
