//! What another cluster is to one's own. An address isn't an identity: hosts are reused, backups
//! are tried out, and old machines come back.
//!
//! Upholds S13: a call is answered by the cluster that its caller means, or not at all. As in etcd,
//! a process with data keeps to its cluster id. Unlike there, callers live through a recovery, so
//! [`relation`] tells a successor from a stranger, and the [`policy`] says what each caller does.

pub mod policy;
mod sightings;

use std::collections::BTreeSet;
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::codec::hash_of;
use crate::ids::{ClusterId, NodeId};
use crate::lineage::Lineage;
use crate::membership::roster::Rosters;
use crate::transport::handshake::Members;
pub use sightings::Sightings;

/// The most characters of a name, and the most addresses, with which an introduction still fits
/// into a frame before the hello.
const MAX_INTRODUCED: usize = 200;

/// What people call a cluster. It outlasts restores and recoveries, as its id doesn't.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterName {
    text: String,
    /// With etcd's flags, all clusters have one text, and etcd's cluster id tells them apart.
    etcd_id: Option<u64>,
}

impl ClusterName {
    /// The name in a cluster file, with etcd's cluster id if the cluster has etcd's flags.
    pub fn new(text: &str, etcd_id: Option<u64>) -> ClusterName {
        ClusterName { text: text.chars().take(MAX_INTRODUCED).collect(), etcd_id }
    }

    /// Whether both may name one cluster. A cluster file knows no id of etcd's.
    pub fn matches(&self, other: &ClusterName) -> bool {
        self.text == other.text && self.etcd_id.zip(other.etcd_id).is_none_or(|(own, other)| own == other)
    }
}

impl fmt::Display for ClusterName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.etcd_id {
            Some(id) => write!(f, "etcd's cluster id {id:x}"),
            None => write!(f, "{:?}", self.text),
        }
    }
}

/// What a daemon says of its cluster after its greeting, in the same frame. Releases before 0.1.3
/// neither send nor read it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Introduction {
    /// The cluster's name.
    pub name: ClusterName,
    /// The cluster that it has adopted, or to which its data belongs.
    pub cluster: Option<ClusterId>,
    /// The members of its current roster.
    pub layout: Layout,
    /// Whether it is connected to a quorum of acceptors; an acceptor, to any member. An acceptor's
    /// reply says whether a leader gets its votes.
    pub has_quorum: bool,
    /// From a caller: whether it has dialed an address of its current roster.
    pub lists_receiver: bool,
    /// From a server's acceptor: the starts that its directory has seen.
    pub starts: Starts,
}

/// Random ids of the latest starts from one data directory, the running one last; empty if they
/// aren't recorded. Copies of a directory have one disk id, but differ in these (S12).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Starts(#[serde(deserialize_with = "crate::codec::growing_list")] pub Vec<u64>);

impl Starts {
    /// How many are kept.
    const KEPT: usize = 16;

    /// Adds a start.
    pub fn push(&mut self, id: u64) {
        self.0.push(id);
        self.0.drain(..self.0.len().saturating_sub(Starts::KEPT));
    }

    /// Whether the last start of `other` may have written to this directory.
    pub fn may_continue(&self, other: &Starts) -> bool {
        let reaches_back = self.0.len() < Starts::KEPT || self.0.iter().any(|id| other.0.contains(id));
        self.0.is_empty() || !reaches_back || other.0.last().is_none_or(|last| self.0.contains(last))
    }
}

impl Introduction {
    /// What it says of the sender's cluster, if that has one.
    pub fn profile(&self) -> Option<Profile> {
        Some(Profile { name: Some(self.name.clone()), ..Profile::new(self.cluster?) })
    }
}

/// Members and their addresses, as hashes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Layout {
    members: u64,
    addresses: BTreeSet<u64>,
}

impl Layout {
    /// The layout of these nodes.
    pub fn of<'a>(nodes: impl Iterator<Item = (NodeId, &'a str)>) -> Layout {
        let nodes = BTreeSet::from_iter(nodes);
        let addresses = nodes.iter().take(MAX_INTRODUCED).map(|(_, address)| hash_of(address) as u64);
        Layout { members: hash_of(&nodes) as u64, addresses: addresses.collect() }
    }

    /// Whether a member has this address.
    pub fn has(&self, address: &str) -> bool {
        self.addresses.contains(&(hash_of(&address) as u64))
    }

    /// Whether every member has one of the addresses of `other`.
    #[doc(hidden)]
    pub fn is_within(&self, other: &Layout) -> bool {
        self.addresses.is_subset(&other.addresses)
    }
}

