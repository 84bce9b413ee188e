//! The picture of a sandbox at one moment: everything that the page draws, and nothing else.
//!
//! Words between `**` are bold. Ballots are named, and their order of first use gives the colour.

use std::collections::BTreeMap;

use serde::Serialize;
use synod_protocol::trace::summary::MessageSummary;
use synod_protocol::{Ballot, NodeId, Slot};

use super::client::drinks;
use super::envelope::{Envelope, Fate};
use super::labels::{envelope_label, node_label, numbered_values, two_phase_label};
use super::lanes::Vote;
use super::moment::Moment;
use super::sandbox::Sandbox;
use super::tally::{Tally, tally};

/// Number of slots in the page's table.
const COLUMNS: u64 = 3;

/// What the page draws.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub(crate) struct Picture {
    pub(super) at: f64,
    /// All ballots, in the order in which they were first used.
    pub(super) ballots: Vec<String>,
    pub(super) lanes: Vec<Lane>,
    #[serde(rename = "letters")]
    pub(super) envelopes: Vec<Arrow>,
    pub(super) votes: Vec<Voted>,
    /// The slots of the table.
    pub(super) slots: Vec<u64>,
    /// Which value can still win. A recording knows no values.
    pub(super) race: Option<Tally>,
    /// The move that goes on with the story, if somebody just presses Next.
    pub(super) next: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Serialize)]
pub(super) struct Lane {
    pub(super) id: String,
    /// `clients`, `proposers`, `acceptors` or `learners`.
    pub(super) group: &'static str,
    pub(super) says: String,
    /// `up`, `paused` or `dead`.
    pub(super) state: &'static str,
    pub(super) can: Vec<Action>,
    /// From when on it has refused everything below which ballot.
    pub(super) promises: Vec<(f64, Option<String>)>,
    pub(super) leads: Vec<(f64, Option<f64>, String)>,
    pub(super) gone: Vec<(f64, Option<f64>)>,
    /// What it has for each slot of the table.
    pub(super) cells: Vec<Option<Cell>>,
}

/// Something that a person can do with a process.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub(super) struct Action {
    pub(super) text: String,
    #[serde(rename = "move")]
    pub(super) happens: String,
}

#[derive(Clone, Debug, PartialEq, Serialize)]
pub(super) struct Cell {
    /// The moment from which the cell is filled, if that is known.
    pub(super) at: f64,
    pub(super) value: String,
    pub(super) ballot: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Serialize)]
pub(super) struct Arrow {
    pub(super) from: String,
    pub(super) to: String,
    pub(super) sent: f64,
    pub(super) end: Option<f64>,
    pub(super) fate: Option<Fate>,
    /// `promise`, `vote` or `other`: how the line looks.
    pub(super) kind: &'static str,
    /// Whether it asks for something, and so is named where it begins.
    pub(super) asks: bool,
    pub(super) ballot: Option<String>,
    pub(super) text: String,
    /// What it orders, if it is a client's order.
    pub(super) order: Option<String>,
    /// Whether its text has slot numbers, which need more room.
    pub(super) names_slots: bool,
    /// The move that lets it arrive.
    #[serde(rename = "move")]
    pub(super) arrives: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Serialize)]
pub(super) struct Voted {
    pub(super) acceptor: String,
    pub(super) at: f64,
    pub(super) ballot: String,
    pub(super) value: String,
}

/// The ballot that a message belongs to.
pub(super) fn ballot_of(summary: MessageSummary) -> Option<Ballot> {
    match summary {
        MessageSummary::Prepare { ballot }
        | MessageSummary::Promise { ballot, .. }
        | MessageSummary::Accept { ballot, .. }
        | MessageSummary::Accepted { ballot, .. }
        | MessageSummary::Chosen { ballot, .. } => Some(ballot),
        MessageSummary::Nack { promised, .. } => Some(promised),
        _ => None,
    }
}

