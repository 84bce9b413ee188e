//! The response budget: one memory limit for the large responses of all tenants together (rule I14:
//! memory stays within its limits). A tenant, or `Caller`, is a user or the address of an anonymous
//! client.
//!
//! The part of the budget that one response holds is its *share*. A response's size becomes known
//! only as its data arrives from the cluster. If the data doesn't fit into the budget, the request
//! drops the data, waits for that much memory, and reads again. Dropping the data first keeps
//! waiting requests from blocking each other. The [`Ledger`] decides whose turn it is.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{SemaphorePermit, oneshot};
use tokio::time::{Instant, sleep, timeout_at};

use super::CallerLimiter;
use super::ledger::{Claim, Holding, Ledger, max_share_bytes};
use super::memory_quota::{Reservation, SMALL_MESSAGE_BYTES};
use crate::error::EtcdError;
use crate::settings::RETRY_PAUSE;

/// A response up to this size is exempt from the budget, so it takes no lock and never waits. It
/// only counts against its tenant's memory quota.
pub(crate) const EXEMPT_BYTES: usize = 4 << 10;
/// Like `EXEMPT_BYTES`, for a [broadcast](Share::add_broadcast) while memory is scarce. A message
/// of this size fits into its stream's headroom.
const EXEMPT_BROADCAST_BYTES: usize = 512;
/// When a share grows again, it takes this many extra bytes. Otherwise a range read would lock the
/// budget for each key.
const SLACK_BYTES: usize = 16 << 10;
/// The most that a share adds to its buffers when it has to wait a second time.
const MAX_EXTRA_BUFFER_BYTES: usize = 1 << 20;
/// The queue counts as stopped if no response has made progress for this long.
const STOP_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug)]
pub(super) struct ResponseBudget {
    max_share_bytes: usize,
    pub(super) ledger: Mutex<Ledger>,
    /// When a response that holds memory last made progress.
    pub(super) moved_at: Mutex<Instant>,
}

impl ResponseBudget {
    /// Creates the budget for a process whose memory limit is `memory_bytes`.
    pub(super) fn new(memory_bytes: u64, quota_bytes: usize) -> ResponseBudget {
        let total_bytes = synod_console::memory::response_budget_bytes(memory_bytes);
        let total_bytes = usize::try_from(total_bytes).unwrap_or(usize::MAX / 2);
        ResponseBudget {
            max_share_bytes: max_share_bytes(total_bytes),
            ledger: Ledger::new(total_bytes, quota_bytes).into(),
            moved_at: Instant::now().into(),
        }
    }
}

/// The part of the budget that one response holds. Dropping the share returns it to the budget.
#[derive(Debug)]
pub(crate) struct Share {
    limiter: Arc<CallerLimiter>,
    /// Bytes of data that must all be in memory at once, such as the results of a transaction.
    result_bytes: usize,
    /// Bytes of data that is only buffered on its way to the client, such as the pages of a range.
    buffer_bytes: usize,
    holding: Holding,
    /// The response's place among those of its tenant, once it has waited.
    ticket: Option<u64>,
}

/// A share's place in the queue. It is given up when this value is dropped.
struct Place<'a> {
    share: &'a mut Share,
    ticket: u64,
    claim: Claim,
    granted: oneshot::Receiver<Holding>,
}

impl Drop for Place<'_> {
    fn drop(&mut self) {
        self.share.limiter.ledger().leave(self.ticket, self.claim);
        // The memory may have been granted just now. The share must then return it.
        if let Ok(holding) = self.granted.try_recv() {
            self.share.hold(holding);
        }
    }
}

impl Share {
    #[inline]
    pub(crate) fn new(limiter: &Arc<CallerLimiter>) -> Share {
        let holding = Holding::default();
        Share { limiter: Arc::clone(limiter), result_bytes: 0, buffer_bytes: 0, holding, ticket: None }
    }

    pub(crate) fn limiter(&self) -> &Arc<CallerLimiter> {
        &self.limiter
    }

