//! Finds the outage that explains a client's timeout.
//!
//! A client talks only to proposers and learners, so it can't tell why they are silent. This module
//! asks every member for its status, once and briefly, and lets the assessment judge.

use std::collections::BTreeMap;
use std::time::Duration;

use synod_protocol::cluster::is_loopback;
use synod_protocol::message::{PhaseName, Status};

use super::{Assessment, NoQuorum};
use crate::rpc::RpcError;
use crate::scoped_cluster::ScopedCluster;
use crate::status::facts::Facts;
use crate::status::problem::{Problem, ProblemKind, names};
use crate::status::topology::{acceptors, learners, proposers};

/// How long a member may take to answer. It is short, because it delays the error message.
const POLL_TIMEOUT: Duration = Duration::from_secs(1);

/// Polls the members. Returns `None` if their state doesn't explain a timeout.
pub async fn explain_timeout(file: &ScopedCluster) -> Option<Problem> {
    // The members may have changed since the cluster file was written.
    let cluster = match file.affiliation_or_new().own() {
        Some(own) if own.rosters.now.is_known() => file.locate_members(&own.rosters, POLL_TIMEOUT).await,
        _ => file.clone(),
    };
    let poller = cluster.poller_of_members(POLL_TIMEOUT);
    let replies = poller.once(|mut connection| async move { connection.status().await }).await;

    let mut facts = Facts::new(cluster.to_cluster(), BTreeMap::new(), BTreeMap::new());
    facts.detect_stop(
        replies.iter().map(|(node, reply)| (*node, reply.as_ref().err().and_then(RpcError::io_kind))),
    );
    facts
        .answers
        .extend(replies.into_iter().map(|(node, reply)| (node, reply.map_err(|error| error.to_string()))));
    explain(facts)
}

fn explain(mut facts: Facts) -> Option<Problem> {
    // If no learner answers, the client's own error has the reason for each of them.
    let answering = facts.answering();
    if learners(&answering).next().is_none() && !facts.is_stopped {
        return None;
    }

    // A firewall may keep clients from the acceptors. Their silence therefore proves nothing if a
    // proposer leads, or if this host reaches no remote acceptor at all.
    let has_leader =
        facts.statuses().any(|(_, it)| matches!(it, Status::Proposer(it) if it.phase == PhaseName::Leading));
    let is_local = facts.cluster.nodes().all(|(_, address)| is_loopback(address));
    if has_leader || (acceptors(&answering).next().is_none() && !is_local) {
        facts.unreached = acceptors(&facts.down()).collect();
    }

    let outage = Assessment::of(&facts).outage()?.clone();
    let down = facts.down();
    let silent = match outage.kind {
        ProblemKind::NoQuorum if facts.tabulate().acceptors.no_quorum() == Some(NoQuorum::TooFew) => {
            names(acceptors(&down))
        }
        ProblemKind::NoProposer => names(proposers(&down)),
        ProblemKind::NoAnswer | ProblemKind::NoQuorum | ProblemKind::NoLearner => Vec::new(),
        // An election ends by itself, and the other outages make a request fail with their reason.
        _ => return None,
    };
    if silent.is_empty() {
        return Some(outage);
    }

    // This host may be on the small side of a partition, so the silent members may be serving.
    let text = format!("{}; no answer from {}", outage.text, silent.join(", "));
    Some(Problem { text, ..outage }.fixed_by("start or reconnect the missing processes"))
}

#[cfg(test)]
mod tests {
    use synod_protocol::cluster::tables;
    use synod_protocol::{Cluster, NodeId, Slot};

    use super::*;
    use crate::status::tests::{acceptor, leading, learner, open};

    /// The outage if only the named members of a cluster on `host` answer. The acceptors have
    /// discarded the slots below 10, and the learners have applied the slots in `applied`.
    fn outage(host: &str, answering: &str, has_leader: bool, applied: [u64; 2]) -> Option<Problem> {
        let mut ports = 7001..;
        let tables = tables((3, 1, 2), |_| format!("{host}:{}", ports.next().unwrap()));
        let cluster = Cluster::parse(&format!("name = \"t\"\ntls = \"keys\"\n{tables}"), &[]).unwrap();

        let nodes =
            cluster.nodes().map(|(node, _)| node).filter(|node| answering.contains(&node.to_string()));
        let answers = BTreeMap::from_iter(nodes.map(|node| {
            let mut status = match node {
                NodeId::Learner(id) => Status::Learner(learner(applied[usize::from(id.0) - 1])),
                NodeId::Proposer(_) => leading(5, 1),
                _ => acceptor(open(7)),
            };
            match &mut status {
                Status::Acceptor(acceptor) => acceptor.floor = Slot(10),
                Status::Proposer(proposer) if !has_leader => proposer.phase = PhaseName::Probing,
                _ => {}
            }
            (node, Ok(status))
        }));
        explain(Facts::new(cluster, answers, BTreeMap::new()))
    }

    fn kind(host: &str, answering: &str, has_leader: bool) -> Option<ProblemKind> {
        outage(host, answering, has_leader, [20, 20]).map(|outage| outage.kind)
    }

    #[test]
    fn acceptors_behind_a_firewall_are_not_an_outage() {
        for (answering, has_leader) in [("p1 l1", true), ("p1 l1", false), ("a1 p1 l1", true)] {
            assert_eq!(kind("db.test", answering, has_leader), None, "a firewall is taken for an outage");
        }
        assert_eq!(kind("db.test", "l1", false), Some(ProblemKind::NoProposer));
    }

    #[test]
    fn learners_that_all_lack_discarded_slots_are_an_outage() {
        let text = |applied| outage("db.test", "a1 a2 p1 l1 l2", true, applied).map(|outage| outage.text);
        assert!(text([0, 8]).unwrap().contains("(l1, l2) are empty or outdated"));
        assert_eq!(text([0, 9]), None);
    }

    #[test]
    fn silent_members_may_be_beyond_a_partition() {
        let advice = |answering| outage("db.test", answering, false, [20, 20]).unwrap().to_string();
        assert!(
            advice("a1 p1 l1").ends_with("no answer from a2, a3; start or reconnect the missing processes")
        );
        assert!(advice("a1 a2 l1").ends_with("no answer from p1; start or reconnect the missing processes"));
    }

    #[test]
    fn a_lost_quorum_is_an_outage() {
        assert_eq!(kind("db.test", "a1 p1 l1", false), Some(ProblemKind::NoQuorum));
        assert_eq!(kind("127.0.0.1", "p1 l1", false), Some(ProblemKind::NoQuorum));
        assert_eq!(kind("db.test", "a1 a2 p1 l1", false), None);
    }
}
