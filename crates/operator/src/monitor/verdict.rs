//! The dashboard's headline: whether the cluster works, how many more processes may fail, and why
//! not more.
//!
//! The fault tolerance comes from [`crate::status`]. Here it becomes two sentences, which name each
//! process that reduces it.

use std::collections::BTreeSet;

use synod_protocol::NodeId;
use synod_protocol::advice::Deployment;
use synod_protocol::message::Status;

use super::dashboard::{Severity, Verdict};
use super::description::{counted, duration, join_names};
use super::events;
use super::samples::{PollResult, Samples};
use crate::status::hosts::server_of;
use crate::status::{AcceptorTolerance, ClusterStatus, assess_with_links};

/// The fault tolerance of one role.
struct RoleTolerance {
    /// `acceptor`.
    role: &'static str,
    /// How many more may fail.
    more: usize,
    /// How many could, if all were well.
    best: usize,
    /// Why the tolerance is reduced: `a4 is catching up: 12,031 slots to go`.
    reasons: Vec<String>,
}

/// The verdict at this moment.
pub(super) fn verdict(samples: &Samples, now: u64) -> Verdict {
    if samples.processes.values().any(|process| process.latest.is_none()) {
        return of(Severity::Fair, "Asking.", "Not all processes have answered yet.".into());
    }
    let status = assessed(samples);
    broken(samples, &status, now).unwrap_or_else(|| working(samples, &status))
}

fn of(mood: Severity, sentence: impl Into<String>, reason: String) -> Verdict {
    Verdict { mood, sentence: sentence.into(), reason }
}

fn assessed(samples: &Samples) -> ClusterStatus {
    let answers = samples.cluster.nodes().chain(samples.cluster.observers()).map(|(node, address)| {
        let answer = match &samples.processes[&node].latest {
            Some(Ok(sample)) => Ok(sample.status.clone()),
            Some(Err(error)) => Err(error.why.clone()),
            None => Err(String::new()),
        };
        (node, address.to_string(), answer)
    });
    assess_with_links(&samples.cluster, answers.collect(), &samples.unreached)
}

/// Why the cluster doesn't work, if it doesn't.
fn broken(samples: &Samples, status: &ClusterStatus, now: u64) -> Option<Verdict> {
    let answers = || samples.processes.values().filter_map(|process| process.latest.as_ref());
    let is_mismatch = |answer: &&PollResult| matches!(answer, Err(error) if error.mismatch);
    let AcceptorTolerance { count, needed, needed_to_choose, open, unformed, .. } = status.acceptors;
    let bad = |sentence: &str, reason: String| Some(of(Severity::Bad, sentence, reason));
    if answers().filter(is_mismatch).count() * 2 > answers().count() {
        let advice = "Use the file that the processes were started with.";
        return bad("This cluster file doesn't match what runs.", advice.into());
    }
    if answers().all(Result::is_err) {
        let first = &status.processes[0];
        let why = first.trouble.as_deref().unwrap_or("no answer");
        return bad(
            "Nobody answers.",
            format!("Is the cluster started? {} at {}: {why}.", first.id, first.address),
        );
    }
    if let Some(loss) = status.loss_of_acceptors() {
        return bad("Nothing can be written.", format!("That is because {loss}."));
    }
    if open == 0 && unformed > 0 {
        let founder = Deployment::of(&samples.cluster.name).founder();
        let reason = format!("{unformed} of {count} acceptors wait for {founder}.");
        return bad("Not formed yet.", reason);
    }
    if !status.acceptors.quorum {
        if open >= needed {
            let full = join_names(&status.acceptors.full, "and");
            let reason = format!(
                "{needed_to_choose} acceptors with free disk space are needed. Free some space: {full}."
            );
            return bad("Nothing can be written.", reason);
        }
        let start = join_names(&silent(samples, |node| matches!(node, NodeId::Acceptor(_))), "or");
        let start =
            if start.is_empty() { status.acceptors.waiting.join("; ") } else { format!("Start {start}") };
        let reason = format!("{needed} of {count} acceptors are needed, and {open} can vote. {start}.");
        return bad("Nothing can be written.", reason);
    }
    if status.learners.up == 0 {
        let start = join_names(&silent(samples, |node| matches!(node, NodeId::Learner(_))), "or");
        let reason = match start.is_empty() {
            true => "Every learner suspects divergence.".into(),
            false => format!("1 learner is needed. Start {start}."),
        };
        return bad("Nobody can answer clients.", reason);
    }
    if status.leader.is_none() {
        let proposers = silent(samples, |node| matches!(node, NodeId::Proposer(_)));
        if proposers.len() == samples.cluster.proposers.len() {
            let reason = format!("1 proposer is needed. Start {}.", join_names(&proposers, "or"));
            return bad("Nothing can be written.", reason);
        }
        let gap = events::gaps(samples, now).into_iter().find(|gap| gap.to_ms == 0);
        let time = gap.map_or(String::new(), |gap| format!(" for {}", duration(gap.from_ms)));
        let reason = format!("Nobody has led{time}. An election usually takes less than a second.");
        return bad("Nobody leads.", reason);
    }
    None
}