    /// Adds `bytes` of results to the share. After [`EtcdError::OverBudget`], drop the results and
    /// [wait](Share::wait_to_retry) for memory.
    pub(crate) fn add_result(&mut self, bytes: usize) -> Result<(), EtcdError> {
        self.result_bytes += bytes;
        if self.result_bytes > self.max_bytes() {
            return Err(EtcdError::ResponseTooLarge { max_bytes: self.max_bytes() });
        }
        self.cover()
    }

    /// Fails if `bytes` of results exceed three quarters of the tenant's memory quota. Use this for
    /// results that are collected from several reads. A single value must always be readable.
    pub(crate) fn check_quota(&self, bytes: usize) -> Result<(), EtcdError> {
        if bytes > self.limiter.shared.quota_bytes / 4 * 3 {
            return Err(EtcdError::MemoryQuota);
        }
        Ok(())
    }

    /// Like `add_result`, but for buffered data. This function never fails with `ResponseTooLarge`.
    pub(crate) fn add_buffer(&mut self, bytes: usize) -> Result<(), EtcdError> {
        self.buffer_bytes += bytes;
        self.cover()
    }

    /// Like `add_buffer`, for a message that thousands of streams may send at once. Together they
    /// are large, so they aren't exempt from the budget while memory is scarce.
    pub(crate) fn add_broadcast(&mut self, bytes: usize) -> Result<(), EtcdError> {
        let must_count = bytes > EXEMPT_BROADCAST_BYTES && self.limiter.shared.quota_total.is_scarce();
        self.add_buffer(if must_count { bytes.max(EXEMPT_BYTES + 1) } else { bytes })
    }

    /// Takes the memory for `bytes` of buffers that will be added later. If that fails, the next
    /// [wait](Share::wait_to_retry) includes them.
    pub(crate) fn prepare_buffer(&mut self, bytes: usize) -> Result<(), EtcdError> {
        self.add_buffer(bytes)?;
        self.remove_buffer(bytes);
        Ok(())
    }

    /// Adds a buffer even if the budget is exhausted. Use this only to replace memory that the
    /// response holds already, if it can't start again.
    pub(crate) fn force_buffer(&mut self, bytes: usize) {
        if self.add_buffer(bytes).is_err() {
            let holding = self.limiter.ledger().grow(self.claim(self.needed_bytes()), self.holding);
            self.hold(holding);
        }
    }

    /// Whether so much memory is free that the response may use some for an optimization.
    pub(crate) fn has_plenty(&self) -> bool {
        self.limiter.ledger().has_plenty(self.limiter.account, 2 * self.limiter.allowance())
    }

    /// Adds a buffer that is only an optimization. Returns whether the buffer may be used.
    pub(crate) fn add_optional_buffer(&mut self, bytes: usize) -> bool {
        self.buffer_bytes += bytes;
        let needed = self.needed_bytes();
        let mut is_added = self.has_plenty();
        if is_added && needed > self.holding.bytes {
            // The buffer shortens the response's stay, so it need not wait behind other responses.
            let claim = Claim { allowance: usize::MAX, ..self.claim(needed) };
            let grown = self.limiter.ledger().try_grow(claim, self.holding, true);
            is_added = grown.map(|holding| self.hold(holding)).is_some();
        }

        if !is_added {
            self.remove_buffer(bytes);
        }
        is_added
    }

    /// Makes this a share for `bytes` of buffers that the response could do without. Returns false
    /// if they don't fit, or if other responses are waiting for the memory.
    pub(crate) fn try_read_ahead(&mut self, bytes: usize) -> bool {
        if bytes > self.max_bytes() || self.check_quota(bytes).is_err() || self.limiter.is_contested() {
            return false;
        }
        self.rewind(0);
        self.add_buffer(bytes).is_ok()
    }

    /// Records that `bytes` of the buffers aren't needed after all.
    pub(crate) fn remove_buffer(&mut self, bytes: usize) {
        self.buffer_bytes -= bytes;
    }

    pub(crate) fn result_bytes(&self) -> usize {
        self.result_bytes
    }

