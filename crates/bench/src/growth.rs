//! Does a cluster that is old, or has lost something, answer as many puts as a fresh one? Each
//! condition has a cluster of its own. It takes turns with a fresh cluster, and the one that isn't
//! measured is paused. So changes of the machine affect both.
//!
//! A slow acceptor's process is paused for 20 ms out of every 25 ms. One thread votes, writes and
//! syncs, so a disk with such slow syncs would stop it in the same way. Absent on purpose: a
//! verdict. Every figure is a percentage of the fresh cluster's figure.

mod others;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;
use serde::Serialize;
use synod_operator::ask;
use synod_protocol::LearnerId;
use synod_protocol::message::{LearnerStatus, Status};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use crate::idle;
use crate::load::{self, Service};
use crate::process::{Part, Started};
use crate::result::median;
use crate::rounds::cleared;
use crate::shape::Case;
use crate::steady::Steady;
use crate::synod::Synod;
use others::Others;

/// A slow acceptor is paused for the first time, and runs for the second, again and again.
const SLOW: (Duration, Duration) = (Duration::from_millis(20), Duration::from_millis(5));
/// Time that a learner is down.
const DOWN: Duration = Duration::from_secs(20);
/// Time that a learner may take to answer.
const ANSWER: Duration = Duration::from_secs(1);
const PATIENCE: Duration = Duration::from_secs(600);
/// A learner that is this many slots behind another counts as level while puts go on.
const LEVEL_SLOTS: u64 = 500;
/// Keys of a fresh cluster.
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
pub struct Growth {
    /// Calls under way, bytes per value, and processes. Its keys are for [`Condition::Keys`].
    pub case: Case,
    /// Sessions that the callers share.
    pub sessions: usize,
    /// Open sessions, watchers or leases.
    pub others: usize,
    /// Time that puts go on in [`Condition::Time`].
    pub age: Duration,
    /// Time before each measurement, after a paused cluster continues.
    pub warm_up: Duration,
    /// Time of one measurement.
    pub window: Duration,
    /// How often each cluster is measured. The medians are printed.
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
    /// Puts per second of a fresh cluster in the same minutes.
    pub fresh_ops_per_s: f64,
    /// Percentage of the fresh cluster's rate in the same round: the median.
    pub percent: f64,
    /// Lowest and highest percentage of a round.
    pub percent_range: (f64, f64),
    /// Other observations.
    pub note: String,
}

impl Compared {
    fn of(condition: Condition, case: Case, rounds: &[(f64, f64)], note: String) -> Compared {
        let percents: Vec<f64> = rounds.iter().map(|(it, fresh)| 100.0 * it / fresh).collect();
        let (least, most) =
            percents.iter().fold((f64::MAX, 0.0_f64), |(least, most), one| (least.min(*one), most.max(*one)));
        Compared {
            condition,
            case,
            ops_per_s: median(rounds.iter().map(|(it, _)| *it).collect()),
            fresh_ops_per_s: median(rounds.iter().map(|(_, fresh)| *fresh).collect()),
            percent: median(percents),
            percent_range: (least, most),
            note,
        }
    }

    /// The result as one line.
    pub fn row(&self) -> String {
        let Compared { ops_per_s, fresh_ops_per_s, percent, percent_range: (least, most), note, .. } = self;
        format!(
            "{:<14} {ops_per_s:>8.0} puts/s, fresh {fresh_ops_per_s:>8.0}: {percent:>4.0} % ({least:.0}-{most:.0}); {note}",
            format!("{:?}", self.condition)
        )
    }
}

/// A cluster with its callers.
struct Side {
    synod: Synod,
    services: Vec<Service>,
    case: Case,
}

impl Side {
    async fn start(growth: &Growth, keys: usize, bin_dir: &Path, folder: &Path) -> Result<Side> {
        let synod = Synod::start(&growth.case.shape, bin_dir, folder).await?;
        let services = (0..growth.sessions).map(|_| Service::Synod(synod.client())).collect();
        Ok(Side { synod, services, case: Case { keys, ..growth.case } })
    }

