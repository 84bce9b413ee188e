//! Shares a worker thread's time fairly among tenants (rule A8: no user can take all the time). A
//! tenant, or `Caller`, is a user or the address of an anonymous client.
//!
//! Requests queue in two places that the gateway controls:
//!
//! - In the thread's queue of runnable tasks. The tenants share this queue by deficit round robin.
//!   A tenant that has used its quantum waits for the next round. That round begins as soon as the
//!   thread has polled its other runnable tasks.
//! - On the connection to a learner. All anonymous clients of a thread use the same connection,
//!   even if they are different tenants. One tenant's large lists (range reads) would delay the
//!   others there. So each tenant has a *window*, which limits the total size of the lists that it
//!   is fetching at once. The size of a list is estimated from the tenant's earlier lists.
//!
//! Neither limit applies to a tenant that has the thread to itself.

use std::cell::RefCell;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use synod_link::host;
use synod_protocol::fair_scheduling::{self, RoundRobin};
use tokio::sync::{SemaphorePermit, oneshot};

use super::CallerLimiter;
use crate::error::EtcdError;
use crate::limits::request_size::LARGE_MESSAGE_BYTES;

/// The fixed cost of a request, to which the request's size is added. Costs are measured in bytes.
/// The fixed cost is higher than in a learner, because a gateway also has to process HTTP.
const CALL_BYTES: u64 = 8 * fair_scheduling::CALL_BYTES;
/// A tenant counts as having the thread to itself after this many requests without any from another
/// tenant.
const UNCONTENDED_AFTER_CALLS: u64 = 1 << 14;
/// Maximum estimated bytes of the lists that one tenant is fetching at once. An estimate is capped
/// at half of this window, so two lists always fit.
pub(super) const LIST_WINDOW_BYTES: usize = 4 << 20;

thread_local! {
    static WORKER: RefCell<Option<Worker>> = const { RefCell::new(None) };
}

/// The scheduler of one worker thread.
struct Worker {
    /// Each tenant's waiting requests, as the request's cost and the channel that wakes it.
    queue: RoundRobin<u64, (u64, oneshot::Sender<()>)>,
    /// The number of requests that this thread has scheduled so far.
    calls: u64,
    last_caller: u64,
    /// Once `calls` reaches this value, `last_caller` counts as having the thread to itself.
    uncontended_from: u64,
    /// Whether a task is running [`run_rounds`].
    is_running_rounds: bool,
}

impl Worker {
    fn is_contended(&self) -> bool {
        self.calls < self.uncontended_from
    }

    /// Counts a request of the tenant `caller`. Returns whether another tenant has used the thread
    /// recently.
    fn on_call(&mut self, caller: u64) -> bool {
        self.calls += 1;
        if std::mem::replace(&mut self.last_caller, caller) != caller {
            self.uncontended_from = self.calls + UNCONTENDED_AFTER_CALLS;
        }
        self.is_contended()
    }

    /// Charges a request if its tenant has credit left in this round. Otherwise queues the request,
    /// and returns the channel that signals its turn.
    fn charge_or_queue(&mut self, caller: u64, cost: u64) -> Option<oneshot::Receiver<()>> {
        let turn = if self.queue.credit(caller) > 0 {
            self.queue.charge(caller, cost);
            None
        } else {
            let (wake, turn) = oneshot::channel();
            self.queue.push_back(caller, (cost, wake), 0);
            Some(turn)
        };

        // Run a round now and then even if no request waits, because a round also drops the
        // accounts of idle tenants (rule I14: memory stays bounded).
        let needs_round = turn.is_some() || self.calls.is_multiple_of(UNCONTENDED_AFTER_CALLS);
        if needs_round && !std::mem::replace(&mut self.is_running_rounds, true) {
            tokio::spawn(run_rounds());
        }
        turn
    }

    /// Starts the next round, and wakes the requests whose turn it is. Returns false if no request
    /// was waiting.
    fn next_round(&mut self) -> bool {
        self.is_running_rounds = self.queue.next_round() > 0;
        while let Some((caller, (cost, wake))) = self.queue.pop() {
            // A cancelled request costs nothing.
            if wake.send(()).is_ok() {
                self.queue.charge(caller, cost);
            }
        }
        self.is_running_rounds
    }
}

