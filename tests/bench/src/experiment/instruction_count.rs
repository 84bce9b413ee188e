//! Counts the instructions and allocations that a put and a get cost in each role.
//!
//! Timings are too noisy to show a regression of a few percent, but instruction counts show it. The
//! real programs run under callgrind, so their I/O code is counted too, and the programs of any
//! commit can be measured. The kernel's work isn't counted.
//!
//! The setup avoids races, so that the counts are repeatable. Each role has only one process, and
//! timers are long. The client sends its requests in *rounds*, and begins a round only when the
//! previous one has been answered.

mod callgrind;

use std::fs::File;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures::future::try_join_all;
use serde::{Deserialize, Serialize};
use synod_protocol::{AcceptorId, LearnerId, NodeId, ProposerId};
use synod_supervisor::local_cluster::{OwnedProcess, Ports, Program};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::process::{Child, Command};

use crate::system::synod::create_cluster;
use callgrind::Profiler;

/// The baseline: the output of `--count --json` for the programs of commit 0ec2317.
const RECORDED: &str = include_str!("instruction_count/0ec2317.jsonl");
const ROLES: [&str; 4] = ["client", "proposer", "acceptor", "learner"];
/// Each case has the kind of request, the number of requests per round, and the number of rounds.
const CASES: [(&str, u64, u64); 4] =
    [("put", 64, 800), ("get", 64, 800), ("put", 1, 3_000), ("get", 1, 3_000)];
/// The warm-up rounds before each case, in which buffers grow to their final sizes.
const WARM_UP_ROUNDS: u64 = 400;
/// Settings for the cluster file. They make timers long. They also make the caches so small that
/// the warm-up fills them, because the caches of a long-running cluster are full too.
const TUNING: &str = "[tuning]\nelection_timeout_ms = 5000\nhistory_bytes = 1048576\n\
                      learner_tail_bytes = 1048576\nacceptor_cache_bytes = 1048576\n";
const FORMATION_TIMEOUT: Duration = Duration::from_secs(120);

/// The cost of one request in one role.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Count {
    /// `put` or `get`.
    pub(crate) call: String,
    /// The number of requests that the client has in flight.
    pub(crate) at_once: u64,
    /// The role.
    pub(crate) role: String,
    /// The user-space instructions of all threads of the role's process.
    pub(crate) instructions: f64,
    /// Calls of `malloc` and related functions.
    pub(crate) allocations: f64,
}

impl Count {
    /// The header of a table of [`Count::row`]s.
    pub(crate) const HEADER: &str =
        "call  at once  role      instructions   0ec2317    change  allocations   0ec2317";

    /// A table row that compares this count with the recorded baseline.
    pub(crate) fn row(&self) -> String {
        let Count { call, at_once, role, instructions, allocations } = self;
        let mut recorded = RECORDED.lines().filter_map(|line| serde_json::from_str::<Count>(line).ok());
        let old = recorded.find(|old| (&old.call, &old.at_once, &old.role) == (call, at_once, role));
        let old = old.map_or((f64::NAN, f64::NAN), |old| (old.instructions, old.allocations));
        let change = 100.0 * (instructions / old.0 - 1.0);
        format!(
            "{call:4} {at_once:8}  {role:9} {instructions:12.0} {:9.0} {change:+7.1} % {allocations:12.2} {:9.2}",
            old.0, old.1
        )
    }
}

