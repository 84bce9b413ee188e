//! Timer coalescing: routine timers fire on a grid that all processes of a cluster share.
//!
//! At rest, nearly all CPU time goes into waking threads. On the grid, one wake-up serves a
//! process's heartbeat, probes, subscriptions and pings, and most of its peers' too. The grid
//! follows the wall clock, so hosts need no messages to agree on it. If their clocks differ, only
//! that saving is lost. Election timeouts, backoffs and the clocks of leases are never moved.

use std::time::Duration;

/// Moments at a fixed interval.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Grid {
    interval_us: u64,
    /// The wall clock's time at the process's time zero.
    origin_us: u64,
}

impl Grid {
    pub(crate) fn new(interval: Duration, origin: Duration) -> Grid {
        Grid { interval_us: (interval.as_micros() as u64).max(1), origin_us: origin.as_micros() as u64 }
    }

    /// The moment that is nearest to `now + delay`, after at least half of the delay. A timer that
    /// repeats at a multiple of the interval thus keeps its rate.
    #[cold]
    pub(crate) fn nearest(self, now: Duration, delay: Duration) -> Duration {
        self.next(now + delay - delay.min(Duration::from_micros(self.interval_us)) / 2)
    }

    /// The finest grid of some of these moments whose interval is longer than `interval`.
    pub(crate) fn coarser_than(self, interval: Duration) -> Grid {
        Grid { interval_us: (interval.as_micros() as u64 + 1).next_multiple_of(self.interval_us), ..self }
    }

    /// The first moment after `time`.
    pub(crate) fn next(self, time: Duration) -> Duration {
        let wall_us = time.as_micros() as u64 + self.origin_us;
        Duration::from_micros((wall_us + 1).next_multiple_of(self.interval_us) - self.origin_us)
    }
}

#[test]
fn late_timers_of_different_processes_meet_and_keep_their_rate() {
    let ms = Duration::from_millis;
    for origin in [1_000, 1_013, 1_049] {
        let grid = Grid::new(ms(50), ms(origin));
        let first = grid.nearest(ms(7), ms(100));
        let later = (0..20).fold(first, |due, late| grid.nearest(due + ms(late), ms(100)));
        assert_eq!(((ms(origin) + first).as_millis() % 50, later - first), (0, ms(2_000)));
        assert_eq!(grid.nearest(first, ms(20)), first + ms(50), "a short timer doesn't fire at once");
    }
}
