//! Measures the throughput of an aged or degraded cluster, relative to a fresh cluster. A
//! *condition*, such as a dead acceptor or many keys, is set up in a cluster of its own. That
//! cluster and the fresh one are measured alternately, so that changes in the machine's speed
//! affect both. While one is measured, the other is paused. (`Condition::CatchingUp` instead
//! compares one cluster before and during a learner's catch-up.) The experiment reports percentages
//! of the fresh cluster's throughput, and has no threshold for passing.
//!
//! A slow disk is imitated by pausing an acceptor's process for 20 ms out of every 25 ms. This has
//! the same effect as slow syncs, because an acceptor votes, writes and syncs on a single thread.

mod other_clients;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;
use serde::Serialize;
use synod_admin::ScopedCluster;
use synod_protocol::LearnerId;
use synod_protocol::message::{LearnerStatus, Status};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use crate::case::Case;
use crate::experiment::remove_data_on_success;
use crate::load;
use crate::load::background::BackgroundLoad;
use crate::load::idle_sessions;
use crate::process::{Process, ProcessKind};
use crate::result::median;
use crate::system::Service;
use crate::system::synod::Synod;
use other_clients::OtherClients;

/// How long a slow acceptor is paused, and how long it then runs, in each cycle.
const SLOW_DUTY_CYCLE: (Duration, Duration) = (Duration::from_millis(20), Duration::from_millis(5));
/// How long the learner is down before it catches up.
const LEARNER_DOWNTIME: Duration = Duration::from_secs(20);
/// Timeout for a status request.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(600);
/// Under load, a learner counts as caught up if it lags another by at most this many slots.
const MAX_LAG_SLOTS: u64 = 500;
/// The number of keys in a fresh cluster.
const FRESH_KEYS: usize = 10_000;

/// What might slow a cluster down.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Condition {
    /// One acceptor is paused for 20 ms out of every 25 ms.
    SlowAcceptor,
    /// One acceptor is down.
    DeadAcceptor,
    /// A learner that was down for 20 s of puts catches up.
    CatchingUp,
    /// `--others` other sessions are open.
    Sessions,
    /// `--others` watchers each watch a key.
    Watchers,
    /// `--others` leases are held.
    Leases,
    /// `--keys` keys exist.
    Keys,
    /// `--keys` keys exist, and are listed again and again.
    Listing,
    /// Puts have gone on for `--minutes`.
    Time,
}

/// Settings of the measurement.
#[derive(Clone, Debug)]
pub struct DegradationConfig {
    /// The requests in flight, the value size and the topology. The number of keys applies only to
    /// [`Condition::Keys`] and [`Condition::Listing`].
    pub case: Case,
    /// The number of sessions over which the puts are spread.
    pub sessions: usize,
    /// The number of additional sessions, watchers or leases.
    pub others: usize,
    /// How long puts run before the measurement in [`Condition::Time`].
    pub age: Duration,
    /// The warm-up time before each measurement, after a paused cluster has resumed.
    pub warm_up: Duration,
    /// The duration of one measurement.
    pub window: Duration,
    /// The number of times that each cluster is measured. The medians are printed.
    pub rounds: u32,
}

/// The result for one condition.
#[derive(Clone, Debug, Serialize)]
pub struct Compared {
    /// The condition.
    pub condition: Condition,
    /// The load.
    #[serde(flatten)]
    pub case: Case,
    /// Puts per second.
    pub ops_per_s: f64,
    /// Puts per second of the fresh cluster, for comparison.
    pub fresh_ops_per_s: f64,
    /// The rate as a percentage of the fresh cluster's rate. This is the median over all rounds.
    pub percent: f64,
    /// The lowest and the highest percentage of any round.
    pub percent_range: (f64, f64),
    /// Other observations.
    pub note: String,
}

