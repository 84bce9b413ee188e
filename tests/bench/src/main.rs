//! `synod-bench`: runs what its flags ask for, and prints a table or JSON lines.

mod flags;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use clap::{Parser, ValueEnum};
use rustix::fs::Mode;
use rustix::process::umask;
use serde::Serialize;
use synod_bench::experiment::build_comparison::{Builds, ComparisonConfig, executables};
use synod_bench::experiment::degradation::{self, Condition, DegradationConfig};
use synod_bench::experiment::instruction_count::{self, Count};
use synod_bench::experiment::learner_join::{self, JoinConfig};
use synod_bench::experiment::overload::{self, OverloadConfig};
use synod_bench::experiment::reconfiguration::{self, Impact};
use synod_bench::experiment::request_cost::{self, Costs};
use synod_bench::experiment::throughput::{Baseline, ThroughputConfig};
use synod_bench::experiment::{failover, larger_than_memory, noisy_neighbour, remove_data_on_success};
use synod_bench::load::idle_sessions;
use synod_bench::result::{Outcome, ratios};
use synod_console::{Shutdown, fail, println};

use crate::flags::{Against, Flags};

/// Measured seconds of a round.
const SECONDS: u64 = 5;
/// Rounds of a case; the second number is for comparing builds.
const ROUNDS: (u32, u32) = (3, 9);
/// Seconds of a join's phase: longer than the time between two checkpoints of a learner.
const JOIN_SECONDS: u64 = 30;

fn main() -> ExitCode {
    // Files are readable for this user alone, as those of the measured daemons.
    umask(Mode::RWXG | Mode::RWXO);
    let flags = Flags::parse();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let ended = runtime.context("cannot start the tokio runtime").and_then(|runtime| {
        runtime.block_on(async {
            match (flags.hold_sessions, &flags.cluster) {
                (Some(sessions), Some(cluster)) => idle_sessions::keep_open(sessions, cluster).await,
                _ => run(&flags).await,
            }
        })
    });
    match ended {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            fail("synod-bench", error.as_ref());
            ExitCode::FAILURE
        }
    }
}

