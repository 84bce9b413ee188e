//! Waits, after a reconfiguration, until the new members contribute to the cluster's fault
//! tolerance.
//!
//! A roster takes effect once a quorum of its acceptors holds the log. Its new learners may still
//! be empty at that point.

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

/// The new roster is in effect, but the cluster doesn't have its full fault tolerance yet, for this
/// reason.
#[derive(Debug, thiserror::Error)]
#[error(
    "the new membership is in effect, but redundancy is not restored yet: {0}\n\
 hint: check `synod status`, and run this command again to keep waiting"
)]
pub struct NotRedundant(String);

/// Waits until the `newcomers` have caught up, and until the cluster can tolerate a failure. The
/// second condition is skipped if the cluster is too small for that. Fails after `timeout` without
/// progress.
pub async fn wait_for_redundancy(
    cluster: &ScopedCluster,
    newcomers: &[NodeId],
    timeout: Duration,
    mut report: impl FnMut(&str),
) -> Result<ClusterStatus, NotRedundant> {
    let mut waiter = Waiter::default();
    let mut goal = None;
    let mut steps = Progress::default();
    let mut transfers = Progress::default();
    loop {
        // Ignore the members' reports about their configuration files. Normally, a member that
        // couldn't restart with its cluster file doesn't count towards the fault tolerance. But the
        // reconfiguration itself has made those files outdated, and waiting won't update them.
        let mut polled = poll(cluster).await;
        polled.facts.reports.values_mut().for_each(|report| report.files = None);
        let (status, ..) = polled.conclude();

        // The newcomers must reach the slot that was chosen when a leader was first seen. The goal
        // doesn't move, because under load no learner ever catches up with the leader completely.
        goal = goal.or(status.leader.as_ref().map(|leader| leader.chosen));
        let Some(obstacle) = obstacle(cluster, &status, newcomers, goal) else { return Ok(status) };

        waiter.explain(&obstacle.text, &mut report);

        // `ClusterStatus` describes a snapshot transfer only as text, so request the numbers from
        // the learner.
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

/// The first condition that isn't met yet.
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
    let Some(goal) = goal else { return missing(Awaited::Leader, "the cluster has no leader".into()) };

    for process in &status.processes {
        let Some(&node) = newcomers.iter().find(|node| node.to_string() == process.id) else { continue };
        return match &process.state {
            None => missing(Awaited::Answer(node), format!("{node} doesn't answer")),
            Some(State::Learner { transfer: Some(transfer), .. }) => {
                missing(Awaited::Snapshot(node), format!("{node} is fetching a snapshot: {transfer}"))
            }
            Some(State::Learner { applied: slot, .. } | State::Acceptor { held: slot, .. })
                if *slot < goal =>
            {
                let text = format!("{node} is at slot {slot} of {goal}");
                Some(Obstacle { awaited: Awaited::Slots(node), slot: *slot, text })
            }
            Some(State::Learner { .. }) if !status.learners.holders.contains(&process.id) => {
                missing(Awaited::Checkpoint(node), format!("{node} has no intact checkpoint yet"))
            }
            Some(_) => continue,
        };
    }

    if status.acceptors.more_failures == 0 && cluster.quorums.failures_survived() > 0 {
        return missing(Awaited::SpareAcceptor, "the cluster cannot tolerate an acceptor failure yet".into());
    }
    if status.learners.more_failures == 0 && cluster.learners.len() > 1 {
        return missing(Awaited::SpareLearner, "the cluster cannot tolerate a learner failure yet".into());
    }
    None
}
