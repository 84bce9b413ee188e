//! Measures the disk engine with ten times more data than memory.
//!
//! The kernel refuses a learner more memory than a tenth of the data (`RLIMIT_DATA`). Its cache
//! mustn't help out: the learners' files are dropped from it ten times a second. This needs no
//! root. First each kind of call is measured, and a watch. Then a few callers put without end, and
//! tell what they notice of a backup, large commands, restarts and a join.

mod syncs;

use std::path::{Path, PathBuf};
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use rustix::fs::{Advice, fadvise};
use rustix::process::{Pid, Resource, Rlimit, prlimit};
use synod_client::txn::{Action, Done, Txn};
use synod_client::{Client, Keys, Revision};
use synod_console::println;
use synod_protocol::LearnerId;

use crate::join::until;
use crate::load::{self, Service};
use crate::process::Part;
use crate::shape::{Calls, Case, Engine};
use crate::steady::Steady;
use crate::synod::Synod;
use syncs::Syncs;

/// Pause between two questions to a learner, and between two sweeps of the kernel's cache.
const POLL: Duration = Duration::from_millis(100);
/// Callers that put while something else happens.
const BYSTANDERS: usize = 8;
/// Keys that one delete removes, and keys of one lease, at most.
const DELETED: usize = 542_000;
const LEASED: usize = 100_000;
/// Memory that a learner gets however little data there is.
const LEAST_BYTES: u64 = 200_000_000;

/// Runs the measurement in a new cluster with its data in `folder`, and prints the results.
///
/// # Errors
/// If a call or a step fails, or a learner takes too much memory.
pub async fn run(mut case: Case, window: Duration, bin_dir: &Path, folder: &Path) -> Result<()> {
    ensure!(case.shape.learners > 1, "a learner joins from another one: use at least --learners 2");
    ensure!(case.keys >= 100_000, "too little data: try --keys 3000000 --value-bytes 1000");
    case.shape.engine = Engine::Disk;
    let most_bytes = most_bytes(&case);
    let (cache, buffer) = (most_bytes / 5, (most_bytes / 40).max(1 << 20));
    let buffers =
        ["learner_tail", "learner_buffer", "inbound"].map(|name| format!("{name}_bytes = {buffer}\n"));
    let tuning = format!(
        "[tuning]\nengine_cache_bytes = {cache}\nhistory_bytes = {}\n{}",
        10 * most_bytes,
        buffers.concat()
    );
    let mut synod = Synod::tuned(&case.shape, &tuning, bin_dir, folder).await?;
    cap(&synod, &case)?;
    let _cold = keep_cold((1..=case.shape.learners).map(|id| folder.join(format!("l{id}"))).collect());
    let (services, begun) = ([Service::Synod(synod.client())], Instant::now());
    load::fill(&services, case.keys, case.value_bytes).await.context("the keys could not be put first")?;
    println!("{} keys put in {:.1?}: {}", case.keys, begun.elapsed(), room(&synod, folder));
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
    watch(&synod, case, 2 * window).await?;
    disturb(&mut synod, case, window, bin_dir, folder).await
}

fn most_bytes(case: &Case) -> u64 {
    LEAST_BYTES.max((case.keys * (case.value_bytes + 16) / 10) as u64)
}

/// A learner that asks for more memory ends, and so the run fails.
fn cap(synod: &Synod, case: &Case) -> Result<()> {
    let most = Some(most_bytes(case));
    for learner in synod.processes.iter().filter(|started| started.part == Part::Learner) {
        let pid = Pid::from_raw(learner.pid().try_into()?).context("a learner has no process")?;
        prlimit(Some(pid), Resource::Data, Rlimit { current: most, maximum: most })?;
    }
    Ok(())
}

/// Watches all keys while some are overwritten. Prints how far the watch is behind in the end.
async fn watch(synod: &Synod, case: Case, window: Duration) -> Result<()> {
    let client = synod.client();
    let mut heard = client.put("first", "").await?.value;
    let mut watch = synod.client().watch(Keys::all()).after(heard);
    let follow = async {
        loop {
            let event = watch.next().await?;
            heard = heard.next();
            ensure!(event.revision == heard, "the watch has passed over revision {heard}");
            if event.key == "first" {
                return Ok(Instant::now());
            }
        }
    };
    let write = async {
        let case = Case { in_flight: 4 * BYSTANDERS, keys: 10_000, ..case };
        let rate = Steady::start(&[Service::Synod(client.clone())], &case).rate(window).await?;
        client.put("first", "").await?;
        Ok((rate, Instant::now()))
    };
    let (followed, (rate, written)) = tokio::try_join!(follow, write)?;
    println!("watched puts   {rate:>7.0} a second; the watch ends {:.1?} later", followed - written);
    Ok(())
}

