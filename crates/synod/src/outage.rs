//! Finds the cause of a timeout.
//!
//! A client talks only to proposers and learners, so it can't tell why they are silent. After a
//! timeout, `synod` therefore polls all members, as `synod status` does.

use std::time::Duration;

use synod_operator::status::{self, ClusterStatus};
use synod_protocol::Cluster;

/// The longest time by which the poll may delay an error.
const MAX_POLL_TIME: Duration = Duration::from_secs(3);

/// The members whose absence keeps the cluster from serving.
#[derive(Debug, thiserror::Error)]
#[error("{cause}")]
pub(crate) struct Outage {
    cause: String,
    /// What the user can do about it.
    pub(crate) remedy: &'static str,
}

impl Outage {
    /// Polls the members, for no longer than the failed request's `deadline`. Returns `None` if no
    /// absent members explain a timeout.
    pub(crate) async fn find(cluster: &Cluster, deadline: Duration) -> Option<Outage> {
        // A user's certificate doesn't allow status requests, so all members would seem to be down.
        if !matches!(synod_link::own_user(cluster), Ok(None)) {
            return None;
        }
        let status = tokio::time::timeout(deadline.min(MAX_POLL_TIME), status::status(cluster)).await;
        Outage::of(&status.ok()?)
    }

    fn of(status: &ClusterStatus) -> Option<Outage> {
        let members = |role: char, is_up: bool| {
            let found = status.processes.iter().filter(|it| it.id.starts_with(role) && it.up == is_up);
            Vec::from_iter(found.map(|it| it.id.as_str()))
        };

        // If no learner answers, the client's own error has the reason for each of them.
        if members('l', true).is_empty() {
            return None;
        }

        let (up, count, needed) = (members('a', true).len(), status.acceptors.count, status.acceptors.needed);
        if up < needed && (up < status.acceptors.needed_to_choose || status.leader.is_none()) {
            let down = members('a', false).join(", ");
            return Some(Outage {
                cause: format!(
                    "the cluster has no quorum ({up} of {count} acceptors answer, {needed} needed; no answer from {down})"
                ),
                remedy: "start or reconnect the missing acceptors",
            });
        }

        members('p', true).is_empty().then(|| Outage {
            cause: format!("no proposer can be reached (no answer from {})", members('p', false).join(", ")),
            remedy: "start or reconnect a proposer",
        })
    }
}
