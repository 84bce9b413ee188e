//! The benchmarks: each starts a cluster on this host, loads it through the client library, and
//! reports throughput, latency and cost per request. etcd can be measured in the same run, with
//! the same load, in alternating rounds.
//!
//! | module | what it does |
//! |---|---|
//! | `case` | Describes what is measured: the topology and the requests. |
//! | `system` | Starts the systems under test: Synod and etcd. |
//! | `load` | Generates load. |
//! | `process` | Reads what the processes cost: CPU, RSS and disk traffic. |
//! | `result` | Summarizes and compares rounds. |
//! | `experiment` | Has one module for each question. |

mod case;
mod experiment;
mod flags;
mod load;
mod process;
mod result;
mod system;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use clap::Parser;
use rustix::fs::Mode;
use rustix::process::umask;
use serde::Serialize;
use synod_console::{Shutdown, fail, println};

use crate::experiment::instruction_count::{self, Count};
use crate::experiment::remove_data_on_success;
use crate::experiment::request_cost::{self, Costs};
use crate::experiment::throughput::ThroughputConfig;
use crate::flags::Flags;
use crate::result::{Outcome, ratios};

fn main() -> ExitCode {
    // Files are readable for this user alone, as those of the measured daemons.
    umask(Mode::RWXG | Mode::RWXO);
    let flags = Flags::parse();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let ended =
        runtime.context("cannot start the tokio runtime").and_then(|runtime| runtime.block_on(run(&flags)));
    match ended {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            fail("synod-bench", error.as_ref());
            ExitCode::FAILURE
        }
    }
}

async fn run(flags: &Flags) -> Result<()> {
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
    // The killed daemons may still write for a moment.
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
    if flags.count {
        return run_instruction_count(flags, dirs).await;
    }
    if let Some(shapes) = &flags.costs {
        if !flags.json {
            println!("{}", Costs::HEADER);
        }
        return request_cost::run(shapes, dirs.0, &dirs.1, |costs| report(flags, costs, costs.row())).await;
    }
    run_throughput(flags, dirs).await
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
            duration: Duration::from_secs(flags.seconds),
            count: flags.rounds,
            against: flags.against,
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

/// Prints a result as JSON, or as `text`.
fn report(flags: &Flags, result: &impl Serialize, text: String) -> Result<()> {
    println!("{}", if flags.json { serde_json::to_string(result)? } else { text });
    Ok(())
}
