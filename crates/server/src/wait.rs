//! The reasons for which a server may have to wait before it can serve, with their log messages and
//! retry intervals.

use std::path::PathBuf;
use std::time::Duration;

use synod_admin::membership::Obstacle;
use synod_protocol::advice::{Deployment, ROUTINE_WAIT, Remedy};
use tokio::time::{Instant, sleep};
use tracing::{info, warn};

/// How long a voting member that has lost its data waits for a quorum to answer, before it exits.
/// It waits because the quorum may have a newer member list, in which this member was replaced.
pub(crate) const QUORUM_WAIT: Duration = Duration::from_secs(10);
/// The retry interval while a member waits to replace its lost disk. It is long, because each retry
/// connects to all members.
const REPLACEMENT_POLL: Duration = Duration::from_secs(2);
/// How long a wait lasts before it is logged.
const QUIET_TIME: Duration = Duration::from_secs(2);

/// The reason why a server can't continue yet. The strings in the variants are only for log
/// messages.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Wait {
    #[error("a new cluster needs all its members, and these don't answer: {}. To form it without them, {}", .0.join(", "), .1.worded(*.2))]
    SilentFounders(Vec<String>, Remedy<'static>, Deployment),
    #[error("all members need the same --initial-cluster, --max-request-bytes and kind of peer TLS: {0}")]
    OtherFlags(String),
    #[error("{0}")]
    Disagreement(String),
    #[error("{0}")]
    StepRefused(String),
    #[error("the cluster is being formed")]
    Formation,
    #[error("{}. Restore this member's own data directory, or {}", .0, Remedy::Replace(None).worded(*.1))]
    Claimed(String, Deployment),
    #[error(
        "this data directory is empty, but this member belongs to an existing cluster with members that are \
         not in --initial-cluster, so no new cluster is formed. Check that the volume is mounted. If the \
         volume is lost, add a running member to --initial-cluster, and restart this member. To form a new, \
         empty cluster instead, stop all old members, and restart this member"
    )]
    OtherMembers,
    #[error(
        "all members of this cluster have empty data directories, and will form a new, empty cluster in {} \
         s. Check that their volumes are mounted. To form the cluster now, restart each member that logs \
         this message",
        .0.as_secs() + 1
    )]
    AllEmpty(Duration),
    #[error("cannot get the member list from the members in --initial-cluster: {0}")]
    SilentSeeds(String),
    #[error("cannot get the member list from the members in --initial-cluster: no quorum answers")]
    SeedsWithoutQuorum,
    #[error("{seed} rejected this member: {why}. A peer certificate must name the host of {url}")]
    RefusedBySeed { seed: String, why: String, url: String },
    #[error("{} is still being written", .0.display())]
    Locked(PathBuf),
    #[error("{0} is loading the data into the new cluster")]
    Load(String),
    #[error("the update of this member's entry in the member list timed out, and is being retried")]
    Unrecorded,
    #[error("this member is still catching up, or the leader doesn't reach its peer URL ({0})")]
    Unadmitted(String),
    #[error("the cluster has no leader, or no learner that has loaded its keys")]
    NoLeader,
    #[error("{0}")]
    Unhealthy(String),
    #[error("--quota-backend-bytes: {0}")]
    Quota(String),
    #[error("this member's acceptor is loading its journal")]
    OwnAcceptor,
    #[error("this member's acceptor is empty, and no other member reports a cluster")]
    Unformed,
    #[error("this member's votes are missing. Check that its volume is mounted. Because heal_after is set, the \
     member will replace its disk in {} s", .0.as_secs() + 1)]
    ReplacementDelay(Duration),
    #[error("this member can't replace its disk yet: {0}")]
    Obstacle(Obstacle),
    #[error("this member can't replace its disk, because no quorum of the other members answers. Keep every data \
     directory. If those members are permanently lost, {}", Remedy::Recover.worded(*.0))]
    NoQuorumToReplace(Deployment),
}

impl Wait {
    /// Whether the service manager should extend its startup timeout during this wait, so that it
    /// doesn't restart the member. A restart would begin the `heal_after` delay again, and erase
    /// what the member has learned about its cluster.
    pub(crate) fn extends_startup(&self) -> bool {
        matches!(
            self,
            Wait::OwnAcceptor
                | Wait::ReplacementDelay(_)
                | Wait::AllEmpty(_)
                | Wait::OtherMembers
                | Wait::NoQuorumToReplace(_)
        )
    }
}

/// Paces the retries and the log messages of a wait that may be long, such as the wait for other
/// servers to start.
pub(crate) struct Waiting {
    began: Instant,
    log_at: Instant,
}

impl Waiting {
    pub(crate) fn begin() -> Waiting {
        Waiting { began: Instant::now(), log_at: Instant::now() + QUIET_TIME }
    }

    /// Logs the reason `why` if a message is due. Returns the pause before the next attempt.
    pub(crate) fn note(&mut self, why: &Wait) -> Duration {
        let waited = self.began.elapsed();
        if Instant::now() >= self.log_at {
            self.log_at = Instant::now() + ROUTINE_WAIT;

            // An error's hint is on a line of its own, but a log entry must stay on one line.
            let reason = why.to_string().replace('\n', "; ");
            if waited < ROUTINE_WAIT {
                info!(%reason, "the server is not ready yet");
            } else {
                warn!(%reason, "the server is not ready yet");
            }
        }

        match why {
            Wait::ReplacementDelay(left) | Wait::AllEmpty(left) => REPLACEMENT_POLL.min(*left),
            Wait::Unformed | Wait::OtherMembers | Wait::Obstacle(_) | Wait::NoQuorumToReplace(_) => {
                REPLACEMENT_POLL
            }
            _ => (waited / 8).clamp(Duration::from_millis(5), Duration::from_millis(500)),
        }
    }

    /// Logs the reason `why` if a message is due, and sleeps until the next attempt.
    pub(crate) async fn pause(&mut self, why: Wait) {
        sleep(self.note(&why)).await;
    }
}
