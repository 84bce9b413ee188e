//! `synod workload`: a load generator that checks every reply.

use std::fs::File;
use std::io::Write;
use std::num::NonZeroU32;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, ensure};
use clap::Args;
use synod_admin::membership::discover;
use synod_client::workload::{self, Config, Mix, Second};
use synod_console::{Output, Shutdown, duration, eprintln, fail, println};
use tokio::sync::oneshot;
use tokio::time::timeout;

use crate::exit::Exit;
use crate::invocation::Invocation;
use crate::output::Format;

const ENDS: &str = "Ctrl-C stops the load and checks the keys; a second Ctrl-C exits immediately. The exit code is 1 if \
     a response was wrong, and 3 if no request was answered or a key couldn't be read back.";

/// How long the check before the load waits for the members, and then for a refusal.
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);

/// Generate load, measure throughput and latency, and check every reply.
///
/// Each client has one request in flight and uses its own keys, so it knows which responses are
/// valid. At the end every key is read back, compared with what was acknowledged, and
/// removed.
#[derive(Debug, Args)]
#[command(after_help = ENDS)]
pub(crate) struct Workload {
    /// Logical clients, each with one request in flight
    #[arg(long, default_value_t = 16, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    clients: u32,
    /// Number of sessions that the clients share, each with its own connections. 0 means one per 64
    /// clients, and at least 4
    #[arg(long, default_value_t = 0)]
    sessions: u32,
    /// Duration of the load, in seconds or with a unit, such as 5m
    #[arg(long, default_value_t = 10, value_parser = duration::seconds(1..=86_400))]
    seconds: u64,
    /// Stop earlier, after this many answered requests
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
    calls: Option<u64>,
    /// Send this many requests per second in total. Latency then counts from the moment at which a
    /// request was due, so an outage shows in it [default: as fast as the replies arrive]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    rate: Option<u32>,
    /// Percent of puts. If the given percentages add up to 100, the others are 0 [default: 50]
    #[arg(long)]
    put: Option<u8>,
    /// Percent of gets [default: 40]
    #[arg(long)]
    get: Option<u8>,
    /// Percent of deletes [default: 10]
    #[arg(long)]
    delete: Option<u8>,
    /// Total number of keys; each client has at least one
    #[arg(long, default_value_t = 1_000)]
    keys: u32,
    /// Size of each value in bytes, at least 16
    #[arg(long, default_value_t = 256, value_parser = clap::value_parser!(u32).range(16..))]
    value_bytes: u32,
    /// Seed of the choice of operations and keys
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Output format
    #[arg(long, value_name = "FORM", value_enum, default_value_t = Format::Table)]
    output: Format,
    /// Write one JSON row per second to this file, or with - to standard output. `synod-view plot`
    /// draws these rows
    #[arg(long, value_name = "FILE")]
    per_second: Option<PathBuf>,
    /// Don't read everything back at the end
    #[arg(long)]
    no_verify: bool,
}

#[derive(serde::Serialize)]
struct Summary {
    #[serde(flatten)]
    report: workload::Report,
    verification: Option<workload::Verification>,
    /// Keys that could not be removed.
    keys_left: u64,
    /// The common prefix of the workload's keys.
    prefix: String,
}

impl Workload {
    /// The shares of the calls, if the flags fit together and the cluster's `limit` of a value.
    fn mix(&self, limit: u64) -> anyhow::Result<Mix> {
        let Workload { put, get, delete, value_bytes, .. } = *self;
        ensure!(
            u64::from(value_bytes) <= limit,
            "--value-bytes {value_bytes} is more than this cluster's limit of {limit}; nothing was done\n\
             hint: `synod admin limit --value-bytes` raises the limit, up to 4 MiB"
        );
        let sum = |shares: [u8; 3]| shares.map(u32::from).iter().sum::<u32>();
        let named = [put, get, delete].map(Option::unwrap_or_default);
        let usual = [put.unwrap_or(50), get.unwrap_or(40), delete.unwrap_or(10)];
        let [put, get, _] =
            [named, usual].into_iter().find(|shares| sum(*shares) == 100).with_context(|| {
                format!(
                    "the percentages of --put, --get and --delete add up to {}, not to 100; nothing was done",
                    sum(named)
                )
            })?;
        Ok(Mix { put, get })
    }

    pub(crate) async fn run(self, invocation: &Invocation) -> anyhow::Result<Exit> {
        let mut limit = invocation.cluster.limits.value_bytes;
        if u64::from(self.value_bytes) > limit {
            limit = invocation.client().value_limit().await?;
        }
        let mix = match self.mix(limit) {
            Ok(mix) => mix,
            Err(error) => {
                fail("synod", error.as_ref());
                return Ok(Exit::Usage);
            }
        };
        let config = Config {
            clients: self.clients as usize,
            sessions: self.sessions as usize,
            duration: Duration::from_secs(self.seconds),
            calls: self.calls,
            rate: self.rate.and_then(NonZeroU32::new),
            mix,
            keys: self.keys as usize,
            value_bytes: self.value_bytes as usize,
            seed: self.seed,
            deadline: invocation.deadline,
        };
        probe(invocation).await?;

        let mut rows = open_rows(self.per_second.as_deref())?;
        let mut written = Ok(());
        let on_second = |second: &Second| {
            print_progress(second);
            if written.is_ok() {
                let row = serde_json::to_string(second).expect("plain data with string keys") + "\n";
                written = rows.write_all(row.as_bytes());
            }
        };
        let summary =
            until_stopped(|asked| run(invocation, &config, !self.no_verify, on_second, asked)).await?;
        match self.output {
            Format::Json => println!("{}", serde_json::to_string(&summary)?),
            Format::Table | Format::Raw => print(&summary),
        }
        written.context("the rows of --per-second are incomplete")?;
        Ok(summary.exit())
    }
}

