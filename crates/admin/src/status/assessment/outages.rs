//! The part of the assessment that determines whether reads and writes work at this moment, and
//! finds the reason if they don't.

use synod_protocol::advice::{Deployment, Remedy};
use synod_protocol::message::Status;
use synod_protocol::{NodeId, TroubleKind};

use super::tolerance::{AcceptorTolerance, NoQuorum};
use crate::status::ClusterStatus;
use crate::status::facts::Facts;
use crate::status::hosts::down_names;
use crate::status::problem::{Impact, Problem, ProblemKind, join_names, names};
use crate::status::topology::{Topology, acceptors, learners, proposers};

pub(super) struct Service {
    pub(super) reads: bool,
    pub(super) writes: bool,
    pub(super) outages: Vec<Problem>,
}

pub(super) fn service(facts: &Facts, table: &ClusterStatus, topology: &Topology<'_>) -> Service {
    let working = &topology.members.working;
    let blocker = no_cluster(facts, table)
        .or_else(|| no_quorum(facts, table))
        .or_else(|| no_write_path(facts, table, topology));

    // A read waits until the learner has applied the highest slot that has a vote. While writes are
    // blocked, a learner that is behind that slot may wait forever. So only learners that have
    // reached it count then.
    let highest_vote = acceptors(working).filter_map(|node| match facts.status(node) {
        Some(Status::Acceptor(acceptor)) => Some(acceptor.highest),
        _ => None,
    });
    let highest_vote = highest_vote.max().unwrap_or_default();
    let is_current = |node| {
        blocker.is_none()
            || matches!(facts.status(node), Some(Status::Learner(it)) if it.applied >= highest_vote)
    };
    let can_read = learners(working).any(|node| topology.reaches_quorum(node, working) && is_current(node));

    let is_full = is_store_full(facts, table);
    let is_loading = facts.background.problems.iter().any(|it| it.kind == ProblemKind::Loading);
    let writes = blocker.is_none() && !is_full && !is_loading;

    let mut outages = Vec::from_iter(blocker);
    if outages.is_empty() && !can_read {
        let text =
            format!("no learner reaches the {} acceptors that a read needs", facts.cluster.quorums.phase1());
        outages.push(outage_until_started(facts, ProblemKind::NoReadQuorum, text, acceptors(&facts.down())));
    }
    if is_full {
        let full = ProblemKind::StoreFull.at(Impact::Outage, "the storage quota is used up");
        outages.push(full.fixed_by("delete keys, or raise the quota"));
    }
    Service { reads: can_read && table.acceptors.electable && !is_loading, writes, outages }
}

fn is_store_full(facts: &Facts, table: &ClusterStatus) -> bool {
    // Count a learner's "no space" report only if the learner has the current quota. It may be
    // partitioned from the others, and not know that the quota was raised.
    let has_refused = |node| {
        let Some(Status::Learner(learner)) = facts.status(node) else { return false };
        learner.total.map(|it| it.most_bytes) == table.total.map(|it| it.most_bytes)
            && facts.has_trouble(node, TroubleKind::NoSpace)
    };
    learners(&facts.members()).any(has_refused) || table.total.is_some_and(|it| it.bytes > it.most_bytes)
}

fn no_cluster(facts: &Facts, table: &ClusterStatus) -> Option<Problem> {
    if table.mismatch {
        let problem =
            ProblemKind::Mismatch.at(Impact::Outage, "the processes refuse this cluster file or certificate");
        return Some(problem.fixed_by("use the file that the processes were started with"));
    }
    if table.processes.iter().all(|process| !process.up) {
        let first = table.processes.first()?;
        let why = first.trouble.as_deref().unwrap_or("no answer");
        if facts.is_stopped {
            let text = format!(
                "nothing is running at the addresses in the cluster file ({} at {}: {why})",
                first.id, first.address
            );
            let remedy =
                "start the cluster again the way it was started before, with the same data directories";
            return Some(ProblemKind::NoAnswer.at(Impact::Outage, text).fixed_by(remedy));
        }

        let text = format!("no process answers ({} at {}: {why})", first.id, first.address);
        let remedy = "check that the cluster is started, and that this machine can reach it";
        return Some(ProblemKind::NoAnswer.at(Impact::Outage, text).fixed_by(remedy));
    }
    table.loss_of_acceptors().map(|loss| ProblemKind::NoQuorum.at(Impact::Outage, loss))
}

fn no_quorum(facts: &Facts, table: &ClusterStatus) -> Option<Problem> {
    let AcceptorTolerance { count, needed, needed_to_choose, open, unformed, full, waiting, .. } =
        &table.acceptors;
    let outage = |text: String| ProblemKind::NoQuorum.at(Impact::Outage, text);
    Some(match table.acceptors.no_quorum()? {
        NoQuorum::NotFormed => {
            let deployment = Deployment::of(&facts.cluster.name);
            ProblemKind::NotFormed
                .at(
                    Impact::Outage,
                    format!("{unformed} of {count} acceptors wait for {}", deployment.founder()),
                )
                .fixed_by(Remedy::Form.worded(deployment))
        }
        NoQuorum::FullDisks => {
            outage(format!("{needed_to_choose} acceptors with free disk space are needed"))
                .fixed_by(format!("free disk space on {}", join_names(full, "and")))
        }
        NoQuorum::NotVoting => outage(waiting.join("; ")),
        NoQuorum::TooFew => {
            let all_are_up = acceptors(&facts.down()).next().is_none();
            let remedy = if all_are_up && !waiting.is_empty() {
                waiting.join("; ")
            } else {
                regain_quorum(facts, needed - open)
            };
            outage(format!("{needed} of {count} acceptors are needed, and {open} can vote")).fixed_by(remedy)
        }
    })
}

