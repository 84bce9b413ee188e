//! The noisy-neighbour experiment, which tests fair scheduling. One tenant, the *neighbour*, tries
//! to exhaust a resource. The experiment measures the latency of another tenant, the *ordinary
//! client*. It also measures the neighbour's throughput and the servers' peak memory.
//!
//! The ordinary client alternates puts and gets, with one request in flight. Each kind of noisy
//! load gets a new cluster, in which the ordinary client first runs alone. Then the neighbour
//! starts, and the ordinary client goes through four *phases* with different request rates (see
//! `Phase`). The phases are repeated several times, so that changes in the machine's speed affect
//! all of them alike.
//!
//! With Synod's native protocol, the two tenants are two users. At a gateway, they are two network
//! addresses.

mod fixtures;
mod gateway_client;
mod workloads;

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use bytes::Bytes;
use clap::ValueEnum;
use synod_client::rights::{Access, RightsChange};
use synod_client::{Client, KeyRange};
use synod_console::println;
use tokio::sync::oneshot;

use crate::case::Topology;
use crate::experiment::remove_data_on_success;
use crate::process::ProcessKind;
use crate::system::etcd::Connection;
use crate::system::synod::Synod;
use fixtures::client_of;
pub use workloads::NeighbourLoad;

/// Warm-up time before the ordinary client is measured.
const SETTLE_TIME: Duration = Duration::from_millis(500);
/// The number of times that each phase runs. With a measuring window of 10 s, each run lasts 2 s.
const TURNS: u32 = 5;
/// The ordinary client's pause before each pair of a put and a get in [`Phase::Rare`].
const LOW_RATE_INTERVAL: Duration = Duration::from_millis(40);
/// The target for the neighbour's throughput in `Phase::Steady`, as a fraction of its throughput in
/// `Phase::Idle`.
const MIN_KEPT_STEADY: f64 = 0.70;
/// The same target for `Phase::Rare`.
const MIN_KEPT_RARE: f64 = 0.85;
/// The target for the ordinary client's p99 latency, in milliseconds.
const MAX_P99_MS: f64 = 20.0;

/// What the ordinary client does while the neighbour runs.
#[derive(Clone, Copy)]
enum Phase {
    /// The client sends nothing.
    Idle,
    /// The client sends requests continuously.
    Steady,
    /// The client pauses between requests.
    Rare,
    /// The client sends requests continuously, but to another cluster on the same machine. This
    /// shows how much of the neighbour's slowdown is due merely to sharing the machine.
    Elsewhere,
}

const PHASES: [Phase; 4] = [Phase::Idle, Phase::Steady, Phase::Rare, Phase::Elsewhere];

/// Measures the given `kinds` of load, or all kinds if the list is empty, and prints a row for
/// each. The clusters keep their data in `dir`.
///
/// # Errors
/// If a request of the ordinary client fails, or a process's memory exceeds three times the memory
/// quota of one tenant (the `held_bytes` setting).
pub async fn run(
    kinds: &[NeighbourLoad],
    shape: &Topology,
    window: Duration,
    bin_dir: &Path,
    dir: &Path,
) -> Result<()> {
    println!(
        "                       ordinary client: p99 ms           greedy client: ops/s                 peak RSS, MiB"
    );
    println!(
        "neighbour              put alone beside get alone beside     alone   steady     rare elsewhere proposer learner gateway  p50 beside: put    get  aims"
    );
    for neighbour in if kinds.is_empty() { NeighbourLoad::value_variants() } else { kinds } {
        let synod = Synod::start(shape, bin_dir, &dir.join("shared")).await?;
        let control = Synod::start(shape, bin_dir, &dir.join("control")).await?;
        remove_data_on_success(measure(*neighbour, synod, control, window).await, dir)?;
    }
    Ok(())
}

