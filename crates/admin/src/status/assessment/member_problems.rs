//! The part of the assessment that finds the problems of individual members. Members with the same
//! problem share one entry.

use std::collections::BTreeMap;

use synod_protocol::{NodeId, RoleProblem, Trouble, TroubleKind};

use crate::status::facts::Facts;
use crate::status::hosts::down_names;
use crate::status::problem::{Impact, Problem, ProblemKind, join_names, names};
use crate::status::{ClusterStatus, LaggingAcceptor, format_thousands};

pub(super) fn find(facts: &Facts, table: &ClusterStatus) -> Vec<Problem> {
    let mut problems = Vec::from_iter(down(facts).into_iter().chain(unreached(facts)));
    problems.extend(tls_failures(facts));
    problems.extend(foreign_callers(facts));
    for LaggingAcceptor { id, slots } in &table.acceptors.behind {
        // The lag is only a warning, because it is inexact: it is computed from replies that were
        // sent at different moments. `synod status --check` fails only if the acceptor itself
        // reports a problem.
        let text = format!("{id} is catching up: {} slots to go", format_thousands(*slots));
        problems.push(ProblemKind::Lagging.at(Impact::Warning, text).of([id]));
    }

    problems
        .extend(table.acceptors.waiting.iter().map(|text| ProblemKind::Member.at(Impact::Unhealthy, text)));
    problems.extend(troubles(facts));
    problems.extend(grouped(facts, ProblemKind::Member, Impact::Warning, |node| {
        let is_learner = matches!(node, NodeId::Learner(_)) && facts.status(node).is_some();
        let lacks_slots = is_learner
            && trouble(facts, node).is_none()
            && !table.learners.holders.contains(&node.to_string());
        lacks_slots.then(|| "its checkpoint lacks slots that the acceptors have discarded".into())
    }));

    problems.extend(grouped(facts, ProblemKind::Corruption, Impact::Unhealthy, |node| {
        facts.corruption(node).cloned()
    }));

    let files = |node| facts.reports.get(&node)?.files.as_ref();
    let certificates = grouped(facts, ProblemKind::Certificate, Impact::Unhealthy, |node| {
        let files = files(node)?;
        let of_gateway = files
            .gateway_certificate
            .as_ref()
            .map(|fault| format!("its gateway has a certificate problem: {fault}"));
        files.peer_certificate.clone().or(of_gateway)
    });
    problems.extend(certificates.into_iter().map(|it| it.fixed_by("install a valid certificate")));

    let unusable = grouped(facts, ProblemKind::StaleFile, Impact::Warning, |node| {
        facts.has_unusable_file(node).then(|| "it couldn't restart with its current configuration".into())
    });
    problems.extend(unusable.into_iter().map(|it| it.fixed_by("correct that before you stop any member")));

    let stale = grouped(facts, ProblemKind::StaleFile, Impact::Warning, |node| {
        let lacking = names(files(node)?.unlisted.iter().filter(|it| matches!(it, NodeId::Acceptor(_))));
        (!lacking.is_empty()).then(|| {
            format!("its cluster file is stale, and lacks the address of {}", join_names(&lacking, "and"))
        })
    });
    problems.extend(
        stale.into_iter().map(|it| it.fixed_by("replace it with the output of `synod admin members --toml`")),
    );
    problems
}

fn down(facts: &Facts) -> Option<Problem> {
    let down = &facts.down() - &facts.tls_failures;
    let text = match down_names(&facts.cluster, down.iter().copied(), &down).as_slice() {
        [] => return None,
        [only] => format!("{only} doesn't answer"),
        several => format!("{} don't answer", join_names(several, "and")),
    };
    let remedy = if facts.is_out_of_reach() {
        "check that they are started, and that this machine can reach them"
    } else {
        "start the processes that are down"
    };
    Some(ProblemKind::Down.at(Impact::Unhealthy, text).of(down).fixed_by(remedy))
}

fn unreached(facts: &Facts) -> Option<Problem> {
    let unreached = &(&facts.unreached - &facts.tls_failures);
    let members = join_names(&down_names(&facts.cluster, unreached.iter().copied(), unreached), "and");
    let text =
        format!("this machine gets no answer from {members}, but the other members report no failure there");
    let problem = ProblemKind::Unreached.at(Impact::Unhealthy, text).of(unreached);
    let remedy =
        "check the network and the firewalls from this machine, or run the command on a member's host";
    (!unreached.is_empty()).then(|| problem.fixed_by(remedy))
}

