//! Finds the cause of a timeout.
//!
//! A client talks only to proposers and learners, so it can't tell why they are silent. After a
//! timeout, `synod` therefore asks every member for its status.

use std::time::Duration;

use synod_operator::ScopedCluster;
use synod_protocol::NodeId;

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
        let silent = |has_role: fn(&NodeId) -> bool| {
            let found = replies.iter().filter(|(node, reply)| has_role(node) && reply.is_err());
            Vec::from_iter(found.map(|(node, _)| node.to_string()))
        };

        // If no learner answers, the client's own error has the reason for each of them.
        if silent(|node| matches!(node, NodeId::Learner(_))).len() == cluster.learners.len() {
            return None;
        }

        let acceptors = silent(|node| matches!(node, NodeId::Acceptor(_)));
        let count = cluster.acceptors.len();
        let up = count - acceptors.len();
        let needed = cluster.quorums.phase1().max(cluster.quorums.phase2());
        if up < needed {
            let names = acceptors.join(", ");
            return Some(Outage {
                cause: format!(
                    "the cluster has no quorum ({up} of {count} acceptors answer, {needed} needed; no answer from {names})"
                ),
                remedy: "start or reconnect the missing acceptors",
            });
        }

        let proposers = silent(|node| matches!(node, NodeId::Proposer(_)));
        (proposers.len() == cluster.proposers.len()).then(|| Outage {
            cause: format!("no proposer can be reached (no answer from {})", proposers.join(", ")),
            remedy: "start or reconnect a proposer",
        })
    }
}
