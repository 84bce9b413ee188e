//! Measures the disk engine with ten times more data than memory.
//!
//! `RLIMIT_DATA` limits each learner's memory to a tenth of the data, or to 200 MB if that is more.
//! The learners' files are also evicted from the page cache ten times a second, so that reads
//! really go to the disk. Neither requires root privileges.
//!
//! The experiment first measures each kind of request, and a watch. Then a few background clients
//! send puts continuously. Their throughput and latency show the impact of a backup, large deletes,
//! restarts, and a learner that joins.

mod sync_probe;

use std::path::{Path, PathBuf};
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use rustix::fs::{Advice, fadvise};
use rustix::process::{Pid, Resource, Rlimit, prlimit};
use synod_client::txn::{Action, StepResult, Txn};
use synod_client::{Client, KeyRange, Revision};
use synod_console::println;
use synod_protocol::LearnerId;

use super::learner_join::wait_for_learner;
use crate::case::{Case, Engine, RequestKind};
use crate::load;
use crate::load::background::BackgroundLoad;
use crate::process::{Process, ProcessKind};
use crate::system::Service;
use crate::system::synod::Synod;
use sync_probe::SyncProbe;

/// Time between two status requests, and between two evictions from the page cache.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The number of clients that send puts during maintenance work.
const BACKGROUND_CLIENTS: usize = 8;
/// Maximum number of keys that one delete removes.
const MAX_DELETED_KEYS: usize = 542_000;
/// Maximum number of keys of one lease.
const MAX_LEASED_KEYS: usize = 100_000;
/// The minimum memory limit of a learner, however little data there is.
const MIN_MEMORY_BYTES: u64 = 200_000_000;

/// Runs the measurement in a new cluster with its data in `dir`, and prints the results.
///
/// # Errors
/// If a request or a step fails, or a learner uses too much memory.
pub async fn run(mut case: Case, window: Duration, bin_dir: &Path, dir: &Path) -> Result<()> {
    ensure!(
        case.shape.learners > 1,
        "this measurement needs a second learner to send the snapshot\nhint: \
        use --learners 2 or more"
    );
    ensure!(
        case.keys >= 100_000,
        "--large needs at least 100,000 keys\nhint: try --keys 3000000 --value-bytes 1000"
    );

    case.shape.engine = Engine::Disk;
    let memory_limit_bytes = memory_limit_bytes(&case);
    let (cache, buffer) = (memory_limit_bytes / 5, (memory_limit_bytes / 40).max(1 << 20));
    let buffers =
        ["learner_tail", "learner_buffer", "inbound"].map(|name| format!("{name}_bytes = {buffer}\n"));
    let tuning = format!(
        "[tuning]\nengine_cache_bytes = {cache}\nhistory_bytes = {}\n{}",
        10 * memory_limit_bytes,
        buffers.concat()
    );

    let mut synod = Synod::tuned(&case.shape, &tuning, bin_dir, dir).await?;
    limit_learner_memory(&synod, &case)?;
    let _eviction =
        evict_page_cache((1..=case.shape.learners).map(|id| dir.join(format!("l{id}"))).collect());

    let (services, started_at) = ([Service::Synod(synod.client())], Instant::now());
    load::fill(&services, case.keys, case.value_bytes).await.context("cannot write the initial keys")?;
    println!("{} keys put in {:.1?}: {}", case.keys, started_at.elapsed(), space_report(&synod, dir));

    for (name, case) in [
        ("gets, warm", Case { case: RequestKind::Gets, keys: 1_000, ..case }),
        ("gets, cold", Case { case: RequestKind::Gets, ..case }),
        ("lists of 100", Case { case: RequestKind::Lists, in_flight: BACKGROUND_CLIENTS, ..case }),
        ("puts", case),
    ] {
        let done = load::run(&services, &case, Duration::from_secs(1), window, (|| {}, || {})).await?;
        ensure!(done.failed == 0, "{name}: {}", done.first_failure.unwrap_or_default());
        let [p50, p99, max] =
            [0.5, 0.99, 1.0].map(|share| done.latencies.value_at_quantile(share) as f64 / 1e3);
        let rate = done.ok as f64 / window.as_secs_f64();
        println!("{name:<14} {rate:>7.0} ops/s; p50 {p50:.1} ms, p99 {p99:.1} ms, max {max:.1} ms");
    }

    watch(&synod, case, 2 * window).await?;
    run_maintenance(&mut synod, case, window, bin_dir, dir).await
}

fn memory_limit_bytes(case: &Case) -> u64 {
    MIN_MEMORY_BYTES.max((case.keys * (case.value_bytes + 16) / 10) as u64)
}

