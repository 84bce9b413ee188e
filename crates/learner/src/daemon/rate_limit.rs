//! Limits the rate at which checkpoints are written, because they share the disk and the processors
//! with the processes that serve clients.
//!
//! The writing thread sleeps after each piece of a checkpoint, in proportion to the piece's size.
//! The time that the write itself took isn't deducted, because no clock is read.
//!
//! The event loop raises the rate if many new slots arrive during a checkpoint. So the checkpoint
//! completes before the acceptors have to keep a long log.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// The longest single sleep. A new rate takes effect when the current sleep ends.
const MAX_SLEEP: Duration = Duration::from_millis(20);

/// The allowed rate in bytes per second. The event loop sets it, and the writing thread reads it.
#[derive(Clone, Debug)]
pub(crate) struct RateLimiter(Arc<AtomicU64>);

impl RateLimiter {
    /// Creates a limiter with this initial rate.
    pub(crate) fn new(bytes_per_s: u64) -> RateLimiter {
        RateLimiter(Arc::new(AtomicU64::new(bytes_per_s)))
    }

    /// Changes the rate.
    pub(crate) fn set(&self, bytes_per_s: u64) {
        self.0.store(bytes_per_s, Ordering::Relaxed);
    }

    /// Sleeps for as long as writing `bytes` should take at the allowed rate.
    pub(crate) fn on_written(&self, bytes: u64) {
        let mut left = bytes as f64;
        while left > 0.0 {
            let (sleep, after) = next_sleep(left, self.0.load(Ordering::Relaxed));
            std::thread::sleep(sleep);
            left = after;
        }
    }
}

/// Returns how long to sleep for `bytes`, but at most [`MAX_SLEEP`]. Also returns the remaining
/// bytes, which need another sleep.
fn next_sleep(bytes: f64, bytes_per_s: u64) -> (Duration, f64) {
    let rate = bytes_per_s.max(1) as f64;
    if bytes <= rate * MAX_SLEEP.as_secs_f64() {
        (Duration::from_secs_f64(bytes / rate), 0.0)
    } else {
        (MAX_SLEEP, bytes - rate * MAX_SLEEP.as_secs_f64())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_sleep_is_split_into_short_ones() {
        assert_eq!(next_sleep(10_000.0, 1_000_000), (Duration::from_millis(10), 0.0));
        assert_eq!(next_sleep(50_000.0, 1_000_000), (MAX_SLEEP, 30_000.0));
        assert_eq!(next_sleep(1.0, 0), (MAX_SLEEP, 0.98), "a rate of 0 counts as 1");
    }

    #[test]
    fn a_higher_rate_takes_effect_at_once() {
        let rate = RateLimiter::new(1);
        let writes = rate.clone();
        // At the first rate it would take days.
        let writer = std::thread::spawn(move || writes.on_written(1_000_000));
        rate.set(u64::MAX);
        writer.join().unwrap();
    }
}
