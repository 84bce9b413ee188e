//! Whether a goal is met, and why not. Every reason names facts of the run: votes and ballots.

use std::collections::BTreeSet;

use serde::Serialize;
use synod_protocol::trace::summary::MessageSummary;
use synod_protocol::{Ballot, NodeId, Slot};

use super::client::with_article;
use super::envelope::{Envelope, Fate, accept_of};
use super::goal::Goal;
use super::labels::envelope_label;
use super::moment::{count, names};
use super::sandbox::Sandbox;

/// How far the reader is, from good to bad.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum State {
    Met,
    /// Under way. The reason is shown only if nothing more happens by itself.
    Open,
    /// An attempt has failed. Another one may follow.
    Wrong,
    /// Only going back helps.
    Missed,
}

/// How far the reader is, and why. A goal that is met needs no reason.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub(crate) struct Verdict {
    pub(super) state: State,
    pub(super) reason: String,
}

const MET: Verdict = Verdict { state: State::Met, reason: String::new() };

impl State {
    pub(super) fn because(self, reason: impl Into<String>) -> Verdict {
        Verdict { state: self, reason: reason.into() }
    }
}

/// Whether `name` is this ballot, or its proposer.
fn is_named(ballot: Ballot, name: &str) -> bool {
    ballot.to_string() == name || ballot.proposer.to_string() == name
}

/// The verdict on the goal that is furthest from being met.
pub(super) fn check_goals(sandbox: &Sandbox, goals: &[Goal]) -> Verdict {
    let verdicts = goals.iter().rev().map(|goal| check_goal(sandbox, goal));
    verdicts.max_by_key(|verdict| (verdict.state, !verdict.reason.is_empty())).unwrap_or(MET)
}

fn check_goal(sandbox: &Sandbox, goal: &Goal) -> Verdict {
    let met_if = |is_met: bool, why_not: String| if is_met { MET } else { State::Open.because(why_not) };
    match goal {
            Goal::Slot(slot, drink, at) => check_slot(sandbox, *slot, drink, at.as_deref()),
            Goal::Chosen(drink) => met_if(sandbox.chosen().keys().any(|slot| sandbox.drinks_at(*slot) == *drink), format!("No majority has accepted {}.", with_article(drink))),
            Goal::Preempted(who, slot) => check_preemption(sandbox, who, *slot),
            Goal::Adopts(who, drink, slot) => check_adoption(sandbox, who, drink, *slot),
            Goal::Yields(rival, who) => check_yield(sandbox, *rival, who),
            Goal::Has(client, drink) => met_if(sandbox.clients()[client].got.as_ref() == Some(drink), format!("{client} has no {drink}.")),
            Goal::Read { client, drink, learner, is_peek } => check_read(sandbox, *client, drink, *learner, *is_peek),
            Goal::Refused(client) => met_if(sandbox.clients()[client].was_refused, format!("{client} hasn’t been told no.")),
            Goal::Messages(max) => check_messages(sandbox, *max),
            Goal::Lost(min) => {
                let lost = until_served(sandbox).filter(|(_, fate)| *fate == Fate::Lost).count();
                met_if(lost >= *min, format!("You have lost {} before the answer came.", count(lost, "message")))
            }
            Goal::Served(dead) => match sandbox.clients().values().filter_map(|client| client.served_without).max() {
                Some(max) if max >= *dead => MET,
                Some(max) => State::Wrong.because(format!(
                    "The drink came with {} from the order to the answer. {} {} acceptors are enough, so more may die.",
                    count(max, "dead acceptor"),
                    sandbox.describe_slot(sandbox.highest_slot()),
                    sandbox.cluster().quorums.phase2()
                )),
                None => State::Open.because("No drink was served."),
            },
            Goal::Knows(learner, slot) => met_if(sandbox.applied(*learner) >= *slot, format!("{learner} doesn’t know slot {slot}.")),
            Goal::Wait(min) => {
                let is_blocked = |node: &NodeId| sandbox.waits_for(*node).is_some_and(|asked| {
                    let mut decisions = sandbox.waiting().filter(|envelope| envelope.to == *node).filter_map(|envelope| accept_of(&envelope.summary));
                    !decisions.any(|(ballot, _)| ballot == asked)
                });
                let blocked: Vec<NodeId> = sandbox.acceptors().filter(is_blocked).collect();
                let why = "The others haven’t said yes, or the decision was sent to them.";
                met_if(blocked.len() >= *min, format!("Blocked: {}. {why}", names(blocked)))
            }
            Goal::Replaced(acceptor) => {
                let is_new = sandbox.lanes().promises.get(acceptor).into_iter().flatten().any(|(_, ballot)| ballot.is_none());
                met_if(is_new && sandbox.is_member(*acceptor), format!("No majority has accepted a new disk of {acceptor}."))
            }
            Goal::Dead(node) => met_if(!sandbox.runs(*node), format!("{node} is running, but must be dead \
                for this task.")),
            Goal::Broken => sandbox.broken().map_or(State::Open.because("No slot has two values."), |how| State::Met.because(how)),
        }
}

