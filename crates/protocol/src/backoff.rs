//! Capped exponential backoff, with optional jitter.
//!
//! A [`Backoff`] is only the policy. The caller counts the failures and supplies the random number
//! generator, so that a simulated run stays reproducible.

use std::time::Duration;

use crate::random::Random;

/// The delay doubles at most this many times, so that the factor can't overflow.
const MAX_DOUBLINGS: u32 = 16;

/// A delay that starts at a minimum, and doubles with each failure up to a maximum.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Backoff {
    min: Duration,
    max: Duration,
}

impl Backoff {
    /// Creates a backoff from `min` to `max`. If `min` exceeds `max`, every delay is `max`.
    #[inline]
    pub const fn new(min: Duration, max: Duration) -> Backoff {
        Backoff { min, max }
    }

    /// The delay after `failures` consecutive failures: `min` doubled once per failure (at most 16
    /// times), and capped at `max`.
    #[inline]
    pub fn delay(self, failures: u32) -> Duration {
        self.min.saturating_mul(1 << failures.min(MAX_DOUBLINGS)).min(self.max)
    }

    /// [`Backoff::delay`] with [jitter](Random::jitter), so it may exceed `max` by a quarter. Draws
    /// exactly one random number.
    #[inline]
    pub fn jittered(self, failures: u32, random: &mut Random) -> Duration {
        random.jitter(self.delay(failures))
    }

    /// The delay that follows `previous`, for callers that store the last delay instead of a count.
    #[inline]
    pub fn double(self, previous: Duration) -> Duration {
        previous.saturating_mul(2).min(self.max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BACKOFF: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_millis(500));

    #[test]
    fn delays_double_up_to_the_maximum() {
        let delays = [0, 1, 2, 4, 5, 16, u32::MAX].map(|failures| BACKOFF.delay(failures).as_millis());
        assert_eq!(delays, [20, 40, 80, 320, 500, 500, 500]);
        for failures in 0..8 {
            assert_eq!(BACKOFF.double(BACKOFF.delay(failures)), BACKOFF.delay(failures + 1));
        }
    }

    #[test]
    fn jitter_stays_within_a_quarter_and_draws_one_number() {
        let (mut random, mut twin) = (Random::new(7), Random::new(7));
        for failures in 0..100 {
            let (delay, jittered) = (BACKOFF.delay(failures), BACKOFF.jittered(failures, &mut random));
            assert!((delay * 3 / 4..=delay * 5 / 4).contains(&jittered));
            twin.bits();
            assert_eq!(random, twin);
        }
    }
}