/// Measures the programs in `bin_dir`, with their data in `dir`. Writes a profile for each count
/// into the directory `profiles`, for use with `callgrind_annotate`.
///
/// # Errors
/// If valgrind or a program is missing, or a request fails.
pub(crate) async fn run(bin_dir: &Path, dir: &Path, profiles: &Path) -> Result<Vec<Count>> {
    for directory in [dir, profiles] {
        std::fs::create_dir_all(directory).with_context(|| format!("cannot make {}", directory.display()))?;
    }

    let mut cluster = ProfiledCluster::start(bin_dir, dir).await?;
    let mut counts = Vec::new();
    for (call, at_once, rounds) in CASES {
        cluster.run_rounds(format!("{call} {at_once} {WARM_UP_ROUNDS}\n")).await?;
        let found = cluster.run_rounds(format!("{call} {at_once} {rounds}\n")).await?;
        let per_request = |total: u64| (100.0 * total as f64 / (at_once * rounds) as f64).round() / 100.0;

        // A get doesn't involve a proposer.
        for (role, profile) in
            ROLES.into_iter().zip(found).filter(|(role, _)| (call, *role) != ("get", "proposer"))
        {
            // A function call that began before the previous dump is recorded with `calls=0`, which
            // `callgrind_annotate` misreads. So count it as one call.
            let readable = profile.replace("\ncalls=0 ", "\ncalls=1 ");
            std::fs::write(profiles.join(format!("{call}-{at_once}-{role}")), &readable)?;

            let (instructions, allocations) = callgrind::totals(&profile)?;
            let (instructions, allocations) = (per_request(instructions), per_request(allocations));
            counts.push(Count { call: call.into(), at_once, role: role.into(), instructions, allocations });
        }
    }
    Ok(counts)
}

/// A client and one daemon of each role, all under callgrind. Dropping this kills them.
struct ProfiledCluster {
    client: Child,
    /// One profiler for each process, in the order of [`ROLES`].
    profilers: Vec<Profiler>,
    _daemons: Vec<OwnedProcess>,
    _ports: Ports,
}

impl ProfiledCluster {
    /// Starts the processes in `dir`, and forms the cluster. The processes get relative paths, so
    /// that the counts don't depend on the location of `dir`.
    async fn start(bin_dir: &Path, dir: &Path) -> Result<ProfiledCluster> {
        const NO_VALGRIND: &str = "cannot start valgrind, which --count needs\nhint: install valgrind";
        let mut ports = Ports::default();
        let local = create_cluster((1, 1, 1), TUNING, &mut ports, bin_dir, dir)?;
        let cluster_file = local.cluster_file.strip_prefix(&local.data_dir)?;

        let client_binary = local.bin_dir.join("synod-rounds");
        let profiler = Profiler::new(&client_binary, &local.data_dir)?;
        let mut client = Command::from(profiler.valgrind());
        client.arg(client_binary).arg(cluster_file).stdin(Stdio::piped()).stdout(Stdio::piped());
        client.stderr(File::create(local.log_dir().join("synod-rounds.log"))?).kill_on_drop(true);
        let client = client.spawn().context(NO_VALGRIND)?;

        let (mut profilers, mut daemons) = (vec![profiler], Vec::new());
        let nodes: [NodeId; 3] = [ProposerId(1).into(), AcceptorId(1).into(), LearnerId(1).into()];
        for node in nodes {
            let program = local.program(node, Path::new(&node.to_string()));
            let program = Program { cluster_file: cluster_file.into(), ..program };
            let profiler = Profiler::new(&program.binary, &local.data_dir)?;
            let mut command = program.command_under(profiler.valgrind())?;
            daemons.push(OwnedProcess::spawn(&mut command).context(NO_VALGRIND)?);
            profilers.push(profiler);
        }

        local.form(FORMATION_TIMEOUT).await?;
        Ok(ProfiledCluster { client, profilers, _daemons: daemons, _ports: ports })
    }

    /// Sends `line` to the client, waits until the client has finished, and returns each process's
    /// profile. The line names the kind of request, the requests per round, and the number of
    /// rounds.
    async fn run_rounds(&mut self, line: String) -> Result<Vec<String>> {
        let pipes = self.client.stdin.as_mut().zip(self.client.stdout.as_mut());
        let (input, output) = pipes.expect("both are pipes");
        input.write_all(line.as_bytes()).await?;
        let answer = BufReader::new(output).lines().next_line().await?;
        ensure!(answer.is_some(), "the client has exited; see logs/synod-rounds.log");
        try_join_all(self.profilers.iter_mut().map(Profiler::dump)).await
    }
}