/// Reports the members with which the TLS handshake fails. They are running, and the network works.
fn tls_failures(facts: &Facts) -> Vec<Problem> {
    let mut problems = Vec::new();
    for (kind, nodes) in
        [(ProblemKind::Down, facts.down()), (ProblemKind::Unreached, facts.unreached.clone())]
    {
        let nodes = &nodes & &facts.tls_failures;
        let Some(Err(why)) = nodes.first().and_then(|node| facts.answers.get(node)) else { continue };
        let members = join_names(&down_names(&facts.cluster, nodes.iter().copied(), &nodes), "and");
        let text = format!("the TLS handshake with {members} fails ({why})");
        let remedy = "correct the certificates or the TLS settings, there or on this machine";
        problems.push(kind.at(Impact::Unhealthy, text).of(nodes).fixed_by(remedy));
    }
    problems
}

/// Reports the other working clusters that have the addresses of this one's members in their
/// rosters. This cluster refuses them, so they are only a warning.
fn foreign_callers(facts: &Facts) -> Vec<Problem> {
    let Some(own) = facts.cluster_id() else { return Vec::new() };
    let callers = grouped(facts, ProblemKind::ForeignCluster, Impact::Warning, |node| {
        let other = facts.reports.get(&node)?.claimed_by.filter(|other| *other != own)?;
        let text = format!(
            "another running cluster ({other}) connects to this address of cluster {own}, and expects \
             one of its own members there"
        );
        (!facts.foreign.contains(&node)).then_some(text)
    });
    let remedy =
        "if that cluster was abandoned, stop its processes, because its clients may still write to it";
    callers.into_iter().map(|problem| problem.fixed_by(remedy)).collect()
}

/// Reports the members that answer, but aren't healthy.
fn troubles(facts: &Facts) -> Vec<Problem> {
    // A note replaces the member's own reason, and has its own advice.
    let lacks_space = |node: &NodeId| {
        let has_no_checkpoints =
            facts.status(*node).and_then(RoleProblem::of) == Some(RoleProblem::NoCheckpoints);
        (facts.is_full(*node) || has_no_checkpoints) && !facts.notes.contains_key(node)
    };
    let full = names(facts.members().into_iter().filter(lacks_space));

    let mut problems = grouped(facts, ProblemKind::Member, Impact::Unhealthy, |node| trouble(facts, node));
    for problem in problems.iter_mut().filter(|it| it.nodes.iter().all(|node| full.contains(node))) {
        problem.remedy = Some("enlarge the disk, or delete files outside the data directory".into());
    }
    problems
}

/// Why a member that answers isn't healthy. An exhausted storage quota is ignored here, because it
/// is a problem of the whole cluster. So is a lockout, which is reported with its remedy as a
/// problem of the certificate.
fn trouble(facts: &Facts, node: NodeId) -> Option<String> {
    let status = facts.status(node)?;
    let report = facts.reports.get(&node);

    let has_bad_certificate =
        report.and_then(|it| it.files.as_ref()).is_some_and(|it| it.peer_certificate.is_some());
    let lockouts = [RoleProblem::ExpiredCertificate, RoleProblem::RefusedCertificate].map(Trouble::from);
    let is_lockout = |trouble: &Trouble| has_bad_certificate && lockouts.contains(trouble);

    let mut reported = report.into_iter().flat_map(|report| &report.troubles);
    let reported =
        reported.find(|it| it.kind != TroubleKind::NoSpace && !is_lockout(it)).map(|it| &it.reason);
    let evident = RoleProblem::of(status).or(facts.is_full(node).then_some(RoleProblem::FullDisk));
    facts.notes.get(&node).or(reported).cloned().or_else(|| Some(evident?.to_string()))
}

/// Creates one problem for each distinct text that `reason` returns. The problem names all members
/// with that text.
fn grouped(
    facts: &Facts,
    kind: ProblemKind,
    impact: Impact,
    reason: impl Fn(NodeId) -> Option<String>,
) -> Vec<Problem> {
    let mut groups = BTreeMap::<String, Vec<NodeId>>::new();
    for node in facts.members() {
        if let Some(reason) = reason(node) {
            groups.entry(reason).or_default().push(node);
        }
    }

    let problem = |(reason, nodes): (String, Vec<NodeId>)| {
        kind.at(impact, format!("{}: {reason}", names(&nodes).join(", "))).of(nodes)
    };
    groups.into_iter().map(problem).collect()
}
