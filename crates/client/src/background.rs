//! The background state that all clones of a client share: lease renewal, cleanups, and the queues
//! in which counter additions and transactions wait for a contended key. This module also spawns
//! the *driver*, the task that sends the client's requests to the cluster.
//!
//! A *cleanup* is an idempotent write that revokes a lease, or removes a waiter from a lock's
//! queue. It is retried until the cluster replies, and [`Client::close`](crate::Client::close)
//! waits for it.
//!
//! If a program returns from `main`, its tokio runtime stops before any task can send the remaining
//! cleanups. They are then sent from a separate thread.

mod additions;
mod lease_renewal;
mod retry_queues;

use std::collections::BTreeMap;
use std::fmt;
use std::panic::{RefUnwindSafe, UnwindSafe};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::future::join_all;
use parking_lot::{Mutex, MutexGuard};
use synod_link::Affiliation;
use synod_link::host::{self, Spawner};
use synod_protocol::Cluster;
use synod_protocol::command::Operation;
use synod_protocol::rights::Actor;
use tokio::runtime::Builder;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::driver::{DEFAULT_DEADLINE, Driver, DriverHandle};
use crate::fifo_watch;
use crate::outcome::{CallError, Failure};
use additions::Additions;
pub(crate) use additions::parse_count;
use lease_renewal::{LeaseRenewer, TrackedLease};
pub(crate) use lease_renewal::{LeaseStatus, LossPolicy, renew_leases};
use retry_queues::RetryQueues;

/// The pause before a failed request is retried.
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// The total time for which sending cleanups may block the program after the client's runtime has
/// stopped.
const MAX_BLOCKING_CLEANUP: Duration = Duration::from_secs(2);

/// The background state that all clones of a client share.
pub(crate) struct Background {
    /// The runtime in which the client was connected.
    runtime: Spawner,
    leases: LeaseRenewer,
    additions: Additions,
    retry_queues: RetryQueues,
    /// Whether `close` has begun. `close` waits until all receivers of this channel are dropped, so
    /// a task can delay `close` by holding a receiver.
    closing: fifo_watch::Sender<bool>,
    cleanups: Mutex<Cleanups>,
    /// `send_blocking` connects again after the runtime has stopped. It needs this field, and
    /// `actor`, the user on whose behalf the client acts.
    cluster: Cluster,
    actor: Option<Actor>,
    affiliation: Arc<Affiliation>,
}

// A panic never leaves this state partly updated, and programs may pass a client to `catch_unwind`.
impl UnwindSafe for Background {}
impl RefUnwindSafe for Background {}

impl fmt::Debug for Background {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Background").field("is_closing", &self.is_closing()).finish_non_exhaustive()
    }
}

enum Cleanups {
    /// The runtime is running, and its tasks send the cleanups.
    Running {
        /// The cleanups that have had no reply yet, by their IDs.
        pending: BTreeMap<u64, Operation<Bytes>>,
        last_id: u64,
        /// The leases that `close` is revoking. Dropping a `TrackedLease` reports to its holder
        /// that the lease has ended, which isn't true before the revocation. So the leases are kept
        /// here until `close` stops waiting for the cleanups.
        revoking: Vec<TrackedLease>,
    },
    /// The runtime has stopped, so sending a cleanup blocks the thread. The duration is the unused
    /// part of `MAX_BLOCKING_CLEANUP`.
    Stopped(Duration),
    /// `close` has stopped waiting for cleanups, and no more are sent.
    Closed,
}

/// A guard whose `drop` stops lease renewal and sends the remaining cleanups. The driver's task
/// owns the guard, so the guard is dropped when the driver ends or the runtime stops.
struct ShutdownGuard {
    background: Arc<Background>,
    _renewal_task: JoinSet<()>,
}

impl Drop for ShutdownGuard {
    fn drop(&mut self) {
        // Stop renewing the leases, but don't revoke them. That would release a lock whose holder
        // may still be working on another thread. Each lease is revoked later, when its holder
        // drops the lease's handle.
        drop(self.background.leases.stop());
        let mut cleanups = self.background.cleanups();
        if let Cleanups::Running { pending, .. } = &mut *cleanups {
            let pending = std::mem::take(pending).into_values().collect();
            *cleanups = Cleanups::Stopped(self.background.send_blocking(pending, MAX_BLOCKING_CLEANUP));
        }
    }
}

impl Background {
    pub(crate) fn cluster(&self) -> &Cluster {
        &self.cluster
    }

    pub(crate) fn affiliation(&self) -> &Affiliation {
        &self.affiliation
    }

    /// Spawns a new client's driver and its lease renewal task in the current runtime.
    pub(crate) fn spawn(
        cluster: Cluster,
        actor: Option<Actor>,
        deadline: Duration,
    ) -> (Arc<Background>, DriverHandle) {
        let affiliation = Affiliation::of_or_new(&cluster);
        let cluster = affiliation.attached_to(&cluster);
        let background = Arc::new(Background {
            runtime: Spawner::current(),
            leases: LeaseRenewer::default(),
            additions: Additions::default(),
            retry_queues: RetryQueues::default(),
            closing: fifo_watch::Sender::new(false),
            cleanups: Mutex::new(Cleanups::Running {
                pending: BTreeMap::new(),
                last_id: 0,
                revoking: Vec::new(),
            }),
            cluster: cluster.clone(),
            actor: actor.clone(),
            affiliation,
        });

        let (driver, handle) = Driver::new(cluster, deadline, actor);
        let (mut renewal_task, shared, weak) = (JoinSet::new(), Arc::clone(&background), handle.downgrade());
        renewal_task.spawn(host::inherit(async move { shared.leases.run(weak).await }));
        let guard = ShutdownGuard { background: Arc::clone(&background), _renewal_task: renewal_task };
        host::spawn(async move {
            driver.run().await;
            drop(guard);
        });
        (background, handle)
    }

