//! Limits the memory that counts against the [quotas](super::memory_quota) of all tenants together
//! (rule I14: memory stays within its limits). Each quota may be half of the process's memory, so
//! the quotas alone wouldn't bound it.
//!
//! The requests of all tenants have a common limit. One tenant can reach it alone. So there is a
//! *reserve* beyond the limit, of half its size, for the tenants that use at most a quarter of it.
//!
//! A count of bytes can't allow for the allocator's waste, or for a store in the same process. So
//! the [free memory](super::free_memory) is measured too. As it shrinks, fewer large responses are
//! sent at once. Then large requests and further waiting requests are refused. The measurement
//! never refuses a tenant's first few requests, so lease renewals go on.
//!
//! Watches and long-lived RPCs are [`Lasting`]. Only the measurement limits their sum, because they
//! would otherwise keep the common limit from their tenants' requests for as long as they last.
//! Each needs some free memory as its *headroom*, and one more is admitted if all have theirs.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicIsize, AtomicUsize};
use std::time::Duration;

use synod_console::memory::MemoryGauge;
use tokio::time::{Instant, sleep};

use super::free_memory::FreeMemory;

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
/// A tenant's watches and long-lived RPCs may take this much even if the memory is nearly full.
const ASSURED_WATCH_BYTES: usize = 16 << 10;
const ASSURED_CALL_BYTES: usize = 64 << 10;
/// A watch takes about this many times the memory that it is charged.
const WATCH_FACTOR: usize = 2;

/// A tenant with several large requests, or many thousands of waiting ones, must leave this
/// fraction of the memory free: a fifth. Such requests take more memory while they are served.
const BUSY_MARGIN: u64 = 5;
/// The same for a tenant's first large request.
const MIDDLE_MARGIN: u64 = 8;
/// The same for the waiting requests of modest tenants, and for replacements of ended watches.
const LAST_MARGIN: u64 = 16;

/// How long a watch waits for the memory of ended watches, and how often it checks meanwhile.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);
const RELEASE_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// What keeps its memory until its client ends it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Lasting {
    Watch,
    /// A watch of the same keys as another, with which it shares its polls.
    SharedWatch,
    /// A stream of watches, of lease renewals, or of an election's leaders.
    Stream,
    /// An RPC that waits for a lock or for leadership.
    Waiter,
}

impl Lasting {
    pub(super) fn is_watch(self) -> bool {
        matches!(self, Lasting::Watch | Lasting::SharedWatch)
    }

    /// The memory that it really takes if it is charged `bytes`.
    fn real_bytes(self, bytes: usize) -> usize {
        if self.is_watch() { bytes.saturating_mul(WATCH_FACTOR) } else { bytes }
    }

    /// The memory that must stay free for it. That covers its growth after its admission, and
    /// leaves memory for requests, connections and the store's caches.
    fn headroom_bytes(self) -> usize {
        match self {
            // A poll takes more memory after its first event. A waiter starts its polls only once
            // it is in the queue.
            Lasting::Watch | Lasting::Waiter => 2 << 10,
            // A change of an election makes the learner reply to all of its observers at once.
            Lasting::Stream => 1_280,
            Lasting::SharedWatch => 1 << 10,
        }
    }
}

/// A sum over all tenants, in units of `STEP_BYTES`. It can be negative for a moment, because
/// threads may report their changes out of order.
#[derive(Debug, Default)]
struct Steps(AtomicIsize);

impl Steps {
    /// Records a change of one tenant's bytes. Returns the new sum if it has grown.
    #[inline]
    fn add(&self, before: usize, after: usize) -> Option<isize> {
        let change = (after / STEP_BYTES).cast_signed() - (before / STEP_BYTES).cast_signed();
        if change == 0 {
            return None;
        }

        let steps = self.0.fetch_add(change, Relaxed) + change;
        (change > 0).then_some(steps)
    }

    fn bytes(&self) -> u64 {
        self.0.load(Relaxed).max(0).cast_unsigned() as u64 * STEP_BYTES as u64
    }
}

#[derive(Debug)]
pub(super) struct QuotaTotal {
    /// The limit of `reserved`, and separately that of `overhead`.
    max_steps: usize,
    reserved: Steps,
    overhead: Steps,
    /// Measured whenever the sums or the watches grow by a step.
    free: FreeMemory,
    /// The sum of all tenants' large reservations.
    large_bytes: AtomicUsize,
    /// Like `large_bytes`, but each tenant adds at most `SCARCE_BYTES`.
    scarce_bytes: AtomicUsize,
    /// The headroom of all that is `Lasting`.
    headroom_bytes: AtomicUsize,
    /// The real memory of all that is `Lasting`. It is exact, whereas `Steps` omit each tenant with
    /// less than a step, and hundreds of those can fill the memory.
    lasting_bytes: AtomicUsize,
    /// The highest value of `lasting_bytes` whose memory the allocator may still keep.
    peak_lasting_bytes: AtomicUsize,
}

