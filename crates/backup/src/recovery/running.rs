//! Fetches states and votes from the processes that are still running after a disaster. These
//! processes are added to the *survivors*, from which the old cluster is recovered.
//!
//! Processes of other clusters may be running at the same addresses: the new cluster, or a cluster
//! that an earlier recovery has created. This module groups the processes by cluster, and decides
//! which group is the cluster to recover.

use std::collections::BTreeMap;
use std::time::Duration;

use synod_admin::rpc::{Connection, RpcError};
use synod_admin::{ScopedCluster, membership};
use synod_protocol::message::{AcceptorStatus, LearnerStatus, Status};
use synod_protocol::{
    AcceptorId, Cluster, ClusterId, Freshness, LearnerId, NodeId, PlacementEdits, Revision, Slot, Stage,
};

use crate::recovery::error::RecoveryError;
use crate::recovery::generations::{ForeignSurvivor, Generation, PartialClusterId};
use crate::recovery::survivors::{Candidate, LEFT_OUT, Source, Survivors};
use crate::recovery::votes::{AcceptorVotes, has_quorum, loaded_revision};

/// Timeout for connecting, and then for each reply.
const TIMEOUT: Duration = Duration::from_secs(10);

/// A running process that has reported its status.
pub(crate) struct Process {
    pub(crate) node: NodeId,
    /// The cluster file through which the process was found: the operator's file, or a copy that
    /// was updated to the current members.
    file: ScopedCluster,
    status: Status,
    freshness: Option<Freshness>,
    placement: PlacementEdits,
}

impl Process {
    fn name(&self) -> String {
        format!("{} at {}", self.node, self.file.address(self.node).unwrap_or_default())
    }

    /// Whether the process is a learner that has applied a write.
    pub(crate) fn has_keys(&self) -> bool {
        let Status::Learner(status) = &self.status else { return false };
        self.freshness.map_or(status.keys > 0, |freshness| freshness.revision > Revision::ZERO)
    }

    /// Whether the process is an acceptor of a formed cluster, or a learner that has applied a
    /// slot.
    fn has_data(&self) -> bool {
        match &self.status {
            Status::Acceptor(status) => status.formation.cluster().is_some(),
            Status::Learner(status) => status.applied > Slot::ZERO,
            Status::Proposer(_) => false,
        }
    }
}

/// The running processes of one cluster.
pub(crate) struct Group {
    /// `None` for processes that belong to no cluster yet, or whose release doesn't report the
    /// cluster's id.
    pub(crate) cluster: Option<ClusterId>,
    pub(crate) processes: Vec<Process>,
}

impl Group {
    fn acceptors(&self) -> impl Iterator<Item = &AcceptorStatus> {
        self.processes
            .iter()
            .filter_map(|it| if let Status::Acceptor(status) = &it.status { Some(status) } else { None })
    }

    fn learners(&self) -> impl Iterator<Item = &LearnerStatus> {
        self.processes
            .iter()
            .filter_map(|it| if let Status::Learner(status) = &it.status { Some(status) } else { None })
    }

    /// Whether the group has a usable learner. Such a learner has applied at least one slot, isn't
    /// suspected of divergence, and needs no slots below the acceptors' floor to catch up.
    fn has_current_learner(&self) -> bool {
        let floor = self.acceptors().map(|status| status.floor).max().unwrap_or_default();
        self.learners().any(|it| it.applied > Slot::ZERO && it.applied.next() >= floor && !it.in_doubt)
    }

    /// Whether the group has a quorum of acceptors and a usable learner.
    pub(crate) fn is_healthy(&self) -> bool {
        let quorum =
            self.processes.last().map_or(1, |it| it.file.quorums.phase1().max(it.file.quorums.phase2()));
        self.acceptors().count() >= quorum && self.has_current_learner()
    }

