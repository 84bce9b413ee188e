//! A model of which members reach each other. `synod status` uses it to compute which failures the
//! cluster would survive. This module does no I/O.
//!
//! The cluster survives a failure if the remaining members meet the liveness conditions of
//! `deploy/docs/guarantees.md`. They must be able to restart, find each other, elect a leader, and
//! serve both a write and a linearizable read.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::discriminant;

use synod_link::FailedTrial;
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

/// The trial handshakes that have failed, each with the member that has made it.
pub(super) fn failed_trials(reports: &BTreeMap<NodeId, HealthReport>) -> Vec<(NodeId, FailedTrial)> {
    let is_slow =
        |node| reports.get(&node).is_some_and(|it| it.symptoms.iter().any(|it| it.peer().is_none()));
    let mut failed = Vec::new();
    for (&node, report) in reports {
        for trial in report.warnings.iter().filter_map(|warning| FailedTrial::from_warning(warning)) {
            // A slow disk or process at either end explains a timeout.
            if trial.error.is_some() || !(is_slow(node) || is_slow(trial.peer)) {
                failed.push((node, trial));
            }
        }
    }
    failed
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
    /// The links that work, but whose connection couldn't be made again. The lower ID is first.
    fragile: BTreeSet<(NodeId, NodeId)>,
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

        let links =
            failed_trials(reports).into_iter().map(|(node, it)| (node.min(it.peer), node.max(it.peer)));
        let fragile = links
            .filter(|link| {
                members.working.contains(&link.0) && members.working.contains(&link.1) && !cuts.contains(link)
            })
            .collect();
        Topology { cluster, members, cuts, fragile, unlisted }
    }

    pub(super) fn cuts(&self) -> impl Iterator<Item = (NodeId, NodeId)> {
        self.cuts.iter().copied()
    }

    pub(super) fn has_faulty_links(&self) -> bool {
        !self.cuts.is_empty() || !self.fragile.is_empty()
    }

    pub(super) fn has_unlisted_peers(&self) -> bool {
        !self.unlisted.is_empty()
    }

    pub(super) fn without_cuts(&self) -> Self {
        Topology { cuts: BTreeSet::new(), fragile: BTreeSet::new(), ..self.clone() }
    }

    pub(super) fn is_fragile(&self, one: NodeId, other: NodeId) -> bool {
        self.fragile.contains(&(one.min(other), one.max(other)))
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

    /// Whether `proposer` could be elected, but only a full disk would keep its values from being
    /// chosen.
    pub(super) fn needs_full_acceptor(&self, proposer: NodeId, alive: &Nodes) -> bool {
        let linked = acceptors(alive).filter(|it| self.is_linked(proposer, *it)).count();
        self.reaches_quorum(proposer, alive)
            && linked >= self.cluster.quorums.phase2()
            && !self.can_choose(proposer, alive)
    }

    /// Whether a quorum of reliable acceptors would be left without the members that are `lost`.
    pub(super) fn keeps_quorum(&self, lost: &Nodes) -> bool {
        let Abilities { reliable, full, max_lost_acceptors, .. } = &self.members;
        let lost_acceptors = acceptors(lost).filter(|it| reliable.contains(it)).count();
        let left = || acceptors(reliable).filter(|it| !lost.contains(it));
        max_lost_acceptors.is_none_or(|most| lost_acceptors <= most)
            && left().count() >= self.cluster.quorums.phase1()
            && left().filter(|it| !full.contains(it)).count() >= self.cluster.quorums.phase2()
    }

    /// Whether the cluster would serve without the members that are `lost`.
    pub(super) fn survives(&self, lost: &Nodes) -> bool {
        if !self.keeps_quorum(lost) {
            return false;
        }
        // The survivors may restart, and then have only the links that they can connect again.
        if !self.fragile.is_empty() {
            return Topology { cuts: &self.cuts | &self.fragile, ..self.without_cuts() }.survives(lost);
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
        // A leader that needs a full acceptor for its quorum doesn't hand over, and any proposer
        // may win the election.
        if proposers(alive).any(|it| self.needs_full_acceptor(it, alive)) {
            return false;
        }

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
        self.margin(groups, &|lost| self.survives(lost))
    }

    /// The largest number n such that `holds` is true after the loss of any n of these groups.
    pub(super) fn margin(
        &self,
        groups: impl IntoIterator<Item = Nodes>,
        holds: &dyn Fn(&Nodes) -> bool,
    ) -> usize {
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
        (1..=count)
            .take_while(|failures| Self::holds_for_any(holds, *failures, &classes, &Nodes::new()))
            .count()
    }

    /// Whether `holds` is true for every choice of `failures` further groups from `classes`, in
    /// addition to the members that are already `lost`.
    fn holds_for_any(
        holds: &dyn Fn(&Nodes) -> bool,
        failures: usize,
        classes: &[Vec<Nodes>],
        lost: &Nodes,
    ) -> bool {
        if failures == 0 {
            return holds(lost);
        }
        let Some((class, rest)) = classes.split_first() else { return true };

        (0..=failures.min(class.len())).all(|taken| {
            let lost = class[..taken].iter().flatten().chain(lost).copied().collect();
            Self::holds_for_any(holds, failures - taken, rest, &lost)
        })
    }

    /// Whether losing `one` has the same effect as losing `other`: they have the same role, and the
    /// same relations to all reliable members.
    fn are_interchangeable(&self, one: NodeId, other: NodeId) -> bool {
        let relations = |node, peer| {
            [
                self.is_cut(node, peer),
                self.is_fragile(node, peer),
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
