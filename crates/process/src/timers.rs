//! A role's timers: one deadline for each.
//!
//! Roles often reset the same timer tens of thousands of times a second. A reset costs only one map
//! write, because the wake-up is lazy: the process wakes at the old deadline once, finds nothing
//! due, and sleeps again.

use std::collections::BTreeMap;
use std::time::Duration;

use synod_protocol::role::{Delay, TimerCommand};

/// The timers of one role.
#[derive(Debug)]
pub struct Timers<T> {
    deadlines: BTreeMap<T, Duration>,
    /// No deadline is earlier than this; it may itself be earlier than all of them.
    wake_at: Duration,
}

impl<T> Default for Timers<T> {
    fn default() -> Self {
        Timers { deadlines: BTreeMap::new(), wake_at: Duration::MAX }
    }
}

impl<T: Copy + Ord> Timers<T> {
    /// Carries out one command. `deadline` computes when a delay ends.
    pub fn apply(&mut self, command: TimerCommand<T>, deadline: impl FnOnce(Delay) -> Duration) {
        match command {
            TimerCommand::Set(timer, delay) => {
                let deadline = deadline(delay);
                self.deadlines.insert(timer, deadline);
                self.wake_at = self.wake_at.min(deadline);
            }
            TimerCommand::Cancel(timer) => drop(self.deadlines.remove(&timer)),
        }
    }

    /// Moves all deadlines later by `delay`.
    pub(crate) fn postpone(&mut self, delay: Duration) {
        self.deadlines.values_mut().for_each(|deadline| *deadline += delay);
    }

    /// The timers that are set, each with its deadline.
    pub fn all(&self) -> impl Iterator<Item = (Duration, T)> {
        self.deadlines.iter().map(|(timer, deadline)| (*deadline, *timer))
    }

    /// When to ask for due timers next.
    #[inline]
    pub(crate) fn wake_at(&self) -> Duration {
        self.wake_at
    }

    /// Removes and returns the timers due at `now`, in the order of their deadlines.
    pub(crate) fn due(&mut self, now: Duration) -> Vec<(Duration, T)> {
        if now < self.wake_at {
            return Vec::new();
        }
        let mut due: Vec<_> = self.all().filter(|(deadline, _)| *deadline <= now).collect();
        due.sort_unstable();
        due.iter().for_each(|(_, timer)| _ = self.deadlines.remove(timer));
        self.wake_at = self.deadlines.values().min().copied().unwrap_or(Duration::MAX);
        due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timers_fire_once_in_order_and_can_be_set_again_or_cancelled() {
        let (mut timers, ms) = (Timers::default(), Duration::from_millis);
        let set = [('a', 30), ('b', 10), ('c', 20), ('d', 20), ('b', 25)];
        let set = set.map(|(timer, ms)| TimerCommand::Set(timer, Delay::exactly(ms)));
        for command in set.into_iter().chain([TimerCommand::Cancel('d')]) {
            timers.apply(command, |delay| ms(delay.least_ms));
        }
        assert_eq!(timers.wake_at(), ms(10), "the process wakes at the old deadline");
        assert_eq!(timers.due(ms(10)), [], "and nothing is due");
        assert_eq!(timers.wake_at(), ms(20));
        assert_eq!(timers.due(ms(29)), [(ms(20), 'c'), (ms(25), 'b')]);
        assert_eq!(timers.due(ms(30)), [(ms(30), 'a')]);
        assert_eq!((timers.due(ms(999)), timers.wake_at()), (vec![], Duration::MAX));
    }
}
