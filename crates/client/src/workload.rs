//! A workload that drives a cluster and checks every answer.
//!
//! Logical clients share some sessions; each has one call in flight. Each writes only its own keys,
//! so its ledger knows which answers are possible: acknowledged writes must be there, and nobody
//! else's. A seed decides the operations. Each run has new key names, so that late writes of an
//! earlier run don't look like errors. [`Finished::remove`] deletes the keys.

mod ledger;
mod recorder;

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use futures::future::join_all;
use futures::stream::{self, StreamExt};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use synod_protocol::Cluster;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::outcome::CallError;
use crate::{Client, Options};
use ledger::{KeyState, Ledger};
use recorder::Recorder;
pub use recorder::{Report, Second};

/// Bytes at the start of every value: the logical client, and the number of its write.
const LABEL_BYTES: usize = 16;
/// How often the final check tries to read a key.
const VERIFY_TRIES: usize = 3;
/// How many deletes run at once.
const REMOVALS: usize = 512;

/// Percent of puts and gets. The rest are deletes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Mix {
    /// Puts.
    pub put: u8,
    /// Gets.
    pub get: u8,
}

/// What to do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    /// Logical clients; each has one call in flight.
    pub clients: usize,
    /// Sessions that the clients share, each with its own connections. 0: a number that fits.
    pub sessions: usize,
    /// How long clients begin new calls.
    pub duration: Duration,
    /// Clients also stop once this many calls are answered.
    pub calls: Option<u64>,
    /// Which operations.
    pub mix: Mix,
    /// Keys of all clients together. Every client has at least one.
    pub keys: usize,
    /// Bytes of a value, at least 16.
    pub value_bytes: usize,
    /// Seed of the choice of operations and keys.
    pub seed: u64,
    /// Every call ends within this time.
    pub deadline: Duration,
}

impl Default for Config {
    fn default() -> Self {
        Config {
            clients: 16,
            sessions: 0,
            duration: Duration::from_secs(10),
            calls: None,
            mix: Mix { put: 50, get: 40 },
            keys: 1_000,
            value_bytes: 256,
            seed: 1,
            deadline: Options::default().deadline,
        }
    }
}

impl Config {
    /// How many sessions to open. By default few, so that many clients' calls share messages, but
    /// more than one, so that they use different learners.
    fn session_count(&self) -> usize {
        let wanted = if self.sessions == 0 { self.clients.div_ceil(64).max(4) } else { self.sessions };
        wanted.min(self.clients).max(1)
    }
}

/// One logical client.
#[derive(Debug)]
struct Actor {
    number: usize,
    client: Client,
    prefix: Arc<str>,
    ledger: Ledger,
    random: SmallRng,
    value_bytes: usize,
    /// Writes begun so far.
    writes: u64,
}

/// A workload that has run.
#[derive(Debug)]
pub struct Finished {
    /// Counts, latencies and violations.
    pub report: Report,
    actors: Vec<Actor>,
    clients: Vec<Client>,
    prefix: Arc<str>,
}

/// What the final check found.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize)]
pub struct Verification {
    /// Keys read.
    pub keys: u64,
    /// Keys that could not be read.
    pub unreadable: u64,
    /// Keys with an impossible value, described.
    pub violations: Vec<String>,
}

type Shared = Arc<Mutex<Recorder>>;

fn lock(recorder: &Shared) -> MutexGuard<'_, Recorder> {
    recorder.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Runs a workload. Calls `live` each second. When `asked` completes, clients begin no new call.
