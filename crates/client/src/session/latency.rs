//! Estimates the latency of replies and derives a timeout from it, as TCP does with its round-trip
//! time (RFC 6298).
//!
//! A fixed timeout wouldn't work, because a busy cluster replies late. Clients would retry too
//! early, and make the cluster's queue even longer.

use std::time::Duration;

/// A moving average of reply latencies, and of their deviation.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct LatencyEstimator {
    smoothed_ns: u64,
    deviation_ns: u64,
}

impl LatencyEstimator {
    /// Records the time from the first transmission of a request to its reply.
    pub(super) fn record(&mut self, latency: Duration) {
        let latency_ns = latency.as_nanos() as u64;
        self.deviation_ns = (self.deviation_ns * 3 + self.smoothed_ns.abs_diff(latency_ns)) / 4;
        self.smoothed_ns = (self.smoothed_ns * 7 + latency_ns) / 8;
    }

    /// How long the next reply may take before it counts as late. This is at least twice the
    /// average latency, which leaves a margin for the jitter that callers add to the timeout.
    pub(super) fn timeout(&self) -> Duration {
        Duration::from_nanos(self.smoothed_ns * 2 + self.deviation_ns * 4)
    }
}
