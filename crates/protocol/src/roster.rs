//! Who the members of a cluster are: which disks vote, in which quorums, and where everybody is.
//!
//! Rosters are numbered. A change of members makes the next one, the *heir*: the acceptors of the
//! roster in force vote for it, under the rules of a vote. What a process knows of this is its
//! [`Rosters`], and whoever counts a quorum counts it there. Upholds M1 (a member is a disk), M4
//! and M5 (with an heir, a quorum is one of both), and the counting part of S6: each acceptor
//! counts once. Absent on purpose: how an heir is chosen (`synod-proposer`'s `change.rs`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::ids::{AcceptorId, Ballot, ClusterId, DiskId, LearnerId, NodeId, ProposerId};
use crate::limits::Limits;
use crate::quorum::QuorumSystem;
use crate::wire;

#[doc(hidden)]
pub use Newness as Known;

/// An acceptor, as the disk that it votes with.
pub type Voter = (AcceptorId, DiskId);

/// The members of a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Roster {
    /// Counts the rosters of a cluster, from 1. An heir has the number after the roster in force.
    pub number: u64,
    /// The acceptors, and the sizes of their quorums.
    pub quorums: QuorumSystem,
    /// The disk of each acceptor.
    pub disks: BTreeMap<AcceptorId, DiskId>,
    /// `host:port` of every acceptor, proposer and learner.
    pub addresses: BTreeMap<NodeId, String>,
}

impl Roster {
    /// Before any is known: nobody is a member, so nothing can be counted.
    fn unknown() -> Roster {
        let quorums = QuorumSystem::nobody();
        Roster { number: 0, quorums, disks: BTreeMap::new(), addresses: BTreeMap::new() }
    }

    /// What is wrong with it, if anything is.
    pub fn fault(&self) -> Option<&'static str> {
        let named = |id: AcceptorId| self.disks.contains_key(&id) && self.addresses.contains_key(&id.into());
        if !self.quorums.is_sound() {
            Some("two quorums of these sizes may share no acceptor")
        } else if !self.quorums.acceptors().all(named) || self.disks.len() != self.quorums.count() {
            Some("an acceptor lacks its disk or address")
        } else if self.disks.values().collect::<BTreeSet<_>>().len() != self.disks.len() {
            Some("two acceptors have one disk")
        } else if self.proposers().next().is_none() || self.learners().next().is_none() {
            Some("a cluster needs at least one proposer and one learner")
        } else {
            None
        }
    }

    /// The proposers, in order.
    pub fn proposers(&self) -> impl Iterator<Item = ProposerId> + '_ {
        self.addresses.keys().filter_map(|node| match node {
            NodeId::Proposer(id) => Some(*id),
            NodeId::Acceptor(_) | NodeId::Learner(_) | NodeId::Client(_) => None,
        })
    }

    /// The learners that count, in order: not the observers.
    pub fn learners(&self) -> impl Iterator<Item = LearnerId> + '_ {
        self.addresses.keys().filter_map(|node| match node {
            NodeId::Learner(id) => Some(*id),
            NodeId::Acceptor(_) | NodeId::Proposer(_) | NodeId::Client(_) => None,
        })
    }

    /// Whether `node` is a member.
    pub fn has(&self, node: impl Into<NodeId>) -> bool {
        self.addresses.contains_key(&node.into())
    }

    /// Whether this disk of this acceptor is a member (M1).
    pub fn is_member(&self, (acceptor, disk): Voter) -> bool {
        self.disks.get(&acceptor) == Some(&disk)
    }

    fn count<'a>(&self, voters: impl IntoIterator<Item = &'a Voter>) -> usize {
        voters.into_iter().filter(|voter| self.is_member(**voter)).count()
    }

    /// Whether `voters`, each named once, contain a Phase-1 quorum.
    pub fn is_phase1<'a>(&self, voters: impl IntoIterator<Item = &'a Voter>) -> bool {
        self.count(voters) >= self.quorums.phase1()
    }

    /// Whether `voters`, each named once, contain a Phase-2 quorum.
    pub fn is_phase2<'a>(&self, voters: impl IntoIterator<Item = &'a Voter>) -> bool {
        self.count(voters) >= self.quorums.phase2()
    }

    /// The id of the cluster that a formation with this first roster makes (S12). Two formations
    /// with different disks make two clusters, whose processes refuse each other.
    pub fn cluster(&self, formation: u128, limits: &Limits) -> ClusterId {
        self.cluster_of(formation, &self.disks, limits)
    }

    /// The same, where these were the disks at formation.
    pub fn cluster_of(
        &self,
        formation: u128,
        disks: &BTreeMap<AcceptorId, DiskId>,
        limits: &Limits,
    ) -> ClusterId {
        let learners: BTreeSet<_> = self.learners().collect();
        let parameters = wire::hash_of(&(&self.quorums, &learners, limits)) as u64;
        ClusterId(wire::hash_of(&(parameters, formation, disks)))
    }
}

