//! The workload of the torture test. Client sessions run on several *simulated hosts*, each of
//! which has its own network links to the cluster. Each session has several *callers*, which are
//! loops that send one put, delete or get at a time. Half of the sessions are repeatedly closed and
//! reopened.
//!
//! The test runs in *rounds*, with one fault each. The requests and replies of a round form its
//! *history*, which is checked for linearizability. Callers don't pause between rounds, so a
//! request belongs to the round in which it begins. Callers are rate-limited, so that a history
//! takes bounded memory however fast the cluster is.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use futures::future::join_all;
use futures::{StreamExt, stream};
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use synod_client::{Client, Options};
use synod_protocol::Cluster;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::history::{KEYS, Request, RoundHistory};

/// Every request must end within this time.
const DEADLINE: Duration = Duration::from_secs(3);
/// Extra time before a request counts as having missed its deadline. This process shares its CPUs
/// with the whole cluster, so its timers may fire late.
const GRACE: Duration = Duration::from_secs(1);
/// Number of concurrent sessions. Half of them are closed and reopened repeatedly.
const SESSIONS: usize = 8;
/// Number of callers per session, each with one request in flight.
const CALLERS: usize = 8;
/// The rate limit: on average, two requests of one caller are at least this far apart.
const MIN_CALL_INTERVAL: Duration = Duration::from_millis(15);
/// The range of lifetimes, in milliseconds, of the sessions that are closed and reopened.
const SESSION_LIFETIME_MS: std::ops::Range<u64> = 200..4_000;
/// Number of concurrent requests while a round's keys are read for the last time and deleted.
const CLEANUP_CONCURRENCY: usize = 64;
/// Maximum number of attempts for each of those cleanup requests.
const CLEANUP_ATTEMPTS: usize = 10;

/// The time of a session's latest successful reply, and the longest interval between two such
/// replies.
#[derive(Clone, Copy, Debug)]
struct ReplyGap {
    last: Instant,
    longest: Duration,
}

impl ReplyGap {
    fn record(&mut self, now: Instant) {
        self.longest = self.longest.max(now - self.last);
        self.last = now;
    }
}

/// The longest time that any session went without a successful reply, for writes and for reads.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Gaps {
    /// The longest time without an answer to a write.
    pub(super) writes: Duration,
    /// The longest time without an answer to a read.
    pub(super) reads: Duration,
}

#[derive(Debug)]
struct Shared {
    history: Mutex<Arc<RoundHistory>>,
    /// For each session, one entry for its writes and one for its reads.
    reply_gaps: Mutex<Vec<[ReplyGap; 2]>>,
    /// The number of requests that didn't end by their deadline.
    missed_deadlines: AtomicU64,
    is_stopped: AtomicBool,
}

/// The running workload.
#[derive(Debug)]
pub(super) struct Workload {
    shared: Arc<Shared>,
    sessions: JoinSet<()>,
    /// The client that reads and deletes the keys of finished rounds.
    cleanup_client: Client,
}

impl Workload {
    /// Starts the sessions, and spreads them over the simulated hosts. `hosts` has the cluster
    /// configuration that each host's clients use.
    pub(super) fn start(hosts: &[Cluster], round: u64, seed: u64) -> Workload {
        let gap = ReplyGap { last: Instant::now(), longest: Duration::ZERO };
        let shared = Arc::new(Shared {
            history: Mutex::new(Arc::new(RoundHistory::new(round, Arc::default()))),
            reply_gaps: Mutex::new(vec![[gap; 2]; SESSIONS]),
            missed_deadlines: AtomicU64::new(0),
            is_stopped: AtomicBool::new(false),
        });

        let options = Options { deadline: DEADLINE };
        let cleanup_client = Client::connect(hosts[0].clone(), options);
        let mut sessions = JoinSet::new();
        for number in 0..SESSIONS {
            let cluster = hosts[number % hosts.len()].clone();
            let random = StdRng::seed_from_u64(seed ^ ((number as u64) << 32));
            sessions.spawn(SessionLoop { number, cluster, random, shared: Arc::clone(&shared) }.run());
        }
        Workload { shared, sessions, cleanup_client }
    }

    /// Starts a new history for subsequent requests, and returns the previous history.
    pub(super) fn start_next_round(&self) -> Arc<RoundHistory> {
        let mut history = self.shared.history.lock();
        let next = Arc::new(history.next());
        std::mem::replace(&mut *history, next)
    }

    /// Resets the longest gaps to zero.
    pub(super) fn reset_gaps(&self) {
        self.shared.reply_gaps.lock().iter_mut().flatten().for_each(|gap| gap.longest = Duration::ZERO);
    }

    /// The longest gaps since the last reset, including those that haven't ended yet.
    pub(super) fn gaps(&self) -> Gaps {
        let now = Instant::now();
        let reply_gaps = self.shared.reply_gaps.lock();
        let longest = |what: usize| {
            let of = |reply_gaps: &[ReplyGap; 2]| reply_gaps[what].longest.max(now - reply_gaps[what].last);
            reply_gaps.iter().map(of).max().unwrap_or_default()
        };
        Gaps { writes: longest(0), reads: longest(1) }
    }

