//! Brings a new local cluster into service: creates its files, enables TLS, forms (bootstraps) the
//! cluster, and waits for a leader.

use std::fs;
use std::path::Path;
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, ensure};
use synod_admin::ScopedCluster;
use synod_admin::rpc::RpcError;
use synod_admin::{bootstrap, certificates};
use synod_protocol::cluster::Protection;
use synod_protocol::message::{PhaseName, ProposerStatus, Status};
use synod_protocol::{Cluster, ClusterId, NodeId, ProposerId};
use tokio::time::{Instant, sleep};

use super::cluster_file::write_cluster_file;
use super::layout::{LocalCluster, absolute};

/// Time between two polls of a condition.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Time within which a process must answer a status request.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);

impl LocalCluster {
    /// Creates `data_dir`, and writes `text` to the file `cluster.toml` in it. Starts no process.
    ///
    /// # Errors
    /// If `text` isn't a valid cluster file, or the directory can't be written.
    pub fn create(text: &str, bin_dir: &Path, data_dir: &Path) -> Result<LocalCluster> {
        let cluster = Cluster::parse(text, &[]).context("the generated cluster file is invalid")?;
        let (bin_dir, data_dir) = (absolute(bin_dir), absolute(data_dir));
        let cluster_file = write_cluster_file(text, &data_dir)?;
        let local = LocalCluster { cluster, cluster_file, bin_dir, data_dir, only: None };
        let logs = local.log_dir();
        fs::create_dir_all(&logs).with_context(|| format!("cannot create {}", logs.display()))?;
        Ok(local)
    }

    /// Creates certificates in the directory `keys` next to the cluster file, and sets `tls` in the
    /// cluster file to that directory. Processes that start afterwards use TLS.
    ///
    /// # Errors
    /// If the certificates or the cluster file can't be written.
    pub fn enable_tls(&mut self) -> Result<()> {
        let (file, keys) = (&self.cluster_file, self.cluster_file.with_file_name("keys"));
        certificates::make(&self.cluster, &keys, SystemTime::now())?;
        fs::read_to_string(file)
            .and_then(|text| fs::write(file, format!("tls = \"keys\"\n{text}")))
            .with_context(|| format!("cannot rewrite {}", file.display()))?;
        self.cluster.protection = Protection::Tls(keys);
        Ok(())
    }

    /// Forms the running acceptors into a cluster, like `synod admin form`. Returns the cluster's
    /// id.
    ///
    /// # Errors
    /// If the cluster can't be formed within `timeout`. The processes keep running.
    pub async fn form(&self, timeout: Duration) -> Result<ClusterId> {
        Ok(bootstrap::form(&self.cluster, timeout, |_, _| {}).await?.cluster)
    }

    /// A node's status, or `None` if it doesn't answer.
    pub async fn status(&self, node: NodeId) -> Option<Status> {
        ScopedCluster::of(&self.cluster).status(node, STATUS_TIMEOUT).await.ok()
    }

    /// The leader and its status. Several proposers may claim to lead, because a deposed leader may
    /// not know it yet. This returns the one with the highest ballot.
    pub async fn leader(&self) -> Option<(ProposerId, ProposerStatus)> {
        let cluster = ScopedCluster::of(&self.cluster);
        let poller = cluster.poller(cluster.proposers.keys().copied(), STATUS_TIMEOUT);
        leader_among(poller.once(|mut connection| async move { connection.status().await }).await)
    }

    /// Polls until there is a [leader](LocalCluster::leader).
    ///
    /// # Errors
    /// If there is no leader within `timeout`.
    pub async fn wait_for_leader(&self, timeout: Duration) -> Result<(ProposerId, ProposerStatus)> {
        let cluster = ScopedCluster::of(&self.cluster);
        let poller = cluster.poller(cluster.proposers.keys().copied(), STATUS_TIMEOUT);
        let leader = poller.until(POLL_INTERVAL, deadline_after(timeout), leader_among).await;
        leader.with_context(|| self.timeout_message("a leader", timeout))
    }

    /// Polls until there is a leader, and each of `nodes` answers.
    ///
    /// # Errors
    /// If one of these steps takes longer than `timeout`.
    pub async fn wait_until_serving(&self, nodes: &[NodeId], timeout: Duration) -> Result<()> {
        self.wait_for_leader(timeout).await?;
        for node in nodes {
            ScopedCluster::of(&self.cluster)
                .poller([*node], STATUS_TIMEOUT)
                .until(POLL_INTERVAL, deadline_after(timeout), |mut replies| replies.pop()?.1.ok())
                .await
                .with_context(|| self.timeout_message(&format!("{node} to answer"), timeout))?;
        }
        Ok(())
    }

    /// Calls `poll` until it returns a value. `what` names the condition in the error.
    ///
    /// # Errors
    /// If there is no value within `timeout`.
    pub async fn wait_for<T, F>(&self, what: &str, timeout: Duration, poll: impl Fn() -> F) -> Result<T>
    where
        F: Future<Output = Option<T>>,
    {
        let started_at = Instant::now();
        loop {
            if let Some(value) = poll().await {
                return Ok(value);
            }
            ensure!(started_at.elapsed() < timeout, self.timeout_message(what, timeout));
            sleep(POLL_INTERVAL).await;
        }
    }

    fn timeout_message(&self, what: &str, timeout: Duration) -> String {
        format!(
            "timed out after {timeout:?} while waiting for {what}; logs are in {}",
            self.log_dir().display()
        )
    }
}

/// The proposer with the highest ballot among those that claim to lead.
fn leader_among(
    replies: Vec<(ProposerId, Result<Status, RpcError>)>,
) -> Option<(ProposerId, ProposerStatus)> {
    let leaders = replies.into_iter().filter_map(|(id, reply)| match reply {
        Ok(Status::Proposer(status)) if status.phase == PhaseName::Leading => Some((id, status)),
        Ok(_) | Err(_) => None,
    });
    leaders.max_by_key(|(_, status)| status.ballot)
}

/// The time at which `timeout` ends. The timeout is capped at about 136 years, so that the sum
/// can't overflow.
fn deadline_after(timeout: Duration) -> Instant {
    Instant::now() + timeout.min(Duration::from_secs(u32::MAX.into()))
}
