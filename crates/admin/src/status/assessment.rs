//! The assessment of a cluster: whether it serves, which processes and hosts may fail, and what is
//! wrong.
//!
//! The assessment is a pure function of the [`Facts`]. `synod status`, the dashboards, the
//! supervisor and the error of a timeout all display this same result. Operators decide from it
//! which processes they may stop. So a member adds to the fault tolerance only if it is doing its
//! job at this moment.

mod member_problems;
mod outages;
mod spare_limits;
mod timeout;
mod tolerance;

use std::collections::BTreeSet;
use std::fmt::{self, Display, Formatter};

use serde::Serialize;
use synod_protocol::NodeId;

use super::ClusterStatus;
use super::facts::Facts;
use super::hosts::hosts;
use super::problem::{Impact, Problem, ProblemKind, join_names, names};
use super::topology::{Nodes, Topology, acceptors, failed_trials, learners, proposers};
pub use timeout::explain_timeout;
pub(crate) use tolerance::NoQuorum;
pub use tolerance::{AcceptorTolerance, LaggingAcceptor, LearnerTolerance};

/// The state of a cluster as a whole.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Assessment {
    /// Whether linearizable reads succeed. This and `writes` presume that the `unreached` members
    /// work.
    pub reads: bool,
    /// Whether writes succeed.
    pub writes: bool,
    /// How many more failures the cluster tolerates, assuming the worst choice of processes.
    pub spare: Spare,
    /// The running processes whose failure the cluster would tolerate, one at a time.
    pub may_fail: Vec<String>,
    /// The running hosts whose failure the cluster would tolerate, one at a time. A host with
    /// several names appears under each name.
    pub hosts_may_fail: Vec<String>,
    /// The working members on each side of a partition, beginning with the side that has the most
    /// acceptors. It is empty if there is no partition.
    pub sides: Vec<Vec<String>>,
    /// The problems, most serious first.
    pub problems: Vec<Problem>,
    /// The processes whose release is too old to report whether their cluster files and
    /// certificates are usable.
    pub unknown: Vec<String>,
    /// The members that don't answer this command, but that the other members don't report as down.
    /// If no member answers, these are all members, unless the cluster is known to be stopped.
    pub unreached: Vec<String>,
    /// The members that are doing their job, which excludes acceptors with a full disk. During a
    /// partition, only the members on the first of the `sides` count.
    #[serde(skip)]
    pub active: Nodes,
    /// How many more acceptors the quorum can lose. It differs from `spare.acceptors` only if no
    /// proposer or no learner is up, because the cluster then tolerates no failure at all.
    #[serde(skip)]
    pub(crate) spare_votes: usize,
    /// Why no acceptor may fail even if more of them are up than a quorum needs.
    #[serde(skip)]
    pub(crate) acceptor_limit: Option<String>,
    /// Why no learner may fail even if several of them are up.
    #[serde(skip)]
    pub(crate) learner_limit: Option<String>,
    /// Whether nothing is running at the members' addresses, which are all on this host.
    #[serde(skip)]
    pub(crate) is_stopped: bool,
    /// The processes that are running, but with which the TLS handshake fails.
    #[serde(skip)]
    pub(crate) tls_failures: Vec<String>,
    /// The members that couldn't restart with their current configuration.
    #[serde(skip)]
    pub(crate) unable_to_restart: Vec<String>,
}

/// How many more failures of each kind the cluster tolerates. Each number assumes that there are no
/// failures of the other kinds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Spare {
    /// How many more acceptors may fail.
    pub acceptors: usize,
    /// How many more proposers may fail.
    pub proposers: usize,
    /// How many more learners may fail.
    pub learners: usize,
    /// How many more hosts may fail with all their roles. It is `None` if the whole cluster
    /// consists of separate daemons on one host.
    pub hosts: Option<usize>,
}

