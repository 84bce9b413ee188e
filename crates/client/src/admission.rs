//! How many writes the handles may pass to the driver. A handle refuses further writes itself.
//!
//! If the driver took in every write only to refuse it, it would have no time for replies, and its
//! queue would have no bound.

use std::sync::atomic::{AtomicU64, Ordering};

/// Shared by a client's handles and its driver. Nothing else depends on these numbers, so their
/// order among other memory doesn't matter.
#[derive(Debug)]
pub(crate) struct Admission {
    /// Writes passed on so far.
    passed: AtomicU64,
    /// `passed` may rise to this number. The driver raises it.
    allowed: AtomicU64,
    /// How often another cluster has taken the place of the one that the driver knew.
    history: AtomicU64,
}

impl Admission {
    /// The driver has room for `room` writes.
    pub(crate) fn new(room: u64) -> Admission {
        Admission { passed: AtomicU64::new(0), allowed: AtomicU64::new(room), history: AtomicU64::new(0) }
    }

    /// Whether one more write may be passed on; counts it if so.
    pub(crate) fn admit(&self) -> bool {
        let allowed = self.allowed.load(Ordering::Relaxed);
        let next = |passed| (passed < allowed).then_some(passed + 1);
        self.passed.fetch_update(Ordering::Relaxed, Ordering::Relaxed, next).is_ok()
    }

    /// A number that changes when revisions are counted anew.
    pub(crate) fn history(&self) -> u64 {
        self.history.load(Ordering::Relaxed)
    }

    pub(crate) fn begin_history(&self) {
        self.history.fetch_add(1, Ordering::Relaxed);
    }

    /// The driver has taken in `taken` writes since it began, and has room for `room` more.
    pub(crate) fn allow(&self, taken: u64, room: u64) {
        self.allowed.store(taken + room, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn handles_pass_on_only_as_many_writes_as_the_driver_has_room_for() {
        let admission = Admission::new(2);
        let admitted = |count: u32| (0..count).filter(|_| admission.admit()).count();
        assert_eq!(admitted(5), 2);
        admission.allow(2, 3);
        assert_eq!(admitted(5), 3);
        // Five were passed on. The driver has taken two of them, and has no room for the other
        // three.
        admission.allow(2, 0);
        assert_eq!(admitted(1), 0);
        admission.allow(5, 1);
        assert_eq!(admitted(5), 1);
    }
}
