//! Waits until new members count for the cluster's fault tolerance.
//!
//! A roster comes in force once a quorum holds the log. Its new learners may still be empty then.

use std::time::Duration;

use synod_protocol::message::Status;
use synod_protocol::{Cluster, NodeId};
use tokio::time::sleep;

use crate::progress::Progress;
use crate::rpc::STATUS_TIMEOUT;
use crate::scoped_cluster::ScopedCluster;
use crate::status::{ClusterStatus, State, poll};
use crate::waiter::Waiter;

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The new members are in force, and this keeps the cluster from bearing a failure.
#[derive(Debug, thiserror::Error)]
#[error("the new members are in force, but {0}; see `synod status`, and run this again to wait on")]
pub struct NotRedundant(String);

/// Waits until the `newcomers` have caught up, and the cluster bears a failure if its quorums allow
/// one. It fails after `timeout` without progress.
pub async fn wait_for_redundancy(
    cluster: &ScopedCluster,
    newcomers: &[NodeId],
    timeout: Duration,
    mut report: impl FnMut(&str),
) -> Result<ClusterStatus, NotRedundant> {
    let mut waiter = Waiter::new();
    let mut goal = None;
    let mut steps = Progress::new();
    let mut transfers = Progress::new();
    loop {
        // Waiting updates no file, and a change of the members is what makes the files stale.
        let mut polled = poll(cluster).await;
        polled.facts.reports.values_mut().for_each(|report| report.files = None);
        let (status, ..) = polled.conclude();

        // The goal stays put, since under load no learner is ever level with the leader.
        goal = goal.or(status.leader.as_ref().map(|leader| leader.chosen));
        let Some(obstacle) = obstacle(cluster, &status, newcomers, goal) else { return Ok(status) };

        waiter.explain(&obstacle.text, &mut report);

        // The cluster's status has a snapshot transfer only as text.
        if let Awaited::Snapshot(node @ NodeId::Learner(learner)) = obstacle.awaited
            && let Ok(Status::Learner(status)) = cluster.status(node, STATUS_TIMEOUT).await
        {
            transfers.record_learner(learner, &status);
        }
        steps.record(obstacle.awaited, obstacle.slot);
        if steps.stalled_for().min(transfers.stalled_for()) > timeout {
            return Err(NotRedundant(obstacle.text));
        }
        sleep(POLL_INTERVAL).await;
    }
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Awaited {
    Leader,
    Answer(NodeId),
    Snapshot(NodeId),
    Slots(NodeId),
    Checkpoint(NodeId),
    SpareAcceptor,
    SpareLearner,
}

/// The first thing that is still missing.
struct Obstacle {
    awaited: Awaited,
    /// The slot that the process has reached, if slots are awaited.
    slot: u64,
    text: String,
}

fn obstacle(
    cluster: &Cluster,
    status: &ClusterStatus,
    newcomers: &[NodeId],
    goal: Option<u64>,
) -> Option<Obstacle> {
    let missing = |awaited, text: String| Some(Obstacle { awaited, slot: 0, text });
    let Some(goal) = goal else { return missing(Awaited::Leader, "no proposer leads".into()) };

    for process in &status.processes {
        let Some(&node) = newcomers.iter().find(|node| node.to_string() == process.id) else { continue };
        return match &process.state {
            None => missing(Awaited::Answer(node), format!("{node} doesn't answer")),
            Some(State::Learner { transfer: Some(transfer), .. }) => {
                missing(Awaited::Snapshot(node), format!("{node} fetches a snapshot: {transfer}"))
            }
            Some(State::Learner { applied: slot, .. } | State::Acceptor { held: slot, .. })
                if *slot < goal =>
            {
                let text = format!("{node} is at slot {slot} of {goal}");
                Some(Obstacle { awaited: Awaited::Slots(node), slot: *slot, text })
            }
            Some(State::Learner { .. }) if !status.learners.holders.contains(&process.id) => {
                missing(Awaited::Checkpoint(node), format!("{node} has no sound checkpoint yet"))
            }
            Some(_) => continue,
        };
    }

    if status.acceptors.more_failures == 0 && cluster.quorums.failures_survived() > 0 {
        return missing(Awaited::SpareAcceptor, "no acceptor may fail yet".into());
    }
    if status.learners.more_failures == 0 && cluster.learners.len() > 1 {
        return missing(Awaited::SpareLearner, "no learner may fail yet".into());
    }
    None
}
