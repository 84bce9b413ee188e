//! Rosters: the list of a cluster's members, with their addresses, the acceptors' disks and the
//! quorum sizes.
//!
//! Rosters are numbered. A reconfiguration creates the *next roster*, and the acceptors of the
//! current roster vote for it as they would for a value. Until the next roster takes effect, every
//! decision needs a quorum of both rosters, as in Raft's joint consensus. Unlike in Raft, rosters
//! aren't log entries. [`Rosters`] holds the current and the next roster, as far as one process
//! knows them.
//!
//! The code that counts quorums is in `roster/counting.rs`. The steps of a reconfiguration are in
//! `synod-proposer`. Ids such as M7 name the rules in `deploy/docs/specification.md`.

mod counting;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::arrivals::Arrival;
use super::predecessors::Predecessors;
use super::succession::Succession;
use crate::codec;
use crate::ids::{AcceptorId, Ballot, ClientId, ClusterId, DiskId, LearnerId, NodeId, ProposerId};
use crate::limits::Limits;
use crate::quorum::QuorumSystem;

/// An acceptor, together with the disk that it votes with.
pub type Voter = (AcceptorId, DiskId);

/// The members of a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Roster {
    /// The roster's number. The first roster has the number 1, and each reconfiguration adds 1.
    pub number: u64,
    /// The acceptors, and the sizes of their quorums.
    pub quorums: QuorumSystem,
    /// The disk of each acceptor.
    pub disks: BTreeMap<AcceptorId, DiskId>,
    /// The `host:port` of every acceptor, proposer and learner. Entries whose key is a client ID
    /// aren't addresses. They hold metadata, such as the member list for the etcd API, and the
    /// cluster from which this one was restored.
    pub addresses: BTreeMap<NodeId, String>,
}

/// The metadata of a roster:
///
/// - The *annotation*: a text that changes atomically with the roster. It holds the member list for
///   the etcd API.
/// - The *announced* acceptors, which are expected to join in a later reconfiguration.
/// - The clusters from which this cluster was restored or recovered, and when that happened.
/// - When the cluster gained each new address (`arrivals.rs`).
///
/// The metadata is stored in `addresses`, under client IDs. That keeps it compatible with every
/// release, because all releases store and forward such entries, and never connect to them.
impl Roster {
    const ANNOTATION: NodeId = NodeId::Client(ClientId(0));
    const ANCESTRY: NodeId = NodeId::Client(ClientId(u64::MAX));
    /// Holds the source clusters, the succession and the arrivals, as words. They share an entry,
    /// because release 0.1.6 would drop a new entry when it changes the annotation.
    const SOURCES: NodeId = NodeId::Client(ClientId(u64::MAX - 1));

    /// Every acceptor, proposer and learner, with its address.
    pub fn nodes(&self) -> impl Iterator<Item = (&NodeId, &String)> {
        self.addresses.iter().filter(|(node, _)| !matches!(node, NodeId::Client(_)))
    }

    /// The text of the annotation.
    pub fn annotation(&self) -> Option<&str> {
        self.addresses.get(&Roster::ANNOTATION).map(String::as_str)
    }

    /// Whether this acceptor is announced as a future member, and hasn't joined yet.
    pub fn announces(&self, acceptor: AcceptorId) -> bool {
        self.contains(ClientId(acceptor.0.into())) && !self.disks.contains_key(&acceptor)
    }

    /// The clusters that this cluster has replaced through a chain of disaster recoveries. The list
    /// may omit the cluster that was replaced last, because the IDs of the acceptors' disks
    /// identify that one.
    pub fn predecessors(&self) -> Predecessors {
        self.addresses.get(&Roster::ANCESTRY).map(|text| Predecessors::parse(text)).unwrap_or_default()
    }

    /// Records the predecessors, if there are any.
    pub fn set_predecessors(&mut self, all: &Predecessors) {
        self.addresses.extend((!all.is_empty()).then(|| (Roster::ANCESTRY, all.to_string())));
    }

    fn source_words(&self) -> impl Iterator<Item = &str> {
        self.addresses.get(&Roster::SOURCES).into_iter().flat_map(|text| text.split(' '))
    }

    fn set_source_words(&mut self, words: impl Iterator<Item = String>) {
        let text = Vec::from_iter(words).join(" ");
        self.addresses.remove(&Roster::SOURCES);
        self.addresses.extend((!text.is_empty()).then_some((Roster::SOURCES, text)));
    }

    /// The cluster from whose data this cluster was restored or recovered, followed by that
    /// cluster's own source, if it is known.
    pub fn sources(&self) -> Vec<ClusterId> {
        self.source_words().filter_map(|id| u128::from_str_radix(id, 16).ok()).map(ClusterId).collect()
    }