/// What is known of a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Profile {
    /// Its id.
    pub id: ClusterId,
    /// Its name, unless only older releases have answered for it.
    pub name: Option<ClusterName>,
    /// Its newest rosters, or the placeholder.
    pub rosters: Rosters,
    /// Whether its servers have formed it by themselves, and empty. Only they know that.
    pub is_unattended: bool,
    /// What its state was loaded from, if a learner was asked. Its roster doesn't tell that if it
    /// was formed before the load, or by a release before 0.1.4.
    pub lineage: Option<Lineage>,
}

impl Profile {
    /// A cluster of which only the id is known.
    pub fn new(id: ClusterId) -> Profile {
        Profile { id, name: None, rosters: Rosters::default(), is_unattended: false, lineage: None }
    }

    /// The cluster of these members, if they name one.
    pub fn of(members: &Members) -> Option<Profile> {
        Some(Profile { rosters: members.rosters.in_force(), ..Profile::new(members.cluster?) })
    }

    /// Its members.
    pub fn members(&self) -> Members {
        Members { cluster: Some(self.id), rosters: self.rosters.clone() }
    }

    /// Takes over what is news in a report, if that is of the same cluster: another one numbers
    /// its rosters anew. Returns whether the roster is newer.
    pub fn merge(&mut self, report: &Profile) -> bool {
        if self.id != report.id {
            return false;
        }
        self.name = self.name.take().or_else(|| report.name.clone());
        self.lineage = self.lineage.or(report.lineage);
        self.rosters.merge(&report.rosters)
    }

    /// The addresses of its roster.
    pub fn addresses(&self) -> BTreeSet<&str> {
        self.rosters.now.nodes().map(|(_, address)| address.as_str()).collect()
    }

    /// Whether it has this name, or one of the two names isn't known.
    pub fn may_be_called(&self, name: Option<&ClusterName>) -> bool {
        self.name.as_ref().zip(name).is_none_or(|(own, name)| own.matches(name))
    }

    /// Why a process of this cluster counts as down for one of `own`.
    pub fn instead_of(&self, own: &Profile) -> String {
        format!("it belongs to another cluster: to {self}, not to {own}")
    }

    /// Whether it records that a recovery has made it.
    pub fn is_recovered(&self) -> bool {
        self.lineage.is_some_and(|lineage| lineage.is_recovery)
            || !self.rosters.now.predecessors().is_empty()
            || self.sources().iter().any(|old| self.succeeds(&Profile::new(*old)))
    }

    /// The clusters from which it was loaded, the nearest first.
    pub fn sources(&self) -> Vec<ClusterId> {
        let mut all = self.rosters.now.sources();
        all.extend(self.lineage.and_then(|lineage| lineage.source));
        all
    }

    fn is_loaded_from(&self, other: &Profile) -> bool {
        self.sources().contains(&other.id)
    }

    /// Whether it was loaded from `own` or from an ancestor of that, and has the same name but for
    /// etcd's cluster id, which `etcdutl` derives anew.
    fn is_restore_of(&self, own: &Profile) -> bool {
        let source = self.sources().first().copied().map(Profile::new);
        let is_related =
            self.is_loaded_from(own) || source.is_some_and(|it| own.is_loaded_from(&it) || own.succeeds(&it));
        is_related
            && self.name.as_ref().zip(own.name.as_ref()).is_none_or(|(one, other)| one.text == other.text)
    }

    fn succeeds(&self, old: &Profile) -> bool {
        self.members().supersedes(old.id).is_some()
    }
}

impl fmt::Display for Profile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.name {
            Some(name) => write!(f, "{name} ({})", self.id),
            None => self.id.fmt(f),
        }
    }
}

/// What a cluster is to one's own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Relation {
    /// It is one's own.
    Same,
    /// It was recovered from one's own, and has taken its place. Members stop, and callers move.
    Successor,
    /// It was formed unattended in the place of a member that has lost its data. It must stop.
    Twin,
    /// Its address counts as down.
    Stranger,
}

/// What `other` is to `own`. `is_listed` says whether it was met at an address of the current
/// roster of `own`.
pub fn relation(own: &Profile, other: &Profile, is_listed: bool) -> Relation {
    if own.id == other.id {
        Relation::Same
    } else if is_listed && other.succeeds(own) {
        Relation::Successor
    } else if is_listed && other.is_unattended && other.may_be_called(own.name.as_ref()) {
        Relation::Twin
    } else {
        Relation::Stranger
    }
}

#[cfg(test)]
mod tests;
