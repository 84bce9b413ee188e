//! Overload, which tests backpressure: an open-loop load begins puts on a schedule, without waiting
//! for answers, at multiples of the cluster's capacity. The capacity is the throughput of a
//! closed-loop load.
//!
//! Arrivals are a Poisson process. To avoid coordinated omission, a call's latency counts from its
//! scheduled time, even if the generator was late; only answered calls count. After the overload,
//! half the capacity is offered to see when latency is back to normal.
//!
//! The generator runs on the same machine, so its CPU time is missing for the cluster, and is
//! printed. It asks for a higher priority than the cluster's, so that it needn't wait for a core:
//! clients on other machines wouldn't either. If it is late by more than some tens of milliseconds,
//! or takes a whole core, it is the bottleneck itself. Then use larger values, of which fewer are
//! enough.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::Poll;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use futures::poll;
use hdrhistogram::Histogram;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use rustix::process::setpriority_process;
use serde::Serialize;
use synod_client::{CallError, Client, Failure};
use synod_console::eprintln;
use tokio::time::{Instant, sleep, sleep_until};

use crate::case::Case;
use crate::experiment::remove_data_on_success;
use crate::load::{self, MAX_LATENCY_US};
use crate::process::usage_by_kind;
use crate::process::{Process, ProcessKind};
use crate::system::Service;
use crate::system::synod::Synod;

/// How often due calls are begun, all at once.
const TICK: Duration = Duration::from_millis(1);
/// Time between two measurements of memory.
const RSS_SAMPLE_INTERVAL: Duration = Duration::from_millis(100);
/// After the overload, latencies are summed up in buckets of this length.
const BUCKET: Duration = Duration::from_millis(100);
/// This many buckets in a row must be back to normal.
const NORMAL_BUCKETS: usize = 5;
/// Load offered before and after the overload, as a part of the capacity.
const LIGHT_LOAD: f64 = 0.5;
/// The generator's priority, from -20 (highest) to 19. The cluster has the priority with which this
/// program was started.
const PRIORITY: i32 = -15;

/// Settings of the measurement.
#[derive(Clone, Debug)]
pub struct OverloadConfig {
    /// The calls in flight while the capacity is measured; also the keys, value size and topology.
    pub case: Case,
    /// Sessions that share the calls.
    pub sessions: usize,
    /// Multiples of the capacity.
    pub factors: Vec<f64>,
    /// Time for which each multiple is offered.
    pub duration: Duration,
    /// Deadline of a call.
    pub deadline: Duration,
}

/// The result for one multiple of the capacity.
#[derive(Clone, Debug, Serialize)]
pub struct OverloadResult {
    /// Multiple of the capacity.
    pub factor: f64,
    /// The capacity: puts per second of a closed-loop load.
    pub capacity_per_s: f64,
    /// Calls begun per second; fewer than planned if the generator couldn't keep up.
    pub offered_per_s: f64,
    /// Calls answered per second while calls were offered.
    pub ok_per_s: f64,
    /// Median latency of answered calls in microseconds, from their scheduled time.
    pub p50_us: u64,
    /// 99th percentile of the latency, in microseconds.
    pub p99_us: u64,
    /// Maximum latency, in microseconds.
    pub max_us: u64,
    /// Calls that ended as Busy.
    pub busy: u64,
    /// Calls whose outcome is unknown.
    pub unknown: u64,
    /// Calls that failed otherwise.
    pub failed: u64,
    /// Maximum RSS of each kind of process, in MiB.
    pub rss_mib_max: BTreeMap<&'static str, f64>,
    /// Maximum delay of the generator behind its schedule, in milliseconds. Delays count as
    /// latency.
    pub generator_late_ms: u64,
    /// CPU usage of the generator, in cores.
    pub generator_cores: f64,
    /// Milliseconds from the end of the overload until latency was back to normal at half the
    /// capacity; absent if it never was.
    pub recovered_ms: Option<u64>,
}

impl OverloadResult {
    /// The result as text.
    pub fn row(&self) -> String {
        let OverloadResult {
            factor,
            offered_per_s,
            ok_per_s,
            p50_us,
            p99_us,
            max_us,
            busy,
            unknown,
            failed,
            ..
        } = self;
        let memory: Vec<String> =
            self.rss_mib_max.iter().map(|(kind, mib)| format!("{kind} {mib:.0}")).collect();
        let recovery_ms = self.recovered_ms.map_or_else(|| "not recovered".into(), |ms| format!("{ms} ms"));
        format!(
            "x{factor:<4} offered {offered_per_s:>8.0}/s, ok {ok_per_s:>8.0}/s ({:>4.0} % of the capacity), p50 {p50_us} us, p99 {p99_us} us, \
             max {max_us} us; busy {busy}, unknown {unknown}, failed {failed}; recovery time: {recovery_ms}\n      memory MiB: {}; \
             generator {:.2} cores, at most {} ms late",
            100.0 * ok_per_s / self.capacity_per_s,
            memory.join(", "),
            self.generator_cores,
            self.generator_late_ms
        )
    }
}

