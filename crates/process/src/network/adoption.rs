//! Cluster adoption and rollback detection: which cluster a proposer or learner belongs to, and
//! which acceptors' disks it may trust (S12).
//!
//! Proposers and learners *adopt* the cluster that they mean (`neighbours.rs`) at each start, once
//! a Phase-1 quorum of acceptors, by its own newest roster, claims to be a part of it. Until
//! then they take part in nothing. It is a Phase-1 quorum because they need one for anything they
//! do, and because two formations of the same acceptors can't both have a majority. One that
//! knows its cluster already also takes an acceptor's word that it hears a leader, which has such a
//! quorum. So it serves through a relay after a restart, as it did before.
//!
//! A client that connects before that is *early*: its hello names no cluster. If it has outlived a
//! restore, it holds a session of the former cluster, whose id may be somebody else's in this one.
//! So it has to connect again before it uses a session here.
//!
//! The highest journal position reported for each disk, by its acceptor or by others, is
//! remembered. A hello with a lower position comes from a disk that was rolled back.

use std::collections::BTreeMap;

use synod_protocol::transport::handshake::{Members, NodeIdentity};
use synod_protocol::{AcceptorId, ClusterId, DiskId, DiskPositions, NodeId, Rosters, Starts, Voter};

/// Why an early client is disconnected.
pub(super) const EARLY_SESSION: &str = "it names a session, and wasn't told of which cluster this process is";

/// How many rolled-back copies of one disk are told apart.
const MAX_COPIES: usize = 64;

/// What follows from an acceptor's hello.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// The peer belongs to the adopted cluster: use the link.
    Member,
    /// Like `Member`, and this hello completed the quorum of these rosters.
    Adopted(ClusterId, Rosters),
    /// No quorum has reported its cluster yet. Keep the link parked.
    Waiting,
    /// The acceptor isn't formed, so it doesn't vote.
    NotFormed,
    /// The peer belongs to a cluster other than the adopted one.
    Foreign(ClusterId),
    /// The acceptor's disk was rolled back.
    RolledBack { disk: DiskId, from: u64, to: u64 },
}

/// What a process that dials acceptors knows of its cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Adoption {
    adopted: Option<ClusterId>,
    /// Until one is adopted: the newest rosters of each cluster, and the acceptors that claim it.
    candidates: BTreeMap<ClusterId, (Rosters, BTreeMap<AcceptorId, DiskId>)>,
    /// The candidates that mustn't be adopted, because this process doesn't mean them (S13).
    barred: Vec<ClusterId>,
    /// The cluster of this process's data, once an acceptor has said that it has a leader.
    led: Option<ClusterId>,
    /// What each acceptor has said of its directory with its latest hello.
    starts: BTreeMap<NodeId, Starts>,
    /// The journal positions seen of each disk.
    seen: BTreeMap<DiskId, DiskHistory>,
    /// The highest disk positions that the role knew whenever an acceptor was dialed.
    positions: DiskPositions,
    /// The early clients that are connected, each with whether it has named a session.
    early_clients: BTreeMap<NodeId, bool>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct DiskHistory {
    /// The highest position reported.
    highest: u64,
    /// Each copy that was rolled back, with its position then. It stays refused: new records don't
    /// bring back the votes that it forgot. Only the directory that has never left them may return.
    rolled_back: Vec<(Starts, u64)>,
}

impl Adoption {
    pub(super) fn adopted(&self) -> Option<ClusterId> {
        self.adopted
    }

    pub(super) fn on_client(&mut self, client: NodeId) {
        if self.adopted.is_none() {
            self.early_clients.insert(client, false);
        }
    }

    pub(super) fn on_disconnect(&mut self, peer: NodeId) {
        self.early_clients.remove(&peer);
    }

    #[inline]
    pub(super) fn has_early_clients(&self) -> bool {
        !self.early_clients.is_empty()
    }

    /// A peer names a session. Returns whether it may: without a cluster, no session exists yet.
    pub(super) fn on_session(&mut self, peer: NodeId) -> bool {
        let Some(has_named) = self.early_clients.get_mut(&peer) else { return true };
        *has_named = true;
        self.adopted.is_none()
    }

    /// The early clients that have named a session.
    pub(super) fn early_sessions(&self) -> Vec<NodeId> {
        self.early_clients.iter().filter(|(_, has_named)| **has_named).map(|(client, _)| *client).collect()
    }

    /// A process has reported the members of its cluster.
    pub(super) fn learn_members(&mut self, reported: &Members) {
        if let (None, Some(cluster)) = (self.adopted, reported.cluster) {
            self.candidates.entry(cluster).or_default().0.merge(&reported.rosters.in_force());
        }
    }

    /// The newest rosters reported for `cluster`, until one is adopted.
    pub(super) fn rosters_of(&self, cluster: Option<ClusterId>) -> Option<&Rosters> {
        self.candidates.get(&cluster?).map(|(rosters, _)| rosters)
    }

