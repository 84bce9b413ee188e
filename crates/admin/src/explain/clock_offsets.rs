//! Estimates the offsets between the clocks of several processes, so that their trace events can be
//! shown on one timeline. No clock is assumed to be right.
//!
//! A message arrives after it was sent. So each message gives an upper bound on the offset between
//! two clocks, and a message in the other direction gives a lower bound. As in Cristian's
//! algorithm, the estimate is the midpoint. After correction, no message appears to arrive before
//! it was sent, unless clock drift has made the bounds contradict each other.

/// The value for a missing bound. A sum of a few of these doesn't overflow.
const UNKNOWN: i64 = 1 << 58;
/// Timestamps are clamped to about 35 years; later ones can only come from a broken process.
const LATEST_US: u64 = 1 << 50;

/// Pairwise bounds on the offsets of clocks, which are numbered from 0.
#[derive(Clone, Debug)]
pub(super) struct ClockOffsets {
    /// A clock's *correction* is the number of microseconds to add to its timestamps.
    /// `max_offset[a][b]` is an upper bound on `correction[a] - correction[b]`.
    max_offset: Vec<Vec<i64>>,
}

/// A timestamp on one of the clocks.
#[derive(Clone, Copy, Debug)]
pub(super) struct Timestamp {
    pub(super) clock: usize,
    pub(super) us: u64,
}

impl Timestamp {
    /// Converts the timestamp to the common clock, given [`ClockOffsets::corrections`].
    pub(super) fn corrected(self, corrections: &[i64]) -> i64 {
        self.local_us() + corrections[self.clock]
    }

    fn local_us(self) -> i64 {
        self.us.min(LATEST_US) as i64
    }
}

impl ClockOffsets {
    pub(super) fn new(count: usize) -> ClockOffsets {
        let row = |own| (0..count).map(|other| if own == other { 0 } else { UNKNOWN }).collect();
        ClockOffsets { max_offset: (0..count).map(row).collect() }
    }

    /// Records that `earlier` happened before `later`. Because of clock drift, that may contradict
    /// the existing bounds. The existing bounds then win: the offset between the two clocks is
    /// fixed at the nearest value that they allow.
    pub(super) fn order(&mut self, earlier: Timestamp, later: Timestamp) {
        let (a, b) = (earlier.clock, later.clock);
        let max_offset = (later.local_us() - earlier.local_us()).max(-self.max_offset[b][a]);
        if a == b || max_offset >= self.max_offset[a][b] {
            return;
        }

        // Propagate the new bound to every pair of clocks, as in an incremental shortest-path
        // update.
        let (to_a, from_b): (Vec<i64>, Vec<i64>) =
            (self.max_offset.iter().map(|row| row[a]).collect(), self.max_offset[b].clone());
        for (row, to_a) in self.max_offset.iter_mut().zip(to_a) {
            for (bound, from_b) in row.iter_mut().zip(&from_b) {
                *bound = (*bound).min(to_a + max_offset + from_b);
            }
        }
    }

    /// An upper bound on the time from `earlier` to `later`, in microseconds.
    pub(super) fn max_between(&self, earlier: Timestamp, later: Timestamp) -> i64 {
        later.local_us() - earlier.local_us() + self.max_offset[later.clock][earlier.clock]
    }

    /// Microseconds to add to each clock, so that all of them show the same time.
    pub(super) fn corrections(&self) -> Vec<i64> {
        let mut found: Vec<i64> = Vec::new();
        for own in 0..self.max_offset.len() {
            // Choose the corrections one at a time, each in the middle of the range that the
            // earlier choices allow. That always leaves a valid range for the remaining clocks.
            let highest = found.iter().enumerate().map(|(other, at)| at + self.max_offset[own][other]).min();
            let lowest = found.iter().enumerate().map(|(other, at)| at - self.max_offset[other][own]).max();
            let known = |bound: Option<i64>| bound.filter(|bound| bound.abs() < UNKNOWN / 2);
            found.push(match (known(lowest), known(highest)) {
                (Some(lowest), Some(highest)) => lowest + (highest - lowest) / 2,
                (Some(only), None) | (None, Some(only)) => only,
                (None, None) => 0,
            });
        }
        found
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(clock: usize, us: u64) -> Timestamp {
        Timestamp { clock, us }
    }

    #[test]
    fn the_offset_is_the_midpoint_of_request_and_reply() {
        let mut clocks = ClockOffsets::new(2);
        // Clock 1 shows 1,000 less. A message takes 40, its answer 60.
        clocks.order(at(0, 5_000), at(1, 4_040));
        assert_eq!(clocks.corrections(), [0, 960], "one side alone: as if it took no time");
        clocks.order(at(1, 4_100), at(0, 5_160));
        assert_eq!(clocks.corrections(), [0, 1_010]);
    }

    #[test]
    fn a_third_clock_connects_two_that_never_spoke() {
        let mut clocks = ClockOffsets::new(3);
        for (clock, behind) in [(0, 700), (1, 90)] {
            clocks.order(at(2, 1_000), at(clock, 1_010 - behind));
            clocks.order(at(clock, 1_010 - behind), at(2, 1_020));
        }
        let found = clocks.corrections();
        assert_eq!([found[1] - found[0], found[2] - found[0]], [90 - 700, -700]);
    }

    #[test]
    fn a_contradicting_bound_is_clamped_to_the_earlier_one() {
        let mut clocks = ClockOffsets::new(2);
        clocks.order(at(0, 100), at(1, 100));
        clocks.order(at(1, 200), at(0, 150));
        assert_eq!(clocks.corrections(), [0, 0]);
        clocks.order(at(0, u64::MAX), at(1, 0));
        clocks.order(at(1, u64::MAX), at(0, 0));
        assert_eq!(clocks.corrections(), [0, 0]);
    }
}
