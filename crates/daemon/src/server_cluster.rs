//! The cluster of a server is the one that its data directories name (S13).
//!
//! Its proposer, an empty learner and its gateway have no data of their own, and would take any
//! cluster that fits the file. So they wait until the directories are open. If those are empty, or
//! name different clusters, the first role that enters a cluster decides.

use std::sync::Arc;

use synod_link::Affiliation;
use synod_protocol::policy::{Caller, Reason, Verdict, judge};
use synod_protocol::{NodeId, Profile, Sightings};
use tokio::sync::{Semaphore, mpsc};
use tokio::time::{Duration, timeout};
use tracing::error;

use crate::failure::Failure;
use crate::transport::connection::AbortOnDrop;

/// How long one directory's word waits for the next one's, whose keys may take long to load.
const SECOND_OPINION: Duration = Duration::from_secs(1);
/// How long a role waits for directories whose disks may be stuck.
const MAX_WAIT: Duration = Duration::from_secs(10);

pub(crate) struct ServerCluster {
    affiliation: Arc<Affiliation>,
    reports: mpsc::UnboundedSender<Option<Profile>>,
    /// It has no permits, and is closed when the directories have been compared.
    compared: Arc<Semaphore>,
    _task: AbortOnDrop,
}

impl ServerCluster {
    /// Waits in the background for the reports of so many directories.
    pub(crate) fn new(affiliation: Arc<Affiliation>, directories: usize) -> ServerCluster {
        let (reports, received) = mpsc::unbounded_channel();
        let compared = Arc::new(Semaphore::new(0));
        let task =
            compare_directories(Arc::clone(&affiliation), received, directories, Arc::clone(&compared));
        ServerCluster { affiliation, reports, compared, _task: AbortOnDrop::spawn(task) }
    }

    /// `node` has opened its directory, which belongs to the cluster `stored`, or has failed to.
    pub(crate) fn report(&self, node: NodeId, stored: Option<Profile>) {
        if !matches!(node, NodeId::Proposer(_)) {
            // A report that comes too late isn't needed.
            let _ = self.reports.send(stored);
        }
    }

    /// Waits until `node` may run. Fails if it is a learner with another cluster's data.
    pub(crate) async fn admit(&self, node: NodeId, stored: Option<Profile>) -> Result<(), Failure> {
        if matches!(node, NodeId::Acceptor(_)) {
            return Ok(());
        }

        if self.affiliation.id().is_none() {
            // Both ways in which this ends are errors by their types.
            let _ = timeout(MAX_WAIT, self.compared.acquire()).await;
        }

        let both = Vec::from_iter(self.affiliation.own().into_iter().chain(stored));
        match judge(Caller::Server(&both), &Sightings::default()) {
            Verdict::Refuse(Reason::MixedData(own, stored)) => Err(Failure::data(format!(
                "S12: this learner's data directory belongs to cluster {stored}, but its server to {own}: nothing was changed; \
                 give it its own directory back, or an empty one"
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
            timeout(SECOND_OPINION, reports.recv()).await.unwrap_or_default()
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
