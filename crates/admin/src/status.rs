//! The status of a cluster: polls every process once, and works out the leader and how many more
//! processes may fail.

mod announced;
mod assessment;
mod belonging;
pub(crate) mod diagnosis;
mod disks;
mod facts;
mod gateways;
mod health;
pub(crate) mod hosts;
mod loading;
mod member_list;
mod open_port;
mod problem;
mod redial;
mod scrubs;
mod table;
mod tolerance_text;
mod topology;
mod unfinished;
mod verdict;
pub(crate) mod versions;
mod witnesses;

use std::collections::BTreeMap;
use std::net::SocketAddr;

use serde::Serialize;
use synod_protocol::advice::Deployment;
use synod_protocol::message::{Formation, PhaseName, SizeQuota, SnapshotProgress, Status};
use synod_protocol::{
    Ballot, Cluster, ClusterId, HealthReport, NodeId, Profile, RoleProblem, Size, Slot, TroubleKind,
};
use tokio::time::Instant;

use crate::membership;
use crate::rpc::{Connection, RpcError, STATUS_TIMEOUT};
use crate::scoped_cluster::ScopedCluster;
pub use assessment::{
    AcceptorTolerance, Assessment, LaggingAcceptor, LearnerTolerance, Spare, explain_timeout,
};
use belonging::Belonging;
use diagnosis::Diagnosis;
pub(crate) use facts::Background;
pub use facts::Facts;
pub use health::Health;
pub use loading::how_to_finish;
pub use member_list::quota_of_flags;
use problem::embedded;
pub(crate) use problem::join_names;
pub use problem::{Impact, Problem, ProblemKind, format_thousands};
pub use table::quota_usage;

/// The status of a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct ClusterStatus {
    /// The cluster's name.
    pub name: String,
    /// Whether most processes have another cluster file.
    pub mismatch: bool,
    /// The leader with the highest ballot, if one answers. It may also be a leader that this
    /// command can't reach, but that the other members follow.
    pub leader: Option<Leader>,
    /// The number of the roster in force.
    pub members: u64,
    /// The number of the next roster, during a reconfiguration.
    #[serde(rename = "heir")]
    pub next_roster: Option<u64>,
    /// The fault tolerance of the acceptors that are up.
    pub acceptors: AcceptorTolerance,
    /// The fault tolerance of the learners that are up, without observers.
    pub learners: LearnerTolerance,
    /// Every process of the cluster file.
    pub processes: Vec<Process>,
    /// The expiry time of each certificate in the `tls` directory, in seconds since 1970.
    pub certificates: BTreeMap<String, u64>,
    /// The storage quota and its usage, if the cluster has a quota.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub total: Option<SizeQuota>,
}

/// The leader.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Leader {
    /// The proposer.
    pub proposer: String,
    /// Its ballot.
    pub ballot: String,
    /// Every slot up to here is chosen.
    pub chosen: u64,
}

/// One process.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Process {
    /// `a1`, `p2`, `l3`.
    pub id: String,
    /// Its address.
    pub address: String,
    /// Whether it answered.
    pub up: bool,
    /// Why it didn't answer, or another problem.
    pub trouble: Option<String>,
    /// Its state, if it answered.
    pub state: Option<State>,
    /// Its software version, certificate and disk health, if it answered.
    pub health: Option<Health>,
}

