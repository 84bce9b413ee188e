//! The flags of `synod-bench`, and the cases they ask for.

use std::path::{Path, PathBuf};

use clap::builder::PossibleValuesParser;
use clap::{ArgGroup, Parser};
use synod_bench::case::{Case, Engine, RequestKind, Topology};
use synod_bench::experiment::degradation::Condition;
use synod_bench::experiment::noisy_neighbour::NeighbourLoad;
use synod_bench::experiment::request_cost;
use synod_bench::experiment::throughput::Baseline;
use synod_console::duration;

/// Measure the throughput, latency and cost per request of a Synod cluster on this host
#[derive(Debug, Parser)]
#[command(name = "synod-bench", version, after_help = AFTER_HELP)]
#[command(group = ArgGroup::new("question").args(["everything", "join", "growth", "overload", "gap", "members", "count", "large", "greedy", "costs"]))]
pub(crate) struct Flags {
    /// Request types. Each value in the list is a separate case
    #[arg(long = "case", value_enum, value_delimiter = ',', default_value = "puts")]
    pub(crate) cases: Vec<RequestKind>,
    /// Number of concurrent requests. Each value in the list is a separate case
    #[arg(long, value_delimiter = ',', default_value = "1,64,256,1024", value_parser = clap::value_parser!(u32).range(1..=65_536))]
    pub(crate) in_flight: Vec<u32>,
    /// Value size in bytes. Each value in the list is a separate case
    #[arg(long, value_delimiter = ',', default_value = "256", value_parser = clap::value_parser!(u32).range(0..=1_048_576))]
    pub(crate) value_bytes: Vec<u32>,
    /// Number of acceptors, or of etcd members. Each value in the list is a separate case
    #[arg(long, value_delimiter = ',', default_value = "5", value_parser = clap::value_parser!(u32).range(1..=9))]
    pub(crate) acceptors: Vec<u32>,
    /// Number of learners. Each value in the list is a separate case [default: 2 with up to 3
    /// acceptors, otherwise 3]
    #[arg(long, value_delimiter = ',', value_parser = clap::value_parser!(u32).range(1..=9))]
    pub(crate) learners: Vec<u32>,
    /// Storage engine of the learners
    #[arg(long, value_enum, default_value = "memory")]
    pub(crate) engine: Engine,
    /// Number of keys [default: 10000; with --growth 10000000]
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) keys: Option<u32>,
    /// Number of Synod sessions that the clients share [default: one per 256 clients]
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) sessions: Option<u32>,
    /// Send the requests to Synod through a gateway, using the etcd API
    #[arg(long, conflicts_with_all = ["join", "growth", "overload", "gap", "members"])]
    pub(crate) gateway: bool,
    /// Number of connections to etcd or a gateway [default: one per 64 clients, at least 4]
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) connections: Option<u32>,
    /// Measured seconds per round [default: 5], or for a phase of --join [default: 30]
    #[arg(long, value_parser = duration::seconds(1..))]
    pub(crate) seconds: Option<u64>,
    /// Seconds of load before the measurement
    #[arg(long, default_value_t = 1, value_parser = duration::seconds(0..))]
    pub(crate) warm_up_seconds: u64,
    /// Rounds per case; medians are printed [default: 3; with another build 9]
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) rounds: Option<u32>,
    /// Compare in alternating rounds with `etcd` (from PATH, with as many members as acceptors),
    /// with encrypted connections (`tls`), with a pipeline that only sends and syncs (`bare`), or
    /// with another build of Synod: a checkout (built first) or a directory of executables. A
    /// second copy of this build then shows the noise
    #[arg(long, value_name = "etcd|tls|bare|DIR", value_parser = parse_against)]
    pub(crate) against: Option<Against>,
    /// Add one round per case that counts system calls and syncs, with perf or else strace
    #[arg(long)]
    pub(crate) system_calls: bool,
    /// Measure many cases, varying one setting at a time: puts, gets and a mix with 1 to 4,096 in
    /// flight, values of 16 bytes to 64 KiB, 3 and 5 acceptors, and gets with 1 to 3 learners
    #[arg(long, conflicts_with_all = ["cases", "in_flight", "value_bytes", "acceptors", "learners"])]
    pub(crate) everything: bool,
    /// Measure how long a learner with --keys keys takes to restart, and how much puts slow down
    /// when one joins with an empty directory
    #[arg(long, conflicts_with_all = ["against", "json", "cases", "rounds"])]
    pub(crate) join: bool,
    /// Measure requests, a backup, a restart, a large delete and a join on the disk engine, with
    /// --keys keys and memory for a tenth of them
    #[arg(long, requires = "keys", conflicts_with_all = ["against", "json", "cases", "rounds", "engine", "gateway"])]
    pub(crate) large: bool,
    /// Measure the puts of an aged or degraded cluster, as a percentage of a fresh
    /// cluster's; all conditions unless some are named
    #[arg(long, value_enum, value_name = "CONDITIONS", value_delimiter = ',', num_args = 0.., conflicts_with_all = ["against", "cases"])]
    pub(crate) growth: Option<Vec<Condition>>,
    /// Measure an ordinary client's latency beside a noisy neighbour; all kinds unless
    /// some are named
    #[arg(long, value_enum, value_name = "KINDS", value_delimiter = ',', num_args = 0.., conflicts_with_all = ["against", "json", "cases", "rounds", "gateway"])]
    pub(crate) greedy: Option<Vec<NeighbourLoad>>,
    /// Measure one member's CPU time per request at two sizes, with both engines and with
    /// `etcd` from PATH; all shapes unless some are named
    #[arg(long, value_name = "SHAPES", value_delimiter = ',', num_args = 0.., value_parser = PossibleValuesParser::new(request_cost::names()), conflicts_with_all = ["against", "cases", "rounds", "seconds", "in_flight", "value_bytes", "acceptors", "learners", "engine", "keys", "gateway"])]
    pub(crate) costs: Option<Vec<String>>,
    /// Number of sessions, watchers or leases for --growth
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) others: u32,
    /// Minutes of puts before --growth time is measured
    #[arg(long, default_value_t = 5, value_parser = duration::minutes(0..))]
    pub(crate) minutes: u64,
    /// Offer an open-loop load of puts, at these multiples of the closed-loop throughput
    #[arg(long, value_name = "FACTORS", value_delimiter = ',', num_args = 0.., default_missing_value = "0.5,1,3", conflicts_with_all = ["against", "cases", "rounds"])]
    pub(crate) overload: Option<Vec<f64>>,
    /// Request timeout for --overload, in milliseconds
    #[arg(long, default_value_t = 5_000, value_parser = duration::millis(1..))]
    pub(crate) deadline_ms: u64,
    /// Measure the failover time, in which no put succeeds, over this many kills of the
    /// leader
    #[arg(long, value_name = "KILLS", num_args = 0..=1, default_missing_value = "10", value_parser = clap::value_parser!(u32).range(1..), conflicts_with_all = ["cases", "rounds"])]
    pub(crate) gap: Option<u32>,
    /// Measure the impact of reconfiguration on puts, while all members are replaced and
    /// moved
    #[arg(long, conflicts_with_all = ["against", "cases", "rounds"])]
    pub(crate) members: bool,
    /// Count each role's instructions and allocations for a put and a get, and compare them with
    /// commit 0ec2317. Needs valgrind
    #[arg(long, conflicts_with_all = ["against", "cases", "rounds", "in_flight", "value_bytes", "acceptors", "learners", "engine", "keys", "gateway"])]
    pub(crate) count: bool,
    /// With --join: fail if the put rate falls by more than this percentage during or after the
    /// join
    #[arg(long, value_name = "PERCENT", requires = "join", value_parser = clap::value_parser!(u8).range(0..=100))]
    pub(crate) most_dip: Option<u8>,
    /// Print only one JSON object per case on standard output
    #[arg(long)]
    pub(crate) json: bool,
    /// Directory of the daemons' executables [default: that of this executable]
    #[arg(long, value_name = "DIR")]
    pub(crate) bin_dir: Option<PathBuf>,
    /// Directory for the clusters' data while they are measured [default: beside the executables'
    /// directory]
    #[arg(long, value_name = "DIR")]
    pub(crate) data_dir: Option<PathBuf>,
    /// Be one process of a bare pipeline; this program starts itself like that
    #[arg(long, hide = true)]
    pub(crate) bare: Option<String>,
    /// Keep so many sessions open until standard input ends; this program starts itself like that
    #[arg(long, hide = true, requires = "cluster")]
    pub(crate) hold_sessions: Option<usize>,
    #[arg(long, hide = true)]
    pub(crate) cluster: Option<PathBuf>,
}

