//! Limits the memory that counts against the [quotas](super::memory_quota) of all tenants together
//! (rule I14: memory stays within its limits). Each quota may be half of the process's memory, so
//! the quotas alone wouldn't bound it.
//!
//! One tenant can reach the limit alone. So there is a *reserve* beyond the limit, of half its
//! size, for the tenants that use at most a quarter of the limit.
//!
//! A count of bytes can't allow for the allocator's waste, or for a store in the same process. So
//! when the tenants use a quarter of the process's memory, that memory is measured too. As it
//! fills, large requests are refused first, and new watches later. The measurement never refuses a
//! small request, such as a lease renewal.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicIsize, AtomicU64, AtomicUsize};

use synod_console::memory::MemoryGauge;

/// The unit in which a tenant's memory is added to the total. It is so large that small requests
/// rarely change the total, which all threads share.
const STEP_BYTES: usize = 256 << 10;
/// A tenant may use this much of its quota even if no reserve is left. That is enough for a request
/// with a large value.
const ASSURED_BYTES: usize = 8 << 20;
/// Like `ASSURED_BYTES`, for the overhead of a tenant's RPCs.
const ASSURED_OVERHEAD_BYTES: usize = 512 << 10;
/// A tenant may use this much for large requests even if the measured memory is nearly full. That
/// is enough for a gRPC request of etcd's default maximum size.
const SCARCE_BYTES: usize = 2 << 20;
/// A watch takes about this many times the memory that it is charged.
const WATCH_FACTOR: usize = 3;

#[derive(Debug)]
pub(super) struct QuotaTotal {
    max_steps: usize,
    /// It can be negative for a moment, because threads may report their changes out of order.
    steps: AtomicIsize,
    /// The memory is measured only above this number of steps. Below it, refusing requests would
    /// free too little.
    unmeasured_steps: isize,
    gauge: MemoryGauge,
    limit_bytes: u64,
    /// The latest measurement. It is repeated whenever the total or the watches grow by a step.
    used_bytes: AtomicU64,
    /// The sum of all tenants' large reservations.
    pub(super) large_bytes: AtomicUsize,
    /// The sum of all tenants' watches. It is exact, whereas `steps` omits each tenant with less
    /// than a step, and hundreds of those can fill the memory.
    watch_bytes: AtomicUsize,
    /// The highest value that `watch_bytes` has had.
    peak_watch_bytes: AtomicUsize,
}

impl QuotaTotal {
    pub(super) fn new(gauge: MemoryGauge, quota_bytes: usize) -> QuotaTotal {
        let limit_bytes = gauge.usage().limit_bytes;
        let memory_bytes = usize::try_from(limit_bytes).unwrap_or(usize::MAX);
        QuotaTotal {
            max_steps: (memory_bytes / 2).max(quota_bytes) / STEP_BYTES,
            steps: 0.into(),
            unmeasured_steps: (memory_bytes / 4 / STEP_BYTES).cast_signed(),
            gauge,
            limit_bytes,
            used_bytes: 0.into(),
            large_bytes: 0.into(),
            watch_bytes: 0.into(),
            peak_watch_bytes: 0.into(),
        }
    }

    /// Records a change of one tenant's memory. Returns false if it has grown beyond the limit.
    #[inline]
    pub(super) fn record(&self, before: usize, after: usize) -> bool {
        self.add(before, after).is_none_or(|steps| self.fits(steps, after))
    }

    /// Like `record`, for the overhead of a tenant's RPCs. It may use only half of the reserve,
    /// because the RPCs also need memory for their responses.
    #[inline]
    pub(super) fn record_overhead(&self, before: usize, after: usize) -> bool {
        let fits = |steps| steps <= self.max_steps_for(after, self.max_steps / 4);
        self.add(before, after).is_none_or(fits) || after <= ASSURED_OVERHEAD_BYTES
    }

