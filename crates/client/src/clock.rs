//! Deadlines and timers for the calls that take several round trips.
//!
//! The timers run on a thread of their own, which starts when the first one is set. So they fire
//! in any executor, and also while the client's runtime is blocked. A virtual host has only
//! its runtime's clock.

use std::sync::LazyLock;
use std::time::Duration;

use synod_link::host;
use tokio::runtime::{Builder, Handle};
use tokio::time::{Instant, Sleep};

/// Longer durations count as this one, so that no sum with a point in time overflows.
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

/// The output of `future`, unless `time` comes first.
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

/// The deadline of a call that reads, commits, and begins again after a conflict.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Deadline {
    /// When the call ends.
    pub(crate) end: Instant,
    /// No commit is sent from then on. It would likely end as unknown, whereas giving up is a
    /// failure for certain.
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

/// A random pause after this many conflicts, of which the last one took `attempt`. The backoff is
/// only linear: each conflict has a winner, so a pause saves load but no progress, and a long one
/// would starve the losers.
pub(crate) fn conflict_pause(attempt: Duration, conflicts: u32) -> Duration {
    attempt.saturating_mul(conflicts.min(8)).min(MAX_CONFLICT_PAUSE).mul_f64(host::random())
}
