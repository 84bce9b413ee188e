//! Formation of a supervised cluster, with its entry in the timeline.

use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use synod_protocol::NodeId;
use synod_protocol::message::{Formation, Status};
use tokio::time::timeout;

use super::supervisor::{ClusterState, Supervisor};
use crate::local_cluster::LocalCluster;
use crate::timeline::Event;

/// Time for new acceptors to answer and to be formed.
const FORMATION_TIMEOUT: Duration = Duration::from_secs(30);

/// Whether the acceptors' data comes from a release without rosters. Then the cluster must be
/// formed once more.
pub async fn predates_rosters(supervisor: &Supervisor) -> bool {
    let is_earlier = |state: &ClusterState| {
        state.statuses.values().find_map(|status| match status {
            Status::Acceptor(acceptor) => Some(matches!(acceptor.formation, Formation::Earlier(_))),
            Status::Proposer(_) | Status::Learner(_) => None,
        })
    };
    timeout(FORMATION_TIMEOUT, supervisor.wait_for(is_earlier)).await.unwrap_or(false)
}

/// Forms a new cluster, like `synod admin form`.
///
/// # Errors
/// If the cluster can't be formed in time. The processes keep running.
pub async fn form_cluster(supervisor: &Supervisor, local: &LocalCluster) -> Result<()> {
    let acceptors = || local.cluster.acceptors.keys().map(|id| NodeId::from(*id));
    let failure = supervisor.wait_for(|state| {
        acceptors().find_map(|node| Some(anyhow!("{node} doesn't start: {}", state.fleet.failure(node)?)))
    });
    let formed = tokio::select! {
        formed = local.form(FORMATION_TIMEOUT) => formed,
        failure = failure => Err(failure),
    };

    let formed = formed.context("the new cluster could not be formed, so its acceptors don't vote")?;
    local.mark_formed().context("cannot mark the cluster as formed")?;
    supervisor.record(&Event::Formed { cluster: formed.to_string() });
    Ok(())
}