/// The verdict for a cluster that works.
fn working(samples: &Samples, status: &ClusterStatus) -> Verdict {
    let roles = [acceptors(samples, status), learners(samples, status), proposers(samples)];
    let reduced = || roles.iter().filter(|role| role.more < role.best);
    let worst = reduced().min_by_key(|role| role.more).unwrap_or(&roles[0]);

    let cluster = &samples.cluster;
    let are_servers = cluster.nodes().all(|(node, _)| server_of(cluster, node, |_| true).is_some());
    // A server takes all its roles with it.
    let spare = if are_servers {
        (roles.iter().map(|role| role.more).min().unwrap_or(0), "server")
    } else {
        (worst.more, worst.role)
    };
    let sentence = match spare {
        (0, role) => format!("Working. No more {role} may fail."),
        (1, role) => format!("Working. 1 more {role} may fail."),
        (more, role) => format!("Working. {more} more {role}s may fail."),
    };

    if worst.more == worst.best {
        let AcceptorTolerance { count, needed, .. } = status.acceptors;
        return of(
            Severity::Good,
            sentence,
            format!("All {count} acceptors have everything, and {needed} are needed."),
        );
    }

    let others = reduced().filter(|role| role.role != worst.role).flat_map(|role| &role.reasons);
    let mut said = BTreeSet::from_iter(&worst.reasons);
    let others: String =
        others.filter(|reason| said.insert(*reason)).map(|reasons| format!(" Also, {reasons}.")).collect();
    let reasons = worst.reasons.join("; ");
    let best = if are_servers { roles.iter().map(|role| role.best).min().unwrap_or(0) } else { worst.best };
    let lead_in = if best > spare.0 { format!("It could be {best}, but") } else { "But".into() };
    of(Severity::Fair, sentence, format!("{lead_in} {reasons}.{others}"))
}

fn acceptors(samples: &Samples, status: &ClusterStatus) -> RoleTolerance {
    let AcceptorTolerance { count, needed, more_failures, ref behind, ref full, ref waiting, .. } =
        status.acceptors;
    let behind = behind.iter().map(|behind| {
        let process = samples.processes.iter().find(|(node, _)| node.to_string() == behind.id);
        let time = process.and_then(|(_, process)| process.catch_up_eta_ms());
        let time = time.map_or(String::new(), |ms| format!(", about {}", duration(ms)));
        format!("{} is catching up: {} to go{time}", behind.id, counted(behind.slots, "slot"))
    });
    let full = full.iter().map(|id| format!("{id} has a full disk"));
    let silent = not_answering(&silent(samples, |node| matches!(node, NodeId::Acceptor(_))));
    let reasons = silent.into_iter().chain(behind).chain(full).chain(waiting.iter().cloned()).collect();
    RoleTolerance { role: "acceptor", more: more_failures, best: count - needed, reasons }
}

fn learners(samples: &Samples, status: &ClusterStatus) -> RoleTolerance {
    let is_learner = |node| matches!(node, NodeId::Learner(id) if samples.cluster.learners.contains_key(&id));
    let suspect = samples.statuses().filter(|(node, status)| {
        is_learner(*node) && matches!(status, Status::Learner(status) if status.in_doubt)
    });
    let suspect = suspect.map(|(node, _)| format!("{node} suspects divergence"));
    let mut reasons: Vec<_> =
        not_answering(&silent(samples, is_learner)).into_iter().chain(suspect).collect();
    let learners = &status.learners;
    if learners.holders.len() < learners.up {
        let holders = join_names(&learners.holders, "and");
        reasons.push(format!("only {holders} has everything that acceptors have dropped"));
    }
    RoleTolerance {
        role: "learner",
        more: learners.more_failures,
        best: learners.count.saturating_sub(1),
        reasons,
    }
}

fn proposers(samples: &Samples) -> RoleTolerance {
    let silent = silent(samples, |node| matches!(node, NodeId::Proposer(_)));
    let count = samples.cluster.proposers.len();
    let more = (count - silent.len()).saturating_sub(1);
    RoleTolerance {
        role: "proposer",
        more,
        best: count.saturating_sub(1),
        reasons: not_answering(&silent).into_iter().collect(),
    }
}

/// The processes of a role that don't answer.
fn silent(samples: &Samples, is_of_role: impl Fn(NodeId) -> bool) -> Vec<String> {
    let silent =
        samples.processes.iter().filter(|(node, process)| is_of_role(**node) && process.status().is_none());
    silent.map(|(node, _)| silent_server(samples, *node).unwrap_or_else(|| node.to_string())).collect()
}

/// The server of this role, if none of its roles answers.
fn silent_server(samples: &Samples, node: NodeId) -> Option<String> {
    server_of(&samples.cluster, node, |role| {
        samples.processes.get(&role).is_some_and(|it| it.status().is_none())
    })
}

/// `a3 doesn't answer`, `a3 and a4 don't answer`.
fn not_answering(silent: &[String]) -> Option<String> {
    let does = if silent.len() == 1 { "doesn't" } else { "don't" };
    (!silent.is_empty()).then(|| format!("{} {does} answer", join_names(silent, "and")))
}