    /// Call this before an acceptor is dialed. Returns the positions against which to verify its
    /// hello. A higher position that is learned later may have been reached only after the hello
    /// was sent.
    pub(super) fn positions_before_dial(&mut self, reported: Option<&DiskPositions>) -> DiskPositions {
        reported.into_iter().flat_map(DiskPositions::all).for_each(|disk| _ = self.positions.record(disk));
        self.positions.clone()
    }

    /// An acceptor hears a leader of the cluster to which this process's data belongs.
    pub(super) fn on_led(&mut self, own: ClusterId) {
        self.led = Some(own);
    }

    /// The next hello of `node` comes from a directory with these starts.
    pub(super) fn expect_starts(&mut self, node: NodeId, starts: Starts) {
        self.starts.insert(node, starts);
    }

    /// Verifies the hello of `acceptor`. `known` is from [`Adoption::positions_before_dial`].
    pub(super) fn verify(
        &mut self,
        acceptor: AcceptorId,
        identity: NodeIdentity,
        known: &DiskPositions,
    ) -> Verdict {
        let NodeIdentity { cluster, disk, position } = identity;
        if let Some(disk) = disk {
            let seen = self.seen.entry(disk).or_default();
            seen.highest =
                known.all().filter(|at| at.id == disk).map(|at| at.position).fold(seen.highest, u64::max);

            let starts = self.starts.remove(&acceptor.into()).unwrap_or_default();
            let earlier =
                seen.rolled_back.iter().find(|(copy, _)| starts.may_continue(copy)).map(|(_, to)| *to);
            let is_behind = position < seen.highest;
            if earlier.is_none() && is_behind {
                // Without starts, the entry stands for all copies, and so is the last one (I14).
                let copy = if seen.rolled_back.len() < MAX_COPIES { starts } else { Starts::default() };
                seen.rolled_back.push((copy, position));
            }
            if let Some(to) = earlier.or(is_behind.then_some(position)) {
                return Verdict::RolledBack { disk, from: seen.highest, to };
            }
            seen.highest = position;
        }

        // This hello replaces what the acceptor has claimed before.
        for (_, acceptors) in self.candidates.values_mut() {
            acceptors.remove(&acceptor);
        }

        let (Some(cluster), Some(disk)) = (cluster, disk) else { return Verdict::NotFormed };
        match self.adopted {
            Some(ours) if ours == cluster => Verdict::Member,
            Some(_) => Verdict::Foreign(cluster),
            None => {
                self.candidates.entry(cluster).or_default().1.insert(acceptor, disk);
                self.try_adopt(cluster)
            }
        }
    }

    /// Bars the candidates that `may_adopt` refuses, and no others.
    pub(super) fn restrict(&mut self, may_adopt: impl Fn(ClusterId) -> bool) {
        self.barred = self.candidates.keys().copied().filter(|id| !may_adopt(*id)).collect();
    }

