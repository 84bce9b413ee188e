//! Counters of connection errors. Unauthenticated peers can cause most of these errors, so their
//! log lines are rate-limited.

use std::time::Duration;

use tracing::warn;

/// Minimum time between two log lines for one counter.
const LOG_INTERVAL: Duration = Duration::from_secs(10);
/// The maximum number of distinct refusal reasons that are logged per `LOG_INTERVAL`.
const MAX_REASONS: usize = 8;

/// The connection errors so far, by kind.
#[derive(Clone, Debug, Default)]
pub struct ErrorCounters {
    /// Inbound connections that were refused, or that ended during the handshake.
    pub refused: RateLimitedCounter,
    /// Connections closed because of bytes that aren't a message for this process.
    pub garbage: RateLimitedCounter,
    /// How often this process has learned that another process dials its peers with this process's
    /// ID.
    pub namesake: RateLimitedCounter,
    /// Connections closed because the peer didn't answer a ping.
    pub silent: u64,
}

impl ErrorCounters {
    /// Counts an inbound connection that was closed without a reply, and logs `why` within the rate
    /// limit.
    pub fn record_refusal(&mut self, now: Duration, why: &str) {
        if let Some(total) = self.refused.record_reason(now, why) {
            warn!(%why, total, "refused an incoming connection");
        }
    }
}

/// Counts errors, and allows one of them to be logged every ten seconds.
#[derive(Clone, Debug, Default)]
pub struct RateLimitedCounter {
    count: u64,
    quiet_until: Duration,
    /// The reasons that were logged in this interval.
    reasons: Vec<String>,
}

impl RateLimitedCounter {
    /// Counts one error. Returns the total if it should be logged.
    pub fn record(&mut self, now: Duration) -> Option<u64> {
        self.count += 1;
        (now >= self.quiet_until).then(|| {
            self.quiet_until = now + LOG_INTERVAL;
            self.reasons.clear();
            self.count
        })
    }

    /// Counts an error without logging it. This doesn't use up the rate limit, so the next error
    /// can still be logged.
    pub(crate) fn record_quietly(&mut self) {
        self.count += 1;
    }

    /// Like [`RateLimitedCounter::record`], but limits each reason separately, so that a frequent
    /// reason doesn't hide the others. Up to `MAX_REASONS` different reasons are logged per
    /// interval. Two reasons count as the same if they differ only in words with digits, such as
    /// addresses.
    fn record_reason(&mut self, now: Duration, why: &str) -> Option<u64> {
        self.record(now);
        let words = String::from_iter(why.split(' ').filter(|word| !word.contains(char::is_numeric)));
        (self.reasons.len() < MAX_REASONS && !self.reasons.contains(&words)).then(|| {
            self.reasons.push(words);
            self.count
        })
    }

    /// The number of errors.
    pub fn count(&self) -> u64 {
        self.count
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_of_one_reason_hides_no_other() {
        let mut counter = RateLimitedCounter::default();
        let mut logs = |now, why: &str| counter.record_reason(now, why).is_some();
        assert_eq!((0..99).filter(|port| logs(Duration::ZERO, &format!("expired, at :{port}"))).count(), 1);
        assert_eq!((1..99).filter(|n| logs(Duration::ZERO, &"x".repeat(*n))).count(), MAX_REASONS - 1);
        assert!(logs(LOG_INTERVAL, "x"));
    }

    #[test]
    fn errors_are_counted_and_their_logging_is_rate_limited() {
        let mut counter = RateLimitedCounter::default();
        let logged = [0, 1, 9, 10, 11, 30].map(|s| counter.record(Duration::from_secs(s)));
        assert_eq!((logged, counter.count()), ([Some(1), None, None, Some(4), None, Some(6)], 6));
    }
}