/// Fails if the cluster can't be reached, or refuses this client. A cluster that only can't serve
/// passes, because its outage is what the workload measures.
async fn probe(invocation: &Invocation) -> anyhow::Result<()> {
    let client = invocation.client();
    if discover(&invocation.cluster, PROBE_TIMEOUT).await.is_err() {
        client.get("").await?;
    } else if let Ok(reply) = timeout(PROBE_TIMEOUT.min(invocation.deadline / 2), client.get("")).await {
        reply?;
    }
    Ok(())
}

/// Opens the destination of `--per-second`.
fn open_rows(path: Option<&Path>) -> anyhow::Result<Box<dyn Write>> {
    Ok(match path {
        None => Box::new(std::io::sink()),
        Some(path) if path == Path::new("-") => Box::new(Output),
        Some(path) => Box::new(
            File::create(path)
                .with_context(|| format!("nothing was done, because {} can't be written", path.display()))?,
        ),
    })
}

fn print_progress(Second { at, ok, failed, unknown, p50_us, p99_us, .. }: &Second) {
    let latency = p50_us.zip(*p99_us).map(|(p50, p99)| format!("  p50 {p50:>7} us  p99 {p99:>8} us"));
    eprintln!(
        "{at:>4.0} s  {ok:>8} ok  {failed:>6} failed  {unknown:>6} unknown{}",
        latency.unwrap_or_default()
    );
}

/// Runs `work` to its end. A first stop signal ends it early, and a second one at once.
async fn until_stopped<W: Future<Output = Summary>>(
    work: impl FnOnce(oneshot::Receiver<()>) -> W,
) -> anyhow::Result<Summary> {
    let mut stop = Shutdown::listen()?;
    let (ask, asked) = oneshot::channel();
    let work = work(asked);
    tokio::pin!(work);
    if let Some(summary) = stop.run_until_requested(&mut work).await {
        return Ok(summary);
    }
    drop(ask);
    eprintln!("stopping: checking and removing the workload's keys; press Ctrl-C again to exit immediately");
    let summary = stop.run_until_requested(work).await;
    summary.context("interrupted: keys with the prefix workload/ may be left behind")
}

async fn run(
    invocation: &Invocation,
    config: &Config,
    verify: bool,
    on_second: impl FnMut(&Second),
    asked: oneshot::Receiver<()>,
) -> Summary {
    // Dropping the sender requests the stop.
    let mut finished =
        workload::run(&invocation.cluster, config, on_second, async { drop(asked.await) }).await;
    // If nothing was acknowledged, nothing can have been lost.
    let verification = if verify && finished.report.ok > 0 { Some(finished.verify().await) } else { None };
    let (keys_left, prefix) = finished.remove().await;
    let report = finished.report.clone();
    finished.close().await;
    Summary { report, verification, keys_left, prefix }
}

impl Summary {
    fn unreadable(&self) -> u64 {
        self.verification.as_ref().map_or(0, |found| found.unreadable)
    }

    fn exit(&self) -> Exit {
        let wrong = self.verification.as_ref().is_some_and(|found| !found.violations.is_empty());
        if wrong || self.report.violations > 0 {
            Exit::Failed
        } else if self.report.ok == 0 || self.unreadable() > 0 {
            Exit::NoQuorum
        } else {
            Exit::Ok
        }
    }
}

fn print(summary: &Summary) {
    let report = &summary.report;
    println!(
        "{} ok, {} failed, {} unknown in {:.1} s: {:.0} calls/s",
        report.ok, report.failed, report.unknown, report.seconds, report.ops_per_s
    );
    if report.unsent > 0 {
        println!("not sent  {} calls, which were due while all clients waited for replies", report.unsent);
    }
    println!("availability  {:.1} % of the time", report.availability * 100.0);
    match (report.p50_us, report.p99_us, report.max_us) {
        (Some(p50), Some(p99), Some(max)) => println!("latency  p50 {p50} us, p99 {p99} us, max {max} us"),
        _ => println!("latency  none, because no call succeeded: see `synod status`"),
    }
    if let Some(gap) = report.longest_gap_ms {
        println!("longest time without an acknowledged write  {gap} ms");
    }
    let mut wrong = report.violations;
    report.violations_described.iter().for_each(|what| println!("WRONG  {what}"));
    if let Some(found) = &summary.verification {
        wrong += found.violations.len() as u64;
        found.violations.iter().for_each(|what| println!("WRONG  {what}"));
        println!("read back  {} keys, {} unreadable", found.keys, found.unreadable);
    }
    if summary.keys_left > 0 {
        println!("left behind  {} keys; their names begin with {}/", summary.keys_left, summary.prefix);
    }
    println!("wrong answers  {wrong}");
    if summary.unreadable() > 0 {
        println!(
            "NOT CHECKED  {} keys, which couldn't be read back: see `synod status`",
            summary.unreadable()
        );
    }
}
