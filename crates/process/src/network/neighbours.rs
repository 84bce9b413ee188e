//! Tracks which clusters this process has seen at which addresses. Several clusters may answer
//! there, for example after hosts were reused. At startup, these observations determine which
//! cluster a proposer or learner intends to join, and keep it out of the others. It *adopts*
//! (joins) that cluster once a quorum of the acceptors has answered (`adoption.rs`).
//!
//! This module only holds the observations. `synod_protocol::policy` makes the choice.

use synod_protocol::policy::{Caller, Daemon, Tie, Verdict, judge};
use synod_protocol::{Cluster, ClusterId, ClusterName, NodeId, Profile, Sightings};

#[derive(Debug)]
pub(super) struct Neighbours {
    node: NodeId,
    name: ClusterName,
    tie: Tie,
    sightings: Sightings,
}

impl Neighbours {
    pub(super) fn new(node: NodeId, file: &Cluster) -> Neighbours {
        Neighbours {
            node,
            name: ClusterName::new(&file.name, None),
            tie: Tie::OnlyFile,
            sightings: Sightings::default(),
        }
    }

    pub(super) fn tie_to_data(&mut self, cluster: ClusterId) {
        self.tie = Tie::OwnData(cluster);
    }

    pub(super) fn tie_to_server(&mut self, name: ClusterName, cluster: Option<ClusterId>) {
        self.name = name;
        self.tie = cluster.map_or(self.tie, Tie::Server);
    }

    pub(super) fn name(&self) -> &ClusterName {
        &self.name
    }

    /// The cluster that this process's data, or its server's data, belongs to.
    pub(super) fn stored(&self) -> Option<ClusterId> {
        match self.tie {
            Tie::OnlyFile => None,
            Tie::OwnData(id) | Tie::Server(id) => Some(id),
        }
    }

    /// If this role runs in a server that has data, the cluster that this data belongs to.
    pub(super) fn of_server(&self) -> Option<ClusterId> {
        if let Tie::Server(id) = self.tie { Some(id) } else { None }
    }

    pub(super) fn record(&mut self, node: NodeId, address: &str, answer: Option<Profile>) {
        self.sightings.record(node, address, answer);
    }

    pub(super) fn describe(&mut self, cluster: Profile) {
        self.sightings.describe(cluster);
    }

    /// If the process at `address` belongs to a cluster other than `own`, returns a message that
    /// explains why `node` counts as down.
    pub(super) fn foreign_cluster_at(&self, own: ClusterId, node: NodeId, address: &str) -> Option<String> {
        let other = self.sightings.at(node, address).filter(|other| other.id != own)?;
        let own = Profile { name: Some(self.name.clone()), ..Profile::new(own) };
        Some(format!("{}; check {node}'s address and data directory", other.instead_of(&own)))
    }

    /// The cluster that answers for `node` at `address`, provided that the cluster's name is known.
    /// A known name shows that the cluster has sent an *introduction*, a description of itself that
    /// accompanies even a refusal. Older releases send none, so their refusals don't show which
    /// cluster has answered.
    pub(super) fn introduced_at(&self, node: NodeId, address: &str) -> Option<ClusterId> {
        self.sightings.at(node, address).filter(|cluster| cluster.name.is_some()).map(|cluster| cluster.id)
    }

    /// Whether the name of the cluster `id` differs from the name in the cluster file.
    pub(super) fn is_renamed(&self, id: ClusterId) -> bool {
        self.sightings.profile(id).is_some_and(|cluster| !cluster.may_be_called(Some(&self.name)))
    }

    fn as_caller<'a>(&'a self, file: &'a Cluster) -> Daemon<'a> {
        Daemon { node: self.node, name: &self.name, file, tie: self.tie }
    }

    /// The cluster that this process should join, judging by the answers so far.
    pub(super) fn choice(&self, file: &Cluster) -> Option<ClusterId> {
        let verdict = judge(Caller::Daemon(self.as_caller(file)), &self.sightings);
        if let Verdict::Move(cluster, _) = verdict { Some(cluster) } else { None }
    }

    /// If the policy refuses all clusters that have answered, explains why.
    pub(super) fn refusal(&self, file: &Cluster) -> Option<String> {
        let verdict = judge(Caller::Daemon(self.as_caller(file)), &self.sightings);
        if let Verdict::Refuse(reason) = verdict { Some(reason.to_string()) } else { None }
    }

    /// Whether this process may adopt the cluster, once a quorum of its acceptors has answered.
    pub(super) fn may_adopt(&self, file: &Cluster, id: ClusterId) -> bool {
        matches!(judge(Caller::Adopter(self.as_caller(file), id), &self.sightings), Verdict::Move(..))
    }
}
