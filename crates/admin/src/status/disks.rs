//! Detects for `synod status` that an acceptor's disk was replaced, or was rolled back to an
//! earlier image. Such an acceptor may have lost votes, so it doesn't count towards a quorum. This
//! module also detects a process that is ahead of the leader, which shows that other acceptors were
//! rolled back.
//!
//! Replies arrive at different moments, so a healthy process can seem to be behind the others. Such
//! a process is queried again. A rollback is reported only if the second reply is still behind the
//! others' *first* replies.

use std::collections::BTreeMap;

use synod_protocol::advice::{Deployment, Remedy};
use synod_protocol::message::{Formation, PhaseName, Promise, ProposerStatus, Status};
use synod_protocol::{AcceptorId, DiskPositions, NodeId, Rosters, Slot, Voter};

use crate::rpc::STATUS_TIMEOUT;
use crate::scoped_cluster::ScopedCluster;

/// Each process with its status.
type Answers = [(NodeId, Result<Status, String>)];

/// Evidence that votes have been lost.
#[derive(Clone, Copy, Debug)]
pub(super) enum Sign {
    /// The acceptor runs with another disk than the one in the roster.
    OtherDisk(AcceptorId),
    /// The acceptor's journal had `reached` a later record than it has `now`.
    RolledBack { acceptor: AcceptorId, reached: u64, now: u64 },
    /// The process has a `slot` beyond the last one that the leader has `chosen`.
    AheadOfLeader { slot: Slot, chosen: Slot },
}

impl Sign {
    /// The text for the process's row. An acceptor can be replaced only if the others have a
    /// quorum. Otherwise its disk must be kept, because a recovery may need it.
    pub(super) fn worded(
        self,
        deployment: Deployment,
        has_quorum: bool,
        replacement: impl Fn(AcceptorId) -> String,
    ) -> String {
        let recover = Remedy::Recover.worded(deployment);
        let (fact, remedy) = match self {
            Sign::OtherDisk(acceptor) => (
                "its disk is not the one recorded in the member list".into(),
                format!("mount its old disk, or if that is lost, run {}", replacement(acceptor)),
            ),
            Sign::RolledBack { acceptor, reached, now } => (
                format!("its disk was rolled back from record {reached} to {now}"),
                format!("give it an empty directory, and run {}", replacement(acceptor)),
            ),
            Sign::AheadOfLeader { slot, chosen } => {
                return format!(
                    "it has slot {slot}, but the leader has chosen only {chosen}, so other acceptors were rolled back: \
                     stop all processes, and {recover}"
                );
            }
        };

        if has_quorum {
            format!("{fact}: {remedy}")
        } else {
            format!(
                "{fact}: keep its directory and start the other acceptors, or if their data is lost, {recover}"
            )
        }
    }
}

/// The results of examining the acceptors' disks.
#[derive(Clone, Debug)]
pub(super) struct Disks {
    /// The problem of each affected process.
    pub(super) signs: BTreeMap<NodeId, Sign>,
    /// The newest rosters that any acceptor has recorded.
    pub(super) rosters: Rosters,
    /// The acceptors that answer, with their disks. This includes the acceptors of a next roster,
    /// but no acceptor whose disk was found to be rolled back.
    pub(super) voters: Vec<Voter>,
}

/// Examines the acceptors' disks. If an acceptor's votes don't count, its status in `answers` is
/// changed to that of an empty acceptor, so that later steps don't count it either.
pub(super) async fn examine(cluster: &ScopedCluster, answers: &mut Answers) -> Disks {
    let mut signs = ahead_of_leader(cluster, answers).await;
    let clusters = answers.iter().filter_map(|(node, answer)| match (node, answer) {
        (NodeId::Acceptor(id), Ok(Status::Acceptor(status))) => Some((*id, status.formation.cluster()?)),
        _ => None,
    });
    let clusters: BTreeMap<_, _> = clusters.collect();
    let acceptor_states = acceptor_states(cluster, clusters.keys().copied().collect()).await;
    let mut voters: Vec<Voter> = acceptor_states.iter().map(|(id, state)| (*id, state.disk.id)).collect();

    for (node, answer) in answers {
        let (NodeId::Acceptor(id), Ok(Status::Acceptor(status))) = (*node, answer) else { continue };
        let Some(own) = acceptor_states.get(&id) else { continue };

        let mut rosters = Rosters::default();
        let mut known = DiskPositions::default();
        for (_, state) in acceptor_states.iter().filter(|(other, _)| clusters.get(other) == clusters.get(&id))
        {
            rosters.merge(&state.rosters);
            known.merge(&state.positions);
        }

        let sign = if rosters.now.disks.get(&id).is_some_and(|member| *member != own.disk.id) {
            Sign::OtherDisk(id)
        } else if known.rolled_back_from(own.disk).is_some()
            && let Some(again) = self::acceptor_states(cluster, vec![id]).await.remove(&id)
            && let Some(reached) = known.rolled_back_from(again.disk)
        {
            voters.retain(|(voter, _)| *voter != id);
            Sign::RolledBack { acceptor: id, reached, now: again.disk.position }
        } else {
            continue;
        };

        status.formation = Formation::Empty;
        signs.insert(id.into(), sign);
    }

    let mut rosters = Rosters::default();
    for state in acceptor_states.values() {
        rosters.merge(&state.rosters);
    }

    // `cluster.members` is the number of the newest roster that this command has found. If the
    // acceptors report an older roster, ignore any next roster that they have voted for,
    // because that vote is outdated too.
    if rosters.now.number < cluster.members {
        rosters.next = None;
    }
    voters.extend(newcomers(cluster, &rosters, &acceptor_states).await);
    Disks { signs, rosters, voters }
}