    /// When and how this cluster took the place of its source. `None` if it began empty, or was
    /// loaded by an import, from the output of `etcdutl`, or by a release before 0.2.0.
    pub fn succession(&self) -> Option<Succession> {
        self.source_words().find_map(Succession::parse)
    }

    /// Records the source clusters and the succession.
    pub fn set_sources(&mut self, all: &[ClusterId], succession: Option<Succession>) {
        let words = all.iter().map(ClusterId::to_string).chain(succession.map(|it| it.to_string()));
        let arrivals = Vec::from_iter(self.arrivals().map(|it| it.to_string()));
        self.set_source_words(words.chain(arrivals));
    }

    /// Whether this roster names the cluster `old` as a predecessor.
    pub(crate) fn follows(&self, old: ClusterId) -> bool {
        self.disks.values().any(|disk| disk.succeeds(old)) || self.predecessors().contains(old)
    }

    /// Whether this cluster was loaded later than that of `other`, and the two share a source.
    pub(crate) fn is_later_load_than(&self, other: &Roster) -> bool {
        let Some((own, others)) = self.succession().zip(other.succession()) else { return false };
        let has_same_backup = own.backup.is_some() && own.backup == others.backup;
        let has_common_source =
            self.sources().iter().any(|source| other.sources().contains(source) || other.follows(*source));
        own.time_ms > others.time_ms && (has_same_backup || has_common_source)
    }

    /// Whether this roster records any source clusters or predecessors.
    pub fn has_ancestors(&self) -> bool {
        self.source_words().any(|word| Arrival::parse(word).is_none()) || self.contains(Roster::ANCESTRY)
    }

    fn arrivals(&self) -> impl Iterator<Item = Arrival<'_>> {
        self.source_words().filter_map(Arrival::parse)
    }

    fn with_arrivals<'a>(&self, arrivals: impl IntoIterator<Item = Arrival<'a>>) -> Roster {
        let others = self.source_words().filter(|word| Arrival::parse(word).is_none()).map(String::from);
        let mut roster = self.clone();
        roster.set_source_words(others.chain(arrivals.into_iter().map(|it| it.to_string())));
        roster
    }

    /// Records `time_ms` for the addresses that `previous` lacks. The others keep their times.
    pub fn record_arrivals(&mut self, previous: &Roster, time_ms: u64) {
        let addresses = BTreeSet::from_iter(self.nodes().map(|(_, address)| address.as_str()));
        *self = self.with_arrivals(addresses.into_iter().filter_map(|address| {
            if previous.nodes().all(|(_, known)| known != address) {
                return Some(Arrival { address, time_ms });
            }
            previous.arrivals().find(|earlier| earlier.address == address)
        }));
    }

    /// Whether this cluster gained `address` only after the cluster of `copy` was restored.
    pub fn arrived_after_restore(&self, address: &str, copy: &Roster) -> bool {
        let Some(restore) = copy.succession().filter(|load| !load.is_recovery) else { return false };
        self.arrivals().any(|arrival| arrival.address == address && arrival.time_ms > restore.time_ms)
    }

    /// Whether the two rosters differ at most in their arrivals, as they do when a reconfiguration
    /// is requested again.
    pub fn is_same_request(&self, other: &Roster) -> bool {
        self.with_arrivals([]) == other.with_arrivals([])
    }

    /// Replaces the annotation and the list of announced acceptors.
    pub fn annotate(&mut self, text: String, announced: impl IntoIterator<Item = AcceptorId>) {
        self.addresses.retain(|node, _| {
            !matches!(node, NodeId::Client(_)) || [Roster::ANCESTRY, Roster::SOURCES].contains(node)
        });
        self.addresses.extend(announced.into_iter().map(|id| (ClientId(id.0.into()).into(), String::new())));
        self.addresses.insert(Roster::ANNOTATION, text);
    }
}

impl Roster {
    /// The placeholder that is used until a roster is known. It has no members, and so no quorums.
    fn unknown() -> Roster {
        let quorums = QuorumSystem::empty();
        Roster { number: 0, quorums, disks: BTreeMap::new(), addresses: BTreeMap::new() }
    }

    /// Whether this is a real roster, not the placeholder in [`Rosters::default`].
    #[inline]
    pub fn is_known(&self) -> bool {
        self.number > 0
    }