    /// Its puts per second while the other cluster is paused.
    async fn rate(&self, growth: &Growth, other: &Side) -> Result<f64> {
        other.synod.pause();
        let steady = Steady::start(&self.services, &self.case);
        sleep(growth.warm_up).await;
        let rate = steady.rate(growth.window).await;
        drop(steady);
        other.synod.go_on();
        rate
    }
}

/// Measures one condition in new clusters, with their data in `folder`.
///
/// # Errors
/// If a cluster can't be started, or doesn't answer.
pub async fn run(
    growth: &Growth,
    condition: Condition,
    (bin_dir, folder): (&Path, PathBuf),
) -> Result<Compared> {
    cleared(measure(growth, condition, bin_dir, &folder).await, &folder)
}

async fn measure(growth: &Growth, condition: Condition, bin_dir: &Path, folder: &Path) -> Result<Compared> {
    let has_many = matches!(condition, Condition::Keys | Condition::Listing);
    let keys = if has_many { growth.case.keys } else { FRESH_KEYS };
    let mut it = Side::start(growth, keys, bin_dir, &folder.join("it")).await?;
    if condition == Condition::CatchingUp {
        return catching_up(growth, &mut it).await;
    }
    let begun = Instant::now();
    let mut held: Held = Held::default();
    let mut note = match condition {
        Condition::SlowAcceptor => {
            held.slow = Some(slow(&mut it.synod)?);
            format!("stopped {:?} of every {:?}", SLOW.0, SLOW.0 + SLOW.1)
        }
        Condition::DeadAcceptor => {
            it.synod.stop(Part::Acceptor, 1)?;
            String::from("one acceptor killed")
        }
        Condition::CatchingUp => unreachable!("measured above"),
        Condition::Sessions => {
            held.processes = idle::start(&it.synod, growth.others, folder).await?;
            format!("{} sessions open", growth.others)
        }
        Condition::Watchers => {
            // So that each change is heard by as many.
            let (others, note) = Others::watch(&it.synod, growth.others.next_multiple_of(keys), keys).await?;
            held.others = Some(others);
            note
        }
        Condition::Leases => {
            let (others, note) = Others::lease(&it.synod, growth.others).await?;
            held.others = Some(others);
            note
        }
        Condition::Listing => {
            load::fill(&it.services, keys, it.case.value_bytes)
                .await
                .context("the keys could not be put first")?;
            held.others = Some(Others::list(&it.synod).await?);
            format!("{keys} keys")
        }
        Condition::Keys => {
            let filled = load::fill(&it.services, keys, it.case.value_bytes).await;
            filled.context("the keys could not be put first")?;
            let filled = begun.elapsed();
            // Keys put in order lie in order in memory. In real clusters they don't, so put random
            // ones too.
            Steady::start(&it.services, &it.case).until_answered(keys as u64).await?;
            format!(
                "{keys} keys put in {filled:.0?}, then as many random ones of them in {:.0?}",
                begun.elapsed() - filled
            )
        }
        Condition::Time => {
            let steady = Steady::start(&it.services, &it.case);
            sleep(growth.age).await;
            format!("{} puts in {:.0?}", steady.answered(), begun.elapsed())
        }
    };
    let fresh = Side::start(growth, FRESH_KEYS, bin_dir, &folder.join("fresh")).await?;
    let mut rounds = Vec::new();
    for round in 0..growth.rounds {
        let first =
            if round % 2 == 0 { it.rate(growth, &fresh).await? } else { fresh.rate(growth, &it).await? };
        let second =
            if round % 2 == 0 { fresh.rate(growth, &it).await? } else { it.rate(growth, &fresh).await? };
        rounds.push(if round % 2 == 0 { (first, second) } else { (second, first) });
    }
    match (&mut held.others, condition) {
        (Some(others), Condition::Watchers) => {
            let each = growth.others.div_ceil(keys) as u64;
            note = format!("{note}; {}", others.until_level(each).await?);
        }
        (Some(others), Condition::Listing) => note = format!("{note}; {} listed meanwhile", others.seen()),
        _ => {}
    }
    Ok(Compared::of(condition, it.case, &rounds, note))
}