    /// Whether a tenant whose large requests have `own_bytes` may add `more_bytes`. A fifth of the
    /// memory must be free, because such requests leave much waste in the allocator.
    pub(super) fn admits_upload(&self, own_bytes: usize, more_bytes: usize) -> bool {
        // A JSON or compressed request is charged several times its size, but must work alone.
        own_bytes.saturating_add(more_bytes) <= SCARCE_BYTES
            || self.large_bytes.load(Relaxed).saturating_add(more_bytes) <= ASSURED_BYTES
            || !self.is_large()
            || self.has_free(self.limit_bytes / 5)
    }

    /// Whether a tenant may grow to `tenant_bytes` for a watch. Watches last, so they stop short of
    /// each limit. Otherwise, their tenants could send no further request.
    pub(super) fn admits_watch(&self, tenant_bytes: usize) -> bool {
        let steps = self.steps.load(Relaxed) + (self.max_steps / 32).cast_signed();
        self.fits(steps, tenant_bytes.saturating_add(tenant_bytes / 8))
    }

    /// Whether the measured memory has room for a new watch.
    pub(super) fn has_memory_for_watch(&self, bytes: usize) -> bool {
        // The memory of ended watches is measured as used until the allocator is trimmed, and under
        // an rlimit even then. Without this exception, reconnecting clients would lose watches.
        let watch_bytes = self.watch_bytes.load(Relaxed).saturating_add(bytes);
        let replaces_ended_watch = watch_bytes <= self.peak_watch_bytes.load(Relaxed);

        let is_measured = self.is_large() || self.has_many_watches();
        replaces_ended_watch || !is_measured || self.has_free(self.limit_bytes / 16)
    }

    pub(super) fn add_watch(&self, bytes: usize) {
        let before = self.watch_bytes.fetch_add(bytes, Relaxed);
        self.peak_watch_bytes.fetch_max(before + bytes, Relaxed);
        if before / STEP_BYTES != (before + bytes) / STEP_BYTES && self.has_many_watches() {
            self.measure();
        }
    }

    pub(super) fn remove_watch(&self, bytes: usize) {
        self.watch_bytes.fetch_sub(bytes, Relaxed);
    }

    /// Whether the tenants are charged more than a quarter of the process's memory.
    fn is_large(&self) -> bool {
        self.steps.load(Relaxed) > self.unmeasured_steps
    }

    /// Whether watches really take more than a quarter of the process's memory.
    fn has_many_watches(&self) -> bool {
        self.watch_bytes.load(Relaxed).saturating_mul(WATCH_FACTOR) as u64 > self.limit_bytes / 4
    }

    /// Adds the change to the total. Returns the new total if it has grown.
    #[inline]
    fn add(&self, before: usize, after: usize) -> Option<isize> {
        let change = (after / STEP_BYTES).cast_signed() - (before / STEP_BYTES).cast_signed();
        if change == 0 {
            return None;
        }

        let steps = self.steps.fetch_add(change, Relaxed) + change;
        if change > 0 && steps > self.unmeasured_steps {
            self.measure();
        }
        (change > 0).then_some(steps)
    }

    fn fits(&self, steps: isize, tenant_bytes: usize) -> bool {
        steps <= self.max_steps_for(tenant_bytes, self.max_steps / 2) || tenant_bytes <= ASSURED_BYTES
    }

    fn max_steps_for(&self, tenant_bytes: usize, reserve_steps: usize) -> isize {
        let is_modest = tenant_bytes / STEP_BYTES <= self.max_steps / 4;
        (self.max_steps + if is_modest { reserve_steps } else { 0 }).cast_signed()
    }

    /// Whether the process has this much free memory. A refusal never rests on an old measurement.
    fn has_free(&self, bytes: u64) -> bool {
        let max_bytes = self.limit_bytes - bytes;
        self.used_bytes.load(Relaxed) <= max_bytes || self.measure() <= max_bytes
    }

    #[cold]
    fn measure(&self) -> u64 {
        let used_bytes = self.gauge.usage().used_bytes;
        self.used_bytes.store(used_bytes, Relaxed);
        used_bytes
    }
}
