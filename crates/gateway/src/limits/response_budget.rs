//! One memory budget for all responses in flight, whoever their callers are (I14).
//!
//! A response's size is known only as its data arrives. A request whose data doesn't fit drops it,
//! waits for that much memory, and reads again. So waiting requests don't block each other.
//!
//! Each caller must leave memory free in proportion to what it holds, so that it can't starve the
//! others (A8). These are the dynamic thresholds of Choudhury and Hahne (1998).

use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::timeout;

use super::CallerLimiter;
use crate::error::EtcdError;
use crate::util::lock;

/// A response up to this size takes no lock and never waits. Only its caller's quota counts it.
const EXEMPT_BYTES: usize = 4 << 10;
/// A share grows by this much more than it needs, so that a list doesn't take the lock for each
/// key.
const SLACK_BYTES: usize = 16 << 10;
/// How long a request waits for memory. Its holders may read very slowly.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug)]
pub(super) struct ResponseBudget {
    total_bytes: usize,
    free_bytes: Mutex<usize>,
    /// Signals that memory was freed. Each waiting request has a clone.
    freed: Arc<Notify>,
}

impl ResponseBudget {
    /// The budget of a process with this memory limit.
    pub(super) fn new(memory_bytes: u64) -> ResponseBudget {
        let total_bytes = synod_daemon::response_budget_bytes(memory_bytes);
        let total_bytes = usize::try_from(total_bytes).unwrap_or(usize::MAX);
        ResponseBudget { total_bytes, free_bytes: total_bytes.into(), freed: Arc::default() }
    }
}

/// The largest new share of a caller that holds `caller_bytes` already. It leaves free a quarter of
/// what the caller then holds, and another eighth of itself for the caller's smaller responses.
fn threshold(free_bytes: usize, caller_bytes: usize) -> usize {
    free_bytes.saturating_sub(caller_bytes / 4) / 11 * 8
}

/// One caller's use of the budget.
#[derive(Debug, Default)]
pub(super) struct CallerUsage {
    /// The sum of its shares. It changes only under the budget's lock.
    bytes: AtomicUsize,
    /// Its waiting requests queue here, so freed memory wakes only one of them.
    queue: tokio::sync::Mutex<()>,
}

/// The part of the budget that one response holds until this is dropped.
#[derive(Debug)]
pub(crate) struct Share {
    limiter: Arc<CallerLimiter>,
    /// Data that must be in memory at once, such as the results of a transaction.
    result_bytes: usize,
    /// Data that passes through, such as the pages of a list.
    buffer_bytes: usize,
    /// What it has taken from the budget.
    granted_bytes: usize,
}

impl Share {
    #[inline]
    pub(crate) fn new(limiter: &Arc<CallerLimiter>) -> Share {
        Share { limiter: Arc::clone(limiter), result_bytes: 0, buffer_bytes: 0, granted_bytes: 0 }
    }

    /// Waits for the buffers of a stream. A stream is never too large, and must not need the budget
    /// to be empty, so it counts as at most half of the largest share.
    pub(crate) async fn for_stream(limiter: &Arc<CallerLimiter>, bytes: usize) -> Result<Share, EtcdError> {
        let mut share = Share::new(limiter);
        let bytes = bytes.min(share.max_bytes() / 2);
        if share.add_buffer(bytes).is_err() {
            share.wait_for_grant(bytes, bytes).await?;
        }
        Ok(share)
    }

    /// Whether this caller holds any part of the budget.
    #[inline]
    pub(crate) fn is_held_by(limiter: &CallerLimiter) -> bool {
        limiter.responses.bytes.load(Relaxed) > 0
    }

    /// Whether this caller holds memory while some request waits for it.
    pub(crate) fn is_contested(limiter: &CallerLimiter) -> bool {
        Share::is_held_by(limiter) && Arc::strong_count(&limiter.shared.responses.freed) > 1
    }

    /// Counts results. After [`EtcdError::OverBudget`], drop them and [wait](Share::wait_to_retry).
    pub(crate) fn add_result(&mut self, bytes: usize) -> Result<(), EtcdError> {
        self.result_bytes += bytes;
        if self.result_bytes > self.max_bytes() {
            return Err(EtcdError::ResponseTooLarge { max_bytes: self.max_bytes() });
        }
        self.cover()
    }

    /// The same for buffers, which are never too large.
    pub(crate) fn add_buffer(&mut self, bytes: usize) -> Result<(), EtcdError> {
        self.buffer_bytes += bytes;
        self.cover()
    }

    /// Counts a buffer that only saves time, if three quarters of the budget are free.
    pub(crate) fn add_optional_buffer(&mut self, bytes: usize) -> bool {
        let budget = &self.limiter.shared.responses;
        let has_plenty = *lock(&budget.free_bytes) >= budget.total_bytes / 4 * 3;
        has_plenty && self.add_buffer(bytes).is_ok()
    }

    pub(crate) fn result_bytes(&self) -> usize {
        self.result_bytes
    }

    /// Everything but so many bytes of results has been dropped. The grant stays, for the next
    /// read.
    pub(crate) fn rewind(&mut self, result_bytes: usize) {
        self.result_bytes = result_bytes;
        self.buffer_bytes = 0;
    }

    /// Gives back the part of the grant that isn't needed.
    pub(crate) fn trim(&mut self) {
        self.shrink_to(self.needed_bytes());
    }

    /// [Rewinds](Share::rewind), and waits for the memory that the failed attempt needed. It takes
    /// up to twice as much, since that attempt may not have seen all the data.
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

    /// Raises the grant towards `most`, if it can reach `least`.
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