const AFTER_HELP: &str = "Every round starts a new cluster, with data on the disk of --data-dir and every vote synced. Keys \
    have 16 bytes. By default, throughput and latency are measured. Options such as --join, --large or \
    --gap select another experiment instead.\nExit codes: \
    0 on success, 1 if the measurement failed, 2 for invalid arguments.";

/// The system to compare with.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Against {
    Baseline(Baseline),
    /// Another build of Synod.
    Build(PathBuf),
}

fn parse_against(text: &str) -> Result<Against, String> {
    match text {
        "etcd" => Ok(Against::Baseline(Baseline::Etcd)),
        "tls" => Ok(Against::Baseline(Baseline::Encrypted)),
        "bare" => Ok(Against::Baseline(Baseline::Bare)),
        dir if Path::new(dir).is_dir() => Ok(Against::Build(dir.into())),
        other => Err(format!("`{other}` is neither `etcd`, `tls`, `bare` nor a directory")),
    }
}

impl Flags {
    /// The number of calls in flight if no flag sets it, for questions where one value is enough.
    fn in_flight(&self) -> &[u32] {
        let usual = [1, 64, 256, 1_024];
        let growth = self.growth.is_some() || self.join || self.large;
        match self.in_flight.as_slice() {
            all if *all != usual => all,
            _ if self.gap.is_some() || self.members => &[64],
            _ if matches!(self.against, Some(Against::Build(_))) => &[1, 1_024],
            _ if growth => &[256],
            _ if self.overload.is_some() => &[1_024],
            all => all,
        }
    }

