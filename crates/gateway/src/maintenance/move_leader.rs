//! Serves etcd's MoveLeader RPC.
//!
//! The request's target is a member in etcd's sense, that is, a gateway. But in Synod only
//! proposers can lead. So leadership is transferred to the proposer in the target's server. If the
//! target is a standalone gateway, leadership goes to a proposer on the same host, if there is one.
//!
//! The target is also recorded in the cluster. If the leading proposer has no gateway in its own
//! server, all gateways report the target as the leader, as long as the target is serving.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use synod_admin::membership::current_cluster;
use synod_protocol::{Cluster, ProposerId};
use tokio::net::lookup_host;
use tonic::Code;

use crate::api::etcdserverpb::{MoveLeaderRequest, MoveLeaderResponse};
use crate::context::CallContext;
use crate::error::EtcdError;
use crate::syntax::address;

/// The timeout of a leadership transfer if the disks are fast.
const TIMEOUT: Duration = Duration::from_secs(3);
/// The number of times that a transfer has to wait for a quorum's disks: for the old leader's
/// pending slots, for Phase 1, and for the new leader's first slot. If the disks are slow, their
/// delay is added to the timeout this many times.
const QUORUM_REPLIES: u32 = 3;

impl CallContext {
    pub(crate) async fn move_leader(
        &self,
        request: MoveLeaderRequest,
    ) -> Result<MoveLeaderResponse, EtcdError> {
        self.check_root().await?;
        let membership = &self.membership;
        let id = request.target_id;
        membership.poller().refresh().await;
        if id == membership.leader() {
            return Ok(MoveLeaderResponse::default());
        }

        let Some(target) = membership.serving().into_iter().find(|member| member.id == id) else {
            return Err(bad_target());
        };

        let unavailable =
            |error: &dyn std::error::Error| EtcdError::Other(tonic::Status::unavailable(error.to_string()));
        let cluster = current_cluster(membership.cluster()).await;
        let leader = synod_admin::current_leader(&cluster).await;

        // Find the proposer in the target's server, or else the proposers on the target's host that
        // don't belong to another member.
        let members = membership.proposers();
        let mut candidates = Vec::from_iter(
            members.iter().filter(|(_, member)| **member == id).map(|(proposer, _)| *proposer),
        );
        if candidates.is_empty() {
            candidates = proposers_at(&cluster, &target.client_ur_ls).await;
            candidates.retain(|proposer| !members.contains_key(proposer));
        }

        // Without a candidate, leadership stays where it is, and only the target is recorded. That
        // has no effect if the leading proposer is in another member's server, because that member
        // would still be reported as the leader. So the request must fail in that case.
        if candidates.is_empty() && leader.is_some_and(|leader| members.contains_key(&leader)) {
            return Err(bad_target());
        }
        if let Some(to) = candidates.into_iter().find(|proposer| Some(*proposer) != leader) {
            let timeout = TIMEOUT + QUORUM_REPLIES * membership.poller().disk_delay();
            synod_admin::move_leader(&cluster, Some(to), timeout)
                .await
                .map_err(|error| unavailable(&error))?;
        }

        let recorded = synod_admin::edit_placement(&cluster, |edits| edits.set_leading_gateway(id)).await;
        recorded.map_err(|error| unavailable(&error))?;
        membership.poller().refresh().await;
        Ok(MoveLeaderResponse::default())
    }
}

fn bad_target() -> EtcdError {
    EtcdError::new(Code::FailedPrecondition, "bad leader transferee")
}

async fn resolve(address: &str) -> BTreeSet<IpAddr> {
    lookup_host(address).await.into_iter().flatten().map(|found| found.ip().to_canonical()).collect()
}

/// Returns the proposers that run on the host of these URLs.
async fn proposers_at(cluster: &Cluster, urls: &[String]) -> Vec<ProposerId> {
    let mut host = BTreeSet::new();
    let mut found = Vec::new();
    for url in urls {
        host.extend(resolve(address(url)).await);
    }
    for (id, address) in &cluster.proposers {
        if !resolve(address).await.is_disjoint(&host) {
            found.push(*id);
        }
    }
    found
}