/// Sets the learners' memory limit. A learner that exceeds it exits, which fails the run.
fn limit_learner_memory(synod: &Synod, case: &Case) -> Result<()> {
    let max = Some(memory_limit_bytes(case));
    for learner in synod.processes.iter().filter(|process| process.part == ProcessKind::Learner) {
        let pid = Pid::from_raw(learner.pid().try_into()?)
            .context("cannot set the learner's memory limit, because it has no valid process ID")?;
        prlimit(Some(pid), Resource::Data, Rlimit { current: max, maximum: max })?;
    }
    Ok(())
}

/// Watches all keys while some of them are overwritten. Prints how long after the last put the
/// watch catches up.
async fn watch(synod: &Synod, case: Case, window: Duration) -> Result<()> {
    let client = synod.client();
    let mut last_revision = client.put("first", "").await?.value;
    let mut watch = synod.client().watch(KeyRange::all()).after(last_revision);

    let follow = async {
        loop {
            let event = watch.next().await?;
            last_revision = last_revision.next();
            ensure!(event.revision == last_revision, "the watch has skipped revision {last_revision}");
            if event.key == "first" {
                return Ok(Instant::now());
            }
        }
    };

    // A final put of the key `first` ends the watch.
    let write = async {
        let case = Case { in_flight: 4 * BACKGROUND_CLIENTS, keys: 10_000, ..case };
        let load = BackgroundLoad::start(&[Service::Synod(client.clone())], &case);
        let (rate, latency) = (load.rate(window).await?, load.latency());
        drop(load);
        client.put("first", "").await?;
        Ok((rate, latency, Instant::now()))
    };

    let (followed, (rate, latency, written)) = tokio::try_join!(follow, write)?;
    println!("watched puts   {rate:>7.0} ops/s; {latency}; the watch ends {:.1?} later", followed - written);
    Ok(())
}

/// Measures the removal of many keys: first by one range delete, and then by revoking one lease.
async fn measure_deletes(
    client: &Client,
    numbers: std::ops::Range<usize>,
    background: &BackgroundLoad,
    window: Duration,
    dir: &Path,
) -> Result<()> {
    let keys = KeyRange::range(load::key(numbers.start), load::key(numbers.end));
    client.wait_for_counts(Duration::MAX);
    let delete = async {
        let done = client.txn(Txn::new().then(Action::Delete(keys.clone()))).await?.value;
        let steps = done.seen.map(|seen| seen.steps);
        ensure!(
            steps == Some(vec![StepResult::Deleted(numbers.len() as u64)]),
            "the delete reported an \
            unexpected number of keys: {steps:?}"
        );
        // The delete is complete when a watch receives the event for the last key.
        let before = Revision(done.revision.context("nothing was deleted")?.0 - 1);
        Ok(client.watch(KeyRange::one(load::key(numbers.end - 1))).after(before).next().await?)
    };
    report_impact(&format!("delete {}", numbers.len()), background, dir, delete).await?;
    report_impact("list of those", background, dir, async { Ok(client.list(keys).limit(1).next().await?) })
        .await?;
    report_impact("afterwards", background, dir, background.rate(5 * window)).await?;

    let lease = client.grant(Duration::from_secs(3_600)).await?;
    let leased: Vec<_> = numbers.take(MAX_LEASED_KEYS).collect();
    for chunk in leased.chunks(250) {
        let puts = chunk.iter().map(|number| Action::Put {
            key: load::key(*number),
            value: "leased".into(),
            lease: Some(lease),
        });
        client.txn(puts.fold(Txn::new(), Txn::then)).await?;
    }

    let revoke = async {
        client.revoke(lease).await?;
        background.rate(window).await
    };
    report_impact(&format!("revoke {}", leased.len()), background, dir, revoke).await
}

