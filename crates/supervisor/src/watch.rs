//! Watches the cluster: asks every process for its status, again and again.
//!
//! From the answers follow which processes serve (and don't merely run), and who leads at which
//! ballot. Nothing is decided here.

use std::collections::BTreeMap;
use std::time::Duration;

use synod_operator::ask::{self, AskError};
use synod_protocol::message::{Formation, PhaseName, Status};
use synod_protocol::{Ballot, Cluster, NodeId};
use tokio::sync::mpsc;
use tokio::time::sleep;

/// Time between two questions to the same process.
const INTERVAL: Duration = Duration::from_millis(100);
/// Time after which a process that doesn't answer counts as silent.
const PATIENCE: Duration = Duration::from_millis(1_000);

/// Slots that a serving learner may not have applied yet. Under load, every learner has some.
const BEHIND_SLOTS: u64 = 200;

/// What is known of one process.
#[derive(Clone, Debug)]
pub struct Observation {
    /// The process.
    pub node: NodeId,
    /// Its status; `None` if it didn't answer.
    pub status: Option<Status>,
}

/// Asks every process of `cluster` in turn, as long as somebody receives the `observations`.
pub fn start(cluster: &Cluster, observations: &mpsc::UnboundedSender<Observation>) {
    for (node, _) in cluster.nodes() {
        tokio::spawn(watch(cluster.clone(), node, observations.clone()));
    }
}

async fn watch(cluster: Cluster, node: NodeId, observations: mpsc::UnboundedSender<Observation>) {
    while !observations.is_closed() {
        if let Err(error) = ask(&cluster, node, &observations).await {
            tracing::trace!(%node, %error, "not watched");
        }
        if observations.send(Observation { node, status: None }).is_err() {
            return;
        }
        sleep(INTERVAL).await;
    }
}

async fn ask(
    cluster: &Cluster,
    node: NodeId,
    observations: &mpsc::UnboundedSender<Observation>,
) -> Result<(), AskError> {
    let mut conversation = ask::begin(cluster, node, PATIENCE).await?;
    loop {
        let status = Some(conversation.status().await?);
        if observations.send(Observation { node, status }).is_err() {
            return Ok(());
        }
        sleep(INTERVAL).await;
    }
}

/// Whether a process with this status does its work: an acceptor votes, and a learner has applied
/// nearly all chosen slots. A learner that still fetches missed slots answers no calls, so the
/// cluster can't lose another.
pub fn serves(status: &Status) -> bool {
    match status {
        Status::Acceptor(acceptor) => matches!(acceptor.formation, Formation::Open { .. }),
        Status::Proposer(_) => true,
        Status::Learner(learner) => {
            let behind = learner.known.0.saturating_sub(learner.applied.0);
            !learner.leader.is_none()
                && learner.transfer.is_none()
                && !learner.in_doubt
                && behind <= BEHIND_SLOTS
        }
    }
}

/// The leader, as the proposers say.
#[derive(Clone, Debug, Default)]
pub struct Leadership {
    leading: BTreeMap<NodeId, Ballot>,
    /// The leader last reported.
    told: Option<Ballot>,
}

impl Leadership {
    /// Takes in an answer. Returns what has changed: `Some(None)` if nobody leads any more.
    pub fn see(&mut self, observation: &Observation) -> Option<Option<Ballot>> {
        match &observation.status {
            Some(Status::Proposer(status)) if status.phase == PhaseName::Leading => {
                self.leading.insert(observation.node, status.ballot);
            }
            Some(Status::Proposer(_) | Status::Acceptor(_) | Status::Learner(_)) | None => {
                self.leading.remove(&observation.node);
            }
        }
        let leader = self.leading.values().max().copied();
        if leader == self.told {
            return None;
        }
        self.told = leader;
        Some(leader)
    }

    /// The present leader's ballot.
    pub fn leader(&self) -> Option<Ballot> {
        self.told
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use synod_protocol::message::{LearnerStatus, ProposerStatus, Transfer};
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
            heir: None,
        };
        Observation { node: ballot.proposer.into(), status: Some(Status::Proposer(status)) }
    }

    #[test]
    fn a_learner_serves_once_it_has_what_it_missed() {
        let level = LearnerStatus {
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
        let fetching = Transfer { from: None, slot: None, bytes: 0 };
        for (status, expected) in [
            (level.clone(), true),
            (LearnerStatus { known: Slot(1_201), ..level.clone() }, false),
            (LearnerStatus { leader: Ballot::NONE, ..level.clone() }, false),
            (LearnerStatus { transfer: Some(fetching), ..level.clone() }, false),
            (LearnerStatus { in_doubt: true, ..level }, false),
        ] {
            assert_eq!(serves(&Status::Learner(status.clone())), expected, "{status:?}");
        }
    }

    #[test]
    fn only_changes_of_the_leader_are_told() {
        let mut leadership = Leadership::default();
        let mut told =
            |observation| leadership.see(&observation).map(|change| change.map(|ballot| ballot.to_string()));
        assert_eq!(told(observation(1, 1, PhaseName::Probing)), None);
        assert_eq!(told(observation(2, 1, PhaseName::Leading)), Some(Some("1.p2".into())));
        assert_eq!(told(observation(2, 1, PhaseName::Leading)), None);
        assert_eq!(
            told(observation(3, 4, PhaseName::Leading)),
            Some(Some("4.p3".into())),
            "the older leader hasn't noticed"
        );
        assert_eq!(told(observation(2, 4, PhaseName::Probing)), None);
        let gone = Observation { node: ProposerId(3).into(), status: None };
        assert_eq!(told(gone), Some(None));
        assert_eq!(leadership.leader(), None);
    }
}
