//! Builds the messages that tell the operator which members don't answer, and whether a restore or
//! recovery has to wait for them.

use std::collections::BTreeMap;

use synod_admin::ScopedCluster;
use synod_admin::rpc::STATUS_TIMEOUT;
use synod_protocol::advice::{Deployment, Remedy};
use synod_protocol::{Cluster, NodeId};

/// Returns a message that names the members of `file` that don't answer. Returns `None` if forming
/// a new cluster from `file` wouldn't have to wait for them.
///
/// A disaster recovery prints this at its start. It forms the cluster only after a long examination
/// of the old cluster's data, and the operator should learn of the problem early.
pub async fn absent_founders(file: &Cluster) -> Option<String> {
    let file = &ScopedCluster::any(file);
    let replies = file.poller_of_members(STATUS_TIMEOUT).once(|_| async { Ok(()) }).await;
    let absent = Vec::from_iter(replies.iter().filter(|(_, reply)| reply.is_err()).map(|(node, _)| *node));

    // If no member of this file answers, assume that the new cluster will be formed from another
    // file. A cluster in etcd mode has its own recovery procedure, which doesn't use this file
    // either. There is nothing to warn about in these cases.
    let deployment = Deployment::of(&file.name);
    let is_target = absent.len() < replies.len() && deployment != Deployment::LikeEtcd;
    if !is_target || !absent.iter().any(|node| matches!(node, NodeId::Acceptor(_))) {
        return None;
    }

    let places = places(file, &absent)?;
    let remedy = Remedy::RestoreWithoutSilent.worded(deployment);
    Some(format!(
        "no answer from {places}: a new cluster formed from this cluster file would wait for them. To form it without them, {remedy}"
    ))
}

/// Lists `nodes` with their addresses, as text. Returns `None` if there are no such nodes.
fn places(cluster: &Cluster, nodes: &[NodeId]) -> Option<String> {
    let mut by_address = BTreeMap::<&str, Vec<String>>::new();
    for (node, address) in cluster.nodes().filter(|(node, _)| nodes.contains(node)) {
        by_address.entry(address).or_default().push(node.to_string());
    }

    let places = Vec::from_iter(
        by_address.iter().map(|(address, nodes)| format!("{} at {address}", nodes.join(", "))),
    );
    (!places.is_empty()).then(|| places.join(" and "))
}

/// Returns a message that names the `absent` members of `cluster`, and explains whether the restore
/// has to wait for them.
pub(super) fn describe(cluster: &Cluster, absent: &[NodeId], is_formed: bool) -> Option<String> {
    let places = places(cluster, absent)?;

    let is_up = |node: NodeId| !absent.contains(&node);
    let acceptors = cluster.acceptors.keys().filter(|id| is_up((**id).into())).count();
    let can_serve = cluster.learners.keys().any(|id| is_up((*id).into()))
        && cluster.proposers.keys().any(|id| is_up((*id).into()));
    let quorum = cluster.quorums.phase1().max(cluster.quorums.phase2());

    let remedy = Remedy::RestoreWithoutSilent.worded(Deployment::of(&cluster.name));
    let consequence = if !is_formed && acceptors < cluster.acceptors.len() {
        format!(
            "waiting, because a new cluster needs all its acceptors. To continue without them, run this command again after you {remedy}"
        )
    } else if acceptors < quorum || !can_serve {
        format!(
            "waiting, because the restore needs {quorum} acceptors, a proposer and a learner. To continue \
             without them, start over with new, empty data directories: {remedy}"
        )
    } else {
        "continuing without them".into()
    };
    Some(format!("no answer from {places}: {consequence}"))
}