impl Compared {
    /// Summarizes `rounds`. Each round has two rates in puts per second: that of the degraded
    /// cluster, and that of the fresh cluster.
    fn of(condition: Condition, case: Case, rounds: &[(f64, f64)], note: String) -> Compared {
        let percents: Vec<f64> = rounds.iter().map(|(degraded, fresh)| 100.0 * degraded / fresh).collect();
        let (min, max) =
            percents.iter().fold((f64::MAX, 0.0_f64), |(min, max), one| (min.min(*one), max.max(*one)));
        Compared {
            condition,
            case,
            ops_per_s: median(rounds.iter().map(|(degraded, _)| *degraded).collect()),
            fresh_ops_per_s: median(rounds.iter().map(|(_, fresh)| *fresh).collect()),
            percent: median(percents),
            percent_range: (min, max),
            note,
        }
    }

    /// The result as one line.
    pub fn row(&self) -> String {
        let Compared { ops_per_s, fresh_ops_per_s, percent, percent_range: (min, max), note, .. } = self;
        format!(
            "{:<14} {ops_per_s:>8.0} puts/s, fresh {fresh_ops_per_s:>8.0}: {percent:>4.0} % ({min:.0}-{max:.0}); {note}",
            format!("{:?}", self.condition)
        )
    }
}

/// A cluster with the client sessions that send its load.
struct LoadedCluster {
    synod: Synod,
    services: Vec<Service>,
    case: Case,
}

impl LoadedCluster {
    async fn start(
        config: &DegradationConfig,
        keys: usize,
        bin_dir: &Path,
        dir: &Path,
    ) -> Result<LoadedCluster> {
        let synod = Synod::start(&config.case.shape, bin_dir, dir).await?;
        let services = (0..config.sessions).map(|_| Service::Synod(synod.client())).collect();
        Ok(LoadedCluster { synod, services, case: Case { keys, ..config.case } })
    }

    /// Measures this cluster while `other` is paused. Returns the puts per second, and their
    /// latency as text.
    async fn rate(&self, config: &DegradationConfig, other: &LoadedCluster) -> Result<(f64, String)> {
        other.synod.pause();
        let background = BackgroundLoad::start(&self.services, &self.case);
        sleep(config.warm_up).await;
        background.reset_gap();
        let rate = background.rate(config.window).await.map(|rate| (rate, background.latency()));
        drop(background);
        other.synod.resume();
        rate
    }
}

/// Measures one condition in new clusters, with their data in `dir`.
///
/// # Errors
/// If a cluster can't be started, or doesn't answer.
pub async fn run(
    config: &DegradationConfig,
    condition: Condition,
    (bin_dir, dir): (&Path, PathBuf),
) -> Result<Compared> {
    remove_data_on_success(measure(config, condition, bin_dir, &dir).await, &dir)
}