/// The state of a process.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(tag = "role", rename_all = "lowercase")]
pub enum State {
    /// An acceptor.
    Acceptor {
        /// `empty`, `prepared`, `earlier` or `open`.
        formation: &'static str,
        /// The cluster, once open.
        cluster: Option<String>,
        /// The ballot promised.
        promised: String,
        /// Held prefix.
        held: u64,
        /// Chosen slots above the held prefix.
        lacks: u64,
        /// First slot kept.
        floor: u64,
        /// Whether its disk is full.
        full: bool,
        /// Highest slot voted on.
        highest: u64,
    },
    /// A proposer.
    Proposer {
        /// `probing` (pre-vote), `preparing` (Phase 1) or `leading`.
        phase: &'static str,
        /// Its ballot, or the highest one that it knows.
        ballot: String,
        /// Chosen prefix, while leading.
        chosen: u64,
        /// Slots in flight.
        in_flight: u64,
        /// Bytes of commands waiting.
        queued_bytes: u64,
    },
    /// A learner.
    Learner {
        /// Whether it is an observer.
        observer: bool,
        /// Applied slot.
        applied: u64,
        /// Every slot up to here is applied and synced.
        synced: u64,
        /// `memory` or `disk`.
        engine: String,
        /// Whether its disk has no free space for a checkpoint.
        full: bool,
        /// Suspected divergence: its state differs from a peer's, so it serves no client.
        in_doubt: bool,
        /// The snapshot transfer that it is receiving, as text.
        transfer: Option<String>,
        /// Highest slot it knows to be chosen.
        known: u64,
        /// Keys.
        keys: u64,
        /// Sessions open.
        sessions: u64,
        /// Hash chain at the applied slot, hexadecimal.
        chain: String,
        /// The ballot it follows.
        leader: String,
    },
}

/// Discovers the current members, and polls them concurrently.
pub async fn status(cluster: &Cluster) -> ClusterStatus {
    poll(&ScopedCluster::of(&membership::current_cluster(cluster).await)).await.conclude().0
}

/// What a process answers.
struct Answer {
    status: Status,
    health: Health,
    /// Absent from an older release.
    report: Option<HealthReport>,
    /// The cluster to which it belongs, if it does to any.
    cluster: Option<ClusterId>,
    /// That cluster, or the one of its data.
    profile: Option<Profile>,
    /// The address of a duplicate process with its id.
    namesake: Option<SocketAddr>,
}

/// The answers of all processes at one moment.
pub(crate) struct Poll {
    pub(crate) facts: Facts,
    health: BTreeMap<NodeId, Health>,
    /// The processes that timed out.
    silent: Vec<NodeId>,
    certificates: BTreeMap<String, u64>,
}

impl Poll {
    pub(crate) fn conclude(self) -> (ClusterStatus, Diagnosis, Assessment) {
        let Poll { facts, mut health, silent, certificates } = self;
        let assessment = Assessment::of(&facts);
        let mut status = ClusterStatus { certificates, ..facts.tabulate() };
        let silent = Vec::from_iter(silent.into_iter().filter(|node| !facts.unreached.contains(node)));
        let diagnosis = Diagnosis::new(&facts.cluster, &facts.reports, &silent, &facts.topology(&status));
        assessment.fill_in(&mut status);

        let nodes = facts.cluster.nodes().chain(facts.cluster.observers());
        for (process, (node, _)) in status.processes.iter_mut().zip(nodes) {
            process.health = health.remove(&node);
            process.trouble = process.trouble.take().or_else(|| facts.notes.get(&node).cloned());
        }
        (status, diagnosis, assessment)
    }
}