/// Runs the measurement in a new cluster with its data in `folder`.
///
/// # Errors
/// If the cluster can't be started, or answers nothing.
pub async fn run(
    overload: &OverloadConfig,
    (bin_dir, dir): (&Path, PathBuf),
    report: impl Fn(&OverloadResult) -> Result<()>,
) -> Result<()> {
    let synod = Synod::start(&overload.case.shape, bin_dir, &dir).await?;
    // This affects only this thread, which does all the generator's work.
    if let Err(error) = setpriority_process(None, PRIORITY) {
        eprintln!(
            "cannot raise the load generator's priority to {PRIORITY} ({error}), so the latencies include \
             its waits for a CPU\nhint: run this as root, or trust only the rows in which the generator is \
             hardly late"
        );
    }
    let offered = offer_all(overload, &synod, report).await;
    drop(synod);
    remove_data_on_success(offered, &dir)
}

async fn offer_all(
    overload: &OverloadConfig,
    synod: &Synod,
    report: impl Fn(&OverloadResult) -> Result<()>,
) -> Result<()> {
    let OverloadConfig { case, duration, .. } = overload;
    let clients: Vec<Client> =
        (0..overload.sessions).map(|_| synod.client().with_deadline(overload.deadline)).collect();
    let services: Vec<Service> = clients.iter().cloned().map(Service::Synod).collect();
    let closed = load::run(&services, case, Duration::from_secs(1), *duration, (|| (), || ())).await?;
    let capacity = closed.ok as f64 / closed.elapsed.as_secs_f64();
    let offer = |rate| OpenLoop { clients: &clients, case, rate, duration: *duration };
    let before = offer(capacity * LIGHT_LOAD).run(&synod.processes).await?;
    let normal_us = before.latencies.value_at_quantile(0.99);
    for factor in &overload.factors {
        let (own, started_at) = (usage_by_kind(&[])[&ProcessKind::Client], Instant::now());
        let stats = offer(capacity * factor).run(&synod.processes).await?;
        let generator = usage_by_kind(&[])[&ProcessKind::Client].since(own).cpu_us as f64
            / started_at.elapsed().as_micros() as f64;
        let after = offer(capacity * LIGHT_LOAD).run(&synod.processes).await?;
        let (seconds, all) = (stats.took.as_secs_f64(), &stats.latencies);
        ensure!(!all.is_empty(), "no request was answered at {factor} times the capacity");
        report(&OverloadResult {
            factor: *factor,
            capacity_per_s: capacity,
            offered_per_s: stats.started_at as f64 / seconds,
            ok_per_s: stats.ok_in_time as f64 / seconds,
            p50_us: all.value_at_quantile(0.5),
            p99_us: all.value_at_quantile(0.99),
            max_us: all.max(),
            busy: stats.busy,
            unknown: stats.unknown,
            failed: stats.failed,
            rss_mib_max: stats.rss_mib_max,
            generator_late_ms: stats.late.as_millis() as u64,
            generator_cores: generator,
            recovered_ms: recovery_ms(&after.buckets, normal_us),
        })?;
    }
    Ok(())
}

/// The scheduled time from which calls were as fast as `normal_us` again and stayed so, by the
/// medians of the buckets.
fn recovery_ms(buckets: &[Vec<u64>], normal_us: u64) -> Option<u64> {
    let is_normal = |bucket: &Vec<u64>| {
        let mut sorted = bucket.clone();
        sorted.sort_unstable();
        sorted.get(sorted.len() / 2).is_some_and(|median| *median <= normal_us)
    };
    let at = buckets.windows(NORMAL_BUCKETS).position(|some| some.iter().all(is_normal))?;
    Some(at as u64 * BUCKET.as_millis() as u64)
}

/// An open-loop load.
struct OpenLoop<'a> {
    clients: &'a [Client],
    case: &'a Case,
    /// Calls per second.
    rate: f64,
    duration: Duration,
}

/// The outcome of these calls.
struct Stats {
    started_at: u64,
    /// Time in which they were begun; longer than planned if the generator was late.
    took: Duration,
    late: Duration,
    is_over: bool,
    ended: u64,
    ok_in_time: u64,
    busy: u64,
    unknown: u64,
    failed: u64,
    latencies: Histogram<u64>,
    /// Microseconds of each call, by its scheduled time. Unanswered calls count as the longest
    /// possible.
    buckets: Vec<Vec<u64>>,
    rss_mib_max: BTreeMap<&'static str, f64>,
}