impl Assessment {
    /// Assesses a cluster.
    pub fn of(facts: &Facts) -> Assessment {
        let table = facts.tabulate();
        let topology = facts.topology(&table);
        let mut sides = topology.sides();
        let active = sides.first().map(|side| side - &topology.members.full).unwrap_or_default();
        if sides.len() == 1 {
            sides.clear();
        }

        let service = outages::service(facts, &table, &topology);
        let mut problems = service.outages;
        problems.extend(link_problems(facts, &topology, &sides));
        problems.extend(member_problems::find(facts, &table));

        // If a server is down, that explains why its gateway doesn't answer.
        let down = names(facts.down());
        let is_explained = |problem: &Problem| {
            problem.kind == ProblemKind::Gateway && problem.nodes.iter().any(|node| down.contains(node))
        };
        problems.extend(facts.background.problems.iter().filter(|it| !is_explained(it)).cloned());
        problems.sort_by_key(|problem| (problem.impact, problem.kind));

        let members = facts.members();
        let hosts = hosts(&facts.cluster, &facts.reports);
        let distinct_hosts = BTreeSet::from_iter(hosts.values());
        let alone = |node| Nodes::from([node]);
        let spare = Spare {
            acceptors: topology.tolerance(acceptors(&members).map(alone)),
            proposers: topology.tolerance(proposers(&members).map(alone)),
            learners: topology.tolerance(learners(&members).map(alone)),
            hosts: (!hosts.is_empty()).then(|| topology.tolerance(distinct_hosts.into_iter().cloned())),
        };

        let running = &members - &facts.down();
        let spare_votes = if proposers(&running).next().is_some() && learners(&running).next().is_some() {
            spare.acceptors
        } else {
            topology.margin(acceptors(&members).map(alone), &|lost| topology.keeps_quorum(lost))
        };

        let up = facts.answering();
        let dispensable =
            hosts.iter().filter(|(_, roles)| !roles.is_disjoint(&up) && topology.survives(roles));
        let is_unknown = |node: &&NodeId| facts.reports.get(node).is_none_or(|report| report.files.is_none());
        Assessment {
            reads: service.reads,
            writes: service.writes,
            spare,
            may_fail: names(up.iter().filter(|node| topology.survives(&alone(**node)))),
            hosts_may_fail: names(dispensable.map(|(name, _)| name)),
            sides: sides.iter().map(names).collect(),
            problems,
            unknown: names(up.iter().filter(is_unknown)),
            unreached: names(&facts.unreached),
            active,
            spare_votes,
            acceptor_limit: (spare_votes == 0)
                .then(|| spare_limits::of_acceptors(facts, &topology))
                .flatten(),
            learner_limit: (spare.learners == 0)
                .then(|| spare_limits::of_learners(facts, &topology))
                .flatten(),
            is_stopped: facts.is_stopped,
            tls_failures: names(&facts.tls_failures),
            unable_to_restart: names(members.iter().filter(|node| facts.has_unusable_file(**node))),
        }
    }

    /// The problems that fail `synod status --check`.
    pub fn defects(&self) -> impl Iterator<Item = &Problem> {
        self.problems.iter().filter(|problem| problem.impact != Impact::Warning)
    }

    /// The main reason why reads or writes fail, if they do.
    pub fn outage(&self) -> Option<&Problem> {
        self.problems.first().filter(|problem| problem.impact == Impact::Outage)
    }

    /// Which requests fail during an outage.
    pub(super) fn failing(&self) -> &'static str {
        match (self.reads, self.writes) {
            (true, _) => "writes",
            (false, true) => "reads",
            (false, false) => "reads and writes",
        }
    }

    /// Sets the numbers of tolerated failures in `table`.
    pub(super) fn fill_in(&self, table: &mut ClusterStatus) {
        table.acceptors.more_failures = self.spare_votes;
        table.learners.more_failures = self.spare.learners;
    }
}

