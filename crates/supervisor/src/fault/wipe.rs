//! A process loses its disk: it is killed, its data is removed, and it starts again with nothing.
//!
//! These faults end only when the process has everything on disk again that was chosen by then. A
//! cluster survives the loss of only some disks, and a disk that is still being filled counts as
//! lost.

use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use futures::future::{FutureExt, LocalBoxFuture};
use synod_operator::admin;
use synod_operator::members::{self, Edit};
use synod_protocol::message::Status;
use synod_protocol::{AcceptorId, LearnerId, NodeId, Slot};
use tokio::time::timeout;

use super::Fault;
use crate::layout::Layout;
use crate::session::{Session, State};

/// Longest wait until a learner begins to fetch a snapshot.
const TRANSFER: Duration = Duration::from_secs(5);

/// A disk to be lost.
#[derive(Debug)]
struct Disk {
    session: Session,
    node: NodeId,
    directory: PathBuf,
}

impl Disk {
    fn of(node: NodeId, session: &Session, layout: &Layout) -> Disk {
        Disk { session: session.clone(), node, directory: layout.data_of(node) }
    }

    async fn lose(&self) {
        self.session.kill(self.node).await;
        if let Err(error) = std::fs::remove_dir_all(&self.directory) {
            tracing::error!(node = %self.node, %error, "its directory can't be removed");
        }
    }

    /// Waits until it holds everything that learners had applied at the start of the wait.
    async fn refill(&self) {
        let applied = |state: &State| state.learners().map(|(_, status)| status.applied).max();
        let needed = applied(&self.session.see()).unwrap_or(Slot::ZERO);
        let full = |state: &State| match state.statuses.get(&self.node)? {
            Status::Acceptor(status) => (status.held >= needed).then_some(()),
            Status::Learner(status) => (status.synced >= needed).then_some(()),
            Status::Proposer(_) => Some(()),
        };
        self.session.until(full).await;
    }
}

/// An acceptor loses its disk, and is let in with an empty one, in the way of `synod admin change`.
#[derive(Debug)]
pub struct WipeAcceptor {
    disk: Disk,
    acceptor: AcceptorId,
    layout: Layout,
}

impl WipeAcceptor {
    /// An acceptor of `layout`.
    pub fn new(acceptor: AcceptorId, session: &Session, layout: &Layout) -> WipeAcceptor {
        WipeAcceptor { disk: Disk::of(acceptor.into(), session, layout), acceptor, layout: layout.clone() }
    }
}

impl fmt::Display for WipeAcceptor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} loses its disk, and is let in with an empty one", self.acceptor)
    }
}

impl Fault for WipeAcceptor {
    fn begin(&mut self) -> LocalBoxFuture<'_, ()> {
        self.disk.lose().boxed_local()
    }

    fn end(&mut self) -> LocalBoxFuture<'_, ()> {
        async {
            let Disk { session, node, .. } = &self.disk;
            session.release(*node);
            session.until(|state| state.statuses.contains_key(node).then_some(())).await;
            let edit = Edit { replace: vec![(self.acceptor, None)], ..Edit::default() };
            let replaced = members::change(&self.layout.cluster, &edit, admin::PATIENCE, |_| {}).await;
            match replaced {
                Ok(_) => self.disk.refill().await,
                // The acceptor doesn't vote, so not every process serves. That fails the run.
                Err(error) => tracing::error!(%error, "not let in"),
            }
        }
        .boxed_local()
    }
}

/// Which learner is killed while one fetches a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Meanwhile {
    /// Nobody.
    Nobody,
    /// The learner that gives the snapshot.
    Giver,
    /// The learner that fetches the snapshot.
    Receiver,
}

/// A learner loses its disk, and another learner gives it a snapshot.
#[derive(Debug)]
pub struct WipeLearner {
    disk: Disk,
    meanwhile: Meanwhile,
    killed: Option<NodeId>,
}

impl WipeLearner {
    /// A learner of `layout`, and which learner is killed during the transfer.
    pub fn new(learner: LearnerId, meanwhile: Meanwhile, session: &Session, layout: &Layout) -> WipeLearner {
        WipeLearner { disk: Disk::of(learner.into(), session, layout), meanwhile, killed: None }
    }

    /// The learner that gives it a snapshot. Waits until there is one.
    async fn giver(&self) -> LearnerId {
        let from = |state: &State| match state.statuses.get(&self.disk.node)? {
            Status::Learner(status) => status.transfer.as_ref()?.from,
            Status::Acceptor(_) | Status::Proposer(_) => None,
        };
        self.disk.session.until(from).await
    }
}

impl fmt::Display for WipeLearner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let rest = match self.meanwhile {
            Meanwhile::Nobody => "",
            Meanwhile::Giver => ", and whoever gives it a snapshot is killed meanwhile",
            Meanwhile::Receiver => ", and is killed while it fetches a snapshot",
        };
        write!(f, "{} loses its disk{rest}", self.disk.node)
    }
}

impl Fault for WipeLearner {
    fn begin(&mut self) -> LocalBoxFuture<'_, ()> {
        async {
            let Disk { session, node, .. } = &self.disk;
            self.disk.lose().await;
            session.release(*node);
            if self.meanwhile == Meanwhile::Nobody {
                return;
            }
            // The transfer may be over before we look: then no learner is killed.
            let Ok(giver) = timeout(TRANSFER, self.giver()).await else { return };
            let killed = if self.meanwhile == Meanwhile::Giver { giver.into() } else { *node };
            session.kill(killed).await;
            self.killed = Some(killed);
        }
        .boxed_local()
    }

    fn end(&mut self) -> LocalBoxFuture<'_, ()> {
        async {
            self.killed.into_iter().for_each(|node| self.disk.session.release(node));
            self.disk.refill().await;
        }
        .boxed_local()
    }
}
