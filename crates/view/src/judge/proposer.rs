//! Checks a student's proposer. The proposer may rely on all that it has ever read, and on any
//! majority of it: so every safe way to pick a value passes, not only Synod's.

use std::collections::BTreeSet;

use super::checker::{Exchange, RuleChecker};
use super::describe;
use super::habits::{Habit, Habits};
use super::peers::owner;
use super::rule::{Rule, Violation};
use crate::play::join_with_and;
use crate::trace::{Line, NOTHING, Vote};

/// Ends the reason if exactly half of the acceptors have responded.
const HALF: &str = " Half is safe in one phase if the other phase has a majority (Flexible Paxos). But in this \
    exercise, both phases need a majority.";

/// Ends the reason if a crash has lost only numbers that were in no accept request.
const SAVED_LATE: &str = " You had sent no accept request with that number. To use it again is safe if you \
    always save a number before its first accept request. If you don't, one number can get two values. In this \
    exercise, save it before its prepare request.";

#[derive(Default)]
pub(super) struct Proposer {
    id: u16,
    acceptors: u16,
    /// Every answer that it has read, with the acceptor.
    received: Vec<(u16, Line)>,
    /// The values that clients gave it.
    orders: Vec<String>,
    /// Its highest ballot, and the step at which it began that one.
    highest: (u64, usize),
    /// The value that it must work for, until it crashes or is refused.
    pending_value: Option<String>,
    /// The proposals that it has issued, and at which step.
    asked: Vec<(Vote, usize)>,
}

impl RuleChecker for Proposer {
    fn check(&mut self, exchange: &Exchange<'_>, habits: &mut Habits) -> Result<(), Violation> {
        let led = self.leads(self.highest.0);
        let knew = matches!(exchange.read, Line::Accepted { slot, .. } if self.chosen(*slot).is_some());
        match exchange.read {
            Line::Start { id, acceptors, .. } => {
                (self.id, self.acceptors, self.pending_value) = (*id, *acceptors, None)
            }
            Line::Propose(value) => {
                self.orders.push(value.clone());
                self.pending_value = Some(value.clone());
            }
            Line::Append(value) => self.orders.push(value.clone()),
            answer => self.received.push((exchange.from, answer.clone())),
        }
        if let Line::Refuse { .. } = exchange.read {
            self.pending_value = None;
        }
        if !led && self.leads(self.highest.0) && !exchange.is_cut {
            self.observe_last_slot(exchange, habits);
        }
        for said in exchange.said {
            match said {
                Line::Prepare(ballot) => self.check_ballot(exchange, *ballot)?,
                Line::Accept(vote) => self.check_accept(exchange, vote, habits)?,
                Line::Chosen { slot, value } => self.check_chosen(exchange, *slot, value)?,
                _ => unreachable!("no proposer's line: {said:?}"),
            }
        }
        match self.missing_response(exchange, led, knew).filter(|_| !exchange.is_cut) {
            Some(why) => Err((Rule::Progress, format!("At step {}, {why}", exchange.step))),
            None => Ok(()),
        }
    }
}

/// Tests each wrong way to pick a value from the `reported` proposals, which are in the order of
/// their arrival, against the value that the proposer took.
fn observe_value(reported: &[(u16, &Vote)], taken: &str, habits: &mut Habits) {
    let all = || reported.iter().map(|(_, vote)| *vote);
    let Some(right) = all().max_by_key(|vote| vote.ballot) else { return };
    for (habit, pick) in [
        (Habit::FirstReported, all().next()),
        (Habit::LastReported, all().next_back()),
        (Habit::LowestNumbered, all().min_by_key(|vote| vote.ballot)),
        (Habit::GreatestValue, all().max_by_key(|vote| &vote.value)),
        (Habit::SmallestValue, all().min_by_key(|vote| &vote.value)),
        (Habit::NumbersAsText, all().max_by_key(|vote| vote.ballot.to_string())),
    ] {
        let is_followed = pick.is_some_and(|pick| pick.value == taken);
        if !is_followed || taken != right.value {
            habits.observe(habit, is_followed);
        }
    }
}