/// Reports the partition into `sides`, if any, the broken links that the partition doesn't
/// explain, and the links that couldn't be connected again.
fn link_problems(facts: &Facts, topology: &Topology<'_>, sides: &[Nodes]) -> Vec<Problem> {
    const REMEDY: &str = "check the network and the firewalls";
    let hosts = hosts(&facts.cluster, &facts.reports);
    let mut problems = Vec::new();

    if let Some((_, cut_off)) = sides.split_first() {
        let describe = |side: &Nodes| format!("[{}]", names(side).join(" "));
        let text = format!("a partition separates {}", join_names(&names(sides.iter().map(describe)), "and"));
        problems.push(
            ProblemKind::Partition.at(Impact::Unhealthy, text).of(cut_off.iter().flatten()).fixed_by(REMEDY),
        );
    }

    let is_within_side = |(a, b): &(NodeId, NodeId)| sides.iter().all(|it| it.contains(a) == it.contains(b));
    let cuts = Vec::from_iter(topology.cuts().filter(is_within_side));
    let mut trials = failed_trials(&facts.reports);
    trials.retain(|(node, trial)| topology.is_fragile(*node, trial.peer));
    if cuts.is_empty() && trials.is_empty() {
        return problems;
    }

    // Such links are normally only a warning, so that a rolling restart may continue. They are
    // unhealthy if, because of them, the cluster no longer survives the loss of some member or
    // host.
    let intact = topology.without_cuts();
    let mut losses = facts.members().into_iter().map(|node| Nodes::from([node])).chain(hosts.into_values());
    let matters = losses.any(|lost| intact.survives(&lost) && !topology.survives(&lost));
    let impact = if matters { Impact::Unhealthy } else { Impact::Warning };

    if let Some((node, example)) = trials.first() {
        let links = names(trials.iter().map(|(node, trial)| format!("{node}-{}", trial.peer))).join(", ");
        let text = format!("these links are up, but would fail to reconnect: {links} ({node}: {example})");
        let ends = Nodes::from_iter(trials.iter().flat_map(|(node, trial)| [*node, trial.peer]));
        let remedy = "check the certificates, DNS and firewalls at both ends before you restart a member";
        problems.push(ProblemKind::Reconnect.at(impact, text).of(ends).fixed_by(remedy));
    }

    if !cuts.is_empty() {
        let text = format!(
            "these links are broken: {}",
            names(cuts.iter().map(|(a, b)| format!("{a}-{b}"))).join(", ")
        );
        let ends = Nodes::from_iter(cuts.into_iter().flat_map(<[NodeId; 2]>::from));
        problems.push(ProblemKind::BrokenLinks.at(impact, text).of(ends).fixed_by(REMEDY));
    }
    problems
}

/// Writes the assessment's lines in the summary of `synod status`.
impl Display for Assessment {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match (self.spare.hosts, self.hosts_may_fail.as_slice()) {
            (None, _) => {}
            (Some(0), []) => writeln!(f, "hosts      no more host may fail")?,
            (Some(0), some) => writeln!(f, "hosts      only {} may fail", join_names(some, "or"))?,
            (Some(1), _) => writeln!(f, "hosts      1 more host may fail")?,
            (Some(more), _) => writeln!(f, "hosts      {more} more hosts may fail")?,
        }

        let failing = self.failing();
        for problem in &self.problems {
            use ProblemKind::*;
            match (problem.kind, problem.impact) {
                // The processes' rows and other summary lines already show these problems.
                (NoAnswer | NotFormed | Loading | Down | BrokenLinks | Lagging | Member, _) => {}
                (Unreached, _) => writeln!(f, "unknown    {problem}")?,
                (Partition, _) => writeln!(f, "cut        {problem}")?,
                (_, Impact::Outage) => writeln!(f, "outage     {failing} fail: {problem}")?,
                (_, Impact::Unhealthy) => writeln!(f, "unhealthy  {problem}")?,
                (_, Impact::Warning) => writeln!(f, "warning    {problem}")?,
            }
        }

        if !self.unknown.is_empty() {
            let nodes = self.unknown.join(", ");
            writeln!(
                f,
                "unknown    {nodes}: an older release doesn't report whether its files allow a restart, or whether \
                 its host has other names"
            )?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
