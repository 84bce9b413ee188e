//! Measures the work of reading the history, so that a learner can charge it to the tenant that has
//! caused it, and can end a long step (A8: no user can take all resources).
//!
//! A role has no clock, so work is expressed as bytes read. A megabyte stands for one or two
//! milliseconds.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

/// The total work so far. It is atomic because readers have only a shared reference.
#[derive(Debug, Default)]
pub(super) struct WorkMeter(AtomicU64);

impl WorkMeter {
    pub(super) fn add(&self, bytes: u64) {
        self.0.fetch_add(bytes, Relaxed);
    }

    pub(super) fn total_bytes(&self) -> u64 {
        self.0.load(Relaxed)
    }
}

impl Clone for WorkMeter {
    fn clone(&self) -> WorkMeter {
        WorkMeter(self.total_bytes().into())
    }
}