fn check_slot(sandbox: &Sandbox, slot: Slot, drink: &str, at: Option<&str>) -> Verdict {
    if sandbox.chosen().contains_key(&slot) && sandbox.drinks_at(slot) != drink {
        return State::Missed.because(sandbox.describe_slot(slot));
    }
    let Some(name) = at else {
        let state = if sandbox.chosen().contains_key(&slot) { State::Met } else { State::Open };
        return state.because(sandbox.describe_slot(slot));
    };
    let Some((ballot, _)) = sandbox.proposals(slot).into_iter().rfind(|(ballot, _)| is_named(*ballot, name))
    else {
        return State::Open.because(format!("{name} has proposed no value for slot {slot}."));
    };
    let votes = sandbox.describe_votes(slot, ballot);
    match sandbox.why_cannot_win(slot, ballot) {
        _ if sandbox.is_won(slot, ballot) => State::Met.because(format!("{votes}.")),
        Some(why) => State::Missed.because(format!("Proposal {ballot} is preempted: {votes}, but {why}.")),
        None => State::Open.because(format!("That is not a majority yet: {votes}.")),
    }
}

fn check_preemption(sandbox: &Sandbox, who: &str, slot: Slot) -> Verdict {
    let chosen_at = sandbox.chosen().get(&slot).map(|(ballot, _)| *ballot);
    let own = sandbox.proposals(slot).into_keys().filter(|ballot| is_named(*ballot, who));
    let mut preempted = own.filter(|ballot| chosen_at.is_none_or(|chosen_at| chosen_at > *ballot));
    match preempted.find_map(|ballot| Some((ballot, sandbox.why_cannot_win(slot, ballot)?))) {
        Some((ballot, why)) => State::Met.because(format!("Proposal {ballot} is preempted: {why}.")),
        None if chosen_at.is_some() => State::Missed.because(sandbox.describe_slot(slot)),
        None => State::Open.because(format!("No majority has promised a number above {who}.")),
    }
}

fn check_adoption(sandbox: &Sandbox, who: &str, drink: &str, slot: Slot) -> Verdict {
    let mut verdict = State::Open.because(format!("{who} has proposed no value for slot {slot}."));
    for (ballot, value) in sandbox.proposals(slot).into_iter().filter(|(ballot, _)| is_named(*ballot, who)) {
        let (delivered, has_vote) = sandbox.describe_phase1(ballot, slot);
        if has_vote && value == drink {
            return State::Met.because(delivered);
        }
        let state = if ballot.to_string() == who { State::Missed } else { State::Wrong };
        let did = if has_vote { "had to propose" } else { "was free to propose" };
        verdict =
            state.because(format!("{delivered} So {} {did} {}.", ballot.proposer, with_article(&value)));
    }
    verdict
}

