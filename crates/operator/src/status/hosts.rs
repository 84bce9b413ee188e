//! Roles with one address are one server, and people hear of them as one.

use std::collections::{BTreeMap, BTreeSet};

use synod_protocol::{Cluster, NodeId};

/// `server ADDRESS`, if `node` shares that address with other roles, and all of them are `alike`.
pub(crate) fn server_of(cluster: &Cluster, node: NodeId, alike: impl Fn(NodeId) -> bool) -> Option<String> {
    let address = cluster.address(node)?;
    let roles = || cluster.nodes().filter(|(_, other)| *other == address).map(|(role, _)| role);
    (roles().count() > 1 && roles().all(alike)).then(|| format!("server {address}"))
}

/// The members that fail together, by host name. On a single host these are its servers, by
/// address. The result is empty for daemons on a single host.
pub(super) fn hosts(cluster: &Cluster) -> BTreeMap<String, BTreeSet<NodeId>> {
    let group = |key: fn(&str) -> &str| {
        let mut groups = BTreeMap::<String, BTreeSet<NodeId>>::new();
        for (node, address) in cluster.nodes() {
            groups.entry(key(address).into()).or_default().insert(node);
        }
        groups
    };

    let hosts = group(|address| address.rsplit_once(':').map_or(address, |(host, _)| host));
    if hosts.len() > 1 {
        return hosts;
    }
    let servers = group(|address| address);
    if servers.values().any(|roles| roles.len() > 1) { servers } else { BTreeMap::new() }
}

/// The names of these `nodes`. A server all of whose roles are `down` is named once, as a whole.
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
