//! Health checks: polls the status of every process.
//!
//! The replies show which processes are serving rather than merely running, and which proposer
//! leads at which ballot. This module only observes; the supervisor acts on the results.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::stream::{self, StreamExt};
use synod_admin::ScopedCluster;
use synod_admin::rpc::{Connection, RpcError};
use synod_admin::{PollHandler, StatusPoller};
use synod_protocol::message::{Formation, PhaseName, Status};
use synod_protocol::{Ballot, Cluster, NodeId};
use tokio::sync::{mpsc, watch};
use tokio::time::{sleep, timeout};

/// Time between two status requests to the same process.
const INTERVAL: Duration = Duration::from_millis(100);
/// Extra time between two requests while the supervisor is idle, which means that the cluster is
/// healthy. Polls take CPU time from the cluster.
const IDLE_PAUSE: Duration = Duration::from_millis(1_900);
/// Time after which a process that doesn't answer counts as down.
const STATUS_TIMEOUT: Duration = Duration::from_millis(1_000);

/// The maximum number of chosen slots that a learner may have left to apply, and still count as
/// serving. This isn't zero, because every learner lags a little under load.
const MAX_LAG_SLOTS: u64 = 200;

/// The result of one status request.
#[derive(Clone, Debug)]
pub struct Observation {
    /// The process that was polled.
    pub node: NodeId,
    /// The process's status; `None` if it didn't answer.
    pub status: Option<Status>,
}

/// Starts a task that polls each of the current `members`, until the receiver of `observations` is
/// dropped. It polls less often while `is_idle` is true.
pub(super) fn start_polling(
    mut members: watch::Receiver<Cluster>,
    observations: &mpsc::UnboundedSender<Observation>,
    is_idle: watch::Receiver<bool>,
) {
    let reporter = Reporter { observations: observations.clone(), is_idle };
    let first = members.borrow_and_update().clone();
    let later = stream::unfold(members, |mut members| async move {
        members.changed().await.ok()?;
        let cluster = members.borrow_and_update().clone();
        Some((cluster, members))
    });
    let clusters = stream::iter([first]).chain(later).fuse();

    tokio::spawn(async move {
        tokio::select! {
            () = StatusPoller::follow(clusters.map(|it| ScopedCluster::of(&it)), |_| true, STATUS_TIMEOUT, &reporter) => {}
            () = reporter.observations.closed() => {}
        }
    });
}

/// Reports the result of each status request as an [`Observation`].
struct Reporter {
    observations: mpsc::UnboundedSender<Observation>,
    is_idle: watch::Receiver<bool>,
}

impl Reporter {
    fn report(&self, node: NodeId, status: Option<Status>) {
        let _receiver_is_gone = self.observations.send(Observation { node, status });
    }
}

impl PollHandler for Reporter {
    /// Polls repeatedly on the same connection, and returns only when a request fails. If this
    /// returned after each poll, `StatusPoller` would also report a connection that closes between
    /// two polls. But a process should count as down only if it has failed to answer.
    async fn poll(&self, node: NodeId, connection: &mut Connection) -> Result<(), RpcError> {
        loop {
            self.report(node, Some(connection.status().await?));
            self.next_poll(node).await;
        }
    }

    fn on_error(&self, node: NodeId, error: RpcError) {
        tracing::trace!(%node, %error, "no status");
        self.report(node, None);
    }

    async fn next_poll(&self, _: NodeId) {
        sleep(INTERVAL).await;
        let mut is_idle = self.is_idle.clone();
        let _is_still_idle = timeout(IDLE_PAUSE, is_idle.wait_for(|is_idle| !is_idle)).await.is_err();
    }
}

/// Whether a process with this status is doing its job, rather than merely running:
///
/// - An acceptor serves if it can vote.
/// - A proposer always serves.
/// - A learner serves if it follows a leader, has applied nearly all chosen slots, isn't fetching a
///   snapshot, and isn't suspected of divergence. A learner that is still catching up doesn't
///   serve, because it answers no requests.
pub fn serves(status: &Status) -> bool {
    match status {
        Status::Acceptor(acceptor) => matches!(acceptor.formation, Formation::Open { .. }),
        Status::Proposer(_) => true,
        Status::Learner(learner) => {
            let lag = learner.known.0.saturating_sub(learner.applied.0);
            !learner.leader.is_none()
                && learner.transfer.is_none()
                && !learner.in_doubt
                && lag <= MAX_LAG_SLOTS
        }
    }
}