impl QuotaTotal {
    pub(super) fn new(gauge: MemoryGauge, quota_bytes: usize) -> QuotaTotal {
        let free = FreeMemory::new(gauge);
        let memory_bytes = usize::try_from(free.limit_bytes).unwrap_or(usize::MAX);
        QuotaTotal {
            max_steps: (memory_bytes / 2).max(quota_bytes) / STEP_BYTES,
            reserved: Steps::default(),
            overhead: Steps::default(),
            free,
            large_bytes: 0.into(),
            scarce_bytes: 0.into(),
            headroom_bytes: 0.into(),
            lasting_bytes: 0.into(),
            peak_lasting_bytes: 0.into(),
        }
    }

    /// Records a change of one tenant's memory. Returns false if it has grown beyond the limit.
    #[inline]
    pub(super) fn record(&self, before: usize, after: usize) -> bool {
        let Some(steps) = self.reserved.add(before, after) else { return true };
        if self.is_crowded() {
            self.free.measure();
        }
        self.fits(steps, after)
    }

    /// Like `record`, for the overhead of a tenant's RPCs. Its reserve is only half as large,
    /// because the RPCs also need memory for their responses.
    #[inline]
    pub(super) fn record_overhead(&self, before: usize, after: usize) -> bool {
        let Some(steps) = self.overhead.add(before, after) else { return true };
        after <= ASSURED_OVERHEAD_BYTES
            || (steps <= self.max_steps_for(after, self.max_steps / 4) && self.has_memory_for_calls(after))
    }

    /// Records a change of one tenant's large reservations.
    pub(super) fn record_large(&self, before: usize, after: usize) {
        self.large_bytes.fetch_add(after.wrapping_sub(before), Relaxed);
        self.scarce_bytes.fetch_add(after.min(SCARCE_BYTES).wrapping_sub(before.min(SCARCE_BYTES)), Relaxed);
    }

    /// Whether a tenant whose large requests have `own_bytes` may add `more_bytes`.
    pub(super) fn admits_upload(&self, own_bytes: usize, more_bytes: usize) -> bool {
        let is_assured = |sum: &AtomicUsize| sum.load(Relaxed).saturating_add(more_bytes) <= ASSURED_BYTES;
        // A JSON or compressed request is charged several times its size, but must work alone.
        if is_assured(&self.large_bytes) {
            return true;
        }
        if !self.is_crowded() {
            // If the store fills the memory, uploads need only leave room for their own copies.
            return self.large_bytes.load(Relaxed) as u64 <= self.free.recent_bytes();
        }

        if own_bytes.saturating_add(more_bytes) > SCARCE_BYTES {
            return self.free.has_fraction(BUSY_MARGIN);
        }
        is_assured(&self.scarce_bytes) || self.free.has_fraction(MIDDLE_MARGIN)
    }

    /// Whether too little memory is free for the usual number of large requests.
    pub(super) fn is_scarce(&self) -> bool {
        self.free.recent_bytes() < self.free.limit_bytes / BUSY_MARGIN
    }

    /// Whether the measured memory has room for `bytes` of a new watch or long-lived RPC. Its
    /// tenant has `own_bytes` of that kind already.
    ///
    /// The memory of ended ones looks used until the allocator returns it. One that replaces them
    /// waits for that, because etcd's clients don't retry a refused watch.
    pub(super) async fn finds_memory(&self, kind: Lasting, own_bytes: usize, bytes: usize) -> bool {
        let assured_bytes = if kind.is_watch() { ASSURED_WATCH_BYTES } else { ASSURED_CALL_BYTES };
        if own_bytes.saturating_add(bytes) <= assured_bytes {
            return true;
        }

        let deadline = Instant::now() + RELEASE_TIMEOUT;
        loop {
            let headroom_bytes = (self.headroom_bytes.load(Relaxed) + kind.headroom_bytes()) as u64;
            if self.has_headroom(headroom_bytes) {
                return true;
            }

            let lasting_bytes = self.lasting_bytes.load(Relaxed);
            if lasting_bytes.saturating_add(kind.real_bytes(bytes)) > self.peak_lasting_bytes.load(Relaxed) {
                return false;
            }
            if self.free.has_reusable_bytes(self.replacement_margin_bytes()) {
                return true;
            }

            if Instant::now() < deadline {
                sleep(RELEASE_POLL_INTERVAL).await;
            } else {
                // Something else has taken that memory, so later ones need not wait for it.
                self.peak_lasting_bytes.store(lasting_bytes, Relaxed);
            }
        }
    }

