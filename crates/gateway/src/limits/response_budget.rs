//! The response budget: one memory limit for the responses in flight of all tenants together (rule
//! I14: memory stays within its limits). A tenant, or `Caller`, is a user or the address of an
//! anonymous client.
//!
//! The part of the budget that one response holds is its *share*. A response's size becomes known
//! only as its data arrives from the cluster. If the data doesn't fit into the budget, the request
//! drops the data, waits for that much memory, and reads again. Dropping the data first keeps
//! waiting requests from blocking each other.
//!
//! Each tenant must leave memory free in proportion to the memory that it holds, so that it can't
//! starve the others (rule A8). These are the dynamic thresholds of Choudhury and Hahne (1998).

use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::timeout;

use super::CallerLimiter;
use crate::error::EtcdError;
use crate::util::lock;

/// A response up to this size is exempt from the budget, so it takes no lock and never waits. It
/// only counts against its tenant's memory quota.
const EXEMPT_BYTES: usize = 4 << 10;
/// When a share grows, it takes up to this many extra bytes. Otherwise a range read would lock the
/// budget for each key.
const SLACK_BYTES: usize = 16 << 10;
/// How long a request waits for memory. The wait needs a limit because the memory may be held by
/// responses whose clients read very slowly.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug)]
pub(super) struct ResponseBudget {
    total_bytes: usize,
    free_bytes: Mutex<usize>,
    /// Signals that memory was freed. The first waiting request of each tenant holds a clone, so
    /// the reference count shows whether any request is waiting.
    freed: Arc<Notify>,
}

impl ResponseBudget {
    /// Creates the budget for a process whose memory limit is `memory_bytes`.
    pub(super) fn new(memory_bytes: u64) -> ResponseBudget {
        let total_bytes = synod_daemon::response_budget_bytes(memory_bytes);
        let total_bytes = usize::try_from(total_bytes).unwrap_or(usize::MAX);
        ResponseBudget { total_bytes, free_bytes: total_bytes.into(), freed: Arc::default() }
    }
}

/// Returns the size of the largest new share that a tenant may take, if its other shares add up to
/// `caller_bytes`.
///
/// The new share must leave two amounts free. A quarter of the tenant's new total stays free for
/// other tenants. An eighth of the new share stays free for this tenant's smaller responses. For
/// example, if 110 MiB are free, a tenant that holds nothing can take 80 MiB. That leaves 20 + 10
/// MiB.
fn threshold(free_bytes: usize, caller_bytes: usize) -> usize {
    free_bytes.saturating_sub(caller_bytes / 4) / 11 * 8
}

/// One tenant's use of the budget.
#[derive(Debug, Default)]
pub(super) struct CallerUsage {
    /// The sum of the tenant's shares. It changes only while the budget's `free_bytes` is locked.
    bytes: AtomicUsize,
    /// The tenant's waiting requests queue on this lock, so that freed memory wakes only the first
    /// of them.
    queue: tokio::sync::Mutex<()>,
}

/// The part of the budget that one response holds. Dropping the share returns it to the budget.
#[derive(Debug)]
pub(crate) struct Share {
    limiter: Arc<CallerLimiter>,
    /// Bytes of data that must all be in memory at once, such as the results of a transaction.
    result_bytes: usize,
    /// Bytes of data that is only buffered on its way to the client, such as the pages of a range.
    buffer_bytes: usize,
    /// The bytes that this share has taken from the budget.
    granted_bytes: usize,
}

impl Share {
    #[inline]
    pub(crate) fn new(limiter: &Arc<CallerLimiter>) -> Share {
        Share { limiter: Arc::clone(limiter), result_bytes: 0, buffer_bytes: 0, granted_bytes: 0 }
    }

    /// Waits for a share for the buffers of a stream. The share is `bytes` large, but at most half
    /// of the largest possible share. Without that cap, a stream could be rejected as too large, or
    /// have to wait until the whole budget is free.
    pub(crate) async fn for_stream(limiter: &Arc<CallerLimiter>, bytes: usize) -> Result<Share, EtcdError> {
        let mut share = Share::new(limiter);
        let bytes = bytes.min(share.max_bytes() / 2);
        if share.add_buffer(bytes).is_err() {
            share.wait_for_grant(bytes, bytes).await?;
        }
        Ok(share)
    }

    /// Whether this tenant holds any part of the budget.
    #[inline]
    pub(crate) fn is_held_by(limiter: &CallerLimiter) -> bool {
        limiter.responses.bytes.load(Relaxed) > 0
    }

