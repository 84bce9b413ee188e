//! Groups members into the servers and hosts that fail together.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use synod_protocol::{Cluster, HealthReport, NodeId};

use super::topology::Nodes;

/// Returns the name `server ADDRESS` if `node` shares its address with other roles, and `alike` is
/// true for all roles at that address.
pub(crate) fn server_of(cluster: &Cluster, node: NodeId, alike: impl Fn(NodeId) -> bool) -> Option<String> {
    let address = cluster.address(node)?;
    let roles = || cluster.nodes().filter(|(_, other)| *other == address).map(|(role, _)| role);
    (roles().count() > 1 && roles().all(alike)).then(|| format!("server {address}"))
}

/// Maps each host name to the members that fail together with that host. A host with several names
/// appears under each name.
///
/// If all members are on one host, maps the address of each server to that server's roles instead.
/// If that host runs only separate daemons, the result is empty.
pub(super) fn hosts(cluster: &Cluster, reports: &BTreeMap<NodeId, HealthReport>) -> BTreeMap<String, Nodes> {
    let process_id = |node| reports.get(&node)?.domain.process;
    let host_id = |node| {
        // Each loopback address counts as a host of its own, because people use different loopback
        // addresses to try out a cluster of several hosts.
        let address = cluster.address(node)?.parse::<SocketAddr>();
        if address.is_ok_and(|it| it.ip().is_loopback()) { None } else { reports.get(&node)?.domain.host }
    };

    let mut hosts = group(cluster, |address| address.rsplit_once(':').map_or(address, |(host, _)| host));
    merge(&mut hosts, process_id);
    merge(&mut hosts, host_id);
    if BTreeSet::from_iter(hosts.values()).len() > 1 {
        return hosts;
    }

    let mut servers = group(cluster, |address| address);
    merge(&mut servers, process_id);
    if servers.values().any(|roles| roles.len() > 1) { servers } else { BTreeMap::new() }
}

/// Groups the members by the part of their address that `name` extracts.
fn group(cluster: &Cluster, name: fn(&str) -> &str) -> BTreeMap<String, Nodes> {
    let mut groups = BTreeMap::<String, Nodes>::new();
    for (node, address) in cluster.nodes() {
        groups.entry(name(address).into()).or_default().insert(node);
    }
    groups
}

/// Merges the groups that share a process or a host. `id_of` returns the ID of a member's process
/// or host. Each group keeps its name, and gets the members of all groups that it is merged with.
fn merge(groups: &mut BTreeMap<String, Nodes>, id_of: impl Fn(NodeId) -> Option<u128>) {
    for id in BTreeSet::from_iter(groups.values().flatten().filter_map(|node| id_of(*node))) {
        let has_id = |group: &Nodes| group.iter().any(|node| id_of(*node) == Some(id));
        let union = Nodes::from_iter(groups.values().filter(|group| has_id(group)).flatten().copied());
        groups.values_mut().filter(|group| has_id(group)).for_each(|group| group.clone_from(&union));
    }
}

/// The names of `nodes`. A server whose roles are all `down` is named once, as a whole.
pub(super) fn down_names(
    cluster: &Cluster,
    nodes: impl Iterator<Item = NodeId>,
    down: &BTreeSet<NodeId>,
) -> Vec<String> {
    let mut seen = BTreeSet::new();
    let name =
        |node| server_of(cluster, node, |role| down.contains(&role)).unwrap_or_else(|| node.to_string());
    nodes.map(name).filter(|name| seen.insert(name.clone())).collect()
}