    /// Records that all buffers were dropped, and that only `result_bytes` of results remain. The
    /// share keeps its memory for the next read.
    pub(crate) fn rewind(&mut self, result_bytes: usize) {
        self.result_bytes = result_bytes;
        self.buffer_bytes = 0;
    }

    /// Shrinks the share to the memory that it needs, and returns the excess to the budget.
    pub(crate) fn trim(&mut self) {
        let needed = self.needed_bytes();
        self.shrink_to(if needed > EXEMPT_BYTES { needed } else { 0 });
    }

    /// Returns all memory to the budget, but remembers how much the response needs.
    pub(crate) fn release(&mut self) {
        self.shrink_to(0);
    }

    /// Prepares to repeat a read that has failed with `error`. Returns the error if it isn't caused
    /// by a shortage of memory.
    pub(crate) async fn wait_after(&mut self, error: EtcdError) -> Result<(), EtcdError> {
        let has_queue = || self.limiter.ledger().has_waiters();
        match error {
            EtcdError::OverBudget => self.wait_to_retry(0).await,
            // In a burst of large reads, the learner runs out of memory for its replies before all
            // reads have reached the queue here. The others belong in the queue too.
            EtcdError::Busy if has_queue() => {
                self.rewind(0);
                self.release();
                sleep(RETRY_PAUSE).await;
                Ok(())
            }
            error => Err(error),
        }
    }

    /// Prepares to repeat a read that didn't fit into the budget. [Rewinds](Share::rewind) the
    /// share, and waits for the memory that the read needed. Fails only if the queue has stopped,
    /// or if the results that the caller keeps meanwhile exceed the tenant's memory quota.
    pub(crate) async fn wait_to_retry(&mut self, result_bytes: usize) -> Result<(), EtcdError> {
        // If the memory wasn't enough even after a wait, the read has stopped before it saw all
        // the data. Ask for more than it has seen, so that it needs only a few attempts.
        let mut bytes = self.needed_bytes();
        if self.ticket.is_some() && bytes > EXEMPT_BYTES {
            bytes += self.result_bytes + self.buffer_bytes.min(MAX_EXTRA_BUFFER_BYTES);
        }

        self.rewind(result_bytes);
        let _kept = self.limiter.reserve(result_bytes).map_err(|_| EtcdError::OverBudget)?;
        self.release();
        if bytes <= EXEMPT_BYTES {
            return Ok(());
        }
        Box::pin(self.wait_for(bytes.min(self.max_bytes()))).await
    }

    /// Keeps the response's memory counted until the returned value is dropped.
    pub(crate) fn into_reservation(mut self) -> Reservation {
        self.trim();
        let mut reservation = self.limiter.empty_reservation();
        if self.holding.bytes > 0 {
            return reservation.with_share(self);
        }
        if self.needed_bytes() > SMALL_MESSAGE_BYTES {
            reservation.force(self.needed_bytes());
        }
        reservation
    }

    /// Like [`Share::into_reservation`], for a response of which only an encoding of `bytes` is
    /// left.
    pub(crate) fn into_encoded(mut self, bytes: usize) -> Reservation {
        self.result_bytes = 0;
        self.buffer_bytes = bytes;
        self.into_reservation()
    }

    async fn wait_for(&mut self, bytes: usize) -> Result<(), EtcdError> {
        let limiter = Arc::clone(&self.limiter);
        let ticket = *self.ticket.get_or_insert_with(|| limiter.ledger().next_ticket());
        let claim = self.claim(bytes);
        let granted = limiter.ledger().enqueue(ticket, claim);
        let mut place = Place { share: self, ticket, claim, granted };

        let mut moved_at = Instant::now();
        loop {
            if let Ok(granted) = timeout_at(moved_at + STOP_TIMEOUT, &mut place.granted).await {
                place.share.hold(granted.map_err(|_| EtcdError::OverBudget)?);
                return Ok(());
            }
            moved_at = *limiter.shared.responses.moved_at.lock();
            if moved_at.elapsed() >= STOP_TIMEOUT {
                return Err(EtcdError::OverBudget);
            }
        }
    }

    fn max_bytes(&self) -> usize {
        self.limiter.shared.responses.max_share_bytes
    }