/// Runs rounds for as long as requests are waiting. Yields before each round, so that the thread
/// polls its sockets and its other tasks first.
async fn run_rounds() {
    tokio::task::yield_now().await;
    while WORKER.with_borrow_mut(|worker| worker.as_mut().is_some_and(Worker::next_round)) {
        tokio::task::yield_now().await;
    }
}

/// The part of a tenant's window that one list occupies. Dropping the permit updates the tenant's
/// size estimate with the bytes that the list actually fetched.
pub(crate) struct ListPermit<'a> {
    limiter: &'a CallerLimiter,
    _window: Option<SemaphorePermit<'a>>,
    fetched_bytes: usize,
}

impl ListPermit<'_> {
    /// Counts a page that was fetched.
    pub(crate) fn add(&mut self, bytes: usize) {
        self.fetched_bytes += bytes;
    }
}

impl Drop for ListPermit<'_> {
    fn drop(&mut self) {
        let estimate = &self.limiter.list_bytes;
        estimate.store(estimate.load(Relaxed).midpoint(self.fetched_bytes), Relaxed);
    }
}

impl CallerLimiter {
    #[inline]
    fn with_worker<T>(&self, work: impl FnOnce(&mut Worker) -> T) -> T {
        WORKER.with_borrow_mut(|worker| {
            work(worker.get_or_insert_with(|| Worker {
                queue: RoundRobin::new(self.shared.quantum_bytes),
                calls: 0,
                last_caller: self.account,
                uncontended_from: 0,
                is_running_rounds: false,
            }))
        })
    }

    /// Waits for the tenant's turn, and charges it the fixed cost of a request plus `bytes`. A
    /// large response also calls this function for each of its parts.
    pub(crate) async fn take_turn(&self, bytes: usize) {
        let turn = self.with_worker(|worker| {
            if worker.on_call(self.account) {
                worker.charge_or_queue(self.account, CALL_BYTES + bytes as u64)
            } else {
                None
            }
        });
        if let Some(turn) = turn {
            // This fails only when the thread ends.
            let _ = turn.await;
        }
    }

    /// Charges the tenant without waiting for its turn, for work that must not wait or is already
    /// done.
    pub(crate) fn charge(&self, bytes: usize) {
        self.with_worker(|worker| {
            if worker.is_contended() {
                worker.queue.charge(self.account, bytes as u64);
            }
        });
    }

    /// Waits until the tenant's window has space for another list.
    pub(crate) async fn begin_list(&self) -> ListPermit<'_> {
        let mut window = None;
        if self.with_worker(|worker| worker.is_contended()) {
            let estimate = self.list_bytes.load(Relaxed).min(LIST_WINDOW_BYTES / 2);
            window = self.list_window.acquire_many(estimate as u32).await.ok();
        }
        ListPermit { limiter: self, _window: window, fetched_bytes: 0 }
    }

    /// Waits until the tenant may begin a job whose memory use is known only afterwards, such as
    /// listing all leases. A tenant runs at most two jobs at once.
    pub(crate) async fn begin_job(&self) -> Option<SemaphorePermit<'_>> {
        self.jobs.acquire().await.ok()
    }

    /// Runs `work`, whose duration grows with `bytes`. Large work runs on a blocking thread, so
    /// that this thread keeps serving. It then counts as one of the tenant's two concurrent jobs.
    pub(crate) async fn offload<T: Send + 'static>(
        &self,
        bytes: usize,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, EtcdError> {
        if bytes <= LARGE_MESSAGE_BYTES {
            return Ok(work());
        }

        let permit = Arc::clone(&self.jobs).acquire_owned().await;
        let shared_permit = Arc::clone(&self.shared.offloaded_jobs).acquire_owned().await;
        let job = host::spawn_blocking(move || {
            // The job continues if the request is cancelled, so the blocking thread holds the
            // permits.
            let _permits = [permit, shared_permit];
            work()
        });
        job.await.map_err(|_| EtcdError::internal("a job on another thread panicked"))
    }
}
