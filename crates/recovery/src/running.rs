//! Asks the survivors that still run, and tells them from the processes of the new cluster, which
//! may run at the same addresses.

use std::collections::BTreeMap;
use std::time::Duration;

use synod_operator::rpc::{self, Connection, RpcError};
use synod_operator::{StatusPoller, membership};
use synod_protocol::message::Status;
use synod_protocol::{AcceptorId, Cluster, ClusterId, Freshness, LearnerId, NodeId, Revision, Slot};

use crate::error::RecoveryError;
use crate::survivors::{Candidate, Source, Survivors};
use crate::votes::{AcceptorVotes, has_quorum};

/// Timeout for connecting, and then for each reply.
const TIMEOUT: Duration = Duration::from_secs(10);

/// A process that answers.
pub(crate) struct Process {
    pub(crate) node: NodeId,
    /// The cluster of its data, or else the one that it has adopted.
    pub(crate) cluster: Option<ClusterId>,
    status: Status,
    freshness: Option<Freshness>,
}

impl Process {
    /// Whether it is a learner that has applied a write.
    pub(crate) fn has_keys(&self) -> bool {
        let Status::Learner(status) = &self.status else { return false };
        self.freshness.map_or(status.keys > 0, |freshness| freshness.revision > Revision::ZERO)
    }
}

/// Asks every process of `cluster`.
pub(crate) async fn survey(cluster: &Cluster) -> Vec<(NodeId, Result<Process, RpcError>)> {
    let ask = |mut connection: Connection| async move {
        let status = connection.status().await?;
        let freshness =
            if matches!(status, Status::Learner(_)) { connection.freshness().await? } else { None };
        Ok((freshness.and_then(|it| it.cluster).or(connection.cluster()), status, freshness))
    };
    let replies = StatusPoller::members_and_observers(cluster, TIMEOUT).once(ask).await;
    let process = |node, (cluster, status, freshness)| Process { node, cluster, status, freshness };
    replies.into_iter().map(|(node, reply)| (node, reply.map(|reply| process(node, reply)))).collect()
}

/// Adds the running survivors: those of the cluster file, and those that a reconfiguration has
/// added or moved since it was written.
pub(crate) async fn read(survivors: &mut Survivors, file: &Cluster) -> Result<(), RecoveryError> {
    let mut files = vec![file.clone(), membership::current_cluster(file).await];
    files.dedup_by(|current, file| current.nodes().eq(file.nodes()));
    let (mut found, mut silent) = (BTreeMap::new(), BTreeMap::new());
    for file in &files {
        for (node, reply) in survey(file).await {
            let address = file.address(node).unwrap_or_default();
            match reply {
                Ok(process) => drop(found.insert((node, address), (process, file))),
                Err(error) => drop(silent.insert((node, address), error)),
            }
        }
    }
    let is_down = |error: &RpcError| !error.is_mismatch() && !matches!(error, RpcError::Silent(_));
    let down =
        Vec::from_iter(silent.iter().filter(|(_, why)| is_down(why)).map(|((node, _), _)| node.to_string()));
    if !down.is_empty() {
        survivors.skip(&down.join(", "), "can't be reached");
    }
    for ((node, address), error) in silent.iter().filter(|(_, why)| !is_down(why)) {
        survivors.skip(&format!("{node} at {address}"), error);
    }
    let (named, new) = (survivors.cluster_id(), new_cluster(found.values().map(|(process, _)| process)));
    let mut acceptors = Vec::new();
    for ((node, address), (process, file)) in found {
        let name = format!("{node} at {address}");
        let is_other =
            process.cluster.is_some_and(|cluster| named.map_or(new == Some(cluster), |old| old != cluster));
        match (node, &process.status) {
            _ if is_other => {}
            (NodeId::Learner(_), Status::Learner(status)) if status.in_doubt => {
                survivors.skip(&name, "it suspects that its state is wrong");
            }
            (NodeId::Learner(id), Status::Learner(status)) if status.applied > Slot::ZERO => {
                process.cluster.map_or(Ok(()), |cluster| survivors.identify(&name, cluster))?;
                let state =
                    Candidate::new(name, Source::Running(Box::new(only(id, address, file))), status.applied);
                let time_us = process.freshness.map(|freshness| freshness.time_us).filter(|it| *it > 0);
                survivors.states.push(Candidate { hash: Some(status.chain), ..state }.dated(time_us));
            }
            (NodeId::Acceptor(id), Status::Acceptor(status)) => {
                let Some(cluster) = process.cluster else { continue };
                survivors.identify(&name, cluster)?;
                acceptors.push((id, name, file, status.floor));
            }
            _ => {}
        }
    }
    let (before, mut floor) = (survivors.acceptors.len(), Slot::FIRST);
    for (id, name, file, own_floor) in acceptors {
        floor = floor.max(own_floor);
        match fetch_votes(file, id, survivors.votes_needed_after()).await {
            Ok(Some(votes)) => {
                survivors.add_votes(name, votes);
                survivors.floors.push((id, own_floor));
            }
            Ok(None) => survivors.skip(&name, "runs an older release: stop it, and name its data directory"),
            Err(error) => survivors.skip(&name, error),
        }
    }
    let can_go_on =
        |state: &Candidate| matches!(state.source, Source::Running(_)) && state.slot.next() >= floor;
    if has_quorum(&survivors.acceptors[before..]) && survivors.states.iter().any(can_go_on) {
        return Err(RecoveryError::NotLost);
    }
    Ok(())
}

/// The cluster among `processes` that has never completed a write, if there is one. It was formed
/// for this recovery, or by an earlier attempt.
fn new_cluster<'a>(processes: impl Iterator<Item = &'a Process> + Clone) -> Option<ClusterId> {
    let mut clusters = processes.clone().filter_map(|process| process.cluster);
    clusters.find(|cluster| {
        let (mut highest, mut floor, mut applied) = (Slot::ZERO, Slot::FIRST, Slot::ZERO);
        let own = processes.clone().filter(|process| process.cluster == Some(*cluster));
        for process in own.clone() {
            match &process.status {
                Status::Acceptor(it) => (highest, floor) = (highest.max(it.highest), floor.max(it.floor)),
                Status::Learner(it) => applied = applied.max(it.applied),
                Status::Proposer(_) => {}
            }
        }
        let has_leader =
            own.clone().any(|it| matches!(&it.status, Status::Proposer(it) if it.chosen > Slot::ZERO));
        let is_followed = has_leader && applied > Slot::ZERO && applied.next() >= floor;
        let has_acceptor = own.clone().any(|process| matches!(process.status, Status::Acceptor(_)));
        has_acceptor && !own.clone().any(Process::has_keys) && (highest == Slot::ZERO || is_followed)
    })
}

/// A cluster file in which `learner` is the only one, unless it is an observer.
fn only(learner: LearnerId, address: &str, file: &Cluster) -> Cluster {
    if file.observers.contains_key(&learner) {
        return file.clone();
    }
    Cluster { learners: [(learner, address.into())].into(), observers: BTreeMap::new(), ..file.clone() }
}

async fn fetch_votes(file: &Cluster, id: AcceptorId, after: Slot) -> Result<Option<AcceptorVotes>, RpcError> {
    let mut acceptor = rpc::connect(file, id.into(), TIMEOUT).await?;
    let Some(first) = acceptor.votes(after).await? else { return Ok(None) };
    let (mut after, mut votes) = (first.upto, AcceptorVotes::new(id, first));
    while !votes.is_whole
        && let Some(chunk) = acceptor.votes(after).await?
    {
        after = chunk.upto;
        votes.extend(chunk);
    }
    Ok(Some(votes))
}
