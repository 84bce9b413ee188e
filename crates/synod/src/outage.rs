//! Finds the cause of a timeout.
//!
//! A client talks only to proposers and learners, so it can't tell why they are silent. After a
//! timeout, `synod` therefore asks every member for its status.

use std::time::Duration;

use synod_admin::ScopedCluster;
use synod_console::stopped_cluster::is_nothing_running;
use synod_protocol::cluster::is_loopback;
use synod_protocol::message::{PhaseName, Status};
use synod_protocol::{Cluster, NodeId};

/// How long a member may take to answer. It is short, because it delays the error message.
const POLL_TIMEOUT: Duration = Duration::from_secs(1);

/// The missing members or missing data that keep the cluster from serving.
#[derive(Debug, thiserror::Error)]
#[error("{cause}")]
pub(crate) struct Outage {
    cause: String,
    /// What the user can do about it.
    pub(crate) remedy: &'static str,
    /// Whether a warning has already given the cause and the remedy.
    pub(crate) is_reported: bool,
}

impl Outage {
    /// Polls the members. Returns `None` if their state doesn't explain a timeout.
    pub(crate) async fn find(file: &ScopedCluster, has_warned_stopped: bool) -> Option<Outage> {
        if is_nothing_running(file) {
            return Some(Outage {
                cause: "nothing is running at the addresses in the cluster file".into(),
                remedy: "start the cluster again the way it was started before, with the same data directories",
                is_reported: has_warned_stopped,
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

        let statuses =
            Vec::from_iter(replies.iter().filter_map(|(node, reply)| Some((*node, reply.as_ref().ok()?))));
        let answering = statuses.iter().map(|(node, _)| *node);
        let has_leader = replies.iter().any(
            |(_, reply)| matches!(reply, Ok(Status::Proposer(status)) if status.phase == PhaseName::Leading),
        );
        Outage::explain(&cluster, &Vec::from_iter(answering), has_leader)
            .or_else(|| Outage::of_learner_data(&statuses))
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
                is_reported: false,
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
            is_reported: false,
        })
    }

    /// Finds out whether all learners that answer are left behind: each needs slots that the
    /// acceptors have discarded, and none is fetching a snapshot.
    fn of_learner_data(statuses: &[(NodeId, &Status)]) -> Option<Outage> {
        let floors = statuses.iter().filter_map(|(_, status)| match status {
            Status::Acceptor(acceptor) => Some(acceptor.floor),
            _ => None,
        });
        let floor = floors.max()?;

        let mut names = Vec::new();
        for (node, status) in statuses {
            let Status::Learner(learner) = status else { continue };
            if learner.applied.next() >= floor || learner.transfer.is_some() {
                return None;
            }
            names.push(node.to_string());
        }

        (!names.is_empty()).then(|| Outage {
            cause: format!(
                "the learners that answer ({}) are empty or outdated, and the acceptors have discarded the \
                 writes that they lack",
                names.join(", ")
            ),
            remedy: "start each learner with the data directory that it had before (check --data-dir and mounts)",
            is_reported: false,
        })
    }
}

#[cfg(test)]
mod tests {
    use synod_protocol::cluster::tables;
    use synod_protocol::message::{AcceptorStatus, Formation, LearnerStatus};
    use synod_protocol::{AcceptorId, Ballot, LearnerId, Slot};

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

    /// An acceptor that has discarded the slots below `floor`.
    fn acceptor(floor: u64) -> Status {
        Status::Acceptor(AcceptorStatus {
            formation: Formation::Empty,
            promised: Ballot::NONE,
            silent: false,
            floor: Slot(floor),
            held: Slot(floor),
            highest: Slot(floor),
            full: false,
        })
    }

    fn learner(applied: u64) -> Status {
        Status::Learner(LearnerStatus {
            applied: Slot(applied),
            known: Slot(applied),
            chain: 0,
            keys: 0,
            bytes: 0,
            sessions: 0,
            waiting_reads: 0,
            leader: Ballot::NONE,
            synced: Slot(applied),
            engine: "memory".into(),
            full: false,
            in_doubt: false,
            transfer: None,
            serving: None,
            total: None,
        })
    }

    #[test]
    fn learners_that_all_lack_discarded_slots_are_an_outage() {
        let cause = |[first, second]: [u64; 2]| {
            let statuses = [
                (AcceptorId(1).into(), &acceptor(10)),
                (LearnerId(1).into(), &learner(first)),
                (LearnerId(2).into(), &learner(second)),
            ];
            Outage::of_learner_data(&statuses).map(|outage| outage.cause)
        };

        assert!(cause([0, 8]).unwrap().contains("(l1, l2) are empty or outdated"));
        assert_eq!(cause([0, 9]), None);
    }

    #[test]
    fn a_lost_quorum_is_an_outage() {
        assert!(cause("db.test", "a1 p1 l1", false).unwrap().contains("no quorum (1 of 3"));
        assert!(cause("127.0.0.1", "p1 l1", false).unwrap().contains("no quorum (0 of 3"));
        assert_eq!(cause("db.test", "a1 a2 p1 l1", false), None);
    }
}