/// Derives the leader from the proposers' statuses. The leader is the proposer with the highest
/// ballot among those that claim to lead.
#[derive(Clone, Debug, Default)]
pub(crate) struct LeaderTracker {
    leading: BTreeMap<NodeId, Ballot>,
    /// The ballot of the leader that `observe` reported last.
    reported: Option<Ballot>,
}

impl LeaderTracker {
    /// Processes the result of a poll. Returns `None` if the leader is unchanged,
    /// `Some(Some(ballot))` if there is a new leader, and `Some(None)` if no proposer leads any
    /// more.
    pub(crate) fn observe(&mut self, observation: &Observation) -> Option<Option<Ballot>> {
        match &observation.status {
            Some(Status::Proposer(status)) if status.phase == PhaseName::Leading => {
                self.leading.insert(observation.node, status.ballot);
            }
            Some(Status::Proposer(_) | Status::Acceptor(_) | Status::Learner(_)) | None => {
                self.leading.remove(&observation.node);
            }
        }
        let leader = self.leading.values().max().copied();
        if leader == self.reported {
            return None;
        }
        self.reported = leader;
        Some(leader)
    }

    /// The current leader's ballot.
    pub(crate) fn leader(&self) -> Option<Ballot> {
        self.reported
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use synod_protocol::message::{LearnerStatus, ProposerStatus, SnapshotProgress};
    use synod_protocol::{ProposerId, Slot};

    fn observation(proposer: u16, round: u64, phase: PhaseName) -> Observation {
        let ballot = Ballot { round, proposer: ProposerId(proposer), life: 1 };
        let status = ProposerStatus {
            phase,
            ballot,
            chosen: Slot::ZERO,
            floor: Slot::FIRST,
            in_flight: 0,
            queued_bytes: 0,
            retained_bytes: 0,
            learners: Vec::new(),
            held: Vec::new(),
            full: Vec::new(),
            next_roster: None,
        };
        Observation { node: ballot.proposer.into(), status: Some(Status::Proposer(status)) }
    }

    #[test]
    fn a_learner_serves_once_it_has_caught_up() {
        let caught_up = LearnerStatus {
            applied: Slot(1_000),
            known: Slot(1_010),
            chain: 0,
            keys: 0,
            bytes: 0,
            sessions: 0,
            waiting_reads: 0,
            leader: Ballot { round: 1, proposer: ProposerId(1), life: 1 },
            synced: Slot(900),
            engine: "memory".into(),
            full: false,
            in_doubt: false,
            transfer: None,
            serving: None,
            total: None,
        };
        let fetching = SnapshotProgress { from: None, slot: None, bytes: 0 };
        for (status, expected) in [
            (caught_up.clone(), true),
            (LearnerStatus { known: Slot(1_201), ..caught_up.clone() }, false),
            (LearnerStatus { leader: Ballot::NONE, ..caught_up.clone() }, false),
            (LearnerStatus { transfer: Some(fetching), ..caught_up.clone() }, false),
            (LearnerStatus { in_doubt: true, ..caught_up }, false),
        ] {
            assert_eq!(serves(&Status::Learner(status.clone())), expected, "{status:?}");
        }
    }

    #[test]
    fn only_leader_changes_are_reported() {
        let mut tracker = LeaderTracker::default();
        let mut reported =
            |observation| tracker.observe(&observation).map(|change| change.map(|ballot| ballot.to_string()));
        assert_eq!(reported(observation(1, 1, PhaseName::Probing)), None);
        assert_eq!(reported(observation(2, 1, PhaseName::Leading)), Some(Some("1.p2".into())));
        assert_eq!(reported(observation(2, 1, PhaseName::Leading)), None);
        assert_eq!(
            reported(observation(3, 4, PhaseName::Leading)),
            Some(Some("4.p3".into())),
            "the older leader hasn't noticed"
        );
        assert_eq!(reported(observation(2, 4, PhaseName::Probing)), None);
        let gone = Observation { node: ProposerId(3).into(), status: None };
        assert_eq!(reported(gone), Some(None));
        assert_eq!(tracker.leader(), None);
    }
}