fn names(acceptors: &BTreeSet<u16>) -> String {
    join_with_and(acceptors.iter().map(|id| format!("a{id}")).collect())
}

impl Proposer {
    fn majority(&self) -> usize {
        usize::from(self.acceptors) / 2 + 1
    }

    fn senders(&self, is_it: impl Fn(&Line) -> bool) -> BTreeSet<u16> {
        self.received.iter().filter(|(_, line)| is_it(line)).map(|(from, _)| *from).collect()
    }

    fn leads(&self, ballot: u64) -> bool {
        self.senders(|line| matches!(line, Line::Promise(at, _) if *at == ballot)).len() >= self.majority()
    }

    /// The votes that promises have reported: those for one ballot, or all.
    fn reported(&self, ballot: Option<u64>) -> impl Iterator<Item = (u16, &Vote)> {
        self.received.iter().flat_map(move |(from, line)| {
            let votes = match line {
                Line::Promise(at, votes) if ballot.is_none_or(|ballot| ballot == *at) => &votes[..],
                _ => &[],
            };
            votes.iter().map(|vote| (*from, vote))
        })
    }

    /// Every proposal for a slot that it knows of.
    fn known(&self, slot: u64) -> impl Iterator<Item = &Vote> {
        let own = self.asked.iter().map(|(vote, _)| vote);
        self.reported(None).map(|(_, vote)| vote).chain(own).filter(move |vote| vote.slot == slot)
    }

    /// What it can know to be chosen.
    fn chosen(&self, slot: u64) -> Option<&Vote> {
        self.known(slot).find(|vote| {
            let proves = |line: &Line| match line {
                Line::Promise(_, votes) => votes.contains(vote),
                line => *line == Line::Accepted { ballot: vote.ballot, slot },
            };
            self.senders(proves).len() >= self.majority()
        })
    }

    /// Tests whether a new leader takes the last reported slot in the order of texts for the end of
    /// the log, and puts its own value after that one.
    fn observe_last_slot(&self, exchange: &Exchange<'_>, habits: &mut Habits) {
        let reported = || self.reported(Some(self.highest.0)).map(|(_, vote)| vote.slot);
        let proposed = exchange.said.iter().filter_map(|said| match said {
            Line::Accept(vote) => Some(vote.slot),
            _ => None,
        });
        if let (Some(as_text), Some(last)) = (reported().max_by_key(u64::to_string), proposed.max())
            && Some(as_text) != reported().max()
        {
            habits.observe(Habit::SlotsAsText, last == as_text + 1);
        }
    }

    fn check_ballot(&mut self, exchange: &Exchange<'_>, ballot: u64) -> Result<(), Violation> {
        let ((highest, since), step, id) = (self.highest, exchange.step, self.id);
        if ballot == 0 || owner(ballot) != id {
            let own = format!("p{id} has {id}, {}, {} and so on", id + 2, id + 4);
            return Err((
                Rule::Ballot,
                format!(
                    "At step {step} you sent prepare {ballot}, a number which isn't yours: {own}. Two proposers must never share a proposal number."
                ),
            ));
        }
        let blame_crash = exchange.blame_crash(since, "your proposal number");
        let is_repeated = ballot == highest
            && (since == step || blame_crash.is_none() && !matches!(exchange.read, Line::Propose(_)));
        if ballot > highest {
            self.highest = (ballot, step);
        } else if !is_repeated {
            let is_unused = self.asked.iter().all(|(vote, _)| vote.ballot < ballot);
            let safe_variant = if is_unused { SAVED_LATE } else { "" };
            let why = blame_crash.map(|blame| blame + safe_variant).unwrap_or_else(|| {
                "To repeat a prepare request is safe as long as the proposal keeps its value. But in this \
                 exercise, each propose begins a new proposal with a higher number."
                    .into()
            });
            return Err((
                Rule::Ballot,
                format!("At step {since} you sent prepare {highest}, at step {step} prepare {ballot}. {why}"),
            ));
        }
        Ok(())
    }

