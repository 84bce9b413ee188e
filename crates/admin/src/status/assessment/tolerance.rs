//! The part of the assessment that counts acceptors and learners: how many are up, whether they
//! have a quorum, and if not, why. `status/tolerance_text.rs` words the result.
//!
//! With flexible quorums, a new leader needs a Phase-1 quorum, which may be larger than the Phase-2
//! quorum that the present leader needs. Only learners have the slots that acceptors have dropped.
//! So a learner counts if it has synced all of those (S8, S11).

use serde::Serialize;
use synod_protocol::advice::{Deployment, Remedy};
use synod_protocol::membership::redundancy::CAUGHT_UP_SLOTS;
use synod_protocol::message::{AcceptorStatus, Formation, Status};
use synod_protocol::{AcceptorId, NodeId, Slot};

use crate::status::facts::Facts;
use crate::status::topology;

/// The fault tolerance of the acceptors.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct AcceptorTolerance {
    /// How many acceptors the cluster has.
    pub count: usize,
    /// How many must be up to elect a leader and to choose commands.
    pub needed: usize,
    /// How many must be up, with free disk space, to choose commands.
    pub needed_to_choose: usize,
    /// How many are up and open in the same cluster.
    pub open: usize,
    /// How many are up but not open (see `synod admin form` and `change`).
    pub unformed: usize,
    /// Whether commands can be chosen.
    pub quorum: bool,
    /// Whether a new leader could be elected.
    pub electable: bool,
    /// How many more may fail before no leader can be elected or nothing can be chosen. Counts only
    /// acceptors that have nearly all chosen slots.
    pub more_failures: usize,
    /// Acceptors that are up but lack many chosen slots.
    pub behind: Vec<LaggingAcceptor>,
    /// Acceptors whose disks are full.
    pub full: Vec<String>,
    /// Acceptors that are up but don't vote, while others do: they aren't open, or the leader
    /// doesn't reach them. Each with the reason, or with the command that opens it.
    pub waiting: Vec<String>,
}

/// An acceptor that lacks chosen slots.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct LaggingAcceptor {
    /// The acceptor.
    pub id: String,
    /// How many slots it lacks.
    pub slots: u64,
}

/// Why the acceptors have no quorum.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NoQuorum {
    /// None is open, and some wait for a formation.
    NotFormed,
    /// Enough are open, but too few have free disk space.
    FullDisks,
    /// Enough are open, but too few of them can vote.
    NotVoting,
    /// Too few are open.
    TooFew,
}

impl AcceptorTolerance {
    /// Counts the acceptors. `chosen` is the highest slot that is known to be chosen.
    pub(crate) fn of(facts: &Facts, leader: Option<NodeId>, chosen: u64) -> AcceptorTolerance {
        let quorums = &facts.cluster.quorums;
        let voters = Vec::from_iter(facts.open_acceptors());
        let unopened = Vec::from_iter(facts.acceptors().filter(|(_, it)| it.formation.cluster().is_none()));
        let full = Vec::from_iter(voters.iter().filter(|(_, it)| it.full).map(|(id, _)| id.to_string()));

        // The unreached acceptors are presumed to vote.
        let presumed = voters.len() + topology::acceptors(&facts.unreached).count();
        let electable = presumed >= quorums.phase1();
        let quorum = presumed - full.len() >= quorums.phase2() && (electable || leader.is_some());

        let mut waiting = Vec::new();
        if !voters.is_empty() {
            waiting.extend(unopened.iter().map(|(id, status)| how_to_open(facts, *id, status, quorum)));
        }
        if let Some(leader) = leader {
            let peers = Vec::from_iter(facts.reports.get(&leader).into_iter().flat_map(topology::unreached));
            let lost = voters.iter().filter(|(id, _)| peers.contains(&(*id).into()));
            waiting.extend(lost.map(|(id, _)| format!("the leader {leader} doesn't reach {id}")));
        }

        let lags =
            voters.iter().map(|(id, it)| LaggingAcceptor { id: id.to_string(), slots: chosen - it.held.0 });
        AcceptorTolerance {
            count: quorums.count(),
            needed: quorums.phase1().max(quorums.phase2()),
            needed_to_choose: quorums.phase2(),
            open: voters.len(),
            unformed: unopened.len(),
            quorum,
            electable,
            more_failures: 0,
            behind: lags.filter(|lag| lag.slots > CAUGHT_UP_SLOTS).collect(),
            full,
            waiting,
        }
    }

    /// Why there is no quorum, if there is none.
    pub(crate) fn no_quorum(&self) -> Option<NoQuorum> {
        if self.quorum {
            None
        } else if self.open == 0 && self.unformed > 0 {
            Some(NoQuorum::NotFormed)
        } else if self.open < self.needed {
            Some(NoQuorum::TooFew)
        } else if self.full.is_empty() {
            Some(NoQuorum::NotVoting)
        } else {
            Some(NoQuorum::FullDisks)
        }
    }
}

/// The advice for an acceptor that is up, but not open.
fn how_to_open(facts: &Facts, id: AcceptorId, status: &AcceptorStatus, has_quorum: bool) -> String {
    let deployment = Deployment::of(&facts.cluster.name);
    let remedy = if status.formation != Formation::Empty {
        Remedy::FinishFormation.worded(deployment)
    } else if has_quorum {
        format!("check its --data-dir and mount, or if its disk is lost, run {}", facts.replacement(id))
    } else {
        // No acceptor can be admitted without a quorum.
        format!(
            "check its --data-dir and mount, or if too many disks are lost, {}",
            Remedy::Recover.worded(deployment)
        )
    };
    format!("{id} hasn't joined the cluster, so it doesn't vote: {remedy}")
}

/// The fault tolerance of the learners. Observers never count.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct LearnerTolerance {
    /// How many learners the cluster has.
    pub count: usize,
    /// How many are up and serve.
    pub up: usize,
    /// How many must have synced a slot before log truncation drops it, however long others are
    /// down.
    pub needed_to_drop: usize,
    /// The highest floor: some acceptor has truncated its log below this slot.
    pub floor: u64,
    /// Learners that are up and have synced all slots that acceptors have dropped.
    pub holders: Vec<String>,
    /// How many more may be lost, with their disks, before data is lost or nobody serves.
    pub more_failures: usize,
}

impl LearnerTolerance {
    /// Counts the learners. One that suspects divergence serves no client, so it isn't up.
    pub(crate) fn of(facts: &Facts) -> LearnerTolerance {
        let floor = facts.open_acceptors().map(|(_, status)| status.floor).max().unwrap_or(Slot::ZERO);
        let serving = Vec::from_iter(facts.statuses().filter_map(|(node, status)| {
            let (NodeId::Learner(id), Status::Learner(status)) = (node, status) else { return None };
            (facts.cluster.learners.contains_key(&id) && !status.in_doubt).then_some((id, status.synced))
        }));
        let holders = serving.iter().filter(|(_, synced)| synced.next() >= floor);

        let count = facts.cluster.learners.len();
        LearnerTolerance {
            count,
            up: serving.len(),
            // One more than may be lost of `count`: f_l + 1.
            needed_to_drop: count.saturating_sub(1) / 2 + 1,
            floor: floor.0,
            more_failures: 0,
            holders: holders.map(|(id, _)| id.to_string()).collect(),
        }
    }
}

#[cfg(test)]
mod tests;
