//! Identifies the connection that a request came from, and logs denied requests.
//!
//! Anyone who can reach a port can cause denials at any rate, so the log is rate-limited. In each
//! `LOG_INTERVAL`, it has at most one line per pair of user and address, and at most `MAX_LINES`
//! lines in total. The other denials are only counted.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use synod_link::LinkError;
use synod_protocol::printable;
use tokio::sync::Notify;
use tokio::time::Instant;
use tonic::Status;
use tracing::warn;

use crate::error::{TooLarge, details, is_denial, is_too_large};
use crate::read_progress::ReadProgress;

/// The period to which the limits on log lines apply.
const LOG_INTERVAL: Duration = Duration::from_secs(10);
/// The maximum number of lines per `LOG_INTERVAL`.
const MAX_LINES: usize = 16;
/// User names are truncated to this length.
const MAX_NAME_CHARS: usize = 128;

/// The client at the other end of a connection.
#[derive(Debug)]
pub(crate) struct Peer {
    address: IpAddr,
    denials: Arc<DenialLog>,
    eviction: Notify,
}

impl Peer {
    pub(crate) fn new(address: IpAddr, denials: Arc<DenialLog>) -> Arc<Peer> {
        Arc::new(Peer { address: address.to_canonical(), denials, eviction: Notify::new() })
    }

    pub(crate) fn address(&self) -> IpAddr {
        self.address
    }

    /// Logs why the client's TLS handshake failed. I/O errors other than invalid data aren't
    /// logged, because they occur when a client merely disconnects, as a TCP health check does.
    pub(crate) fn log_refusal(&self, error: &LinkError) {
        if matches!(error, LinkError::Io(error) if error.kind() != ErrorKind::InvalidData) {
            return;
        }
        let why = error.to_string();
        if self.denials.admit_refusal(&why, self.address) {
            warn!("refused a connection from {}: {}", self.address, printable(&why));
        }
    }

    /// Completes when `Origin::evict` requests that the connection be closed.
    pub(crate) async fn evicted(&self) {
        self.eviction.notified().await;
    }
}

/// The connection and the method of one request.
#[derive(Clone, Debug)]
pub(crate) struct Origin {
    peer: Arc<Peer>,
    method: &'static str,
    /// The client's progress in reading the response. It is tracked only for watch streams.
    progress: Option<ReadProgress>,
}

impl Origin {
    pub(crate) fn new(peer: &Arc<Peer>, method: &'static str) -> Origin {
        Origin { peer: Arc::clone(peer), method, progress: (method == "Watch").then(ReadProgress::new) }
    }

    pub(crate) fn method(&self) -> &'static str {
        self.method
    }

    pub(crate) fn progress(&self) -> Option<&ReadProgress> {
        self.progress.as_ref()
    }

    /// Logs `status` if it denies access, or rejects the request as too large. `user` is empty for
    /// an anonymous client.
    pub(crate) fn log_denial(&self, user: &str, status: &Status) {
        if is_too_large(status) && self.peer.denials.admit_refusal("too large", self.peer.address) {
            let why = details::cause(status).unwrap_or_else(|| status.message().into());
            warn!("refused {} from {}: {why}; {TooLarge}", self.method, self.peer.address);
        }
        if !is_denial(status) {
            return;
        }

        let user: String = user.chars().take(MAX_NAME_CHARS).collect();
        let (address, method) = (self.peer.address, self.method);
        let Some(unlogged) = self.peer.denials.admit(&user, address) else { return };

        let who = if user.is_empty() { "no user".into() } else { format!("user {user:?}") };
        let others =
            if unlogged > 0 { format!("; {unlogged} earlier denials weren't logged") } else { String::new() };
        warn!("denied {method} for {who} from {address}: {}{others}", status.message());
    }

    /// Closes the connection of a client that has stopped reading.
    pub(crate) fn evict(&self, why: &str) {
        warn!(address = %self.peer.address, %why, "closing a client connection");
        self.peer.eviction.notify_one();
    }
}

/// The rate limiter for a gateway's log messages about denials.
#[derive(Debug, Default)]
pub(crate) struct DenialLog(Mutex<Interval>);

#[derive(Debug, Default)]
struct Interval {
    began: Option<Instant>,
    logged: BTreeSet<(String, IpAddr)>,
    /// The number of denials that were suppressed since the last log message.
    unlogged: u64,
}

impl Interval {
    /// Returns whether a line about `subject` at `address` may be logged, and counts that line.
    /// `subject` is a user name or the reason for a refusal. Returns false if this pair was already
    /// logged in the current interval, or if the interval has `MAX_LINES` lines.
    fn claim_line(&mut self, subject: &str, address: IpAddr) -> bool {
        if self.began.is_none_or(|began| began.elapsed() >= LOG_INTERVAL) {
            self.began = Some(Instant::now());
            self.logged.clear();
        }
        self.logged.len() < MAX_LINES && self.logged.insert((subject.into(), address))
    }
}

impl DenialLog {
    /// Returns `None` if this denial must not be logged. Otherwise returns the number of denials
    /// that were suppressed since the last log message.
    fn admit(&self, user: &str, address: IpAddr) -> Option<u64> {
        let mut interval = self.0.lock();
        if interval.claim_line(user, address) {
            return Some(std::mem::take(&mut interval.unlogged));
        }
        interval.unlogged += 1;
        None
    }

    /// Returns whether a failed TLS handshake or an oversized request may be logged. Such a line
    /// counts towards `MAX_LINES`, like the line for a denial. If it is suppressed, `unlogged`
    /// doesn't increase.
    fn admit_refusal(&self, why: &str, address: IpAddr) -> bool {
        self.0.lock().claim_line(why, address)
    }
}

#[tokio::test(start_paused = true)]
async fn a_flood_of_denials_gets_few_lines_and_hides_no_other_caller() {
    let (log, address) = (DenialLog::default(), IpAddr::from([127, 0, 0, 1]));
    assert_eq!((0..1_000).filter_map(|_| log.admit("noisy", address)).count(), 1);
    assert_eq!(log.admit("other", address), Some(999));
    assert_eq!((0..1_000).filter_map(|name| log.admit(&name.to_string(), address)).count(), MAX_LINES - 2);
    tokio::time::sleep(LOG_INTERVAL).await;
    assert!(log.admit("noisy", address).is_some());
}

#[tokio::test(start_paused = true)]
async fn other_refusals_leave_the_count_of_suppressed_denials_alone() {
    let log = DenialLog::default();
    let address = IpAddr::from([127, 0, 0, 1]);
    assert_eq!((0..10).filter_map(|_| log.admit("noisy", address)).count(), 1);
    assert_eq!((0..5).filter(|_| log.admit_refusal("too large", address)).count(), 1);
    assert_eq!(log.admit("other", address), Some(9), "the count of denials is wrong");
}
