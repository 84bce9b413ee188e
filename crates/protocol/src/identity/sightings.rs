//! Which cluster answers at which address, and which of them a caller without data means (S13).

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use super::{ClusterName, Profile, Relation, relation};
use crate::ids::{ClusterId, NodeId};

/// The number of clusters at which those are forgotten that answer nowhere any more (I14).
const MAX_PROFILES: usize = 16;

/// The latest answers.
#[derive(Clone, Debug, Default)]
pub struct Sightings {
    /// For each node and address that was asked, the cluster that has answered, if any.
    answers: BTreeMap<(NodeId, String), Option<ClusterId>>,
    profiles: BTreeMap<ClusterId, Profile>,
}

/// How well a cluster fits a cluster file. Earlier fields weigh more.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Fit {
    has_no_successor: bool,
    has_name: bool,
    /// Whether other clusters have left it the addresses for a quorum.
    may_have_quorum: bool,
    addresses: usize,
}

impl Sightings {
    /// Notes which cluster has answered for `node` at `address`.
    pub fn record(&mut self, node: NodeId, address: &str, answer: Option<Profile>) {
        self.answers.insert((node, address.into()), answer.as_ref().map(|profile| profile.id));
        if let Some(profile) = answer {
            self.describe(profile);
        }
    }

    /// Adds to what is known of a cluster.
    pub fn describe(&mut self, profile: Profile) {
        if self.profiles.len() > MAX_PROFILES {
            self.profiles.retain(|id, _| self.answers.values().any(|answer| *answer == Some(*id)));
        }
        self.profiles.entry(profile.id).and_modify(|known| _ = known.merge(&profile)).or_insert(profile);
    }

    /// What is known of this cluster.
    pub fn profile(&self, id: ClusterId) -> Option<&Profile> {
        self.profiles.get(&id)
    }

    /// Whether more than one cluster was seen.
    pub fn are_mixed(&self) -> bool {
        self.profiles.len() > 1
    }

    /// Whether a request to `node` at `address` has ended, in whichever way.
    pub fn has_tried(&self, node: NodeId, address: &str) -> bool {
        self.answers.contains_key(&(node, address.into()))
    }

    /// The cluster that answers for `node` at `address`.
    pub fn at(&self, node: NodeId, address: &str) -> Option<&Profile> {
        self.profile((*self.answers.get(&(node, address.into()))?)?)
    }

    fn places_of(&self, id: ClusterId) -> impl Iterator<Item = &(NodeId, String)> {
        self.answers.iter().filter(move |(_, answer)| **answer == Some(id)).map(|(place, _)| place)
    }

    /// Whether this cluster answers at `address`.
    pub fn is_at(&self, id: ClusterId, address: &str) -> bool {
        self.places_of(id).any(|(_, at)| at == address)
    }

    fn is_anothers(&self, id: ClusterId, address: &str) -> bool {
        self.answers.iter().any(|((_, at), answer)| at == address && answer.is_some_and(|other| other != id))
    }

    fn is_at_any(&self, cluster: &Profile, addresses: &BTreeSet<&str>) -> bool {
        addresses.iter().any(|address| self.is_at(cluster.id, address))
    }

    /// Whether it has more than half of these addresses.
    pub fn has_most_of(&self, cluster: &Profile, addresses: &BTreeSet<&str>) -> bool {
        self.share_of(cluster, addresses) * 2 > addresses.len()
    }

    /// How many of these addresses it has: it answers there, or its roster lists them and no other
    /// cluster answers.
    fn share_of(&self, cluster: &Profile, addresses: &BTreeSet<&str>) -> usize {
        let listed = cluster.addresses();
        let has = |address: &str| {
            self.is_at(cluster.id, address)
                || listed.contains(address) && !self.is_anothers(cluster.id, address)
        };
        addresses.iter().filter(|address| has(address)).count()
    }

