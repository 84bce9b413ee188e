//! Instructions and allocations for a put and a get, by role.
//!
//! Seconds hide a loss of a few percent; counts don't. The real programs run under callgrind, so
//! their shell is counted too, and the programs of any commit can be. The counts repeat because
//! nothing races: there is one process of each role, the client sends a round of calls only when
//! the last round has ended, and timers are long. Absent on purpose: the kernel's work.

mod callgrind;

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures::future::try_join_all;
use serde::{Deserialize, Serialize};
use synod_operator::{admin, launch};
use synod_protocol::{AcceptorId, Cluster, LearnerId, NodeId, ProposerId};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};

use crate::process::write_file;
use crate::synod::{FILE, cluster_text};
use callgrind::Counted;

/// What `--count --json` printed for the programs of commit 0ec2317.
const RECORDED: &str = include_str!("count/0ec2317.jsonl");
const ROLES: [&str; 4] = ["client", "proposer", "acceptor", "learner"];
/// Each case: the call, calls at once, and rounds.
const CASES: [(&str, u64, u64); 4] =
    [("put", 64, 800), ("get", 64, 800), ("put", 1, 3_000), ("get", 1, 3_000)];
/// Rounds before each case, in which buffers reach their sizes.
const WARM_UP: u64 = 400;
/// Long timers, and caches that are full after the warm-up, as in a cluster that has run for long.
const TUNING: &str = "[tuning]\nelection_timeout_ms = 5000\nhistory_bytes = 1048576\n\
                      learner_tail_bytes = 1048576\nacceptor_cache_bytes = 1048576\n";
const PATIENCE: Duration = Duration::from_secs(120);

/// What one call costs one role.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Count {
    /// `put` or `get`.
    pub call: String,
    /// Calls that the client makes at once.
    pub at_once: u64,
    /// The role.
    pub role: String,
    /// Instructions outside the kernel, of all its threads.
    pub instructions: f64,
    /// Calls of `malloc` and its like.
    pub allocations: f64,
}

impl Count {
    /// The head of a table of [`Count::row`].
    pub const HEAD: &str = "call  at once  role      instructions   0ec2317    change  allocations   0ec2317";

    /// A line with this count beside the recorded one.
    pub fn row(&self) -> String {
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

/// Counts the programs in `bin_dir`, with their data in `folder`. Leaves a profile for each count
/// in `profiles`, for `callgrind_annotate`.
///
/// # Errors
/// If valgrind or a program is missing, or a call fails.
pub async fn run(bin_dir: &Path, folder: &Path, profiles: &Path) -> Result<Vec<Count>> {
    for directory in [folder, profiles] {
        std::fs::create_dir_all(directory).with_context(|| format!("cannot make {}", directory.display()))?;
    }
    let mut processes = start(bin_dir, folder).await?;
    let mut counts = Vec::new();
    for (call, at_once, rounds) in CASES {
        work(&mut processes, format!("{call} {at_once} {WARM_UP}\n")).await?;
        let found = work(&mut processes, format!("{call} {at_once} {rounds}\n")).await?;
        let each = |total: u64| (100.0 * total as f64 / (at_once * rounds) as f64).round() / 100.0;
        // A get doesn't pass a proposer.
        for (role, profile) in
            ROLES.into_iter().zip(found).filter(|(role, _)| (call, *role) != ("get", "proposer"))
        {
            write_file(&profiles.join(format!("{call}-{at_once}-{role}")), &profile)?;
            let (instructions, allocations) = callgrind::totals(&profile)?;
            let (instructions, allocations) = (each(instructions), each(allocations));
            counts.push(Count { call: call.into(), at_once, role: role.into(), instructions, allocations });
        }
    }
    Ok(counts)
}

/// Starts and forms a cluster. Returns its processes in the order of [`ROLES`].
async fn start(bin_dir: &Path, folder: &Path) -> Result<[Counted; 4]> {
    let text = cluster_text((1, 1, 1))? + TUNING;
    write_file(&folder.join(FILE), &text)?;
    let cluster = Cluster::parse(&text, &[])?;
    let daemon = |node: NodeId| {
        let (name, mut arguments) = launch::daemon(&cluster, node, Path::new(&node.to_string()));
        arguments.extend(["--cluster".into(), FILE.into()]);
        Counted::start(&bin_dir.join(name), &arguments, folder)
    };
    let processes = [
        Counted::start(&bin_dir.join("synod-rounds"), &[FILE.into()], folder)?,
        daemon(ProposerId(1).into())?,
        daemon(AcceptorId(1).into())?,
        daemon(LearnerId(1).into())?,
    ];
    admin::form(&cluster, PATIENCE, |_, _| {}).await?;
    Ok(processes)
}

/// Lets the client make some rounds of calls. Returns the profile of each process.
async fn work(processes: &mut [Counted; 4], rounds: String) -> Result<Vec<String>> {
    let client = &mut processes[0].child;
    let (input, output) = client.stdin.as_mut().zip(client.stdout.as_mut()).expect("both are pipes");
    input.write_all(rounds.as_bytes()).await?;
    let answer = BufReader::new(output).lines().next_line().await?;
    ensure!(answer.is_some(), "the client has ended; synod-rounds.log tells why");
    try_join_all(processes.iter_mut().map(Counted::profile)).await
}
