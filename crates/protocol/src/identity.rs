//! Cluster identity: how a process describes its cluster, and how two clusters are related.
//!
//! An address doesn't identify a cluster, because hosts are reused, backups are restored for tests,
//! and old machines come back. This module upholds safety rule S13: a process that has data stays
//! with the cluster of that data, and a running client never leaves a cluster that can serve it,
//! except for that cluster's recorded successor.
//!
//! As in etcd, the data records its cluster's ID. Unlike in etcd, clients keep working across a
//! restore or recovery, although it creates a cluster with a new ID. So [`relation`] distinguishes
//! such a successor from an unrelated cluster, and the [`policy`] determines which cluster each
//! kind of process uses.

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

/// The maximum number of characters in a `ClusterName`, and of addresses in a `Layout`. Any more
/// are dropped, so that an `Introduction` fits into the small frames that are allowed during the
/// handshake.
const MAX_INTRODUCED: usize = 200;

/// A cluster's human-readable name. Unlike the cluster's ID, it survives restores and recoveries.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterName {
    text: String,
    /// In etcd mode, all clusters have the same `text`, and etcd's cluster ID distinguishes them.
    etcd_id: Option<u64>,
}

impl ClusterName {
    /// The name from a cluster file, together with etcd's cluster ID if the cluster runs in etcd
    /// mode.
    pub fn new(text: &str, etcd_id: Option<u64>) -> ClusterName {
        ClusterName { text: text.chars().take(MAX_INTRODUCED).collect(), etcd_id }
    }

    /// Whether both names may refer to the same cluster. etcd's cluster IDs are compared only if
    /// both are known, because a cluster file doesn't contain one.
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

/// A daemon's description of its cluster. It is sent in the same frame as the daemon's first
/// handshake message. Releases before 0.1.3 neither send nor read it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Introduction {
    /// The cluster's name.
    pub name: ClusterName,
    /// The cluster to which the sender belongs, if it has data or has chosen a cluster.
    pub cluster: Option<ClusterId>,
    /// The members of the sender's current roster.
    pub layout: Layout,
    /// Whether the sender is in contact with a working cluster. The test depends on the sender:
    ///
    /// - A proposer or learner must be connected to a quorum of acceptors.
    /// - An acceptor that has dialed this connection must be connected to at least one other
    ///   daemon.
    /// - An acceptor that was dialed must be voting for a leader, and be connected to that leader.
    pub has_quorum: bool,
    /// From the side that dialed: whether the dialed address is in the sender's current roster.
    pub lists_receiver: bool,
    /// From an acceptor inside a server: the recent starts of that server from its data directory.
    pub starts: Starts,
}

/// The latest starts of a server from one data directory. Each start adds a random id to the end of
/// the list. The list is empty if starts aren't recorded.
///
/// A copy of a directory has the same disk id as the original, but their lists differ once either
/// is started. This distinguishes the original from an old copy, which has forgotten votes and must
/// not count in a quorum.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Starts(#[serde(deserialize_with = "crate::codec::growing_list")] pub Vec<u64>);

impl Starts {
    /// The number of starts that are kept.
    const KEPT: usize = 16;

    /// Adds a start.
    pub fn push(&mut self, id: u64) {
        self.0.push(id);
        self.0.drain(..self.0.len().saturating_sub(Starts::KEPT));
    }

    /// Whether this directory may be the directory that reported `other`, or a later copy of it. In
    /// that case, this list includes the last start of `other`. For example, `1, 2, 3` may continue
    /// `1, 2`, but not `1, 9`.
    ///
    /// Also true if either list is empty. And it is true if this list is full and shares no start
    /// with `other`, because it may have dropped the starts of `other` since.
    pub fn may_continue(&self, other: &Starts) -> bool {
        let reaches_back = self.0.len() < Starts::KEPT || self.0.iter().any(|id| other.0.contains(id));
        self.0.is_empty() || !reaches_back || other.0.last().is_none_or(|last| self.0.contains(last))
    }
}

impl Introduction {
    /// The profile of the sender's cluster, if the sender belongs to one.
    pub fn profile(&self) -> Option<Profile> {
        Some(Profile { name: Some(self.name.clone()), ..Profile::new(self.cluster?) })
    }
}

/// A compact summary of a cluster's members: one hash of all members, and a hash of each address,
/// for at most `MAX_INTRODUCED` nodes.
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
    pub fn is_within(&self, other: &Layout) -> bool {
        self.addresses.is_subset(&other.addresses)
    }
}