async fn measure(
    config: &DegradationConfig,
    condition: Condition,
    bin_dir: &Path,
    dir: &Path,
) -> Result<Compared> {
    let has_many = matches!(condition, Condition::Keys | Condition::Listing);
    let keys = if has_many { config.case.keys } else { FRESH_KEYS };
    let mut degraded = LoadedCluster::start(config, keys, bin_dir, &dir.join("it")).await?;
    if condition == Condition::CatchingUp {
        return measure_catch_up(config, &mut degraded).await;
    }

    // Establish the condition.
    let started_at = Instant::now();
    let mut guard: ConditionGuard = ConditionGuard::default();
    let mut note = match condition {
        Condition::SlowAcceptor => {
            guard.slow_acceptor = Some(slow_acceptor(&mut degraded.synod)?);
            format!("stopped {:?} of every {:?}", SLOW_DUTY_CYCLE.0, SLOW_DUTY_CYCLE.0 + SLOW_DUTY_CYCLE.1)
        }
        Condition::DeadAcceptor => {
            degraded.synod.stop(ProcessKind::Acceptor, 1)?;
            String::from("one acceptor killed")
        }
        Condition::CatchingUp => unreachable!("measured above"),
        Condition::Sessions => {
            guard.processes = idle_sessions::start(&degraded.synod, config.others, dir).await?;
            format!("{} sessions open", config.others)
        }
        Condition::Watchers => {
            // Round up, so that every key has the same number of watchers.
            let (others, note) =
                OtherClients::watch(&degraded.synod, config.others.next_multiple_of(keys), keys).await?;
            guard.others = Some(others);
            note
        }
        Condition::Leases => {
            let (others, note) = OtherClients::lease(&degraded.synod, config.others).await?;
            guard.others = Some(others);
            note
        }
        Condition::Listing => {
            load::fill(&degraded.services, keys, degraded.case.value_bytes)
                .await
                .context("cannot write the initial keys")?;
            guard.others = Some(OtherClients::list(&degraded.synod).await?);
            format!("{keys} keys")
        }
        Condition::Keys => {
            let filled = load::fill(&degraded.services, keys, degraded.case.value_bytes).await;
            filled.context("cannot write the initial keys")?;
            let filled = started_at.elapsed();
            // The keys were put in sorted order, so neighbouring keys are also neighbours in
            // memory. Real writes scatter them. Overwrite random keys to get the same effect.
            BackgroundLoad::start(&degraded.services, &degraded.case).wait_for_replies(keys as u64).await?;
            format!(
                "{keys} keys put in {filled:.0?}, then as many random overwrites in {:.0?}",
                started_at.elapsed() - filled
            )
        }
        Condition::Time => {
            let background = BackgroundLoad::start(&degraded.services, &degraded.case);
            sleep(config.age).await;
            format!("{} puts in {:.0?}", background.answered(), started_at.elapsed())
        }
    };

    // Measure both clusters in each round, and alternate which cluster goes first.
    let fresh = LoadedCluster::start(config, FRESH_KEYS, bin_dir, &dir.join("fresh")).await?;
    let mut rounds = Vec::new();
    for round in 0..config.rounds {
        let first = if round % 2 == 0 {
            degraded.rate(config, &fresh).await?
        } else {
            fresh.rate(config, &degraded).await?
        };
        let second = if round % 2 == 0 {
            fresh.rate(config, &degraded).await?
        } else {
            degraded.rate(config, &fresh).await?
        };
        rounds.push(if round % 2 == 0 { (first, second) } else { (second, first) });
    }

    match (&mut guard.others, condition) {
        (Some(others), Condition::Watchers) => {
            let each = config.others.div_ceil(keys) as u64;
            note = format!("{note}; {}", others.wait_until_caught_up(each).await?);
        }
        (Some(others), Condition::Listing) => note = format!("{note}; {} listed meanwhile", others.events()),
        _ => {}
    }

    let rates = Vec::from_iter(rounds.iter().map(|(degraded, fresh)| (degraded.0, fresh.0)));
    rounds.sort_by(|(one, _), (other, _)| one.0.total_cmp(&other.0));
    if let Some(((_, latency), (_, fresh))) = rounds.get(rounds.len() / 2) {
        note = format!("{note}; in the median round {latency} (fresh: {fresh})");
    }
    Ok(Compared::of(condition, degraded.case, &rates, note))
}

/// Maintains a condition until this is dropped.
#[derive(Default)]
struct ConditionGuard {
    slow_acceptor: Option<SlowAcceptorTask>,
    processes: Vec<Process>,
    others: Option<OtherClients>,
}

/// The task that repeatedly pauses and resumes an acceptor. It stops when this is dropped.
struct SlowAcceptorTask(JoinHandle<()>);

impl Drop for SlowAcceptorTask {
    fn drop(&mut self) {
        self.0.abort();
    }
}

fn slow_acceptor(synod: &mut Synod) -> Result<SlowAcceptorTask> {
    let found = synod.processes.iter().position(|process| process.part == ProcessKind::Acceptor);
    let acceptor = synod.processes.swap_remove(found.context("no acceptor is running")?);
    Ok(SlowAcceptorTask(tokio::spawn(async move {
        loop {
            acceptor.pause();
            sleep(SLOW_DUTY_CYCLE.0).await;
            acceptor.resume();
            sleep(SLOW_DUTY_CYCLE.1).await;
        }
    })))
}

