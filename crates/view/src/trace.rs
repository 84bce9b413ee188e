//! Paxos as students write it, and a run of it: the judge notes one, and the board shows it.

use serde::{Deserialize, Serialize};

/// How the lines write the no-op, which fills a gap in a log.
pub(crate) const NOTHING: &str = "nothing";

/// A value for a slot in a ballot. For one decision, the slot is 1.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Vote {
    pub(crate) slot: u64,
    pub(crate) ballot: u64,
    pub(crate) value: String,
}

/// What a program reads or prints.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Line {
    Start { id: u16, acceptors: u16, state: String },
    Save(String),
    Propose(String),
    Append(String),
    Prepare(u64),
    Promise(u64, Vec<Vote>),
    Accept(Vote),
    Accepted { ballot: u64, slot: u64 },
    Refuse { ballot: u64, promised: u64 },
    Chosen { slot: u64, value: String },
}

impl Line {
    /// The ballot that it is about, or 0.
    pub(crate) fn ballot(&self) -> u64 {
        match self {
            Line::Prepare(ballot)
            | Line::Promise(ballot, _)
            | Line::Accept(Vote { ballot, .. })
            | Line::Accepted { ballot, .. }
            | Line::Refuse { ballot, .. } => *ballot,
            Line::Start { .. } | Line::Save(_) | Line::Propose(_) | Line::Append(_) | Line::Chosen { .. } => {
                0
            }
        }
    }
}

/// A question that has reached an acceptor. Times are steps, from 1.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Visit {
    pub(crate) proposer: u16,
    pub(crate) acceptor: u16,
    pub(crate) question: Line,
    pub(crate) sent: usize,
    pub(crate) arrived: usize,
    pub(crate) answer: Option<Line>,
    /// When the answer arrived: never, once, or several times.
    pub(crate) heard: Vec<usize>,
}

/// A run that ends with a broken rule.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Trace {
    /// The process that was judged, such as `a1`.
    pub(crate) you: String,
    pub(crate) acceptors: u16,
    /// Each step in words.
    pub(crate) steps: Vec<String>,
    /// What the program read and printed, and at which step.
    pub(crate) lines: Vec<(usize, String)>,
    pub(crate) visits: Vec<Visit>,
    /// The steps at which the program crashed.
    pub(crate) crashes: Vec<usize>,
    /// What is wrong with the last step.
    pub(crate) mistake: String,
}

impl Visit {
    /// The vote that it has brought about.
    pub(crate) fn vote(&self) -> Option<&Vote> {
        match (&self.question, &self.answer) {
            (Line::Accept(vote), Some(Line::Accepted { .. })) => Some(vote),
            _ => None,
        }
    }

    #[cfg(not(target_family = "wasm"))]
    pub(crate) fn new(proposer: u16, acceptor: u16, question: &Line, sent: usize, arrived: usize) -> Visit {
        Visit {
            proposer,
            acceptor,
            question: question.clone(),
            sent,
            arrived,
            answer: None,
            heard: Vec::new(),
        }
    }
}

impl Trace {
    pub(crate) fn lines_at(&self, step: usize) -> impl Iterator<Item = &str> {
        self.lines.iter().filter(move |(at, _)| *at == step).map(|(_, line)| line.as_str())
    }
}
