//! How backups, archives and restores wait: they retry with exponential backoff, say what they wait
//! for, and give up after a minute without progress. Only an archiver never gives up.

use std::time::Duration;

use synod_protocol::Backoff;
use tokio::time::{Instant, sleep};

/// The time without progress after which a backup or a restore gives up.
pub(crate) const STALL_TIMEOUT: Duration = Duration::from_secs(60);
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(2));
/// A shorter wait isn't reported.
const QUIET_PERIOD: Duration = Duration::from_secs(1);
/// The shortest time between two reports.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);

/// The wait of one task for its next step.
#[derive(Debug)]
pub(crate) struct Waiter {
    progress_at: Instant,
    give_up_at: Instant,
    failures: u32,
    /// The last reason that was reported in this wait, and when.
    reported: Option<(String, Instant)>,
}

impl Waiter {
    pub(crate) fn new() -> Waiter {
        let now = Instant::now();
        Waiter { progress_at: now, give_up_at: now + STALL_TIMEOUT, failures: 0, reported: None }
    }

    /// A step has succeeded.
    pub(crate) fn on_progress(&mut self, mut report: impl FnMut(&str)) {
        if std::mem::replace(self, Waiter::new()).reported.is_some() {
            report("it works again");
        }
    }

    /// The task still waits, but the cluster is working towards the end of that wait.
    pub(crate) fn extend(&mut self) {
        self.give_up_at = Instant::now() + STALL_TIMEOUT;
    }

    /// The time since the last step.
    pub(crate) fn elapsed(&self) -> Duration {
        self.progress_at.elapsed()
    }

    /// Whether it is time to give up.
    pub(crate) fn has_expired(&self) -> bool {
        Instant::now() >= self.give_up_at
    }

    /// Reports why the task waits, unless the wait is young, or that was said lately.
    pub(crate) fn explain(&mut self, reason: &str, mut report: impl FnMut(&str)) {
        let is_due = match &self.reported {
            None => self.elapsed() >= QUIET_PERIOD,
            Some((last, at)) => last != reason && at.elapsed() >= REPORT_INTERVAL,
        };
        if is_due {
            report(&format!("waits, and tries again: {reason}"));
            self.reported = Some((reason.into(), Instant::now()));
        }
    }

    /// A step has failed: explains why, and pauses before the next attempt.
    pub(crate) async fn pause(&mut self, reason: &str, report: impl FnMut(&str)) {
        self.explain(reason, report);
        sleep(BACKOFF.delay(self.failures)).await;
        self.failures = self.failures.saturating_add(1);
    }
}
