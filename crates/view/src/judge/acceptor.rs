//! The rules of an acceptor. It is bound by what it has said. After a crash in the middle of a turn
//! it may also know more: it may have saved a promise or a vote that nobody heard of.

use std::collections::BTreeMap;

use super::rule::{Broken, Referee, Rule, Turn};
use super::words;
use crate::trace::{Line, Vote};

#[derive(Default)]
pub(super) struct Acceptor {
    /// The highest ballot that it has promised or voted in, the step, and whether it was a vote.
    bound: (u64, usize, bool),
    /// The highest ballot that it may have saved.
    most: u64,
    /// The last vote that it has told of for each slot, and the step.
    told: BTreeMap<u64, (Vote, usize)>,
    /// Every vote that it may have cast.
    cast: Vec<Vote>,
    refused: Vec<Vote>,
}

impl Referee for Acceptor {
    fn check(&mut self, turn: &Turn<'_>) -> Result<(), Broken> {
        let asked = turn.read.ballot();
        let what = || {
            let (read, said) = (words::line(turn.read, turn.is_log), words::lines(turn.said, turn.is_log));
            format!("At step {} you answered {read} with {said}.", turn.step)
        };
        match (turn.read, turn.said) {
            (Line::Start { .. }, []) => {}
            (Line::Prepare(_), [Line::Promise(ballot, votes)]) if *ballot == asked => {
                self.raise(turn, false)?;
                self.check_report(turn, votes)?;
            }
            (Line::Accept(vote), [Line::Accepted { ballot, slot }])
                if (*ballot, *slot) == (asked, vote.slot) =>
            {
                self.raise(turn, true)?;
                self.told.insert(vote.slot, (vote.clone(), turn.step));
                self.cast.push(vote.clone());
            }
            (read, []) if turn.is_cut => {
                if let Line::Accept(vote) = read
                    && asked >= self.bound.0
                {
                    self.cast.push(vote.clone());
                }
            }
            (Line::Prepare(_) | Line::Accept(_), [] | [Line::Refuse { .. }])
                if turn.said.iter().all(|said| said.ballot() == asked) =>
            {
                if let Line::Accept(vote) = turn.read {
                    self.refused.push(vote.clone());
                }
                if let Some(why) = self.owes(turn) {
                    return Err((Rule::Progress, format!("{} {why}", what())));
                }
                if let [Line::Refuse { promised, .. }] = turn.said
                    && !(asked..=self.most).contains(promised)
                {
                    return Err((
                        Rule::Answer,
                        format!(
                            "{} The field \"promised\" must name your promise, which is {}.",
                            what(),
                            self.most
                        ),
                    ));
                }
            }
            _ => {
                let right = "A prepare gets one promise or refuse, an accept one accepted or refuse, with the question's own numbers.";
                return Err((Rule::Answer, format!("{} {right}", what())));
            }
        }
        self.most = self.most.max(asked);
        Ok(())
    }
}

impl Acceptor {
    /// Why it had to say yes. A prepare that it has promised before needs no second promise.
    fn owes(&self, turn: &Turn<'_>) -> Option<String> {
        let (asked, most) = (turn.read.ballot(), self.most);
        let texts =
            if asked.to_string() < most.to_string() { " Do you compare ballots as text?" } else { "" };
        match turn.read {
            Line::Accept(_) if asked == most => Some(
                "That is the very ballot that you promised, so you must vote: only lower ones are refused."
                    .into(),
            ),
            Line::Accept(_) if asked > most => Some(format!(
                "You had promised no higher ballot, so you must vote, also after another vote or without a prepare.{texts}"
            )),
            Line::Prepare(_) if asked > most => {
                Some(format!("That ballot is higher than all before it, so you must promise it.{texts}"))
            }
            _ => None,
        }
    }

    fn raise(&mut self, turn: &Turn<'_>, is_vote: bool) -> Result<(), Broken> {
        let (ballot, (bound, since, was_vote)) = (turn.read.ballot(), self.bound);
        if ballot > bound || (ballot == bound && was_vote && !is_vote) {
            self.bound = (ballot, turn.step, is_vote);
        }
        if ballot >= bound {
            return Ok(());
        }
        let did = |is_vote| if is_vote { "voted in" } else { "promised" };
        let lost = if was_vote { "your vote's ballot, which is a promise too," } else { "your promise" };
        let why = turn.forgot(since, lost).unwrap_or_else(|| match (was_vote, is_vote) {
            (true, _) => {
                "A vote is a promise too: raise your promise to its ballot, and refuse what is below.".into()
            }
            (false, true) => "That is a vote below your promise: refuse it.".into(),
            (false, false) => "Your promise has fallen: refuse a prepare below it.".into(),
        });
        let what = format!(
            "At step {since} you {} ballot {bound}, at step {} you {} ballot {ballot}.",
            did(was_vote),
            turn.step,
            did(is_vote)
        );
        Err((if is_vote { Rule::Vote } else { Rule::Promise }, format!("{what} {why}")))
    }

    fn check_report(&mut self, turn: &Turn<'_>, votes: &[Vote]) -> Result<(), Broken> {
        let name = |vote| words::vote(vote, turn.is_log);
        for slot in self.told.keys().copied().chain(votes.iter().map(|vote| vote.slot)) {
            let (last, told) = (self.told.get(&slot), votes.iter().find(|vote| vote.slot == slot));
            let why = match (last, told) {
                (_, Some(told))
                    if self.cast.contains(told)
                        && last.is_none_or(|(last, _)| last.ballot <= told.ballot) =>
                {
                    continue;
                }
                (_, None) => "You hid your vote, and its value may be chosen.",
                (_, Some(told)) if self.cast.contains(told) => {
                    "That is an older vote: each new vote replaces it."
                }
                (_, Some(told)) if self.refused.contains(told) => {
                    "You had refused that vote: a refusal must change nothing."
                }
                (Some((last, _)), Some(told)) if last.value == told.value => {
                    "That is the wrong ballot: tell the one in which you voted, and keep it apart from your promise."
                }
                (Some((last, _)), Some(told)) if last.ballot == told.ballot => {
                    "That is the wrong value: keep ballot and value of a vote together."
                }
                (_, Some(_)) => "You never cast that vote.",
            };
            let why = last.and_then(|(_, step)| turn.forgot(*step, "your vote")).unwrap_or(why.into());
            let before = last.map_or("You had not voted".into(), |(vote, step)| {
                format!("At step {step} you voted for {}", name(vote))
            });
            let told = told.map_or(format!("no vote{}", words::slot(slot, turn.is_log)), name);
            return Err((
                Rule::Report,
                format!("{before}, at step {} your promise told of {told}. {why}", turn.step),
            ));
        }
        for vote in votes {
            if self.told.get(&vote.slot).is_none_or(|(last, _)| last != vote) {
                self.told.insert(vote.slot, (vote.clone(), turn.step));
            }
        }
        Ok(())
    }
}
