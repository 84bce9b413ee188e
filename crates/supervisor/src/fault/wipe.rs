//! Disk loss: a process is killed, its data directory is removed, and it restarts empty.
//!
//! These faults end only when the process has caught up on disk. A cluster survives the loss of
//! only some disks, and a disk that is still catching up counts as lost.

use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use futures::future::{FutureExt, LocalBoxFuture};
use synod_admin::membership::Edit;
use synod_admin::{bootstrap, membership};
use synod_protocol::message::Status;
use synod_protocol::{AcceptorId, LearnerId, NodeId, Slot};
use tokio::time::timeout;

use super::Fault;
use crate::local_cluster::LocalCluster;
use crate::supervision::{ClusterState, Supervisor};

/// Timeout for a wiped learner's snapshot transfer to begin.
const TRANSFER_START_TIMEOUT: Duration = Duration::from_secs(5);

/// The data directory that is wiped, and its process.
#[derive(Debug)]
struct Disk {
    supervisor: Supervisor,
    node: NodeId,
    directory: PathBuf,
}

impl Disk {
    fn of(node: NodeId, supervisor: &Supervisor, local: &LocalCluster) -> Disk {
        Disk { supervisor: supervisor.clone(), node, directory: local.data_dir_of(node) }
    }

    async fn wipe(&self) {
        self.supervisor.kill(self.node).await;
        if let Err(error) = std::fs::remove_dir_all(&self.directory) {
            tracing::error!(node = %self.node, %error, "failed to remove the data directory of a wiped process");
        }
    }

    /// Waits until the disk has every slot that a learner had applied when the wait began.
    async fn wait_until_caught_up(&self) {
        let applied = |state: &ClusterState| state.learners().map(|(_, status)| status.applied).max();
        let needed = applied(&self.supervisor.state()).unwrap_or(Slot::ZERO);
        let is_caught_up = |state: &ClusterState| match state.statuses.get(&self.node)? {
            Status::Acceptor(status) => (status.held >= needed).then_some(()),
            Status::Learner(status) => (status.synced >= needed).then_some(()),
            Status::Proposer(_) => Some(()),
        };
        self.supervisor.wait_for(is_caught_up).await;
    }
}

/// An acceptor loses its disk. A reconfiguration then admits it with an empty one, as `synod admin
/// change` would.
#[derive(Debug)]
pub(crate) struct WipeAcceptor {
    disk: Disk,
    acceptor: AcceptorId,
    local: LocalCluster,
}

impl WipeAcceptor {
    /// A fault that wipes `acceptor`.
    pub(crate) fn new(acceptor: AcceptorId, supervisor: &Supervisor, local: &LocalCluster) -> WipeAcceptor {
        WipeAcceptor { disk: Disk::of(acceptor.into(), supervisor, local), acceptor, local: local.clone() }
    }
}

impl fmt::Display for WipeAcceptor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} loses its disk, and rejoins with an empty one", self.acceptor)
    }
}

impl Fault for WipeAcceptor {
    fn begin(&mut self) -> LocalBoxFuture<'_, ()> {
        self.disk.wipe().boxed_local()
    }

    fn end(&mut self) -> LocalBoxFuture<'_, ()> {
        async {
            let Disk { supervisor, node, .. } = &self.disk;
            supervisor.restart(*node);
            supervisor.wait_for(|state| state.statuses.contains_key(node).then_some(())).await;
            let edit = Edit { replace: vec![(self.acceptor, None)], ..Edit::default() };
            let replaced =
                membership::reconfigure(&self.local.cluster, &edit, bootstrap::STARTUP_TIMEOUT, |_| {}).await;
            match replaced {
                Ok(_) => self.disk.wait_until_caught_up().await,
                // The acceptor doesn't vote, so not every process serves. That fails the run.
                Err(error) => tracing::error!(%error, "failed to admit the wiped acceptor to the cluster"),
            }
        }
        .boxed_local()
    }
}

/// Which learner is killed during the snapshot transfer to a wiped learner.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TransferVictim {
    /// No learner.
    Nobody,
    /// The snapshot sender.
    Giver,
    /// The snapshot receiver: the wiped learner itself.
    Receiver,
}

/// A learner loses its disk, and recovers by a snapshot transfer from another learner.
#[derive(Debug)]
pub(crate) struct WipeLearner {
    disk: Disk,
    victim: TransferVictim,
    killed: Option<NodeId>,
}

impl WipeLearner {
    /// A fault that wipes `learner`, and kills `victim` during the snapshot transfer.
    pub(crate) fn new(
        learner: LearnerId,
        victim: TransferVictim,
        supervisor: &Supervisor,
        local: &LocalCluster,
    ) -> WipeLearner {
        WipeLearner { disk: Disk::of(learner.into(), supervisor, local), victim, killed: None }
    }

    /// Waits until the snapshot transfer has begun, and returns its sender.
    async fn snapshot_sender(&self) -> LearnerId {
        let from = |state: &ClusterState| match state.statuses.get(&self.disk.node)? {
            Status::Learner(status) => status.transfer.as_ref()?.from,
            Status::Acceptor(_) | Status::Proposer(_) => None,
        };
        self.disk.supervisor.wait_for(from).await
    }
}

impl fmt::Display for WipeLearner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let rest = match self.victim {
            TransferVictim::Nobody => "",
            TransferVictim::Giver => ", and the sender of its snapshot is killed meanwhile",
            TransferVictim::Receiver => ", and is killed while it fetches a snapshot",
        };
        write!(f, "{} loses its disk{rest}", self.disk.node)
    }
}

impl Fault for WipeLearner {
    fn begin(&mut self) -> LocalBoxFuture<'_, ()> {
        async {
            let Disk { supervisor, node, .. } = &self.disk;
            self.disk.wipe().await;
            supervisor.restart(*node);
            if self.victim == TransferVictim::Nobody {
                return;
            }
            // The transfer may finish between two status polls. Then no learner is killed.
            let Ok(snapshot_sender) = timeout(TRANSFER_START_TIMEOUT, self.snapshot_sender()).await else {
                return;
            };
            let killed = if self.victim == TransferVictim::Giver { snapshot_sender.into() } else { *node };
            supervisor.kill(killed).await;
            self.killed = Some(killed);
        }
        .boxed_local()
    }

    fn end(&mut self) -> LocalBoxFuture<'_, ()> {
        async {
            self.killed.into_iter().for_each(|node| self.disk.supervisor.restart(node));
            self.disk.wait_until_caught_up().await;
        }
        .boxed_local()
    }
}