    /// Adopts this cluster, if the acceptors that claim it are a quorum of its newest roster.
    pub(super) fn try_adopt(&mut self, cluster: ClusterId) -> Verdict {
        let Some((rosters, acceptors)) = self.candidates.get(&cluster) else { return Verdict::Waiting };
        let voters: Vec<Voter> = acceptors.iter().map(|(id, disk)| (*id, *disk)).collect();
        let is_led = self.led == Some(cluster) && rosters.now.is_known() && !voters.is_empty();
        if !(is_led || rosters.is_phase1(&voters)) || self.barred.contains(&cluster) {
            return Verdict::Waiting;
        }

        let rosters = rosters.clone();
        self.adopted = Some(cluster);
        self.candidates.clear();
        Verdict::Adopted(cluster, rosters)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use synod_protocol::DiskPosition;

    impl Adoption {
        fn on_hello(&mut self, acceptor: AcceptorId, identity: NodeIdentity) -> Verdict {
            let known = self.positions_before_dial(None);
            self.verify(acceptor, identity, &known)
        }
    }

    /// Knows the members of clusters 7 and 8: acceptors from 1 on, each with its own id as disk.
    fn adoption(count: u16) -> Adoption {
        let mut adoption = Adoption::default();
        let rosters = crate::network::tests::formed(&crate::network::tests::file(count, "host"));
        for id in [7, 8] {
            adoption.learn_members(&Members { cluster: Some(ClusterId(id)), rosters: rosters.clone() });
        }
        adoption
    }

    fn reported(cluster: Option<u128>, disk: u64, position: u64) -> NodeIdentity {
        NodeIdentity { cluster: cluster.map(ClusterId), disk: Some(DiskId(disk)), position }
    }

    fn adopts(verdict: Verdict, cluster: u128) -> bool {
        matches!(verdict, Verdict::Adopted(adopted, _) if adopted == ClusterId(cluster))
    }

    #[test]
    fn s12_a_cluster_is_adopted_only_by_a_quorum_of_its_members() {
        let mut adoption = adoption(5);
        let mut hello_from =
            |acceptor, id| adoption.on_hello(AcceptorId(acceptor), reported(id, acceptor.into(), 1));
        assert_eq!(hello_from(1, Some(7)), Verdict::Waiting);
        assert_eq!(hello_from(1, Some(7)), Verdict::Waiting, "a repeated hello counts once");
        assert_eq!(hello_from(1, Some(7)), Verdict::Waiting);
        assert_eq!(hello_from(2, Some(8)), Verdict::Waiting);
        assert_eq!(hello_from(3, None), Verdict::NotFormed);
        assert_eq!(hello_from(4, Some(7)), Verdict::Waiting);
        assert!(adopts(hello_from(5, Some(7)), 7));
        assert_eq!(hello_from(1, Some(7)), Verdict::Member);
        assert_eq!(hello_from(2, Some(8)), Verdict::Foreign(ClusterId(8)));
        assert_eq!(hello_from(3, None), Verdict::NotFormed);
        assert_eq!(adoption.adopted(), Some(ClusterId(7)));
    }

    #[test]
    fn s12_only_an_acceptors_latest_claim_counts() {
        let mut adoption = adoption(3);
        assert_eq!(adoption.on_hello(AcceptorId(1), reported(Some(7), 1, 1)), Verdict::Waiting);
        assert_eq!(adoption.on_hello(AcceptorId(1), reported(Some(8), 1, 1)), Verdict::Waiting);
        assert_eq!(adoption.on_hello(AcceptorId(2), reported(Some(7), 2, 1)), Verdict::Waiting);
        assert!(adopts(adoption.on_hello(AcceptorId(3), reported(Some(7), 3, 1)), 7));
    }

    #[test]
    fn m1_a_disk_that_was_replaced_counts_for_no_cluster() {
        let mut adoption = adoption(3);
        assert_eq!(adoption.on_hello(AcceptorId(1), reported(Some(7), 9, 1)), Verdict::Waiting);
        assert_eq!(adoption.on_hello(AcceptorId(2), reported(Some(7), 2, 1)), Verdict::Waiting);
        assert!(adopts(adoption.on_hello(AcceptorId(1), reported(Some(7), 1, 1)), 7));
    }

    #[test]
    fn s12_a_position_that_others_report_applies_to_later_dials() {
        let mut one = adoption(1);
        let mut known = DiskPositions::default();
        known.record(DiskPosition { id: DiskId(1), position: 300 });
        assert!(adopts(one.on_hello(AcceptorId(1), reported(Some(7), 1, 210)), 7));
        let before = one.positions_before_dial(None);
        // Another acceptor is dialed while the hello is on its way.
        one.positions_before_dial(Some(&known));
        assert_eq!(
            one.verify(AcceptorId(1), reported(Some(7), 1, 290), &before),
            Verdict::Member,
            "sent before"
        );
        for _ in 0..2 {
            assert_eq!(one.on_hello(AcceptorId(1), reported(Some(7), 1, 340)), Verdict::Member);
        }
        let mut other = adoption(1);
        other.positions_before_dial(Some(&known));
        let back = Verdict::RolledBack { disk: DiskId(1), from: 300, to: 299 };
        assert_eq!(other.on_hello(AcceptorId(1), reported(Some(7), 1, 299)), back);
    }

    #[test]
    fn s12_only_the_directory_that_was_never_rolled_back_may_return() {
        let mut adoption = Adoption::default();
        let mut is_refused = |starts: &[u64], position| {
            adoption.expect_starts(AcceptorId(1).into(), Starts(starts.into()));
            let identity = NodeIdentity { cluster: Some(ClusterId(7)), disk: Some(DiskId(1)), position };
            matches!(
                adoption.verify(AcceptorId(1), identity, &DiskPositions::default()),
                Verdict::RolledBack { .. }
            )
        };
        assert!(!is_refused(&[1], 50) && is_refused(&[1, 2], 10) && is_refused(&[1, 3], 20));
        for copy in [&[1, 2][..], &[1, 2, 4], &[1, 3, 5], &[], &Vec::from_iter(100..116)] {
            assert!(is_refused(copy, 99), "S12: a copy has outgrown its rollback: {copy:?}");
        }
        assert!(!is_refused(&[1, 6], 50) && is_refused(&[1, 2, 7], 99));
    }

    #[test]
    fn s12_a_rolled_back_disk_is_refused_for_good() {
        let mut adoption = adoption(1);
        assert!(adopts(adoption.on_hello(AcceptorId(1), reported(Some(7), 1, 10)), 7));
        assert_eq!(adoption.on_hello(AcceptorId(1), reported(Some(7), 1, 10)), Verdict::Member);
        let back = Verdict::RolledBack { disk: DiskId(1), from: 10, to: 9 };
        assert_eq!(adoption.on_hello(AcceptorId(1), reported(Some(7), 1, 9)), back);
        assert_eq!(
            adoption.on_hello(AcceptorId(1), reported(Some(7), 1, 12)),
            back,
            "new records don't help"
        );
        assert_eq!(
            adoption.on_hello(AcceptorId(1), reported(Some(7), 6, 1)),
            Verdict::Member,
            "another disk"
        );
    }
}