/// What a process knows of its cluster's rosters.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Rosters {
    /// The newest roster that is known to be in force.
    pub now: Arc<Roster>,
    /// The ballot at which it came in force. No lower ballot counts in it (M7).
    pub since: Ballot,
    /// Its heir, and the ballot of the latest vote for it. The heir may be in force already (M6).
    pub heir: Option<(Ballot, Arc<Roster>)>,
}

impl Default for Rosters {
    /// Nothing is known.
    fn default() -> Rosters {
        Rosters::formed(Roster::unknown())
    }
}

/// How new a process's knowledge of rosters is: the number of the roster in force, and the ballot
/// of the latest vote for its heir.
pub type Newness = (u64, Ballot);

impl Rosters {
    /// After the formation with this roster.
    pub fn formed(first: Roster) -> Rosters {
        Rosters { now: Arc::new(first), since: Ballot::NONE, heir: None }
    }

    /// How new this is.
    pub fn known(&self) -> Newness {
        (self.now.number, self.heir.as_ref().map_or(Ballot::NONE, |(ballot, _)| *ballot))
    }

    /// These rosters, for somebody who knows no more than `known`; nothing if it isn't news.
    pub fn news_for(&self, known: Newness) -> Option<Box<Rosters>> {
        (self.known() > known).then(|| Box::new(self.clone()))
    }

    /// Takes in what is newer. Returns whether anything was.
    pub fn learn(&mut self, told: &Rosters) -> bool {
        if told.now.number > self.now.number {
            *self = told.clone();
            return true;
        }
        let is_news = told.now.number == self.now.number && told.known() > self.known();
        if is_news {
            self.heir = told.heir.clone();
        }
        is_news
    }

    /// Only what is in force.
    #[must_use]
    pub fn in_force(&self) -> Rosters {
        Rosters { heir: None, ..self.clone() }
    }

    /// The roster in force, then its heir, if there is one.
    pub fn all(&self) -> impl Iterator<Item = &Arc<Roster>> {
        std::iter::once(&self.now).chain(self.heir.as_ref().map(|(_, heir)| heir))
    }

    /// The acceptors of all these rosters.
    pub fn acceptors(&self) -> BTreeSet<AcceptorId> {
        self.all().flat_map(|roster| roster.quorums.acceptors()).collect()
    }

    /// Whether `voters`, each named once, contain a Phase-1 quorum of each roster (M5, M8).
    pub fn is_phase1(&self, voters: &[Voter]) -> bool {
        self.all().all(|roster| roster.is_phase1(voters))
    }

