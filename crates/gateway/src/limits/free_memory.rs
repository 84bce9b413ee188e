//! Measures how much of the process's memory is free, for the [total](super::quota_total) of all
//! quotas (rule I14: memory stays within its limits).
//!
//! A measurement costs a few system calls, so the latest one is kept. It is enough to admit a
//! request, but a refusal never rests on an old measurement.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;

use synod_console::memory::MemoryGauge;

/// The greatest age of the measurement that [`FreeMemory::recent_bytes`] returns.
const RECENT_MS: u64 = 10;

#[derive(Debug)]
pub(super) struct FreeMemory {
    gauge: MemoryGauge,
    pub(super) limit_bytes: u64,
    /// The latest measurement.
    free_bytes: AtomicU64,
    created_at: Instant,
    /// When `recent_bytes` last measured, in milliseconds since `created_at`.
    measured_ms: AtomicU64,
    /// Memory that a test pretends to use.
    #[cfg(test)]
    pub(super) ballast_bytes: AtomicU64,
}

impl FreeMemory {
    pub(super) fn new(gauge: MemoryGauge) -> FreeMemory {
        let limit_bytes = gauge.usage().limit_bytes;
        FreeMemory {
            gauge,
            limit_bytes,
            free_bytes: limit_bytes.into(),
            created_at: Instant::now(),
            measured_ms: 0.into(),
            #[cfg(test)]
            ballast_bytes: 0.into(),
        }
    }

    /// Whether at least `1 / divisor` of the limit is free.
    pub(super) fn has_fraction(&self, divisor: u64) -> bool {
        self.has_bytes(self.limit_bytes / divisor)
    }

    pub(super) fn has_bytes(&self, bytes: u64) -> bool {
        self.free_bytes.load(Relaxed) >= bytes || self.measure() >= bytes
    }

    /// Like `has_bytes`, but memory that the allocator has returned to the kernel is free, even if
    /// an rlimit still counts it. If too little is free, asks the allocator to return more.
    pub(super) fn has_reusable_bytes(&self, bytes: u64) -> bool {
        let has_enough = self.left_by(self.gauge.resident_bytes()) >= bytes;
        if !has_enough {
            self.gauge.hasten_release();
        }
        has_enough
    }

    pub(super) fn recent_bytes(&self) -> u64 {
        let now_ms = self.created_at.elapsed().as_millis() as u64;
        if now_ms.saturating_sub(self.measured_ms.load(Relaxed)) < RECENT_MS {
            return self.free_bytes.load(Relaxed);
        }

        self.measured_ms.store(now_ms, Relaxed);
        self.measure()
    }

    /// Measures again, and returns the free bytes.
    #[cold]
    pub(super) fn measure(&self) -> u64 {
        let free_bytes = self.left_by(self.gauge.usage().used_bytes);
        self.free_bytes.store(free_bytes, Relaxed);
        free_bytes
    }

    fn left_by(&self, used_bytes: u64) -> u64 {
        #[cfg(test)]
        let used_bytes = used_bytes + self.ballast_bytes.load(Relaxed);
        self.limit_bytes.saturating_sub(used_bytes)
    }
}
