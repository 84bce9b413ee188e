//! Whether a goal is met, and why not. Every reason names facts of the run: votes and ballots.

use std::collections::BTreeMap;

use serde::Serialize;
use synod_protocol::brief::Brief;
use synod_protocol::message::{Message, ToProposer};
use synod_protocol::{Ballot, NodeId, Slot};

use super::goal::Goal;
use super::guest::drinks;
use super::moment::{count, in_a_row, names};
use super::stage::{Fate, Letter, Stage};

/// How far the reader is, from good to bad.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum State {
    Met,
    /// Under way. The reason is told only if nothing more happens by itself.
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

impl Stage {
    /// The verdict on the goal that is furthest from being met.
    pub(super) fn verdict(&self, goals: &[Goal]) -> Verdict {
        let verdicts = goals.iter().rev().map(|goal| self.judge(goal));
        verdicts.max_by_key(|verdict| (verdict.state, !verdict.reason.is_empty())).unwrap_or(MET)
    }

    fn judge(&self, goal: &Goal) -> Verdict {
        let met_if = |is_met: bool, why_not: String| if is_met { MET } else { State::Open.because(why_not) };
        match goal {
            Goal::Slot(slot, drink, at) => self.judge_slot(*slot, drink, at.as_deref()),
            Goal::Inherits(who, drink, slot) => self.judge_inheritance(who, drink, *slot),
            Goal::Has(client, drink) => met_if(self.guests[client].got.as_ref() == Some(drink), format!("{client} has no {drink}.")),
            Goal::Read { client, drink, learner, is_peek } => self.judge_read(*client, drink, *learner, *is_peek),
            Goal::Refused(client) => met_if(self.guests[client].was_refused, format!("Nobody has told {client} no.")),
            Goal::Messages(most) => self.judge_messages(*most),
            Goal::Lost(least) => {
                let lost = self.until_served().filter(|(_, fate)| *fate == Fate::Lost).count();
                met_if(lost >= *least, format!("You have lost {} before the answer came.", count(lost, "message")))
            }
            Goal::Served(dead) => match self.guests.values().filter_map(|guest| guest.served_without).max() {
                Some(most) if most >= *dead => MET,
                Some(most) => State::Wrong.because(format!(
                    "The drink came with {} from the order to the answer. {} {} votes are enough, so more may die.",
                    count(most, "dead acceptor"),
                    self.standing(self.highest_slot()),
                    self.cluster.quorums.phase2()
                )),
                None => State::Open.because("No drink was served."),
            },
            Goal::Knows(learner, slot) => met_if(self.applied(*learner) >= *slot, format!("{learner} doesn’t know slot {slot}.")),
            Goal::Wait(least) => {
                let is_told = |node: NodeId| self.waiting().any(|letter| letter.to == node && matches!(letter.brief, Brief::Accept { .. }));
                let blocked: Vec<NodeId> = self.acceptors().filter(|node| self.waits_for(*node).is_some() && !is_told(*node)).collect();
                let why = "The others haven’t said yes, or the decision was sent to them.";
                met_if(blocked.len() >= *least, format!("Blocked: {}. {why}", names(blocked)))
            }
            Goal::Replaced(acceptor) => {
                let is_new = self.lanes.promises.get(acceptor).into_iter().flatten().any(|(_, ballot)| ballot.is_none());
                met_if(is_new && self.is_member(*acceptor), format!("No majority has voted for a new disk of {acceptor}."))
            }
            Goal::Dead(node) => met_if(!self.runs(*node), format!("{node} lives, and must be dead for this task.")),
            Goal::Broken => self.broken.as_ref().map_or(State::Open.because("No slot has two values."), |how| State::Met.because(how)),
        }
    }

    /// `a1 and a2 voted for tea at 1.p1`.
    pub(super) fn votes_in_words(&self, slot: Slot, ballot: Ballot) -> String {
        let votes = self.lanes.votes.iter().filter(|vote| (vote.slot, vote.ballot) == (slot, ballot));
        let votes: BTreeMap<NodeId, _> = votes.map(|vote| (vote.acceptor, &vote.value)).collect();
        match votes.values().next() {
            Some(value) => {
                format!("{} voted for {} at {ballot}", names(votes.keys().copied()), drinks([*value]))
            }
            None => format!("nobody voted at {ballot}"),
        }
    }

    /// The votes that decide a slot, or those of its highest ballot.
    pub(super) fn standing(&self, slot: Slot) -> String {
        let highest = self.lanes.votes.iter().filter(|vote| vote.slot == slot).map(|vote| vote.ballot).max();
        match (self.chosen.get(&slot), highest) {
            (Some((ballot, _)), _) => {
                format!("Slot {slot} is decided: {}.", self.votes_in_words(slot, *ballot))
            }
            (None, Some(ballot)) => format!("In slot {slot}, only {}.", self.votes_in_words(slot, ballot)),
            (None, None) => format!("Slot {slot} has no vote."),
        }
    }