    /// Whether this tenant holds part of the budget while any request is waiting for memory.
    pub(crate) fn is_contested(limiter: &CallerLimiter) -> bool {
        Share::is_held_by(limiter) && Arc::strong_count(&limiter.shared.responses.freed) > 1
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

    /// Like `add_result`, but for buffered data. This function never fails with `ResponseTooLarge`.
    pub(crate) fn add_buffer(&mut self, bytes: usize) -> Result<(), EtcdError> {
        self.buffer_bytes += bytes;
        self.cover()
    }

    /// Adds a buffer that is only an optimization, provided that three quarters of the budget are
    /// free. Returns whether the buffer may be used.
    pub(crate) fn add_optional_buffer(&mut self, bytes: usize) -> bool {
        let budget = &self.limiter.shared.responses;
        let has_plenty = *lock(&budget.free_bytes) >= budget.total_bytes / 4 * 3;
        has_plenty && self.add_buffer(bytes).is_ok()
    }

    pub(crate) fn result_bytes(&self) -> usize {
        self.result_bytes
    }

    /// Records that all buffers were dropped, and that only `result_bytes` of results remain. The
    /// share keeps its granted memory for the next read.
    pub(crate) fn rewind(&mut self, result_bytes: usize) {
        self.result_bytes = result_bytes;
        self.buffer_bytes = 0;
    }

    /// Shrinks the share to the memory that it needs, and returns the excess to the budget.
    pub(crate) fn trim(&mut self) {
        self.shrink_to(self.needed_bytes());
    }

    /// Prepares to repeat a read that didn't fit into the budget. [Rewinds](Share::rewind) the
    /// share, and waits for the memory that the read needed. Takes up to twice that amount if it is
    /// available, because the read may have stopped before it saw all the data.
    pub(crate) async fn wait_to_retry(&mut self, result_bytes: usize) -> Result<(), EtcdError> {
        let needed = self.needed_bytes();
        self.rewind(result_bytes);
        self.trim();
        Box::pin(self.wait_for_grant(needed, needed.saturating_mul(2))).await
    }

    fn max_bytes(&self) -> usize {
        threshold(self.limiter.shared.responses.total_bytes, 0)
    }

    fn needed_bytes(&self) -> usize {
        (self.result_bytes + self.buffer_bytes).min(self.max_bytes())
    }

    /// Takes enough memory from the budget for the bytes added so far, or fails without waiting.
    #[inline]
    fn cover(&mut self) -> Result<(), EtcdError> {
        let needed = self.needed_bytes();
        if needed <= self.granted_bytes.max(EXEMPT_BYTES) || self.try_grant(needed, needed + SLACK_BYTES) {
            Ok(())
        } else {
            Err(EtcdError::OverBudget)
        }
    }

    async fn wait_for_grant(&mut self, least: usize, most: usize) -> Result<(), EtcdError> {
        let limiter = Arc::clone(&self.limiter);
        let granted = async {
            let _turn = limiter.responses.queue.lock().await;
            let freed = Arc::clone(&limiter.shared.responses.freed);
            loop {
                let notified = freed.notified();
                if self.try_grant(least, most) {
                    break;
                }
                notified.await;
            }
        };
        timeout(WAIT_TIMEOUT, granted).await.map_err(|_| EtcdError::OverBudget)
    }

    /// Tries to raise the granted memory to `most` bytes, or as close to that as `threshold`
    /// allows. If not even `least` bytes are allowed, changes nothing and returns false.
    fn try_grant(&mut self, least: usize, most: usize) -> bool {
        let mut free_bytes = lock(&self.limiter.shared.responses.free_bytes);
        let caller_bytes = &self.limiter.responses.bytes;
        let allowed =
            threshold(*free_bytes + self.granted_bytes, caller_bytes.load(Relaxed) - self.granted_bytes);
        if allowed < least {
            return false;
        }

        let more = allowed.min(most).saturating_sub(self.granted_bytes);
        *free_bytes -= more;
        caller_bytes.fetch_add(more, Relaxed);
        self.granted_bytes += more;
        true
    }

    fn shrink_to(&mut self, bytes: usize) {
        let excess @ 1.. = self.granted_bytes.saturating_sub(bytes) else { return };
        let budget = &self.limiter.shared.responses;
        {
            let mut free_bytes = lock(&budget.free_bytes);
            *free_bytes += excess;
            self.limiter.responses.bytes.fetch_sub(excess, Relaxed);
            self.granted_bytes = bytes;
        }
        budget.freed.notify_waiters();
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.shrink_to(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::{Caller, Limiters};

    const MIB: usize = 1 << 20;

    /// Callers that share a budget of 40 MiB.
    fn callers<const N: usize>() -> [Arc<CallerLimiter>; N] {
        let shared = Limiters::new(&Default::default(), 304 << 20);
        std::array::from_fn(|number| shared.of(Caller::User(number.to_string())))
    }

    /// As many shares of this size as the caller gets.
    fn fill(caller: &Arc<CallerLimiter>, bytes: usize) -> Vec<Share> {
        let take = |_| {
            let mut share = Share::new(caller);
            share.add_result(bytes).ok().map(|()| share)
        };
        (0..100).map_while(take).collect()
    }

    #[test]
    fn i14_all_callers_share_one_budget_and_none_takes_all_of_it() {
        let callers = callers::<4>();
        let held = callers.each_ref().map(|caller| fill(caller, MIB));
        assert_eq!(held.each_ref().map(Vec::len), [31, 6, 1, 1]);
        assert_eq!(fill(&callers[0], EXEMPT_BYTES).len(), 100, "a small response waits");

        drop(held);
        assert_eq!(fill(&callers[3], MIB).len(), 31);
    }

    #[tokio::test(start_paused = true)]
    async fn requests_that_fit_only_one_at_a_time_all_finish() {
        let read = async |caller: &Arc<CallerLimiter>| {
            let mut share = Share::new(caller);
            while share.result_bytes() < 29 * MIB {
                if share.add_result(MIB).is_err() {
                    share.wait_to_retry(0).await.unwrap();
                }
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
            assert!(matches!(share.add_result(MIB), Err(EtcdError::ResponseTooLarge { .. })));
        };
        futures::future::join_all(callers::<3>().iter().cycle().take(9).map(read)).await;
    }
}