impl OpenLoop<'_> {
    /// Begins calls for the planned time, and waits until all have ended.
    async fn run(&self, processes: &[Process]) -> Result<Stats> {
        let start = Instant::now();
        let stats = Arc::new(Mutex::new(Stats {
            started_at: 0,
            took: Duration::ZERO,
            late: Duration::ZERO,
            is_over: false,
            ended: 0,
            ok_in_time: 0,
            busy: 0,
            unknown: 0,
            failed: 0,
            latencies: Histogram::new_with_bounds(1, MAX_LATENCY_US, 3)?,
            buckets: vec![Vec::new(); (self.duration.as_millis() / BUCKET.as_millis()) as usize],
            rss_mib_max: BTreeMap::new(),
        }));
        let mut random = SmallRng::seed_from_u64(1);
        let value = load::value(&mut random, self.case.value_bytes);
        let (mut scheduled, mut sampled_at, mut spare) = (Duration::ZERO, Duration::ZERO, None);
        while scheduled < self.duration {
            let now = start.elapsed();
            while scheduled < now.min(self.duration) {
                let client = self.clients[random.random_range(0..self.clients.len())].clone();
                let key = load::key(random.random_range(0..self.case.keys));
                lock(&stats).started_at += 1;
                let started_at = call((client, key, value.clone()), (start, scheduled), Arc::clone(&stats));
                let mut call = match spare.take() {
                    Some(allocation) => reuse(allocation, started_at),
                    None => Box::pin(started_at),
                };
                // A call that is refused at once needs no task.
                match poll!(&mut call) {
                    Poll::Pending => drop(tokio::spawn(call)),
                    Poll::Ready(()) => spare = Some(call),
                }
                // The time to the next arrival of a Poisson process.
                let uniform: f64 = random.random();
                scheduled += Duration::from_secs_f64(-(1.0 - uniform).ln() / self.rate);
            }
            if now > sampled_at + RSS_SAMPLE_INTERVAL {
                sampled_at = now;
                lock(&stats).sample_rss(processes);
            }
            sleep_until(start + now + TICK).await;
        }
        lock(&stats).took = start.elapsed();
        lock(&stats).is_over = true;
        while !lock(&stats).sample_rss(processes) {
            sleep(RSS_SAMPLE_INTERVAL).await;
        }
        let stats = Arc::into_inner(stats).and_then(|stats| stats.into_inner().ok());
        stats.context("cannot collect the results, because a request is still in flight")
    }
}

/// Reuses the memory of an ended call for the next one.
fn reuse<T>(mut allocation: Pin<Box<T>>, call: T) -> Pin<Box<T>> {
    allocation.set(call);
    allocation
}

async fn call(
    (client, key, value): (Client, Bytes, Bytes),
    (start, scheduled): (Instant, Duration),
    stats: Arc<Mutex<Stats>>,
) {
    let late = start.elapsed().saturating_sub(scheduled);
    {
        let mut stats = lock(&stats);
        stats.late = stats.late.max(late);
    }
    let ended = client.put(key, value).await;
    let now = Instant::now();
    let us = (now - (start + scheduled)).as_micros() as u64;
    let mut stats = lock(&stats);
    stats.ended += 1;
    let bucket = (scheduled.as_millis() / BUCKET.as_millis()) as usize;
    if let Some(bucket) = stats.buckets.get_mut(bucket) {
        bucket.push(if ended.is_ok() { us } else { MAX_LATENCY_US });
    }
    match ended {
        Ok(_) => {
            stats.latencies.saturating_record(us);
            stats.ok_in_time += u64::from(!stats.is_over);
        }
        Err(CallError::Failed(Failure::Busy)) => stats.busy += 1,
        Err(CallError::Unknown) => stats.unknown += 1,
        Err(CallError::Failed(_)) => stats.failed += 1,
    }
}

fn lock(stats: &Mutex<Stats>) -> MutexGuard<'_, Stats> {
    stats.lock().expect("no call panics while it writes")
}

impl Stats {
    /// Measures memory. True if all calls have ended.
    fn sample_rss(&mut self, processes: &[Process]) -> bool {
        for (kind, usage) in usage_by_kind(processes) {
            let max = self.rss_mib_max.entry(kind.name()).or_default();
            *max = max.max(usage.resident_bytes as f64 / f64::from(1 << 20));
        }
        self.ended == self.started_at
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recovery_needs_several_normal_buckets_in_a_row() {
        let (slow, fast) = (vec![900, 900, 5], vec![9, 5, 900]);
        let mut buckets = vec![slow.clone(), fast.clone(), slow.clone(), Vec::new()];
        buckets.extend(vec![fast; NORMAL_BUCKETS]);
        assert_eq!(recovery_ms(&buckets, 10), Some(400));
        buckets.pop();
        assert_eq!(recovery_ms(&buckets, 10), None);
    }
}