    fn judge_slot(&self, slot: Slot, drink: &str, at: Option<&str>) -> Verdict {
        if self.chosen.contains_key(&slot) && self.drinks_at(slot) != drink {
            return State::Missed.because(self.standing(slot));
        }
        let Some(name) = at else {
            let state = if self.chosen.contains_key(&slot) { State::Met } else { State::Open };
            return state.because(self.standing(slot));
        };
        let Some((ballot, _)) = self.proposals(slot).into_iter().rfind(|(ballot, _)| is_named(*ballot, name))
        else {
            return State::Open.because(format!("{name} has proposed nothing for slot {slot}."));
        };
        let votes = self.votes_in_words(slot, ballot);
        match self.hopeless(slot, ballot) {
            _ if self.is_won(slot, ballot) => State::Met.because(format!("{votes}.")),
            Some(why) => {
                State::Missed.because(format!("{drink} can’t win at {ballot} any more: {votes}, but {why}."))
            }
            None => State::Open.because(format!("Too few votes: {votes}.")),
        }
    }

    /// What the promises that made a leader told it of a slot, and whether a vote was among that.
    pub(super) fn heard_in_phase1(&self, ballot: Ballot, slot: Slot) -> (String, bool) {
        let began =
            self.lanes.leads.values().flatten().find(|lead| lead.2 == ballot).map_or(self.at, |lead| lead.0);
        let (mut told, mut has_vote) = (BTreeMap::new(), false);
        for letter in self
            .letters
            .iter()
            .filter(|letter| letter.end.is_some_and(|(at, fate)| at <= began && fate != Fate::Lost))
        {
            let Message::Proposer(ToProposer::Promise(promise)) = &letter.message else { continue };
            if promise.ballot == ballot {
                let vote = promise.votes.iter().find(|vote| vote.slot == slot);
                has_vote |= vote.is_some();
                let vote = vote
                    .map_or("no vote".into(), |vote| format!("{} at {}", drinks([&vote.value]), vote.ballot));
                told.insert(letter.from, format!("{} told of {vote}", letter.from));
            }
        }
        (format!("For slot {slot}, {}.", in_a_row(told.into_values().collect())), has_vote)
    }

    fn judge_inheritance(&self, who: &str, drink: &str, slot: Slot) -> Verdict {
        let mut verdict = State::Open.because(format!("{who} has proposed nothing for slot {slot}."));
        for (ballot, value) in self.proposals(slot).into_iter().filter(|(ballot, _)| is_named(*ballot, who)) {
            let (heard, has_vote) = self.heard_in_phase1(ballot, slot);
            if has_vote && value == drink {
                return State::Met.because(heard);
            }
            let state = if ballot.to_string() == who { State::Missed } else { State::Wrong };
            let did = if has_vote { "had to go on with" } else { "was free to propose" };
            verdict = state.because(format!("{heard} So {} {did} {value}.", ballot.proposer));
        }
        verdict
    }

    fn judge_read(&self, client: NodeId, drink: &str, learner: NodeId, is_peek: bool) -> Verdict {
        let answered =
            || self.guests[&client].reads.iter().filter_map(|read| Some((read, read.answer.as_deref()?)));
        if answered().any(|(read, got)| (read.learner, read.is_peek, got) == (learner, is_peek, drink)) {
            return MET;
        }
        let applied = self.applied(learner);
        if drink == "nothing" && applied > Slot::FIRST {
            let standing = self.standing(applied);
            return State::Wrong.because(format!(
                "{standing} {learner} has learned that, so it has no old answer any more."
            ));
        }
        match answered().next_back() {
            Some((read, _)) if read.learner != learner => {
                State::Wrong.because(format!("That answer came from {}. Ask {learner}.", read.learner))
            }
            Some((read, got)) if read.is_peek && !is_peek && got == drink => State::Wrong.because(format!(
                "That was luck: {learner} asked no acceptor. Ask so that no old answer is allowed."
            )),
            _ => State::Open.because(format!("{client} has still to ask {learner}.")),
        }
    }

    /// The messages that ended before the last order was served, or until now if one still waits.
    fn until_served(&self) -> impl Iterator<Item = (&Letter, Fate)> {
        let waits = self.guests.values().any(|guest| guest.order.is_some());
        let until = self.served_at.filter(|_| !waits).unwrap_or(f64::MAX);
        self.letters
            .iter()
            .filter_map(move |letter| Some((letter, letter.end.filter(|(at, _)| *at <= until)?.1)))
    }

    fn judge_messages(&self, most: usize) -> Verdict {
        let arrived: Vec<(&Letter, Fate)> =
            self.until_served().filter(|(_, fate)| *fate != Fate::Lost).collect();
        if arrived.len() <= most {
            return MET;
        }
        let needed = self.cluster.quorums.phase2();
        let spare = arrived.iter().enumerate().filter_map(|(index, (letter, fate))| {
            let before = || arrived[..index].iter().filter(|(other, _)| other.brief == letter.brief);
            let Letter { from, to, .. } = letter;
            match letter.brief {
                _ if *fate == Fate::Refused => {
                    Some(format!("{to} had to refuse “{}” when it came.", self.label(letter)))
                }
                Brief::Prepare { ballot } if before().count() >= needed => {
                    Some(format!("{to} was asked to promise {ballot}, but {needed} promises are enough."))
                }
                Brief::Accept { ballot, .. } if before().count() >= needed => {
                    Some(format!("{to} was asked to vote at {ballot}, but {needed} votes are enough."))
                }
                _ if before().any(|(other, _)| (other.from, other.to) == (*from, *to)) => {
                    Some(format!("{to} heard “{}” from {from} again.", self.label(letter)))
                }
                _ => None,
            }
        });
        let spare: String = spare.take(2).map(|sentence| format!(" {sentence}")).collect();
        State::Missed.because(format!("{} messages have arrived, more than {most}.{spare}", arrived.len()))
    }
}
