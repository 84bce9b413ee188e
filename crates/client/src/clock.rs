//! Deadlines and timers for client operations that take several round trips, such as transactions.
//!
//! The timers run on a separate thread, which starts when the first timer is set. So they fire
//! under any executor, even while the client's runtime is blocked. In a simulated cluster, they use
//! the current runtime's clock instead.

use std::sync::LazyLock;
use std::time::Duration;

use synod_link::host;
use tokio::runtime::{Builder, Handle};
use tokio::time::{Instant, Sleep};

/// Longer durations are capped at this value, so that adding them to an `Instant` can't overflow.
pub(crate) const FOREVER: Duration = Duration::from_secs(30 * 365 * 86_400);
/// The most time that a [`Deadline`] reserves for the reply to a commit.
const MAX_COMMIT_RESERVE: Duration = Duration::from_secs(1);
/// The longest pause after a conflict.
const MAX_CONFLICT_PAUSE: Duration = Duration::from_millis(100);

/// Waits until `time`.
pub(crate) fn sleep_until(time: Instant) -> Sleep {
    static TIMERS: LazyLock<Handle> = LazyLock::new(|| {
        let runtime = Builder::new_current_thread().enable_time().build().expect("timers need no resources");
        let handle = runtime.handle().clone();
        let thread = std::thread::Builder::new().name("synod-timers".into());
        thread.spawn(move || runtime.block_on(std::future::pending::<()>())).expect("a thread starts");
        handle
    });
    let _entered = (!host::is_virtual()).then(|| TIMERS.enter());
    tokio::time::sleep_until(time)
}

/// Returns the output of `future`, or `None` if `time` is reached first.
pub(crate) async fn timeout_at<F: Future>(time: Instant, future: F) -> Option<F::Output> {
    tokio::select! {
        biased;
        output = future => Some(output),
        () = sleep_until(time) => None,
    }
}

/// How long remains until `time`.
pub(crate) fn until(time: Instant) -> Duration {
    time.saturating_duration_since(Instant::now())
}

/// The deadline of an operation that reads, commits, and retries after a conflict.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Deadline {
    /// The time by which the operation must return.
    pub(crate) end: Instant,
    /// No commit (the operation's final write) is sent from this time on. The reply to a later
    /// commit would probably miss `end`, and the caller wouldn't know whether the write took
    /// effect. Giving up instead tells the caller that nothing was written. For example, with a 5 s
    /// deadline, no commit is sent after 4 s.
    pub(crate) last_commit: Instant,
}

impl Deadline {
    pub(crate) fn after(duration: Duration) -> Deadline {
        let end = Instant::now() + duration;
        Deadline { end, last_commit: end - (duration / 5).min(MAX_COMMIT_RESERVE) }
    }

    pub(crate) fn allows_commit(self) -> bool {
        Instant::now() < self.last_commit
    }
}

/// Returns a random pause before the next attempt. `conflicts` is the number of conflicts so far,
/// and `attempt` is the duration of the last attempt.
///
/// The backoff is linear instead of exponential, because long pauses would starve the operations
/// that keep losing. Progress doesn't depend on the pauses, since one writer wins every conflict.
/// The pauses only reduce the load, so they can be short.
pub(crate) fn conflict_pause(attempt: Duration, conflicts: u32) -> Duration {
    attempt.saturating_mul(conflicts.min(8)).min(MAX_CONFLICT_PAUSE).mul_f64(host::random())
}
