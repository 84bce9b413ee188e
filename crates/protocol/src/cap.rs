//! Constants that cut work into parts, or bound it. Tests draw them small.
//!
//! What happens at the edge of a part of 10,000 keys is seldom tried. So each such constant names
//! a few small values beside its real one, and a seed picks among them. All processes of a cluster
//! must have the same seed (S7). Absent on purpose: a setting. No released daemon draws any cap.

use std::cell::Cell;
use std::ops::RangeInclusive;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::random::Random;

/// The variable with which tests give a seed to the debug builds of programs.
pub const VARIABLE: &str = "SYNOD_SMALL_CAPS";

/// Whether anybody in this process has ever drawn caps.
static IS_DRAWN: AtomicBool = AtomicBool::new(false);
static OF_PROCESS: OnceLock<Small> = OnceLock::new();
thread_local! {
    static OF_THREAD: Cell<Option<Small>> = const { Cell::new(None) };
}

/// A constant that tests draw small.
#[derive(Debug)]
pub struct Cap<T> {
    usual: T,
    small: RangeInclusive<u64>,
    is_rule: bool,
}

/// A choice of small caps.
#[derive(Clone, Copy, Debug)]
pub struct Small {
    /// Picks the value of each cap.
    pub seed: u64,
    /// Whether the caps that refuse calls are small too.
    pub with_rules: bool,
}

/// The caps of this thread are small until this is dropped.
#[derive(Debug)]
#[must_use]
pub struct Drawn(Option<Small>);

impl<T: Copy + TryFrom<u64> + TryInto<u64>> Cap<T> {
    /// The size of a part, a cache or a queue. Calls come to the same, whatever it is.
    pub const fn part(usual: T, small: RangeInclusive<u64>) -> Cap<T> {
        Cap { usual, small, is_rule: false }
    }

    /// A limit beyond which calls are refused.
    pub const fn rule(usual: T, small: RangeInclusive<u64>) -> Cap<T> {
        Cap { usual, small, is_rule: true }
    }

    /// Its value. This tests a flag: read it before a loop over puts or gets.
    #[inline]
    pub fn get(&self) -> T {
        if IS_DRAWN.load(Ordering::Relaxed) { self.drawn().unwrap_or(self.usual) } else { self.usual }
    }

    #[cold]
    fn drawn(&self) -> Option<T> {
        let seed = Small::here().filter(|small| small.with_rules || !self.is_rule)?.seed;
        let (least, most, usual): (_, _, u64) =
            (*self.small.start(), *self.small.end(), self.usual.try_into().ok()?);
        let mut random = Random::new(Random::new(seed).bits() ^ usual ^ most.rotate_left(32));
        T::try_from(least + random.below(most - least + 1)).ok()
    }
}

impl Small {
    /// The choice that holds for this thread, if any does.
    pub fn here() -> Option<Small> {
        OF_THREAD.get().or(OF_PROCESS.get().copied())
    }

    /// Makes the caps of this thread small.
    pub fn in_thread(self) -> Drawn {
        IS_DRAWN.store(true, Ordering::Relaxed);
        Drawn(OF_THREAD.replace(Some(self)))
    }

    /// Makes all caps small for good. Call it before the first thread starts.
    pub fn in_process(self) {
        OF_PROCESS.get_or_init(|| self);
        IS_DRAWN.store(true, Ordering::Relaxed);
    }
}

impl Drop for Drawn {
    fn drop(&mut self) {
        OF_THREAD.set(self.0);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn caps_take_each_small_value_but_only_where_they_are_drawn() {
        let both = || (Cap::part(100, 1..=3).get(), Cap::rule(200, 4..=4).get());
        let seen = BTreeSet::from_iter((0..60).map(|seed| {
            let _drawn = Small { seed, with_rules: seed % 2 == 0 }.in_thread();
            assert_eq!(std::thread::spawn(both).join().unwrap(), (100, 200));
            both()
        }));
        assert_eq!(seen, [(1, 4), (1, 200), (2, 4), (2, 200), (3, 4), (3, 200)].into());
        assert_eq!(both(), (100, 200));
    }
}
