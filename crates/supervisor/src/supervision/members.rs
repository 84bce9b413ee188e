//! Follows the reconfigurations of a supervised cluster, whose file names only its first members.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use synod_operator::ScopedCluster;
use synod_operator::membership::discover;
use synod_protocol::message::Status;
use synod_protocol::{Cluster, ClusterId, NodeId};
use tokio::time::{sleep, timeout};

use super::status_poller::serves;
use super::supervisor::{ClusterState, Supervisor};

/// Time between two questions for the members.
const INTERVAL: Duration = Duration::from_secs(1);
/// Time that is added while the supervisor is idle. A removed process exits, which ends it.
const IDLE_PAUSE: Duration = Duration::from_secs(9);
/// Time for a member's reply. Without a quorum, the user's commands wait this long.
const REPLY_TIMEOUT: Duration = Duration::from_millis(500);

/// Tells the supervisor who the members are.
pub(crate) struct MemberTracker {
    supervisor: Supervisor,
    file: Cluster,
    /// The cluster that has answered last.
    id: Cell<Option<ClusterId>>,
}

impl MemberTracker {
    pub(crate) fn new(supervisor: &Supervisor, file: &Cluster) -> MemberTracker {
        MemberTracker { supervisor: supervisor.clone(), file: file.clone(), id: Cell::new(None) }
    }

    pub(crate) async fn run(&self) -> Infallible {
        loop {
            // Questions would only slow down the start of a cluster that has no roster yet.
            self.supervisor.wait_for(|state| has_roster(state).then_some(())).await;
            self.refresh().await;

            sleep(INTERVAL).await;
            // Either end of the pause is a reason to ask again.
            let _ =
                timeout(IDLE_PAUSE, self.supervisor.wait_for(|state| (!state.is_idle()).then_some(()))).await;
        }
    }

    /// Asks the cluster. If nobody answers, the members stay as they are.
    pub(crate) async fn refresh(&self) {
        let mut found = discover(&self.file, REPLY_TIMEOUT).await;
        let known = self.supervisor.state().members();
        if found.is_err() && known.members != self.file.members {
            // All members of the file may have been replaced.
            found = discover(&known, REPLY_TIMEOUT).await;
        }
        let Ok(found) = found else { return };

        // A process that was down or cut off reports an earlier roster.
        let known = self.supervisor.state().members();
        if self.id.get() == Some(found.id) && found.cluster.members < known.members {
            return;
        }
        self.id.set(Some(found.id));

        // The supervisor goes on polling these addresses if a new cluster is formed at them.
        let mut members = ScopedCluster::any(&found.cluster).to_cluster();
        if members.members == known.members {
            let state = self.supervisor.state();
            keep_own_addresses(&mut members.acceptors, &state);
            keep_own_addresses(&mut members.proposers, &state);
            keep_own_addresses(&mut members.learners, &state);
        }
        self.supervisor.set_members(members);
    }
}

/// Whether a status shows that the cluster is formed.
fn has_roster(state: &ClusterState) -> bool {
    let shows_it = |status: &Status| !matches!(status, Status::Proposer(_)) && serves(status);
    state.leader().is_some() || state.statuses.values().any(shows_it)
}

/// The file may have newer ports than the roster, whose address is reported for a member that is
/// down. Without a new roster, such a member hasn't moved.
fn keep_own_addresses<Id: Copy + Into<NodeId>>(addresses: &mut BTreeMap<Id, String>, state: &ClusterState) {
    for (id, address) in addresses {
        let node = (*id).into();
        if state.is_supervised(node)
            && let Some(program) = state.fleet.program(node)
        {
            address.clone_from(&program.address);
        }
    }
}