    /// Why this roster is invalid, if it is.
    pub fn validation_error(&self) -> Option<&'static str> {
        let named = |id: AcceptorId| self.disks.contains_key(&id) && self.addresses.contains_key(&id.into());
        if !self.quorums.is_valid() {
            Some("the quorum sizes are too small to guarantee that two quorums overlap")
        } else if !self.quorums.acceptors().all(named) || self.disks.len() != self.quorums.count() {
            Some("an acceptor has no disk ID or no address")
        } else if self.disks.values().collect::<BTreeSet<_>>().len() != self.disks.len() {
            Some("two acceptors have the same disk ID")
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

    /// The learners that are members, in order. Observers aren't included.
    pub fn learners(&self) -> impl Iterator<Item = LearnerId> + '_ {
        self.addresses.keys().filter_map(|node| match node {
            NodeId::Learner(id) => Some(*id),
            NodeId::Acceptor(_) | NodeId::Proposer(_) | NodeId::Client(_) => None,
        })
    }

    /// Whether `node` is a member.
    pub fn contains(&self, node: impl Into<NodeId>) -> bool {
        self.addresses.contains_key(&node.into())
    }

    /// The ID of the cluster that is formed with this roster as its first roster. `formation` is a
    /// number that identifies the attempt to form it.
    ///
    /// The ID depends on the acceptors' disks. So forming again with other disks creates a
    /// different cluster, and the processes of the two refuse each other (rule S12).
    pub fn cluster(&self, formation: u128, limits: &Limits) -> ClusterId {
        self.cluster_of(formation, &self.disks, limits)
    }

    /// Like [`Roster::cluster`], for a cluster that was formed with these `disks`.
    pub fn cluster_of(
        &self,
        formation: u128,
        disks: &BTreeMap<AcceptorId, DiskId>,
        limits: &Limits,
    ) -> ClusterId {
        let learners: BTreeSet<_> = self.learners().collect();
        let parameters = codec::hash_of(&(&self.quorums, &learners, limits)) as u64;
        ClusterId(codec::hash_of(&(parameters, formation, disks)))
    }
}

/// The current roster and the next roster, as far as one process knows them.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Rosters {
    /// The newest roster that is known to be in effect.
    pub now: Arc<Roster>,
    /// The ballot in which the acceptors voted `now` into effect. A lower ballot can't be used with
    /// this roster (rule M7).
    pub since: Ballot,
    /// The next roster, and the ballot of the latest vote for it. The next roster may have taken
    /// effect already, without this process knowing.
    #[serde(rename = "heir")]
    pub next: Option<(Ballot, Arc<Roster>)>,
}

impl Default for Rosters {
    /// No roster is known.
    fn default() -> Rosters {
        Rosters::formed(Roster::unknown())
    }
}

/// The version of a [`Rosters`]: the number of the current roster, and the ballot of the latest
/// vote for the next roster. A higher version is newer.
pub type RosterVersion = (u64, Ballot);

impl Rosters {
    /// The state right after a formation with this roster.
    pub fn formed(first: Roster) -> Rosters {
        Rosters { now: Arc::new(first), since: Ballot::NONE, next: None }
    }

    /// The version of these rosters.
    pub fn version(&self) -> RosterVersion {
        (self.now.number, self.next.as_ref().map_or(Ballot::NONE, |(ballot, _)| *ballot))
    }

    /// A copy of these rosters, if they are newer than `version`.
    pub fn if_newer_than(&self, version: RosterVersion) -> Option<Box<Rosters>> {
        (self.version() > version).then(|| Box::new(self.clone()))
    }

    /// Adopts the current or next roster of `other` if it is newer. Returns whether anything has
    /// changed.
    pub fn merge(&mut self, other: &Rosters) -> bool {
        if other.now.number > self.now.number {
            *self = other.clone();
            return true;
        }

        let is_newer = other.now.number == self.now.number && other.version() > self.version();
        if is_newer {
            self.next = other.next.clone();
        }
        is_newer
    }

    /// A copy that has only the current roster, and no next roster.
    #[must_use]
    pub fn in_force(&self) -> Rosters {
        Rosters { next: None, ..self.clone() }
    }

    /// The current roster, followed by the next roster if there is one.
    pub fn all(&self) -> impl Iterator<Item = &Arc<Roster>> {
        std::iter::once(&self.now).chain(self.next.as_ref().map(|(_, next)| next))
    }

    /// The acceptors of the current roster and of the next roster.
    pub fn acceptors(&self) -> BTreeSet<AcceptorId> {
        self.all().flat_map(|roster| roster.quorums.acceptors()).collect()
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
        assert!(rosters.now.is_known() && !Rosters::default().now.is_known());
    }

    #[test]
    fn m4_m5_during_a_reconfiguration_a_quorum_is_one_of_both_rosters() {
        let mut rosters = Rosters::formed(roster(1, &[(1, 11), (2, 22), (3, 33)]));
        rosters.next = Some((ballot(2), Arc::new(roster(2, &[(1, 11), (3, 33), (4, 44)]))));
        for quorum in [Rosters::is_phase1, Rosters::is_phase2] {
            assert!(quorum(&rosters, &voters(&[(1, 11), (3, 33)])));
            assert!(!quorum(&rosters, &voters(&[(1, 11), (2, 22)])), "of the old one alone");
            assert!(!quorum(&rosters, &voters(&[(1, 11), (4, 44)])), "of the next roster alone");
        }
        assert_eq!(rosters.acceptors().len(), 4);
    }

