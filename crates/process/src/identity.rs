//! Which cluster a proposer or learner belongs to, and which acceptors' disks it may trust (S12).
//!
//! Proposers and learners keep nothing that names their cluster, so they *adopt* one: a Phase-1
//! quorum of its members, as they themselves tell who these are, must belong to it. Until then they
//! take part in nothing. It is a Phase-1 quorum because they need one for anything they do, and
//! because two formations of the same acceptors can't both have a majority. The highest journal
//! position told for each disk, by itself or by others, is remembered. A hello with a lower
//! position comes from a disk that went back.

use std::collections::BTreeMap;

use synod_protocol::hello::{Members, Standing};
use synod_protocol::{AcceptorId, ClusterId, DiskId, Positions, Rosters, Voter};

/// What follows from an acceptor's hello.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Judgement {
    /// It belongs to the adopted cluster: use the link.
    Member,
    /// Like `Member`; this hello completed the quorum of these members.
    Adopted(ClusterId, Rosters),
    /// It told a cluster, but no quorum has told the same yet. Keep the link ready.
    Waiting,
    /// It isn't open, so it doesn't vote.
    NotFormed,
    /// It belongs to a cluster other than the adopted one.
    Foreign(ClusterId),
    /// Its disk went back.
    RolledBack { disk: DiskId, from: u64, to: u64 },
}

/// What a process that dials acceptors knows of its cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Identity {
    adopted: Option<ClusterId>,
    /// Until one is adopted: the members of each cluster, and the acceptors that belong to it.
    told: BTreeMap<ClusterId, (Rosters, BTreeMap<AcceptorId, DiskId>)>,
    /// The journal positions seen of each disk.
    seen: BTreeMap<DiskId, DiskHistory>,
    /// How far disks have come, as the role has known whenever an acceptor was dialed.
    positions: Positions,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct DiskHistory {
    /// The highest position told.
    highest: u64,
    /// The position that it went back to. The disk stays refused: new records don't bring back what
    /// it forgot.
    back_to: Option<u64>,
}

impl Identity {
    pub(crate) fn adopted(&self) -> Option<ClusterId> {
        self.adopted
    }

    /// Somebody has told the members of its cluster.
    pub(crate) fn consider(&mut self, told: &Members) {
        if let (None, Some(cluster)) = (self.adopted, told.cluster) {
            self.told.entry(cluster).or_default().0.learn(&told.rosters.in_force());
        }
    }

    /// The newest members told of `cluster`.
    pub(crate) fn members_of(&self, cluster: ClusterId) -> Option<&Rosters> {
        self.told.get(&cluster).map(|(rosters, _)| rosters)
    }

    /// Call this before an acceptor is dialed. Returns the positions by which to judge its hello. A
    /// higher one, learned later, may have been reached only after the hello was sent.
    pub(crate) fn dials(&mut self, told: Option<&Positions>) -> Positions {
        told.into_iter().flat_map(Positions::all).for_each(|disk| _ = self.positions.reached(disk));
        self.positions.clone()
    }

    /// Judges the hello of `acceptor`. `known` is from [`Identity::dials`].
    pub(crate) fn judge(&mut self, acceptor: AcceptorId, standing: Standing, known: &Positions) -> Judgement {
        let Standing { cluster, disk, position } = standing;
        if let Some(disk) = disk {
            let seen = self.seen.entry(disk).or_default();
            seen.highest =
                known.all().filter(|at| at.id == disk).map(|at| at.position).fold(seen.highest, u64::max);
            if position < seen.highest {
                seen.back_to.get_or_insert(position);
            }
            if let Some(to) = seen.back_to {
                return Judgement::RolledBack { disk, from: seen.highest, to };
            }
            seen.highest = position;
        }
        for (_, acceptors) in self.told.values_mut() {
            acceptors.remove(&acceptor);
        }
        let (Some(cluster), Some(disk)) = (cluster, disk) else { return Judgement::NotFormed };
        match self.adopted {
            Some(ours) if ours == cluster => Judgement::Member,
            Some(_) => Judgement::Foreign(cluster),
            None => {
                self.told.entry(cluster).or_default().1.insert(acceptor, disk);
                self.count(cluster)
            }
        }
    }

