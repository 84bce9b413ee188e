//! Chance from a seed: the same seed gives the same numbers, so that a run can be replayed.

use std::time::Duration;

/// SplitMix64 (Steele et al., 2014).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Random(u64);

impl Random {
    /// The numbers of this seed.
    #[inline]
    pub fn new(seed: u64) -> Random {
        Random(seed)
    }

    /// 64 random bits.
    #[inline]
    pub fn bits(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    /// A number below `bound`; 0 for a bound of 0.
    #[inline]
    pub fn below(&mut self, bound: u64) -> u64 {
        self.bits() % bound.max(1)
    }

    /// A duration from `least` to `most`.
    #[inline]
    pub fn between(&mut self, least: Duration, most: Duration) -> Duration {
        least + Duration::from_micros(self.below(most.saturating_sub(least).as_micros() as u64 + 1))
    }

    /// `delay`, between three quarters and five quarters of it.
    #[inline]
    pub fn around(&mut self, delay: Duration) -> Duration {
        self.between(delay * 3 / 4, delay * 5 / 4)
    }

    /// The pause before another attempt, after so many earlier ones have failed: it doubles from
    /// `least` to `most`, and is drawn [around](Random::around) that.
    #[inline]
    pub fn backoff(&mut self, least: Duration, most: Duration, fails: u32) -> Duration {
        self.around(least.saturating_mul(1 << fails.min(16)).min(most))
    }
}