/// Runs a backup, large deletes, restarts and a join while background clients put.
async fn run_maintenance(
    synod: &mut Synod,
    case: Case,
    window: Duration,
    bin_dir: &Path,
    dir: &Path,
) -> Result<()> {
    let file = synod.file();
    let command = async |arguments: &[&str]| -> Result<()> {
        let mut command = tokio::process::Command::new(bin_dir.join("synod"));
        command.arg("--cluster").arg(&file).args(arguments).kill_on_drop(true);
        let output =
            command.output().await.context("cannot start synod\nhint: build it with scripts/bench.sh")?;
        ensure!(output.status.success(), "synod {arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
        Ok(())
    };

    // The keys with numbers from `first` on will be deleted, so the background clients write only
    // the keys with lower numbers. The puts and the deletes share one session, as they would if
    // they all came through one gateway.
    let (client, first) = (synod.client(), case.keys - MAX_DELETED_KEYS.min(case.keys / 2));
    let background = &BackgroundLoad::start(
        &[Service::Synod(client.clone())],
        &Case { in_flight: BACKGROUND_CLIENTS, keys: first, ..case },
    );

    report_impact("nothing", background, dir, background.rate(window)).await?;
    let backup = dir.join("backup");
    report_impact("backup", background, dir, command(&["backup", &backup.to_string_lossy()])).await?;
    println!("{}", space_report(synod, dir));
    measure_deletes(&client, first..case.keys, background, window, dir).await?;
    println!("{}", space_report(synod, dir));

    report_impact("restart l1", background, dir, restart(synod, 1, None, &case)).await?;
    report_impact("restart l2", background, dir, restart(synod, 2, None, &case)).await?;
    let old = Revision(case.keys as u64 * 3 / 4);
    let watch = async { Ok(client.watch(KeyRange::all()).after(old).next().await?) };
    report_impact("old change", background, dir, watch).await?;
    report_impact("join", background, dir, restart(synod, 2, Some(dir), &case)).await?;
    println!("{}", space_report(synod, dir));
    background.all_succeeded()
}

/// Kills and restarts a learner, and waits until it has caught up. To restart it without data, pass
/// the parent of its data directory as `wipe_in`.
async fn restart(synod: &mut Synod, id: u16, wipe_in: Option<&Path>, case: &Case) -> Result<()> {
    // Kill the process by dropping it on another thread. The drop blocks until the process has
    // exited, which would stall the background clients on this thread.
    let killed = synod
        .processes
        .extract_if(.., |process| (process.part, process.id) == (ProcessKind::Learner, id.into()))
        .next();
    tokio::task::spawn_blocking(|| drop(killed)).await?;

    if let Some(dir) = wipe_in {
        // Rename the directory instead of deleting it, because deleting would keep the disk busy
        // during the measurement.
        std::fs::rename(dir.join(format!("l{id}")), dir.join("lost"))?;
    }

    synod.start_process(ProcessKind::Learner, id.into())?;
    limit_learner_memory(synod, case)?;
    let caught_up = wait_for_learner(synod, LearnerId(id), POLL_INTERVAL, |status| {
        !status.leader.is_none() && status.applied.0 + 100 >= status.known.0
    });
    caught_up.await.map(drop)
}

/// Prints how long `work` takes, and its impact on the background clients.
async fn report_impact<T>(
    name: &str,
    background: &BackgroundLoad,
    dir: &Path,
    work: impl Future<Output = Result<T>>,
) -> Result<()> {
    let (started_at, before) = (Instant::now(), background.answered());
    let sync_probe = SyncProbe::start(dir);
    background.reset_gap();
    work.await?;

    let took = started_at.elapsed();
    let rate = (background.answered() - before) as f64 / took.as_secs_f64();
    let latency = background.latency();
    let pause = background.longest_gap(Duration::ZERO).await?.as_millis();
    let sync = sync_probe.longest()?.as_millis();
    println!(
        "{name:<14} {took:>7.1?}; background puts {rate:.0} ops/s, {latency}, max gap {pause} ms, plain sync {sync} ms"
    );
    Ok(())
}

/// Keeps evicting the files in these directories from the page cache, until the returned handle is
/// dropped.
fn evict_page_cache(directories: Vec<PathBuf>) -> Sender<()> {
    let (handle, dropped) = channel();
    std::thread::spawn(move || {
        while dropped.recv_timeout(POLL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
            for file in
                directories.iter().flat_map(|directory| files(directory)).flat_map(std::fs::File::open)
            {
                let _tried = fadvise(&file, 0, None, Advice::DontNeed);
            }
        }
    });
    handle
}

/// All files below `path`. Some of them may have been deleted by the time they are used.
fn files(path: &Path) -> Vec<PathBuf> {
    match std::fs::read_dir(path) {
        Ok(entries) => entries.flatten().flat_map(|entry| files(&entry.path())).collect(),
        Err(_) => vec![path.to_path_buf()],
    }
}

/// A line of text about the learners' disk space and memory.
fn space_report(synod: &Synod, dir: &Path) -> String {
    let bytes = |name| files(&dir.join(name)).iter().flat_map(std::fs::metadata).map(|file| file.len()).sum();
    let [all, history, peak] =
        [bytes("l1"), bytes("l1/past"), peak_rss_bytes(synod)].map(|bytes| bytes / 1_000_000);
    format!(
        "l1 has {} MB of keys and {history} MB of history; peak RSS of a learner: {peak} MB",
        all.saturating_sub(history)
    )
}

/// The highest peak RSS of a running learner, in bytes.
fn peak_rss_bytes(synod: &Synod) -> u64 {
    let learners = synod.processes.iter().filter(|process| process.part == ProcessKind::Learner);
    learners.map(Process::peak_rss_bytes).max().unwrap_or(0)
}
