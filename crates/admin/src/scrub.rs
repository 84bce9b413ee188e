//! Starts a scrub on acceptors and learners, in which they check their files for corruption. Then
//! polls them until the scrub and any repairs have ended.

use std::collections::BTreeMap;
use std::fmt::{self, Display, Formatter};
use std::time::Duration;

use futures::future::join_all;
use serde::Serialize;
use synod_protocol::scrub::{ScrubProgress, ScrubReport};
use synod_protocol::{Cluster, Control, NodeId, Size};
use tokio::time::{Instant, sleep};

use crate::membership;
use crate::rpc::Connection;
use crate::scoped_cluster::ScopedCluster;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
const REPLY_TIMEOUT: Duration = Duration::from_secs(5);
/// How long to wait for a repair. A learner may not answer during a repair, because it reopens its
/// store.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(20);

/// The given process isn't an acceptor or a learner of the cluster, so it has no files to scrub.
#[derive(Debug, thiserror::Error)]
#[error("{0} isn't an acceptor or learner of this cluster\nhint: `synod status` lists the members")]
pub struct NothingToScrub(NodeId);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
enum State {
    Intact,
    Repaired,
    Corrupt,
    Unchecked,
}

/// The result for one process.
#[derive(Debug, Serialize)]
struct Outcome {
    state: State,
    files: u64,
    bytes: u64,
    corrupt_files: Vec<String>,
    /// Descriptions of the corruption that remains, and of anything that couldn't be checked.
    problems: Vec<String>,
}

impl Outcome {
    /// Derives the result from a process's last report. `failure` is the error, if the scrub
    /// couldn't be started or the process stopped answering.
    fn of(report: ScrubReport, failure: Option<String>) -> Outcome {
        let last =
            if report.running.is_none() { report.last.unwrap_or_default() } else { Default::default() };
        let state = if !report.unrepaired.is_empty() {
            State::Corrupt
        } else if failure.is_some() || !last.unchecked.is_empty() {
            State::Unchecked
        } else if last.corrupt.is_empty() {
            State::Intact
        } else {
            State::Repaired
        };

        let problems = report.unrepaired.into_iter().chain(last.unchecked).chain(failure).collect();
        Outcome { state, files: last.files, bytes: last.bytes, corrupt_files: last.corrupt, problems }
    }
}

/// The results of a scrub, by process.
#[derive(Debug, Serialize)]
pub struct Scrubbed {
    processes: BTreeMap<String, Outcome>,
}

impl Scrubbed {
    /// Whether every process was checked, and has no corruption left.
    pub fn is_clean(&self) -> bool {
        self.processes.values().all(|outcome| outcome.problems.is_empty())
    }
}

impl Display for Scrubbed {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        for (name, Outcome { state, files, bytes, corrupt_files, problems }) in &self.processes {
            let plural = if *files == 1 { "" } else { "s" };
            let (word, details) = match state {
                State::Intact => ("intact", format!("{files} file{plural}, {} read", Size(*bytes))),
                State::Repaired => {
                    ("repaired", format!("corruption in {}; check the disk", corrupt_files.join(", ")))
                }
                State::Corrupt => ("corrupt", problems.join("; ")),
                State::Unchecked => ("unchecked", problems.join("; ")),
            };
            writeln!(f, "{name:<4} {word:<10} {details}")?;
        }
        Ok(())
    }
}

/// Scrubs the `named` processes, or all acceptors and learners if `named` is empty. If the future
/// is cancelled, the processes continue their scrubs.
pub async fn scrub(
    cluster: &Cluster,
    named: &[NodeId],
    progress: impl Fn(&str),
) -> Result<Scrubbed, NothingToScrub> {
    let cluster = ScopedCluster::of(&membership::current_cluster(cluster).await);
    let all = cluster.nodes().chain(cluster.observers()).map(|(node, _)| node);
    let mut nodes = Vec::from_iter(all.filter(|node| !matches!(node, NodeId::Proposer(_))));
    if let Some(unknown) = named.iter().find(|node| !nodes.contains(node)) {
        return Err(NothingToScrub(*unknown));
    }

    nodes.retain(|node| named.is_empty() || named.contains(node));
    let outcomes = join_all(nodes.iter().map(|node| follow(&cluster, *node, &progress))).await;
    Ok(Scrubbed { processes: nodes.iter().map(NodeId::to_string).zip(outcomes).collect() })
}

/// Starts a scrub on `node`, and polls until the scrub and any repair have ended. Gives up if
/// `node` hasn't reported a running scrub for `REPAIR_TIMEOUT`.
async fn follow(cluster: &ScopedCluster, node: NodeId, progress: &impl Fn(&str)) -> Outcome {
    let mut report = match ask(cluster, node, &Control::Scrub).await {
        Ok(report) => report,
        Err(why) => return Outcome::of(ScrubReport::default(), Some(why)),
    };

    let mut failure = None;
    let mut running_at = Instant::now();
    let mut next_line_at = Instant::now() + Duration::from_secs(1);
    while (report.running.is_some() || !report.unrepaired.is_empty()) && running_at.elapsed() < REPAIR_TIMEOUT
    {
        sleep(POLL_INTERVAL).await;
        let mut answer = ask(cluster, node, &Control::AskHealth).await;
        // A process that has restarted has forgotten the request, so send it again.
        if answer.as_ref().is_ok_and(|report| report.running.is_none() && report.last.is_none()) {
            answer = ask(cluster, node, &Control::Scrub).await;
        }

        failure = answer
            .as_ref()
            .err()
            .map(|why| format!("it stopped answering during the scrub ({why}); see its log"));
        let Ok(newer) = answer else { continue };
        report = newer;
        if report.running.is_some() {
            running_at = Instant::now();
        }

        if Instant::now() >= next_line_at {
            next_line_at = Instant::now() + PROGRESS_INTERVAL;
            if let Some(ScrubProgress { done_bytes, total_bytes }) = report.running {
                progress(&format!("{node}: {}", Size(done_bytes).of(total_bytes)));
            } else if !report.unrepaired.is_empty() {
                progress(&format!("{node}: waiting for the repair"));
            }
        }
    }
    Outcome::of(report, failure)
}

async fn ask(cluster: &ScopedCluster, node: NodeId, request: &Control) -> Result<ScrubReport, String> {
    let call = |mut connection: Connection| async move {
        let extract = |reply| if let Control::Health(report) = reply { Some(report.scrub) } else { None };
        Ok(connection.control(request, extract).await?.ok_or("it has no data directory"))
    };

    let replies = cluster.poller([node], REPLY_TIMEOUT).once(call).await;
    let (_, reply) = replies.into_iter().next().expect("one process was asked");
    Ok(reply.map_err(|error| error.to_string())??)
}