///
/// ```no_run
/// # async fn example(cluster: synod_client::Cluster) {
/// use synod_client::workload::{self, Config};
///
/// let live = |second: &workload::Second| println!("{} ok", second.ok);
/// let never = std::future::pending();
/// let mut finished = workload::run(&cluster, &Config::default(), live, never).await;
/// assert_eq!(finished.verify().await.violations, Vec::<String>::new());
/// finished.remove().await;
/// finished.close().await;
/// # }
/// ```
pub async fn run(
    cluster: &Cluster,
    config: &Config,
    mut live: impl FnMut(&Second),
    asked: impl Future<Output = ()>,
) -> Finished {
    let options = Options { deadline: config.deadline };
    let clients: Vec<_> =
        (0..config.session_count()).map(|_| Client::connect(cluster.clone(), options)).collect();
    let prefix: Arc<str> = format!("workload/{:016x}", rand::random::<u64>()).into();
    let share = config.keys.div_ceil(config.clients.max(1)).max(1);
    let recorder: Shared = Arc::new(Mutex::new(Recorder::new(Instant::now(), config.mix.get < 100)));
    let until = Instant::now() + config.duration;
    let running: Vec<_> = (0..config.clients)
        .map(|number| {
            let actor = Actor {
                number,
                client: clients[number % clients.len()].clone(),
                prefix: Arc::clone(&prefix),
                ledger: Ledger::new(share),
                random: SmallRng::seed_from_u64(config.seed ^ ((number as u64) << 32)),
                value_bytes: config.value_bytes.max(LABEL_BYTES),
                writes: 0,
            };
            actor.spawn(config, until, Arc::clone(&recorder))
        })
        .collect();
    let all = join_all(running);
    tokio::pin!(all, asked);
    let mut tick = tokio::time::interval(Duration::from_secs(1));
    tick.tick().await;
    let actors = loop {
        tokio::select! {
            actors = &mut all => break actors,
            () = &mut asked, if !lock(&recorder).is_over => lock(&recorder).is_over = true,
            _ = tick.tick() => {
                let second = lock(&recorder).second();
                live(&second);
            }
        }
    };
    let actors = actors.into_iter().map(|actor| actor.expect("a client's task ends by itself")).collect();
    let report = lock(&recorder).report(config, until.min(Instant::now()));
    Finished { report, actors, clients, prefix }
}

impl Finished {
    /// Reads every key with a linearizable get, and checks it against the ledger.
    pub async fn verify(&mut self) -> Verification {
        let mut all = Verification::default();
        for one in join_all(self.actors.iter_mut().map(Actor::verify)).await {
            all.keys += one.keys;
            all.unreadable += one.unreadable;
            all.violations.extend(one.violations);
        }
        all
    }

    /// Removes every key that may be there. Returns how many it couldn't remove, and the prefix of
    /// their names.
    pub async fn remove(&mut self) -> (u64, String) {
        let left = AtomicU64::new(0);
        let keys = self.actors.iter().flat_map(|actor| actor.keys_there().map(move |key| (actor, key)));
        let removals = stream::iter(keys).map(async |(actor, key)| {
            // Once one key can't be removed, don't spend time on the others.
            let tries = left.load(Ordering::Relaxed) == 0;
            if !tries || actor.client.delete(actor.key(key)).await.is_err() {
                left.fetch_add(1, Ordering::Relaxed);
            }
        });
        removals.buffer_unordered(REMOVALS).collect::<()>().await;
        (left.into_inner(), self.prefix.to_string())
    }

    /// Ends the sessions.
    pub async fn close(self) {
        // A session that can't be ended expires by itself.
        join_all(self.clients.iter().map(Client::close)).await;
    }
}

impl Actor {
    /// Not inlined: so the task is compiled in this crate, however the caller is optimized.
    #[inline(never)]
    fn spawn(self, config: &Config, until: Instant, recorder: Shared) -> JoinHandle<Actor> {
        tokio::spawn(self.run(config.mix, until, config.calls, recorder))
    }

