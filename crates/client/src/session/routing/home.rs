//! A client's *home*: the learner that runs in the client's own process.
//!
//! Reads and watches at the home don't cross the network, and don't add to another member's load.
//! So [latency probes](super::latency_probe) favor the home. Two rules prevent flapping:
//!
//! - Hysteresis: the client leaves its home only if that is much slower than another learner, and
//!   returns only if it is about as fast.
//! - A hold-down, as in route flap damping (RFC 2439): the home must have been healthy for a while
//!   before the client returns. That time doubles whenever the client has to leave again soon.

use std::time::Duration;

use synod_protocol::{Backoff, LearnerId};

/// By how much the home may be slower than another learner, and still count as equally fast.
const ADVANTAGE: Duration = Duration::from_millis(20);
/// The same for a [frugal](super::frugality) client, which also saves a socket at its home.
const FRUGAL_ADVANTAGE: Duration = Duration::from_millis(100);
/// For how long the home must have failed no latency probe before the client returns.
const HEALTHY_TIME: Backoff = Backoff::new(Duration::from_secs(5), Duration::from_secs(60));
/// After a stay of this length at the home, its earlier failures are forgotten.
const STABLE_STAY: Duration = Duration::from_secs(120);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Home {
    learner: LearnerId,
    is_frugal: bool,
    /// When the current stay at the home began, or `None` while the client is elsewhere.
    arrived_at: Option<Duration>,
    /// How often the client has returned since its last stable stay.
    returns: u32,
    /// The client doesn't return before this time.
    held_until: Duration,
}

impl Home {
    pub(super) fn new(learner: LearnerId, is_frugal: bool) -> Home {
        Home { learner, is_frugal, arrived_at: None, returns: 0, held_until: Duration::ZERO }
    }

    pub(super) fn learner(&self) -> LearnerId {
        self.learner
    }

    pub(super) fn is_frugal(&self) -> bool {
        self.is_frugal
    }

    pub(super) fn advantage(&self) -> Duration {
        if self.is_frugal { FRUGAL_ADVANTAGE } else { ADVANTAGE }
    }

    pub(super) fn allows_return(&self, now: Duration) -> bool {
        now >= self.held_until
    }

    /// Notes which learner is attached, and starts the hold-down if the client has left its home.
    pub(super) fn observe(&mut self, attached: LearnerId, now: Duration) {
        if attached == self.learner {
            self.arrived_at.get_or_insert(now);
        } else if let Some(arrived_at) = self.arrived_at.take() {
            if now >= arrived_at + STABLE_STAY {
                self.returns = 0;
            }
            self.on_unhealthy(now);
        }
    }

    /// Restarts the hold-down, because the home is too slow or doesn't reply.
    pub(super) fn on_unhealthy(&mut self, now: Duration) {
        self.held_until = now + HEALTHY_TIME.delay(self.returns);
    }

    pub(super) fn on_return(&mut self, now: Duration) {
        self.arrived_at = Some(now);
        self.returns = self.returns.saturating_add(1);
    }
}