    pub(crate) fn cases(&self) -> Vec<Case> {
        let keys = self.keys.unwrap_or(if self.growth.is_some() { 10_000_000 } else { 10_000 });
        let usual: Vec<Option<u32>> = vec![None];
        let learners =
            if self.learners.is_empty() { usual } else { self.learners.iter().copied().map(Some).collect() };
        let mut cases = Vec::new();
        for acceptors in &self.acceptors {
            for learners in &learners {
                let learners = learners.map(|learners| learners as usize);
                let shape = Topology::new(*acceptors as usize, learners, self.engine);
                for case in &self.cases {
                    for value_bytes in &self.value_bytes {
                        for in_flight in self.in_flight() {
                            cases.push(Case {
                                case: *case,
                                in_flight: *in_flight as usize,
                                value_bytes: *value_bytes as usize,
                                keys: keys as usize,
                                shape,
                            });
                        }
                    }
                }
            }
        }
        cases
    }

    /// The cases of --everything. Each setting is varied alone: all combinations would take a day.
    pub(crate) fn everything(&self) -> Vec<Case> {
        const IN_FLIGHT: [usize; 6] = [1, 16, 64, 256, 1_024, 4_096];
        let keys = self.keys.map_or(10_000, |keys| keys as usize);
        let mut cases = Vec::new();
        for acceptors in [5, 3] {
            let shape = Topology::new(acceptors, None, self.engine);
            let usual = Case { case: RequestKind::Puts, in_flight: 256, value_bytes: 256, keys, shape };
            for case in [RequestKind::Puts, RequestKind::Gets, RequestKind::Mix] {
                cases.extend(IN_FLIGHT.map(|in_flight| Case { case, in_flight, ..usual }));
                cases.extend([16, 4 << 10, 64 << 10].map(|value_bytes| Case { case, value_bytes, ..usual }));
            }
            let learners = (1..=3).filter(|learners| *learners != shape.learners);
            cases.extend(learners.map(|learners| {
                let shape = Topology { learners, ..shape };
                Case { case: RequestKind::Gets, in_flight: 1_024, shape, ..usual }
            }));
        }
        cases
    }

    pub(crate) fn sessions(&self, case: Case) -> usize {
        let usual = case.in_flight.div_ceil(256);
        self.sessions.map_or(usual, |sessions| sessions as usize).min(case.in_flight)
    }

    pub(crate) fn connections(&self, case: Case) -> usize {
        let usual = case.in_flight.div_ceil(64).max(4);
        self.connections.map_or(usual, |connections| connections as usize).min(case.in_flight)
    }
}
