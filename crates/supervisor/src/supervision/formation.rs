//! Forms (bootstraps) a new supervised cluster, and records that in the supervisor's event log.

use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use synod_admin::bootstrap::FormError;
use synod_protocol::message::{Formation, Status};
use synod_protocol::{ClusterId, NodeId};
use tokio::time::{sleep, timeout};

use super::supervisor::{ClusterState, Supervisor};
use crate::local_cluster::LocalCluster;
use crate::timeline::Event;

/// How long one attempt to form the cluster waits for the acceptors to listen. After that time, the
/// user is told which acceptors are missing.
const LISTEN_TIMEOUT: Duration = Duration::from_secs(3);
/// How long to wait for the first status reply from any acceptor.
const STATUS_TIMEOUT: Duration = Duration::from_secs(30);
/// Pause between two attempts to form the cluster.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Whether the acceptors' data comes from an old release of Synod that had no rosters. Such a
/// cluster must be formed once more, because its acceptors don't vote until they have a roster.
pub(crate) async fn predates_rosters(supervisor: &Supervisor) -> bool {
    let is_earlier = |state: &ClusterState| {
        state.statuses.values().find_map(|status| match status {
            Status::Acceptor(acceptor) => Some(matches!(acceptor.formation, Formation::Earlier(_))),
            Status::Proposer(_) | Status::Learner(_) => None,
        })
    };
    timeout(STATUS_TIMEOUT, supervisor.wait_for(is_earlier)).await.unwrap_or(false)
}

/// Forms a new cluster, like `synod admin form`.
///
/// # Errors
/// If an acceptor doesn't start, or refuses to be formed. The processes keep running.
pub async fn form_cluster(supervisor: &Supervisor, local: &LocalCluster) -> Result<()> {
    let acceptors = || local.cluster.acceptors.keys().map(|id| NodeId::from(*id));
    let failure = supervisor.wait_for(|state| {
        acceptors().find_map(|node| Some(anyhow!("{node} doesn't start: {}", state.fleet.failure(node)?)))
    });
    let formed = tokio::select! {
        formed = form_when_answered(supervisor, local) => formed,
        failure = failure => Err(failure),
    };

    let formed = formed.context("cannot form the new cluster")?;
    local.mark_formed().context("cannot mark the cluster as formed")?;
    supervisor.record(&Event::Formed { cluster: formed.to_string() });
    Ok(())
}

/// Forms the cluster, and retries for as long as some acceptors don't answer, which happens on a
/// busy machine. Each attempt resumes the previous one.
async fn form_when_answered(supervisor: &Supervisor, local: &LocalCluster) -> Result<ClusterId> {
    let mut reported = String::new();
    loop {
        let formed = local.form(LISTEN_TIMEOUT).await;
        let Some(FormError::NoAnswer(silent)) = formed.as_ref().err().and_then(|error| error.downcast_ref())
        else {
            return formed;
        };

        if *silent != reported {
            supervisor.record(&Event::Forming { why: format!("still waiting for {silent}") });
            reported.clone_from(silent);
        }
        sleep(RETRY_DELAY).await;
    }
}