    /// Whether `bytes` are free, or too little is `Lasting` for a refusal to make a difference.
    fn has_headroom(&self, bytes: u64) -> bool {
        if self.was_crowded() {
            return self.free.has_bytes(bytes);
        }

        // Something else, such as the store, may fill the memory. An rlimit still counts what that
        // has freed, so the resident memory decides.
        self.has_few_lasting() || self.free.has_bytes(bytes) || self.free.has_reusable_bytes(bytes)
    }

    /// The memory that must stay free while ended watches and RPCs are replaced. It is less than
    /// their headroom, which they may have used.
    fn replacement_margin_bytes(&self) -> u64 {
        (self.peak_lasting_bytes.load(Relaxed) as u64 / 10).min(self.free.limit_bytes / LAST_MARGIN)
    }

    fn has_few_lasting(&self) -> bool {
        self.lasting_bytes.load(Relaxed) as u64 <= self.free.limit_bytes / 32
    }

    pub(super) fn add_lasting(&self, kind: Lasting, bytes: usize) {
        self.headroom_bytes.fetch_add(kind.headroom_bytes(), Relaxed);

        let before = self.lasting_bytes.fetch_add(kind.real_bytes(bytes), Relaxed);
        let after = before + kind.real_bytes(bytes);
        self.peak_lasting_bytes.fetch_max(after, Relaxed);
        if before / STEP_BYTES != after / STEP_BYTES && (!self.has_few_lasting() || self.was_crowded()) {
            self.free.measure();
        }
    }

    pub(super) fn remove_lasting(&self, kind: Lasting, bytes: usize) {
        self.headroom_bytes.fetch_sub(kind.headroom_bytes(), Relaxed);
        self.lasting_bytes.fetch_sub(kind.real_bytes(bytes), Relaxed);
    }

    /// The most data that one queue of large responses should hold. With its encoded copy, that is
    /// half of the free memory, or a quarter if requests and watches compete for it.
    pub(super) fn max_response_bytes(&self) -> usize {
        let divisor = if self.is_crowded() { 8 } else { 4 };
        usize::try_from(self.free.recent_bytes() / divisor).unwrap_or(usize::MAX)
    }

    /// Whether the measured memory has room for more RPCs of a tenant whose overhead has grown to
    /// `tenant_bytes`. As long as there are few RPCs, refusing some would free too little.
    fn has_memory_for_calls(&self, tenant_bytes: usize) -> bool {
        let margin = if self.is_modest(tenant_bytes) { LAST_MARGIN } else { BUSY_MARGIN };
        self.overhead.bytes() <= self.free.limit_bytes / 32
            || self.free.measure() >= self.free.limit_bytes / margin
    }

    /// Whether requests and watches take more than a quarter of the process's memory. Below that,
    /// refusing them would free too little.
    fn is_crowded(&self) -> bool {
        self.exceeds_a_quarter(self.lasting_bytes.load(Relaxed))
    }

    /// Like `is_crowded`, but ended watches and RPCs count too, because their memory may still be
    /// resident.
    fn was_crowded(&self) -> bool {
        self.exceeds_a_quarter(self.peak_lasting_bytes.load(Relaxed))
    }

    fn exceeds_a_quarter(&self, lasting_bytes: usize) -> bool {
        self.reserved.bytes() + self.overhead.bytes() + lasting_bytes as u64 > self.free.limit_bytes / 4
    }

    fn fits(&self, steps: isize, tenant_bytes: usize) -> bool {
        steps <= self.max_steps_for(tenant_bytes, self.max_steps / 2) || tenant_bytes <= ASSURED_BYTES
    }

    fn max_steps_for(&self, tenant_bytes: usize, reserve_steps: usize) -> isize {
        (self.max_steps + if self.is_modest(tenant_bytes) { reserve_steps } else { 0 }).cast_signed()
    }

