//! Finds the cause of a timeout.
//!
//! A client talks only to proposers and learners, so it can't tell why they are silent. After a
//! timeout, `synod` therefore asks every member for its status.

use std::time::Duration;

use synod_console::stopped_cluster::is_nothing_running;
use synod_operator::ScopedCluster;
use synod_protocol::cluster::is_loopback;
use synod_protocol::message::{PhaseName, Status};
use synod_protocol::{Cluster, NodeId};

/// How long a member may take to answer. It is short, because it delays the error message.
const POLL_TIMEOUT: Duration = Duration::from_secs(1);

/// The members whose absence keeps the cluster from serving.
#[derive(Debug, thiserror::Error)]
#[error("{cause}")]
pub(crate) struct Outage {
    cause: String,
    /// What the user can do about it.
    pub(crate) remedy: &'static str,
}

impl Outage {
    /// Polls the members. Returns `None` if no absent members explain a timeout.
    pub(crate) async fn find(file: &ScopedCluster) -> Option<Outage> {
        if is_nothing_running(file) {
            return Some(Outage {
                cause: "nothing is running at the addresses in the cluster file".into(),
                remedy: "start the cluster again the way it was started before, with the same data directories",
            });
        }

        // A user's certificate doesn't allow status requests, so all members would seem to be down.
        if !matches!(synod_link::own_user(file), Ok(None)) {
            return None;
        }

        // The members may have changed since the cluster file was written.
        let cluster = match file.affiliation_or_new().own() {
            Some(own) if own.rosters.now.is_known() => file.locate_members(&own.rosters, POLL_TIMEOUT).await,
            _ => file.clone(),
        };
        let poller = cluster.poller_of_members(POLL_TIMEOUT);
        let replies = poller.once(|mut connection| async move { connection.status().await }).await;

        let answering = replies.iter().filter(|(_, reply)| reply.is_ok()).map(|(node, _)| *node);
        let has_leader = replies.iter().any(
            |(_, reply)| matches!(reply, Ok(Status::Proposer(status)) if status.phase == PhaseName::Leading),
        );
        Outage::explain(&cluster, &Vec::from_iter(answering), has_leader)
    }

    fn explain(cluster: &Cluster, answering: &[NodeId], has_leader: bool) -> Option<Outage> {
        let silent = |has_role: fn(&NodeId) -> bool| {
            let found = cluster.nodes().filter(|(node, _)| has_role(node) && !answering.contains(node));
            Vec::from_iter(found.map(|(node, _)| node.to_string()))
        };

        // If no learner answers, the client's own error has the reason for each of them.
        if silent(|node| matches!(node, NodeId::Learner(_))).len() == cluster.learners.len() {
            return None;
        }

        let proposers = silent(|node| matches!(node, NodeId::Proposer(_)));
        if proposers.len() == cluster.proposers.len() {
            return Some(Outage {
                cause: format!("no proposer can be reached (no answer from {})", proposers.join(", ")),
                remedy: "start or reconnect a proposer",
            });
        }

        // A firewall may keep clients from the acceptors. Their silence therefore proves nothing
        // if a proposer leads, or if this host reaches no remote acceptor at all.
        let acceptors = silent(|node| matches!(node, NodeId::Acceptor(_)));
        let count = cluster.acceptors.len();
        let up = count - acceptors.len();
        let is_local = cluster.nodes().all(|(_, address)| is_loopback(address));
        if has_leader || (up == 0 && !is_local) {
            return None;
        }

        let needed = cluster.quorums.phase1().max(cluster.quorums.phase2());
        let names = acceptors.join(", ");
        (up < needed).then(|| Outage {
            cause: format!(
                "the cluster has no quorum ({up} of {count} acceptors answer, {needed} needed; no answer from {names})"
            ),
            remedy: "start or reconnect the missing acceptors",
        })
    }
}

#[cfg(test)]
mod tests {
    use synod_protocol::cluster::tables;

    use super::*;

    /// The cause that is reported if only the named members of a cluster on `host` answer.
    fn cause(host: &str, answering: &str, has_leader: bool) -> Option<String> {
        let mut ports = 7001..;
        let tables = tables((3, 1, 1), |_| format!("{host}:{}", ports.next().unwrap()));
        let cluster = Cluster::parse(&format!("name = \"t\"\ntls = \"keys\"\n{tables}"), &[]).unwrap();

        let nodes = cluster.nodes().map(|(node, _)| node);
        let answering = Vec::from_iter(nodes.filter(|node| answering.contains(&node.to_string())));
        Outage::explain(&cluster, &answering, has_leader).map(|outage| outage.cause)
    }

    #[test]
    fn acceptors_behind_a_firewall_are_not_an_outage() {
        for (answering, has_leader) in [("p1 l1", true), ("p1 l1", false), ("a1 p1 l1", true)] {
            assert_eq!(cause("db.test", answering, has_leader), None, "a firewall is taken for an outage");
        }
        assert!(cause("db.test", "l1", false).unwrap().starts_with("no proposer"));
    }

    #[test]
    fn a_lost_quorum_is_an_outage() {
        assert!(cause("db.test", "a1 p1 l1", false).unwrap().contains("no quorum (1 of 3"));
        assert!(cause("127.0.0.1", "p1 l1", false).unwrap().contains("no quorum (0 of 3"));
        assert_eq!(cause("db.test", "a1 a2 p1 l1", false), None);
    }
}