    /// Waits until every session has had an answer to a write and to a read after `since`. Returns
    /// how long that took, or `None` if it takes longer than `limit`.
    pub(super) async fn wait_for_replies(&self, since: Instant, limit: Duration) -> Option<Duration> {
        while !self.shared.reply_gaps.lock().iter().flatten().all(|gap| gap.last >= since) {
            if since.elapsed() > limit {
                return None;
            }
            sleep(Duration::from_millis(1)).await;
        }
        Some(since.elapsed())
    }

    /// Number of requests so far that didn't end by their deadline.
    pub(super) fn missed_deadlines(&self) -> u64 {
        self.shared.missed_deadlines.load(Ordering::Relaxed)
    }

    /// Reads every key of a round for the last time, and deletes it. Returns the number of keys for
    /// which that failed, and the complete history.
    pub(super) async fn close(&self, history: Arc<RoundHistory>) -> (u64, RoundHistory) {
        let missed = AtomicU64::new(0);
        let close = async |key| {
            for request in [Request::Get, Request::Delete] {
                let mut attempts = 0;
                while history.call(0, &self.cleanup_client, key, request.clone()).await.is_err() {
                    attempts += 1;
                    if attempts == CLEANUP_ATTEMPTS {
                        missed.fetch_add(1, Ordering::Relaxed);
                        return;
                    }
                }
            }
        };
        stream::iter(0..KEYS).for_each_concurrent(CLEANUP_CONCURRENCY, close).await;
        // Wait until no request in flight still refers to this history. That doesn't take long,
        // because those requests began at least a round ago, and each has a deadline.
        let mut history = history;
        loop {
            match Arc::try_unwrap(history) {
                Ok(history) => return (missed.into_inner(), history),
                Err(shared) => history = shared,
            }
            sleep(Duration::from_millis(1)).await;
        }
    }

    /// Stops the workload. Each session is closed after its requests have ended.
    pub(super) async fn stop(&mut self) {
        self.shared.is_stopped.store(true, Ordering::Relaxed);
        while self.sessions.join_next().await.is_some() {}
    }

    /// Closes the cleanup client's session, which is the last one that is open.
    pub(super) async fn close_cleanup_session(&self) {
        // If closing fails, the session expires by itself.
        let _ended = self.cleanup_client.close().await;
    }
}

/// Keeps one session running on one host. If the session is closed, the loop opens a new one.
struct SessionLoop {
    number: usize,
    cluster: Cluster,
    random: StdRng,
    shared: Arc<Shared>,
}

impl SessionLoop {
    async fn run(mut self) {
        let mut callers: Vec<_> = (0..CALLERS).map(|caller| self.caller(caller)).collect();
        while !self.shared.is_stopped.load(Ordering::Relaxed) {
            let client = Client::connect(self.cluster.clone(), Options { deadline: DEADLINE });
            let reconnects = self.number % 2 == 1;
            let lifetime = Duration::from_millis(self.random.random_range(SESSION_LIFETIME_MS));
            let until = reconnects.then(|| Instant::now() + lifetime);
            join_all(callers.iter_mut().map(|caller| caller.run(&client, until))).await;
            // A session that can't be closed expires by itself.
            let _closed = client.close().await;
        }
    }

    fn caller(&mut self, caller: usize) -> Caller {
        Caller {
            session: self.number,
            number: (self.number * CALLERS + caller + 1) as u64,
            random: StdRng::from_rng(&mut self.random),
            puts: 0,
            shared: Arc::clone(&self.shared),
        }
    }
}

/// Sends random requests in a session, one at a time.
struct Caller {
    session: usize,
    number: u64,
    random: StdRng,
    puts: u64,
    shared: Arc<Shared>,
}

impl Caller {
    async fn run(&mut self, client: &Client, until: Option<Instant>) {
        let mut next = Instant::now();
        while !self.shared.is_stopped.load(Ordering::Relaxed) && until.is_none_or(|until| next < until) {
            sleep_until(next).await;
            next = next.max(Instant::now() - MIN_CALL_INTERVAL) + MIN_CALL_INTERVAL;

            let request = self.random_request();
            let is_read = matches!(request, Request::Get | Request::GetStale);
            let history = Arc::clone(&self.shared.history.lock());
            let key = self.random.random_range(0..KEYS);
            match timeout(DEADLINE + GRACE, history.call(self.number, client, key, request)).await {
                Ok(Ok(())) => {
                    self.shared.reply_gaps.lock()[self.session][usize::from(is_read)].record(Instant::now());
                }
                Ok(Err(_)) => {}
                Err(_) => drop(self.shared.missed_deadlines.fetch_add(1, Ordering::Relaxed)),
            }
        }
    }

    fn random_request(&mut self) -> Request {
        match self.random.random_range(0..20) {
            0..9 => {
                self.puts += 1;

                // The label identifies the value in the history. It is unique, because it combines
                // this caller's number and its count of puts.
                let label = self.puts << 16 | self.number;
                let large = self.random.random_ratio(1, 50);
                let bytes = self.random.random_range(if large { 4_000..40_000 } else { 16..600 });
                Request::Put { label, bytes }
            }
            9..11 => Request::Delete,
            11..18 => Request::Get,
            _ => Request::GetStale,
        }
    }
}