/// How the line of a message looks.
pub(super) fn kind_of(summary: MessageSummary) -> &'static str {
    match summary {
        MessageSummary::Prepare { .. } | MessageSummary::Promise { .. } => "promise",
        MessageSummary::Accept { .. } | MessageSummary::Accepted { .. } | MessageSummary::Nack { .. } => {
            "vote"
        }
        _ => "other",
    }
}

/// Whether a message is named where it begins.
pub(super) fn asks(summary: MessageSummary) -> bool {
    matches!(
        summary,
        MessageSummary::Prepare { .. } | MessageSummary::Accept { .. } | MessageSummary::Propose
    )
}

pub(super) fn group_of(node: NodeId) -> &'static str {
    match node {
        NodeId::Client(_) => "clients",
        NodeId::Proposer(_) => "proposers",
        NodeId::Acceptor(_) => "acceptors",
        NodeId::Learner(_) => "learners",
    }
}

/// The picture now. The race is about the slot `watched`, or else the highest.
pub(crate) fn picture(sandbox: &Sandbox, watched: Option<Slot>) -> Picture {
    let highest = sandbox.highest_slot();
    let last = highest.max(Slot(sandbox.cast().first_slot.0 + COLUMNS - 1));
    let slots: Vec<Slot> = (last.0 + 1 - COLUMNS..=last.0).map(Slot).collect();
    let lanes = sandbox.cast().nodes().into_iter().map(|node| lane(sandbox, node, &slots)).collect();
    let mut numbers: BTreeMap<(NodeId, NodeId), usize> = BTreeMap::new();
    let envelopes = sandbox.envelopes().iter().map(|envelope| {
        let number = numbers.entry((envelope.from, envelope.to)).or_default();
        *number += usize::from(envelope.end.is_none());
        arrow(sandbox, envelope, *number)
    });
    let envelopes = envelopes.collect();
    let vote = |vote: &Vote| Voted {
        acceptor: vote.acceptor.to_string(),
        at: vote.at,
        ballot: vote.ballot.to_string(),
        value: sandbox.name(drinks([&vote.value])),
    };
    Picture {
        at: sandbox.at(),
        ballots: ballots(sandbox),
        lanes,
        envelopes,
        votes: sandbox.lanes().votes.iter().map(vote).collect(),
        slots: slots.iter().map(|slot| slot.0).collect(),
        race: Some(tally(sandbox, watched.unwrap_or(highest))),
        next: sandbox.next(),
    }
}

fn ballots(sandbox: &Sandbox) -> Vec<String> {
    let mut ballots = Vec::new();
    for envelope in sandbox.envelopes() {
        let name = ballot_of(envelope.summary).map(|ballot| ballot.to_string());
        ballots.extend(name.filter(|name| !ballots.contains(name)));
    }
    ballots
}

fn arrow(sandbox: &Sandbox, envelope: &Envelope, number: usize) -> Arrow {
    let (from, to) = (envelope.from.to_string(), envelope.to.to_string());
    let waits = envelope.end.is_none();
    let name = if number > 1 { format!("{from}-{to}.{number}") } else { format!("{from}-{to}") };
    Arrow {
        from,
        to,
        sent: envelope.sent,
        end: envelope.end.map(|(at, _)| at),
        fate: envelope.end.map(|(_, fate)| fate),
        kind: kind_of(envelope.summary),
        asks: asks(envelope.summary),
        ballot: ballot_of(envelope.summary).map(|ballot| ballot.to_string()),
        text: if sandbox.cast().two_phase {
            two_phase_label(envelope)
        } else {
            envelope_label(sandbox, envelope)
        },
        order: matches!(envelope.summary, MessageSummary::Propose).then(|| envelope.drink_names.join(", ")),
        names_slots: !sandbox.cast().two_phase && !numbered_values(sandbox, envelope).is_empty(),
        arrives: (waits && !sandbox.is_paused(envelope.to)).then_some(name),
    }
}

fn state(sandbox: &Sandbox, node: NodeId) -> &'static str {
    match sandbox.processes().get(&node) {
        Some(process) if process.actor.is_none() => "dead",
        Some(process) if process.is_paused => "paused",
        Some(_) | None => "up",
    }
}

