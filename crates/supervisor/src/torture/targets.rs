//! Helpers for the torture test's faults: they select the processes, disks and network links to
//! hit, and build the faults.

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use synod_protocol::{LearnerId, NodeId, ProposerId};

use super::releases::Releases;
use crate::fault::Fault;
use crate::fault::disk::Disks;
use crate::fault::kill::Kill;
use crate::fault::links::Links;
use crate::fault::pause::Pause;
use crate::fault::wipe::{TransferVictim, WipeLearner};
use crate::local_cluster::LocalCluster;
use crate::local_cluster::{RoleKind, Servers};
use crate::network::{Conditions, Direction, Network, between};
use crate::supervision::Supervisor;

/// The cluster, network and releases on which faults act.
#[derive(Debug)]
pub(super) struct Targets {
    pub(super) supervisor: Supervisor,
    pub(super) network: Network,
    pub(super) local: LocalCluster,
    pub(super) servers: Servers,
    /// Set only in a mixed-version test.
    pub(super) releases: Option<Releases>,
}

impl Targets {
    pub(super) fn releases(&self) -> &Releases {
        self.releases.as_ref().expect("only a torture across two releases draws such faults")
    }

    /// The current leader, or p1 if there is none.
    pub(super) fn leader(&self) -> NodeId {
        let leader = self.supervisor.state().leader().map(|ballot| ballot.proposer);
        leader.unwrap_or(ProposerId(1)).into()
    }

    pub(super) fn daemons(&self) -> Vec<NodeId> {
        self.local.cluster.nodes().map(|(node, _)| node).collect()
    }

    pub(super) fn all(&self, kind: RoleKind) -> Vec<NodeId> {
        self.daemons().into_iter().filter(|node| RoleKind::of(*node) == Some(kind)).collect()
    }

    /// `count` random nodes of a role, or all if there are fewer.
    pub(super) fn sample(&self, kind: RoleKind, count: usize, random: &mut StdRng) -> Vec<NodeId> {
        sorted_sample(&self.all(kind), count, random)
    }

    /// Like `sample`, but leaves out the nodes that run in the same process as `from`. No network
    /// link connects them to `from`, so a partition can't separate them.
    pub(super) fn sample_remote(
        &self,
        from: NodeId,
        kind: RoleKind,
        count: usize,
        random: &mut StdRng,
    ) -> Vec<NodeId> {
        let mut remote = self.all(kind);
        remote.retain(|node| self.servers.are_apart(from, *node));
        sorted_sample(&remote, count, random)
    }

    /// The number of acceptor failures that the cluster tolerates.
    pub(super) fn survivable(&self) -> usize {
        RoleKind::Acceptor.survivable(&self.local.cluster)
    }

    pub(super) fn kill(&self, nodes: Vec<NodeId>) -> Box<dyn Fault> {
        Box::new(Kill::new(&self.supervisor, nodes))
    }

    pub(super) fn pause(&self, nodes: Vec<NodeId>) -> Box<dyn Fault> {
        Box::new(Pause::new(&self.supervisor, nodes))
    }

    pub(super) fn disks(&self, nodes: Vec<NodeId>, faults: impl Into<String>) -> Box<dyn Fault> {
        Box::new(Disks::new(&self.local, nodes, faults))
    }

    pub(super) fn wipe_learner(&self, victim: TransferVictim, random: &mut StdRng) -> Box<dyn Fault> {
        let ids: Vec<LearnerId> = self.local.cluster.learners.keys().copied().collect();
        let learner = *ids.choose(random).expect("a cluster has learners");
        Box::new(WipeLearner::new(learner, victim, &self.supervisor, &self.local))
    }

    /// A fault that applies `conditions`, such as a delay, to the traffic from one node to another
    /// wherever `is_affected(from, to)` is true. Links are simulated per process. So a fault on the
    /// link of one role of a server affects all roles of that server.
    pub(super) fn links(
        &self,
        description: String,
        conditions: Conditions,
        is_affected: impl Fn(NodeId, NodeId) -> bool,
    ) -> Box<dyn Fault> {
        let directions = between(self.network.parties()).filter(|(from, to)| {
            let receivers = self.servers.roles_with(*to);
            self.servers
                .roles_with(*from)
                .iter()
                .any(|from| receivers.iter().any(|to| is_affected(*from, *to)))
        });
        let directions: Vec<(Direction, Conditions)> =
            directions.map(|direction| (direction, conditions)).collect();
        Box::new(Links::new(&self.network, description, directions))
    }

    /// Blocks the traffic from one node to another wherever `is_affected(from, to)` is true.
    pub(super) fn partition_one_way(
        &self,
        description: String,
        is_affected: impl Fn(NodeId, NodeId) -> bool,
    ) -> Box<dyn Fault> {
        self.links(description, Conditions::SILENT, is_affected)
    }

    /// Blocks both directions of a link if `is_affected` is true for either direction.
    pub(super) fn partition(
        &self,
        description: String,
        is_affected: impl Fn(NodeId, NodeId) -> bool,
    ) -> Box<dyn Fault> {
        self.partition_one_way(description, |from, to| is_affected(from, to) || is_affected(to, from))
    }

    /// Picks a random half of all processes, and returns their nodes. The workload's clients are
    /// divided into groups that share their network links, as if on one host. Each group counts as
    /// one process.
    pub(super) fn random_half(&self, random: &mut StdRng) -> Vec<NodeId> {
        let mut processes = self.network.parties().to_vec();
        processes.retain(|node| self.servers.process_of(*node) == *node);
        let half = sorted_sample(&processes, processes.len() / 2, random);
        half.into_iter().flat_map(|process| self.servers.roles_with(process)).collect()
    }

    /// The position of a node among the nodes of its role, from 0 to 100. For example, a1, a2 and
    /// a3 are at 0, 50 and 100. All roles of a server have the position of its first role.
    pub(super) fn position_percent(&self, node: NodeId) -> usize {
        let node = self.servers.process_of(node);
        let alike = |other: &&NodeId| RoleKind::of(**other) == RoleKind::of(node);
        let same_role: Vec<_> = self.network.parties().iter().filter(alike).collect();
        let index = same_role.iter().position(|other| **other == node).unwrap_or(0);
        100 * index / (same_role.len() - 1).max(1)
    }
}

fn sorted_sample(nodes: &[NodeId], count: usize, random: &mut StdRng) -> Vec<NodeId> {
    let mut sample: Vec<_> = nodes.sample(random, count).copied().collect();
    sample.sort();
    sample
}
