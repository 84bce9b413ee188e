//! The cluster's topology: the nodes' addresses, which node dials which, and which nodes may be on
//! other hosts, so that connections to them need encryption.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use super::{Cluster, ClusterError, Node};
use crate::ids::{AcceptorId, DiskId, LearnerId, NodeId};
use crate::membership::roster::RosterVersion;
use crate::membership::roster::{Roster, Rosters};
use crate::transport::handshake::{Hello, NodeIdentity};

impl Roster {
    /// The first roster, from a cluster file.
    pub fn first(cluster: &Cluster, disks: BTreeMap<AcceptorId, DiskId>) -> Roster {
        let addresses = cluster.nodes().map(|(node, address)| (node, address.into())).collect();
        Roster { number: 1, quorums: cluster.quorums.clone(), disks, addresses }
    }
}

impl Hello {
    /// The hello of a client, or of a process that doesn't know its cluster id yet.
    pub fn new(from: impl Into<NodeId>, to: impl Into<NodeId>, cluster: &Cluster) -> Hello {
        Hello {
            from: from.into(),
            to: to.into(),
            limits: cluster.limits_hash(),
            standing: NodeIdentity::default(),
            known: RosterVersion::default(),
            call: 0,
            namesake: None,
        }
    }
}

impl Cluster {
    /// The address of a node in the file. Clients have none.
    pub fn address(&self, node: NodeId) -> Option<&str> {
        match node {
            NodeId::Acceptor(id) => self.acceptors.get(&id),
            NodeId::Proposer(id) => self.proposers.get(&id),
            NodeId::Learner(id) => self.learners.get(&id).or_else(|| self.observers.get(&id)),
            NodeId::Client(_) => None,
        }
        .map(String::as_str)
    }

    /// This cluster with the members of `rosters` in place of the file's. The members of `other`
    /// are included too: they are about to join, or have just left.
    #[must_use]
    pub fn with_rosters(&self, rosters: &Rosters, other: Option<&Roster>) -> Cluster {
        let now = &*rosters.now;
        if !now.is_known() {
            return self.clone();
        }
        let mut addresses = other
            .filter(|other| other.number < now.number)
            .map_or_else(BTreeMap::new, |previous| previous.addresses.clone());
        let later = other.filter(|other| other.number > now.number);
        for roster in rosters.all().map(|roster| &**roster).chain(later) {
            addresses.extend(roster.addresses.clone());
        }
        let mut cluster = self.clone();
        cluster.members = now.number;
        cluster.quorums = now.quorums.clone();
        (cluster.acceptors, cluster.proposers, cluster.learners) = Default::default();
        for (node, address) in addresses {
            match node {
                NodeId::Acceptor(id) => drop(cluster.acceptors.insert(id, address)),
                NodeId::Proposer(id) => drop(cluster.proposers.insert(id, address)),
                NodeId::Learner(id) => drop(cluster.learners.insert(id, address)),
                NodeId::Client(_) => {}
            }
        }
        cluster.observers.retain(|id, _| !cluster.learners.contains_key(id));
        cluster
    }

    /// The addresses of [`Cluster::nodes`], each once.
    #[doc(hidden)]
    pub fn addresses(&self) -> BTreeSet<&str> {
        self.nodes().map(|(_, address)| address).collect()
    }

    /// Whether `id` is an observer: every learner that isn't a member is one.
    pub fn is_observer(&self, id: LearnerId) -> bool {
        !self.learners.contains_key(&id)
    }

    /// Whether `from` keeps a connection to `to`. A proposer dials the acceptors. A learner dials
    /// the acceptors, the proposers, and the learners with lower ids; an observer dials every
    /// learner that isn't one. An acceptor dials nobody. A client dials only nodes that it needs at
    /// the moment.
    pub fn dials(&self, from: NodeId, to: NodeId) -> bool {
        match (from, to) {
            (NodeId::Proposer(_) | NodeId::Learner(_), NodeId::Acceptor(_)) => true,
            (NodeId::Learner(_), NodeId::Proposer(_)) => true,
            (NodeId::Learner(own), NodeId::Learner(peer)) => {
                !self.is_observer(peer) && (self.is_observer(own) || peer < own)
            }
            (
                NodeId::Acceptor(_) | NodeId::Proposer(_) | NodeId::Learner(_) | NodeId::Client(_),
                NodeId::Acceptor(_) | NodeId::Proposer(_) | NodeId::Learner(_) | NodeId::Client(_),
            ) => false,
        }
    }

    /// The observers of the file, with their addresses.
    pub fn observers(&self) -> impl Iterator<Item = (NodeId, &str)> {
        self.observers.iter().map(|(id, address)| (NodeId::from(*id), address.as_str()))
    }

    /// Every acceptor, proposer and learner of the file, with its address. Not the observers.
    pub fn nodes(&self) -> impl Iterator<Item = (NodeId, &str)> {
        let acceptors = self.acceptors.iter().map(|(id, address)| (NodeId::from(*id), address.as_str()));
        let proposers = self.proposers.iter().map(|(id, address)| (NodeId::from(*id), address.as_str()));
        let learners = self.learners.iter().map(|(id, address)| (NodeId::from(*id), address.as_str()));
        acceptors.chain(proposers).chain(learners)
    }

    /// A node whose address another one has too, so that only a server can run them.
    #[doc(hidden)]
    pub fn shared_address(&self) -> Option<(NodeId, &str)> {
        let mut seen = BTreeSet::new();
        self.nodes().chain(self.observers()).find(|(_, address)| !seen.insert(*address))
    }

