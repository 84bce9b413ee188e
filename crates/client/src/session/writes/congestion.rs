//! Congestion control for a client's writes. While the cluster is busy, a *congestion window*
//! limits the bytes that a session has in flight.
//!
//! As in TCP (RFC 5681), a Busy refusal halves the window, and each reply raises it a little. So
//! the leader's queue stays full but rarely overflows, whether there is one client or many.
//!
//! At other times, the bytes in flight are limited only by the size of the client's send queue.

use std::time::Duration;

use synod_protocol::wire::CAP_CLIENT;

/// The smallest congestion window.
const MIN_WINDOW_BYTES: u64 = 64 << 10;
/// A Busy refusal asks the client to pause. The cluster counts as busy until this long after the
/// end of that pause.
const BUSY_PERIOD: Duration = Duration::from_secs(1);

/// The session's congestion state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Congestion {
    /// The time until which the cluster counts as busy.
    busy_until: Option<Duration>,
    /// The bytes of writes that may be in flight while the cluster is busy.
    window_bytes: u64,
    /// The bytes of writes that may be in flight at any time.
    max_window_bytes: u64,
    /// When the window was last halved.
    halved_at: Duration,
}

impl Congestion {
    /// `send_queue_bytes` is the setting `peer_queue_bytes`. The writes in flight take only half of
    /// that queue, which leaves room for their retries.
    pub(super) fn new(send_queue_bytes: u64) -> Congestion {
        Congestion {
            busy_until: None,
            window_bytes: MIN_WINDOW_BYTES,
            max_window_bytes: send_queue_bytes.max(CAP_CLIENT as u64) / 2,
            halved_at: Duration::ZERO,
        }
    }

    /// Whether the cluster counts as busy.
    pub(super) fn is_busy(&self) -> bool {
        self.busy_until.is_some()
    }

    /// Stops counting the cluster as busy if the last Busy was long ago.
    pub(super) fn expire(&mut self, now: Duration) {
        self.busy_until = self.busy_until.filter(|until| now < *until);
    }

    /// Handles a Busy refusal of the proposal that was sent at `sent_at`. `in_flight_bytes` is the
    /// size of the writes that are still in flight, and `paused_until` is the end of the requested
    /// pause.
    pub(super) fn on_busy(
        &mut self,
        sent_at: Duration,
        in_flight_bytes: u64,
        paused_until: Duration,
        now: Duration,
    ) {
        // Halve only once per overload: ignore refusals of proposals that were sent before the last
        // halving.
        if !self.is_busy() || sent_at > self.halved_at {
            self.window_bytes = (in_flight_bytes / 2).max(MIN_WINDOW_BYTES);
            self.halved_at = now;
        }
        self.busy_until = Some(paused_until + BUSY_PERIOD);
    }

    /// Grows the window after the reply to a write of `bytes` bytes.
    pub(super) fn on_reply(&mut self, bytes: u64) {
        if self.is_busy() {
            self.window_bytes += MIN_WINDOW_BYTES * bytes / self.window_bytes;
        }
    }

    /// Whether another write may be sent while these bytes are in flight.
    pub(super) fn allows(&self, in_flight_bytes: u64) -> bool {
        in_flight_bytes < self.max_window_bytes && (!self.is_busy() || in_flight_bytes < self.window_bytes)
    }
}
