//! A workload that puts load on a cluster and checks every reply.
//!
//! Logical clients share a few sessions, and each has one call in flight. Each writes only its own
//! keys, so its ledger knows which replies are possible: a read must show the client's acknowledged
//! writes, and nobody else's. The operations are drawn from a seed. Each run has new key names, so
//! that late writes of an earlier run don't look like errors. [`Finished::remove`] deletes the
//! keys.

mod config;
mod ledger;
mod recorder;
mod schedule;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use futures::future::join_all;
use futures::stream::{self, StreamExt};
use parking_lot::Mutex;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use synod_link::host;
use synod_protocol::Cluster;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep_until};

use crate::client::{Client, Options};
use crate::outcome::CallError;
pub use config::{Config, Mix};
use ledger::{KeyState, Ledger};
use recorder::Recorder;
pub use recorder::{Report, Second};
use schedule::Schedule;

/// The size of the label with which every value begins: the numbers of the logical client and of
/// its write.
const LABEL_BYTES: usize = 16;
/// How often the final check tries to read a key.
const VERIFY_ATTEMPTS: usize = 3;
/// How long the last second is extended for the calls that are in flight at its end.
const LAST_SECOND_GRACE: Duration = Duration::from_millis(250);
/// How many deletes run at once.
const CONCURRENT_DELETES: usize = 512;

/// One logical client.
#[derive(Debug)]
struct Worker {
    number: usize,
    client: Client,
    prefix: Arc<str>,
    ledger: Ledger,
    random: SmallRng,
    value_bytes: usize,
    /// How many writes it has begun so far.
    writes: u64,
}

/// A finished run of a workload, whose keys can be verified and removed.
#[derive(Debug)]
pub struct Finished {
    /// The counts, latencies and violations of the run.
    pub report: Report,
    workers: Vec<Worker>,
    clients: Vec<Client>,
    prefix: Arc<str>,
}

/// The result of [`Finished::verify`].
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize)]
pub struct Verification {
    /// How many keys were read.
    pub keys: u64,
    /// How many keys could not be read.
    pub unreadable: u64,
    /// A description of each key that has an impossible value.
    pub violations: Vec<String>,
}

type Shared = Arc<Mutex<Recorder>>;

/// Runs a workload, and calls `on_second` every second and at the end. Once `stop` completes, the
/// clients begin no new calls.
///
/// ```no_run
/// # async fn example(cluster: synod_client::Cluster) {
/// use synod_client::workload::{self, Config};
///
/// let on_second = |second: &workload::Second| println!("{} ok", second.ok);
/// let never = std::future::pending();
/// let mut finished = workload::run(&cluster, &Config::default(), on_second, never).await;
/// assert_eq!(finished.verify().await.violations, Vec::<String>::new());
/// finished.remove().await;
/// finished.close().await;
/// # }
/// ```
pub async fn run(
    cluster: &Cluster,
    config: &Config,
    mut on_second: impl FnMut(&Second),
    stop: impl Future<Output = ()>,
) -> Finished {
    let options = Options { deadline: config.deadline };
    let clients: Vec<_> =
        (0..config.session_count()).map(|_| Client::connect(cluster.clone(), options)).collect();
    let prefix: Arc<str> = format!("workload/{:016x}", host::random::<u64>()).into();
    let keys_per_client = config.keys.div_ceil(config.clients.max(1)).max(1);
    let started_at = Instant::now();
    let recorder: Shared = Arc::new(Mutex::new(Recorder::new(started_at, config)));
    let schedule =
        Arc::new(Schedule::new(started_at, config.duration.min(crate::clock::FOREVER), config.rate));
    let running: Vec<_> = (0..config.clients)
        .map(|number| {
            let worker = Worker {
                number,
                client: clients[number % clients.len()].clone(),
                prefix: Arc::clone(&prefix),
                ledger: Ledger::new(keys_per_client),
                random: SmallRng::seed_from_u64(config.seed ^ ((number as u64) << 32)),
                value_bytes: config.value_bytes.max(LABEL_BYTES),
                writes: 0,
            };
            worker.spawn(config, Arc::clone(&schedule), Arc::clone(&recorder))
        })
        .collect();
    let all = join_all(running);
    tokio::pin!(all, stop);

    let workers = loop {
        let mut tick = started_at + Duration::from_secs(started_at.elapsed().as_secs() + 1);
        if tick == schedule.until {
            tick += LAST_SECOND_GRACE;
        }
        tokio::select! {
            biased;
            workers = &mut all => break workers,
            () = &mut stop, if recorder.lock().stopped_at().is_none() => recorder.lock().stop(),
            () = sleep_until(tick) => {
                let second = recorder.lock().second();
                on_second(&second);
            }
        }
    };
    let last = recorder.lock().second();
    on_second(&last);

    let workers = workers.into_iter().map(|worker| worker.expect("a client's task ends by itself")).collect();
    let stopped = recorder.lock().stopped_at().unwrap_or_else(Instant::now).min(schedule.until);
    let unsent = schedule.unsent(stopped).await;
    let report = recorder.lock().report(config, stopped, unsent);
    Finished { report, workers, clients, prefix }
}

