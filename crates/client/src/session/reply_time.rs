//! How long replies take, and so how long to wait for one. Smoothed as TCP smooths round trips (RFC
//! 6298).
//!
//! A busy cluster answers late. If clients sent their calls again too early, its queue would grow
//! even longer.

use std::time::Duration;

/// The reply times of one session.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ReplyTime {
    smoothed_ns: u64,
    deviation_ns: u64,
}

impl ReplyTime {
    /// A reply came `took` after the first message with its call.
    pub(crate) fn note(&mut self, took: Duration) {
        let took_ns = took.as_nanos() as u64;
        self.deviation_ns = (self.deviation_ns * 3 + self.smoothed_ns.abs_diff(took_ns)) / 4;
        self.smoothed_ns = (self.smoothed_ns * 7 + took_ns) / 8;
    }

    /// How long the next reply may take before something is wrong. At least twice the usual time,
    /// since random delays are drawn around the result.
    pub(crate) fn patience(&self) -> Duration {
        Duration::from_nanos(self.smoothed_ns * 2 + self.deviation_ns * 4)
    }
}