/// Creates the user `ordinary` for the ordinary client, and the user `greedy` for the neighbour.
/// Each user may read and write the keys that begin with the user's name. Also stores 4 MB of data
/// for the neighbour.
async fn prepare(operator: &Client) -> Result<()> {
    for name in ["ordinary", "greedy"] {
        for change in [
            RightsChange::AddUser { user: name.into(), password: None },
            RightsChange::AddRole { role: name.into() },
            RightsChange::Grant {
                role: name.into(),
                keys: KeyRange::prefix(name),
                access: Access::ReadWrite,
            },
            RightsChange::Give { user: name.into(), role: name.into() },
        ] {
            operator.change_rights(change).await?;
        }
    }
    for number in 0..fixtures::LARGE_KEYS {
        operator.put(format!("{}{number}", fixtures::LARGE_PREFIX), vec![0; 1_000_000]).await?;
    }
    Ok(())
}

async fn measure(
    neighbour: NeighbourLoad,
    mut synod: Synod,
    mut control: Synod,
    window: Duration,
) -> Result<()> {
    let (_, elsewhere) = Ordinary::prepare(&mut control, neighbour).await?;
    let ((port, ordinary), cluster) =
        (Ordinary::prepare(&mut synod, neighbour).await?, synod.cluster.clone());

    // Each result has the latencies of puts, and those of gets.
    let [mut alone, mut shared, mut ignored]: [[Vec<Duration>; 2]; 3] = Default::default();
    ordinary.run(window, Duration::ZERO, &mut alone).await?;

    // The neighbour runs on its own thread.
    let (calls, (stop, stopped)) = (Arc::new(AtomicU64::new(0)), oneshot::channel::<()>());
    let counted = Arc::clone(&calls);
    let thread = tokio::task::spawn_blocking(move || {
        tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
            tokio::select! {
                ended = neighbour.run(cluster, port, counted) => ended,
                _ = stopped => Ok(()),
            }
        })
    });

    // Wait for a steady state, because the neighbour is faster until its watches exist and its
    // queues are full.
    tokio::time::sleep(window / 2).await;
    ordinary.run(SETTLE_TIME, Duration::ZERO, &mut ignored).await?;

    let (turn, mut totals) = (window / TURNS, [(0, Duration::ZERO); PHASES.len()]);
    for _ in 0..TURNS {
        for (phase, (count, elapsed)) in PHASES.into_iter().zip(&mut totals) {
            let (before, started_at) = (calls.load(Ordering::Relaxed), Instant::now());
            match phase {
                Phase::Idle => tokio::time::sleep(turn).await,
                Phase::Steady => ordinary.run(turn, Duration::ZERO, &mut shared).await?,
                Phase::Rare => ordinary.run(turn, LOW_RATE_INTERVAL, &mut ignored).await?,
                Phase::Elsewhere => elsewhere.run(turn, Duration::ZERO, &mut ignored).await?,
            }
            *count += calls.load(Ordering::Relaxed) - before;
            *elapsed += started_at.elapsed();
        }
    }

    let [rate_alone, rate_shared, rate_at_low_load, rate_elsewhere] =
        totals.map(|(count, elapsed)| count as f64 / neighbour.counts_per_call() / elapsed.as_secs_f64());
    let [alone, shared] = [alone, shared].map(|times| times.map(Latency::of));
    drop(stop);
    thread.await??;

    let peaks @ [proposer, learner, gateway] =
        [ProcessKind::Proposer, ProcessKind::Learner, ProcessKind::Gateway].map(|kind| {
            let of_kind = synod.processes.iter().filter(|process| process.part == kind);
            of_kind.map(|process| process.peak_rss_bytes() >> 20).max().unwrap_or(0)
        });
    let name = neighbour.to_possible_value().unwrap_or_default();
    let [puts, gets] = [0, 1].map(|kind| format!("{:9.2} {:6.2}", alone[kind].p99_ms, shared[kind].p99_ms));
    println!(
        "{:22} {puts} {gets} {rate_alone:9.0} {rate_shared:8.0} {rate_at_low_load:8.0} {rate_elsewhere:9.0} {proposer:8} {learner:7} {gateway:7} {:16.2} {:6.2}  {}",
        name.get_name(),
        shared[0].p50_ms,
        shared[1].p50_ms,
        verdict(
            shared.map(|latency| latency.p99_ms),
            [rate_shared, rate_at_low_load].map(|rate| rate / rate_alone)
        )
    );

    let max = 3 * (synod.cluster.tuning.held_bytes >> 20);
    ensure!(peaks.iter().all(|peak| *peak <= max), "a process used more than {max} MiB of memory");
    Ok(())
}

