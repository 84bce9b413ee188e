//! The types that describe a cluster's problems, as `synod status` and the dashboards show them.
//!
//! To add a problem, add a [`ProblemKind`] and produce it in `Assessment::of`. The problem's
//! [`Impact`] determines the result of `synod status --check` and the colour of the dashboard.

use std::fmt::{self, Display, Formatter};

use serde::Serialize;

/// How serious a problem is. The variants are ordered from most to least serious.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Impact {
    /// Reads or writes fail.
    Outage,
    /// The cluster may serve, but `synod status --check` fails, so a rolling restart must not
    /// continue.
    Unhealthy,
    /// The problem doesn't fail any check.
    Warning,
}

/// The kind of a problem. Problems with the same impact are ranked in this order, causes before
/// effects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum ProblemKind {
    /// Most processes refuse the cluster file or certificate with which they were queried.
    Mismatch,
    /// No process answers.
    NoAnswer,
    /// The cluster hasn't been formed.
    NotFormed,
    /// Too few acceptors can vote.
    NoQuorum,
    /// No proposer runs, or none reaches a quorum.
    NoProposer,
    /// No learner serves, or none reaches a proposer that could lead.
    NoLearner,
    /// An election could succeed, but hasn't yet.
    NoLeader,
    /// No learner reaches the quorum that a read needs.
    NoReadQuorum,
    /// A restore or recovery is unfinished.
    Loading,
    /// The storage quota is used up, so writes are refused.
    StoreFull,
    /// The members are split into sides without any link between them.
    Partition,
    /// Another cluster answers at an address that the command was given, in a cluster file or as an
    /// endpoint. Or another cluster dials the members of this one.
    ForeignCluster,
    /// A certificate has expired, or its file can no longer be loaded.
    Certificate,
    /// A member's data is corrupt, and isn't repaired yet.
    Corruption,
    /// Members don't answer.
    Down,
    /// Members don't answer this command, but the other members don't report them as down.
    Unreached,
    /// Individual links are broken.
    BrokenLinks,
    /// Open connections between members work, but new ones fail.
    Reconnect,
    /// A gateway that the cluster file lists doesn't answer.
    Gateway,
    /// An acceptor lacks many chosen slots.
    Lagging,
    /// A member answers, but isn't doing its job, for instance because its disk is full.
    Member,
    /// A member's cluster file lacks current acceptors, or has become unusable.
    StaleFile,
    /// Authentication is enabled, but the members' own ports admit everybody.
    OpenPort,
}

impl ProblemKind {
    pub(crate) fn at(self, impact: Impact, text: impl Into<String>) -> Problem {
        Problem { impact, kind: self, nodes: Vec::new(), text: text.into(), remedy: None }
    }
}

/// One problem of a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Problem {
    /// How serious the problem is.
    pub impact: Impact,
    /// The kind of the problem.
    pub kind: ProblemKind,
    /// The affected processes. The list is empty for a problem of the whole cluster, and for some
    /// problems that name the affected processes only in `text`.
    pub nodes: Vec<String>,
    /// A human-readable description.
    pub text: String,
    /// The advice for the operator, if there is any. For example, it is `None` if the description
    /// includes the advice, or if the problem will resolve itself.
    pub remedy: Option<String>,
}

impl Problem {
    pub(crate) fn of(self, nodes: impl IntoIterator<Item = impl ToString>) -> Problem {
        Problem { nodes: names(nodes), ..self }
    }

    pub(crate) fn fixed_by(self, remedy: impl Into<String>) -> Problem {
        Problem { remedy: Some(remedy.into()), ..self }
    }
}

impl Display for Problem {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)?;
        self.remedy.iter().try_for_each(|remedy| write!(f, "; {remedy}"))
    }
}

/// Joins the lines of a message from elsewhere, so that it fits into one line of the status.
pub(super) fn embedded(message: &str) -> String {
    message.replace("\nhint: ", "; ").replace('\n', " ")
}

pub(super) fn names(nodes: impl IntoIterator<Item = impl ToString>) -> Vec<String> {
    nodes.into_iter().map(|node| node.to_string()).collect()
}

/// Joins names as `a1`, `a1 and a2` or `a1, a2 and a3`. `last` is the word before the last name,
/// such as `and` or `or`.
pub(crate) fn join_names(names: &[String], last: &str) -> String {
    match names {
        [] => String::new(),
        [only] => only.clone(),
        [first @ .., end] => format!("{} {last} {end}", first.join(", ")),
    }
}

/// Formats a number with commas as thousands separators.
pub fn format_thousands(number: u64) -> String {
    let digits = number.to_string();
    let mut text = String::new();
    for (at, digit) in digits.chars().enumerate() {
        if at > 0 && (digits.len() - at).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}