    /// Adopts this cluster, if the acceptors that have told it are a quorum of its newest members.
    pub(crate) fn count(&mut self, cluster: ClusterId) -> Judgement {
        let Some((rosters, acceptors)) = self.told.get(&cluster) else { return Judgement::Waiting };
        let voters: Vec<Voter> = acceptors.iter().map(|(id, disk)| (*id, *disk)).collect();
        if !rosters.is_phase1(&voters) {
            return Judgement::Waiting;
        }
        let rosters = rosters.clone();
        self.adopted = Some(cluster);
        self.told.clear();
        Judgement::Adopted(cluster, rosters)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use synod_protocol::DiskAt;

    impl Identity {
        fn heard(&mut self, acceptor: AcceptorId, standing: Standing) -> Judgement {
            let known = self.dials(None);
            self.judge(acceptor, standing, &known)
        }
    }

    /// Knows the members of clusters 7 and 8: acceptors from 1 on, each with its own id as disk.
    fn identity(count: u16) -> Identity {
        let mut identity = Identity::default();
        let rosters = crate::tests::formed(&crate::tests::file(count, "host"));
        for id in [7, 8] {
            identity.consider(&Members { cluster: Some(ClusterId(id)), rosters: rosters.clone() });
        }
        identity
    }

    fn told(cluster: Option<u128>, disk: u64, position: u64) -> Standing {
        Standing { cluster: cluster.map(ClusterId), disk: Some(DiskId(disk)), position }
    }

    fn adopts(heard: Judgement, cluster: u128) -> bool {
        matches!(heard, Judgement::Adopted(adopted, _) if adopted == ClusterId(cluster))
    }

    #[test]
    fn s12_a_cluster_is_adopted_only_by_a_quorum_of_its_members() {
        let mut identity = identity(5);
        let mut hear = |acceptor, id| identity.heard(AcceptorId(acceptor), told(id, acceptor.into(), 1));
        assert_eq!(hear(1, Some(7)), Judgement::Waiting);
        assert_eq!(hear(1, Some(7)), Judgement::Waiting, "told again counts once");
        assert_eq!(hear(1, Some(7)), Judgement::Waiting);
        assert_eq!(hear(2, Some(8)), Judgement::Waiting);
        assert_eq!(hear(3, None), Judgement::NotFormed);
        assert_eq!(hear(4, Some(7)), Judgement::Waiting);
        assert!(adopts(hear(5, Some(7)), 7));
        assert_eq!(hear(1, Some(7)), Judgement::Member);
        assert_eq!(hear(2, Some(8)), Judgement::Foreign(ClusterId(8)));
        assert_eq!(hear(3, None), Judgement::NotFormed);
        assert_eq!(identity.adopted(), Some(ClusterId(7)));
    }

    #[test]
    fn s12_what_an_acceptor_takes_back_no_longer_counts() {
        let mut identity = identity(3);
        assert_eq!(identity.heard(AcceptorId(1), told(Some(7), 1, 1)), Judgement::Waiting);
        assert_eq!(identity.heard(AcceptorId(1), told(Some(8), 1, 1)), Judgement::Waiting);
        assert_eq!(identity.heard(AcceptorId(2), told(Some(7), 2, 1)), Judgement::Waiting);
        assert!(adopts(identity.heard(AcceptorId(3), told(Some(7), 3, 1)), 7));
    }

    #[test]
    fn m1_a_disk_that_was_replaced_counts_for_no_cluster() {
        let mut identity = identity(3);
        assert_eq!(identity.heard(AcceptorId(1), told(Some(7), 9, 1)), Judgement::Waiting);
        assert_eq!(identity.heard(AcceptorId(2), told(Some(7), 2, 1)), Judgement::Waiting);
        assert!(adopts(identity.heard(AcceptorId(1), told(Some(7), 1, 1)), 7));
    }

    #[test]
    fn s12_a_position_that_others_remember_holds_for_hellos_dialed_for_since() {
        let mut one = identity(1);
        let mut known = Positions::default();
        known.reached(DiskAt { id: DiskId(1), position: 300 });
        assert!(adopts(one.heard(AcceptorId(1), told(Some(7), 1, 210)), 7));
        let before = one.dials(None);
        // Another acceptor is dialed while the hello is on its way.
        one.dials(Some(&known));
        assert_eq!(
            one.judge(AcceptorId(1), told(Some(7), 1, 290), &before),
            Judgement::Member,
            "sent before"
        );
        for _ in 0..2 {
            assert_eq!(one.heard(AcceptorId(1), told(Some(7), 1, 340)), Judgement::Member);
        }
        let mut other = identity(1);
        other.dials(Some(&known));
        let back = Judgement::RolledBack { disk: DiskId(1), from: 300, to: 299 };
        assert_eq!(other.heard(AcceptorId(1), told(Some(7), 1, 299)), back);
    }

    #[test]
    fn s12_a_disk_that_went_back_is_refused_for_good() {
        let mut identity = identity(1);
        assert!(adopts(identity.heard(AcceptorId(1), told(Some(7), 1, 10)), 7));
        assert_eq!(identity.heard(AcceptorId(1), told(Some(7), 1, 10)), Judgement::Member);
        let back = Judgement::RolledBack { disk: DiskId(1), from: 10, to: 9 };
        assert_eq!(identity.heard(AcceptorId(1), told(Some(7), 1, 9)), back);
        assert_eq!(identity.heard(AcceptorId(1), told(Some(7), 1, 12)), back, "new records don't help");
        assert_eq!(identity.heard(AcceptorId(1), told(Some(7), 6, 1)), Judgement::Member, "another disk");
    }
}