/// Describes which targets a row misses, if any. `p99_ms` has the latencies of puts and gets.
/// `steady` and `rare` are the neighbour's throughput in those phases, as fractions of its
/// throughput in `Phase::Idle`.
fn verdict(p99_ms: [f64; 2], [steady, rare]: [f64; 2]) -> String {
    let aims = [
        ("p99", p99_ms.iter().all(|p99| *p99 < MAX_P99_MS)),
        ("steady", steady >= MIN_KEPT_STEADY),
        ("rare", rare >= MIN_KEPT_RARE),
    ];
    let missed = Vec::from_iter(aims.iter().filter(|(_, is_met)| !is_met).map(|(name, _)| *name));
    if missed.is_empty() { "met".into() } else { format!("missed: {}", missed.join(", ")) }
}

#[derive(Clone, Copy)]
struct Latency {
    p50_ms: f64,
    p99_ms: f64,
}

impl Latency {
    fn of(mut times: Vec<Duration>) -> Latency {
        times.sort_unstable();
        let [p50_ms, p99_ms] = [50, 99].map(|percent| times[times.len() * percent / 100].as_secs_f64() * 1e3);
        Latency { p50_ms, p99_ms }
    }
}

/// The ordinary client. It uses the gateway if the neighbour does.
enum Ordinary {
    Direct(Client),
    Gateway(Connection),
}

impl Ordinary {
    /// Prepares a cluster, and warms up the ordinary client. Returns the gateway's port and the
    /// client.
    async fn prepare(synod: &mut Synod, neighbour: NeighbourLoad) -> Result<(u16, Ordinary)> {
        prepare(&synod.client()).await?;
        let port = synod.start_gateway()?;
        let gateway = Connection::connect_when_ready(port).await?;
        let ordinary = match neighbour.uses_gateway() {
            true => Ordinary::Gateway(gateway),
            false => Ordinary::Direct(client_of("ordinary", &synod.cluster)),
        };
        ordinary.run(SETTLE_TIME, Duration::ZERO, &mut Default::default()).await?;
        Ok((port, ordinary))
    }

    /// Sends a put and a get repeatedly until `window` has passed, and sleeps for `pause` before
    /// each pair. Appends the puts' latencies to `times[0]`, and the gets' latencies to `times[1]`.
    async fn run(&self, window: Duration, pause: Duration, times: &mut [Vec<Duration>; 2]) -> Result<()> {
        let end = Instant::now() + window;
        loop {
            if !pause.is_zero() {
                tokio::time::sleep(pause).await;
            }
            for (is_put, times) in [true, false].into_iter().zip(&mut *times) {
                let (key, started_at) = (Bytes::from_static(b"ordinary"), Instant::now());
                match (self, is_put) {
                    (Ordinary::Gateway(gateway), true) => gateway.put(key, fixtures::VALUE.into()).await?,
                    (Ordinary::Gateway(gateway), false) => _ = gateway.get(key).await?,
                    (Ordinary::Direct(client), true) => _ = client.put(key, fixtures::VALUE).await?,
                    (Ordinary::Direct(client), false) => _ = client.get(key).await?,
                }
                times.push(started_at.elapsed());
            }
            if Instant::now() >= end {
                return Ok(());
            }
        }
    }
}
