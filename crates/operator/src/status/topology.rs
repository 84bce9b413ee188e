//! A model of which members reach each other. `synod status` uses it to compute which failures the
//! cluster would survive. This module does no I/O.
//!
//! The cluster survives a failure if the remaining members meet the liveness conditions of
//! `deploy/docs/guarantees.md`. They must be able to restart, find each other, elect a leader, and
//! serve both a write and a linearizable read.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::discriminant;

use synod_protocol::{Cluster, HealthReport, NodeId, Symptom};

pub(super) type Nodes = BTreeSet<NodeId>;

pub(super) fn acceptors(nodes: &Nodes) -> impl Iterator<Item = NodeId> {
    nodes.iter().copied().filter(|node| matches!(node, NodeId::Acceptor(_)))
}

pub(super) fn proposers(nodes: &Nodes) -> impl Iterator<Item = NodeId> {
    nodes.iter().copied().filter(|node| matches!(node, NodeId::Proposer(_)))
}

pub(super) fn learners(nodes: &Nodes) -> impl Iterator<Item = NodeId> {
    nodes.iter().copied().filter(|node| matches!(node, NodeId::Learner(_)))
}

/// The peers that the sender of `report` doesn't reach in time.
pub(super) fn unreached(report: &HealthReport) -> impl Iterator<Item = NodeId> {
    report.symptoms.iter().filter_map(Symptom::unreached)
}

/// What each member can contribute.
#[derive(Clone, Debug, Default)]
pub(super) struct Abilities {
    /// The members that would do their job now if their links worked.
    pub(super) working: Nodes,
    /// The working members on which the cluster could depend if another member failed. For example,
    /// they must be able to restart.
    pub(super) reliable: Nodes,
    /// The acceptors that take part in elections and reads, but have no space for votes.
    pub(super) full: Nodes,
    /// During an unfinished reconfiguration: how many acceptors may fail without blocking it.
    pub(super) max_lost_acceptors: Option<usize>,
}

/// The members and their links.
#[derive(Clone, Debug)]
pub(super) struct Topology<'a> {
    cluster: &'a Cluster,
    pub(super) members: Abilities,
    /// The broken links between working members, with the lower ID first. A connection needs both
    /// directions, so a report from either end is enough.
    cuts: BTreeSet<(NodeId, NodeId)>,
    /// The pairs `(member, peer)` in which the member's cluster file lacks the peer's current
    /// address.
    unlisted: BTreeSet<(NodeId, NodeId)>,
}

impl<'a> Topology<'a> {
    pub(super) fn new(
        cluster: &'a Cluster,
        members: Abilities,
        reports: &BTreeMap<NodeId, HealthReport>,
    ) -> Self {
        let mut cuts = BTreeSet::new();
        let mut unlisted = BTreeSet::new();
        for (&node, report) in reports.iter().filter(|(node, _)| members.working.contains(node)) {
            let peers = unreached(report).filter(|peer| members.working.contains(peer));
            cuts.extend(peers.map(|peer| (node.min(peer), node.max(peer))));
            unlisted.extend(report.files.iter().flat_map(|files| &files.unlisted).map(|peer| (node, *peer)));
        }
        Topology { cluster, members, cuts, unlisted }
    }

    pub(super) fn cuts(&self) -> impl Iterator<Item = (NodeId, NodeId)> {
        self.cuts.iter().copied()
    }

    pub(super) fn without_cuts(&self) -> Self {
        Topology { cuts: BTreeSet::new(), ..self.clone() }
    }

    fn is_cut(&self, one: NodeId, other: NodeId) -> bool {
        self.cuts.contains(&(one.min(other), one.max(other)))
    }

    /// Whether the two members keep a connection to each other, and that connection works.
    pub(super) fn is_linked(&self, one: NodeId, other: NodeId) -> bool {
        (self.cluster.dials(one, other) || self.cluster.dials(other, one)) && !self.is_cut(one, other)
    }

    /// Whether `node` reaches enough of the `alive` acceptors for an election or a read.
    pub(super) fn reaches_quorum(&self, node: NodeId, alive: &Nodes) -> bool {
        acceptors(alive).filter(|it| self.is_linked(node, *it)).count() >= self.cluster.quorums.phase1()
    }

    /// Whether `leader` could get a value chosen.
    pub(super) fn can_choose(&self, leader: NodeId, alive: &Nodes) -> bool {
        let votes = |it: &NodeId| self.is_linked(leader, *it) && !self.members.full.contains(it);
        acceptors(alive).filter(votes).count() >= self.cluster.quorums.phase2()
    }

