//! A live monitor of a cluster: polls every process four times a second, and keeps five minutes of
//! samples.
//!
//! [`Monitor::dashboard`] returns the data that `synod top` and the web page draw. Processes are
//! polled independently, so a silent process doesn't delay the others. The monitor sends only
//! read-only requests.

mod dashboard;
mod description;
mod events;
mod layout;
mod partitions;
mod resources;
mod samples;
mod throughput;
mod verdict;

use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use synod_link::host;
use synod_protocol::message::Status;
use synod_protocol::{Cluster, NodeId};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

use crate::membership::current_members;
use crate::poller::PollHandler;
use crate::rpc::{Connection, RpcError};
use crate::scoped_cluster::ScopedCluster;
use crate::status::versions::Inventory;
pub use dashboard::*;
pub use description::format_milliseconds;
pub use partitions::PartitionSpan;
pub use resources::Resources;
use samples::{PollError, PollResult, Sample, Samples};

/// Time between two polls of a process.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Time between two polls of a proposer while there is no leader. It is the resolution with which
/// the leaderless time is measured.
const ELECTION_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long a connected process may be silent before it counts as down.
const POLL_TIMEOUT: Duration = Duration::from_secs(1);
/// Time between two checks of the membership, and of the other facts that rarely change.
const INVENTORY_INTERVAL: Duration = Duration::from_secs(5);

/// A monitor of a cluster. Polling stops when it is dropped.
#[derive(Debug)]
pub struct Monitor {
    shared: Arc<Shared>,
    _tasks: JoinSet<()>,
}

#[derive(Debug)]
struct Shared {
    cluster: ScopedCluster,
    began: Instant,
    samples: Mutex<Samples>,
}

impl Monitor {
    /// Starts polling. It must be called inside a tokio runtime.
    pub fn start(cluster: Cluster) -> Monitor {
        let cluster = ScopedCluster::of(&cluster).affiliated();
        let samples = Mutex::new(Samples::new(cluster.to_cluster()));
        let shared = Arc::new(Shared { cluster, began: Instant::now(), samples });
        let mut tasks = JoinSet::new();
        let handler = Arc::clone(&shared);
        tasks.spawn(host::inherit(async move {
            tokio::join!(biased; handler.follow_members(), handler.track_partitions());
        }));
        Monitor { shared, _tasks: tasks }
    }

    /// The cluster that the monitor polls. The returned `Cluster` shares the monitor's choice of
    /// cluster. So a request that uses it goes to the same cluster as the polls, even if several
    /// clusters answer at the same addresses. Like any client, the monitor may move to a cluster
    /// that has replaced its own.
    pub fn polled(&self) -> &Cluster {
        &self.shared.cluster
    }

    /// The network partitions of the last five minutes, oldest first.
    pub fn partitions(&self) -> Vec<PartitionSpan> {
        self.shared.samples().partitions.spans(self.shared.now_ms())
    }

    /// The current use of quota, disk and memory.
    pub fn resources(&self) -> Resources {
        Resources::of(&self.shared.samples())
    }

    /// The cluster at this moment, and its last five minutes.
    pub fn dashboard(&self) -> Dashboard {
        self.shared.samples().dashboard(self.shared.now_ms())
    }
}

impl Shared {
    /// Polls the members continuously, and restarts the polls whenever the membership changes.
    async fn follow_members(&self) {
        let mut members = self.cluster.clone();
        loop {
            let poller = members.poller_of_all(POLL_TIMEOUT);
            let changed = tokio::select! {
                biased;
                () = poller.continuously(self) => return,
                changed = Box::pin(self.refresh_until_changed(&members)) => changed,
            };
            self.samples().set_members(changed.to_cluster());
            members = changed;
        }
    }

    /// Periodically refreshes the facts that rarely change. Returns the new members as soon as the
    /// membership has changed.
    async fn refresh_until_changed(&self, members: &ScopedCluster) -> ScopedCluster {
        loop {
            let (current, rosters) = current_members(&self.cluster).await;
            let is_same = current.members == members.members && current.nodes().eq(members.nodes());
            if !is_same && rosters.now.is_known() && current.members >= members.members {
                return current;
            }

            let inventory = Inventory::take(&self.cluster, members, &rosters.now).await;
            self.samples().background = inventory.background();

            let poll = crate::status::poll(members).await;
            self.samples().full_poll = Some(poll.facts);
            sleep(INVENTORY_INTERVAL).await;
        }
    }

    async fn track_partitions(&self) {
        loop {
            sleep(POLL_INTERVAL).await;
            events::track_partitions(&mut self.samples(), self.now_ms());
        }
    }

    fn now_ms(&self) -> u64 {
        self.began.elapsed().as_millis() as u64
    }

    fn samples(&self) -> MutexGuard<'_, Samples> {
        self.samples.lock()
    }

    fn record(&self, node: NodeId, answer: PollResult) {
        self.samples().record(self.now_ms(), node, answer);
    }

    /// The time of the next poll of `node`. Polls happen at multiples of the interval, so that
    /// different processes are sampled at the same moment.
    fn next_round(&self, node: NodeId) -> Instant {
        let is_leaderless = matches!(node, NodeId::Proposer(_)) && self.samples().leader().is_none();
        let round = if is_leaderless { ELECTION_POLL_INTERVAL } else { POLL_INTERVAL }.as_millis() as u64;
        self.began + Duration::from_millis((self.now_ms() / round + 1) * round)
    }
}

impl PollHandler for Shared {
    async fn poll(&self, node: NodeId, connection: &mut Connection) -> Result<(), RpcError> {
        let status = connection.status().await?;
        let reply = connection.counters().await?;
        let free_bytes = reply.health.free_bytes;
        let counts = match status {
            Status::Acceptor(_) => None,
            Status::Proposer(_) | Status::Learner(_) => Some((reply.life, reply.counts)),
        };
        let report = connection.health().await?;
        self.record(
            node,
            Ok(Sample { status, namesake: connection.namesake(), counts, report: Some(report), free_bytes }),
        );
        Ok(())
    }

    fn on_error(&self, node: NodeId, error: RpcError) {
        self.record(node, Err(error.into()));
    }

    fn next_poll(&self, node: NodeId) -> impl Future<Output = ()> + Send {
        sleep_until(self.next_round(node))
    }
}

impl From<RpcError> for PollError {
    fn from(error: RpcError) -> PollError {
        PollError { why: error.to_string(), mismatch: error.is_mismatch(), io_kind: error.io_kind() }
    }
}

#[cfg(test)]
mod tests;
