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
use synod_bench::builds::{Builds, Turns, executables};
use synod_bench::count::{self, Count};
use synod_bench::growth::{self, Condition, Growth};
use synod_bench::join::{self, Join};
use synod_bench::members::{self, Noticed};
use synod_bench::overload::{self, Overload};
use synod_bench::result::{Outcome, ratios};
use synod_bench::rounds::{Rival, Rounds, cleared};
use synod_bench::{gap, greedy, idle, large};
use synod_console::{Stop, fail, println};

use crate::flags::{Flags, Peer};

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
                (Some(sessions), Some(cluster)) => idle::hold(sessions, cluster).await,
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
        return synod_bench::bare::serve(description).await;
    }
    let own = std::env::current_exe()
        .context("cannot find this executable; name the daemons' directory with --bin-dir")?;
    let beside = own.parent().context("this executable is in no directory")?;
    let bin_dir = flags.bin_dir.clone().unwrap_or_else(|| beside.to_path_buf());
    let data_dir = flags.data_dir.clone().unwrap_or_else(|| {
        let target = beside.parent().filter(|target| target.join("CACHEDIR.TAG").is_file());
        target.map_or_else(|| PathBuf::from("synod-data"), |target| target.join("synod"))
    });
    let folder = data_dir.join(format!("bench-{}", std::process::id()));
    let mut stop = Stop::listen()?;
    if let Some(ended) = stop.before(measure(flags, (&bin_dir, folder.clone()))).await {
        return ended;
    }
    // The daemons of another build's benchmark end a moment after it, and may still write.
    let begun = Instant::now();
    while folder.exists() {
        if let Err(error) = std::fs::remove_dir_all(&folder) {
            ensure!(begun.elapsed() < Duration::from_secs(5), "cannot remove {}: {error}", folder.display());
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
    bail!("stopped as asked")
}

async fn measure(flags: &Flags, places: (&Path, PathBuf)) -> Result<()> {
    if let Some(Peer::Build(other)) = &flags.against {
        return run_builds(flags, other, places).await;
    }
    if flags.count {
        return run_count(flags, places).await;
    }
    if flags.large {
        let window = Duration::from_secs(flags.seconds.unwrap_or(SECONDS));
        for case in flags.cases() {
            cleared(large::run(case, window, places.0, &places.1).await, &places.1)?;
        }
        return Ok(());
    }
    if let Some(kinds) = &flags.greedy {
        let window = Duration::from_secs(flags.seconds.unwrap_or(SECONDS));
        return greedy::run(kinds, &flags.cases()[0].shape, window, places.0, &places.1).await;
    }
    if flags.join {
        return run_join(flags, places).await;
    }
    if let Some(conditions) = &flags.growth {
        return run_growth(flags, conditions, places).await;
    }
    if let Some(factors) = &flags.overload {
        return run_overload(flags, factors, places).await;
    }
    if flags.members {
        return run_members(flags, places).await;
    }
    if let Some(kills) = flags.gap {
        return run_gap(flags, kills, places).await;
    }
    run_rounds(flags, places).await
}

async fn run_builds(flags: &Flags, other: &Path, (bin_dir, folder): (&Path, PathBuf)) -> Result<()> {
    let is_alone = flags.gap.is_none() && !flags.system_calls;
    ensure!(is_alone, "--against DIR compares only calls: leave out --gap and --system-calls");
    let builds = Builds::copy(bin_dir, &executables(other).await?, &folder)?;
    let compared = async {
        for case in if flags.everything { flags.everything() } else { flags.cases() } {
            let turns = Turns {
                sessions: flags.sessions(case),
                warm_up_seconds: flags.warm_up_seconds,
                seconds: flags.seconds.unwrap_or(SECONDS),
                rounds: flags.rounds.unwrap_or(ROUNDS.1),
            };
            let comparison = builds.compare(&turns, case).await?;
            tell(flags, &comparison, comparison.table())?;
        }
        Ok(())
    };
    cleared(compared.await, &folder)
}

async fn run_rounds(flags: &Flags, (bin_dir, folder): (&Path, PathBuf)) -> Result<()> {
    if !flags.json {
        println!("{}", Outcome::head());
    }
    for case in if flags.everything { flags.everything() } else { flags.cases() } {
        let rounds = Rounds {
            sessions: flags.sessions(case),
            connections: flags.connections(case),
            gateway: flags.gateway,
            warm_up: Duration::from_secs(flags.warm_up_seconds),
            duration: Duration::from_secs(flags.seconds.unwrap_or(SECONDS)),
            count: flags.rounds.unwrap_or(ROUNDS.0),
            against: match flags.against {
                Some(Peer::Beside(rival)) => Some(rival),
                Some(Peer::Build(_)) | None => None,
            },
            system_calls: flags.system_calls,
            bin_dir: bin_dir.to_path_buf(),
            folder: folder.clone(),
        };
        let all = rounds.run(case).await?;
        for outcome in &all {
            tell(flags, outcome, format!("{}\n{}", outcome.row(), outcome.costs()))?;
        }
        if let ([ours, theirs], false) = (all.as_slice(), flags.json) {
            println!("{}", ratios(ours, theirs));
        }
    }
    Ok(())
}

async fn run_count(flags: &Flags, (bin_dir, folder): (&Path, PathBuf)) -> Result<()> {
    let profiles = folder.with_file_name("profiles");
    let counts = cleared(count::run(bin_dir, &folder, &profiles).await, &folder)?;
    if !flags.json {
        println!("`callgrind_annotate {}/put-64-learner` tells where they are spent", profiles.display());
        println!("{}", Count::HEAD);
    }
    counts.iter().try_for_each(|count| tell(flags, count, count.row()))
}

async fn run_join(flags: &Flags, (bin_dir, folder): (&Path, PathBuf)) -> Result<()> {
    for case in flags.cases() {
        let window = Duration::from_secs(flags.seconds.unwrap_or(JOIN_SECONDS));
        let (sessions, most_dip_percent) = (flags.sessions(case), flags.most_dip);
        let join = Join { case, sessions, window, most_dip_percent };
        cleared(join::run(&join, bin_dir, &folder).await, &folder)?;
    }
    Ok(())
}

async fn run_growth(
    flags: &Flags,
    conditions: &[Condition],
    (bin_dir, folder): (&Path, PathBuf),
) -> Result<()> {
    let conditions = if conditions.is_empty() { Condition::value_variants() } else { conditions };
    for case in flags.cases() {
        let growth = Growth {
            case,
            sessions: flags.sessions(case),
            others: flags.others as usize,
            age: Duration::from_secs(60 * flags.minutes),
            warm_up: Duration::from_secs(flags.warm_up_seconds),
            window: Duration::from_secs(flags.seconds.unwrap_or(SECONDS)),
            rounds: flags.rounds.unwrap_or(ROUNDS.0),
        };
        for condition in conditions {
            let compared = growth::run(&growth, *condition, (bin_dir, folder.clone())).await?;
            tell(flags, &compared, compared.row())?;
        }
    }
    Ok(())
}

async fn run_overload(flags: &Flags, factors: &[f64], (bin_dir, folder): (&Path, PathBuf)) -> Result<()> {
    for case in flags.cases() {
        let overload = Overload {
            case,
            sessions: flags.sessions(case),
            factors: factors.to_vec(),
            duration: Duration::from_secs(flags.seconds.unwrap_or(SECONDS)),
            deadline: Duration::from_millis(flags.deadline_ms),
        };
        let tell = |offered: &overload::Offered| tell(flags, offered, offered.row());
        overload::run(&overload, (bin_dir, folder.clone()), tell).await?;
    }
    Ok(())
}

async fn run_gap(flags: &Flags, kills: u32, (bin_dir, folder): (&Path, PathBuf)) -> Result<()> {
    for case in flags.cases() {
        let gaps = gap::synod(case, flags.sessions(case), kills, (bin_dir, folder.clone())).await?;
        tell(flags, &gaps, gaps.row())?;
        if flags.against == Some(Peer::Beside(Rival::Etcd)) {
            let gaps = gap::etcd(case, flags.connections(case), kills, folder.clone()).await?;
            tell(flags, &gaps, gaps.row())?;
        }
    }
    Ok(())
}

async fn run_members(flags: &Flags, (bin_dir, folder): (&Path, PathBuf)) -> Result<()> {
    for case in flags.cases() {
        if !flags.json {
            println!("{}", Noticed::head());
        }
        let window = Duration::from_secs(flags.seconds.unwrap_or(SECONDS));
        let tell = |noticed: &Noticed| tell(flags, noticed, noticed.row());
        members::run(case, flags.sessions(case), window, (bin_dir, &folder), tell).await?;
    }
    Ok(())
}

/// Prints a result as JSON, or as `words`.
fn tell(flags: &Flags, result: &impl Serialize, words: String) -> Result<()> {
    println!("{}", if flags.json { serde_json::to_string(result)? } else { words });
    Ok(())
}
