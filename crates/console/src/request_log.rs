//! The slow request log: logs a warning for each request that takes longer than the setting
//! `slow_request_ms`. If a process runs a learner and a gateway, they share this log.
//!
//! During an outage every request is slow, so only a limited number of lines is logged in each time
//! window. Further requests are "suppressed": they are only counted. Each client may use only a
//! part of a window's lines, so that a busy client doesn't hide the others.
//!
//! This module also has the switch for the gateway's part of the audit log.

use std::net::IpAddr;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use synod_protocol::cluster::Settings;
use synod_protocol::request_log::{LoggedKeys, SLOW_TARGET, loggable};

use crate::line_queue::LineQueue;
use crate::log;
use crate::metrics::MetricsPage;

const WINDOW: Duration = Duration::from_secs(10);
/// Maximum number of lines in a window.
const MAX_LINES: usize = 100;
/// Maximum number of lines in a window that have the same operation, user and client address.
const MAX_SIMILAR_LINES: usize = 5;

static SLOW_LOG: OnceLock<SlowLog> = OnceLock::new();
static IS_AUDITED: AtomicBool = AtomicBool::new(false);

/// Applies the logging settings of a process that may run a gateway. Like
/// [`SlowLog::configure`], it does nothing unless the process's ordinary log is set up.
pub fn configure(settings: &Settings) {
    SlowLog::configure(settings);
    IS_AUDITED.fetch_or(settings.audit_log && log::has_begun(), Relaxed);
}

/// Whether this process's gateway writes to the audit log.
#[inline]
pub fn is_audited() -> bool {
    IS_AUDITED.load(Relaxed)
}

/// The slow request log of this process.
#[derive(Debug)]
pub struct SlowLog {
    threshold: Duration,
    has_keys: bool,
    limit: Mutex<RateLimit>,
}

/// The details of a finished request, for its line in the slow request log.
#[derive(Debug)]
pub struct Finished<'a> {
    /// The name of the operation, such as `get`.
    pub operation: &'static str,
    /// The user's name, or an empty string if the request has no user.
    pub user: &'a str,
    /// The client's address.
    pub client: IpAddr,
    /// The request's key or key range. Present only if the log is configured to [include
    /// keys](SlowLog::has_keys).
    pub keys: Option<&'a LoggedKeys>,
    /// The size of the response.
    pub response_bytes: u64,
    /// How long the request took.
    pub duration: Duration,
}

impl SlowLog {
    /// Enables the slow request log if the setting `slow_request_ms` is above 0. Its lines go to
    /// the process's ordinary log, so this does nothing unless the `log` module has already set
    /// that up.
    pub fn configure(settings: &Settings) {
        if settings.slow_request_ms > 0 && log::has_begun() {
            SLOW_LOG.get_or_init(|| SlowLog::new(settings));
        }
    }

    fn new(settings: &Settings) -> SlowLog {
        SlowLog {
            threshold: Duration::from_millis(settings.slow_request_ms),
            has_keys: settings.slow_request_keys,
            limit: Mutex::default(),
        }
    }

    /// The log, if it is enabled.
    #[inline]
    pub fn get() -> Option<&'static SlowLog> {
        SLOW_LOG.get()
    }

    /// Whether a request of this duration belongs in the log.
    #[inline]
    pub fn is_slow(&self, duration: Duration) -> bool {
        duration > self.threshold
    }

    /// Whether lines include keys.
    #[inline]
    pub fn has_keys(&self) -> bool {
        self.has_keys
    }

    /// Logs a slow request. If the rate limit is reached, the request is only counted as
    /// suppressed.
    #[cold]
    pub fn write(&self, request: &Finished<'_>) {
        let admitted = self.limit.lock().admit(Instant::now(), request);
        let Some(suppressed) = admitted else { return };

        tracing::warn!(
            target: SLOW_TARGET,
            operation = request.operation,
            user = (!request.user.is_empty()).then(|| loggable(request.user.as_bytes())),
            client = %request.client.to_canonical(),
            key = request.keys.map(|keys| keys.key.as_str()),
            range_end = request.keys.and_then(|keys| keys.range_end.as_deref()),
            response_bytes = request.response_bytes,
            duration_ms = request.duration.as_millis() as u64,
            suppressed = (suppressed > 0).then_some(suppressed),
            "slow request"
        );
    }
}

/// Adds the counters of suppressed slow requests and of dropped log lines to `page`.
pub fn add_metrics(page: &mut MetricsPage) {
    let suppressed = SlowLog::get().map_or(0, |log| log.limit.lock().suppressed);
    page.counter(
        "process_slow_requests_suppressed_total",
        "Slow requests that the rate limit kept out of the log",
    )
    .value(suppressed as f64);
    page.counter("process_log_lines_dropped_total", "Lines dropped because the log was blocked or too slow")
        .value(log::stderr_queue().map_or(0, LineQueue::dropped) as f64);
}

#[derive(Debug, Default)]
struct RateLimit {
    window_began: Option<Instant>,
    /// The operation, address and user of each line in this window.
    lines: Vec<(&'static str, IpAddr, String)>,
    /// The total number of slow requests that were not logged.
    suppressed: u64,
    /// How many of the `suppressed` requests the log has reported so far. Each line reports the
    /// number that were suppressed since the previous line.
    reported: u64,
}

impl RateLimit {
    /// Returns `None` if the request must be suppressed. Otherwise, returns the number of requests
    /// that were suppressed since the previous line.
    fn admit(&mut self, now: Instant, request: &Finished<'_>) -> Option<u64> {
        if self.window_began.is_none_or(|began| now >= began + WINDOW) {
            self.window_began = Some(now);
            self.lines.clear();
        }

        let line = (request.operation, request.client, request.user.to_string());
        let similar = self.lines.iter().filter(|other| **other == line);
        if self.lines.len() >= MAX_LINES || similar.count() >= MAX_SIMILAR_LINES {
            self.suppressed += 1;
            return None;
        }

        self.lines.push(line);
        Some(self.suppressed - std::mem::replace(&mut self.reported, self.suppressed))
    }
}

#[test]
fn a_flood_of_slow_requests_is_counted_and_hides_no_other_user() {
    let mut limit = RateLimit::default();
    let mut admit = |now, user: &str| {
        let client = [127, 0, 0, 1].into();
        limit.admit(
            now,
            &Finished { operation: "get", user, client, keys: None, response_bytes: 0, duration: WINDOW },
        )
    };

    let now = Instant::now();
    assert_eq!((0..1_000).filter_map(|_| admit(now, "noisy")).count(), 5);
    assert_eq!(admit(now, "quiet"), Some(995));
    assert_eq!((0..100).filter_map(|user| admit(now, &user.to_string())).count(), 94);
    assert_eq!(admit(now + WINDOW, "noisy"), Some(6));
}