    /// The runtime in which the client's tasks run.
    pub(crate) fn runtime(&self) -> &Spawner {
        &self.runtime
    }

    pub(crate) fn leases(&self) -> &LeaseRenewer {
        &self.leases
    }

    pub(crate) fn additions(&self) -> &Additions {
        &self.additions
    }

    pub(crate) fn retry_queues(&self) -> &RetryQueues {
        &self.retry_queues
    }

    fn cleanups(&self) -> MutexGuard<'_, Cleanups> {
        self.cleanups.lock()
    }

    /// Whether any cleanup is waiting for its reply.
    pub(crate) fn has_cleanups(&self) -> bool {
        matches!(&*self.cleanups(), Cleanups::Running { pending, .. } if !pending.is_empty())
    }

    /// Waits before a retry. The timer runs in the client's runtime, since the runtime that polls
    /// this future may have no timers.
    pub(crate) async fn pause_before_retry(&self) {
        let _stopped = self.runtime.spawn(async { tokio::time::sleep(RETRY_PAUSE).await }).await;
    }

    /// Sends an idempotent write in the background, and retries it until the cluster replies.
    pub(crate) fn clean_up(self: &Arc<Self>, driver: &DriverHandle, operation: Operation<Bytes>) {
        let mut cleanups = self.cleanups();
        let id = match &mut *cleanups {
            Cleanups::Running { pending, last_id, .. } => {
                *last_id += 1;
                pending.insert(*last_id, operation.clone());
                *last_id
            }
            Cleanups::Stopped(remaining) => {
                return *remaining = self.send_blocking(vec![operation], *remaining);
            }
            Cleanups::Closed => return,
        };
        let delays_close = self.closing.subscribe();
        drop(cleanups);

        let (background, driver) = (Arc::clone(self), driver.with_deadline(DEFAULT_DEADLINE));
        // Queue the first attempt before spawning the task, so that it precedes any later request
        // from the program.
        let mut attempt = driver.submit_write(operation.clone());
        self.runtime.spawn(async move {
            loop {
                match async { attempt?.await.unwrap_or(Err(CallError::Unknown)) }.await {
                    // Leave the cleanup in `pending`. If the runtime is stopping, `ShutdownGuard`
                    // will send it.
                    Err(CallError::Failed(Failure::Closed)) => return,
                    Err(error) if error.is_transient() => tokio::time::sleep(RETRY_PAUSE).await,
                    Ok(_) | Err(_) => break,
                }
                attempt = driver.submit_write(operation.clone());
            }
            if let Cleanups::Running { pending, .. } = &mut *background.cleanups() {
                pending.remove(&id);
            }
            drop(delays_close);
        });
    }

    /// Sends cleanups through a new driver on a new thread, and blocks for up to `time`. Returns
    /// the unused part of `time`.
    fn send_blocking(&self, operations: Vec<Operation<Bytes>>, time: Duration) -> Duration {
        // Send nothing in a simulated cluster, whose network another thread can't reach.
        if operations.is_empty() || time.is_zero() || self.runtime.is_virtual() {
            return time;
        }

        let started_at = Instant::now();
        let send = async || {
            let (_background, driver) = Background::spawn(self.cluster.clone(), self.actor.clone(), time);
            join_all(operations.into_iter().map(|operation| driver.write(operation))).await;
            driver.close(time.saturating_sub(started_at.elapsed())).await
        };
        let run = || {
            let Ok(runtime) = Builder::new_current_thread().enable_all().build() else { return };
            // If a cleanup fails, its keys are still deleted when their lease expires.
            let _failed = runtime.block_on(send());
            host::shut_down(runtime);
        };

        std::thread::scope(|scope| drop(std::thread::Builder::new().spawn_scoped(scope, run)));
        time.saturating_sub(started_at.elapsed())
    }

    pub(crate) fn is_closing(&self) -> bool {
        *self.closing.borrow()
    }

    /// Makes `close` wait until the returned receiver is dropped. The receiver's value becomes true
    /// when `close` begins. Returns `None` if `close` has already begun.
    pub(crate) fn delay_close(&self) -> Option<fifo_watch::Receiver<bool>> {
        Some(self.closing.subscribe()).filter(|is_closing| !*is_closing.borrow())
    }

    /// Reports all leases that this client renews as lost to their holders, and then begins to
    /// revoke them. Returns false if the client was closed before, or its runtime has stopped.
    pub(crate) fn begin_close(self: &Arc<Self>, driver: &DriverHandle) -> bool {
        let is_running = matches!(*self.cleanups(), Cleanups::Running { .. });
        if !is_running || self.closing.send_replace(true) {
            return false;
        }

        let leases = self.leases.stop();
        leases.iter().for_each(|lease| self.clean_up(driver, Operation::Revoke { lease: lease.id() }));
        if let Cleanups::Running { revoking, .. } = &mut *self.cleanups() {
            *revoking = leases;
        }
        true
    }

    /// Waits up to `deadline` for the pending cleanups, and accepts no new cleanups afterwards.
    /// Returns whether all of them were answered.
    pub(crate) async fn finish_cleanups(&self, deadline: Duration) -> bool {
        let _timed_out = timeout(deadline, self.closing.closed()).await;
        let cleanups = std::mem::replace(&mut *self.cleanups(), Cleanups::Closed);
        matches!(cleanups, Cleanups::Running { pending, .. } if pending.is_empty())
    }
}