fn lane(sandbox: &Sandbox, node: NodeId, slots: &[Slot]) -> Lane {
    let state = state(sandbox, node);
    let name = |ballot: &Ballot| (!ballot.is_none()).then(|| ballot.to_string());
    let promises = sandbox.lanes().promises.get(&node).into_iter().flatten();
    let promises = promises.map(|(at, ballot)| (*at, name(ballot))).collect();
    let leads = sandbox.lanes().leads.get(&node).into_iter().flatten();
    let leads = leads.map(|(from, to, ballot)| (*from, *to, ballot.to_string())).collect();
    let gone = sandbox.lanes().gone.get(&node).cloned().unwrap_or_default();
    let cells = slots.iter().map(|slot| cell(sandbox, node, *slot)).collect();
    Lane {
        id: node.to_string(),
        group: group_of(node),
        says: node_label(sandbox, node, state),
        state,
        can: actions(sandbox, node),
        promises,
        leads,
        gone,
        cells,
    }
}

fn cell(sandbox: &Sandbox, node: NodeId, slot: Slot) -> Option<Cell> {
    match node {
        NodeId::Acceptor(_) => {
            let voted = sandbox.processes().get(&node)?.disk.as_ref()?.0.vote(slot)?;
            let value = sandbox.name(drinks([voted.value.in_memory()?]));
            Some(Cell { at: 0.0, value, ballot: Some(voted.ballot.to_string()) })
        }
        NodeId::Learner(_) => {
            let applied = sandbox.processes().get(&node)?.actor.as_ref()?.applied();
            (slot <= applied).then(|| Cell { at: 0.0, value: sandbox.drinks_at(slot), ballot: None })
        }
        NodeId::Client(_) | NodeId::Proposer(_) => None,
    }
}

/// The menu of a process.
pub(super) fn actions(sandbox: &Sandbox, node: NodeId) -> Vec<Action> {
    let state = state(sandbox, node);
    let mut actions = Vec::new();
    let mut add = |text: String, happens: String| actions.push(Action { text, happens });
    if let Some(client) = sandbox.clients().get(&node) {
        for drink in ["tea", "coffee", "juice"] {
            add(format!("Order {drink}"), format!("put-{node}-{drink}"));
        }
        if client.order.is_some() {
            add("Ask again".to_string(), format!("wait-{node}"));
        }
        for learner in sandbox.processes().keys().filter(|node| matches!(node, NodeId::Learner(_))) {
            add(format!("Ask {learner} for the drink"), format!("read-{node}-{learner}"));
            add(format!("Ask {learner}, even for an old answer"), format!("peek-{node}-{learner}"));
        }
        return actions;
    }
    match state {
        "dead" => add("Start".to_string(), format!("start-{node}")),
        "paused" => add("Resume it".to_string(), format!("resume-{node}")),
        _ => {
            add("Let time pass for it".to_string(), format!("wait-{node}"));
            if sandbox.is_follower(node) {
                add("Let it ask who leads".to_string(), format!("probe-{node}"));
            }
            add("Kill".to_string(), format!("kill-{node}"));
            add("Pause".to_string(), format!("pause-{node}"));
        }
    }
    if matches!(node, NodeId::Acceptor(_)) && !sandbox.cast().two_phase {
        match sandbox.is_member(node) {
            false if state != "up" => {}
            false => add("Replace its old disk".to_string(), format!("replace-{node}")),
            true => add("Lose its disk".to_string(), format!("wipe-{node}")),
        }
    }
    for peer in sandbox.processes().keys().filter(|peer| sandbox.are_peers(node, **peer)) {
        match sandbox.is_cut(node, *peer) {
            true => add(format!("Connect with {peer}"), format!("mend-{node}-{peer}")),
            false => add(format!("Cut off from {peer}"), format!("cut-{node}-{peer}")),
        }
    }
    actions
}

/// One board.
#[derive(Debug, Serialize)]
pub(super) struct Run {
    pub(super) title: String,
    /// A sentence for every moment, those to come included.
    #[serde(rename = "told")]
    pub(super) narrated: Vec<Moment>,
    pub(super) picture: Picture,
}