    #[test]
    fn m5_the_newest_roster_in_force_counts_and_the_latest_vote_for_the_next() {
        let [first, next, rival, third] = [1, 2, 2, 3].map(|number| roster(number, &[(1, 10 + number)]));
        let with = |round, next: &Roster| {
            let mut other = Rosters::formed(first.clone());
            other.next = Some((ballot(round), Arc::new(next.clone())));
            other
        };
        let mut known = Rosters::formed(first.clone());
        assert!(!known.merge(&Rosters::formed(first.clone())), "nothing newer");
        assert!(known.merge(&with(3, &next)));
        assert!(!known.merge(&with(2, &rival)) && known == with(3, &next), "an earlier vote");
        assert!(
            known.if_newer_than((1, ballot(3))).is_none() && known.if_newer_than((1, ballot(2))).is_some()
        );
        assert!(known.merge(&Rosters::formed(third.clone())));
        assert!(!known.merge(&with(9, &rival)), "of a roster that is gone");
        assert_eq!(known, Rosters::formed(third));
    }

    #[test]
    fn rosters_that_cannot_work_are_refused() {
        let good = roster(1, &[(1, 11), (2, 22), (3, 33)]);
        assert_eq!(good.validation_error(), None);
        let mut bad = [good.clone(), good.clone(), good.clone(), good];
        bad[0].disks.insert(AcceptorId(3), DiskId(11));
        bad[1].addresses.remove(&AcceptorId(3).into());
        bad[2].addresses.remove(&LearnerId(1).into());
        bad[3].disks.insert(AcceptorId(4), DiskId(44));
        assert!(bad.iter().all(|bad| bad.validation_error().is_some()));
    }

    fn loaded(time_ms: u64, is_recovery: bool) -> Roster {
        let mut loaded = roster(1, &[(1, 11)]);
        loaded.set_sources(&[], Some(Succession { time_ms, backup: None, is_recovery, roster: 1 }));
        loaded
    }

    fn after(previous: &Roster, disks: &[(u16, u64)], time_ms: u64) -> Roster {
        let mut next = roster(previous.number + 1, disks);
        next.record_arrivals(previous, time_ms);
        next.annotate(String::new(), []);
        next
    }

    #[test]
    fn s13_an_address_keeps_the_time_of_its_latest_arrival() {
        let second = after(&roster(1, &[(1, 11)]), &[(1, 11), (2, 22)], 100);
        let third = after(&second, &[(1, 11), (2, 23), (3, 33)], 200);
        let late = |roster: &Roster, load: Roster| {
            ["a1:1", "a2:1", "a3:1"].map(|address| roster.arrived_after_restore(address, &load))
        };
        assert_eq!(late(&third, loaded(99, false)), [false, true, true]);
        assert_eq!(late(&third, loaded(100, false)), [false, false, true]);
        assert_eq!(late(&third, loaded(99, true)), [false; 3], "a recovery is no copy");

        let returned = after(&after(&third, &[(2, 23)], 300), &[(1, 12), (2, 23)], 400);
        assert_eq!(late(&returned, loaded(399, false)), [true, false, false]);
    }

    #[test]
    fn s13_arrivals_and_sources_share_the_entry_that_every_release_keeps() {
        let mut next = after(&roster(1, &[(1, 11)]), &[(1, 11), (2, 22)], 100);
        assert!(!next.has_ancestors() && next.sources().is_empty() && next.succession().is_none());

        let succession = loaded(50, false).succession();
        next.set_sources(&[ClusterId(7)], succession);
        let previous = next.clone();
        next.record_arrivals(&previous, 200);
        next.addresses.retain(|node, _| !matches!(node, NodeId::Client(id) if id.0 != u64::MAX - 1));
        assert_eq!((next.sources(), next.succession()), (vec![ClusterId(7)], succession));
        assert!(next.has_ancestors() && next.arrived_after_restore("a2:1", &loaded(99, false)));
    }

    #[test]
    fn a_request_is_the_same_at_any_time() {
        let first = roster(1, &[(1, 11)]);
        let request = after(&first, &[(1, 11), (2, 22)], 100);
        assert!(request.is_same_request(&after(&first, &[(1, 11), (2, 22)], 200)));
        assert!(!request.is_same_request(&after(&first, &[(1, 11), (2, 23)], 100)));

        let mut annotated = request.clone();
        annotated.annotate("other".into(), []);
        assert!(!request.is_same_request(&annotated));
    }
}
