//! Records which cluster has answered at which address. The `policy` module uses these observations
//! to choose the cluster that a process should use.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use super::Profile;
use crate::ids::{ClusterId, NodeId};

/// Above this many known clusters, the clusters that no longer answer at any address are forgotten.
/// This keeps memory bounded.
const MAX_PROFILES: usize = 16;

/// The latest answer from each address, and what is known about the clusters that have answered.
#[derive(Clone, Debug, Default)]
pub struct Sightings {
    /// For each node and address that was asked, the cluster that answered. `None` if the request
    /// failed, or if the process belongs to no cluster.
    answers: BTreeMap<(NodeId, String), Option<ClusterId>>,
    profiles: BTreeMap<ClusterId, Profile>,
    /// The clusters in which a proposer or learner has reported that it reaches a quorum.
    claimed_quorums: BTreeSet<ClusterId>,
    /// The socket addresses to which each address resolves. Two addresses that share a socket
    /// address count as the same address.
    sockets: BTreeMap<String, BTreeSet<SocketAddr>>,
}

impl Sightings {
    /// Records which cluster has answered for `node` at `address`. `answer` is `None` if the
    /// request failed, or if the process belongs to no cluster. Don't call this while the request
    /// is still unanswered.
    pub fn record(&mut self, node: NodeId, address: &str, answer: Option<Profile>) {
        self.answers.insert((node, address.into()), answer.as_ref().map(|profile| profile.id));
        if let Some(profile) = answer {
            self.describe(profile);
        }
    }

    /// Records that a proposer or learner of this cluster reaches a quorum. Clients need this
    /// report because a firewall may prevent them from asking the acceptors.
    pub fn record_quorum(&mut self, cluster: ClusterId) {
        self.claimed_quorums.insert(cluster);
    }

    /// Records socket addresses to which `address` resolves.
    pub fn record_sockets(&mut self, address: &str, sockets: impl IntoIterator<Item = SocketAddr>) {
        self.sockets.entry(address.into()).or_default().extend(sockets);
    }

    /// Merges `profile` into what is known about its cluster.
    pub fn describe(&mut self, profile: Profile) {
        if self.profiles.len() > MAX_PROFILES {
            self.profiles.retain(|id, _| self.answers.values().any(|answer| *answer == Some(*id)));
        }
        self.profiles.entry(profile.id).and_modify(|known| _ = known.merge(&profile)).or_insert(profile);
    }

    /// The profile of this cluster, if it has been seen.
    pub fn profile(&self, id: ClusterId) -> Option<&Profile> {
        self.profiles.get(&id)
    }

    /// All clusters that were seen.
    pub fn clusters(&self) -> impl Iterator<Item = &Profile> {
        self.profiles.values()
    }

    /// Whether more than one cluster was seen.
    pub fn are_mixed(&self) -> bool {
        self.profiles.len() > 1
    }

    /// The cluster that answers for `node` at `address`.
    pub fn at(&self, node: NodeId, address: &str) -> Option<&Profile> {
        self.profile((*self.answers.get(&(node, address.into()))?)?)
    }

    /// Whether a Phase-1 quorum of the cluster's acceptors has answered. If a newer roster has
    /// taken effect, at least one of these acceptors knows of it, because a Phase-2 quorum had to
    /// vote for the change.
    pub fn has_reached_quorum(&self, cluster: &Profile) -> bool {
        let quorums = &cluster.rosters.now.quorums;
        let answers = |acceptor: &NodeId| self.nodes_of(cluster.id).any(|node| node == *acceptor);
        quorums.acceptors().map(NodeId::from).filter(answers).count() >= quorums.phase1()
    }

    /// Whether the cluster has a quorum, according to its acceptors' answers or to the report of a
    /// proposer or learner.
    pub fn has_quorum(&self, cluster: &Profile) -> bool {
        self.claimed_quorums.contains(&cluster.id) || self.has_reached_quorum(cluster)
    }

    pub(super) fn can_serve(&self, cluster: &Profile) -> bool {
        self.has_quorum(cluster)
            && self.nodes_of(cluster.id).any(|node| matches!(node, NodeId::Proposer(_)))
            && self.nodes_of(cluster.id).any(|node| matches!(node, NodeId::Learner(_)))
    }

    /// The nodes that have answered as processes of this cluster.
    pub(super) fn nodes_of(&self, id: ClusterId) -> impl Iterator<Item = NodeId> {
        self.answers.iter().filter(move |(_, answer)| **answer == Some(id)).map(|((node, _), _)| *node)
    }

    /// Whether a request to `node` at `address` has ended, successfully or not.
    pub(super) fn has_tried(&self, node: NodeId, address: &str) -> bool {
        self.answers.contains_key(&(node, address.into()))
    }

    /// New sightings that contain only the socket addresses to which `addresses` resolve.
    pub(super) fn sockets_of(&self, addresses: &BTreeSet<&str>) -> Sightings {
        let mut sockets = self.sockets.clone();
        sockets.retain(|address, _| addresses.contains(address.as_str()));
        Sightings { sockets, ..Sightings::default() }
    }

    fn is_same_address(&self, one: &str, other: &str) -> bool {
        let sockets = self.sockets.get(one).zip(self.sockets.get(other));
        one == other || sockets.is_some_and(|(one, other)| !one.is_disjoint(other))
    }

    fn answers_at(&self, address: &str) -> impl Iterator<Item = Option<ClusterId>> {
        self.answers
            .iter()
            .filter(move |((_, at), _)| self.is_same_address(at, address))
            .map(|(_, answer)| *answer)
    }

    /// Whether `address` has no result yet: neither an answer, nor a failed request.
    pub(super) fn is_silent(&self, address: &str) -> bool {
        self.answers_at(address).next().is_none()
    }

    /// Whether this cluster answers at `address`.
    pub(super) fn is_at(&self, cluster: &Profile, address: &str) -> bool {
        self.answers_at(address).any(|answer| answer == Some(cluster.id))
    }

    /// The number of these addresses at which the cluster answers.
    pub(super) fn count_at(&self, cluster: &Profile, addresses: &BTreeSet<&str>) -> usize {
        addresses.iter().filter(|address| self.is_at(cluster, address)).count()
    }

    /// Whether a different cluster answers at `address`.
    pub(super) fn is_taken_from(&self, cluster: &Profile, address: &str) -> bool {
        self.answers_at(address).flatten().any(|other| other != cluster.id)
    }

    /// Whether the cluster's roster lists `address`, or another address of the same socket.
    pub(super) fn lists(&self, cluster: &Profile, address: &str) -> bool {
        cluster.rosters.now.nodes().any(|(_, listed)| self.is_same_address(listed, address))
    }

    /// Whether the cluster *has* `address`: either it answers there, or its roster lists the
    /// address and no other cluster answers there.
    pub(super) fn has(&self, cluster: &Profile, address: &str) -> bool {
        self.is_at(cluster, address) || self.lists(cluster, address) && !self.is_taken_from(cluster, address)
    }

    /// The number of these addresses that the cluster has, in the sense of `has`.
    pub(super) fn share_of(&self, cluster: &Profile, addresses: &BTreeSet<&str>) -> usize {
        addresses.iter().filter(|address| self.has(cluster, address)).count()
    }

    /// Whether the cluster has more than half of these addresses, in the sense of `has`.
    pub(super) fn has_most_of(&self, cluster: &Profile, addresses: &BTreeSet<&str>) -> bool {
        self.share_of(cluster, addresses) * 2 > addresses.len()
    }
}