    /// Whether the cluster is new or still loading, so that it has no data to recover.
    ///
    /// This requires that no learner has keys. But the learners may merely be lagging, so one of
    /// the following must hold too:
    ///
    /// - A learner has applied every slot on which the acceptors have voted.
    /// - There is a leader, and a learner is able to catch up.
    fn is_unwritten(&self) -> bool {
        let highest = self.acceptors().map(|status| status.highest).max();
        let has_leader = self
            .processes
            .iter()
            .any(|it| matches!(&it.status, Status::Proposer(it) if it.chosen > Slot::ZERO));
        let applied = self.learners().map(|status| status.applied).max().unwrap_or_default();
        !self.processes.iter().any(Process::has_keys)
            && highest.is_some_and(|highest| applied >= highest || has_leader && self.has_current_learner())
    }

    pub(crate) fn generation(&self) -> Generation {
        let newest = self.processes.iter().filter_map(|it| it.freshness).max_by_key(|it| it.applied);
        Generation {
            cluster: self.cluster.map(Into::into),
            lineage: newest.and_then(|it| it.lineage),
            disks: self.acceptors().filter_map(|status| status.formation.disk()).collect(),
            revision: newest.map(|it| it.revision).filter(|revision| *revision > Revision::ZERO),
            time_us: newest.map(|it| it.time_us).filter(|time_us| *time_us > 0),
            ..Generation::default()
        }
    }

    /// The processes that have votes or a state.
    fn with_data(&self) -> impl Iterator<Item = &Process> {
        self.processes.iter().filter(|process| process.has_data())
    }

    fn name(&self) -> String {
        Vec::from_iter(self.with_data().map(Process::name)).join(", ")
    }
}

/// The processes that didn't report a status, by name and address, each with its error.
type Silent = BTreeMap<(NodeId, String), RpcError>;

/// Requests the status of every process in the cluster file. Also asks the processes that a
/// membership change has added or moved since the file was written. Returns the processes that
/// replied, grouped by cluster, and the errors of the others.
pub(crate) async fn survey(file: &Cluster) -> (Vec<Group>, Silent) {
    let ask = |mut connection: Connection| async move {
        let status = connection.status().await?;
        let freshness =
            if matches!(status, Status::Learner(_)) { Some(connection.freshness().await?) } else { None };
        let placement = connection.health().await?.edits;
        Ok((freshness.and_then(|it| it.cluster).or(connection.cluster()), status, freshness, placement))
    };

    let mut found = BTreeMap::new();
    let mut silent = Silent::new();
    let mut files = vec![file.clone(), membership::current_cluster(file).await];
    files.dedup_by(|current, file| current.nodes().eq(file.nodes()));
    // Accept replies from processes of any cluster, because a recovery must see everything that
    // runs at these addresses.
    for file in files.iter().map(ScopedCluster::any) {
        for (node, reply) in file.poller_of_all(TIMEOUT).once(ask).await {
            let place = (node, file.address(node).unwrap_or_default().to_string());
            match reply {
                Ok((cluster, status, freshness, placement)) => {
                    found.insert(
                        place,
                        (cluster, Process { node, file: file.clone(), status, freshness, placement }),
                    );
                }
                Err(error) => drop(silent.insert(place, error)),
            }
        }
    }

    let mut groups = BTreeMap::<_, Group>::new();
    for (cluster, process) in found.into_values() {
        groups.entry(cluster).or_insert(Group { cluster, processes: Vec::new() }).processes.push(process);
    }
    (groups.into_values().collect(), silent)
}

