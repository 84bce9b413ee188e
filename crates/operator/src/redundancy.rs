//! Waits until new members count for the cluster's fault tolerance.
//!
//! A roster comes in force once a quorum holds the log. Its new learners may still be empty then.

use std::time::Duration;

use synod_protocol::{Cluster, NodeId};
use tokio::time::{Instant, sleep};

use crate::scoped_cluster::ScopedCluster;
use crate::status::{ClusterStatus, State, status_of_members};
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
    let mut last_obstacle = String::new();
    let mut progress_at = Instant::now();
    loop {
        let (status, _) = status_of_members(cluster).await;
        // The goal stays put, since under load no learner is ever level with the leader.
        goal = goal.or(status.leader.as_ref().map(|leader| leader.chosen));
        let Some(obstacle) = obstacle(cluster, &status, newcomers, goal) else { return Ok(status) };

        waiter.explain(&obstacle, &mut report);
        if obstacle != last_obstacle {
            last_obstacle = obstacle;
            progress_at = Instant::now();
        } else if progress_at.elapsed() > timeout {
            return Err(NotRedundant(obstacle));
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// What is still missing. It changes with each step of progress, and not with clients' writes.
fn obstacle(
    cluster: &Cluster,
    status: &ClusterStatus,
    newcomers: &[NodeId],
    goal: Option<u64>,
) -> Option<String> {
    let Some(goal) = goal else { return Some("no proposer leads".into()) };

    let names = Vec::from_iter(newcomers.iter().map(NodeId::to_string));
    for process in status.processes.iter().filter(|process| names.contains(&process.id)) {
        let lack = match &process.state {
            None => "doesn't answer".into(),
            Some(State::Learner { transfer: Some(transfer), .. }) => {
                format!("fetches a snapshot: {transfer}")
            }
            Some(State::Learner { applied: slot, .. } | State::Acceptor { held: slot, .. })
                if *slot < goal =>
            {
                format!("is at slot {slot} of {goal}")
            }
            Some(State::Learner { .. }) if !status.learners.holders.contains(&process.id) => {
                "has no sound checkpoint yet".into()
            }
            Some(_) => continue,
        };
        return Some(format!("{} {lack}", process.id));
    }

    if status.acceptors.more_failures == 0 && cluster.quorums.failures_survived() > 0 {
        return Some("no acceptor may fail yet".into());
    }
    (status.learners.more_failures == 0 && cluster.learners.len() > 1)
        .then(|| "no learner may fail yet".into())
}