impl Finished {
    /// Reads every key with a linearizable get, and checks it against the ledger.
    pub async fn verify(&mut self) -> Verification {
        let mut all = Verification::default();
        for one in join_all(self.workers.iter_mut().map(Worker::verify)).await {
            all.keys += one.keys;
            all.unreadable += one.unreadable;
            all.violations.extend(one.violations);
        }
        all
    }

    /// Deletes every key that may exist. Returns how many it couldn't delete, and the prefix of
    /// their names.
    pub async fn remove(&mut self) -> (u64, String) {
        let remaining = AtomicU64::new(0);
        let keys =
            self.workers.iter().flat_map(|worker| worker.existing_keys().map(move |key| (worker, key)));
        let removals = stream::iter(keys).map(async |(worker, key)| {
            // Once one key can't be removed, don't spend time on the others.
            let should_try = remaining.load(Ordering::Relaxed) == 0;
            if !should_try || worker.client.delete(worker.key(key)).await.is_err() {
                remaining.fetch_add(1, Ordering::Relaxed);
            }
        });
        removals.buffer_unordered(CONCURRENT_DELETES).collect::<()>().await;
        (remaining.into_inner(), self.prefix.to_string())
    }

    /// Ends the sessions.
    pub async fn close(self) {
        // A session that can't be ended expires by itself.
        join_all(self.clients.iter().map(Client::close)).await;
    }
}

impl Worker {
    /// This isn't inlined, so that the task is compiled in this crate, however the calling crate is
    /// optimized.
    #[inline(never)]
    fn spawn(self, config: &Config, schedule: Arc<Schedule>, recorder: Shared) -> JoinHandle<Worker> {
        host::spawn(self.run(config.mix, schedule, config.calls, recorder))
    }

    async fn run(
        mut self,
        mix: Mix,
        schedule: Arc<Schedule>,
        calls: Option<u64>,
        recorder: Shared,
    ) -> Worker {
        while let Some(due) = schedule.next(|| recorder.lock().should_stop(calls)).await {
            let key = self.random.random_range(0..self.ledger.len());
            let percent = self.random.random_range(0..100_u8);
            recorder.lock().begin(due);
            let (result, write) = if percent < mix.put {
                (self.put(key, &recorder).await, true)
            } else if percent < mix.put.saturating_add(mix.get) {
                (self.get(key, &recorder).await, false)
            } else {
                (self.delete(key, &recorder).await, true)
            };
            recorder.lock().record(due, Instant::now(), &result, write);
            if result.is_err() {
                // A call that failed at once may fail at once again: don't spin.
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        }
        self
    }

    fn key(&self, key: usize) -> String {
        format!("{}/{}/{key}", self.prefix, self.number)
    }

    /// The keys that may have a value.
    fn existing_keys(&self) -> impl Iterator<Item = usize> + '_ {
        (0..self.ledger.len()).filter(|key| self.ledger.may_have_existed(*key, true))
    }

