//! Tracks the membership changes of a supervised cluster. The cluster file isn't updated by a
//! reconfiguration, so the supervisor periodically requests the current members from the cluster.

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

/// Time between two requests for the current members.
const INTERVAL: Duration = Duration::from_secs(1);
/// Extra time between two requests while the supervisor is idle. A removal is still noticed
/// promptly: the removed process exits, which ends the idle state and this pause.
const IDLE_PAUSE: Duration = Duration::from_secs(9);
/// Timeout for a member's reply. If the cluster has no quorum, each control command is delayed by
/// this time.
const REPLY_TIMEOUT: Duration = Duration::from_millis(500);

/// Keeps the supervisor's list of members up to date.
pub(crate) struct MemberTracker {
    supervisor: Supervisor,
    /// The cluster as its file describes it.
    file: Cluster,
    /// The id of the cluster that answered most recently.
    id: Cell<Option<ClusterId>>,
}

impl MemberTracker {
    pub(crate) fn new(supervisor: &Supervisor, file: &Cluster) -> MemberTracker {
        MemberTracker { supervisor: supervisor.clone(), file: file.clone(), id: Cell::new(None) }
    }

    pub(crate) async fn run(&self) -> Infallible {
        loop {
            // Requests would only slow down the start of a cluster that has no roster yet.
            self.supervisor.wait_for(|state| has_roster(state).then_some(())).await;
            self.refresh().await;

            sleep(INTERVAL).await;
            // The result doesn't matter: refresh when the pause is over, or when the supervisor
            // stops being idle.
            let _ =
                timeout(IDLE_PAUSE, self.supervisor.wait_for(|state| (!state.is_idle()).then_some(()))).await;
        }
    }

    /// Requests the current members from the cluster. If no process answers, the supervisor's list
    /// stays unchanged.
    pub(crate) async fn refresh(&self) {
        let mut found = discover(&self.file, REPLY_TIMEOUT).await;
        let known = self.supervisor.state().members();
        if found.is_err() && known.members != self.file.members {
            // All members in the file may have been replaced, so try the last known members.
            found = discover(&known, REPLY_TIMEOUT).await;
        }
        let Ok(found) = found else { return };

        // Ignore an older roster of the same cluster. It comes from a process that was down or
        // partitioned.
        let known = self.supervisor.state().members();
        if self.id.get() == Some(found.id) && found.cluster.members < known.members {
            return;
        }
        self.id.set(Some(found.id));

        // Don't tie the members to this cluster's identity, so that the supervisor keeps polling
        // their addresses if a new cluster is formed there.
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

/// Whether the status of any process shows that the cluster is formed.
fn has_roster(state: &ClusterState) -> bool {
    let shows_it = |status: &Status| !matches!(status, Status::Proposer(_)) && serves(status);
    state.leader().is_some() || state.statuses.values().any(shows_it)
}

/// Resets the address of each supervised member to the address with which its process is started.
///
/// The cluster file may have newer ports than the roster, and discovery reports the roster's
/// address for a member that is down. This is called only if the roster is unchanged, so such a
/// member hasn't really moved.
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
