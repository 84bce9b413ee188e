//! Exponential backoff between the restarts of a process, and detection of crash loops.

use std::time::Duration;

/// The delay before the first restart, in milliseconds. It doubles with each consecutive death.
const BACKOFF_MIN_MS: u64 = 100;
/// Maximum delay before a restart, in milliseconds.
const BACKOFF_MAX_MS: u64 = 5_000;
/// A process that has run for this many milliseconds counts as healthy, and its backoff is reset.
const HEALTHY_UPTIME_MS: u64 = 10_000;
/// The number of consecutive deaths that counts as a crash loop.
const CRASH_LOOP_DEATHS: u32 = 3;

/// The restart backoff of one process: it counts consecutive deaths.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Backoff {
    deaths: u32,
}

/// The decision after a process has died: when to restart it, and whether to report a crash loop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Restart {
    /// Milliseconds until the process is started again.
    pub in_ms: u64,
    /// The number of consecutive deaths, including this one.
    pub deaths: u32,
    /// Whether to report a crash loop, with the end of the process's log. This is true at the 3rd,
    /// 6th, 12th and 24th consecutive death, and so on.
    pub crash_loop: bool,
}

impl Backoff {
    /// Records that the process died by itself after running for `uptime_ms`. Don't call this for a
    /// process that was killed deliberately.
    pub(crate) fn on_death(&mut self, uptime_ms: u64) -> Restart {
        if uptime_ms >= HEALTHY_UPTIME_MS {
            self.deaths = 0;
        }
        self.deaths = self.deaths.saturating_add(1);
        let (min, max) = (Duration::from_millis(BACKOFF_MIN_MS), Duration::from_millis(BACKOFF_MAX_MS));
        Restart {
            in_ms: synod_protocol::Backoff::new(min, max).delay(self.deaths - 1).as_millis() as u64,
            deaths: self.deaths,
            crash_loop: self.deaths.is_multiple_of(CRASH_LOOP_DEATHS)
                && (self.deaths / CRASH_LOOP_DEATHS).is_power_of_two(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_delay_doubles_with_each_death_and_resets_after_a_healthy_uptime() {
        let mut backoff = Backoff::default();
        let waits: Vec<_> = (0..9).map(|_| backoff.on_death(50)).collect();
        let in_ms: Vec<_> = waits.iter().map(|restart| restart.in_ms).collect();
        assert_eq!(in_ms, [100, 200, 400, 800, 1_600, 3_200, 5_000, 5_000, 5_000]);
        let named = waits.iter().filter(|restart| restart.crash_loop).map(|restart| restart.deaths);
        assert_eq!(named.collect::<Vec<_>>(), [3, 6]);
        assert_eq!(backoff.on_death(HEALTHY_UPTIME_MS), Restart { in_ms: 100, deaths: 1, crash_loop: false });
        for _ in 0..100 {
            assert!(backoff.on_death(HEALTHY_UPTIME_MS - 1).in_ms <= BACKOFF_MAX_MS);
        }
    }
}
