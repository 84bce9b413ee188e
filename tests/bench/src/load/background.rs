//! A closed-loop load of puts that runs in the background while an experiment disturbs the cluster.
//! The load's throughput, latency and longest stall can be read at any time.

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use hdrhistogram::Histogram;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use tokio::task::JoinSet;
use tokio::time::{Instant, interval, sleep};

use crate::case::Case;
use crate::load::{self, MAX_LATENCY_US};
use crate::system::Service;

/// The delay before a client retries after a failed put.
const RETRY_DELAY: Duration = Duration::from_millis(10);
const SECOND: Duration = Duration::from_secs(1);
/// The maximum time without an answered put, after which a measurement fails.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// Clients that put random keys until this is dropped.
#[derive(Debug)]
pub(crate) struct BackgroundLoad {
    stats: Arc<Mutex<Stats>>,
    /// The clients' tasks, which end when this is dropped.
    _callers: JoinSet<()>,
}

#[derive(Debug)]
struct Stats {
    ok: u64,
    failed: u64,
    first_failure: Option<String>,
    /// When a put was last answered.
    last: Instant,
    /// The longest time between two replies since the last reset.
    longest: Duration,
    /// Latency of each put that was answered since the last reset, in microseconds.
    latencies: Histogram<u64>,
    /// The running total of answered puts, sampled once a second since the start.
    seconds: Vec<u64>,
}

impl BackgroundLoad {
    /// Starts `case.in_flight` clients, each with one put in flight. The clients are spread over
    /// `services`.
    pub(crate) fn start(services: &[Service], case: &Case) -> BackgroundLoad {
        let stats = Arc::new(Mutex::new(Stats {
            ok: 0,
            failed: 0,
            first_failure: None,
            last: Instant::now(),
            longest: Duration::ZERO,
            latencies: Histogram::new_with_max(MAX_LATENCY_US, 3).expect("the bounds are valid"),
            seconds: Vec::new(),
        }));

        let caller = |number: usize| {
            let (service, stats) = (services[number % services.len()].clone(), Arc::clone(&stats));
            put_forever(service, *case, number as u64, stats)
        };
        let mut callers: JoinSet<()> = (0..case.in_flight).map(caller).collect();
        callers.spawn(sample_each_second(Arc::clone(&stats)));
        BackgroundLoad { stats, _callers: callers }
    }

    fn stats(&self) -> MutexGuard<'_, Stats> {
        lock(&self.stats)
    }

    /// Measures the puts per second over `window`. If no put is answered in that time, the
    /// measurement continues until the stall has ended.
    ///
    /// # Errors
    /// If no put is answered for a minute.
    pub(crate) async fn rate(&self, window: Duration) -> Result<f64> {
        let (started_at, before) = (Instant::now(), self.stats().ok);
        sleep(window).await;
        if self.stats().ok == before {
            self.longest_gap(Duration::ZERO).await?;
        }
        Ok((self.stats().ok - before) as f64 / started_at.elapsed().as_secs_f64())
    }

    /// The number of puts that have been answered so far.
    pub(crate) fn answered(&self) -> u64 {
        self.stats().ok
    }

    /// The running total of answered puts, sampled once a second since the start.
    pub(crate) fn seconds(&self) -> Vec<u64> {
        self.stats().seconds.clone()
    }

    /// Waits until a total of `wanted` puts have been answered.
    ///
    /// # Errors
    /// If a put has failed, or no put is answered for a minute.
    pub(crate) async fn wait_for_replies(&self, wanted: u64) -> Result<()> {
        while self.answered() < wanted {
            self.rate(SECOND).await?;
            self.all_succeeded()?;
        }
        Ok(())
    }

    /// Checks that all puts so far have succeeded.
    ///
    /// # Errors
    /// If a put has failed, or its outcome is unknown.
    pub(crate) fn all_succeeded(&self) -> Result<()> {
        match self.failed() {
            0 => Ok(()),
            failed => bail!("{failed} puts failed or had an unknown outcome{}", self.failure_suffix()),
        }
    }

    /// Number of puts so far that failed or have an unknown outcome.
    pub(crate) fn failed(&self) -> u64 {
        self.stats().failed
    }

    /// Begins a new measurement of the latency, and of the longest time without a reply.
    pub(crate) fn reset_gap(&self) {
        let mut stats = self.stats();
        (stats.last, stats.longest) = (Instant::now(), Duration::ZERO);
        stats.latencies.reset();
    }

    /// The p50 and p99 of the puts since the last [`BackgroundLoad::reset_gap`], as text.
    pub(crate) fn latency(&self) -> String {
        let stats = self.stats();
        let [p50, p99] = [0.5, 0.99].map(|quantile| stats.latencies.value_at_quantile(quantile) as f64 / 1e3);
        format!("p50 {p50:.1} ms, p99 {p99:.1} ms")
    }

    /// Returns the longest time without a reply since the last [`BackgroundLoad::reset_gap`]. It
    /// first sleeps for `min`, and then waits for one more reply, so that a stall in progress is
    /// measured in full.
    ///
    /// # Errors
    /// If no put is answered for a minute.
    pub(crate) async fn longest_gap(&self, min: Duration) -> Result<Duration> {
        sleep(min).await;
        let (started_at, before) = (Instant::now(), self.stats().ok);
        while self.stats().ok == before {
            ensure!(
                started_at.elapsed() < STALL_TIMEOUT,
                "no put was answered in {STALL_TIMEOUT:?}{}",
                self.failure_suffix()
            );
            sleep(RETRY_DELAY).await;
        }
        Ok(self.stats().longest)
    }

    fn failure_suffix(&self) -> String {
        self.stats().first_failure.as_ref().map_or_else(String::new, |why| format!(": {why}"))
    }
}

async fn put_forever(service: Service, case: Case, number: u64, stats: Arc<Mutex<Stats>>) {
    let mut random = SmallRng::seed_from_u64(number);
    let value = load::value(&mut random, case.value_bytes);
    let mut called_at = Instant::now();
    loop {
        match service.put(load::key(random.random_range(0..case.keys)), value.clone()).await {
            Ok(()) => called_at = lock(&stats).answered(called_at),
            Err(error) => {
                lock(&stats).failed(error.to_string());
                sleep(RETRY_DELAY).await;
                called_at = Instant::now();
            }
        }
    }
}

async fn sample_each_second(stats: Arc<Mutex<Stats>>) {
    let mut ticks = interval(SECOND);
    loop {
        ticks.tick().await;
        let mut stats = lock(&stats);
        let ok = stats.ok;
        stats.seconds.push(ok);
    }
}

fn lock(stats: &Mutex<Stats>) -> MutexGuard<'_, Stats> {
    stats.lock().expect("no caller panics while it writes")
}

impl Stats {
    /// Records a successful put that was sent at `called_at`. Returns the current time.
    fn answered(&mut self, called_at: Instant) -> Instant {
        let now = Instant::now();
        self.latencies.saturating_record((now - called_at).as_micros() as u64);
        self.ok += 1;
        self.longest = self.longest.max(now - std::mem::replace(&mut self.last, now));
        now
    }

    fn failed(&mut self, why: String) {
        self.failed += 1;
        self.first_failure.get_or_insert(why);
    }
}
