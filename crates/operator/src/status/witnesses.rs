//! Distinguishes members that are down from *unreached* members, which only this command can't
//! reach. The members that do answer are the witnesses: they report which peers they don't reach.

use std::collections::BTreeMap;
use std::time::Duration;

use synod_protocol::transport::keepalive::STEADY_PING_INTERVAL;
use synod_protocol::{HealthReport, NodeId, TroubleKind};
use tokio::time::{Instant, sleep};

use super::facts::Facts;
use super::topology::Nodes;
use crate::rpc::{Connection, STATUS_TIMEOUT};
use crate::scoped_cluster::ScopedCluster;

/// A member reports a peer that has stopped responding once a ping has been unanswered for two
/// seconds. This is that time, with a margin.
const PING_WAIT: Duration = Duration::from_millis(2_700);
/// Time between two polls of the witnesses.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The members without an answer that aren't known to be down, according to `reports`.
pub(super) fn unreached(facts: &Facts, reports: &BTreeMap<NodeId, HealthReport>) -> Nodes {
    let members = facts.members();
    let witnesses = |node: NodeId| {
        let is_peer = |it: NodeId| facts.cluster.dials(it, node) || facts.cluster.dials(node, it);
        Vec::from_iter(reports.iter().filter(|(it, _)| members.contains(it) && is_peer(**it)))
    };
    // An unhealthy witness may have an outdated roster, and then reports nothing about new members.
    let is_vouched_for = |node: NodeId| {
        witnesses(node).into_iter().any(|(witness, report)| {
            !facts.excluded.contains(witness)
                && report.troubles.iter().all(|it| it.kind == TroubleKind::NoSpace)
                && report.symptoms.iter().all(|it| it.peer() != Some(node))
        })
    };

    let silent = Nodes::from_iter(members.iter().copied().filter(|node| facts.status(*node).is_none()));
    if !silent.iter().any(|node| is_vouched_for(*node)) {
        return Nodes::new();
    }

    // This command's view is partial. So nothing is known about a member without any witness, such
    // as an acceptor if only other acceptors answer.
    silent.into_iter().filter(|node| is_vouched_for(*node) || witnesses(*node).is_empty()).collect()
}

/// Finds the unreached members, for a poll that `began` at that time. A member may have failed just
/// before the poll, so the witnesses are asked again until they must have noticed that.
pub(super) async fn confirm_unreached(cluster: &ScopedCluster, facts: &Facts, began: Instant) -> Nodes {
    let mut suspects = unreached(facts, &facts.reports);
    while !suspects.is_empty() {
        sleep(POLL_INTERVAL).await;
        let is_last = began.elapsed() >= STEADY_PING_INTERVAL + PING_WAIT;

        let ask = |mut connection: Connection| async move { connection.health().await };
        let replies = cluster.poller(facts.reports.keys().copied(), STATUS_TIMEOUT).once(ask).await;
        let reports = replies.into_iter().filter_map(|(node, reply)| Some((node, reply.ok()??))).collect();
        suspects = &suspects & &unreached(facts, &reports);
        if is_last {
            break;
        }
    }
    suspects
}
