//! Checks a student's acceptor against P1a and Phase 1b of "Paxos Made Simple", so every safe
//! variant passes, not only Synod's. The acceptor is bound by the messages that it has sent. After
//! a crash in the middle of a step it may also know more: it may have saved a promise or a proposal
//! that it never confirmed.

use std::collections::{BTreeMap, BTreeSet};

use super::checker::{Exchange, RuleChecker};
use super::describe;
use super::habits::{Habit, Habits};
use super::rule::{Rule, Violation};
use crate::trace::{Line, Vote};

/// Why a promise below an earlier one fails. The response doesn't show which of the two the
/// acceptor keeps, and section 2.2 of the paper lets it respond to every prepare request.
const LOWER_PROMISE: &str = "If your promise falls to that number, you may accept a proposal that you \
    promised to refuse. If it stays, the response is safe. But in this exercise, refuse or ignore a prepare \
    request below your promise.";

/// Why confirming a proposal again after a higher promise fails. The response doesn't show whether
/// the acceptor has changed its state.
const REPEATED_VOTE: &str = "That request was a repeat. To confirm a proposal that you have already accepted \
    is safe, as long as it changes neither your promise nor your accepted proposal. But in this exercise, refuse \
    or ignore every accept request below your promise.";

#[derive(Default)]
pub(super) struct Acceptor {
    /// The highest number that it has promised, and the step.
    promised: (u64, usize),
    /// The highest number of a proposal that it has accepted.
    highest_accepted: u64,
    /// The numbers of all requests so far. It may have saved any of them as its promise.
    seen: BTreeSet<u64>,
    /// The step at which it first confirmed or reported each proposal, by slot and number.
    confirmed: BTreeMap<(u64, u64), (Vote, usize)>,
    /// Every proposal that it may have accepted, and the step.
    accepted: Vec<(Vote, usize)>,
    refused: Vec<Vote>,
}

impl RuleChecker for Acceptor {
    fn check(&mut self, exchange: &Exchange<'_>, habits: &mut Habits) -> Result<(), Violation> {
        let asked = exchange.read.ballot();
        self.observe_order(exchange, habits);
        match (exchange.read, exchange.said) {
            (Line::Start { .. }, []) => {}
            (Line::Prepare(_), [Line::Promise(ballot, votes)]) if *ballot == asked => {
                self.check_promise_is_kept(exchange, habits)?;
                if asked > self.promised.0 {
                    self.promised = (asked, exchange.step);
                }
                self.check_report(exchange, votes)?;
            }
            (Line::Accept(vote), [Line::Accepted { ballot, slot }])
                if (*ballot, *slot) == (asked, vote.slot) =>
            {
                self.check_promise_is_kept(exchange, habits)?;
                self.confirm(vote, exchange.step);
                self.accepted.push((vote.clone(), exchange.step));
            }
            (read, []) if exchange.is_cut => {
                if let Line::Accept(vote) = read
                    && asked >= self.promised.0
                {
                    self.accepted.push((vote.clone(), exchange.step));
                }
            }
            (Line::Prepare(_) | Line::Accept(_), [] | [Line::Refuse { .. }])
                if exchange.said.iter().all(|said| said.ballot() == asked) =>
            {
                if let Some(why) = self.missing_response(exchange, habits) {
                    return Err((Rule::Progress, format!("{} {why}", answered(exchange))));
                }
                if let [Line::Refuse { promised, .. }] = exchange.said {
                    self.check_refusal(exchange, *promised)?;
                }
                if let Line::Accept(vote) = exchange.read {
                    self.refused.push(vote.clone());
                }
            }
            _ => {
                let right = "In this exercise, a prepare request gets one promise or refuse, and an accept \
                             request one accepted or refuse, with the request's own numbers.";
                return Err((Rule::Answer, format!("{} {right}", answered(exchange))));
            }
        }
        self.seen.insert(asked);
        Ok(())
    }
}

fn answered(exchange: &Exchange<'_>) -> String {
    let read = describe::line(exchange.read, exchange.is_log);
    let said = describe::lines(exchange.said, exchange.is_log);
    format!("At step {} you answered {read} with {said}.", exchange.step)
}

impl Acceptor {
    fn highest_seen(&self) -> u64 {
        self.seen.last().copied().unwrap_or(0)
    }

    fn confirm(&mut self, vote: &Vote, step: usize) {
        self.highest_accepted = self.highest_accepted.max(vote.ballot);
        self.confirmed.entry((vote.slot, vote.ballot)).or_insert_with(|| (vote.clone(), step));
    }

    /// The step at which it last may have accepted a proposal.
    fn accepted_at(&self, vote: &Vote) -> Option<usize> {
        self.accepted.iter().rfind(|(accepted, _)| accepted == vote).map(|(_, step)| *step)
    }

    /// Tests whether it compares a prepare request with its promise as text.
    fn observe_order(&self, exchange: &Exchange<'_>, habits: &mut Habits) {
        let (Line::Prepare(asked), (promised, _)) = (exchange.read, self.promised) else { return };
        let is_higher_as_text = asked.to_string() > promised.to_string();
        if !exchange.is_cut && promised == self.highest_seen() && is_higher_as_text != (*asked > promised) {
            let promises = matches!(exchange.said, [Line::Promise(..)]);
            habits.observe(Habit::NumbersAsText, promises == is_higher_as_text);
        }
    }

