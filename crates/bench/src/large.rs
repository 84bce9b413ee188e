//! Measures the disk engine with ten times more data than memory.
//!
//! Each learner's settings bound it to a tenth of the data, and the run fails if one ever had more.
//! The kernel mustn't help out: the learners' files are dropped from its cache ten times a second.
//! This needs no root. First each kind of call is measured. Then a few callers put without end,
//! and tell what they notice of a backup, a large delete, a restart and a join.

use std::path::{Path, PathBuf};
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use rustix::fs::{Advice, fadvise};
use synod_console::println;
use synod_protocol::LearnerId;

use crate::join::until;
use crate::load::{self, Service};
use crate::process::Part;
use crate::shape::{Calls, Case, Engine};
use crate::steady::Steady;
use crate::synod::Synod;

/// Pause between two questions to a learner, and between two sweeps of the kernel's cache.
const POLL: Duration = Duration::from_millis(100);
/// Callers that put while something else happens.
const BYSTANDERS: usize = 8;
const L2: LearnerId = LearnerId(2);

/// Runs the measurement in a new cluster with its data in `folder`, and prints the results.
///
/// # Errors
/// If a call or a step fails, or a learner takes too much memory.
pub async fn run(mut case: Case, window: Duration, bin_dir: &Path, folder: &Path) -> Result<()> {
    ensure!(case.shape.learners > 1, "a learner joins from another one: use at least --learners 2");
    ensure!(case.keys >= 1_000, "too little data: try --keys 3000000 --value-bytes 1000");
    case.shape.engine = Engine::Disk;
    let most_bytes = (case.keys * (case.value_bytes + 16) / 10) as u64;
    let (cache, buffer) = (most_bytes / 5, (most_bytes / 40).max(1 << 20));
    let buffers = ["history", "learner_tail", "learner_buffer", "inbound"]
        .map(|name| format!("{name}_bytes = {buffer}\n"));
    let tuning = format!("[tuning]\nengine_cache_bytes = {cache}\n{}", buffers.concat());
    let mut synod = Synod::tuned(&case.shape, &tuning, bin_dir, folder).await?;
    let _cold = keep_cold((1..=case.shape.learners).map(|id| folder.join(format!("l{id}"))).collect());
    let (services, begun) = ([Service::Synod(synod.client())], Instant::now());
    load::fill(&services, case.keys, case.value_bytes).await.context("the keys could not be put first")?;
    println!("{} keys put in {:.1?}: {} MB on l1's disk", case.keys, begun.elapsed(), disk_mb(folder));
    for (name, case) in [
        ("gets, warm", Case { case: Calls::Gets, keys: 1_000, ..case }),
        ("gets, cold", Case { case: Calls::Gets, ..case }),
        ("lists of 100", Case { case: Calls::Lists, in_flight: BYSTANDERS, ..case }),
        ("puts", case),
    ] {
        let done = load::run(&services, &case, Duration::from_secs(1), window, (|| {}, || {})).await?;
        ensure!(done.failed == 0, "{name}: {}", done.first_failure.unwrap_or_default());
        let [half, most, all] =
            [0.5, 0.99, 1.0].map(|share| done.latencies.value_at_quantile(share) as f64 / 1e3);
        let rate = done.ok as f64 / window.as_secs_f64();
        println!(
            "{name:<14} {rate:>7.0} a second; half within {half:.1} ms, 99 % {most:.1} ms, all {all:.1} ms"
        );
    }
    let peak_bytes = peak_bytes(&synod).max(disturb(&mut synod, case, window, bin_dir, folder).await?);
    println!(
        "{} MB on l1's disk; memory of a learner: {} of {} MB",
        disk_mb(folder),
        peak_bytes / 1_000_000,
        most_bytes / 1_000_000
    );
    ensure!(peak_bytes <= most_bytes, "a learner took more memory than a tenth of the data: use more --keys");
    Ok(())
}