    /// A node of the file that may be on another host, if there is one.
    pub fn remote_node(&self) -> Option<(NodeId, &str)> {
        self.nodes().chain(self.observers()).find(|(_, address)| !is_loopback(address))
    }
}

const NO_ADDRESS: &str = "isn't host:port with a port from 1 to 65535";

/// The port of `host:port`. The error says why the address is invalid, as a phrase that can follow
/// the address in a message.
pub fn port_of(address: &str) -> Result<u16, &'static str> {
    if let Ok(address) = address.parse::<SocketAddr>() {
        return Ok(address.port());
    }
    if address.contains(',') {
        return Err("is a list: write one host:port");
    }
    if address.contains('/') {
        return Err("is a URL: write host:port, without http:// or a path");
    }
    let (host, port) = address.rsplit_once(':').ok_or(NO_ADDRESS)?;
    let is_allowed = |letter: char| letter.is_alphanumeric() || "-_".contains(letter);
    let mut labels = host.strip_suffix('.').unwrap_or(host).split('.');
    let is_name = labels.all(|label| !label.is_empty() && label.chars().all(is_allowed));
    // An IPv6 address may name its interface.
    let is_ip = host.split('%').next().is_some_and(|ip| ip.parse::<IpAddr>().is_ok());
    port.parse().ok().filter(|_| is_name || is_ip).ok_or(NO_ADDRESS)
}

/// Refuses an address that isn't `host:port` or is already in `addresses`. Otherwise adds it.
pub(super) fn check_address(
    whose: impl ToString,
    address: &str,
    addresses: &mut BTreeSet<String>,
) -> Result<(), ClusterError> {
    let refuse = |what| ClusterError::Address { whose: whose.to_string(), address: address.into(), what };
    if port_of(address).map_err(refuse)? == 0 {
        return Err(refuse(NO_ADDRESS));
    }
    let is_new = addresses.insert(address.into());
    if is_new {
        Ok(())
    } else {
        Err(refuse(
            "is used twice; only the acceptor, proposer and learner of one synod-server may share an \
             address",
        ))
    }
}

/// Reads a table of nodes.
pub(super) fn nodes<Id: Copy + Ord + Into<NodeId>>(
    table: &'static str,
    nodes: Vec<Node>,
    id: impl Fn(u16) -> Id,
    addresses: &mut BTreeSet<String>,
) -> Result<BTreeMap<Id, String>, ClusterError> {
    let mut found = BTreeMap::new();
    for node in nodes {
        let key = id(node.id);
        if node.id == 0 {
            return Err(ClusterError::Id { table, id: node.id, what: "" });
        }
        check_address(Into::<NodeId>::into(key), &node.address, addresses)?;
        if found.insert(key, node.address).is_some() {
            return Err(ClusterError::Id { table, id: node.id, what: "twice" });
        }
    }
    if found.is_empty() { Err(ClusterError::Missing(table)) } else { Ok(found) }
}

/// Whether `address` (`host:port`) can only be on this host: a loopback address or `localhost`.
/// Other names aren't looked up.
pub fn is_loopback(address: &str) -> bool {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    let host = host.trim_start_matches('[').trim_end_matches(']');
    host == "localhost" || host.parse::<IpAddr>().is_ok_and(|ip| ip.to_canonical().is_loopback())
}

/// Whether a connection to `address` that has failed with `error` proves that nothing runs there.
/// On the way to another host, a firewall may have refused the connection instead.
#[doc(hidden)]
pub fn is_vacant(address: &str, error: std::io::ErrorKind) -> bool {
    is_loopback(address) && error == std::io::ErrorKind::ConnectionRefused
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_addresses_are_refused_with_a_reason() {
        for address in ["h:7", "a_b-1.example.:7", "10.0.0.1:7", "[::1]:7", "::1:7", "fe80::1%eth0:7"] {
            assert_eq!(port_of(address), Ok(7), "{address}");
        }
        for address in ["h", ":7", " h:7", "h:7 ", "a..b:7", "a1@h:7", "h:7:7", "[::1:7", "::1", "h:70000"] {
            assert_eq!(port_of(address), Err(NO_ADDRESS), "{address}");
        }
        for (address, word) in [("http://h:7", "URL"), ("h:7/", "URL"), ("h:7,a2@h:8", "list")] {
            assert!(port_of(address).unwrap_err().contains(word), "{address}");
        }
    }

    #[test]
    fn loopback_and_remote_addresses_are_distinguished() {
        for address in ["127.0.0.1:1", "127.8.0.1:1", "localhost:1", "[::1]:1", "[::ffff:127.0.0.1]:1"] {
            assert!(is_loopback(address), "{address}");
        }
        for address in ["s1.example:7101", "10.0.0.1:1", "0.0.0.0:1", "[::]:1", "localhost.example:1"] {
            assert!(!is_loopback(address), "{address}");
        }
        let file = |learner: &str| {
            format!(
                "name = \"x\"\n[[acceptors]]\nid = 1\naddress = \"localhost:1\"\n[[proposers]]\nid = 1\n\
                 address = \"localhost:2\"\n[[learners]]\nid = 1\naddress = \"{learner}\""
            )
        };
        let cluster = |learner| Cluster::parse(&file(learner), &[]).unwrap();
        assert_eq!(cluster("[::1]:3").remote_node(), None);
        let other = "s1.example:7301";
        assert_eq!(cluster(other).remote_node(), Some((LearnerId(1).into(), other)));
    }
}