    /// Whether the cluster would serve without the members that are `lost`.
    pub(super) fn survives(&self, lost: &Nodes) -> bool {
        let lost_acceptors = acceptors(lost).filter(|it| self.members.reliable.contains(it)).count();
        if self.members.max_lost_acceptors.is_some_and(|most| lost_acceptors > most) {
            return false;
        }

        let survivors = &self.members.reliable - lost;
        let alive =
            &Nodes::from_iter(survivors.iter().copied().filter(|it| self.can_rejoin(*it, &survivors)));

        // A learner can serve reads if it reaches a quorum. It can also have its quorum reads
        // relayed by a linked learner that reaches a quorum.
        let can_read = |learner| {
            learners(alive)
                .any(|it| (it == learner || self.is_linked(learner, it)) && self.reaches_quorum(it, alive))
        };
        let mut leaders =
            proposers(alive).filter(|it| self.reaches_quorum(*it, alive) && self.can_choose(*it, alive));
        leaders
            .any(|leader| learners(alive).any(|learner| self.is_linked(leader, learner) && can_read(learner)))
    }

    /// Whether `node` would find the other members after a restart. An acceptor always would,
    /// because it has the roster on disk. A proposer has no disk, and a learner's checkpoint may
    /// have an outdated roster. So the cluster file of a proposer or learner must list a surviving
    /// acceptor that it can reach.
    fn can_rejoin(&self, node: NodeId, survivors: &Nodes) -> bool {
        matches!(node, NodeId::Acceptor(_))
            || acceptors(survivors).any(|it| self.is_linked(node, it) && !self.unlisted.contains(&(node, it)))
    }

    /// The largest number n such that the cluster survives the loss of any n of these groups. A
    /// group is a set of members that fail together, such as the roles of one host.
    pub(super) fn tolerance(&self, groups: impl IntoIterator<Item = Nodes>) -> usize {
        // Trying every subset would be too slow in a large cluster. So sort interchangeable groups
        // into classes. Only the number of groups lost from each class matters.
        let mut classes: Vec<Vec<Nodes>> = Vec::new();
        for group in
            groups.into_iter().map(|group| &group & &self.members.reliable).filter(|it| !it.is_empty())
        {
            let is_alike = |other: &Nodes| {
                other.len() == group.len()
                    && other.iter().zip(&group).all(|(a, b)| self.are_interchangeable(*a, *b))
            };
            match classes.iter_mut().find(|class| is_alike(&class[0])) {
                Some(class) => class.push(group),
                None => classes.push(vec![group]),
            }
        }

        let count = classes.iter().map(Vec::len).sum();
        (1..=count).take_while(|failures| self.survives_any(*failures, &classes, &Nodes::new())).count()
    }

    /// Whether the cluster survives every choice of `failures` further groups from `classes`, in
    /// addition to the members that are already `lost`.
    fn survives_any(&self, failures: usize, classes: &[Vec<Nodes>], lost: &Nodes) -> bool {
        if failures == 0 {
            return self.survives(lost);
        }
        let Some((class, rest)) = classes.split_first() else { return true };

        (0..=failures.min(class.len())).all(|taken| {
            let lost = class[..taken].iter().flatten().chain(lost).copied().collect();
            self.survives_any(failures - taken, rest, &lost)
        })
    }

    /// Whether losing `one` has the same effect as losing `other`: they have the same role, and the
    /// same relations to all reliable members.
    fn are_interchangeable(&self, one: NodeId, other: NodeId) -> bool {
        let relations = |node, peer| {
            [
                self.is_cut(node, peer),
                self.unlisted.contains(&(node, peer)),
                self.unlisted.contains(&(peer, node)),
            ]
        };
        discriminant(&one) == discriminant(&other)
            && self.members.full.contains(&one) == self.members.full.contains(&other)
            && self.members.reliable.iter().all(|peer| relations(one, *peer) == relations(other, *peer))
    }

    /// The working members, grouped by their side of a partition. The side with the most acceptors
    /// comes first. Without a partition, there is only one side.
    pub(super) fn sides(&self) -> Vec<Nodes> {
        let mut components: Vec<Nodes> = Vec::new();
        for &node in &self.members.working {
            let (linked, others): (Vec<_>, Vec<_>) = components
                .into_iter()
                .partition(|peers| peers.iter().any(|peer| self.is_linked(node, *peer)));
            components = others;
            components.push(linked.into_iter().flatten().chain([node]).collect());
        }

        // A missing connection doesn't always mean a partition: acceptors never connect to each
        // other, and neither do proposers. So merge the components that have no broken link between
        // them.
        let mut sides: Vec<Nodes> = Vec::new();
        for component in components {
            let is_apart = |side: &Nodes| side.iter().any(|a| component.iter().any(|b| self.is_cut(*a, *b)));
            match sides.iter_mut().find(|side| !is_apart(side)) {
                Some(side) => side.extend(component),
                None => sides.push(component),
            }
        }

        sides.sort_by_key(|side| std::cmp::Reverse((acceptors(side).count(), side.len())));
        sides
    }
}
