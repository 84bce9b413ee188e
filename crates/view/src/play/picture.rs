//! The picture of a stage at one moment: everything that the page draws, and nothing else.
//!
//! Words between `**` are bold. Ballots are named, and their order of first use gives the colour.

use std::collections::BTreeMap;

use serde::Serialize;
use synod_protocol::brief::Brief;
use synod_protocol::{Ballot, NodeId, Slot};

use super::guest::drinks;
use super::lanes::Vote;
use super::race::Race;
use super::stage::{Fate, Letter, Stage};
use super::words::two_phase_label;

/// Slots that the page has room for.
const COLUMNS: u64 = 3;

/// The first slot that people see: slot 1 opened the clients' sessions.
pub(super) const FIRST: Slot = Slot(2);

/// What the page draws.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub(crate) struct Picture {
    pub(super) at: f64,
    /// All ballots, in the order in which they were first used.
    pub(super) ballots: Vec<String>,
    pub(super) lanes: Vec<Lane>,
    pub(super) letters: Vec<Drawn>,
    pub(super) votes: Vec<Voted>,
    /// The slots of the table.
    pub(super) slots: Vec<u64>,
    /// Which value can still win. A recording knows no values.
    pub(super) race: Option<Race>,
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
    /// Since when, as far as that is told.
    pub(super) at: f64,
    pub(super) value: String,
    pub(super) ballot: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Serialize)]
pub(super) struct Drawn {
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
pub(super) fn ballot_of(brief: Brief) -> Option<Ballot> {
    match brief {
        Brief::Prepare { ballot }
        | Brief::Promise { ballot, .. }
        | Brief::Accept { ballot, .. }
        | Brief::Accepted { ballot, .. }
        | Brief::Chosen { ballot, .. } => Some(ballot),
        Brief::Nack { promised, .. } => Some(promised),
        _ => None,
    }
}

/// How the line of a message looks.
pub(super) fn kind_of(brief: Brief) -> &'static str {
    match brief {
        Brief::Prepare { .. } | Brief::Promise { .. } => "promise",
        Brief::Accept { .. } | Brief::Accepted { .. } | Brief::Nack { .. } => "vote",
        _ => "other",
    }
}

/// Whether a message is named where it begins.
pub(super) fn asks(brief: Brief) -> bool {
    matches!(brief, Brief::Prepare { .. } | Brief::Accept { .. } | Brief::Propose)
}

pub(super) fn group_of(node: NodeId) -> &'static str {
    match node {
        NodeId::Client(_) => "clients",
        NodeId::Proposer(_) => "proposers",
        NodeId::Acceptor(_) => "acceptors",
        NodeId::Learner(_) => "learners",
    }
}

impl Stage {
    /// The picture now. The race is about the slot `watched`, or else the highest.
    pub(crate) fn picture(&mut self, watched: Option<Slot>) -> Picture {
        let highest = self.highest_slot();
        let last = highest.max(Slot(FIRST.0 + COLUMNS - 1));
        let slots: Vec<Slot> = (last.0 + 1 - COLUMNS..=last.0).map(Slot).collect();
        let lanes = self.cast.nodes().into_iter().map(|node| self.lane(node, &slots)).collect();
        let mut numbers: BTreeMap<(NodeId, NodeId), usize> = BTreeMap::new();
        let letters = self.letters.iter().map(|letter| {
            let number = numbers.entry((letter.from, letter.to)).or_default();
            *number += usize::from(letter.end.is_none());
            self.draw(letter, *number)
        });
        let letters = letters.collect();
        let vote = |vote: &Vote| Voted {
            acceptor: vote.acceptor.to_string(),
            at: vote.at,
            ballot: vote.ballot.to_string(),
            value: drinks([&vote.value]),
        };
        Picture {
            at: self.at,
            ballots: self.ballots(),
            lanes,
            letters,
            votes: self.lanes.votes.iter().map(vote).collect(),
            slots: slots.iter().map(|slot| slot.0).collect(),
            race: Some(self.race(watched.unwrap_or(highest))),
            next: self.next(),
        }
    }

    fn ballots(&self) -> Vec<String> {
        let mut ballots = Vec::new();
        for letter in &self.letters {
            let name = ballot_of(letter.brief).map(|ballot| ballot.to_string());
            ballots.extend(name.filter(|name| !ballots.contains(name)));
        }
        ballots
    }

