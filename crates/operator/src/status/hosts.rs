//! Roles with one address are one server, and people hear of them as one.

use synod_protocol::{Cluster, NodeId};

/// `server ADDRESS`, if `node` shares that address with other roles, and all of them are `alike`.
pub(crate) fn server_of(cluster: &Cluster, node: NodeId, alike: impl Fn(NodeId) -> bool) -> Option<String> {
    let address = cluster.address(node)?;
    let roles = || cluster.nodes().filter(|(_, other)| *other == address).map(|(role, _)| role);
    (roles().count() > 1 && roles().all(alike)).then(|| format!("server {address}"))
}