    /// Whether `voters`, each named once, contain a Phase-2 quorum of each roster (M4).
    pub fn is_phase2(&self, voters: &[Voter]) -> bool {
        self.now.is_phase2(voters) && self.heir.as_ref().is_none_or(|(_, heir)| heir.is_phase2(voters))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn roster(number: u64, disks: &[(u16, u64)]) -> Roster {
        let disks: BTreeMap<_, _> = disks.iter().map(|(id, disk)| (AcceptorId(*id), DiskId(*disk))).collect();
        let quorums = QuorumSystem::majority(disks.keys().copied()).unwrap();
        let members = disks.keys().copied().map(NodeId::from);
        let members = members.chain([ProposerId(1).into(), LearnerId(1).into()]);
        let addresses = members.map(|node| (node, format!("{node}:1"))).collect();
        Roster { number, quorums, disks, addresses }
    }

    fn ballot(round: u64) -> Ballot {
        Ballot { round, proposer: ProposerId(1), life: 1 }
    }

    fn voters(of: &[(u16, u64)]) -> Vec<Voter> {
        of.iter().map(|(id, disk)| (AcceptorId(*id), DiskId(*disk))).collect()
    }

    #[test]
    fn m1_only_the_disk_in_the_roster_is_a_member() {
        let rosters = Rosters::formed(roster(1, &[(1, 11), (2, 22), (3, 33)]));
        assert!(rosters.is_phase2(&voters(&[(1, 11), (3, 33)])));
        assert!(!rosters.is_phase2(&voters(&[(1, 11), (3, 34)])), "a3's disk was replaced");
        assert!(!rosters.is_phase1(&voters(&[(1, 11), (4, 33)])));
        assert!(!Rosters::default().is_phase1(&voters(&[(1, 11), (2, 22)])), "nobody is known");
    }

    #[test]
    fn m4_m5_with_an_heir_a_quorum_is_one_of_both() {
        let mut rosters = Rosters::formed(roster(1, &[(1, 11), (2, 22), (3, 33)]));
        rosters.heir = Some((ballot(2), Arc::new(roster(2, &[(1, 11), (3, 33), (4, 44)]))));
        for quorum in [Rosters::is_phase1, Rosters::is_phase2] {
            assert!(quorum(&rosters, &voters(&[(1, 11), (3, 33)])));
            assert!(!quorum(&rosters, &voters(&[(1, 11), (2, 22)])), "of the old one alone");
            assert!(!quorum(&rosters, &voters(&[(1, 11), (4, 44)])), "of the heir alone");
        }
        assert_eq!(rosters.acceptors().len(), 4);
    }

    #[test]
    fn m5_the_newest_roster_in_force_counts_and_the_latest_vote_for_its_heir() {
        let [first, heir, other, third] = [1, 2, 2, 3].map(|number| roster(number, &[(1, 10 + number)]));
        let with = |round, heir: &Roster| {
            let mut told = Rosters::formed(first.clone());
            told.heir = Some((ballot(round), Arc::new(heir.clone())));
            told
        };
        let mut known = Rosters::formed(first.clone());
        assert!(!known.learn(&Rosters::formed(first.clone())), "no news");
        assert!(known.learn(&with(3, &heir)));
        assert!(!known.learn(&with(2, &other)) && known == with(3, &heir), "an earlier vote");
        assert!(known.news_for((1, ballot(3))).is_none() && known.news_for((1, ballot(2))).is_some());
        assert!(known.learn(&Rosters::formed(third.clone())));
        assert!(!known.learn(&with(9, &other)), "of a roster that is gone");
        assert_eq!(known, Rosters::formed(third));
    }

    #[test]
    fn rosters_that_cannot_work_are_refused() {
        let good = roster(1, &[(1, 11), (2, 22), (3, 33)]);
        assert_eq!(good.fault(), None);
        let mut bad = [good.clone(), good.clone(), good.clone(), good];
        bad[0].disks.insert(AcceptorId(3), DiskId(11));
        bad[1].addresses.remove(&AcceptorId(3).into());
        bad[2].addresses.remove(&LearnerId(1).into());
        bad[3].disks.insert(AcceptorId(4), DiskId(44));
        assert!(bad.iter().all(|bad| bad.fault().is_some()));
    }
}