async fn run(flags: &Flags) -> Result<()> {
    if let Some(description) = &flags.bare {
        return synod_bench::system::bare::serve(description).await;
    }
    let own = std::env::current_exe().context("cannot determine the path of this executable")?;
    let own_dir = own.parent().context("the path of this executable has no parent directory")?;
    let bin_dir = flags.bin_dir.clone().unwrap_or_else(|| own_dir.to_path_buf());
    let data_dir = flags.data_dir.clone().unwrap_or_else(|| {
        let target = own_dir.parent().filter(|target| target.join("CACHEDIR.TAG").is_file());
        target.map_or_else(|| PathBuf::from("synod-data"), |target| target.join("synod"))
    });
    let dir = data_dir.join(format!("bench-{}", std::process::id()));
    let mut stop = Shutdown::listen()?;
    if let Some(ended) = stop.run_until_requested(measure(flags, (&bin_dir, dir.clone()))).await {
        return ended;
    }
    // The daemons of another build's benchmark end a moment after it, and may still write.
    let started_at = Instant::now();
    while dir.exists() {
        if let Err(error) = std::fs::remove_dir_all(&dir) {
            ensure!(
                started_at.elapsed() < Duration::from_secs(5),
                "cannot remove {}: {error}",
                dir.display()
            );
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
    bail!("interrupted by a signal")
}

async fn measure(flags: &Flags, dirs: (&Path, PathBuf)) -> Result<()> {
    if let Some(Against::Build(other)) = &flags.against {
        return run_build_comparison(flags, other, dirs).await;
    }
    if flags.count {
        return run_instruction_count(flags, dirs).await;
    }
    if flags.large {
        let window = Duration::from_secs(flags.seconds.unwrap_or(SECONDS));
        for case in flags.cases() {
            remove_data_on_success(larger_than_memory::run(case, window, dirs.0, &dirs.1).await, &dirs.1)?;
        }
        return Ok(());
    }
    if let Some(kinds) = &flags.greedy {
        let window = Duration::from_secs(flags.seconds.unwrap_or(SECONDS));
        return noisy_neighbour::run(kinds, &flags.cases()[0].shape, window, dirs.0, &dirs.1).await;
    }
    if let Some(shapes) = &flags.costs {
        if !flags.json {
            println!("{}", Costs::HEADER);
        }
        return request_cost::run(shapes, dirs.0, &dirs.1, |costs| report(flags, costs, costs.row())).await;
    }
    if flags.join {
        return run_join(flags, dirs).await;
    }
    if let Some(conditions) = &flags.growth {
        return run_degradation(flags, conditions, dirs).await;
    }
    if let Some(factors) = &flags.overload {
        return run_overload(flags, factors, dirs).await;
    }
    if flags.members {
        return run_reconfiguration(flags, dirs).await;
    }
    if let Some(kills) = flags.gap {
        return run_failover(flags, kills, dirs).await;
    }
    run_throughput(flags, dirs).await
}

async fn run_build_comparison(flags: &Flags, other: &Path, (bin_dir, dir): (&Path, PathBuf)) -> Result<()> {
    let is_alone = flags.gap.is_none() && !flags.system_calls;
    ensure!(is_alone, "--against DIR can't be combined with --gap or --system-calls");
    let builds = Builds::copy(bin_dir, &executables(other).await?, &dir)?;
    let compared = async {
        for case in if flags.everything { flags.everything() } else { flags.cases() } {
            let config = ComparisonConfig {
                sessions: flags.sessions(case),
                warm_up_seconds: flags.warm_up_seconds,
                seconds: flags.seconds.unwrap_or(SECONDS),
                rounds: flags.rounds.unwrap_or(ROUNDS.1),
            };
            let comparison = builds.compare(&config, case).await?;
            report(flags, &comparison, comparison.table())?;
        }
        Ok(())
    };
    remove_data_on_success(compared.await, &dir)
}

async fn run_throughput(flags: &Flags, (bin_dir, dir): (&Path, PathBuf)) -> Result<()> {
    if !flags.json {
        println!("{}", Outcome::header());
    }
    for case in if flags.everything { flags.everything() } else { flags.cases() } {
        let rounds = ThroughputConfig {
            sessions: flags.sessions(case),
            connections: flags.connections(case),
            gateway: flags.gateway,
            warm_up: Duration::from_secs(flags.warm_up_seconds),
            duration: Duration::from_secs(flags.seconds.unwrap_or(SECONDS)),
            count: flags.rounds.unwrap_or(ROUNDS.0),
            against: match flags.against {
                Some(Against::Baseline(baseline)) => Some(baseline),
                Some(Against::Build(_)) | None => None,
            },
            system_calls: flags.system_calls,
            bin_dir: bin_dir.to_path_buf(),
            folder: dir.clone(),
        };
        let all = rounds.run(case).await?;
        for outcome in &all {
            report(flags, outcome, format!("{}\n{}", outcome.row(), outcome.costs()))?;
        }
        if let ([ours, theirs], false) = (all.as_slice(), flags.json) {
            println!("{}", ratios(ours, theirs));
        }
    }
    Ok(())
}

async fn run_instruction_count(flags: &Flags, (bin_dir, dir): (&Path, PathBuf)) -> Result<()> {
    let profiles = dir.with_file_name("profiles");
    let counts = remove_data_on_success(instruction_count::run(bin_dir, &dir, &profiles).await, &dir)?;
    if !flags.json {
        println!(
            "`callgrind_annotate {}/put-64-learner` shows where the instructions are spent",
            profiles.display()
        );
        println!("{}", Count::HEADER);
    }
    counts.iter().try_for_each(|count| report(flags, count, count.row()))
}

async fn run_join(flags: &Flags, (bin_dir, dir): (&Path, PathBuf)) -> Result<()> {
    for case in flags.cases() {
        let window = Duration::from_secs(flags.seconds.unwrap_or(JOIN_SECONDS));
        let (sessions, most_dip_percent) = (flags.sessions(case), flags.most_dip);
        let join = JoinConfig { case, sessions, window, most_dip_percent };
        remove_data_on_success(learner_join::run(&join, bin_dir, &dir).await, &dir)?;
    }
    Ok(())
}

async fn run_degradation(
    flags: &Flags,
    conditions: &[Condition],
    (bin_dir, dir): (&Path, PathBuf),
) -> Result<()> {
    let conditions = if conditions.is_empty() { Condition::value_variants() } else { conditions };
    for case in flags.cases() {
        let growth = DegradationConfig {
            case,
            sessions: flags.sessions(case),
            others: flags.others as usize,
            age: Duration::from_secs(60 * flags.minutes),
            warm_up: Duration::from_secs(flags.warm_up_seconds),
            window: Duration::from_secs(flags.seconds.unwrap_or(SECONDS)),
            rounds: flags.rounds.unwrap_or(ROUNDS.0),
        };
        for condition in conditions {
            let compared = degradation::run(&growth, *condition, (bin_dir, dir.clone())).await?;
            report(flags, &compared, compared.row())?;
        }
    }
    Ok(())
}

async fn run_overload(flags: &Flags, factors: &[f64], (bin_dir, dir): (&Path, PathBuf)) -> Result<()> {
    for case in flags.cases() {
        let overload = OverloadConfig {
            case,
            sessions: flags.sessions(case),
            factors: factors.to_vec(),
            duration: Duration::from_secs(flags.seconds.unwrap_or(SECONDS)),
            deadline: Duration::from_millis(flags.deadline_ms),
        };
        let report = |offered: &overload::OverloadResult| report(flags, offered, offered.row());
        overload::run(&overload, (bin_dir, dir.clone()), report).await?;
    }
    Ok(())
}

async fn run_failover(flags: &Flags, kills: u32, (bin_dir, dir): (&Path, PathBuf)) -> Result<()> {
    for case in flags.cases() {
        let gaps = failover::synod(case, flags.sessions(case), kills, (bin_dir, dir.clone())).await?;
        report(flags, &gaps, gaps.row())?;
        if flags.against == Some(Against::Baseline(Baseline::Etcd)) {
            let gaps = failover::etcd(case, flags.connections(case), kills, dir.clone()).await?;
            report(flags, &gaps, gaps.row())?;
        }
    }
    Ok(())
}

async fn run_reconfiguration(flags: &Flags, (bin_dir, dir): (&Path, PathBuf)) -> Result<()> {
    for case in flags.cases() {
        if !flags.json {
            println!("{}", Impact::header());
        }
        let window = Duration::from_secs(flags.seconds.unwrap_or(SECONDS));
        let report = |impact: &Impact| report(flags, impact, impact.row());
        reconfiguration::run(case, flags.sessions(case), window, (bin_dir, &dir), report).await?;
    }
    Ok(())
}

/// Prints a result as JSON, or as `text`.
fn report(flags: &Flags, result: &impl Serialize, text: String) -> Result<()> {
    println!("{}", if flags.json { serde_json::to_string(result)? } else { text });
    Ok(())
}