/// Adds the old cluster's running processes to `survivors`, and records the processes of other
/// clusters for the report.
pub(crate) async fn read(survivors: &mut Survivors, file: &Cluster) -> Result<(), RecoveryError> {
    let (mut groups, silent) = survey(file).await;
    note_silent(survivors, silent);

    groups.retain(|group| group.with_data().next().is_some());
    let own = choose_cluster(survivors, &groups);
    for group in groups {
        if group.cluster.is_none() || group.cluster == own {
            read_group(survivors, group).await?;
        } else if group.is_unwritten() {
            survivors.new_members.push(group.name());
        } else {
            let mut generation = group.generation();

            // The new cluster may have to skip this cluster's revisions. If no learner has reported
            // a revision, search the acceptors' votes for the revision at which this cluster was
            // loaded.
            for process in group.with_data() {
                if let (None, NodeId::Acceptor(id)) = (generation.revision, process.node) {
                    let votes = fetch_votes(&process.file, id, Slot::ZERO).await.ok().flatten();
                    generation.revision = votes.as_ref().and_then(loaded_revision);
                }
            }

            let not_excluded =
                group.with_data().map(|it| it.node).filter(|node| !survivors.leaves_out_node(*node));
            survivors.foreign_survivors.push(ForeignSurvivor {
                name: group.name(),
                not_excluded: not_excluded.map(|node| node.to_string()).collect(),
                generation,
                is_running: true,
                is_healthy: group.is_healthy(),
            });
        }
    }
    Ok(())
}

fn note_silent(survivors: &mut Survivors, silent: Silent) {
    let mut down = Vec::new();
    for ((node, address), error) in silent {
        if error.is_mismatch() || matches!(error, RpcError::Silent(_)) {
            survivors.skip(&format!("{node} at {address}"), error);
        } else if !matches!(node, NodeId::Proposer(_)) && !survivors.stopped.contains(&node) {
            down.push(node.to_string());
        }
    }

    down.dedup();
    if !down.is_empty() {
        survivors.skip(&down.join(", "), "can't be reached");
    }
}

/// Chooses which of the running clusters to recover, if any. The first rule that applies decides:
///
/// - If data directories or archives have survived, only their cluster can be chosen.
/// - If one of the backups belongs to a cluster in `groups`, that cluster is chosen.
/// - Otherwise, a cluster that passes the test `is_lost` below is chosen. The backups may come from
///   an earlier cluster, from which the lost one was restored.
///
/// The last two rules ignore a cluster if `--without` excludes all its processes that have data.
fn choose_cluster(survivors: &Survivors, groups: &[Group]) -> Option<ClusterId> {
    let is_named = |group: &&Group| group.with_data().any(|process| !survivors.leaves_out_node(process.node));
    let is_of =
        |group: &Group, name| group.cluster.is_some_and(|id| PartialClusterId::from(id).matches(name));
    if let Some(named) = survivors.named_cluster() {
        return groups.iter().find(|group| is_of(group, named))?.cluster;
    }

    let backups = Vec::from_iter(survivors.states.iter().filter(|state| state.generation.cluster.is_some()));
    let is_backed_up =
        |group: &Group| backups.iter().filter_map(|it| it.generation.cluster).any(|name| is_of(group, name));
    let is_replaced = |group: &Group| {
        groups
            .iter()
            .any(|other| !other.is_unwritten() && other.generation().descends_from(&group.generation()))
    };

    let is_lost = |group: &&Group| {
        let generation = group.generation();
        let has_loaded = |state: &Candidate| generation.descends_from(&state.generation);
        if group.is_unwritten() {
            // A cluster without keys may still be worth recovering, because it may have users and
            // leases. Choose it only if it is unhealthy, and there is nothing else to recover. It
            // must also have applied a slot, and must not be the target of a restore.
            let is_new = |it: &Process| {
                it.freshness.is_some_and(|it| it.stage == Some(Stage::New) && it.applied > Slot::ZERO)
            };
            survivors.states.is_empty()
                && groups.len() == 1
                && !group.is_healthy()
                && group.processes.iter().any(is_new)
        } else if is_replaced(group) {
            false
        } else if group.is_healthy() {
            // A healthy cluster may be the result of an earlier run of this recovery, and must then
            // not be chosen. That is assumed if a backup names another cluster, or if this cluster
            // descends from a surviving state. Otherwise, the operator is trying to recover a
            // working cluster. Choose it, so that `read_group` reports that it needs no recovery.
            backups.is_empty() && !survivors.states.iter().any(has_loaded)
        } else {
            // An unhealthy cluster is normally the lost one. But if earlier recoveries have saved
            // some of the backups, this cluster is chosen only if it descends from each of those
            // backups. Otherwise, the backups determine which cluster is recovered.
            backups.iter().all(|backup| backup.earlier.is_none() || has_loaded(backup))
        }
    };

    let mut named = groups.iter().filter(|group| group.cluster.is_some()).filter(is_named);
    named.clone().find(|group| is_backed_up(group)).or_else(|| named.find(is_lost))?.cluster
}

