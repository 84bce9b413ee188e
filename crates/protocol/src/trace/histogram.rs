//! A log-linear latency histogram, in the manner of HdrHistogram. Two readings of it can be
//! subtracted to measure an interval.

use serde::{Deserialize, Serialize};

/// Buckets per power of two. A quantile is reported as the upper end of its bucket, so with four
/// buckets the true duration is at most a fifth lower.
const SUB_BUCKETS: u64 = 4;
/// Number of buckets. The last bucket starts at about an hour, and also counts all longer
/// durations.
const BUCKETS: usize = 124;

/// A cumulative histogram of durations. Subtracting two readings from one process gives the
/// histogram of the interval between them, so any number of monitors can compute their own
/// percentiles.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct DurationHistogram {
    buckets: Vec<u64>,
    /// The sum of all durations, in microseconds.
    sum_us: u64,
}

impl DurationHistogram {
    /// Records one duration, in microseconds.
    pub fn record(&mut self, us: u64) {
        let bucket = bucket(us);
        if self.buckets.len() <= bucket {
            self.buckets.resize(bucket + 1, 0);
        }
        self.buckets[bucket] += 1;
        self.sum_us = self.sum_us.saturating_add(us);
    }

    /// The number of recorded durations.
    pub fn count(&self) -> u64 {
        self.buckets().fold(0, |sum, (_, count)| sum.saturating_add(count))
    }

    /// The durations recorded since the reading `earlier`.
    #[must_use]
    pub fn since(&self, earlier: &DurationHistogram) -> DurationHistogram {
        let before = earlier.buckets.iter().copied().chain(std::iter::repeat(0));
        let buckets = self.buckets.iter().zip(before).map(|(count, before)| count.saturating_sub(before));
        DurationHistogram { buckets: buckets.collect(), sum_us: self.sum_us.saturating_sub(earlier.sum_us) }
    }

    /// The given quantile, in microseconds: 0.5 is p50. `None` if the histogram is empty.
    pub fn quantile_us(&self, quantile: f64) -> Option<u64> {
        let rank = ((self.count() as f64 * quantile).ceil() as u64).max(1);
        let mut sum: u64 = 0;
        self.buckets().find_map(|(bucket, count)| {
            sum = sum.saturating_add(count);
            (sum >= rank).then(|| end_us(bucket))
        })
    }

    /// The sum of all durations, in microseconds.
    pub fn sum_us(&self) -> u64 {
        self.sum_us
    }

    /// Prometheus-style buckets: each power of two from 64 microseconds to about half a minute,
    /// with the number of durations that are shorter.
    pub fn cumulative_buckets(&self) -> impl Iterator<Item = (u64, u64)> {
        (6..=25).map(|exponent| {
            let us = 1 << exponent;
            let shorter = self.buckets().filter(|(bucket, _)| end_us(*bucket) < us);
            (us, shorter.fold(0, |sum: u64, (_, count)| sum.saturating_add(count)))
        })
    }

    /// Each bucket with its count. A histogram from the network may have more than `BUCKETS`
    /// buckets, and the surplus is ignored.
    fn buckets(&self) -> impl Iterator<Item = (usize, u64)> {
        self.buckets.iter().copied().enumerate().take(BUCKETS)
    }
}

/// The bucket for this duration: one for each microsecond below 8, then [`SUB_BUCKETS`] for each
/// power of two.
fn bucket(us: u64) -> usize {
    let doublings = us.checked_ilog2().unwrap_or(0).saturating_sub(2);
    let bucket = u64::from(doublings) * SUB_BUCKETS + (us >> doublings);
    (bucket as usize).min(BUCKETS - 1)
}

/// The longest duration that falls into a bucket, in microseconds.
fn end_us(bucket: usize) -> u64 {
    let doublings = (bucket as u64 / SUB_BUCKETS).saturating_sub(1);
    let step = bucket as u64 - doublings * SUB_BUCKETS;
    ((step + 1) << doublings) - 1
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_duration_lies_in_the_bucket_that_ends_next() {
        for us in (0..5_000).chain([1 << 20, (1 << 20) + 1, 3_000_000_000]) {
            let bucket = bucket(us);
            assert!(us <= end_us(bucket), "{us} is longer than bucket {bucket}");
            assert!(bucket == 0 || end_us(bucket - 1) < us, "{us} fits the bucket before {bucket}");
            assert!(end_us(bucket) as f64 <= us as f64 * 1.25, "bucket {bucket} is wide for {us}");
        }
    }

    #[test]
    fn two_snapshots_give_the_interval_between_them() {
        let mut earlier = DurationHistogram::default();
        assert_eq!((earlier.count(), earlier.quantile_us(0.5)), (0, None));
        (0..100).for_each(|_| earlier.record(5));
        let mut later = earlier.clone();
        (0..98).for_each(|_| later.record(1_000));
        (0..2).for_each(|_| later.record(60_000));
        let between = later.since(&earlier);
        assert_eq!(between.count(), 100);
        assert_eq!(between.quantile_us(0.5), Some(1_023));
        assert_eq!(between.quantile_us(0.99), Some(65_535));
        assert_eq!(between.sum_us(), 98 * 1_000 + 2 * 60_000);
        let doublings: Vec<_> =
            between.cumulative_buckets().filter(|(us, _)| [512, 1_024, 65_536].contains(us)).collect();
        assert_eq!(doublings, [(512, 0), (1_024, 98), (65_536, 100)]);
        later.record(u64::MAX);
        assert!(later.quantile_us(1.0) > Some(3_600_000_000));
    }

    #[test]
    fn a_malformed_histogram_causes_no_overflow() {
        let malformed = DurationHistogram { buckets: vec![u64::MAX; 1_000], sum_us: u64::MAX };
        assert_eq!((malformed.count(), malformed.quantile_us(0.1)), (u64::MAX, Some(0)));
    }
}
