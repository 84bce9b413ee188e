//! Determines which cluster a proposer or learner belongs to, and which acceptors' disks it may
//! trust. This upholds rule S12: each process knows its cluster, and a disk that has lost votes
//! isn't counted. The evidence comes from each acceptor's *hello*, its first frame on a connection,
//! which names its cluster, its disk and its disk position.
//!
//! # Adoption
//!
//! After each start, a proposer or learner takes part in nothing until it has *adopted* a cluster.
//! `neighbours.rs` says which cluster it intends to join. The process adopts that cluster once a
//! Phase-1 quorum of the cluster's newest roster claims to belong to it. This wait costs little,
//! because elections and quorum reads need such a quorum anyway. And it prevents a split: if the
//! same acceptors were formed twice, only one of the two clusters can have a majority.
//!
//! There is a shortcut for a process whose data already names its cluster. The process adopts that
//! cluster as soon as one acceptor reports a live leader, because a leader has such a quorum. So a
//! learner that restarts and reaches only a minority of the acceptors can still serve. Another
//! learner then relays its quorum reads.
//!
//! # Early clients
//!
//! A client that connects before adoption is *early*. It isn't told the cluster's ID, so it can't
//! notice if the cluster was restored since it opened its session. Its session ID may then belong
//! to another client in the restored cluster. So an early client must reconnect before it uses a
//! session here.
//!
//! # Rolled-back disks
//!
//! This module remembers the highest position of each disk, as reported by the disk's acceptor or
//! by other processes. A hello with a lower position comes from a disk that was rolled back. For
//! example, if a2 once reported position 500 and reconnects with 400, it has lost votes.
//!
//! Copies of a data directory have the same disk ID. They are told apart by their *starts*: each
//! time that a server starts, it adds a random ID to a list in its directory. For example, if a
//! directory with the starts `1, 2` is copied and both are started, their lists become `1, 2, 3`
//! and `1, 2, 9`.

use std::collections::BTreeMap;

use synod_protocol::transport::handshake::{Members, NodeIdentity};
use synod_protocol::{AcceptorId, ClusterId, DiskId, DiskPositions, NodeId, Rosters, Starts, Voter};

/// Why an early client is disconnected.
pub(super) const EARLY_SESSION: &str = "the client resumed a session before it had learned this cluster's ID";

/// The maximum number of rolled-back copies of one disk that are tracked individually.
const MAX_COPIES: usize = 64;

/// The result of verifying an acceptor's hello.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// The peer belongs to the adopted cluster: use the link.
    Member,
    /// Like `Member`, but the cluster has only just been adopted, with these rosters.
    Adopted(ClusterId, Rosters),
    /// The acceptor's cluster can't be adopted yet. Keep the connection, but don't use it for now.
    Waiting,
    /// The acceptor isn't formed, so it doesn't vote.
    NotFormed,
    /// The peer belongs to a cluster other than the adopted one.
    Foreign(ClusterId),
    /// The acceptor's disk was rolled back from position `from` to position `to`.
    RolledBack { disk: DiskId, from: u64, to: u64 },
}

