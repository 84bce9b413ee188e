//! Implements `synod admin upgrade`, which raises the [`ClusterVersion`] in two steps:
//!
//! 1. *Fence*: the acceptors are sent the new version. From then on, processes refuse peers whose
//!    release is too old for it.
//! 2. *Apply*: the leader writes the version into a slot, which makes it part of the replicated
//!    state.
//!
//! Both steps are idempotent, so an interrupted upgrade can simply be run again.

use std::collections::BTreeSet;
use std::time::Duration;

use synod_client::txn::Txn;
use synod_client::{CallError, Client, Failure, Options, Refusal};
use synod_protocol::command::AdminCommand;
use synod_protocol::{Cluster, ClusterVersion, Control, NodeId};
use tokio::time::{Instant, sleep};

use crate::membership;
use crate::rpc::{Connection, STATUS_TIMEOUT};
use crate::scoped_cluster::ScopedCluster;
use crate::status::versions::versions_of_members;

/// Time between two checks whether a step is done.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Why an upgrade didn't finish.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum UpgradeError {
    /// These members can't take part, for example because they don't answer, run an older release,
    /// or have a full disk.
    #[error(
        "cannot upgrade, because these members are not ready: {0}; nothing was changed\n\
         hint: start this release on each of them, or remove those that are gone with `synod admin change \
         --remove` (in etcd mode, `etcdctl member remove`), then run this command again"
    )]
    Blocked(String),
    /// A test write before the upgrade has failed.
    #[error("the cluster version was not changed, because a test write failed: {}", describe(.0))]
    Unavailable(CallError),
    /// The upgrade may have begun, and hasn't finished.
    #[error(
        "the upgrade may have started, but did not finish: {0}; no data is at risk\n\
         hint: run this command again, and don't start an older release"
    )]
    Unfinished(String),
}

/// Words a failed request for an operator. The client's own text for an unknown outcome advises a
/// Rust function.
fn describe(error: &CallError) -> String {
    match error {
        CallError::Unknown => "the request timed out, and its outcome is unknown".into(),
        error => error.to_string(),
    }
}

/// Raises the cluster version to the newest one that this release supports, and returns the
/// resulting version. Each step may take `timeout`. `report` gets a line for each step.
pub async fn upgrade(
    cluster: &Cluster,
    timeout: Duration,
    mut report: impl FnMut(&str),
) -> Result<ClusterVersion, UpgradeError> {
    let cluster = &ScopedCluster::of(&membership::current_cluster(cluster).await);
    let versions = versions_of_members(cluster).await;
    if !versions.upgrade_blocked_by.is_empty() {
        return Err(UpgradeError::Blocked(versions.blockers()));
    }

    let version =
        versions.cluster_version.map_or(ClusterVersion::NEWEST, |known| known.max(ClusterVersion::NEWEST));
    let client = Client::connect(cluster.to_cluster(), Options { deadline: timeout });
    let mut members: BTreeSet<NodeId> = cluster.nodes().map(|(node, _)| node).collect();
    if versions.cluster_version == Some(version) {
        report(&format!("the cluster has version {version} already"));
        members.retain(|node| {
            let answers = versions.releases.contains_key(&node.to_string());
            if !answers {
                report(&format!("{node} doesn't answer; it will learn the cluster version when it is back"));
            }
            answers
        });
    } else {
        report("every member supports the new cluster version");
        // Commit an empty transaction, to check that the cluster accepts writes.
        //
        // At cluster version 1, applying any slot also clears each learner's table of lease owners.
        // The tables may differ, because an older release drops them. They must be equal before the
        // upgrade, because at higher versions the outcome of commands depends on them.
        client.txn(Txn::new()).await.map_err(UpgradeError::Unavailable)?;
        fence(cluster, version).await?;
        report("the acceptors now refuse older releases");
    }

    let confirmed = confirm(&client, version, timeout).await;
    // A session that stays open expires by itself.
    let _ = client.close().await;
    confirmed?;
    report(&format!("cluster version {version} is committed to the replicated log"));
    wait_until_durable(cluster, members, version, timeout).await?;
    Ok(version)
}

/// Sends the version to the acceptors. One success is enough, because processes pass the version on
/// to each other.
async fn fence(cluster: &ScopedCluster, version: ClusterVersion) -> Result<(), UpgradeError> {
    let raise = |mut connection: Connection| async move {
        connection.push_control(&Control::ClusterVersion(Some(version)));
        connection.versions().await.map(drop)
    };
    let answers = cluster.poller(cluster.acceptors.keys().copied(), STATUS_TIMEOUT).once(raise).await;
    let answer = answers.into_iter().map(|(_, answer)| answer).reduce(Result::or).unwrap_or(Ok(()));
    answer.map_err(|error| {
        UpgradeError::Unfinished(format!("no acceptor has recorded the new version ({error})"))
    })
}

/// Sends a command that succeeds only in a slot of the new version. The command is retried, because
/// the leader learns the version slightly later than the acceptors.
async fn confirm(client: &Client, version: ClusterVersion, timeout: Duration) -> Result<(), UpgradeError> {
    let deadline = Instant::now() + timeout;
    loop {
        match client.administer(&AdminCommand::ConfirmVersion(version)).await {
            Err(CallError::Failed(Failure::Refused(Refusal::Unsound))) if Instant::now() < deadline => {
                sleep(POLL_INTERVAL).await
            }
            done => return done.map_err(|error| UpgradeError::Unfinished(describe(&error))),
        }
    }
}

/// Waits until these members have the version on disk. From then on, an older release refuses to
/// start on their data directories.
async fn wait_until_durable(
    cluster: &ScopedCluster,
    members: BTreeSet<NodeId>,
    version: ClusterVersion,
    timeout: Duration,
) -> Result<(), UpgradeError> {
    let deadline = Instant::now() + timeout;
    let is_durable = |mut connection: Connection| async move {
        let report = connection.versions().await?;
        Ok(report.known >= Some(version) && report.is_durable)
    };
    let poller = cluster.poller(members, STATUS_TIMEOUT);
    poller.until_each(POLL_INTERVAL, deadline, is_durable).await.map_err(|pending| {
        let names = pending.iter().map(NodeId::to_string).collect::<Vec<_>>().join(", ");
        UpgradeError::Unfinished(format!(
            "cluster version {version} is in effect, but isn't yet on the disks of {names}"
        ))
    })
}