    async fn run(mut self, mix: Mix, until: Instant, calls: Option<u64>, recorder: Shared) -> Actor {
        while Instant::now() < until && !lock(&recorder).is_enough(calls) {
            let key = self.random.random_range(0..self.ledger.len());
            let dice = self.random.random_range(0..100_u8);
            let begun = Instant::now();
            let (ended, write) = if dice < mix.put {
                (self.put(key, &recorder).await, true)
            } else if dice < mix.put.saturating_add(mix.get) {
                (self.get(key, &recorder).await, false)
            } else {
                (self.delete(key, &recorder).await, true)
            };
            lock(&recorder).ended(begun, Instant::now(), &ended, write);
            if ended.is_err() {
                // A call that failed at once may fail at once again: don't spin.
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        }
        self
    }

    fn key(&self, key: usize) -> String {
        format!("{}/{}/{key}", self.prefix, self.number)
    }

    /// Keys that may have a value.
    fn keys_there(&self) -> impl Iterator<Item = usize> + '_ {
        (0..self.ledger.len()).filter(|key| self.ledger.may_have_existed(*key, true))
    }

    fn value(&self, write: u64) -> Bytes {
        let mut value = BytesMut::with_capacity(self.value_bytes);
        value.put_u64_le(self.number as u64);
        value.put_u64_le(write);
        value.resize(self.value_bytes, write as u8);
        value.freeze()
    }

    /// Which write made this value. An error if this client never wrote it.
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
        let ended = self.client.put(self.key(key), self.value(self.writes)).await;
        self.written(key, state, ended.as_ref().map(|_| ()), |_, ()| None, recorder);
        ended.map(|_| ())
    }

    async fn delete(&mut self, key: usize, recorder: &Shared) -> Result<(), CallError> {
        let ended = self.client.delete(self.key(key)).await;
        let check = |actor: &Actor, existed| {
            let told = if existed { "was there" } else { "wasn't there" };
            (!actor.ledger.may_have_existed(key, existed))
                .then(|| actor.violation(key, &format!("delete said it {told}")))
        };
        self.written(key, None, ended.as_ref().map(|answer| answer.value.is_some()), check, recorder);
        ended.map(|_| ())
    }

    fn written<A>(
        &mut self,
        key: usize,
        state: KeyState,
        ended: Result<A, &CallError>,
        check: impl FnOnce(&Actor, A) -> Option<String>,
        recorder: &Shared,
    ) {
        match ended {
            Ok(answer) => {
                if let Some(violation) = check(self, answer) {
                    lock(recorder).violation(violation);
                }
                self.ledger.acknowledged(key, state);
            }
            Err(CallError::Unknown) => self.ledger.unknown(key, state),
            Err(CallError::Failed(_)) => {}
        }
    }

    async fn get(&mut self, key: usize, recorder: &Shared) -> Result<(), CallError> {
        let answer = self.client.get(self.key(key)).await?;
        if let Some(violation) = self.check_read(key, answer.value.as_ref()) {
            lock(recorder).violation(violation);
        }
        Ok(())
    }

    fn check_read(&mut self, key: usize, value: Option<&Bytes>) -> Option<String> {
        let before = self.violation(key, "");
        match self.state_of(value) {
            Ok(state) if self.ledger.read(key, state) => None,
            Ok(Some(write)) => Some(format!("{before}a read showed write {write}")),
            Ok(None) => Some(format!("{before}a read showed no value")),
            Err(what) => Some(format!("{before}a read showed {what}")),
        }
    }

    fn violation(&self, key: usize, what: &str) -> String {
        let name = |state: &KeyState| state.map_or_else(|| "absent".into(), |write| format!("write {write}"));
        let may: Vec<String> = self.ledger.candidates(key).iter().map(name).collect();
        format!("{}: must be {}, but {what}", self.key(key), may.join(" or "))
    }

    async fn verify(&mut self) -> Verification {
        let mut found = Verification::default();
        for key in 0..self.ledger.len() {
            // Once one key can't be read, don't spend time on the others.
            let answer = if found.unreadable == 0 { self.read_back(key).await } else { None };
            match answer {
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
        for _ in 0..VERIFY_TRIES {
            if let Ok(answer) = self.client.get(self.key(key)).await {
                return Some(answer.value);
            }
        }
        None
    }
}
