//! Tracks the membership changes of a supervised cluster. The cluster file isn't updated by a
//! reconfiguration, so the supervisor periodically requests the current members from the cluster.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use synod_admin::ScopedCluster;
use synod_admin::membership::discover;
use synod_protocol::message::Status;
use synod_protocol::{Cluster, ClusterId, NodeId};
use tokio::time::{sleep, timeout};

use super::status_poller::serves;
use super::supervisor::{ClusterState, Supervisor};

/// Time between two requests for the current members.
const INTERVAL: Duration = Duration::from_secs(1);
/// Extra time between two requests while the supervisor is idle, which means that the cluster is
/// healthy. A member's removal is still noticed promptly: the removed process exits, so the
/// supervisor stops being idle, and the pause ends early.
const IDLE_PAUSE: Duration = Duration::from_secs(9);
/// Timeout for a member's reply. Most control commands, such as `ps` and `kill`, request the
/// members first. If the cluster has no quorum, they are delayed by this time.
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
            // Wait until the cluster is formed. Before that it has no roster, and requests would
            // only slow down its start.
            self.supervisor.wait_for(|state| has_roster(state).then_some(())).await;
            self.refresh().await;

            sleep(INTERVAL).await;
            // Pause for as long as the supervisor is idle, but at most for `IDLE_PAUSE`. Reaching
            // that timeout is not an error.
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

        // Ignore a roster that is older than the known one. It comes from a process that was down
        // or partitioned. (`members` is the roster's version number.)
        let known = self.supervisor.state().members();
        if self.id.get() == Some(found.id) && found.cluster.members < known.members {
            return;
        }
        self.id.set(Some(found.id));

        // `found.cluster` is tied to the id of the cluster that answered. Remove that restriction,
        // so that the supervisor accepts status replies from any cluster at these addresses,
        // including one that is formed there later.
        let mut members = ScopedCluster::any(&found.cluster).to_cluster();
        if members.members == known.members {
            let state = self.supervisor.state();
            keep_own_addresses(&mut members.acceptors, &state);
            keep_own_addresses(&mut members.proposers, &state);
            keep_own_addresses(&mut members.learners, &state);
        }
        self.supervisor.set_members(members, found.rosters.now.disks.clone());
    }
}

/// Whether the status of any process shows that the cluster is formed.
fn has_roster(state: &ClusterState) -> bool {
    let shows_it = |status: &Status| !matches!(status, Status::Proposer(_)) && serves(status);
    state.leader().is_some() || state.statuses.values().any(shows_it)
}

/// For each member that this supervisor runs, restores the address at which the supervisor starts
/// that member.
///
/// The user may have changed a port in the cluster file, while the roster still has the old port.
/// For a member that is down, `discover` reports the roster's address, so the member would seem to
/// have moved. This is called only if the roster is unchanged, so no member has really moved.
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
