//! Assesses whether a supervised cluster can serve requests, and how many more failures it
//! tolerates.
//!
//! `synod status` can report a fault only after the processes have noticed it. The supervisor knows
//! which faults it has injected, so this assessment includes them at once.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use synod_admin::ScopedCluster;
use synod_admin::rpc::Connection;
use synod_admin::status::{Assessment, Facts, ProblemKind};
use synod_protocol::{HealthReport, NodeId, QuorumSystem, Symptom, TroubleKind};

use super::supervisor::{ClusterState, Supervisor};

/// Timeout for a learner's health report, which contains its alarms.
const ALARM_TIMEOUT: Duration = Duration::from_secs(1);

/// An assessment of the cluster's fault tolerance. It is displayed as one sentence.
pub(crate) struct Tolerance {
    quorums: QuorumSystem,
    assessment: Assessment,
}

impl Tolerance {
    /// Assesses the cluster from the results of the latest polls.
    pub(crate) fn of(state: &ClusterState) -> Tolerance {
        Tolerance::new(state, BTreeMap::new())
    }

    /// Like `of`, but also requests the learners' health reports. Those show whether the storage
    /// quota blocks writes, which a status reply doesn't.
    pub(crate) async fn ask(supervisor: &Supervisor) -> Tolerance {
        let members = supervisor.state().members();
        let learners = Vec::from_iter(supervisor.state().learners().map(|(id, _)| NodeId::from(id)));
        let ask = |mut connection: Connection| async move { connection.health().await };
        let replies = ScopedCluster::of(&members).poller(learners, ALARM_TIMEOUT).once(ask).await;

        let reports = replies.into_iter().filter_map(|(node, reply)| Some((node, reply.ok()?)));
        Tolerance::new(&supervisor.state(), reports.collect())
    }

    fn new(state: &ClusterState, mut reports: BTreeMap<NodeId, HealthReport>) -> Tolerance {
        let members = state.members();
        let nodes = || members.nodes().map(|(node, _)| node);
        let partition = state.partition().borrow();
        for node in nodes() {
            // A process may not have noticed the latest `cut` or `heal` yet, so its report about
            // unreachable peers can be outdated. Derive those peers from the partition instead. Of
            // the report's alarms, keep only `NoSpace`, which means that the storage quota blocks
            // writes.
            let report = reports.entry(node).or_default();
            report.troubles.retain(|trouble| trouble.kind == TroubleKind::NoSpace);
            report.symptoms =
                nodes().filter(|peer| partition.separates(node, *peer)).map(Symptom::Unreachable).collect();
        }

        let running = nodes().filter(|node| !state.is_supervised(*node) || state.fleet.is_up(*node));
        let mut statuses = state.member_statuses();
        let answers = running.filter_map(|node| Some((node, Ok(statuses.remove(&node)?)))).collect();
        Tolerance {
            quorums: members.quorums.clone(),
            assessment: Assessment::of(&Facts::new(members, answers, reports)),
        }
    }

    /// Whether `node` is working. During a partition, it must also be on the side with the most
    /// acceptors.
    pub(crate) fn counts_on(&self, node: NodeId) -> bool {
        self.assessment.active.contains(&node)
    }

    /// The number of acceptors that vote.
    pub(crate) fn voters(&self) -> usize {
        self.quorums.acceptors().filter(|id| self.counts_on((*id).into())).count()
    }

    /// Whether the acceptors that vote are a quorum of both phases.
    pub(crate) fn has_quorum(&self) -> bool {
        self.voters() >= self.quorums.phase1().max(self.quorums.phase2())
    }

    /// Whether the cluster answers requests. This is true even if the storage quota is reached,
    /// because reads and deletes still work.
    pub(super) fn is_serving(&self) -> bool {
        self.assessment.outage().is_none_or(|outage| outage.kind == ProblemKind::StoreFull)
    }
}

impl fmt::Display for Tolerance {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Tolerance { quorums, assessment } = self;
        let needed = quorums.phase1().max(quorums.phase2());
        let voters = self.voters();
        if !assessment.sides.is_empty() {
            f.write_str("on the side with most acceptors, ")?;
        }
        write!(f, "{voters} of {} acceptors vote ({needed} needed)", quorums.count())?;

        // Don't mention a missing leader. If an election is possible at all, it will be over before
        // the user's next command.
        let mut kinds = assessment.problems.iter().map(|problem| problem.kind);
        f.write_str(match kinds.find(|kind| *kind != ProblemKind::NoLeader) {
            _ if voters < quorums.phase2() => ": no quorum, so writes wait",
            _ if voters < needed => ": no quorum for elections and reads",
            Some(ProblemKind::NoProposer) => ", but no proposer is running, so writes wait",
            Some(ProblemKind::NoLearner) => ", but no learner is serving, so requests wait",
            Some(ProblemKind::StoreFull) => ", but the store is full, so puts fail",
            _ => {
                let spare =
                    |count: usize, role| format!("{count} {role}{}", if count == 1 { "" } else { "s" });
                let acceptors = spare(assessment.spare.acceptors, "acceptor");
                let proposers = spare(assessment.spare.proposers, "proposer");
                let learners = spare(assessment.spare.learners, "learner");
                if assessment.spare.acceptors == 0 {
                    return write!(
                        f,
                        ": no more acceptors may fail; the cluster can still lose {proposers} and {learners}"
                    );
                }
                return write!(f, ": the cluster can still lose {acceptors}, {proposers} and {learners}");
            }
        })
    }
}
