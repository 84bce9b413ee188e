//! The vote count that an interactive Paxos lesson shows for one slot of its simulated cluster (the
//! sandbox). For each proposal, it gives the number of acceptors that have accepted it, and says
//! whether its value is chosen or can still be chosen.

use serde::Serialize;
use synod_protocol::{Ballot, Slot};

use super::client::{drinks, with_article};
use super::moment::count;
use super::sandbox::Sandbox;

/// The state of the vote in one slot. `values` holds the three highest-numbered proposals.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub(super) struct Tally {
    title: String,
    note: Option<String>,
    needed: usize,
    acceptors: usize,
    values: Vec<Candidate>,
}

/// One proposal for the slot, and its votes.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub(super) struct Candidate {
    value: String,
    ballot: String,
    votes: usize,
    note: String,
}

pub(super) fn tally(sandbox: &Sandbox, slot: Slot) -> Tally {
    let quorums = &sandbox.cluster().quorums;
    let needed = if sandbox.cast().two_phase { quorums.count() } else { quorums.phase2() };

    let candidate = |(ballot, value): (Ballot, String)| {
        let is_won = !sandbox.cast().two_phase && sandbox.is_won(slot, ballot);
        // Show at least a quorum of votes for a chosen value, even if one of the voters' disks was
        // lost afterwards.
        let votes = sandbox.voters(slot, ballot).len().max(if is_won { needed } else { 0 });
        let note = match sandbox.why_cannot_win(slot, ballot) {
            _ if sandbox.cast().two_phase => "The coordinator has decided so.".to_string(),
            _ if is_won => format!("Chosen in proposal {ballot}, by a majority."),
            Some(why) => format!("Proposal {ballot} is preempted: {why}."),
            None if sandbox.drinks_at(slot) == value => {
                format!("Chosen already; proposal {ballot} repeats it.")
            }
            None => {
                format!("Proposal {ballot} needs {}.", count(needed.saturating_sub(votes), "more acceptor"))
            }
        };
        Candidate { value: sandbox.name(value), ballot: ballot.to_string(), votes, note }
    };
    let mut values: Vec<Candidate> = sandbox.proposals(slot).into_iter().map(candidate).collect();

    let title = match sandbox.chosen().get(&slot) {
        Some(_) if sandbox.broken().is_some() => "Agreement is broken".to_string(),
        _ if sandbox.cast().two_phase && !values.is_empty() => format!("The decision: {}", values[0].value),
        None if sandbox.cast().two_phase => "No decision yet".to_string(),
        Some((_, value)) => format!("Slot {slot}: {} is chosen", with_article(&drinks([value]))),
        None if values.is_empty() => format!("Slot {slot} is empty"),
        None => format!("Slot {slot}: no value is chosen"),
    };
    let rule = match sandbox.cast().two_phase {
        true => format!("All {needed} participants must say yes before anything is done."),
        false => format!(
            "A value is chosen when {needed} of the {} acceptors have accepted one proposal with that value.",
            quorums.count()
        ),
    };
    Tally {
        title,
        note: values.is_empty().then_some(rule),
        needed,
        acceptors: quorums.count(),
        values: values.split_off(values.len().saturating_sub(3)),
    }
}