/// Polls a cluster whose members are already discovered.
pub(crate) async fn poll(cluster: &ScopedCluster) -> Poll {
    let began = Instant::now();
    let everybody = ScopedCluster::any(cluster);
    let replies = everybody.poller_of_all(STATUS_TIMEOUT).once(query_process).await;
    let profiles =
        replies.iter().filter_map(|(node, reply)| Some((*node, reply.as_ref().ok()?.profile.as_ref()?)));
    let taken = belonging::taken_addresses(cluster, &Vec::from_iter(profiles));

    let mut facts = Facts::new(cluster.to_cluster(), BTreeMap::new(), BTreeMap::new());
    facts.detect_stop(
        replies.iter().map(|(node, reply)| (*node, reply.as_ref().err().and_then(RpcError::io_kind))),
    );
    let mut health = BTreeMap::new();
    let mut silent = Vec::new();
    let mut belonging = Belonging::default();
    for (node, reply) in replies {
        facts.mismatches += usize::from(reply.as_ref().is_err_and(RpcError::is_mismatch));
        facts.tls_failures.extend(reply.as_ref().is_err_and(RpcError::is_tls_failure).then_some(node));
        silent.extend(reply.as_ref().is_err_and(RpcError::is_timeout).then_some(node));
        let status = match reply {
            Ok(_) if taken.contains_key(&node) => Err(taken[&node].clone()),
            Ok(answer) => {
                belonging.insert(node, answer.cluster);
                health.insert(node, answer.health);
                facts.reports.extend(answer.report.map(|report| (node, report)));
                facts.notes.extend(answer.namesake.map(|address| (node, duplicate_note(node, address))));
                Ok(answer.status)
            }
            Err(error) => Err(embedded(&error.to_string())),
        };
        facts.answers.insert(node, status);
    }

    // The slots of another cluster say nothing about this one's disks.
    facts.foreign.extend(health.keys().filter(|node| belonging.is_foreign(**node)));
    let mut own =
        Vec::from_iter(facts.answers.clone().into_iter().filter(|(node, _)| !facts.foreign.contains(node)));
    let disks = disks::examine(cluster, &mut own).await;
    facts.answers.extend(own);

    let is_up = |node| health.contains_key(&node) && belonging.is_member(node);
    redial::await_links(cluster, &mut facts.reports, is_up).await;
    belonging.drop_explained(&mut facts.reports);
    for (node, report) in &mut facts.reports {
        // A member with a read-only disk reports that instead, as the more serious problem.
        let is_read_only = health.get(node).is_some_and(|it| it.is_read_only);
        let status = facts.answers.get(node).and_then(|it| it.as_ref().ok()).filter(|_| !is_read_only);
        embed_texts(report, status.and_then(RoleProblem::of));
    }

    let is_excluded = |node: &NodeId| disks.signs.contains_key(node) || belonging.problem(*node).is_some();
    facts.excluded.extend(health.keys().copied().filter(is_excluded));
    facts.disks = Some(disks.clone());
    facts.unreached = witnesses::confirm_unreached(cluster, &facts, began).await;

    // The advice for a disk depends on whether the other acceptors have a quorum.
    let has_quorum = facts.has_quorum();
    for (&node, health) in &health {
        let sign = disks
            .signs
            .get(&node)
            .map(|sign| sign.worded(Deployment::of(&cluster.name), has_quorum, |id| facts.replacement(id)));
        if let Some(note) = sign.or_else(|| belonging.problem(node)).or_else(|| health.disk_problem()) {
            facts.notes.entry(node).or_insert(note);
        }
    }
    Poll { facts, health, silent, certificates: crate::certificates::expiry_times(cluster) }
}

/// Adapts the texts of a member's report, which were also written for logs and probes. `evident` is
/// the problem that the member's status shows.
fn embed_texts(report: &mut HealthReport, evident: Option<RoleProblem>) {
    // For this problem, an older release's text only refers the reader to `synod status`.
    if let Some(problem @ RoleProblem::NotOpen) = evident
        && let Some(first) = report.troubles.first_mut().filter(|it| it.kind == TroubleKind::NotReady)
    {
        *first = problem.into();
    }

    let reasons = report.troubles.iter_mut().map(|trouble| &mut trouble.reason);
    let certificates = report
        .files
        .iter_mut()
        .flat_map(|it| it.peer_certificate.iter_mut().chain(&mut it.gateway_certificate));
    let corruptions = report.scrub.iter_mut().flat_map(|scrub| &mut scrub.unrepaired);
    for text in reasons.chain(certificates).chain(corruptions).chain(&mut report.warnings) {
        *text = embedded(text);
    }
}

pub(crate) fn duplicate_note(node: NodeId, address: SocketAddr) -> String {
    format!("another process at {address} says that it is {node} too: stop one of them")
}