    fn needed_bytes(&self) -> usize {
        (self.result_bytes + self.buffer_bytes).min(self.max_bytes())
    }

    fn claim(&self, bytes: usize) -> Claim {
        Claim { tenant: self.limiter.account, bytes, allowance: self.limiter.allowance() }
    }

    /// Takes enough memory from the budget for the bytes added so far, or fails without waiting.
    #[inline]
    fn cover(&mut self) -> Result<(), EtcdError> {
        if self.needed_bytes() <= self.holding.bytes.max(EXEMPT_BYTES) { Ok(()) } else { self.grow() }
    }

    fn grow(&mut self) -> Result<(), EtcdError> {
        let is_holding = self.holding.bytes > 0;
        let slack = if is_holding { SLACK_BYTES } else { 0 };
        let claim = self.claim((self.needed_bytes() + slack).min(self.max_bytes()));
        let has_turn = is_holding && self.ticket.is_some() && !self.holding.has_overtaken();

        let grown = self.limiter.ledger().try_grow(claim, self.holding, has_turn);
        self.hold(grown.ok_or(EtcdError::OverBudget)?);
        Ok(())
    }

    /// Records the memory that the ledger has granted.
    fn hold(&mut self, holding: Holding) {
        if self.holding.bytes == 0 {
            self.limiter.shares.fetch_add(1, Relaxed);
        }
        self.holding = holding;
    }

    #[inline]
    fn shrink_to(&mut self, bytes: usize) {
        if bytes >= self.holding.bytes {
            return;
        }

        self.limiter.note_progress();
        self.holding = self.limiter.ledger().shrink(self.limiter.account, self.holding, bytes);
        if bytes == 0 {
            self.limiter.shares.fetch_sub(1, Relaxed);
        }
    }
}

/// Waits until a tenant may begin a *probe*: a list's first read, which shows how much memory
/// the list needs. A list whose `share` has been granted needs no permit.
///
/// A learner refuses the reads for whose replies it has no memory, and they are retried. The
/// retries of thousands of probes would crowd out the lists whose turn it is.
pub(crate) async fn begin_probe<'a>(
    limiter: &'a CallerLimiter,
    share: &Share,
    is_serializable: bool,
) -> Option<SemaphorePermit<'a>> {
    if share.holding.bytes > 0 {
        return None;
    }

    let own = if is_serializable { &limiter.serializable_probes } else { &limiter.probes };
    tokio::select! {
        biased;
        own = own.acquire() => own.ok(),
        shared = limiter.shared.probes.acquire() => shared.ok(),
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.release();
    }
}

#[cfg(test)]
mod tests {
    use std::cell::{Cell, RefCell};
    use std::collections::BTreeMap;
    use std::pin::pin;

    use futures::FutureExt;
    use futures::future::join_all;
    use synod_protocol::random::Random;
    use synod_protocol::tuning::Tuning;
    use tokio::task::unconstrained;

    use super::*;
    use crate::limits::ledger::size_class;
    use crate::limits::{Caller, Limiters};

    const MIB: usize = 1 << 20;

    /// Tenants that share a budget of 40 MiB, and the reserve of 2 MiB.
    fn callers<const N: usize>(held_bytes: u64) -> [Arc<CallerLimiter>; N] {
        let shared = Limiters::new(&Tuning { held_bytes, ..Tuning::default() }, 304 << 20);
        std::array::from_fn(|number| shared.of(Caller::User(number.to_string())))
    }

    /// As many shares of this size as the tenant gets without waiting.
    fn fill(caller: &Arc<CallerLimiter>, bytes: usize) -> Vec<Share> {
        let take = |_| {
            let mut share = Share::new(caller);
            share.add_result(bytes).ok().map(|()| share)
        };
        (0..100).map_while(take).collect()
    }

    async fn take(caller: &Arc<CallerLimiter>, bytes: usize) -> Result<Share, EtcdError> {
        let mut share = Share::new(caller);
        while let Err(error) = share.add_result(bytes) {
            share.wait_after(error).await?;
        }
        Ok(share)
    }