/// Removes very many keys with one delete, and with the end of one lease.
async fn remove(
    client: &Client,
    numbers: std::ops::Range<usize>,
    others: &Steady,
    window: Duration,
    folder: &Path,
) -> Result<()> {
    let keys = Keys::range(load::key(numbers.start), load::key(numbers.end));
    client.wait_for_counts(Duration::MAX);
    let delete = async {
        let done = client.txn(Txn::new().then(Action::Delete(keys.clone()))).await?.value;
        let steps = done.seen.map(|seen| seen.steps);
        ensure!(steps == Some(vec![Done::Deleted(numbers.len() as u64)]), "a wrong number: {steps:?}");
        // It is over when a watch hears of the last key.
        let before = Revision(done.revision.context("nothing was deleted")?.0 - 1);
        Ok(client.watch(Keys::one(load::key(numbers.end - 1))).after(before).next().await?)
    };
    noticed(&format!("delete {}", numbers.len()), others, folder, delete).await?;
    noticed("list of those", others, folder, async { Ok(client.list(keys).limit(1).next().await?) }).await?;
    noticed("afterwards", others, folder, others.rate(5 * window)).await?;
    let lease = client.grant(Duration::from_secs(3_600)).await?;
    let leased: Vec<_> = numbers.take(LEASED).collect();
    for some in leased.chunks(250) {
        let puts = some.iter().map(|number| Action::Put {
            key: load::key(*number),
            value: "leased".into(),
            lease: Some(lease),
        });
        client.txn(puts.fold(Txn::new(), Txn::then)).await?;
    }
    let revoke = async {
        client.revoke(lease).await?;
        others.rate(window).await
    };
    noticed(&format!("revoke {}", leased.len()), others, folder, revoke).await
}

/// Does what operators do, while others put.
async fn disturb(
    synod: &mut Synod,
    case: Case,
    window: Duration,
    bin_dir: &Path,
    folder: &Path,
) -> Result<()> {
    let file = synod.file();
    let command = async |arguments: &[&str]| -> Result<()> {
        let mut command = tokio::process::Command::new(bin_dir.join("synod"));
        command.arg("--cluster").arg(&file).args(arguments).kill_on_drop(true);
        let output = command.output().await.context("cannot start synod: build it with scripts/bench.sh")?;
        ensure!(output.status.success(), "synod {arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
        Ok(())
    };
    // The last keys are deleted. The others put before them, in the same session, as at a gateway.
    let (client, first) = (synod.client(), case.keys - DELETED.min(case.keys / 2));
    let others = &Steady::start(
        &[Service::Synod(client.clone())],
        &Case { in_flight: BYSTANDERS, keys: first, ..case },
    );
    noticed("nothing", others, folder, others.rate(window)).await?;
    let backup = folder.join("backup");
    noticed("backup", others, folder, command(&["backup", &backup.to_string_lossy()])).await?;
    println!("{}", room(synod, folder));
    remove(&client, first..case.keys, others, window, folder).await?;
    println!("{}", room(synod, folder));
    noticed("restart l1", others, folder, restart(synod, 1, None, &case)).await?;
    noticed("restart l2", others, folder, restart(synod, 2, None, &case)).await?;
    let old = Revision(case.keys as u64 * 3 / 4);
    let watch = async { Ok(client.watch(Keys::all()).after(old).next().await?) };
    noticed("old change", others, folder, watch).await?;
    noticed("join", others, folder, restart(synod, 2, Some(folder), &case)).await?;
    println!("{}", room(synod, folder));
    others.all_succeeded()
}

/// Kills a learner, and waits until it is level again. With `lost_in`, its directory is lost.
async fn restart(synod: &mut Synod, id: u16, lost_in: Option<&Path>, case: &Case) -> Result<()> {
    // The others run on this thread: it must not wait for the process to end.
    let killed = synod.processes.extract_if(.., |it| (it.part, it.id) == (Part::Learner, id.into())).next();
    tokio::task::spawn_blocking(|| drop(killed)).await?;
    if let Some(folder) = lost_in {
        // Removing it would keep the disk busy.
        std::fs::rename(folder.join(format!("l{id}")), folder.join("lost"))?;
    }
    synod.start_again(Part::Learner, id.into())?;
    cap(synod, case)?;
    let level = until(synod, LearnerId(id), POLL, |status| {
        !status.leader.is_none() && status.applied.0 + 100 >= status.known.0
    });
    level.await.map(drop)
}

/// Prints how long `work` takes, and what the others notice of it.
async fn noticed<T>(
    name: &str,
    others: &Steady,
    folder: &Path,
    work: impl Future<Output = Result<T>>,
) -> Result<()> {
    let (begun, before) = (Instant::now(), others.answered());
    let syncs = Syncs::start(folder);
    others.mark();
    work.await?;
    let took = begun.elapsed();
    let rate = (others.answered() - before) as f64 / took.as_secs_f64();
    let pause = others.longest_gap(Duration::ZERO).await?.as_millis();
    let sync = syncs.longest()?.as_millis();
    println!(
        "{name:<14} {took:>7.1?}; others put {rate:.0} a second, longest pause {pause} ms, plain sync {sync} ms"
    );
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

/// What learners take of disk and memory.
fn room(synod: &Synod, folder: &Path) -> String {
    let bytes =
        |name| files(&folder.join(name)).iter().flat_map(std::fs::metadata).map(|file| file.len()).sum();
    let [all, past, peak] = [bytes("l1"), bytes("l1/past"), peak_bytes(synod)].map(|bytes| bytes / 1_000_000);
    format!(
        "l1 has {} MB of keys and {past} MB of past; most memory of a learner: {peak} MB",
        all.saturating_sub(past)
    )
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