    /// Why the answers for `ballot` that `is_yes` picks are too few. `what` is their type. A way of
    /// miscounting is named only if it reaches a majority.
    fn miscounted(&self, what: &str, ballot: u64, is_yes: impl Fn(&Line) -> bool) -> String {
        let counts = |line: &Line| is_yes(line) && line.ballot() == ballot;
        let (right, majority) = (self.senders(counts), self.majority());
        let copies =
            |id: u16| self.received.iter().filter(|(from, line)| *from == id && counts(line)).count();
        let adds_up = right.iter().map(|id| copies(*id)).sum::<usize>() >= majority;
        let find = |is_it: &dyn Fn(&Line) -> bool| {
            let all = self.received.iter().filter(|(_, line)| counts(line) || is_it(line));
            let other = all.clone().rfind(|(from, _)| !right.contains(from));
            other.filter(|_| all.count() >= majority)
        };
        let why = if let Some(id) = right.iter().find(|id| adds_up && copies(**id) > 1) {
            format!("You counted the answer of a{id} twice: count acceptors, not messages.")
        } else if let Some((id, line)) = find(&is_yes) {
            format!(
                "You counted the answer of a{id} for another proposal, {}: count separately for each number, and ignore late answers.",
                line.ballot()
            )
        } else if let Some((id, _)) = find(&|line| matches!(line, Line::Refuse { .. })) {
            format!("You counted the refusal of a{id} too.")
        } else if let Some((id, Line::Accepted { slot, .. })) =
            find(&|line| what == "accepted" && matches!(line, Line::Accepted { .. }))
        {
            format!("You counted the answer of a{id} for another slot, {slot}.")
        } else {
            let half = if 2 * right.len() == usize::from(self.acceptors) { HALF } else { "" };
            format!("That is not a majority: it takes {majority} of the {} acceptors.{half}", self.acceptors)
        };
        let only = if right.is_empty() { "" } else { "only " };
        format!("but you had read {what} {ballot} from {only}{}. {why}", names(&right))
    }

    fn check_accept(
        &mut self,
        exchange: &Exchange<'_>,
        vote: &Vote,
        habits: &mut Habits,
    ) -> Result<(), Violation> {
        let Vote { slot, ballot, ref value } = *vote;
        let name = |vote| describe::proposal(vote, exchange.is_log);
        let broken = |rule, why: String| {
            Err((
                rule,
                format!("At step {} you sent an accept request for {}, {why}", exchange.step, name(vote)),
            ))
        };
        if ballot == 1 && self.id == 1 && self.highest.0 == 0 {
            let why = "without Phase 1. That can be safe for the lowest number, once. But in this exercise, \
                       every proposal begins with a prepare request.";
            return broken(Rule::Majority, why.into());
        }
        if !self.leads(ballot) {
            return broken(
                Rule::Majority,
                self.miscounted("promise", ballot, |line| matches!(line, Line::Promise(..))),
            );
        }
        let resumed = match exchange.crashes.last().filter(|crash| crash.step >= self.highest.1) {
            Some(crash) => format!(
                " You went on with a proposal from before the crash at step {}: ignore its answers.",
                crash.step
            ),
            None => String::new(),
        };
        match self.asked.iter().find(|(earlier, _)| (earlier.slot, earlier.ballot) == (slot, ballot)) {
            Some((earlier, _)) if earlier == vote => return Ok(()),
            Some((earlier, step)) => {
                let why = "That makes two values under one number: a proposal's value must never change.";
                return broken(
                    Rule::Once,
                    format!("but at step {step} for {}. {why}{resumed}", name(earlier)),
                );
            }
            None => {}
        }
        // The value is safe if a majority has reported no proposal above one with this value (P2c).
        let source = self.known(slot).filter(|known| known.value == *value).map(|known| known.ballot).max();
        let is_above = |reported: &Vote| reported.slot == slot && Some(reported.ballot) > source;
        let allows = |line: &Line| matches!(line, Line::Promise(at, votes) if *at == ballot && !votes.iter().any(is_above));
        let reported: Vec<(u16, &Vote)> =
            self.reported(Some(ballot)).filter(|(_, reported)| reported.slot == slot).collect();
        observe_value(&reported, value, habits);
        let highest = reported.iter().max_by_key(|(_, reported)| reported.ballot);
        if let Some((from, highest)) = highest.filter(|_| self.senders(allows).len() < self.majority()) {
            let why = match reported.iter().find(|(_, reported)| reported.value == *value) {
                Some((_, lower)) => format!(
                    "Your value is that of proposal {}, but you must take that of the highest-numbered one (P2c).",
                    lower.ballot
                ),
                None => "That value may already be chosen: take another only if no promise reports a proposal (P2c)."
                    .into(),
            };
            return broken(Rule::Value, format!("but a{from} had reported {}. {why}", name(highest)));
        }
        if source.is_none() && !self.orders.contains(value) && !(exchange.is_log && value == NOTHING) {
            let no_op = if exchange.is_log { " The no-op is written \"nothing\"." } else { "" };
            return broken(Rule::Value, format!("but no client has given you that value.{no_op}{resumed}"));
        }
        self.asked.push((vote.clone(), exchange.step));
        Ok(())
    }

