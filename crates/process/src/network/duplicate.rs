//! Yielding to a *duplicate*, which is another process with this process's ID.
//!
//! When a host is replaced, its proposer and learner have the same IDs as their replacements. If
//! the old ones still run, the duplicates would keep displacing each other's connections. So the
//! process that isn't at the roster's address *yields*: it stays disconnected from all members
//! (rule M10: a removed process must stop taking part). It doesn't exit, because it may be the
//! replacement, which the roster is about to list.

use std::time::Duration;

use synod_protocol::NodeId;
use synod_protocol::transport::handshake::{Greeting, HandshakeRefusal};
use tracing::{error, info};

use super::Network;
use super::handshakes::{Purpose, Reply};

/// Checks for a duplicate after a link to `peer` has opened. If there is a duplicate, the new
/// link may have displaced the duplicate's own link to `peer`.
pub(super) fn check_for_duplicate(network: &mut Network, now: Duration, peer: NodeId) {
    // Check only if `peer` is an acceptor that was reached at its address in the roster.
    // Otherwise this process may belong to a copy of the whole cluster that runs at other
    // addresses. The check would then find this process's counterpart in the original cluster.
    // But the two connect to different acceptors, so neither needs to yield.
    let dialed = &network.dials[&peer].address;
    if matches!(peer, NodeId::Acceptor(_))
        && network.membership.rosters().now.addresses.get(&peer) == Some(dialed)
        && is_introduced_member(network, peer, dialed)
    {
        send_self_check(network, now);
    }
}

/// Looks for a duplicate by sending a hello to the address that the roster has for this
/// process's ID. Sends nothing if the cluster file has the same address. If the hello reaches
/// this process itself, it is left unanswered, so the process doesn't mistake itself for a
/// duplicate.
pub(super) fn send_self_check(network: &mut Network, now: Duration) {
    let in_file = network.file.address(network.node);
    let Some(listed) = network.cluster().address(network.node).filter(|listed| Some(*listed) != in_file)
    else {
        return stop_yielding(network, now);
    };

    let listed = listed.to_string();
    let hello = network.outbound_hello(network.node);
    network.greet(now, network.node, listed, Greeting::Hello(hello), Purpose::SelfCheck);
}

pub(super) fn on_self_check_reply(network: &mut Network, now: Duration, address: &str, reply: &Reply) {
    let node = network.node;
    let refusal = HandshakeRefusal::NotServed { refused_by: node, from: node };
    let has_same_id = matches!(reply, Ok(Greeting::Refused(why)) if *why == refusal);
    if !has_same_id || !is_introduced_member(network, node, address) {
        return stop_yielding(network, now);
    }

    if !network.is_yielding {
        error!(
            %node,
            %address,
            hint = "if this host was replaced, stop this process",
            "staying disconnected, because another process runs with this id at the member's listed \
             address"
        );
    }
    network.is_yielding = true;

    let members = network.peers.nodes().filter(|peer| !matches!(peer, NodeId::Client(_)));
    for peer in Vec::from_iter(members) {
        network.disconnect(now, peer, "another process has the same id as this process");
    }
}

fn stop_yielding(network: &mut Network, now: Duration) {
    if network.is_yielding {
        info!("no other process runs at this member's listed address any more; reconnecting");
        network.is_yielding = false;
        network.wake_by(now);
    }
}

/// Whether the process at `address` has said that it belongs to the adopted cluster.
fn is_introduced_member(network: &Network, node: NodeId, address: &str) -> bool {
    network.adoption.adopted().is_some_and(|own| network.neighbours.introduced_at(node, address) == Some(own))
}