/// The outage if all learners that answer are left behind: each needs slots that the acceptors have
/// discarded, and none is fetching a snapshot.
fn left_behind(facts: &Facts, table: &ClusterStatus) -> Option<Problem> {
    let answering = Vec::from_iter(learners(&facts.answering()));
    let is_stuck = |node: &NodeId| {
        let Some(Status::Learner(learner)) = facts.status(*node) else { return false };
        learner.applied.next().0 < table.learners.floor && learner.transfer.is_none()
    };
    if answering.is_empty() || !answering.iter().all(is_stuck) {
        return None;
    }

    let text = format!(
        "the learners that answer ({}) are empty or outdated, and the acceptors have discarded the writes that they lack",
        names(answering).join(", ")
    );
    let remedy =
        "start each learner with the data directory that it had before (check --data-dir and mounts)";
    Some(ProblemKind::NoLearner.at(Impact::Outage, text).fixed_by(remedy))
}

/// The remedy if a quorum needs `lacking` more acceptors. No acceptor can be replaced without a
/// quorum, so only a recovery helps if their data is lost.
fn regain_quorum(facts: &Facts, lacking: usize) -> String {
    let down = facts.down();
    let names = down_names(&facts.cluster, acceptors(&down), &down);
    let recover = Remedy::Recover.worded(Deployment::of(&facts.cluster.name));
    let start = match lacking.saturating_sub(acceptors(&facts.unreached).count()) {
        _ if names.is_empty() => return recover,
        0 | 1 => join_names(&names, "or"),
        all if all >= names.len() => join_names(&names, "and"),
        some => format!("{some} of {}", join_names(&names, "and")),
    };
    format!("start {start}; if lost disks make that impossible, {recover}")
}

/// Finds the reason why writes fail although a quorum can vote. A write needs a leader that reaches
/// both a quorum and a learner, because the learner answers the client.
fn no_write_path(facts: &Facts, table: &ClusterStatus, topology: &Topology<'_>) -> Option<Problem> {
    let working = &topology.members.working;
    let down = facts.down();
    if learners(working).next().is_none() {
        let none_serves =
            || outage_until_started(facts, ProblemKind::NoLearner, "no learner is serving", learners(&down));
        return Some(left_behind(facts, table).unwrap_or_else(none_serves));
    }
    if proposers(working).next().is_none() {
        return Some(outage_until_started(
            facts,
            ProblemKind::NoProposer,
            "no proposer is working",
            proposers(&down),
        ));
    }

    // Only acceptors and learners can tell which unreached proposer leads.
    let answering = facts.answering();
    let is_leader_unknown = proposers(&answering).count() == answering.len();
    let leads = |node: NodeId| match &table.leader {
        Some(leader) => leader.proposer == node.to_string(),
        None => is_leader_unknown && facts.unreached.contains(&node),
    };
    let has_quorum = |node: &NodeId| {
        topology.can_choose(*node, working) && (leads(*node) || topology.reaches_quorum(*node, working))
    };
    let mut candidates = Vec::from_iter(proposers(working).filter(has_quorum));
    if candidates.is_empty() {
        let text = "no proposer reaches a quorum of acceptors that can vote";
        return Some(outage_until_started(
            facts,
            ProblemKind::NoProposer,
            text,
            acceptors(&down).chain(proposers(&down)),
        ));
    }

    candidates.retain(|node| learners(working).any(|learner| topology.is_linked(*node, learner)));
    if candidates.is_empty() {
        let text = "the learners are cut off from every proposer that could lead";
        return Some(outage_until_started(
            facts,
            ProblemKind::NoLearner,
            text,
            learners(&down).chain(proposers(&down)),
        ));
    }

    if candidates.into_iter().any(leads) {
        return None;
    }

    // Such a leader doesn't hand over, so no election will end the outage.
    if let Some(leader) =
        proposers(working).find(|it| leads(*it) && topology.needs_full_acceptor(*it, working))
    {
        let full = names(topology.members.full.iter().filter(|it| topology.is_linked(leader, **it)));
        let text = format!("the leader {leader} reaches too few acceptors with free disk space");
        let remedy = format!("free disk space on {}", join_names(&full, "and"));
        return Some(ProblemKind::NoQuorum.at(Impact::Outage, text).fixed_by(remedy));
    }

    let text = if table.leader.is_some() {
        "the leader is cut off, and no new leader has been elected yet"
    } else {
        "no leader answers"
    };
    Some(ProblemKind::NoLeader.at(Impact::Outage, text))
}

/// An outage whose remedy is to start one of the members that are `down`.
fn outage_until_started(
    facts: &Facts,
    kind: ProblemKind,
    text: impl Into<String>,
    down: impl Iterator<Item = NodeId>,
) -> Problem {
    let problem = kind.at(Impact::Outage, text);
    match down_names(&facts.cluster, down, &facts.down()).as_slice() {
        [] => problem,
        names => problem.fixed_by(format!("start {}", join_names(names, "or"))),
    }
}
