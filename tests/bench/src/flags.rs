//! The flags of `synod-bench`, and the cases they ask for.

use std::path::PathBuf;

use clap::builder::PossibleValuesParser;
use clap::{ArgGroup, Parser};
use synod_console::duration;

use crate::case::{Case, Engine, RequestKind, Topology};
use crate::experiment::request_cost;
use crate::experiment::throughput::Baseline;

/// Measure the throughput, latency and cost per request of a Synod cluster on this host
#[derive(Debug, Parser)]
#[command(name = "synod-bench", version, after_help = AFTER_HELP)]
#[command(group = ArgGroup::new("question").args(["everything", "count", "costs"]))]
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
    /// Number of keys
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) keys: u32,
    /// Number of Synod sessions that the clients share [default: one per 256 clients]
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) sessions: Option<u32>,
    /// Send the requests to Synod through a gateway, using the etcd API
    #[arg(long)]
    pub(crate) gateway: bool,
    /// Number of connections to etcd or a gateway [default: one per 64 clients, at least 4]
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) connections: Option<u32>,
    /// Measured seconds per round
    #[arg(long, default_value_t = 5, value_parser = duration::seconds(1..))]
    pub(crate) seconds: u64,
    /// Seconds of load before the measurement
    #[arg(long, default_value_t = 1, value_parser = duration::seconds(0..))]
    pub(crate) warm_up_seconds: u64,
    /// Rounds per case; medians are printed
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) rounds: u32,
    /// Compare with another system, in alternating rounds
    #[arg(long, value_enum)]
    pub(crate) against: Option<Baseline>,
    /// Measure many cases, varying one setting at a time: puts, gets and a mix with 1 to 4,096 in
    /// flight, values of 16 bytes to 64 KiB, 3 and 5 acceptors, and gets with 1 to 3 learners
    #[arg(long, conflicts_with_all = ["cases", "in_flight", "value_bytes", "acceptors", "learners"])]
    pub(crate) everything: bool,
    /// Measure one member's CPU time per request at two sizes, with both engines and with
    /// `etcd` from PATH; all shapes unless some are named
    #[arg(long, value_name = "SHAPES", value_delimiter = ',', num_args = 0.., value_parser = PossibleValuesParser::new(request_cost::names()), conflicts_with_all = ["against", "cases", "rounds", "seconds", "in_flight", "value_bytes", "acceptors", "learners", "engine", "keys", "gateway"])]
    pub(crate) costs: Option<Vec<String>>,
    /// Count each role's instructions and allocations for a put and a get, and compare them with
    /// commit 0ec2317. Needs valgrind
    #[arg(long, conflicts_with_all = ["against", "cases", "rounds", "in_flight", "value_bytes", "acceptors", "learners", "engine", "keys", "gateway"])]
    pub(crate) count: bool,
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
}

const AFTER_HELP: &str = "Every round starts a new cluster, with data on the disk of --data-dir and every vote synced. Keys \
    have 16 bytes. By default, throughput and latency are measured. --count and --costs \
    select another experiment instead.\nExit codes: \
    0 on success, 1 if the measurement failed, 2 for invalid arguments.";

impl Flags {
    pub(crate) fn cases(&self) -> Vec<Case> {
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
                        for in_flight in &self.in_flight {
                            cases.push(Case {
                                case: *case,
                                in_flight: *in_flight as usize,
                                value_bytes: *value_bytes as usize,
                                keys: self.keys as usize,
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
        let keys = self.keys as usize;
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