/// Returns the disks of the acceptors that the next roster adds, if those acceptors answer.
async fn newcomers(
    cluster: &ScopedCluster,
    rosters: &Rosters,
    asked: &BTreeMap<AcceptorId, Promise>,
) -> Vec<Voter> {
    let is_new = |id: &AcceptorId| !rosters.now.contains(*id) && !asked.contains_key(id);
    let ids = rosters.acceptors().into_iter().filter(is_new).collect();
    let acceptor_states = acceptor_states(&cluster.with_rosters(rosters, None), ids).await;
    acceptor_states.into_iter().map(|(id, state)| (id, state.disk.id)).collect()
}

/// Requests the state of these acceptors, without their votes.
async fn acceptor_states(cluster: &ScopedCluster, ids: Vec<AcceptorId>) -> BTreeMap<AcceptorId, Promise> {
    let poller = cluster.poller(ids, STATUS_TIMEOUT);
    let replies = poller.once(|mut acceptor| async move { acceptor.votes(Slot(u64::MAX)).await }).await;
    replies.into_iter().filter_map(|(id, reply)| Some((id, reply.ok()??))).collect()
}

/// Finds the processes that hold a slot beyond the leader's last slot. The leader would have
/// learned of that slot in Phase 1, unless the acceptors of its quorum lost the slot in a rollback.
async fn ahead_of_leader(cluster: &ScopedCluster, answers: &Answers) -> BTreeMap<NodeId, Sign> {
    let leaders = answers.iter().filter_map(|(_, answer)| leading(answer.as_ref().ok()?));
    let Some(leader) = leaders.max_by_key(|leader| leader.ballot) else { return BTreeMap::new() };
    if signs_against(leader, answers).is_empty() {
        return BTreeMap::new();
    }
    let again = cluster.status(leader.ballot.proposer.into(), STATUS_TIMEOUT).await.ok();
    again.as_ref().and_then(leading).map(|leader| signs_against(leader, answers)).unwrap_or_default()
}

fn leading(status: &Status) -> Option<&ProposerStatus> {
    match status {
        Status::Proposer(status) if status.phase == PhaseName::Leading => Some(status),
        Status::Proposer(_) | Status::Acceptor(_) | Status::Learner(_) => None,
    }
}

/// Finds each process that has a later slot than `leader` can have chosen.
fn signs_against(leader: &ProposerStatus, answers: &Answers) -> BTreeMap<NodeId, Sign> {
    let statuses = || answers.iter().filter_map(|(node, answer)| Some((node, answer.as_ref().ok()?)));
    let is_newer = |status: &Status| match status {
        Status::Acceptor(status) => status.promised > leader.ballot,
        Status::Learner(status) => status.leader > leader.ballot,
        Status::Proposer(_) => false,
    };
    // Report nothing if the leader has been deposed, because a newer leader may have chosen the
    // later slots.
    if statuses().any(|(_, status)| is_newer(status)) {
        return BTreeMap::new();
    }

    let signs = statuses().filter_map(|(node, status)| {
        let slot = match status {
            Status::Acceptor(status) => status.held,
            Status::Learner(status) => status.applied,
            Status::Proposer(_) => return None,
        };
        let chosen = leader.chosen;
        (slot > chosen.plus(leader.in_flight)).then_some((*node, Sign::AheadOfLeader { slot, chosen }))
    });
    signs.collect()
}
