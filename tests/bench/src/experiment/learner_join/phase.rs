//! Measures one phase of the learner-join experiment: the throughput, CPU time and disk traffic
//! between two samples.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use synod_protocol::LearnerId;
use tokio::time::Instant;

use crate::process::{DiskUsage, ProcessKind, Usage};
use crate::system::synod::Synod;

/// Length of the sliding window in which a phase's worst throughput is measured, in seconds.
const WORST_WINDOW_SECONDS: usize = 5;
/// A phase that is shorter than this has no meaningful rate.
const MIN_DURATION: Duration = Duration::from_secs(5);
/// The label of the joining learner's CPU time. The other labels come from [`ProcessKind::name`].
const JOINER: &str = "joins";

/// All running totals at one moment.
pub(super) struct Sample {
    at: Instant,
    acknowledged: u64,
    cpu_us: BTreeMap<&'static str, u64>,
    disk: Option<DiskUsage>,
}

impl Sample {
    /// Takes a sample. `acknowledged` is the number of puts so far.
    pub(super) fn at(synod: &Synod, joiner: LearnerId, dir: &Path, acknowledged: u64) -> Sample {
        let mut cpu_us = BTreeMap::from([(ProcessKind::Client.name(), Usage::of(std::process::id()).cpu_us)]);
        for process in &synod.processes {
            let is_joining = (process.part, process.id) == (ProcessKind::Learner, usize::from(joiner.0));
            let name = if is_joining { JOINER } else { process.part.name() };
            *cpu_us.entry(name).or_default() += Usage::of(process.pid()).cpu_us;
        }
        Sample { at: Instant::now(), acknowledged, cpu_us, disk: DiskUsage::of(dir) }
    }
}

/// The difference between two samples.
#[derive(Clone, Debug)]
pub(super) struct Phase {
    pub(super) name: &'static str,
    took: Duration,
    puts: u64,
    /// Puts per second in the phase's worst window, if the phase is long enough to have one.
    slowest: Option<f64>,
    cpu_us: BTreeMap<&'static str, u64>,
    disk: Option<DiskUsage>,
}

impl Phase {
    /// The phase between two samples. `seconds` has the running total of acknowledged puts at each
    /// second of the phase.
    pub(super) fn between(name: &'static str, start: &Sample, end: &Sample, seconds: &[u64]) -> Phase {
        let cpu_us = end.cpu_us.iter().map(|(kind, cpu_us)| {
            (*kind, cpu_us.saturating_sub(start.cpu_us.get(kind).copied().unwrap_or(0)))
        });
        let disk = start.disk.zip(end.disk).map(|(start, end)| DiskUsage {
            read_bytes: end.read_bytes.saturating_sub(start.read_bytes),
            written_bytes: end.written_bytes.saturating_sub(start.written_bytes),
        });

        let min = seconds
            .windows(WORST_WINDOW_SECONDS + 1)
            .map(|window| window[WORST_WINDOW_SECONDS] - window[0])
            .min();

        Phase {
            name,
            took: end.at - start.at,
            puts: end.acknowledged - start.acknowledged,
            slowest: min.map(|puts| puts as f64 / WORST_WINDOW_SECONDS as f64),
            cpu_us: cpu_us.collect(),
            disk,
        }
    }

    /// Whether the phase is long enough to have a meaningful rate.
    pub(super) fn is_long(&self) -> bool {
        self.took >= MIN_DURATION
    }

    fn rate(&self) -> f64 {
        self.puts as f64 / self.took.as_secs_f64()
    }

    /// This phase's rate as a percentage of another phase's rate.
    pub(super) fn percent_of(&self, other: &Phase) -> f64 {
        100.0 * self.rate() / other.rate()
    }

    /// The header of a table of [`Phase::row`]s.
    pub(super) fn header() -> String {
        format!(
            "{:<18} {:>8} {:>8} {:>5} {:>9}  {:<57} {:>13}",
            "phase",
            "seconds",
            "puts/s",
            "%",
            format!("worst {WORST_WINDOW_SECONDS}s"),
            "CPU us/put (client+proposers+acceptors+others+joins)",
            "disk r+w MB/s"
        )
    }

    /// One row of the table. It also gives the rate as a percentage of the rate in `before`.
    pub(super) fn row(&self, before: &Phase) -> String {
        let seconds = self.took.as_secs_f64();
        let kinds = [
            ProcessKind::Client.name(),
            ProcessKind::Proposer.name(),
            ProcessKind::Acceptor.name(),
            ProcessKind::Learner.name(),
            JOINER,
        ];
        let kinds = kinds.map(|kind| self.cpu_us.get(kind).copied().unwrap_or(0) as f64 / self.puts as f64);
        let [client, proposers, acceptors, others, joins] = kinds;
        let all: u64 = self.cpu_us.values().sum();
        let busy = all as f64 / 1e6 / seconds;
        let costs = format!(
            "{:.1} = {client:.1}+{proposers:.1}+{acceptors:.1}+{others:.1}+{joins:.1}, {busy:.2} cores",
            kinds.iter().sum::<f64>()
        );

        let disk = self.disk.map_or("-".into(), |disk| {
            let rate = |bytes: u64| bytes as f64 / 1e6 / seconds;
            format!("{:.0}+{:.0}", rate(disk.read_bytes), rate(disk.written_bytes))
        });
        let slowest = self.slowest.map_or("-".into(), |slowest| format!("{slowest:.0}"));

        format!(
            "{:<18} {seconds:>8.1} {:>8.0} {:>5.0} {slowest:>9}  {costs:<57} {disk:>13}",
            self.name,
            self.rate(),
            self.percent_of(before)
        )
    }
}
