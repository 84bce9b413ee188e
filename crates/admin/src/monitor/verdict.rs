//! The dashboard's headline: the cluster's [`Assessment`] as a sentence and its explanation.

use super::dashboard::{Severity, Verdict};
use super::description::duration;
use super::events;
use super::samples::Samples;
use crate::status::hosts::server_of;
use crate::status::{Assessment, Problem, ProblemKind};

/// How many problems fit under the headline.
const MAX_PROBLEMS: usize = 3;

/// The fault tolerance of one role, or of whole servers.
#[derive(Clone, Copy)]
struct Margin {
    unit: &'static str,
    /// How many more failures are tolerated.
    more: usize,
    /// How many failures would be tolerated if all members were healthy.
    best: usize,
}

/// The verdict at this moment.
pub(super) fn verdict(samples: &Samples, now: u64) -> Verdict {
    let Some(facts) = samples.facts() else {
        let reason = "Not all processes have answered yet.".into();
        return Verdict { mood: Severity::Fair, sentence: "Asking.".into(), reason };
    };

    let assessment = Assessment::of(&facts);
    match assessment.outage() {
        Some(outage) => outage_verdict(samples, &assessment, outage, now),
        None => working_verdict(samples, &assessment),
    }
}

fn outage_verdict(samples: &Samples, assessment: &Assessment, outage: &Problem, now: u64) -> Verdict {
    let sentence = match outage.kind {
        ProblemKind::Mismatch => "This cluster file doesn't match the running cluster.",
        ProblemKind::NoAnswer => "No process answers.",
        ProblemKind::NotFormed => "Not formed yet.",
        ProblemKind::NoLearner | ProblemKind::Loading => "No learner can serve clients.",
        ProblemKind::NoLeader => "There is no leader.",
        ProblemKind::NoReadQuorum => "Nothing can be read.",
        ProblemKind::StoreFull => "The store is full.",
        _ => "Nothing can be written.",
    };

    let mut reason = if outage.kind == ProblemKind::NoLeader {
        let gap = events::gaps(samples, now).into_iter().find(|gap| gap.to_ms == 0);
        let time = gap.map_or(String::new(), |gap| format!(" for {}", duration(gap.from_ms)));
        format!("There has been no leader{time}. An election usually takes less than a second.")
    } else {
        Vec::from_iter([&outage.text].into_iter().chain(&outage.remedy).map(|text| as_sentence(text)))
            .join(" ")
    };

    // These outages are usually caused by another problem, so also name the most serious other
    // problem, apart from members being down.
    if matches!(outage.kind, ProblemKind::NoProposer | ProblemKind::NoLearner | ProblemKind::NoReadQuorum)
        && let Some(cause) = assessment.problems.iter().skip(1).find(|it| it.kind != ProblemKind::Down)
    {
        reason += &format!(" Also, {cause}.");
    }
    Verdict { mood: Severity::Bad, sentence: sentence.into(), reason }
}

fn as_sentence(text: &str) -> String {
    let mut letters = text.chars();
    letters.next().map(|first| first.to_ascii_uppercase()).into_iter().chain(letters).chain(['.']).collect()
}

fn working_verdict(samples: &Samples, assessment: &Assessment) -> Verdict {
    let cluster = &samples.cluster;
    let spare = assessment.spare;
    let roles = [
        Margin { unit: "acceptor", more: spare.acceptors, best: cluster.quorums.failures_survived() },
        Margin { unit: "learner", more: spare.learners, best: cluster.learners.len().saturating_sub(1) },
        Margin { unit: "proposer", more: spare.proposers, best: cluster.proposers.len().saturating_sub(1) },
    ];
    let reduced = roles.into_iter().filter(|role| role.more < role.best).min_by_key(|role| role.more);

    let are_servers = cluster.nodes().all(|(node, _)| server_of(cluster, node, |_| true).is_some());
    let Margin { unit, more, best } = match spare.hosts {
        Some(more) if are_servers => {
            Margin { unit: "server", more, best: roles.iter().map(|role| role.best).min().unwrap_or(0) }
        }
        _ => reduced.unwrap_or(roles[0]),
    };
    let sentence = match more {
        0 => format!("Working. No more {unit} may fail."),
        1 => format!("Working. 1 more {unit} may fail."),
        _ => format!("Working. {more} more {unit}s may fail."),
    };

    let problems = assessment.problems.iter().take(MAX_PROBLEMS).map(|problem| describe(samples, problem));
    let problems = Vec::from_iter(problems).join(". Also, ");
    let count = cluster.quorums.count();
    let reason = if problems.is_empty() {
        format!("All {count} acceptors are up to date, and {} are needed.", count - roles[0].best)
    } else if best > more {
        format!("Normally {best} could fail, but {problems}.")
    } else {
        format!("But {problems}.")
    };

    let is_good = reduced.is_none() && assessment.defects().next().is_none();
    Verdict { mood: if is_good { Severity::Good } else { Severity::Fair }, sentence, reason }
}

/// The problem's text. For a lagging process, adds the estimated time to catch up, which only a
/// time series can provide.
fn describe(samples: &Samples, problem: &Problem) -> String {
    let process = samples.processes.iter().find(|(node, _)| problem.nodes.contains(&node.to_string()));
    match (problem.kind, process.and_then(|(_, process)| process.catch_up_eta_ms())) {
        (ProblemKind::Lagging, Some(ms)) => format!("{}, about {}", problem.text, duration(ms)),
        _ => problem.text.clone(),
    }
}