    fn draw(&self, letter: &Letter, number: usize) -> Drawn {
        let (from, to) = (letter.from.to_string(), letter.to.to_string());
        let waits = letter.end.is_none();
        let is_paused = self.seats.get(&letter.to).is_some_and(|seat| seat.is_paused);
        let name = if number > 1 { format!("{from}-{to}.{number}") } else { format!("{from}-{to}") };
        Drawn {
            from,
            to,
            sent: letter.sent,
            end: letter.end.map(|(at, _)| at),
            fate: letter.end.map(|(_, fate)| fate),
            kind: kind_of(letter.brief),
            asks: asks(letter.brief),
            ballot: ballot_of(letter.brief).map(|ballot| ballot.to_string()),
            text: if self.cast.two_phase { two_phase_label(letter) } else { self.label(letter) },
            arrives: (waits && !is_paused).then_some(name),
        }
    }

    fn lane(&mut self, node: NodeId, slots: &[Slot]) -> Lane {
        let seat = self.seats.get(&node);
        let state = match seat {
            Some(seat) if seat.actor.is_none() => "dead",
            Some(seat) if seat.is_paused => "paused",
            Some(_) | None => "up",
        };
        let name = |ballot: &Ballot| (!ballot.is_none()).then(|| ballot.to_string());
        let promises = self.lanes.promises.get(&node).into_iter().flatten();
        let promises = promises.map(|(at, ballot)| (*at, name(ballot))).collect();
        let leads = self.lanes.leads.get(&node).into_iter().flatten();
        let leads = leads.map(|(from, to, ballot)| (*from, *to, ballot.to_string())).collect();
        let gone = self.lanes.gone.get(&node).cloned().unwrap_or_default();
        let cells = slots.iter().map(|slot| self.cell(node, *slot)).collect();
        Lane {
            id: node.to_string(),
            group: group_of(node),
            says: self.says(node, state),
            state,
            can: self.actions(node, state),
            promises,
            leads,
            gone,
            cells,
        }
    }

    fn cell(&self, node: NodeId, slot: Slot) -> Option<Cell> {
        match node {
            NodeId::Acceptor(_) => {
                let voted = self.seats.get(&node)?.disk.as_ref()?.0.vote(slot)?;
                let value = drinks([voted.value.in_memory()?]);
                Some(Cell { at: 0.0, value, ballot: Some(voted.ballot.to_string()) })
            }
            NodeId::Learner(_) => {
                let applied = self.seats.get(&node)?.actor.as_ref()?.applied();
                (slot <= applied).then(|| Cell { at: 0.0, value: self.drinks_at(slot), ballot: None })
            }
            NodeId::Client(_) | NodeId::Proposer(_) => None,
        }
    }

    fn actions(&self, node: NodeId, state: &str) -> Vec<Action> {
        let mut actions = Vec::new();
        let mut add = |text: String, happens: String| actions.push(Action { text, happens });
        if let Some(guest) = self.guests.get(&node) {
            for drink in ["tea", "coffee", "juice"] {
                add(format!("Order {drink}"), format!("put-{node}-{drink}"));
            }
            if guest.order.is_some() {
                add("Ask again".to_string(), format!("wait-{node}"));
            }
            for learner in self.seats.keys().filter(|node| matches!(node, NodeId::Learner(_))) {
                add(format!("Ask {learner} for the drink"), format!("read-{node}-{learner}"));
                add(format!("Ask {learner}, even for an old answer"), format!("peek-{node}-{learner}"));
            }
            return actions;
        }
        match state {
            "dead" => add("Start".to_string(), format!("start-{node}")),
            "paused" => add("Let it go on".to_string(), format!("resume-{node}")),
            _ => {
                add("Let time pass for it".to_string(), format!("wait-{node}"));
                add("Kill".to_string(), format!("kill-{node}"));
                add("Pause".to_string(), format!("pause-{node}"));
            }
        }
        if matches!(node, NodeId::Acceptor(_)) && !self.cast.two_phase {
            match self.is_member(node) {
                false if state != "up" => {}
                false => add("Replace its old disk".to_string(), format!("replace-{node}")),
                true => add("Lose its disk".to_string(), format!("wipe-{node}")),
            }
        }
        for peer in self.seats.keys().filter(|peer| self.meet(node, **peer)) {
            match self.is_cut(node, *peer) {
                true => add(format!("Connect with {peer}"), format!("mend-{node}-{peer}")),
                false => add(format!("Cut off from {peer}"), format!("cut-{node}-{peer}")),
            }
        }
        actions
    }
}