/// Everything that a process knows about one cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Profile {
    /// The cluster's ID.
    pub id: ClusterId,
    /// The cluster's name. `None` if only processes of older releases have answered for the
    /// cluster.
    pub name: Option<ClusterName>,
    /// The cluster's newest known rosters, or the default value if they are unknown.
    pub rosters: Rosters,
    /// Whether the cluster's servers formed it automatically and with an empty store. Only those
    /// servers know this, so the field is false in every other process.
    pub is_unattended: bool,
    /// The source from which the cluster's state was loaded, if a learner has been asked for it.
    /// The roster normally names the source too. It doesn't if the cluster was formed before the
    /// load, or by a release before 0.1.4.
    pub lineage: Option<Lineage>,
}

impl Profile {
    /// A cluster of which only the id is known.
    pub fn new(id: ClusterId) -> Profile {
        Profile { id, name: None, rosters: Rosters::default(), is_unattended: false, lineage: None }
    }

    /// The profile of the cluster that `members` belong to, if its ID is known.
    pub fn of(members: &Members) -> Option<Profile> {
        Some(Profile { rosters: members.rosters.in_force(), ..Profile::new(members.cluster?) })
    }

    /// The cluster's ID and rosters.
    pub fn members(&self) -> Members {
        Members { cluster: Some(self.id), rosters: self.rosters.clone() }
    }

    /// Merges newer information from `report`, and returns whether its roster was newer. A report
    /// about another cluster is ignored, because the roster numbers of different clusters aren't
    /// comparable.
    pub fn merge(&mut self, report: &Profile) -> bool {
        if self.id != report.id {
            return false;
        }
        self.name = self.name.take().or_else(|| report.name.clone());
        self.lineage = self.lineage.or(report.lineage);
        self.rosters.merge(&report.rosters)
    }

    /// The addresses in the cluster's current roster.
    pub fn addresses(&self) -> BTreeSet<&str> {
        self.rosters.now.nodes().map(|(_, address)| address.as_str()).collect()
    }

    /// Whether the cluster has this name. Also true if either name is unknown.
    pub fn may_be_called(&self, name: Option<&ClusterName>) -> bool {
        self.name.as_ref().zip(name).is_none_or(|(own, name)| own.matches(name))
    }

    /// The error message for a process of the cluster `own` that has reached a process of this
    /// cluster instead.
    pub fn instead_of(&self, own: &Profile) -> String {
        format!("it belongs to another cluster, {self}, instead of {own}")
    }

    /// Whether the cluster records that it was created by a disaster recovery.
    pub fn is_recovered(&self) -> bool {
        if let Some(succession) = self.rosters.now.succession() {
            return succession.is_recovery;
        }

        // Before 0.2.0, only a recovery recorded its predecessors.
        self.lineage.is_some_and(|lineage| lineage.is_recovery)
            || !self.rosters.now.predecessors().is_empty()
            || self.sources().iter().any(|old| self.succeeds(&Profile::new(*old)))
    }

    /// The clusters from whose state this cluster was loaded, starting with the direct source.
    pub fn sources(&self) -> Vec<ClusterId> {
        let mut all = self.rosters.now.sources();
        all.extend(self.lineage.and_then(|lineage| lineage.source));
        all
    }

    fn is_loaded_from(&self, other: &Profile) -> bool {
        self.sources().contains(&other.id)
    }

    /// Whether this cluster has the same name as `own`, and was loaded from `own` or from an
    /// ancestor of `own`. etcd's cluster ID isn't compared, because a restore with `etcdutl` can
    /// assign a new one.
    fn is_restore_of(&self, own: &Profile) -> bool {
        let source = self.sources().first().copied().map(Profile::new);
        let is_related =
            self.is_loaded_from(own) || source.is_some_and(|it| own.is_loaded_from(&it) || own.succeeds(&it));
        is_related
            && self.name.as_ref().zip(own.name.as_ref()).is_none_or(|(one, other)| one.text == other.text)
    }

    fn succeeds(&self, old: &Profile) -> bool {
        self.members().supersedes(old.id, &old.rosters.now).is_some()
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

/// How another cluster is related to a process's own cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Relation {
    /// The two clusters are the same.
    Same,
    /// A restore or recovery has put the other cluster in the place of the process's cluster. The
    /// old members stop, and clients move to the successor.
    Successor,
    /// The other cluster is empty and has the same name. It was formed automatically by a member
    /// that had lost its data, and must stop.
    Twin,
    /// The other cluster is unrelated, so its address counts as down.
    Stranger,
}

/// Determines how `other` is related to `own`. `is_listed` says whether `other` was found at an
/// address in the current roster of `own`.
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
