//! Finds out which members hold up a reconfiguration.
//!
//! The leader reports only the largest lag among the acceptors. Under load, the lag grows both for
//! a dead acceptor and for a slow one. To tell these cases apart, this module queries the members
//! directly.

use futures::future::join_all;
use futures::stream::{FuturesUnordered, StreamExt};
use synod_protocol::message::Status;
use synod_protocol::{AcceptorId, LearnerId, NodeId, Roster};

use crate::rpc::STATUS_TIMEOUT;
use crate::scoped_cluster::ScopedCluster;

/// The acceptors that are furthest behind.
pub(super) struct Laggards {
    pub(super) acceptors: Vec<AcceptorId>,
    /// The slot up to which these acceptors hold the log. `None` if they don't answer.
    pub(super) held: Option<u64>,
}

/// Finds the acceptors that are furthest behind. `awaited` lists the acceptors of the roster `next`
/// that have to catch up.
pub(super) async fn slowest_acceptors(
    current: &ScopedCluster,
    next: &Roster,
    awaited: &[AcceptorId],
) -> Laggards {
    let ask = |id: AcceptorId| async move {
        let Some(Status::Acceptor(status)) = status_of(current, next, id.into()).await else {
            return (id, None);
        };
        (id, Some(status.held.0))
    };
    let replies = join_all(awaited.iter().copied().map(ask)).await;

    let held = replies.iter().map(|(_, held)| *held).min().flatten();
    let acceptors = replies.into_iter().filter(|(_, own)| *own == held).map(|(id, _)| id).collect();
    Laggards { acceptors, held }
}

/// Whether any of `learners` answers. Returns at the first reply, without waiting for the others to
/// time out. The caller must soon repeat its request to the leader, or the leader abandons the
/// reconfiguration.
pub(super) async fn any_answers(current: &ScopedCluster, next: &Roster, learners: &[LearnerId]) -> bool {
    let replies =
        FuturesUnordered::from_iter(learners.iter().map(|id| status_of(current, next, (*id).into())));
    replies.any(|status| std::future::ready(status.is_some())).await
}

/// Requests a member's status at its address in `next`. If that fails, tries the current address,
/// because the member may not have moved yet.
async fn status_of(current: &ScopedCluster, next: &Roster, node: NodeId) -> Option<Status> {
    let address = next.addresses.get(&node)?;
    let reply = current.with_node(node, address).status(node, STATUS_TIMEOUT).await;
    if reply.is_err() && current.address(node).is_some_and(|other| other != address) {
        return current.status(node, STATUS_TIMEOUT).await.ok();
    }
    reply.ok()
}