/// Adds the states and votes of the old cluster's processes.
async fn read_group(survivors: &mut Survivors, group: Group) -> Result<(), RecoveryError> {
    let mut acceptors = Vec::new();
    for process in group.with_data() {
        let name = process.name();
        let label = process.node.to_string();
        if survivors.leaves_out_node(process.node) {
            survivors.skip(&name, LEFT_OUT);
            continue;
        }

        group.cluster.map_or(Ok(()), |cluster| survivors.identify(&name, cluster))?;
        survivors.placement.merge(&process.placement);
        match (process.node, &process.status) {
            (NodeId::Learner(_), Status::Learner(status)) if status.in_doubt => {
                survivors.pass_over((&name, &label), status.applied, "its state may have diverged");
            }
            (NodeId::Learner(id), Status::Learner(status)) => {
                let address = process.file.address(process.node).unwrap_or_default();
                let source = Source::Running(Box::new(with_only_learner(id, address, &process.file)));
                let state = Candidate {
                    hash: Some(status.chain),
                    label,
                    ..Candidate::new(name, source, status.applied)
                };
                let time_us = process.freshness.map(|freshness| freshness.time_us).filter(|it| *it > 0);
                survivors.states.push(state.dated(time_us));
            }
            (NodeId::Acceptor(id), Status::Acceptor(status)) => acceptors.push((id, process, status)),
            _ => {}
        }
    }

    let before = survivors.acceptors.len();
    let mut floor = Slot::FIRST;
    for (id, process, status) in acceptors {
        floor = floor.max(status.floor);
        let why = match fetch_votes(&process.file, id, survivors.votes_needed_after()).await {
            Ok(Some(votes)) => {
                survivors.add_votes(process.name(), votes);
                survivors.floors.push((id, status.floor));
                continue;
            }
            Ok(None) => "runs an older release; stop it, and pass its data directory".into(),
            Err(error) => error.to_string(),
        };
        survivors.pass_over((&process.name(), &id.to_string()), status.held, why);
    }

    // Refuse to recover a cluster that still works: one with a running quorum of acceptors, and a
    // running learner that can catch up.
    let can_catch_up =
        |state: &Candidate| matches!(state.source, Source::Running(_)) && state.slot.next() >= floor;
    if has_quorum(&survivors.acceptors[before..]) && survivors.states.iter().any(can_catch_up) {
        return Err(RecoveryError::NotLost);
    }
    Ok(())
}

/// A copy of the cluster file that lists `learner` as the only learner, so that a backup is taken
/// from that learner. If `learner` is an observer, the file is returned unchanged, and the backup
/// may come from any learner.
fn with_only_learner(learner: LearnerId, address: &str, file: &Cluster) -> Cluster {
    if file.observers.contains_key(&learner) {
        return file.clone();
    }
    Cluster { learners: [(learner, address.into())].into(), observers: BTreeMap::new(), ..file.clone() }
}

/// Fetches a running acceptor's votes above `after`. `None` if its release doesn't support this.
async fn fetch_votes(
    file: &ScopedCluster,
    id: AcceptorId,
    after: Slot,
) -> Result<Option<AcceptorVotes>, RpcError> {
    let mut acceptor = file.connect(id.into(), TIMEOUT).await?;
    let Some(first) = acceptor.votes(after).await? else { return Ok(None) };

    let mut after = first.upto;
    let mut votes = AcceptorVotes::new(id, first);
    while !votes.is_whole
        && let Some(chunk) = acceptor.votes(after).await?
    {
        after = chunk.upto;
        votes.extend(chunk);
    }
    Ok(Some(votes))
}
