//! Runs tests and catchers from one queue, each in its own process, as cargo-nextest does.
//!
//! The jobs that took longest in the previous run start first, so that no core is idle at the end.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::process::Command;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};

use crate::trial;

/// How long each test took, by name.
pub(crate) type Times = BTreeMap<String, Duration>;

pub(crate) struct Job<'a> {
    pub(crate) name: String,
    /// Returns a remark to print after the name, or the reason for a failure.
    pub(crate) run: Box<dyn Fn() -> Result<String> + Send + Sync + 'a>,
}

/// Runs all jobs, and returns a report for each failure. `record` is the file of their times.
pub(crate) fn run(mut jobs: Vec<Job>, record: &Path) -> Result<Vec<String>> {
    let earlier = read_times(record);
    jobs.sort_by_key(|job| Reverse(earlier.get(&job.name).copied().unwrap_or(Duration::MAX)));

    // Many tests wait for a disk, so more of them run at once than there are cores.
    let times = Mutex::new(Times::new());
    let failures = trial::side_by_side(2 * trial::cores(), &jobs, |Job { name, run }| {
        let began = Instant::now();
        let result = run();
        let took = began.elapsed();
        times.lock().expect("inserting doesn't panic").insert(name.clone(), took);

        println!("{name} ... {} <{:.1}s>", result.as_deref().unwrap_or("FAILED"), took.as_secs_f64());
        // The reason is printed at once too, in case the run is cut short.
        Ok(result.err().map(|why| format!("{name}: {why:#}")).inspect(|report| println!("{report}")))
    })?;

    write_times(record, &times.into_inner().expect("inserting doesn't panic"))?;
    Ok(failures)
}

/// Like [`run`], with the scheduling policy `SCHED_IDLE`, so that any other process preempts the
/// jobs at once. The calling thread keeps that policy, and its children inherit it.
pub(crate) fn run_when_idle(jobs: Vec<Job>, record: &Path) -> Result<Vec<String>> {
    if jobs.is_empty() {
        return Ok(Vec::new());
    }

    let thread = fs::read_link("/proc/thread-self")?;
    let mut chrt = Command::new("chrt");
    chrt.args(["--idle", "--pid", "0"]).args(thread.file_name());
    ensure!(
        chrt.status().is_ok_and(|status| status.success()),
        "chrt has failed: install util-linux, or leave out --use-idle-time"
    );
    run(jobs, record)
}

/// The times only decide the order, so a missing or corrupt file is harmless.
fn read_times(record: &Path) -> Times {
    let parse = |line: &str| {
        let (seconds, name) = line.split_once(' ')?;
        Some((name.into(), Duration::try_from_secs_f64(seconds.parse().ok()?).ok()?))
    };
    fs::read_to_string(record).unwrap_or_default().lines().filter_map(parse).collect()
}

/// Writes one line of `SECONDS NAME` for each test. `scripts/check.sh` lists the slowest.
pub(crate) fn write_times(record: &Path, times: &Times) -> Result<()> {
    let lines = times.iter().map(|(name, took)| format!("{:.1} {name}\n", took.as_secs_f64()));
    fs::write(record, lines.collect::<String>()).with_context(|| record.display().to_string())
}