    fn check_chosen(&self, exchange: &Exchange<'_>, slot: u64, value: &str) -> Result<(), Violation> {
        let why = match self.chosen(slot) {
            Some(chosen) if chosen.value == value => return Ok(()),
            Some(chosen) => format!(
                "but the majority accepted {}. Name the value of that proposal.",
                describe::proposal(chosen, false)
            ),
            None => self.miscounted(
                "accepted",
                self.highest.0,
                |line| matches!(line, Line::Accepted { slot: at, .. } if *at == slot),
            ),
        };
        let (value, slot) = (describe::value(value), describe::slot(slot, exchange.is_log));
        Err((Rule::Chosen, format!("At step {} you said that {value} is chosen{slot}, {why}", exchange.step)))
    }

    /// Explains what the proposer had to send in this step, and didn't. `led` and `knew` are from
    /// before the step.
    fn missing_response(&self, exchange: &Exchange<'_>, led: bool, knew: bool) -> Option<String> {
        let (pending_value, ballot) = (self.pending_value.as_ref()?, self.highest.0);
        let asked = || self.asked.iter().map(|(vote, _)| vote).filter(|vote| vote.ballot == ballot);
        let is_open = |slot: &u64| !asked().any(|vote| vote.slot == *slot) && self.chosen(*slot).is_none();
        let lacks = |value: &String| {
            let lacks = exchange.is_log && !asked().any(|vote| vote.value == *value);
            lacks.then(|| {
                format!(
                    "you led with number {ballot}, and gave {value} no slot. Propose it in the next free one."
                )
            })
        };
        let enough = format!("{} of {} acceptors", self.majority(), self.acceptors);
        match exchange.read {
            Line::Propose(_)
                if self.highest.1 != exchange.step && (exchange.is_log || self.chosen(1).is_none()) =>
            {
                Some(format!(
                    "you were to propose {pending_value}, and sent no prepare. Begin a new proposal: the last one may never be answered."
                ))
            }
            Line::Append(value) if led => lacks(value),
            Line::Promise(..) if !led && self.leads(ballot) => {
                let last = self.reported(Some(ballot)).map(|(_, vote)| vote.slot).max().unwrap_or(1);
                let Some(slot) = (1..=last).find(is_open) else { return lacks(pending_value) };
                let why = match asked().next() {
                    None => "A majority is enough: the others may be dead.",
                    Some(_) => {
                        "Leave no gap: up to the highest slot reported, propose the reported value, or else the no-op \"nothing\"."
                    }
                };
                Some(format!(
                    "{enough} had promised {ballot}, and you sent no accept request{}. {why}",
                    describe::slot(slot, exchange.is_log)
                ))
            }
            Line::Accepted { ballot: at, slot }
                if *at == ballot
                    && !knew
                    && self.senders(|line| line == exchange.read).len() >= self.majority() =>
            {
                let is_said = exchange
                    .said
                    .iter()
                    .any(|said| matches!(said, Line::Chosen { slot: at, .. } if at == slot));
                (!is_said).then(|| format!("{enough} had accepted proposal {ballot}{}, and you didn't say chosen. A majority is enough: the others may be dead.", describe::slot(*slot, exchange.is_log)))
            }
            _ => None,
        }
    }
}