/// Does what operators do, while others put. Returns the most memory that a learner had.
async fn disturb(
    synod: &mut Synod,
    case: Case,
    window: Duration,
    bin_dir: &Path,
    folder: &Path,
) -> Result<u64> {
    let file = synod.file();
    let command = async |arguments: &[&str]| -> Result<()> {
        let mut command = tokio::process::Command::new(bin_dir.join("synod"));
        command.arg("--cluster").arg(&file).args(arguments).kill_on_drop(true);
        let output = command.output().await.context("cannot start synod: build it with scripts/bench.sh")?;
        ensure!(output.status.success(), "synod {arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
        Ok(())
    };
    // The last whole block of keys with a common prefix is deleted. The others put before it.
    let digits = (case.keys / 2).ilog10();
    let block = 10_usize.pow(digits);
    let first = (case.keys / block - 1) * block;
    let prefix = String::from_utf8(load::key(first)[..16 - digits as usize].to_vec())?;
    let others = &Steady::start(
        &[Service::Synod(synod.client())],
        &Case { in_flight: BYSTANDERS, keys: first, ..case },
    );
    noticed("nothing", others, others.rate(window)).await?;
    let backup = folder.join("backup");
    noticed("backup", others, command(&["backup", &backup.to_string_lossy()])).await?;
    std::fs::remove_file(&backup)?;
    noticed(&format!("delete {block}"), others, command(&["delete", "--prefix", &prefix])).await?;
    let mut list = synod.client().list(synod_client::Keys::prefix(prefix)).limit(1);
    noticed("list of those", others, async { Ok(list.next().await?) }).await?;
    let before = peak_bytes(synod);
    for (name, is_wiped) in [("restart", false), ("join", true)] {
        synod.stop(Part::Learner, 2)?;
        if is_wiped {
            std::fs::remove_dir_all(folder.join("l2"))?;
        }
        synod.start_again(Part::Learner, 2)?;
        let level = until(synod, L2, POLL, |status| {
            !status.leader.is_none() && status.applied.0 + 100 >= status.known.0
        });
        noticed(name, others, level).await?;
    }
    others.all_succeeded()?;
    Ok(before.max(peak_bytes(synod)))
}

/// Prints how long `work` takes, and what the others notice of it.
async fn noticed<T>(name: &str, others: &Steady, work: impl Future<Output = Result<T>>) -> Result<()> {
    let (begun, before) = (Instant::now(), others.answered());
    others.mark();
    work.await?;
    let took = begun.elapsed();
    let rate = (others.answered() - before) as f64 / took.as_secs_f64();
    let pause = others.longest_gap(Duration::ZERO).await?.as_millis();
    println!("{name:<14} {took:>7.1?}; others put {rate:.0} a second, longest pause {pause} ms");
    Ok(())
}

/// Drops the files in these directories from the kernel's cache, until the result is dropped.
fn keep_cold(directories: Vec<PathBuf>) -> Sender<()> {
    let (handle, dropped) = channel();
    std::thread::spawn(move || {
        while dropped.recv_timeout(POLL) == Err(RecvTimeoutError::Timeout) {
            for file in
                directories.iter().flat_map(|directory| files(directory)).flat_map(std::fs::File::open)
            {
                let _tried = fadvise(&file, 0, None, Advice::DontNeed);
            }
        }
    });
    handle
}

/// All files below `path`. Some may be gone already.
fn files(path: &Path) -> Vec<PathBuf> {
    match std::fs::read_dir(path) {
        Ok(entries) => entries.flatten().flat_map(|entry| files(&entry.path())).collect(),
        Err(_) => vec![path.to_path_buf()],
    }
}

fn disk_mb(folder: &Path) -> u64 {
    files(&folder.join("l1")).iter().flat_map(std::fs::metadata).map(|file| file.len()).sum::<u64>()
        / 1_000_000
}

/// The most resident memory that a running learner has had.
fn peak_bytes(synod: &Synod) -> u64 {
    let learners = synod.processes.iter().filter(|started| started.part == Part::Learner);
    let peaks = learners.filter_map(|started| {
        let status = std::fs::read_to_string(format!("/proc/{}/status", started.pid())).ok()?;
        status.split_once("VmHWM:")?.1.split_whitespace().next()?.parse::<u64>().ok()
    });
    peaks.max().unwrap_or(0) << 10
}