async fn query_process(mut connection: Connection) -> Result<Answer, RpcError> {
    let status = connection.status().await?;
    let counters = connection.counters().await?;

    // A process that has answered so far is up, even if these requests time out.
    let _ = connection.events(synod_link::RESTART_TEST).await;
    let report = connection.health().await.ok();
    Ok(Answer {
        status,
        health: counters.into(),
        report,
        cluster: connection.cluster(),
        profile: connection.profile(),
        namesake: connection.namesake(),
    })
}

/// Works out the cluster's status from the answers. Pure.
#[cfg(test)]
fn assess(cluster: &Cluster, answers: Vec<(NodeId, String, Result<Status, String>)>) -> ClusterStatus {
    let statuses = answers.iter().map(|(node, _, answer)| (*node, answer.clone())).collect();
    let facts = Facts::new(cluster.clone(), statuses, BTreeMap::new());
    let mut status = tabulate(&facts, answers);
    Assessment::of(&facts).fill_in(&mut status);
    status
}

/// If the leader is a proposer that this command doesn't reach, returns its ballot and the highest
/// slot that the other members know to be chosen.
fn unreached_leader(facts: &Facts) -> Option<(Ballot, NodeId, Slot)> {
    let mut followed = Vec::new();
    let mut votes_count = Vec::new();
    for node in facts.members().into_iter().filter(|node| !facts.excluded.contains(node)) {
        match facts.status(node) {
            Some(Status::Acceptor(acceptor)) => {
                followed.push((acceptor.promised, acceptor.held));
                votes_count.push(!facts.has_trouble(node, TroubleKind::Unreliable));
            }
            Some(Status::Learner(learner)) => followed.push((learner.leader, learner.known)),
            Some(Status::Proposer(_)) | None => {}
        }
    }

    // A promise outlasts its leader. But an acceptor reports it if no leader receives its votes.
    let (ballot, chosen) = followed.into_iter().max()?;
    let proposer = ballot.proposer.into();
    let is_leading = votes_count.is_empty() || votes_count.contains(&true);
    (is_leading && facts.unreached.contains(&proposer)).then_some((ballot, proposer, chosen))
}

/// Builds the status with a row for each of the `answers`. The numbers of tolerated failures are 0,
/// until `Assessment::fill_in` sets them.
fn tabulate(facts: &Facts, answers: Vec<(NodeId, String, Result<Status, String>)>) -> ClusterStatus {
    let cluster = &facts.cluster;
    let statuses = || facts.statuses();
    let leading = statuses().filter_map(|(node, status)| match status {
        Status::Proposer(status) if status.phase == PhaseName::Leading => {
            Some((status.ballot, node, status.chosen))
        }
        Status::Proposer(_) | Status::Acceptor(_) | Status::Learner(_) => None,
    });
    let next_roster = statuses().find_map(|(_, status)| match status {
        Status::Proposer(status) => status.next_roster,
        Status::Acceptor(_) | Status::Learner(_) => None,
    });
    let leading = leading.chain(unreached_leader(facts)).max();
    let leader = leading.map(|(ballot, node, chosen)| Leader {
        proposer: node.to_string(),
        ballot: ballot.to_string(),
        chosen: chosen.0,
    });
    // Without a leader, count the slots that some acceptor knows to be chosen.
    let highest = facts.open_acceptors().map(|(_, status)| status.held.0).max().unwrap_or(0);
    let chosen = leader.as_ref().map_or(highest, |leader| leader.chosen.max(highest));
    let acceptors = AcceptorTolerance::of(facts, leading.map(|(_, node, _)| node), chosen);
    let learners = LearnerTolerance::of(facts);
    let processes = answers.iter().map(|(node, address, answer)| Process {
        id: node.to_string(),
        address: address.clone(),
        up: answer.is_ok(),
        trouble: answer.as_ref().err().cloned(),
        state: answer.as_ref().ok().map(|status| state(cluster, *node, status, chosen)),
        health: None,
    });
    let (name, processes) = (cluster.name.clone(), processes.collect());
    ClusterStatus {
        name,
        mismatch: false,
        leader,
        members: cluster.members,
        next_roster,
        acceptors,
        learners,
        processes,
        certificates: BTreeMap::new(),
        total: total(statuses().map(|(_, status)| status)),
    }
}