/// Keeps a condition in place until this is dropped.
#[derive(Default)]
struct Held {
    slow: Option<Slow>,
    processes: Vec<Started>,
    others: Option<Others>,
}

/// An acceptor that is paused again and again.
struct Slow(JoinHandle<()>);

impl Drop for Slow {
    fn drop(&mut self) {
        self.0.abort();
    }
}

fn slow(synod: &mut Synod) -> Result<Slow> {
    let found = synod.processes.iter().position(|started| started.part == Part::Acceptor);
    let acceptor = synod.processes.swap_remove(found.context("no acceptor runs")?);
    Ok(Slow(tokio::spawn(async move {
        loop {
            acceptor.pause();
            sleep(SLOW.0).await;
            acceptor.go_on();
            sleep(SLOW.1).await;
        }
    })))
}

/// The fresh cluster here is the same one, before its learner goes down.
async fn catching_up(growth: &Growth, it: &mut Side) -> Result<Compared> {
    ensure!(it.case.shape.learners > 1, "a learner catches up from another one: use at least --learners 2");
    let comes = LearnerId(it.case.shape.learners as u16);
    let stays = LearnerId(1);
    let steady = Steady::start(&it.services, &it.case);
    let (mut rounds, mut notes) = (Vec::new(), Vec::new());
    for _ in 0..growth.rounds {
        sleep(growth.warm_up).await;
        let before = steady.rate(growth.window).await?;
        it.synod.stop(Part::Learner, comes.0.into())?;
        sleep(DOWN).await;
        let (begun, answered) = (Instant::now(), steady.answered());
        it.synod.start_again(Part::Learner, comes.0.into())?;
        let behind = loop {
            if let Some(status) = asked(&it.synod, comes).await {
                break asked(&it.synod, stays)
                    .await
                    .map_or(0, |ahead| ahead.applied.0.saturating_sub(status.applied.0));
            }
            ensure!(begun.elapsed() < PATIENCE, "{comes} doesn't answer after {PATIENCE:?}");
        };
        while !is_level(&it.synod, comes, stays).await {
            ensure!(begun.elapsed() < PATIENCE, "{comes} hasn't caught up in {PATIENCE:?}");
            sleep(Duration::from_millis(50)).await;
        }
        let took = begun.elapsed();
        let during = (steady.answered() - answered) as f64 / took.as_secs_f64();
        rounds.push((during, before));
        notes.push(format!("{behind} slots in {took:.1?}"));
    }
    let note = format!("down for {DOWN:?}, then level after {}", notes.join(", "));
    Ok(Compared::of(Condition::CatchingUp, it.case, &rounds, note))
}

async fn asked(synod: &Synod, learner: LearnerId) -> Option<LearnerStatus> {
    match ask::status(&synod.cluster, learner.into(), ANSWER).await {
        Ok(Status::Learner(status)) => Some(status),
        Ok(Status::Acceptor(_) | Status::Proposer(_)) | Err(_) => None,
    }
}

async fn is_level(synod: &Synod, comes: LearnerId, stays: LearnerId) -> bool {
    let (ahead, status) = (asked(synod, stays).await, asked(synod, comes).await);
    ahead.zip(status).is_some_and(|(ahead, status)| status.applied.0 + LEVEL_SLOTS >= ahead.applied.0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shape::{Calls, Engine, Shape};

    #[test]
    fn each_round_is_compared_with_the_fresh_one_beside_it() {
        let shape = Shape::with(5, None, Engine::Memory);
        let case = Case { case: Calls::Puts, in_flight: 64, value_bytes: 256, keys: 10, shape };
        let rounds = [(50.0, 100.0), (90.0, 100.0), (160.0, 200.0)];
        let all = Compared::of(Condition::Keys, case, &rounds, String::new());
        assert_eq!((all.percent, all.percent_range), (80.0, (50.0, 90.0)));
        assert_eq!((all.ops_per_s, all.fresh_ops_per_s), (90.0, 100.0));
    }
}
