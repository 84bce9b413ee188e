//! Determines for `synod status` which of the answering processes belong to the cluster. Each
//! process names its cluster in the handshake.
//!
//! A process that belongs to another cluster, or to none yet, has no connections with the members.
//! So it looks idle, and all its links look broken. This module reports the real cause instead of
//! those symptoms.

use std::collections::BTreeMap;

use synod_protocol::policy::{Caller, Reason, Verdict, judge};
use synod_protocol::{ClusterId, HealthReport, NodeId, Profile, Sightings};

use crate::scoped_cluster::ScopedCluster;

/// Returns the members at whose addresses another cluster answers, each with the reason. These
/// members count as down.
///
/// After a restore, a proposer or learner may still belong to the old cluster. Such a process isn't
/// returned here, because `Belonging::problem` reports it.
pub(super) fn taken_addresses(
    cluster: &ScopedCluster,
    found: &[(NodeId, &Profile)],
) -> BTreeMap<NodeId, String> {
    let affiliation = cluster.affiliation_or_new();
    let own = affiliation.own();
    let seen = sightings(found.iter().map(|(node, cluster)| (*node, (*cluster).clone())));

    let objection = |other: &Profile| match judge(Caller::Observer(own.as_ref(), other), &seen) {
        Verdict::Refuse(reason) => Some(reason.to_string()),
        Verdict::Stay | Verdict::Move(..) | Verdict::Wait(_) => affiliation.doubt(),
    };
    found.iter().filter_map(|(node, other)| Some((*node, objection(other)?))).collect()
}

/// Builds the input for `judge`: which cluster was seen at each node. The addresses are left empty,
/// because `judge` doesn't use them for `synod status`.
fn sightings(found: impl Iterator<Item = (NodeId, Profile)>) -> Sightings {
    let mut seen = Sightings::default();
    found.for_each(|(node, cluster)| seen.record(node, "", Some(cluster)));
    seen
}

/// The cluster that each process has named in its handshake.
#[derive(Debug, Default)]
pub(super) struct Belonging(BTreeMap<NodeId, Option<ClusterId>>);

impl Belonging {
    pub(super) fn insert(&mut self, node: NodeId, cluster: Option<ClusterId>) {
        self.0.insert(node, cluster);
    }

    /// If `node` belongs to a different cluster than the acceptors, returns that as a reason.
    fn left_over(&self, node: NodeId) -> Option<Reason> {
        let own = Profile::new((*self.0.get(&node)?)?);
        let seen = sightings(self.0.iter().filter_map(|(node, id)| Some((*node, Profile::new((*id)?)))));
        if let Verdict::Wait(reason) = judge(Caller::Observer(None, &own), &seen) {
            Some(reason)
        } else {
            None
        }
    }

    /// Whether `node` may be part of the cluster: either it reports that it is, or it hasn't
    /// answered.
    pub(super) fn is_member(&self, node: NodeId) -> bool {
        self.0.get(&node).is_none_or(|own| own.is_some() && !self.is_foreign(node))
    }

    /// Whether `node` is a proposer or learner that belongs to a different cluster than the
    /// acceptors.
    pub(super) fn is_foreign(&self, node: NodeId) -> bool {
        !matches!(node, NodeId::Acceptor(_)) && self.left_over(node).is_some()
    }

    /// The text for the status row of a proposer or learner that isn't part of the formed cluster.
    pub(super) fn problem(&self, node: NodeId) -> Option<String> {
        let is_formed = self.0.iter().any(|(node, id)| matches!(node, NodeId::Acceptor(_)) && id.is_some());
        match (node, self.left_over(node)) {
            (NodeId::Proposer(_), Some(reason)) => Some(format!("{reason}, and can't lead: restart it")),
            (NodeId::Learner(_), Some(reason)) => {
                Some(format!("{reason}, and can't serve: restart it with another data directory"))
            }
            (NodeId::Proposer(_) | NodeId::Learner(_), None) if is_formed && self.0.get(&node)?.is_none() => {
                Some(
                    "it takes no part yet: since it started, it hasn't reached a quorum of a formed cluster's acceptors"
                        .into(),
                )
            }
            _ => None,
        }
    }

    /// Removes a reported link problem if one end of the link belongs to another cluster, or to
    /// none. Such a link is expected to be down. Problems with peers that haven't answered are
    /// kept.
    pub(super) fn drop_explained(&self, reports: &mut BTreeMap<NodeId, HealthReport>) {
        let cluster_of = |node| self.0.get(&node).copied();
        for (node, report) in reports {
            report.symptoms.retain(|symptom| {
                let theirs = symptom.peer().and_then(cluster_of);
                theirs.is_none_or(|theirs| theirs.is_some() && Some(theirs) == cluster_of(*node))
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use synod_protocol::{AcceptorId, LearnerId, ProposerId, Symptom};

    use super::*;

    const A1: NodeId = NodeId::Acceptor(AcceptorId(1));
    const A2: NodeId = NodeId::Acceptor(AcceptorId(2));
    const P1: NodeId = NodeId::Proposer(ProposerId(1));
    const L1: NodeId = NodeId::Learner(LearnerId(1));

    /// What is said of p1, and the peers that it is still said not to reach.
    fn of_p1(clusters: [Option<u128>; 4]) -> (String, Vec<NodeId>) {
        let belonging =
            Belonging([A1, A2, P1, L1].into_iter().zip(clusters.map(|it| it.map(ClusterId))).collect());
        let mut report = HealthReport::default();
        report.symptoms = [A1, A2, L1].map(Symptom::Unreachable).into();
        let mut reports = BTreeMap::from([(P1, report)]);
        belonging.drop_explained(&mut reports);
        let peers = reports[&P1].symptoms.iter().filter_map(Symptom::peer).collect();
        (belonging.problem(P1).unwrap_or_default(), peers)
    }

    #[test]
    fn s12_a_link_is_blamed_only_between_processes_of_one_cluster() {
        let (ours, other) = (Some(1), Some(2));
        assert_eq!(of_p1([None; 4]), (String::new(), vec![]), "not formed");
        assert_eq!(of_p1([ours; 4]), (String::new(), vec![A1, A2, L1]));
        assert_eq!(of_p1([ours, None, ours, other]), (String::new(), vec![A1]));
        let (problem, peers) = of_p1([ours, ours, other, ours]);
        assert!(problem.contains("can't lead") && peers.is_empty(), "{problem}");
        let (problem, peers) = of_p1([ours, ours, None, ours]);
        assert!(problem.contains("no part yet") && peers.is_empty(), "{problem}");
    }
}
