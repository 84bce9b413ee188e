//! Determines which cluster a server belongs to, from the data directories of its acceptor and
//! learner. A process must stay with the cluster of its data (rule S13 of the specification).
//!
//! The proposer, the gateway and an empty learner have no data of their own, and would join any
//! cluster that matches the cluster file. So they wait until the directories are open, and then
//! join the cluster found there. If the directories are empty, or disagree, the server adopts the
//! first cluster that one of its roles joins.

use std::sync::Arc;

use synod_link::Affiliation;
use synod_protocol::policy::{Caller, Reason, Verdict, judge};
use synod_protocol::{NodeId, Profile, Sightings};
use tokio::sync::{Semaphore, mpsc};
use tokio::time::{Duration, timeout};
use tracing::error;

use crate::failure::Failure;
use crate::transport::connection::AbortOnDrop;

/// After one directory has reported its cluster, how long to wait for the other. The wait is short,
/// so that a learner that takes long to load its keys doesn't hold up the other roles.
const NEXT_REPORT_TIMEOUT: Duration = Duration::from_secs(1);
/// The longest time that a role waits for the directories. It is limited because a disk may hang.
const MAX_WAIT: Duration = Duration::from_secs(10);

pub(crate) struct ServerCluster {
    affiliation: Arc<Affiliation>,
    reports: mpsc::UnboundedSender<Option<Profile>>,
    /// A one-time signal. The semaphore has no permits, and is closed when the directories have
    /// been compared.
    compared: Arc<Semaphore>,
    _task: AbortOnDrop,
}

impl ServerCluster {
    /// Starts a task that waits for each data directory to report its cluster, and then compares
    /// those clusters. `directories` is the number of reports to expect.
    pub(crate) fn new(affiliation: Arc<Affiliation>, directories: usize) -> ServerCluster {
        let (reports, received) = mpsc::unbounded_channel();
        let compared = Arc::new(Semaphore::new(0));
        let task =
            compare_directories(Arc::clone(&affiliation), received, directories, Arc::clone(&compared));
        ServerCluster { affiliation, reports, compared, _task: AbortOnDrop::spawn(task) }
    }

    /// Reports that `node` has opened its directory, or has failed to. `stored` is the cluster that
    /// the directory belongs to, if any.
    pub(crate) fn report(&self, node: NodeId, stored: Option<Profile>) {
        if !matches!(node, NodeId::Proposer(_)) {
            // This fails if the comparison is already over, and then the report isn't needed.
            let _ = self.reports.send(stored);
        }
    }

    /// Waits until `node` may run. Fails if `node` is a learner with another cluster's data.
    pub(crate) async fn admit(&self, node: NodeId, stored: Option<Profile>) -> Result<(), Failure> {
        if matches!(node, NodeId::Acceptor(_)) {
            return Ok(());
        }

        if self.affiliation.id().is_none() {
            // Wait until the directories have been compared. After the timeout, continue without
            // them.
            let _ = timeout(MAX_WAIT, self.compared.acquire()).await;
        }

        let both = Vec::from_iter(self.affiliation.own().into_iter().chain(stored));
        match judge(Caller::Server(&both), &Sightings::default()) {
            Verdict::Refuse(Reason::MixedData(own, stored)) => Err(Failure::data(format!(
                "S12: this learner's data directory belongs to cluster {stored}, but its server belongs \
                 to cluster {own}. Give the learner its original directory, or an empty one"
            ))),
            _ => Ok(()),
        }
    }
}

async fn compare_directories(
    affiliation: Arc<Affiliation>,
    mut reports: mpsc::UnboundedReceiver<Option<Profile>>,
    directories: usize,
    compared: Arc<Semaphore>,
) {
    let mut found = Vec::new();
    for _ in 0..directories {
        let report = if found.is_empty() {
            reports.recv().await
        } else {
            timeout(NEXT_REPORT_TIMEOUT, reports.recv()).await.unwrap_or_default()
        };
        found.extend(report.flatten());
    }

    match judge(Caller::Server(&found), &Sightings::default()) {
        Verdict::Move(..) => found.iter().for_each(|stored| affiliation.bind(stored)),
        Verdict::Refuse(reason) => error!("{reason}"),
        Verdict::Stay | Verdict::Wait(_) => {}
    }
    compared.close();
}
