//! The view model of a cluster, for a terminal and for a web page. It holds facts and sentences,
//! but no colours or screen geometry.
//!
//! Every time is in milliseconds before this moment, so a viewer needs no clock but its own.
//! Ballots are named as everywhere (`5.p3`); [`Dashboard::ballots`] numbers those that appear, and
//! a viewer makes a colour of each number.

use serde::Serialize;

/// The maximum time window of the dashboard, in milliseconds.
pub(crate) const WINDOW_MS: u64 = 300_000;

/// A cluster's current state, and its last five minutes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Dashboard {
    /// The cluster's name.
    pub name: String,
    /// The time window to draw, in milliseconds. It grows from half a minute to `WINDOW_MS`.
    pub window_ms: u64,
    /// Whether the cluster works, and how many more processes may fail.
    pub verdict: Verdict,
    /// The leader, if there is one.
    pub leader: Option<CurrentLeader>,
    /// Throughput and latency.
    pub work: Throughput,
    /// The ballots that appear below, in order of their first appearance.
    pub ballots: Vec<Ballot>,
    /// A lane for each process: proposers, acceptors, learners.
    pub lanes: Vec<Lane>,
    /// The leaderless and the stalled intervals, newest first.
    pub gaps: Vec<Gap>,
    /// The event log, newest first.
    pub happened: Vec<ClusterEvent>,
    /// The newest slots, as columns. [`Lane::columns`] says which of them a process has.
    pub columns: Vec<Column>,
}

/// Whether the cluster works.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Verdict {
    /// The severity, from which a viewer picks a colour.
    pub mood: Severity,
    /// `Working. 1 more acceptor may fail.`
    pub sentence: String,
    /// The explanation, or advice for the operator.
    pub reason: String,
}

/// The severity of a verdict.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// The cluster has its full fault tolerance.
    Good,
    /// The cluster works, with reduced fault tolerance.
    Fair,
    /// The cluster doesn't work.
    Bad,
}

/// The current leader.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct CurrentLeader {
    /// The proposer's name, such as `p3`.
    pub id: String,
    /// The ballot, such as `5.p3`.
    pub ballot: String,
    /// When it was elected; unknown if that was before monitoring began.
    pub since_ms: Option<u64>,
    /// Every slot up to here is chosen.
    pub chosen: u64,
}

/// Throughput and latency.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Throughput {
    /// What is counted: `writes a second`.
    pub unit: &'static str,
    /// Writes per second over the last seconds; unknown while no learner answers.
    pub per_s: Option<u64>,
    /// The same for each second of the window, oldest first; `null` where nothing is known.
    pub seconds: Vec<Option<u64>>,
    /// The p50 latency of the latest slots, from the leader's first Accept until chosen, in
    /// microseconds; unknown if no slot was chosen.
    pub half_within_us: Option<u64>,
    /// The p99 of the same latency.
    pub most_within_us: Option<u64>,
}

/// A ballot that appears in the dashboard.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Ballot {
    /// The ballot's name, such as `5.p3`.
    pub name: String,
    /// Its index, from 0, in order of first appearance. The index is stable while the ballot is
    /// shown, and so is its colour.
    pub number: u64,
}

/// The timeline and state of one process.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Lane {
    /// The process's name, such as `a4`.
    pub id: String,
    /// Its role.
    pub role: Role,
    /// Its address.
    pub address: String,
    /// Whether it answers; `null` until that is known.
    pub up: Option<bool>,
    /// A short description of its state: `leads`, `catching up, 12,031 to go`.
    pub words: String,
    /// When that state began, where that is relevant.
    pub since_ms: Option<u64>,
    /// Whether it needs attention, for instance because it is down or lagging.
    pub notable: bool,
    /// An explanation of the state, with advice.
    pub why: Vec<String>,
    /// Its periods of activity, oldest first. Each ends where the next begins.
    pub spans: Vec<Span>,
    /// How many of [`Dashboard::columns`] it has, from the oldest; `null` if it keeps no slots.
    pub columns: Option<usize>,
}

/// The role of a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// Puts commands in order.
    Proposer,
    /// Votes.
    Acceptor,
    /// Holds the keys.
    Learner,
}

/// A period with one activity.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Span {
    /// When it began.
    pub from_ms: u64,
    /// When it ended; 0 if it goes on.
    pub to_ms: u64,
    /// The activity.
    pub doing: Activity,
    /// The ballot at which a proposer leads or campaigns, or which an acceptor has promised.
    pub ballot: Option<String>,
}

/// The activity of a process, as seen from outside.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Activity {
    /// It doesn't answer.
    Down,
    /// It answers, and there is nothing special.
    Up,
    /// A proposer campaigns: it runs Phase 1.
    Stands,
    /// A proposer leads.
    Leads,
    /// An acceptor or learner is catching up.
    Behind,
    /// An acceptor's disk is full.
    Full,
}

/// An interval without a leader, or without progress.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Gap {
    /// When it began.
    pub from_ms: u64,
    /// When it ended; 0 if it goes on.
    pub to_ms: u64,
    /// `no leader for 0.3 s`.
    pub words: String,
}

/// An entry of the event log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct ClusterEvent {
    /// Its age in milliseconds.
    pub ago_ms: u64,
    /// `p2 stopped answering while it led.`
    pub sentence: String,
}

/// A range of consecutive slots.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Column {
    /// The first slot.
    pub first: u64,
    /// The last slot.
    pub last: u64,
    /// The ballot of the leader under which they were chosen, if it was seen.
    pub ballot: Option<String>,
}
