//! Which value can still be chosen for a slot.

use std::collections::BTreeMap;

use serde::Serialize;
use synod_protocol::message::{Message, ToAcceptor};
use synod_protocol::{Ballot, NodeId, Slot};

use super::guest::drinks;
use super::moment::{count, in_a_row, names};
use super::picture::FIRST;
use super::stage::{Letter, Stage};
use super::telling::accept_of;

/// Which value can still win a slot.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub(super) struct Race {
    title: String,
    note: Option<String>,
    needed: usize,
    values: Vec<Runner>,
}

#[derive(Clone, Debug, PartialEq, Serialize)]
pub(super) struct Runner {
    value: String,
    ballot: String,
    votes: usize,
    note: String,
}

impl Stage {
    pub(super) fn race(&self, slot: Slot) -> Race {
        let quorums = &self.cluster.quorums;
        let needed = if self.cast.two_phase { quorums.count() } else { quorums.phase2() };
        let runner = |(ballot, value): (Ballot, String)| {
            let is_won = self.cast.two_phase && value != "nothing"
                || !self.cast.two_phase && self.is_won(slot, ballot);
            let votes = if is_won { needed } else { self.voters(slot, ballot).len() };
            let note = match self.hopeless(slot, ballot) {
                _ if self.cast.two_phase => "The coordinator has decided so.".to_string(),
                _ if is_won => format!("Chosen at {ballot}."),
                Some(why) => format!("Can’t win at {ballot} any more: {why}."),
                None if self.drinks_at(slot) == value => format!("Chosen already; {ballot} repeats it."),
                None => format!(
                    "Can still win: {} at {ballot}.",
                    count(needed.saturating_sub(votes), "more vote")
                ),
            };
            Runner { value, ballot: ballot.to_string(), votes, note }
        };
        let mut values: Vec<Runner> = self.proposals(slot).into_iter().map(runner).collect();
        let title = match self.chosen.get(&slot) {
            Some(_) if self.broken.is_some() => "Agreement is broken".to_string(),
            Some((_, value)) => format!("Slot {slot} is decided: {}", drinks([value])),
            None if values.is_empty() => format!("Slot {slot} is empty"),
            None if self.cast.two_phase => format!("Slot {slot} is decided: {}", values[0].value),
            None => format!("Slot {slot} isn’t decided"),
        };
        let rule = match self.cast.two_phase {
            true => format!("All {needed} participants must say yes before anything is done."),
            false => format!(
                "A value is chosen when {needed} of the {} acceptors have voted for it at the same ballot.",
                quorums.count()
            ),
        };
        Race {
            title,
            note: values.is_empty().then_some(rule),
            needed,
            values: values.split_off(values.len().saturating_sub(3)),
        }
    }

    /// What leaders have proposed for a slot, by ballot.
    pub(super) fn proposals(&self, slot: Slot) -> BTreeMap<Ballot, String> {
        let proposal = |letter: &Letter| {
            let Message::Acceptor(ToAcceptor::Accept(accept)) = &letter.message else { return None };
            let entry = accept.entries.iter().find(|entry| entry.slot == slot)?;
            Some((accept.ballot, drinks([&entry.value])))
        };
        self.letters.iter().filter_map(proposal).collect()
    }

    /// The highest slot for which anything was proposed.
    pub(super) fn highest_slot(&self) -> Slot {
        let proposed = self.letters.iter().filter_map(|letter| Some(accept_of(&letter.brief)?.1.last));
        proposed.chain(self.chosen.keys().copied()).max().unwrap_or(FIRST)
    }

    /// Why too few acceptors are left that may vote at a ballot, if that is so.
    pub(super) fn hopeless(&self, slot: Slot, ballot: Ballot) -> Option<String> {
        let voters = self.voters(slot, ballot);
        let mut higher: BTreeMap<Ballot, Vec<NodeId>> = BTreeMap::new();
        for node in self.acceptors().filter(|node| !voters.contains(node)) {
            let promised = self.seats[&node].disk.as_ref()?.0.head().promised;
            if promised > ballot {
                higher.entry(promised).or_default().push(node);
            }
        }
        let left = self.acceptors().count() - higher.values().flatten().count();
        let why = higher.into_iter().map(|(promised, nodes)| format!("{} promised {promised}", names(nodes)));
        (left < self.cluster.quorums.phase2()).then(|| in_a_row(why.collect()))
    }
}
