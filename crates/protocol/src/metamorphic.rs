//! Metamorphic constants, as in CockroachDB: chunk sizes and limits that tests randomly shrink.
//!
//! Tests would rarely fill a chunk of 10,000 keys, so they would miss bugs at its boundary. A
//! constant like that chunk size is therefore declared as a [`Cap`], which has a range of small
//! values in addition to its production value. A seed picks one of the small values. All processes
//! of a cluster must use the same seed, or the learners' states could diverge.
//!
//! Users deliberately have no setting that shrinks the caps. Release builds of the daemons always
//! use the production values.

use std::cell::Cell;
use std::ops::RangeInclusive;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::random::Random;

/// The environment variable with which tests pass a seed to debug builds of the programs.
pub const SEED_VARIABLE: &str = "SYNOD_SMALL_CAPS";

/// Whether any thread of this process has ever enabled small caps.
static IS_ENABLED: AtomicBool = AtomicBool::new(false);
static PROCESS_CAPS: OnceLock<SmallCaps> = OnceLock::new();
thread_local! {
    static THREAD_CAPS: Cell<Option<SmallCaps>> = const { Cell::new(None) };
}

/// A constant that tests may shrink.
#[derive(Debug)]
pub struct Cap<T> {
    production: T,
    small: RangeInclusive<u64>,
    is_limit: bool,
}

/// A test configuration that shrinks the caps.
#[derive(Clone, Copy, Debug)]
pub struct SmallCaps {
    /// The seed that determines the small value of each cap.
    pub seed: u64,
    /// Whether limits ([`Cap::limit`]) shrink too, and not only sizes.
    pub with_rules: bool,
}

/// A guard that keeps the caps of this thread small. Dropping the guard restores the previous
/// configuration.
#[derive(Debug)]
#[must_use]
pub struct SmallCapsGuard(Option<SmallCaps>);

impl<T: Copy + TryFrom<u64> + TryInto<u64>> Cap<T> {
    /// The size of a chunk, a cache or a queue. A size doesn't affect the data that clients read or
    /// write, but some sizes affect the state hash.
    pub const fn size(production: T, small: RangeInclusive<u64>) -> Cap<T> {
        Cap { production, small, is_limit: false }
    }

    /// A limit beyond which requests are refused.
    pub const fn limit(production: T, small: RangeInclusive<u64>) -> Cap<T> {
        Cap { production, small, is_limit: true }
    }

    /// The current value. Each call loads an atomic flag, so call this before a hot loop, and not
    /// inside it.
    #[inline]
    pub fn get(&self) -> T {
        if IS_ENABLED.load(Ordering::Relaxed) {
            self.small_value().unwrap_or(self.production)
        } else {
            self.production
        }
    }

    #[cold]
    fn small_value(&self) -> Option<T> {
        let seed = SmallCaps::current().filter(|small| small.with_rules || !self.is_limit)?.seed;
        let (min, max, production): (_, _, u64) =
            (*self.small.start(), *self.small.end(), self.production.try_into().ok()?);
        let mut random = Random::new(Random::new(seed).bits() ^ production ^ max.rotate_left(32));
        T::try_from(min + random.below(max - min + 1)).ok()
    }
}

impl SmallCaps {
    /// The configuration that is in effect on this thread, if any.
    pub fn current() -> Option<SmallCaps> {
        THREAD_CAPS.get().or(PROCESS_CAPS.get().copied())
    }

    /// Makes the caps of this thread small.
    pub fn in_thread(self) -> SmallCapsGuard {
        IS_ENABLED.store(true, Ordering::Relaxed);
        SmallCapsGuard(THREAD_CAPS.replace(Some(self)))
    }

    /// Makes the caps of all threads small, permanently. Call this before any other thread starts.
    pub fn in_process(self) {
        PROCESS_CAPS.get_or_init(|| self);
        IS_ENABLED.store(true, Ordering::Relaxed);
    }
}

impl Drop for SmallCapsGuard {
    fn drop(&mut self) {
        THREAD_CAPS.set(self.0);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn caps_take_each_small_value_but_only_where_they_are_enabled() {
        let both = || (Cap::size(100, 1..=3).get(), Cap::limit(200, 4..=4).get());
        let seen = BTreeSet::from_iter((0..60).map(|seed| {
            let _guard = SmallCaps { seed, with_rules: seed % 2 == 0 }.in_thread();
            assert_eq!(std::thread::spawn(both).join().unwrap(), (100, 200));
            both()
        }));
        assert_eq!(seen, [(1, 4), (1, 200), (2, 4), (2, 200), (3, 4), (3, 200)].into());
        assert_eq!(both(), (100, 200));
    }
}
