//! What a cluster can still bear, given which members work and how the network is cut. Unlike
//! `synod status`, this needn't wait until the processes have noticed a fault.

use std::collections::BTreeSet;
use std::fmt;

use synod_protocol::message::Status;
use synod_protocol::{Cluster, NodeId};

use super::readiness::highest_floor;
use super::status_poller::serves;
use super::supervisor::ClusterState;
use crate::local_cluster::RoleKind;
use crate::network::Partition;

/// The members that work, on the best side of a partition. It prints as a sentence.
pub(crate) struct Tolerance {
    members: Cluster,
    working: BTreeSet<NodeId>,
    is_cut: bool,
}

impl Tolerance {
    pub(crate) fn of(state: &ClusterState) -> Tolerance {
        let works = |node| match state.statuses.get(&node) {
            _ if state.is_supervised(node) && !state.fleet.is_up(node) => false,
            // A learner that only lacks a leader isn't what keeps the cluster from serving.
            Some(Status::Learner(learner)) => {
                learner.transfer.is_none()
                    && !learner.in_doubt
                    && learner.applied.next() >= highest_floor(state)
            }
            Some(status @ Status::Acceptor(acceptor)) => serves(status) && !acceptor.full,
            Some(Status::Proposer(_)) => true,
            None => false,
        };
        Tolerance::new(&state.members(), works, &state.partition().borrow())
    }

    fn new(members: &Cluster, works: impl Fn(NodeId) -> bool, partition: &Partition) -> Tolerance {
        let nodes = || members.nodes().map(|(node, _)| node);
        let side_of = |one| Tolerance {
            members: members.clone(),
            working: nodes().filter(|other| works(*other) && !partition.separates(one, *other)).collect(),
            is_cut: !partition.is_whole(),
        };
        let rank = |side: &Tolerance| (side.voters(), side.working.len());
        nodes().map(side_of).max_by_key(rank).expect("a cluster has members")
    }

    /// Whether `node` works, and isn't cut off.
    pub(crate) fn counts_on(&self, node: NodeId) -> bool {
        self.working.contains(&node)
    }

    /// The working acceptors, without those that are still joining.
    fn voters(&self) -> usize {
        self.members.quorums.acceptors().filter(|id| self.counts_on((*id).into())).count()
    }

    fn count(&self, kind: RoleKind) -> usize {
        self.working.iter().filter(|node| RoleKind::of(**node) == Some(kind)).count()
    }
}

impl fmt::Display for Tolerance {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let quorums = &self.members.quorums;
        let needed = quorums.phase1().max(quorums.phase2());
        let voters = self.voters();
        let proposers = self.count(RoleKind::Proposer);
        let learners = self.count(RoleKind::Learner);

        if self.is_cut {
            f.write_str("on the side with most acceptors, ")?;
        }
        write!(f, "{voters} of {} acceptors vote ({needed} needed)", quorums.count())?;
        if voters < quorums.phase2() {
            f.write_str(": no quorum, so writes wait")
        } else if proposers == 0 {
            f.write_str(", but no proposer runs, so writes wait")
        } else if learners == 0 {
            f.write_str(", but no learner serves, so calls wait")
        } else if voters < needed {
            f.write_str(": no quorum for elections and reads")
        } else {
            let spare = |count: usize, role| format!("{count} {role}{}", if count == 1 { "" } else { "s" });
            let acceptors = spare(voters - needed, "acceptor");
            let proposers = spare(proposers - 1, "proposer");
            let learners = spare(learners - 1, "learner");
            write!(f, ": {acceptors}, {proposers} and {learners} may still fail")
        }
    }
}
