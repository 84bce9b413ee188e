//! What a restore says of the processes that don't answer, before it waits for any of them.

use std::collections::BTreeMap;

use synod_protocol::advice::{Deployment, Remedy};
use synod_protocol::{Cluster, NodeId};

/// Names the `absent` members of `cluster`, and says what follows.
pub(super) fn describe(cluster: &Cluster, absent: &[NodeId], is_formed: bool) -> Option<String> {
    let mut by_address = BTreeMap::<&str, Vec<String>>::new();
    for (node, address) in cluster.nodes().filter(|(node, _)| absent.contains(node)) {
        by_address.entry(address).or_default().push(node.to_string());
    }
    if by_address.is_empty() {
        return None;
    }
    let places = Vec::from_iter(
        by_address.iter().map(|(address, nodes)| format!("{} at {address}", nodes.join(", "))),
    );

    let is_up = |node: NodeId| !absent.contains(&node);
    let acceptors = cluster.acceptors.keys().filter(|id| is_up((**id).into())).count();
    let can_serve = cluster.learners.keys().any(|id| is_up((*id).into()))
        && cluster.proposers.keys().any(|id| is_up((*id).into()));
    let quorum = cluster.quorums.phase1().max(cluster.quorums.phase2());

    let remedy = Remedy::RestoreWithoutSilent.worded(Deployment::of(&cluster.name));
    let consequence = if !is_formed && acceptors < cluster.acceptors.len() {
        format!(
            "waits, since a new cluster needs all its acceptors. To go on without them, {remedy}. Then run this again"
        )
    } else if acceptors < quorum || !can_serve {
        format!(
            "waits, since it needs {quorum} acceptors, a proposer and a learner. To go on without them, begin anew with \
             other, empty data directories: {remedy}"
        )
    } else {
        "goes on without them".into()
    };
    Some(format!("no answer from {}: {consequence}", places.join(" and ")))
}