/// Measures puts while a learner catches up. The baseline is the same cluster before that learner
/// goes down.
async fn measure_catch_up(config: &DegradationConfig, degraded: &mut LoadedCluster) -> Result<Compared> {
    ensure!(
        degraded.case.shape.learners > 1,
        "this measurement needs a second learner to catch up from\nhint: use --learners 2 or more"
    );

    let joiner = LearnerId(degraded.case.shape.learners as u16);
    let peer = LearnerId(1);
    let background = BackgroundLoad::start(&degraded.services, &degraded.case);
    let (mut rounds, mut notes) = (Vec::new(), Vec::new());
    for _ in 0..config.rounds {
        sleep(config.warm_up).await;
        let before = background.rate(config.window).await?;
        degraded.synod.stop(ProcessKind::Learner, joiner.0.into())?;
        sleep(LEARNER_DOWNTIME).await;

        let (started_at, answered) = (Instant::now(), background.answered());
        background.reset_gap();
        degraded.synod.start_process(ProcessKind::Learner, joiner.0.into())?;
        let lag = loop {
            if let Some(status) = learner_status(&degraded.synod, joiner).await {
                break learner_status(&degraded.synod, peer)
                    .await
                    .map_or(0, |ahead| ahead.applied.0.saturating_sub(status.applied.0));
            }
            ensure!(
                started_at.elapsed() < CATCH_UP_TIMEOUT,
                "{joiner} doesn't answer after {CATCH_UP_TIMEOUT:?}"
            );
        };

        while !is_caught_up(&degraded.synod, joiner, peer).await {
            ensure!(
                started_at.elapsed() < CATCH_UP_TIMEOUT,
                "{joiner} hasn't caught up in {CATCH_UP_TIMEOUT:?}"
            );
            sleep(Duration::from_millis(50)).await;
        }

        let took = started_at.elapsed();
        let during = (background.answered() - answered) as f64 / took.as_secs_f64();
        rounds.push((during, before));
        notes.push(format!("{lag} slots in {took:.1?} ({})", background.latency()));
    }

    let note = format!("down for {LEARNER_DOWNTIME:?}, then caught up on {}", notes.join(", "));
    Ok(Compared::of(Condition::CatchingUp, degraded.case, &rounds, note))
}

async fn learner_status(synod: &Synod, learner: LearnerId) -> Option<LearnerStatus> {
    match ScopedCluster::of(&synod.cluster).status(learner.into(), STATUS_TIMEOUT).await {
        Ok(Status::Learner(status)) => Some(status),
        Ok(Status::Acceptor(_) | Status::Proposer(_)) | Err(_) => None,
    }
}

async fn is_caught_up(synod: &Synod, joiner: LearnerId, peer: LearnerId) -> bool {
    let (ahead, status) = (learner_status(synod, peer).await, learner_status(synod, joiner).await);
    ahead.zip(status).is_some_and(|(ahead, status)| status.applied.0 + MAX_LAG_SLOTS >= ahead.applied.0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::case::{Engine, RequestKind, Topology};

    #[test]
    fn each_round_is_compared_with_its_own_fresh_round() {
        let shape = Topology::new(5, None, Engine::Memory);
        let case = Case { case: RequestKind::Puts, in_flight: 64, value_bytes: 256, keys: 10, shape };
        let rounds = [(50.0, 100.0), (90.0, 100.0), (160.0, 200.0)];
        let all = Compared::of(Condition::Keys, case, &rounds, String::new());
        assert_eq!((all.percent, all.percent_range), (80.0, (50.0, 90.0)));
        assert_eq!((all.ops_per_s, all.fresh_ops_per_s), (90.0, 100.0));
    }
}