    #[test]
    fn i14_all_callers_share_one_budget_and_none_takes_all_of_it() {
        let callers = callers::<4>(256 << 20);
        let held = callers.each_ref().map(|caller| fill(caller, MIB));
        assert_eq!(held.each_ref().map(Vec::len), [31, 7, 1, 0]);
        assert_eq!(fill(&callers[0], EXEMPT_BYTES).len(), 100, "a small response waits");

        drop(held);
        assert_eq!(fill(&callers[3], MIB).len(), 31);
    }

    #[tokio::test]
    async fn a8_probes_hold_up_neither_another_tenant_nor_a_list_whose_turn_it_is() {
        fn probes(caller: &Arc<CallerLimiter>) -> Vec<Option<SemaphorePermit<'_>>> {
            let share = Share::new(caller);
            (0..1_000)
                .map_while(|_| unconstrained(begin_probe(caller, &share, false)).now_or_never())
                .collect()
        }
        let [greedy, modest] = callers(256 << 20);
        let held = probes(&greedy);
        assert_eq!([held.len(), probes(&modest).len()], [528, 16], "A8");

        let serializable = begin_probe(&greedy, &Share::new(&greedy), true).now_or_never();
        assert!(serializable.is_some(), "a serializable list waits for the others' quorum");

        let granted = take(&greedy, MIB).await.unwrap();
        assert!(begin_probe(&greedy, &granted, false).now_or_never().is_some(), "A8: a granted list waits");
    }

    #[tokio::test]
    async fn a8_a_tenant_with_slow_lists_leaves_the_spare_part_to_another_tenant() {
        let [greedy, other] = callers(256 << 20);
        let _slow = fill(&greedy, 4 * MIB);
        let mut blocked = pin!(take(&greedy, 4 * MIB));
        assert!(blocked.as_mut().now_or_never().is_none());
        let mut quick = fill(&greedy, MIB / 2);

        // The greedy tenant replaces each quick response that ends, if it may.
        let mut waiting = pin!(take(&other, 4 * MIB));
        assert!(waiting.as_mut().now_or_never().is_none());
        let mut replacements = Vec::new();
        while quick.pop().is_some() {
            replacements.extend(fill(&greedy, MIB / 2));
        }
        assert!(matches!(waiting.now_or_never(), Some(Ok(_))), "A8: the list waits for slow readers");
        assert!(!fill(&greedy, MIB / 2).is_empty(), "the greedy tenant's gets stay blocked");
    }

    #[tokio::test]
    async fn a8_a_tenant_at_its_own_quota_holds_up_no_other() {
        let [greedy, other] = callers(32 << 20);
        let held = fill(&greedy, MIB);
        assert_eq!(held.len(), 8);

        let mut waiting = pin!(take(&greedy, MIB));
        assert!(waiting.as_mut().now_or_never().is_none());
        let large = take(&other, 20 * MIB).now_or_never().expect("A8: another tenant waits");
        assert!(large.is_ok() && greedy.is_contested() && !other.is_contested());
    }

    #[tokio::test]
    async fn a8_gets_and_events_do_not_wait_behind_their_tenants_lists() {
        // The lists are limited first by the tenant's quota, and then by the budget.
        for held_bytes in [32 << 20, 256 << 20] {
            let [tenant] = callers(held_bytes);
            let lists = fill(&tenant, 4 * MIB);
            let mut waiting = pin!(take(&tenant, 4 * MIB));
            assert!(waiting.as_mut().now_or_never().is_none());

            let gets = [10_000, 200_000, 3 * MIB / 2].map(|bytes| take(&tenant, bytes).now_or_never());
            assert!(gets.iter().all(|get| matches!(get, Some(Ok(_)))), "A8: a get waits behind lists");
            drop(lists);
            assert!(matches!(waiting.now_or_never(), Some(Ok(_))), "A8: a list waits behind gets");
        }
    }

    #[tokio::test]
    async fn a8_a_slow_list_does_not_stop_its_tenants_gets_while_other_tenants_wait() {
        let [tenant, others @ ..] = callers::<13>(256 << 20);
        let _slow = take(&tenant, 6 * MIB).await.unwrap();
        let mut lists = Vec::from_iter(others.iter().map(|other| Box::pin(take(other, 3 * MIB))));
        let served = Vec::from_iter(lists.iter_mut().filter_map(|list| list.now_or_never()));
        assert!(served.len() < others.len(), "no list waits");

        for bytes in [20_000, 200_000, 500_000] {
            assert!(take(&tenant, bytes).now_or_never().is_some(), "A8: a get of {bytes} bytes waits");
        }
    }

    #[tokio::test]
    async fn a8_the_medium_responses_of_busy_tenants_leave_memory_for_an_idle_tenant() {
        let [idle, busy @ ..] = callers::<7>(256 << 20);
        let _lists = busy.each_ref().map(|tenant| take(tenant, 5 * MIB).now_or_never().unwrap());
        let _medium = busy.each_ref().map(|tenant| fill(tenant, MIB / 2));
        let _small = busy.each_ref().map(|tenant| fill(tenant, 200_000));

        // `fill` doesn't queue, so it can't use the reserve.
        assert!(!fill(&idle, 700_000).is_empty(), "A8: the idle tenant waits");
        assert!(take(&busy[0], 20_000).now_or_never().is_some(), "A8: a small get waits");
    }

    #[tokio::test]
    async fn a8_an_idle_tenant_is_served_although_slow_readers_have_filled_the_budget() {
        let [idle, second, third, slow @ ..] = callers::<23>(256 << 20);
        let held = [5 * MIB, MIB, 100_000].map(|bytes| slow.each_ref().map(|tenant| fill(tenant, bytes)));
        let busy = (0..slow.len()).filter(|tenant| held.iter().any(|all| !all[*tenant].is_empty()));
        let mut waiting = Vec::from_iter(busy.map(|tenant| Box::pin(take(&slow[tenant], MIB))));
        assert!(waiting.iter_mut().all(|it| it.now_or_never().is_none()), "A8: a busy tenant is served");

        let first = take(&idle, MIB).now_or_never().expect("A8: the idle tenant waits");
        let _second = take(&second, MIB).now_or_never().expect("A8: the second idle tenant waits");
        let mut last = pin!(take(&third, MIB));
        assert!(last.as_mut().now_or_never().is_none(), "I14: the reserve has no limit");
        drop(first);
        assert!(last.now_or_never().is_some(), "A8: the reserve isn't passed on");
    }

    #[tokio::test]
    async fn a8_a_response_that_grows_in_small_steps_leaves_its_margin_in_the_spare_part() {
        let [slow, large, growing, idle] = callers(256 << 20);
        let _held = take(&slow, 20 * MIB).await.unwrap();
        let mut waiting = pin!(take(&large, 29 * MIB));
        assert!(waiting.as_mut().now_or_never().is_none());

        let mut share = Share::new(&growing);
        while share.add_result(100_000).is_ok() {}
        assert!(!fill(&idle, MIB).is_empty(), "A8: the spare part is full");
        assert!(take(&slow, MIB).now_or_never().is_some(), "A8: a busy tenant's only get waits");
    }

    #[tokio::test]
    async fn a8_a_response_that_outgrows_its_class_makes_room_in_it() {
        let [tenant] = callers(8 << 20);
        let mut held = fill(&tenant, 200_000);
        let mut waiting = pin!(take(&tenant, 200_000));
        assert!(waiting.as_mut().now_or_never().is_none());

        held[0].add_result(MIB).unwrap();
        assert!(matches!(waiting.now_or_never(), Some(Ok(_))));
        drop(held);
        assert!(!tenant.shared.has_large_responses());
    }

    #[tokio::test]
    async fn a8_optional_buffers_leave_the_memory_that_a_waiting_response_needs() {
        let [lister, large] = callers(256 << 20);
        let mut list = take(&lister, 8 * MIB).await.unwrap();
        assert!(list.add_optional_buffer(MIB));

        let mut waiting = pin!(take(&large, 29 * MIB));
        assert!(waiting.as_mut().now_or_never().is_none());
        assert!(!list.add_optional_buffer(MIB), "A8: the largest response can starve");
    }

    #[tokio::test(start_paused = true)]
    async fn requests_that_fit_only_one_at_a_time_all_finish() {
        let read = async |caller: &Arc<CallerLimiter>| {
            let mut share = Share::new(caller);
            while share.result_bytes() < 29 * MIB {
                if share.add_result(MIB).is_err() {
                    share.wait_to_retry(0).await.unwrap();
                }
                sleep(Duration::from_millis(1)).await;
            }
            assert!(matches!(share.add_result(MIB), Err(EtcdError::ResponseTooLarge { .. })));
        };
        join_all(callers::<3>(256 << 20).iter().cycle().take(9).map(read)).await;
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_waits_while_the_queue_moves_and_fails_once_it_has_stopped() {
        let [slow, other] = callers(256 << 20);
        let _held = fill(&slow, MIB);
        let mut waiting = pin!(take(&other, 20 * MIB));
        for _ in 0..10 {
            assert!(tokio::time::timeout(STOP_TIMEOUT / 2, &mut waiting).await.is_err(), "it was refused");
            slow.note_progress();
        }
        assert!(matches!(waiting.await, Err(EtcdError::OverBudget)));
        assert!(!slow.is_contested());
    }

    #[tokio::test(start_paused = true)]
    async fn a8_the_largest_response_gets_its_turn_and_a_modest_one_overtakes_it() {
        let callers = callers::<22>(256 << 20);
        let [large, modest, listers @ ..] = &callers;
        let list_forever = async |(number, caller): (u32, &Arc<CallerLimiter>)| {
            sleep(Duration::from_millis(100) * number).await;
            while let Ok(_share) = take(caller, 3 * MIB).await {
                sleep(Duration::from_secs(2)).await;
            }
        };
        let ask = async {
            sleep(Duration::from_secs(5)).await;
            let mut waiting = pin!(take(large, 29 * MIB));
            assert!(waiting.as_mut().now_or_never().is_none());
            assert!(take(modest, 50_000).now_or_never().is_some(), "A8: a modest response waits");
            tokio::time::timeout(Duration::from_secs(10), waiting).await.expect("A8: it starves").unwrap();
        };
        tokio::select! {
            _ = join_all((0..).zip(listers).map(list_forever)) => panic!("a list was refused"),
            () = ask => {}
        }
    }

    #[tokio::test(start_paused = true)]
    async fn i14_random_responses_stay_within_the_budget_and_in_their_accounts_order() {
        for seed in 0..20 {
            let mut random = Random::new(seed);
            let callers = callers::<5>([16 << 20, 256 << 20][seed as usize % 2]);
            let used = Cell::new(0);
            let served = RefCell::new(BTreeMap::<((usize, usize), u64), Instant>::new());

            let responses = (1..=300_u64).map(|number| {
                let tenant = random.below(5) as usize;
                let bytes = 100_000 + ((28 * MIB) >> random.below(9));
                let stay = Duration::from_millis(random.below(3_000));
                let patience = Duration::from_secs(if random.below(5) == 0 { 10 } else { 10_000 });
                let (caller, used, served) = (&callers[tenant], &used, &served);
                async move {
                    sleep(Duration::from_millis(10 * number)).await;
                    let Ok(share) = tokio::time::timeout(patience, take(caller, bytes)).await else { return };
                    let _share = share.unwrap();
                    used.set(used.get() + bytes);
                    assert!(used.get() <= 42 * MIB, "I14: seed {seed}");
                    served.borrow_mut().insert(((tenant, size_class(bytes)), number), Instant::now());
                    sleep(stay).await;
                    used.set(used.get() - bytes);
                }
            });
            join_all(responses).await;

            let served = served.take();
            for ((earlier, earlier_at), (later, later_at)) in served.iter().zip(served.iter().skip(1)) {
                assert!(
                    earlier.0 != later.0 || earlier_at <= later_at,
                    "seed {seed}: {later:?} has overtaken"
                );
            }
            assert!(!callers[0].shared.has_large_responses() && !callers[0].has_share(), "I14: seed {seed}");
        }
    }
}