fn check_yield(sandbox: &Sandbox, rival: NodeId, who: &str) -> Verdict {
    let mut prepares = sandbox.envelopes().iter().filter_map(|envelope| match envelope.summary {
        MessageSummary::Prepare { ballot } => Some((ballot, envelope.sent)),
        _ => None,
    });
    let Some((ballot, began)) = prepares.find(|(ballot, _)| is_named(*ballot, who)) else {
        return State::Open.because(format!("{who} hasn’t begun Phase 1."));
    };
    let campaign = prepares.find(|(other, _)| *other > ballot && rival == other.proposer.into());

    // The rival must ask before the last vote of the quorum, or it had nothing to hold back from.
    let campaign_at = campaign.map_or(f64::MAX, |(_, at)| at);
    let mut voters = BTreeSet::new();
    let mut votes =
        sandbox.lanes().votes.iter().filter(|vote| vote.ballot == ballot && vote.at < campaign_at);
    let quorum = sandbox.cluster().quorums.phase2();
    let chosen_at =
        votes.find(|vote| voters.insert(vote.acceptor) && voters.len() == quorum).map(|vote| vote.at);

    let in_time = began..chosen_at.unwrap_or(campaign_at);
    let has_asked = sandbox.lanes().held_back.iter().any(|(node, at)| *node == rival && in_time.contains(at));
    match (campaign, chosen_at) {
        (_, Some(_)) if !has_asked => {
            State::Missed.because(format!("{rival} hasn’t asked who leads before a majority accepted {who}."))
        }
        (Some((other, _)), None) => {
            State::Missed.because(format!("{rival} didn’t hold back: it sent prepare requests for {other}."))
        }
        _ if has_asked => MET,
        _ => State::Open.because(format!("{rival} hasn’t asked who leads.")),
    }
}

fn check_read(sandbox: &Sandbox, client: NodeId, drink: &str, learner: NodeId, is_peek: bool) -> Verdict {
    let answered =
        || sandbox.clients()[&client].reads.iter().filter_map(|read| Some((read, read.answer.as_deref()?)));
    if answered().any(|(read, got)| (read.learner, read.is_peek, got) == (learner, is_peek, drink)) {
        return MET;
    }
    let applied = sandbox.applied(learner);
    if drink == "nothing" && applied >= sandbox.cast().first_slot {
        let standing = sandbox.describe_slot(applied);
        return State::Wrong
            .because(format!("{standing} {learner} has learned that, so it has no old answer any more."));
    }
    match answered().next_back() {
        Some((read, _)) if read.learner != learner => {
            State::Wrong.because(format!("That answer came from {}. Ask {learner}.", read.learner))
        }
        Some((read, got)) if read.is_peek && !is_peek && got == drink => State::Wrong.because(format!(
            "That was luck: {learner} asked no acceptor. Ask so that no old answer is allowed."
        )),
        _ => State::Open.because(format!("{client} hasn’t got that answer from {learner}.")),
    }
}

/// The messages that ended before the last order was served, or until now if one still waits.
fn until_served(sandbox: &Sandbox) -> impl Iterator<Item = (&Envelope, Fate)> {
    let waits = sandbox.clients().values().any(|client| client.order.is_some());
    let until = sandbox.served_at().filter(|_| !waits).unwrap_or(f64::MAX);
    sandbox
        .envelopes()
        .iter()
        .filter_map(move |envelope| Some((envelope, envelope.end.filter(|(at, _)| *at <= until)?.1)))
}

fn check_messages(sandbox: &Sandbox, max: usize) -> Verdict {
    let arrived: Vec<(&Envelope, Fate)> =
        until_served(sandbox).filter(|(_, fate)| *fate != Fate::Lost).collect();
    if arrived.len() <= max {
        return MET;
    }
    let needed = sandbox.cluster().quorums.phase2();
    let spare = arrived.iter().enumerate().filter_map(|(index, (envelope, fate))| {
        let before = || arrived[..index].iter().filter(|(other, _)| other.summary == envelope.summary);
        let Envelope { from, to, .. } = envelope;
        match envelope.summary {
            _ if *fate == Fate::Redirected => Some(format!("{from} asked {to}, which didn't lead.")),
            _ if *fate == Fate::Refused => {
                Some(format!("{to} had to refuse “{}” when it came.", envelope_label(sandbox, envelope)))
            }
            MessageSummary::Prepare { ballot } if before().count() >= needed => {
                Some(format!("{to} got a prepare request for {ballot}, but {needed} promises are enough."))
            }
            MessageSummary::Accept { ballot, .. } if before().count() >= needed => {
                Some(format!("{to} got an accept request for {ballot}, but {needed} acceptors are enough."))
            }
            _ if before().any(|(other, _)| (other.from, other.to) == (*from, *to)) => {
                Some(format!("{to} heard “{}” from {from} again.", envelope_label(sandbox, envelope)))
            }
            _ => None,
        }
    });
    let spare: String = spare.take(2).map(|sentence| format!(" {sentence}")).collect();
    State::Missed.because(format!("{} messages have arrived, more than {max}.{spare}", arrived.len()))
}
