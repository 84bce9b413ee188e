//! The retry policy of backups, archives and restores. They retry with exponential backoff, and
//! report what they are waiting for. Backups and restores give up after a minute without progress,
//! whereas an archiver never gives up.

use std::time::Duration;

use synod_protocol::Backoff;
use tokio::time::{Instant, sleep};

/// The time without progress after which a backup or a restore gives up.
pub const STALL_TIMEOUT: Duration = Duration::from_secs(60);
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(2));
/// A wait that is shorter than this isn't reported.
const QUIET_PERIOD: Duration = Duration::from_secs(1);
/// The shortest time between two reports.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);

/// The retry state of one task since its last successful step.
#[derive(Debug)]
pub struct Waiter {
    progress_at: Instant,
    give_up_at: Instant,
    failures: u32,
    /// The last reason that was reported in this wait, and when.
    reported: Option<(String, Instant)>,
}

impl Default for Waiter {
    fn default() -> Waiter {
        let now = Instant::now();
        Waiter { progress_at: now, give_up_at: now + STALL_TIMEOUT, failures: 0, reported: None }
    }
}

impl Waiter {
    /// Records that a step has succeeded. If the wait was reported, also reports that it is over.
    pub fn on_progress(&mut self, mut report: impl FnMut(&str)) {
        if std::mem::take(self).reported.is_some() {
            report("the retry succeeded; continuing");
        }
    }

    /// Postpones the deadline. Call this when the cluster is making progress towards what the task
    /// needs, for example while a learner is catching up.
    pub fn extend(&mut self) {
        self.give_up_at = Instant::now() + STALL_TIMEOUT;
    }

    /// The time since the last successful step.
    pub fn elapsed(&self) -> Duration {
        self.progress_at.elapsed()
    }

    /// Whether it is time to give up.
    pub fn has_expired(&self) -> bool {
        Instant::now() >= self.give_up_at
    }

    /// Reports why the task is waiting. Stays silent if the wait has only just begun, if the reason
    /// is unchanged, or if the last report was recent.
    pub fn explain(&mut self, reason: &str, mut report: impl FnMut(&str)) {
        let is_due = match &self.reported {
            None => self.elapsed() >= QUIET_PERIOD,
            Some((last, at)) => last != reason && at.elapsed() >= REPORT_INTERVAL,
        };
        if is_due {
            report(&format!("waiting to retry: {reason}"));
            self.reported = Some((reason.into(), Instant::now()));
        }
    }

    /// Handles a failed step: reports `reason`, and pauses before the next attempt.
    pub async fn pause(&mut self, reason: &str, report: impl FnMut(&str)) {
        self.explain(reason, report);
        sleep(BACKOFF.delay(self.failures)).await;
        self.failures = self.failures.saturating_add(1);
    }
}