    /// Whether a Phase-1 quorum of its acceptors answers.
    pub fn has_quorum(&self, cluster: &Profile) -> bool {
        let quorums = &cluster.rosters.now.quorums;
        let answers = |acceptor: &NodeId| self.places_of(cluster.id).any(|(node, _)| node == acceptor);
        quorums.acceptors().map(NodeId::from).filter(answers).count() >= quorums.phase1()
    }

    fn can_serve(&self, cluster: &Profile) -> bool {
        let has = |is_role: fn(&NodeId) -> bool| self.places_of(cluster.id).any(|(node, _)| is_role(node));
        self.has_quorum(cluster)
            && has(|node| matches!(node, NodeId::Proposer(_)))
            && has(|node| matches!(node, NodeId::Learner(_)))
    }

    /// The successor of `own`, whose roster has these addresses.
    pub fn successor_of(&self, own: &Profile, addresses: &BTreeSet<&str>) -> Option<&Profile> {
        self.profiles
            .values()
            .find(|other| relation(own, other, self.is_at_any(other, addresses)) == Relation::Successor)
    }

    /// The cluster that was restored or formed again in the place of `own`, whose roster has these
    /// addresses.
    pub fn replacement_of(&self, own: &Profile, addresses: &BTreeSet<&str>) -> Option<&Profile> {
        if self.can_serve(own) {
            return None;
        }
        let mut others = self.profiles.values().filter(|other| other.id != own.id);
        others.find(|other| {
            other.may_be_called(own.name.as_ref())
                && self.has_quorum(other)
                && self.has_most_of(other, addresses)
        })
    }

    fn fit(&self, cluster: &Profile, name: Option<&ClusterName>, addresses: &BTreeSet<&str>) -> Fit {
        let roster = &cluster.rosters.now;
        let listed = cluster.addresses();
        let left = roster.nodes().filter(|(node, address)| {
            matches!(node, NodeId::Acceptor(_)) && !self.is_anothers(cluster.id, address)
        });
        Fit {
            has_no_successor: self
                .successor_of(cluster, if roster.is_known() { &listed } else { addresses })
                .is_none(),
            has_name: cluster.may_be_called(name),
            may_have_quorum: !roster.is_known()
                || self.has_quorum(cluster)
                || left.count() >= roster.quorums.phase1(),
            addresses: self.share_of(cluster, addresses),
        }
    }

    /// The cluster that a file with this name and these addresses means, among those that
    /// `is_eligible` accepts. `None` if none answers there.
    ///
    /// # Errors
    /// If the file doesn't decide, or fits none of them. The text names the clusters.
    pub fn choose(
        &self,
        name: Option<&ClusterName>,
        addresses: &BTreeSet<&str>,
        is_eligible: impl Fn(&Profile) -> bool,
    ) -> Result<Option<&Profile>, String> {
        let eligible = self
            .profiles
            .values()
            .filter(|cluster| self.is_at_any(cluster, addresses) && is_eligible(cluster));
        let mut ranked =
            Vec::from_iter(eligible.map(|cluster| (Reverse(self.fit(cluster, name, addresses)), cluster)));
        ranked.sort_by(|one, other| one.0.cmp(&other.0));
        let problem = match (&ranked[..], name) {
            ([], _) => return Ok(None),
            ([(fit, best), ..], Some(name)) if !fit.0.has_name && !self.has_most_of(best, addresses) => {
                format!("the cluster file is for {name}, but its addresses lead to")
            }
            ([(best, _), (second, _), ..], _) if best == second => {
                "the addresses lead to several clusters:".into()
            }
            ([(_, best), ..], _) => return Ok(Some(best)),
        };
        let found = ranked.iter().map(|(_, cluster)| {
            let at = addresses.iter().copied().filter(|address| self.is_at(cluster.id, address));
            format!("{cluster} at {}", Vec::from_iter(at).join(", "))
        });
        Err(format!(
            "{problem} {}; none is used: name only current members of the cluster that you mean",
            Vec::from_iter(found).join(", and ")
        ))
    }
}