/// The quota usage, as reported by the learner with the highest applied slot.
fn total<'a>(statuses: impl Iterator<Item = &'a Status>) -> Option<SizeQuota> {
    let learners =
        statuses.filter_map(|status| if let Status::Learner(it) = status { Some(it) } else { None });
    learners.max_by_key(|learner| learner.applied)?.total
}

fn state(cluster: &Cluster, node: NodeId, status: &Status, chosen: u64) -> State {
    match status {
        Status::Acceptor(status) => State::Acceptor {
            formation: match status.formation {
                Formation::Empty => "empty",
                Formation::Prepared { .. } => "prepared",
                Formation::Earlier(_) => "earlier",
                Formation::Open { .. } => "open",
            },
            cluster: status.formation.cluster().map(|cluster| cluster.to_string()),
            promised: status.promised.to_string(),
            held: status.held.0,
            lacks: chosen.saturating_sub(status.held.0),
            floor: status.floor.0,
            full: status.full,
            highest: status.highest.0,
        },
        Status::Proposer(status) => State::Proposer {
            phase: match status.phase {
                PhaseName::Probing => "probing",
                PhaseName::Preparing => "preparing",
                PhaseName::Leading => "leading",
            },
            ballot: status.ballot.to_string(),
            chosen: status.chosen.0,
            in_flight: status.in_flight,
            queued_bytes: status.queued_bytes,
        },
        Status::Learner(status) => State::Learner {
            observer: matches!(node, NodeId::Learner(id) if cluster.observers.contains_key(&id)),
            applied: status.applied.0,
            synced: status.synced.0,
            engine: status.engine.clone(),
            full: status.full,
            in_doubt: status.in_doubt,
            transfer: status.transfer.as_ref().map(transfer),
            known: status.known.0,
            keys: status.keys,
            sessions: status.sessions,
            chain: format!("{:016x}", status.chain),
            leader: status.leader.to_string(),
        },
    }
}

fn transfer(SnapshotProgress { from, slot, bytes }: &SnapshotProgress) -> String {
    match (from, slot) {
        (None, _) => "needs a snapshot, but no learner that could send one is connected".into(),
        (Some(from), None) => format!("asks {from} for a snapshot"),
        (Some(from), Some(slot)) => {
            format!("fetches the snapshot of slot {slot} from {from}, {} so far", Size(*bytes))
        }
    }
}

impl std::fmt::Display for State {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            State::Acceptor { formation, promised, held, lacks, floor, full, .. } => {
                write!(
                    f,
                    "{formation:<9} promised {promised:<8} held {held:<9} lacks {lacks:<6} floor {floor}"
                )?;
                if *full { write!(f, ", disk full") } else { Ok(()) }
            }
            State::Proposer { phase, ballot, chosen, in_flight, .. } => {
                if *phase == "leading" {
                    write!(f, "{phase:<9} ballot   {ballot:<8} chosen {chosen:<7} in flight {in_flight}")
                } else {
                    write!(f, "{phase:<9} ballot   {ballot}")
                }
            }
            State::Learner {
                observer,
                applied,
                synced,
                keys,
                leader,
                engine,
                full,
                in_doubt,
                transfer,
                ..
            } => {
                write!(
                    f,
                    "applied {applied:<9} synced {synced:<9} keys {keys:<8} {engine}, follows {leader}"
                )?;
                if *observer {
                    write!(f, ", observer")?;
                }
                if *full {
                    write!(f, ", no room for checkpoints")?;
                }
                if *in_doubt {
                    write!(f, ", in doubt: it suspects divergence and serves no clients")?;
                }
                transfer.as_ref().map_or(Ok(()), |transfer| write!(f, ", {transfer}"))
            }
        }
    }
}

#[cfg(test)]
mod tests;