/// The adoption state of a proposer or learner, and what it knows about the acceptors' disks.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Adoption {
    adopted: Option<ClusterId>,
    /// Until a cluster is adopted: the newest rosters of each cluster, and the acceptors that claim
    /// to belong to it.
    candidates: BTreeMap<ClusterId, (Rosters, BTreeMap<AcceptorId, DiskId>)>,
    /// The candidates that must not be adopted, because this process doesn't intend to join them.
    barred: Vec<ClusterId>,
    /// The cluster that this process's data belongs to. It is set only once an acceptor has
    /// reported that this cluster has a leader.
    cluster_with_leader: Option<ClusterId>,
    /// The starts that each acceptor sent with its latest hello.
    starts: BTreeMap<NodeId, Starts>,
    /// The journal positions that have been seen for each disk.
    seen: BTreeMap<DiskId, DiskHistory>,
    /// The highest position of each disk that the role has learned of. It is updated before each
    /// dial.
    positions: DiskPositions,
    /// The connected early clients, and whether each has referred to a session.
    early_clients: BTreeMap<NodeId, bool>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct DiskHistory {
    /// The highest position reported.
    highest: u64,
    /// For each copy of the disk that was found to be rolled back: its starts, and its position at
    /// that time. Such a copy stays refused even if its position catches up, because new records
    /// don't bring back the lost votes. A directory is accepted again only if its starts prove that
    /// it doesn't descend from any of these copies.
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

    /// Records that `peer` has sent a message with a session ID, and returns whether that is
    /// allowed. It isn't allowed for an early client after adoption. Before adoption it is
    /// harmless, because no session exists here yet.
    pub(super) fn on_session(&mut self, peer: NodeId) -> bool {
        let Some(has_named) = self.early_clients.get_mut(&peer) else { return true };
        *has_named = true;
        self.adopted.is_none()
    }

    /// The early clients that have referred to a session.
    pub(super) fn early_sessions(&self) -> Vec<NodeId> {
        self.early_clients.iter().filter(|(_, has_named)| **has_named).map(|(client, _)| *client).collect()
    }

    /// Records the rosters that a process has reported, if no cluster is adopted yet.
    pub(super) fn learn_members(&mut self, reported: &Members) {
        if let (None, Some(cluster)) = (self.adopted, reported.cluster) {
            self.candidates.entry(cluster).or_default().0.merge(&reported.rosters.in_force());
        }
    }

    /// The newest rosters reported for `cluster`. `None` once a cluster is adopted.
    pub(super) fn rosters_of(&self, cluster: Option<ClusterId>) -> Option<&Rosters> {
        self.candidates.get(&cluster?).map(|(rosters, _)| rosters)
    }

    /// Call this before an acceptor is dialed. Returns the positions against which to verify its
    /// hello. Positions that are learned later must not be used: the disk may have reached them
    /// after it sent the hello, and would wrongly look rolled back.
    pub(super) fn positions_before_dial(&mut self, reported: Option<&DiskPositions>) -> DiskPositions {
        reported.into_iter().flat_map(DiskPositions::all).for_each(|disk| _ = self.positions.record(disk));
        self.positions.clone()
    }

    /// Records that an acceptor hears from a leader of `own`, the cluster of this process's data.
    pub(super) fn on_leader_reported(&mut self, own: ClusterId) {
        self.cluster_with_leader = Some(own);
    }

    /// Records the starts of `node`, which `verify` will use for that node's next hello.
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
                // Keep the list bounded. When it is full, add an entry with empty starts. That
                // entry matches every directory, so all later hellos of this disk are refused, and
                // the list stops growing.
                let copy = if seen.rolled_back.len() < MAX_COPIES { starts } else { Starts::default() };
                seen.rolled_back.push((copy, position));
            }
            if let Some(to) = earlier.or(is_behind.then_some(position)) {
                return Verdict::RolledBack { disk, from: seen.highest, to };
            }
            seen.highest = position;
        }

        // This hello replaces the acceptor's earlier claims.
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

    /// Bars the candidates for which `may_adopt` is false, and allows all others.
    pub(super) fn restrict(&mut self, may_adopt: impl Fn(ClusterId) -> bool) {
        self.barred = self.candidates.keys().copied().filter(|id| !may_adopt(*id)).collect();
    }

    /// Adopts `cluster` if the acceptors that claim it are a Phase-1 quorum of its newest rosters.
    /// One acceptor is enough if the cluster is known to have a leader. A barred cluster is never
    /// adopted.
    pub(super) fn try_adopt(&mut self, cluster: ClusterId) -> Verdict {
        let Some((rosters, acceptors)) = self.candidates.get(&cluster) else { return Verdict::Waiting };
        let voters: Vec<Voter> = acceptors.iter().map(|(id, disk)| (*id, *disk)).collect();
        let has_leader =
            self.cluster_with_leader == Some(cluster) && rosters.now.is_known() && !voters.is_empty();
        if !(has_leader || rosters.is_phase1(&voters)) || self.barred.contains(&cluster) {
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
