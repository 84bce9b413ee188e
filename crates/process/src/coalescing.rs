//! Timer coalescing: routine timers fire on a grid of instants that all processes of a cluster
//! share.
//!
//! In an idle cluster, nearly all CPU time goes into waking threads. On the grid, a process wakes
//! once to send all of its routine messages, such as heartbeats and pings. Most routine messages
//! from its peers arrive during the same wake-up.
//!
//! The grid follows the wall clock, so hosts need no messages to agree on it. If their clocks
//! differ, the only cost is that each host is woken separately by its peers' messages. Election
//! timeouts, backoffs and lease timers are never moved to the grid.

use std::time::Duration;

/// A series of instants at a fixed interval, aligned to the wall clock.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Grid {
    interval_us: u64,
    /// The wall-clock time at which the process's own clock read zero.
    origin_us: u64,
}

impl Grid {
    pub(crate) fn new(interval: Duration, origin: Duration) -> Grid {
        Grid { interval_us: (interval.as_micros() as u64).max(1), origin_us: origin.as_micros() as u64 }
    }

    /// When to fire a timer that is set for `delay` from `now`. This is the grid instant nearest to
    /// `now + delay`, but the timer always waits at least half of `delay`.
    ///
    /// Rounding to the nearest instant keeps a periodic timer from drifting. For example, a 100 ms
    /// timer on a 50 ms grid keeps its rate even if it is always restarted a few milliseconds late.
    #[cold]
    pub(crate) fn nearest(self, now: Duration, delay: Duration) -> Duration {
        self.next(now + delay - delay.min(Duration::from_micros(self.interval_us)) / 2)
    }

    /// A grid that uses only every n-th instant of this grid, with the smallest n that makes its
    /// interval longer than `interval`. For example, a 50 ms grid and an `interval` of 120 ms give
    /// a 150 ms grid.
    pub(crate) fn coarser_than(self, interval: Duration) -> Grid {
        Grid { interval_us: (interval.as_micros() as u64 + 1).next_multiple_of(self.interval_us), ..self }
    }

    /// The first grid instant after `time`.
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