    fn value(&self, write: u64) -> Bytes {
        let mut value = BytesMut::with_capacity(self.value_bytes);
        value.put_u64_le(self.number as u64);
        value.put_u64_le(write);
        value.resize(self.value_bytes, write as u8);
        value.freeze()
    }

    /// The write that made this value, or an error if this client never wrote it.
    fn state_of(&self, value: Option<&Bytes>) -> Result<KeyState, String> {
        let Some(value) = value else { return Ok(None) };
        let label = value.get(8..LABEL_BYTES).and_then(|bytes| bytes.try_into().ok()).map(u64::from_le_bytes);
        match label {
            Some(write) if write <= self.writes && self.value(write) == *value => Ok(Some(write)),
            Some(_) | None => Err(format!("{} bytes that this client never wrote", value.len())),
        }
    }

    async fn put(&mut self, key: usize, recorder: &Shared) -> Result<(), CallError> {
        self.writes += 1;
        let state = Some(self.writes);
        let result = self.client.put(self.key(key), self.value(self.writes)).await;
        self.record_write(key, state, result.as_ref().map(|_| ()), |_, ()| None, recorder);
        result.map(|_| ())
    }

    async fn delete(&mut self, key: usize, recorder: &Shared) -> Result<(), CallError> {
        let result = self.client.delete(self.key(key)).await;
        let check = |worker: &Worker, existed| {
            let reported = if existed { "was there" } else { "wasn't there" };
            (!worker.ledger.may_have_existed(key, existed))
                .then(|| worker.violation(key, &format!("delete said it {reported}")))
        };
        self.record_write(key, None, result.as_ref().map(|reply| reply.value.is_some()), check, recorder);
        result.map(|_| ())
    }

    fn record_write<A>(
        &mut self,
        key: usize,
        state: KeyState,
        result: Result<A, &CallError>,
        check: impl FnOnce(&Worker, A) -> Option<String>,
        recorder: &Shared,
    ) {
        match result {
            Ok(reply) => {
                if let Some(violation) = check(self, reply) {
                    recorder.lock().violation(violation);
                }
                self.ledger.acknowledged(key, state);
            }
            Err(CallError::Unknown) => self.ledger.unknown(key, state),
            Err(CallError::Failed(_)) => {}
        }
    }

    async fn get(&mut self, key: usize, recorder: &Shared) -> Result<(), CallError> {
        let reply = self.client.get(self.key(key)).await?;
        if let Some(violation) = self.check_read(key, reply.value.as_ref()) {
            recorder.lock().violation(violation);
        }
        Ok(())
    }

    fn check_read(&mut self, key: usize, value: Option<&Bytes>) -> Option<String> {
        let prefix = self.violation(key, "");
        match self.state_of(value) {
            Ok(state) if self.ledger.read(key, state) => None,
            Ok(Some(write)) => Some(format!("{prefix}a read showed write {write}")),
            Ok(None) => Some(format!("{prefix}a read showed no value")),
            Err(what) => Some(format!("{prefix}a read showed {what}")),
        }
    }

    fn violation(&self, key: usize, what: &str) -> String {
        let name = |state: &KeyState| state.map_or_else(|| "absent".into(), |write| format!("write {write}"));
        let possible: Vec<String> = self.ledger.candidates(key).iter().map(name).collect();
        format!("{}: must be {}, but {what}", self.key(key), possible.join(" or "))
    }

    async fn verify(&mut self) -> Verification {
        let mut found = Verification::default();
        for key in 0..self.ledger.len() {
            // Once one key can't be read, don't spend time on the others.
            let reply = if found.unreadable == 0 { self.read_back(key).await } else { None };
            match reply {
                Some(value) => {
                    found.keys += 1;
                    found.violations.extend(self.check_read(key, value.as_ref()));
                }
                None => found.unreadable += 1,
            }
        }
        found
    }

    async fn read_back(&self, key: usize) -> Option<Option<Bytes>> {
        for _ in 0..VERIFY_ATTEMPTS {
            if let Ok(reply) = self.client.get(self.key(key)).await {
                return Some(reply.value);
            }
        }
        None
    }
}
