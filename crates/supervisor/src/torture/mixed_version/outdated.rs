//! A fault of the mixed-version torture test: after the cluster version was raised, an operator
//! starts the earlier release by mistake.
//!
//! The outdated process must exit with an error, or be refused by its peers. It must not become the
//! leader, vote on a new slot, or apply a new slot.
//!
//! The fault starts that process directly, because the supervisor would count its exit as an
//! unexpected death. Afterwards, the fault restarts the current release, and the test's usual
//! checks verify that the outdated process did no harm.

use std::fmt;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use futures::future::{FutureExt, LocalBoxFuture, join_all};
use synod_admin::ScopedCluster;
use synod_protocol::message::{PhaseName, Status};
use synod_protocol::{Cluster, NodeId, Slot};
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinHandle;
use tokio::time::sleep;

use crate::fault::{Fault, names_with_verb};
use crate::local_cluster::{Program, spawn_watched};
use crate::torture::releases::{Release, Releases};
use crate::torture::targets::Targets;

/// Minimum time that outdated processes run: enough to start, connect, and hold an election.
const MIN_RUN: Duration = Duration::from_secs(3);
/// Time between two status requests.
const INTERVAL: Duration = Duration::from_millis(100);
/// Timeout for one status request.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);
/// The exit code of a Rust program that has panicked.
const PANICKED: i32 = 101;

/// Kills `nodes`, and runs the earlier release in their place for a while.
pub(super) struct Outdated {
    releases: Releases,
    cluster: Cluster,
    nodes: Vec<NodeId>,
    /// A sender and a task for each outdated process. Dropping the sender stops the process. The
    /// task returns an error if the process has misbehaved.
    running: Vec<(oneshot::Sender<()>, JoinHandle<Result<()>>)>,
}

impl Outdated {
    pub(super) fn new(targets: &Targets, nodes: Vec<NodeId>) -> Outdated {
        let (releases, cluster) = (targets.releases().clone(), targets.local.cluster.clone());
        Outdated { releases, cluster, nodes, running: Vec::new() }
    }
}

impl fmt::Display for Outdated {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} killed, and started with the earlier release by mistake", names_with_verb(&self.nodes))
    }
}

impl Fault for Outdated {
    fn begin(&mut self) -> LocalBoxFuture<'_, ()> {
        async {
            let supervisor = self.releases.supervisor();
            let reached =
                supervisor.state().statuses.values().filter_map(progress).max().unwrap_or(Slot::ZERO);
            join_all(self.nodes.iter().map(|node| supervisor.kill(*node))).await;
            for node in &self.nodes {
                let (program, (end, ended)) =
                    (self.releases.program(*node, Release::Earlier), oneshot::channel());
                self.running.push((end, tokio::spawn(run(program, self.cluster.clone(), reached, ended))));
            }
            sleep(MIN_RUN).await;
        }
        .boxed_local()
    }

    fn end(&mut self) -> LocalBoxFuture<'_, ()> {
        async {
            let (ends, verdicts): (Vec<_>, Vec<_>) = self.running.drain(..).unzip();
            drop(ends);
            for (node, verdict) in self.nodes.iter().zip(join_all(verdicts).await) {
                if let Err(error) = verdict.expect("watching a process doesn't panic") {
                    self.releases
                        .report(format!("after the upgrade, {node} of the earlier release {error:#}"));
                }
                self.releases.start(*node, Release::This);
            }
        }
        .boxed_local()
    }
}

/// Runs an outdated process until it exits or `ended` completes. The error says what the process
/// did wrong.
async fn run(program: Program, cluster: Cluster, reached: Slot, ended: oneshot::Receiver<()>) -> Result<()> {
    let (exits, mut exit) = mpsc::unbounded_channel();
    let running = spawn_watched(&program, &exits).context("can't be started")?;
    let verdict = tokio::select! {
        Some(exit) = exit.recv() => {
            let status = exit.status.context("has an exit status that can't be read")?;
            let is_refusal = status.code().is_some_and(|code| ![0, PANICKED].contains(&code));
            ensure!(is_refusal, "has crashed, or ended without an error ({status}); see {}", program.log.display());
            return Ok(());
        }
        verdict = detect_participation(&cluster, program.node, reached) => verdict,
        _ = ended => Ok(()),
    };
    running.kill();
    exit.recv().await;
    verdict
}

/// Polls the process, and returns an error if it participates in the protocol. Otherwise this never
/// returns.
///
/// The process participates if it becomes the leader, or if it votes on or applies a new slot. A
/// slot is new if it is higher than both of these:
///
/// - `reached`, a slot that the cluster had reached before the process started.
/// - The slot in the process's first status reply. The process may have written slots beyond
///   `reached` to its disk before it was killed.
async fn detect_participation(cluster: &Cluster, node: NodeId, reached: Slot) -> Result<()> {
    let mut limit = None;
    loop {
        sleep(INTERVAL).await;
        let Ok(mut conversation) = ScopedCluster::of(cluster).connect(node, STATUS_TIMEOUT).await else {
            continue;
        };
        let Ok(status) = conversation.status().await else { continue };
        if let Status::Proposer(proposer) = &status
            && proposer.phase == PhaseName::Leading
        {
            bail!("leads at ballot {}", proposer.ballot);
        }
        if let Some(slot) = progress(&status) {
            let limit = *limit.get_or_insert(slot.max(reached));
            ensure!(slot <= limit, "is still participating: it advanced from slot {limit} to slot {slot}");
        }
    }
}

/// The highest slot that an acceptor has voted on, or that a learner has applied.
fn progress(status: &Status) -> Option<Slot> {
    match status {
        Status::Acceptor(acceptor) => Some(acceptor.highest),
        Status::Learner(learner) => Some(learner.applied),
        Status::Proposer(_) => None,
    }
}