    /// Explains why the acceptor had to promise or accept, if it had to: a proposer that is alone
    /// must get its value chosen. Every other request may be ignored.
    fn missing_response(&self, exchange: &Exchange<'_>, habits: &mut Habits) -> Option<&'static str> {
        let (asked, highest) = (exchange.read.ballot(), self.highest_seen());
        match exchange.read {
            _ if asked < highest => {}
            Line::Accept(vote) if self.accepted_at(vote).is_some() => {
                habits.observe(Habit::IgnoresRepeats, true)
            }
            Line::Accept(_) if asked == self.promised.0 => {
                return Some("That is the very number that you promised, so accept: refuse only lower ones.");
            }
            Line::Accept(_) if asked == self.highest_accepted => {
                return Some(
                    "You have accepted that number for another slot, and seen no higher one, so accept.",
                );
            }
            Line::Accept(_) => habits.observe(Habit::NeedsPromise, true),
            _ if asked > highest => return Some("That number is higher than all before it, so promise it."),
            _ => {}
        }
        None
    }

    /// A refusal names the highest promise. The acceptor may count any request above that as one.
    fn check_refusal(&self, exchange: &Exchange<'_>, named: u64) -> Result<(), Violation> {
        let (asked, (promised, since)) = (exchange.read.ballot(), self.promised);
        let is_known = named == promised || named == asked || self.seen.contains(&named);
        let why = if !is_known {
            format!("You never promised {named}.")
        } else if named < promised {
            let crash = exchange.blame_crash(since, "your promise").map(|blame| format!(" {blame}"));
            format!("But at step {since} you promised {promised}.{}", crash.unwrap_or_default())
        } else {
            return Ok(());
        };
        let right = "A refusal is always safe. But in this exercise, its field \"promised\" must name your highest \
                     promise: the proposer needs a number above it.";
        Err((Rule::Answer, format!("{} {why} {right}", answered(exchange))))
    }

    fn check_promise_is_kept(&self, exchange: &Exchange<'_>, habits: &mut Habits) -> Result<(), Violation> {
        let (asked, (promised, since)) = (exchange.read.ballot(), self.promised);
        if asked >= promised {
            habits.observe(Habit::AnswersBelowAccepted, asked < self.highest_accepted);
            return Ok(());
        }
        let (rule, did, why) = match exchange.read {
            Line::Accept(vote) if self.accepted_at(vote).is_some() => {
                (Rule::Vote, "confirmed proposal", REPEATED_VOTE)
            }
            Line::Accept(_) => {
                (Rule::Vote, "accepted proposal", "That is a proposal below your promise: refuse it (P1a).")
            }
            _ => (Rule::Promise, "promised", LOWER_PROMISE),
        };
        let why = exchange.blame_crash(since, "your promise").unwrap_or(why.into());
        let step = exchange.step;
        Err((
            rule,
            format!("At step {since} you promised {promised}, at step {step} you {did} {asked}. {why}"),
        ))
    }

    fn check_report(&mut self, exchange: &Exchange<'_>, votes: &[Vote]) -> Result<(), Violation> {
        if let Some([one, other]) = votes.windows(2).find(|two| two[0].slot == two[1].slot) {
            let [first, second] = [one, other].map(|vote| describe::proposal(vote, false));
            let (step, slot) = (exchange.step, one.slot);
            return Err((
                Rule::Report,
                format!(
                    "At step {step} your promise reported slot {slot} twice: {first} and {second}. \
                     Report one proposal for each slot, the highest-numbered."
                ),
            ));
        }
        let slots = self.confirmed.keys().map(|(slot, _)| *slot).chain(votes.iter().map(|vote| vote.slot));
        for slot in slots.collect::<BTreeSet<_>>() {
            self.check_slot(exchange, slot, votes.iter().find(|vote| vote.slot == slot))?;
        }
        votes.iter().for_each(|vote| self.confirm(vote, exchange.step));
        Ok(())
    }

    /// A promise for n must report the highest-numbered proposal below n, or a higher one (P2c).
    fn check_slot(
        &self,
        exchange: &Exchange<'_>,
        slot: u64,
        reported: Option<&Vote>,
    ) -> Result<(), Violation> {
        let name = |vote| describe::proposal(vote, exchange.is_log);
        let due =
            self.confirmed.range((slot, 0)..(slot, exchange.read.ballot())).next_back().map(|(_, due)| due);
        let before =
            due.map_or(String::new(), |(vote, step)| format!("At step {step} you accepted {}. ", name(vote)));
        let shown = || reported.map_or(format!("no proposal{}", describe::slot(slot, exchange.is_log)), name);
        let what = || format!("{before}At step {} your promise reported {}.", exchange.step, shown());
        let why = match (due, reported, reported.and_then(|vote| self.accepted_at(vote))) {
            (None, None, _) | (None, _, Some(_)) => return Ok(()),
            (Some((due, _)), Some(reported), Some(_)) if due.ballot <= reported.ballot => return Ok(()),
            (Some((_, since)), _, Some(step)) if step > *since => {
                let why = format!(
                    "At step {step} you let that lower-numbered proposal replace the higher one. Refuse it: \
                     when you accept a proposal, raise your promise to its number, and save both."
                );
                return Err((Rule::Vote, format!("{} {why}", what())));
            }
            (_, None, _) => "You left out an accepted proposal, and its value may be chosen.",
            (_, _, Some(_)) => "That is an older proposal: report the highest-numbered one.",
            (_, Some(reported), _) if self.refused.contains(reported) => {
                "You had refused that proposal: a refusal must change nothing."
            }
            (Some((due, _)), Some(reported), _) if due.value == reported.value => {
                "That is the wrong number: report the accepted proposal's number, and store it separately from your promise."
            }
            (Some((due, _)), Some(reported), _) if due.ballot == reported.ballot => {
                "That is the wrong value: keep the number and the value of a proposal together."
            }
            (_, Some(_), _) => "You never accepted that proposal.",
        };
        let crash = due.and_then(|(_, step)| exchange.blame_crash(*step, "your accepted proposal"));
        Err((Rule::Report, format!("{} {}", what(), crash.unwrap_or(why.into()))))
    }
}
