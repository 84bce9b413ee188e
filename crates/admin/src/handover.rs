//! Implements `synod admin move-leader`: asks the leader to hand over its leadership, and waits
//! until the new leader has taken over.

use std::time::Duration;

use futures::future::{join_all, select_ok};
use synod_protocol::message::{PhaseName, Status};
use synod_protocol::{Cluster, Control, MoveReply, ProposerId};
use tokio::time::{Instant, sleep};

use crate::rpc::{Connection, STATUS_TIMEOUT};
use crate::scoped_cluster::ScopedCluster;

/// Time between two attempts.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Why the leadership wasn't transferred.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum MoveError {
    /// The cluster has no such proposer.
    #[error("there is no proposer {0}; nothing was changed\nhint: `synod admin members` lists the members")]
    NoMember(ProposerId),
    /// The cluster has only one proposer.
    #[error(
        "cannot transfer leadership, because {0} is the only proposer\n\
         hint: add another with `synod admin change --add`, or with `etcdctl member add` in etcd mode"
    )]
    Alone(ProposerId),
    /// No proposer has reported that it is the leader.
    #[error(
        "the cluster has had no leader for {0:?}\nhint: run `synod status` to see which processes are down"
    )]
    NoLeader(Duration),
    /// The leader hasn't handed over, for this reason.
    #[error("{0} is still the leader: {1}\nhint: run `synod status` to check the proposers")]
    Kept(ProposerId, &'static str),
    /// Acceptors receive heartbeats from this leader, but it doesn't answer this host.
    #[error(
        "the leader {0} is not reachable from this host; nothing was changed\n\
         hint: run this command on a host that can reach {0}, or stop {0}"
    )]
    OutOfReach(ProposerId),
}

/// Returns the first proposer that reports that it is the leader. Unreachable proposers don't delay
/// the result.
async fn find_leader(cluster: &ScopedCluster) -> Option<(ProposerId, Connection)> {
    let ask = |&id: &ProposerId| {
        Box::pin(async move {
            let mut connection = cluster.connect(id.into(), STATUS_TIMEOUT).await.map_err(drop)?;
            match connection.status().await {
                Ok(Status::Proposer(status)) if status.phase == PhaseName::Leading => Ok((id, connection)),
                _ => Err(()),
            }
        })
    };
    let asked: Vec<_> = cluster.proposers.keys().map(ask).collect();
    select_ok(asked).await.ok().map(|(leader, _)| leader)
}

/// The leader according to the acceptors. Among the acceptors that still receive their leader's
/// heartbeats, this takes the highest promised ballot, and returns its proposer.
async fn leader_heard_by_acceptors(cluster: &ScopedCluster) -> Option<ProposerId> {
    let asked = cluster.acceptors.keys().map(|id| cluster.status((*id).into(), STATUS_TIMEOUT));
    let heard = join_all(asked).await.into_iter().filter_map(|status| match status {
        Ok(Status::Acceptor(status)) if !status.silent && !status.promised.is_none() => Some(status.promised),
        _ => None,
    });
    heard.max().map(|ballot| ballot.proposer)
}

/// The proposer of `cluster` that leads at this moment.
pub async fn current_leader(cluster: &Cluster) -> Option<ProposerId> {
    find_leader(&ScopedCluster::of(cluster)).await.map(|(leader, _)| leader)
}

/// Makes `to` the leader of `cluster`. If `to` is `None`, the current leader picks one of the other
/// proposers. Returns the old leader and the new leader, which are the same if `to` was already the
/// leader. Gives up after `timeout`.
pub async fn move_leader(
    cluster: &Cluster,
    to: Option<ProposerId>,
    timeout: Duration,
) -> Result<(ProposerId, ProposerId), MoveError> {
    let cluster = &ScopedCluster::of(cluster);
    if let Some(unknown) = to.filter(|to| !cluster.proposers.contains_key(to)) {
        return Err(MoveError::NoMember(unknown));
    }

    let deadline = Instant::now() + timeout;
    let mut first = None;
    let mut failure = MoveError::NoLeader(timeout);
    loop {
        let is_last_poll = Instant::now() >= deadline;
        if let Some((leader, mut connection)) = find_leader(cluster).await {
            let before = *first.get_or_insert(leader);
            if to.map_or(leader != before, |to| leader == to) {
                return Ok((before, leader));
            } else if cluster.proposers.len() == 1 {
                return Err(MoveError::Alone(leader));
            } else if is_last_poll && matches!(failure, MoveError::Kept(..)) {
                return Err(failure);
            }

            let request = Control::MoveLeader(to);
            let reply = connection.control(&request, |reply| match reply {
                Control::LeaderMoved(reply) => Some(reply),
                _ => None,
            });
            let why = match reply.await {
                Ok(MoveReply::NoSuccessor) => {
                    "no successor is ready (a successor must run this release, reach a quorum of acceptors and a \
                     learner, and have links and a learner in no worse condition than the leader's)"
                }
                Ok(MoveReply::Busy) => "a membership change or another handover is in progress",
                _ => "the handover timed out",
            };
            failure = MoveError::Kept(leader, why);
        } else if is_last_poll {
            return Err(leader_heard_by_acceptors(cluster)
                .await
                .map_or(MoveError::NoLeader(timeout), MoveError::OutOfReach));
        }

        sleep(POLL_INTERVAL).await;
    }
}
