//! Member discovery (rule M10): asks other processes for their rosters, and acts on the replies. A
//! reply may show newer members, this acceptor's removal, or a successor of the whole cluster.

use std::time::Duration;

use synod_protocol::transport::handshake::{Greeting, Members, NodeIdentity};
use synod_protocol::{Halt, NodeId};

use super::handshakes::{HEAD_START, HELLO_ROUND_TRIPS, Purpose, Reply, failure_reason};
use super::successor::{self, Successor};
use super::{Network, Notification, duplicate};

/// Asks every known address for its roster, if this process may have missed a reconfiguration.
/// Otherwise asks only the nodes whose hello is overdue: a reply cuts that short.
pub(super) fn discover_members(network: &mut Network, now: Duration) {
    let round = network.membership.start_discovery_round(now);
    network.wake_by(network.membership.discovery_due_at());
    let Some(is_suspected_stale) = round else { return };
    if network.is_yielding {
        duplicate::send_self_check(network, now);
    }

    let asked: Vec<NodeId> = if is_suspected_stale || network.is_isolated() {
        network.cluster().nodes().map(|(node, _)| node).filter(|node| *node != network.node).collect()
    } else {
        network.handshakes.hellos_before(now.saturating_sub(usual_handshake(network))).collect()
    };
    for node in asked {
        for address in network.membership.addresses(&network.file, node) {
            fetch_members(network, now, node, address);
        }
    }
}

/// A handshake that takes longer is overdue.
fn usual_handshake(network: &Network) -> Duration {
    HEAD_START + HELLO_ROUND_TRIPS * Duration::from_millis(network.round_trips().farthest_ms)
}

/// Asks `to` at this address for its roster, unless such a request is pending. One that is long
/// overdue doesn't count: a power cut may have swallowed it together with the hello.
pub(super) fn fetch_members(network: &mut Network, now: Duration, to: NodeId, address: String) {
    if !network.handshakes.is_fetching_members(to, &address, now.saturating_sub(2 * usual_handshake(network)))
    {
        network.greet(now, to, address, Greeting::AskRosters { from: network.node }, Purpose::Members);
    }
}

pub(super) fn on_members_reply(
    network: &mut Network,
    now: Duration,
    to: NodeId,
    address: String,
    reply: Reply,
    took: Duration,
) {
    let Ok(Greeting::Rosters(reported)) = reply else {
        return network.on_members_fetched(now, to, address, Err(failure_reason(reply)));
    };

    let is_foreign =
        network.identity().cluster.zip(reported.cluster).is_some_and(|(own, other)| own != other);
    let found = Successor::new(now, to, address.clone(), reported.clone());
    if reason_to_stop(network, &found).is_some() {
        network.successor.get_or_insert(found);
        network.wake_by(now);
    } else if !is_foreign && reported.rosters.now.is_known() && !defers_removal(network, now, to, &reported) {
        network.learn_members(now, &reported);
    }

    network.on_members_fetched(now, to, address, Ok(took));
}

/// Why this process must stop, if `found` is its cluster's successor.
fn reason_to_stop(network: &Network, found: &Successor) -> Option<Halt> {
    let own = network.own_cluster()?;
    if network.is_current_address(found.address()) { found.halt(own, network.own_roster()) } else { None }
}

pub(super) fn check_successor(network: &mut Network, now: Duration) {
    // The roster may have been corrected since the other cluster was found.
    let Some(found) = network.successor.take() else { return };
    let Some(halt) = reason_to_stop(network, &found) else { return };

    // An acceptor isn't connected to the other acceptors.
    let has_quorum = !matches!(network.node, NodeId::Acceptor(_)) && !network.is_isolated();
    if found.is_due(now, has_quorum && network.membership.rosters().now.is_known()) {
        return network.notifications.push_back(Notification::Halt(halt));
    }
    network.successor = Some(found);
    network.wake_by(now + successor::POLL_INTERVAL);
}

/// Whether `reported` would end this acceptor too early (M10). Proposers and learners forget a
/// roster when they restart. So until a Phase-2 quorum of the new roster has it on disk, a new
/// leader may need this acceptor's promise. Asks the acceptors that haven't confirmed it.
fn defers_removal(network: &mut Network, now: Duration, from: NodeId, reported: &Members) -> bool {
    let NodeIdentity { cluster, disk, .. } = network.durable_identity;
    let (NodeId::Acceptor(own), Some(disk)) = (network.node, disk) else { return false };
    let roster = &reported.rosters.now;
    let is_newer = reported.cluster == cluster && roster.number > network.membership.rosters().now.number;
    if !is_newer || roster.is_member((own, disk)) {
        return false;
    }

    let unconfirmed = network.membership.confirm_removal(from, roster);
    if roster.quorums.count() - unconfirmed.len() >= roster.quorums.phase2() {
        return false;
    }

    for node in unconfirmed.into_iter().map(NodeId::from) {
        let known = network.membership.addresses(&network.file, node);
        for address in known.into_iter().chain(roster.addresses.get(&node).cloned()) {
            fetch_members(network, now, node, address);
        }
    }
    true
}
