//! The cast of a sandbox: how many processes of each role it has.

use synod_acceptor::Record;
use synod_protocol::{
    AcceptorId, ClientId, Cluster, ClusterId, DiskId, LearnerId, NodeId, ProposerId, Roster, Rosters, Slot,
};

use super::actor::Disk;

/// Bits of the one formation that all sandboxes have.
const FORMATION: u128 = 1;

/// A cluster as it is after its formation.
pub(crate) struct Formed {
    pub(crate) cluster: Cluster,
    pub(crate) rosters: Rosters,
    pub(crate) id: ClusterId,
}

impl Formed {
    pub(crate) fn new(acceptors: u16, proposers: u16, learners: u16) -> Formed {
        let cluster = Cluster::example((acceptors, proposers, learners.max(1)), "[tuning]\nthrifty_ms = 0");
        let disks = cluster.acceptors.keys().map(|id| (*id, DiskId(id.0.into()))).collect();
        let rosters = Rosters::formed(Roster::first(&cluster, disks));
        Formed { id: rosters.now.cluster(FORMATION, &cluster.limits), cluster, rosters }
    }

    /// The disk of an acceptor that has promised nothing yet.
    pub(crate) fn disk(&self, acceptor: AcceptorId) -> Disk {
        let mut disk = Disk::empty(acceptor);
        let (limits, rosters) = (self.cluster.limits_hash(), self.rosters.clone());
        disk.0.apply(&Record::Joined { disk: DiskId(acceptor.0.into()), cluster: self.id, limits, rosters });
        disk
    }
}

/// How many processes of each role a sandbox has.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Cast {
    pub(crate) clients: u16,
    pub(crate) proposers: u16,
    pub(crate) acceptors: u16,
    #[serde(default)]
    pub(crate) learners: u16,
    /// Whether proposers and acceptors are a coordinator and participants of two-phase commit.
    #[serde(default)]
    pub(crate) two_phase: bool,
    /// The slot of the first order: 1 or 2.
    #[serde(default = "released_first_slot")]
    pub(crate) first_slot: Slot,
}

/// The goals of lessons that were written without `first_slot` count from this slot.
fn released_first_slot() -> Slot {
    Slot(2)
}

impl Cast {
    pub(super) fn check(self) -> Result<(), &'static str> {
        let Cast { clients, proposers, acceptors, learners, two_phase, first_slot } = self;
        let check_length =
            (1..=3).contains(&clients) && (1..=3).contains(&proposers) && (1..=7).contains(&acceptors);
        if !check_length || learners > 3 || (learners == 0 && !two_phase) {
            return Err(
                "a cast must have 1 to 3 clients, 1 to 3 proposers, 1 to 7 acceptors and 1 to 3 learners",
            );
        }
        if two_phase && (proposers, learners) != (1, 0) {
            return Err("two-phase commit needs exactly 1 proposer and no learners");
        }
        if !(1..=2).contains(&first_slot.0) {
            return Err("`first_slot` is 1 or 2");
        }
        Ok(())
    }

    /// Everybody, from the clients to the learners.
    pub(crate) fn nodes(&self) -> Vec<NodeId> {
        let clients = (1..=self.clients).map(|id| ClientId(id.into()).into());
        let proposers = (1..=self.proposers).map(|id| ProposerId(id).into());
        let acceptors = (1..=self.acceptors).map(|id| AcceptorId(id).into());
        let learners = (1..=self.learners).map(|id| LearnerId(id).into());
        clients.chain(proposers).chain(acceptors).chain(learners).collect()
    }
}
