//! I26: who must lead, and who must be served, given who reaches whom. This is the promise of
//! progress in the guarantees, worked out from links, disks and applied slots. It asks no role
//! whether it is fit.

use std::collections::{BTreeMap, BTreeSet};

use synod_protocol::{AcceptorId, LearnerId, NodeId, ProposerId, Slot};

use super::Ledger;

/// What two processes have between them, by the worse direction. A choke counts only where
/// values may have to pass it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Link {
    Cut,
    Choked,
    Open,
}

/// The processes that run, and their links, at one moment.
pub(crate) struct Topology<'a> {
    pub(crate) ledger: &'a Ledger,
    pub(crate) link: &'a dyn Fn(NodeId, NodeId) -> Link,
    /// The members whose disks count.
    pub(crate) acceptors: Vec<AcceptorId>,
    pub(crate) proposers: Vec<ProposerId>,
    /// The member learners, with their applied slots.
    pub(crate) learners: BTreeMap<LearnerId, Slot>,
    /// The proposer that leads the highest ballot.
    pub(crate) leader: Option<ProposerId>,
}

impl Topology<'_> {
    fn has(&self, least: Link, one: impl Into<NodeId>, other: impl Into<NodeId>) -> bool {
        (self.link)(one.into(), other.into()) >= least
    }

    fn acceptors_of(&self, least: Link, node: impl Into<NodeId> + Copy) -> usize {
        self.acceptors.iter().filter(|acceptor| self.has(least, node, **acceptor)).count()
    }

    /// Whether `proposer` can be elected, and get values chosen.
    fn has_quorum(&self, proposer: ProposerId) -> bool {
        let quorums = &self.ledger.newest().now.quorums;
        self.acceptors_of(Link::Open, proposer) >= quorums.phase1().max(quorums.phase2())
    }

    /// The learners that can get every slot that they lack, over links that are at least `least`.
    fn current(&self, least: Link) -> BTreeSet<LearnerId> {
        let prefix = self.ledger.prefix();
        let has_slots = |acceptor: AcceptorId, applied: Slot| {
            let is_caught_up = self.leader.is_some_and(|leader| self.has(least, leader, acceptor));
            let head = self.ledger.durable(acceptor).map(|durable| durable.head());
            head.is_some_and(|head| head.floor <= applied.next() && (is_caught_up || head.held >= prefix))
        };
        let mut current = BTreeSet::new();
        // A learner may get its slots from a peer, which gets them from another.
        for _ in &self.learners {
            for (&learner, &applied) in &self.learners {
                if applied >= prefix
                    || self
                        .acceptors
                        .iter()
                        .any(|it| self.has(least, learner, *it) && has_slots(*it, applied))
                    || current.iter().any(|peer: &LearnerId| self.has(least, learner, *peer))
                {
                    current.insert(learner);
                }
            }
        }
        current
    }

    /// The bytes that the leader must still send to a lagging acceptor, over an open link.
    pub(crate) fn missed_bytes(&self) -> u64 {
        let is_reached =
            |id: &&AcceptorId| self.leader.is_some_and(|leader| self.has(Link::Open, leader, **id));
        let heads = self.acceptors.iter().filter(is_reached).filter_map(|id| self.ledger.durable(*id));
        heads.map(|durable| durable.head().held).min().map_or(0, |held| self.ledger.log_bytes(held))
    }

    /// Whether a learner can't catch up.
    pub(crate) fn has_left_behind(&self) -> bool {
        self.current(Link::Choked).len() < self.learners.len()
    }

    /// Whether a quorum of acceptors has dropped the next slot of some learner.
    pub(crate) fn has_overtaken_a_learner(&self) -> bool {
        let durable = || self.acceptors.iter().filter_map(|acceptor| self.ledger.durable(*acceptor));
        let dropped = |applied: Slot| durable().filter(|it| it.head().floor > applied.next()).count();
        self.learners.values().any(|applied| dropped(*applied) >= self.ledger.newest().now.quorums.phase2())
    }

    /// The proposers that are fit to lead, each with a current learner that it reaches.
    pub(crate) fn fit(&self) -> Vec<(ProposerId, LearnerId)> {
        let current = self.current(Link::Open);
        let electable = self.proposers.iter().copied().filter(|proposer| self.has_quorum(*proposer));
        let pairs = electable.flat_map(|proposer| current.iter().map(move |learner| (proposer, *learner)));
        pairs.filter(|(proposer, learner)| self.has(Link::Open, *proposer, *learner)).collect()
    }

    /// Whether the leader gets writes chosen over links that are at least `least`.
    fn chooses(&self, least: Link) -> bool {
        let quorum = self.ledger.newest().now.quorums.phase2();
        self.leader.is_some_and(|leader| self.acceptors_of(least, leader) >= quorum)
    }

    /// Whether the leader needs a choked link for that, and another proposer doesn't.
    pub(crate) fn would_another_choose_sooner(&self) -> bool {
        let quorum = self.ledger.newest().now.quorums.phase2();
        !self.chooses(Link::Open)
            && self.proposers.iter().any(|it| self.acceptors_of(Link::Open, *it) >= quorum)
    }

    /// Whether the leader gets writes chosen over such links, and a learner can answer them.
    pub(crate) fn serves(&self, least: Link) -> bool {
        let is_heard = |learner| self.leader.is_some_and(|leader| self.has(Link::Choked, leader, learner));
        self.chooses(least) && self.current(Link::Choked).into_iter().any(is_heard)
    }

    /// Whether the lead is where it should be: with a proposer that serves over links that are at
    /// least `least` if any is fit, and else with one that reaches a quorum if any does.
    pub(crate) fn is_led_well(&self, least: Link) -> bool {
        if self.fit().is_empty() {
            self.chooses(Link::Choked) || !self.proposers.iter().any(|proposer| self.has_quorum(*proposer))
        } else {
            self.serves(least)
        }
    }

    /// Whether writes of `client` must succeed.
    pub(crate) fn owes_writes(&self, client: NodeId) -> bool {
        let is_free = |proposer| self.leader == Some(proposer) || !self.serves(Link::Choked);
        self.fit().into_iter().any(|(proposer, learner)| {
            self.has(Link::Open, client, proposer)
                && self.has(Link::Open, client, learner)
                && is_free(proposer)
        })
    }

    /// Whether its linearizable reads must.
    pub(crate) fn owes_reads(&self, client: NodeId) -> bool {
        let quorum = self.ledger.newest().now.quorums.phase1();
        let has_quorum = |learner: LearnerId| self.acceptors_of(Link::Open, learner) >= quorum;
        let can_read = |learner: LearnerId| {
            let is_relayed =
                self.learners.keys().any(|peer| self.has(Link::Open, learner, *peer) && has_quorum(*peer));
            self.has(Link::Open, client, learner) && (has_quorum(learner) || is_relayed)
        };
        self.serves(Link::Choked) && self.current(Link::Open).into_iter().any(can_read)
    }
}
