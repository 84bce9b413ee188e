//! Fair scheduling of a worker thread among its callers (A8).
//!
//! Calls wait in two places that the gateway controls: in the thread's queue of runnable tasks, and
//! in the connection to a learner that the thread's anonymous callers share.
//!
//! One pass through the runnable tasks is a round of deficit round robin. A caller that has used
//! its quantum waits for the next pass, which follows without a pause. The connection is kept short
//! by a window on each caller's lists, whose sizes are estimated from its earlier ones. Neither
//! applies to a caller that has the thread to itself.

use std::cell::RefCell;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use synod_link::host;
use synod_protocol::fair_scheduling::{self, RoundRobin};
use tokio::sync::{SemaphorePermit, oneshot};

use super::CallerLimiter;
use crate::error::EtcdError;
use crate::limits::request_size::LARGE_MESSAGE_BYTES;

/// The fixed cost of a call, in bytes. HTTP makes a call more expensive here than in a learner.
const CALL_BYTES: u64 = 8 * fair_scheduling::CALL_BYTES;
/// A caller has the thread to itself after this many calls in a row.
const ALONE_CALLS: u64 = 1 << 14;
/// Bytes of lists that one caller may be fetching at once. It may always fetch two lists.
pub(super) const LIST_WINDOW_BYTES: usize = 4 << 20;

thread_local! {
    static WORKER: RefCell<Option<Worker>> = const { RefCell::new(None) };
}

/// The scheduler of one worker thread.
struct Worker {
    /// Each caller's waiting calls: their cost, and how they are woken.
    queue: RoundRobin<u64, (u64, oneshot::Sender<()>)>,
    /// The number of calls so far.
    calls: u64,
    last_caller: u64,
    /// The number of the call from which `last_caller` has the thread to itself.
    alone_from: u64,
    /// Whether the task of [`run_rounds`] exists.
    has_rounds: bool,
}

impl Worker {
    fn is_contended(&self) -> bool {
        self.calls < self.alone_from
    }

    /// Counts a call of `caller`. Returns whether the thread has other callers too.
    fn on_call(&mut self, caller: u64) -> bool {
        self.calls += 1;
        if std::mem::replace(&mut self.last_caller, caller) != caller {
            self.alone_from = self.calls + ALONE_CALLS;
        }
        self.is_contended()
    }

    /// Charges a call, or queues it and returns what it must wait for.
    fn charge_or_queue(&mut self, caller: u64, cost: u64) -> Option<oneshot::Receiver<()>> {
        let turn = if self.queue.credit(caller) > 0 {
            self.queue.charge(caller, cost);
            None
        } else {
            let (wake, turn) = oneshot::channel();
            self.queue.push_back(caller, (cost, wake), 0);
            Some(turn)
        };
        // A round also forgets the accounts of callers that have left (I14).
        let needs_round = turn.is_some() || self.calls.is_multiple_of(ALONE_CALLS);
        if needs_round && !std::mem::replace(&mut self.has_rounds, true) {
            tokio::spawn(run_rounds());
        }
        turn
    }

    /// Wakes the calls of the next round. Returns false if none has waited.
    fn next_round(&mut self) -> bool {
        self.has_rounds = self.queue.next_round() > 0;
        while let Some((caller, (cost, wake))) = self.queue.pop() {
            // A call that was cancelled costs nothing.
            if wake.send(()).is_ok() {
                self.queue.charge(caller, cost);
            }
        }
        self.has_rounds
    }
}

/// Begins a round whenever the thread has polled its sockets and its other tasks, while calls wait.
async fn run_rounds() {
    tokio::task::yield_now().await;
    while WORKER.with_borrow_mut(|worker| worker.as_mut().is_some_and(Worker::next_round)) {
        tokio::task::yield_now().await;
    }
}

/// A list's place in its caller's window. When it is dropped, it corrects the caller's estimate.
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
                alone_from: 0,
                has_rounds: false,
            }))
        })
    }

    /// Waits for the caller's turn, and charges a call, or the next part of one, of `bytes`.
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

    /// Charges work that must not wait, or is already done.
    pub(crate) fn charge(&self, bytes: usize) {
        self.with_worker(|worker| {
            if worker.is_contended() {
                worker.queue.charge(self.account, bytes as u64);
            }
        });
    }

    /// Waits until the caller's window has space for another list.
    pub(crate) async fn begin_list(&self) -> ListPermit<'_> {
        let mut window = None;
        if self.with_worker(|worker| worker.is_contended()) {
            let estimate = self.list_bytes.load(Relaxed).min(LIST_WINDOW_BYTES / 2);
            window = self.list_window.acquire_many(estimate as u32).await.ok();
        }
        ListPermit { limiter: self, _window: window, fetched_bytes: 0 }
    }

    /// Waits until the caller may begin a job whose memory is known only afterwards, such as a list
    /// of all leases. It has at most two at once.
    pub(crate) async fn begin_job(&self) -> Option<SemaphorePermit<'_>> {
        self.jobs.acquire().await.ok()
    }

    /// Runs work whose duration grows with `bytes`. Large work runs on another thread, so that this
    /// thread keeps serving. A caller has at most two such jobs at once.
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
            // The job continues if the call is cancelled, so the thread holds the permits.
            let _permits = [permit, shared_permit];
            work()
        });
        job.await.map_err(|_| EtcdError::internal("a job on another thread has panicked"))
    }
}