    fn is_modest(&self, tenant_bytes: usize) -> bool {
        tenant_bytes / STEP_BYTES <= self.max_steps / 4
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::sync::Arc;

    use futures::FutureExt;
    use synod_protocol::tuning::Tuning;
    use tokio::time::timeout;

    use super::*;
    use crate::limits::memory_quota::{CallOverhead, LastingReservation};
    use crate::limits::response_budget::Share;
    use crate::limits::{Caller, CallerLimiter, Limiters};

    /// The tenants of a gateway with 256 MiB.
    fn tenants<const N: usize>() -> [Arc<CallerLimiter>; N] {
        let shared = Limiters::new(&Tuning { held_bytes: 128 << 20, ..Tuning::default() }, 256 << 20);
        std::array::from_fn(|name| shared.of(Caller::User(name.to_string())))
    }

    fn set_used_mib(tenant: &CallerLimiter, mib: u64) {
        let free = &tenant.shared.quota_total.free;
        free.ballast_bytes.store(mib << 20, Relaxed);
        free.measure();
    }

    /// Up to `count` watches, as long as they are admitted without waiting.
    fn watches(tenant: &Arc<CallerLimiter>, count: usize) -> Vec<LastingReservation> {
        (0..count)
            .map_while(|_| tenant.reserve_lasting(Lasting::Watch, 2_048).now_or_never().flatten())
            .collect()
    }

    fn calls(tenant: &Arc<CallerLimiter>) -> Vec<CallOverhead> {
        (0..100_000).map_while(|_| CallOverhead::of(tenant).ok()).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn i14_watches_that_replace_ended_ones_wait_for_their_memory() {
        let [tenant] = tenants();
        let first = watches(&tenant, 30_000);
        set_used_mib(&tenant, 215);
        assert!(watches(&tenant, 1).is_empty(), "I14: watches leave no memory for their events");

        drop(first);
        assert_eq!(watches(&tenant, 40_000).len(), 30_000, "A8: ended watches can't be replaced");

        // The free memory is the headroom of only so many.
        set_used_mib(&tenant, 245);
        let few = watches(&tenant, 30_000);
        assert_eq!(few.len(), 5_632, "I14: watches are added to the memory of ended ones");
        let mut next = pin!(tenant.reserve_lasting(Lasting::Watch, 2_048));
        assert!(timeout(RELEASE_TIMEOUT / 2, &mut next).await.is_err(), "A8: the watch doesn't wait");
        set_used_mib(&tenant, 100);
        assert!(next.await.is_some(), "A8");
    }

    #[tokio::test(start_paused = true)]
    async fn only_one_watch_waits_for_memory_that_is_not_released() {
        let [tenant] = tenants();
        let mut held = watches(&tenant, 30_000);
        held.truncate(20_000);
        set_used_mib(&tenant, 245);
        assert!(tenant.reserve_lasting(Lasting::Watch, 2_048).await.is_none(), "I14");
        assert!(
            tenant
                .reserve_lasting(Lasting::Watch, 2_048)
                .now_or_never()
                .expect("the next watch waits too")
                .is_none()
        );

        // A few watches aren't the reason for the shortage, so they are served.
        held.truncate(100);
        assert!(tenant.reserve_lasting(Lasting::Watch, 2_048).await.is_some(), "A8");
        assert_eq!(watches(&tenant, 1_000).len(), 1_000, "A8");
    }

    #[test]
    fn i14_waiting_calls_stop_when_something_else_fills_the_memory() {
        let [greedy, modest] = tenants();
        let _messages = greedy.reserve(35_000 * 2_048).unwrap();
        assert!(calls(&greedy).len() > 35_000, "A8: free memory is left unused");

        set_used_mib(&greedy, 230);
        let held = calls(&greedy);
        assert_eq!(held.len() / 1_000, 9, "I14");
        assert_eq!(calls(&modest).len() / 1_000, 9, "A8");

        set_used_mib(&greedy, 250);
        assert_eq!(calls(&modest).len() / 100, 1, "I14");
        drop(held);
        assert_eq!(calls(&modest).len() / 1_000, 2, "A8: thousands of calls must fit");
    }

    #[tokio::test]
    async fn i14_long_lived_calls_stop_only_when_the_memory_is_nearly_full() {
        let [first, second, modest] = tenants();
        let streams = |tenant: &Arc<CallerLimiter>| {
            let reserve = |_| tenant.reserve_lasting(Lasting::Stream, 8 << 10).now_or_never().flatten();
            Vec::from_iter((0..11_000).map_while(reserve))
        };
        let held = [streams(&first), streams(&second)];
        assert_eq!(held.each_ref().map(Vec::len), [11_000, 11_000], "A8: free memory is left unused");
        assert!(first.reserve(1 << 20).is_ok(), "A8: a tenant is locked out by its streams");

        set_used_mib(&first, 235);
        assert_eq!(streams(&first).len(), 0, "I14");
        assert_eq!(streams(&modest).len(), 8, "A8: a tenant's first streams");
    }

    #[test]
    fn i14_each_lasting_kind_leaves_its_headroom_beside_a_large_store() {
        let admitted = |kind: Lasting, bytes, used_mib| {
            let [tenant] = tenants();
            set_used_mib(&tenant, used_mib);
            let reserve = |_| tenant.reserve_lasting(kind, bytes).now_or_never().flatten();
            Vec::from_iter((0..50_000).map_while(reserve)).len()
        };
        assert_eq!(admitted(Lasting::Watch, 2_048, 246), 5_120, "I14");
        assert_eq!(admitted(Lasting::SharedWatch, 2_048, 246), 10_240, "A8");
        assert_eq!(admitted(Lasting::Waiter, 8_192, 246), 5_120, "I14");
        assert_eq!(admitted(Lasting::Stream, 8_192, 246), 8_192, "A8");

        // Refusing a few would free too little.
        assert_eq!(admitted(Lasting::Watch, 2_048, 256), 2_049, "A8");
    }

    #[tokio::test]
    async fn i14_fewer_large_writes_are_in_flight_while_the_memory_is_full() {
        let [tenant] = tenants();
        let writes =
            || Vec::from_iter((0..99).map_while(|_| tenant.begin_write(256 << 10).now_or_never())).len();
        set_used_mib(&tenant, 200);
        assert_eq!(writes(), 16, "A8: free memory is left unused");
        set_used_mib(&tenant, 210);
        assert_eq!(writes(), 4, "I14");
    }

    #[test]
    fn i14_uploads_leave_room_for_their_copies_beside_a_large_store() {
        let [tenant] = tenants();
        let uploads = || Vec::from_iter((0..60).map_while(|_| tenant.reserve(1 << 20).ok())).len();
        set_used_mib(&tenant, 190);
        assert_eq!(uploads(), 60, "A8: free memory is left unused");
        set_used_mib(&tenant, 236);
        assert_eq!(uploads(), 21, "I14");
        set_used_mib(&tenant, 256);
        assert_eq!(uploads(), 8, "A8");
    }

    #[test]
    fn i14_only_a_few_tenants_upload_at_once_while_the_memory_is_full() {
        let all = tenants::<100>();
        let uploads = || all.iter().filter_map(|it| it.reserve(1 << 20).ok()).collect::<Vec<_>>().len();
        let _watches = watches(&all[0], 30_000);
        set_used_mib(&all[0], 215);
        assert_eq!(uploads(), 100, "A8: free memory is left unused");

        set_used_mib(&all[0], 230);
        assert_eq!([uploads(), uploads()], [8, 8], "I14");
    }

    #[tokio::test]
    async fn i14_small_broadcasts_take_turns_only_while_the_memory_is_full() {
        let [tenant] = tenants();
        let messages = |bytes| {
            let take = |_| {
                let mut share = Share::new(&tenant);
                share.add_broadcast(bytes).ok().map(|()| share.into_reservation())
            };
            Vec::from_iter((0..10_000).map_while(take)).len()
        };
        set_used_mib(&tenant, 200);
        assert_eq!(messages(1_500), 10_000, "A8: free memory is left unused");
        set_used_mib(&tenant, 240);
        assert_eq!(messages(1_500), 1_024, "I14");
        assert_eq!(messages(500), 10_000, "A8: a tiny message waits");
    }

    #[tokio::test]
    async fn i14_fewer_large_responses_are_sent_at_once_while_the_memory_is_full() {
        let [watcher, reader] = tenants();
        let responses = || {
            let take = |_| {
                let mut share = Share::new(&reader);
                share.add_result(100 << 10).ok().map(|()| share)
            };
            (0..1_000).map_while(take).collect::<Vec<_>>().len()
        };
        set_used_mib(&watcher, 100);
        assert!(responses() > 200, "A8: free memory is left unused");
        set_used_mib(&watcher, 232);
        assert_eq!(responses(), 62, "I14: the store's memory is ignored");

        set_used_mib(&watcher, 100);
        let _watches = watches(&watcher, 30_000);
        set_used_mib(&watcher, 232);
        assert_eq!(responses(), 31, "I14");
        set_used_mib(&watcher, 256);
        assert_eq!(responses(), 4, "A8: responses stop");
    }
}
