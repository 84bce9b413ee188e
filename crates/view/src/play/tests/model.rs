//! Paxos as the paper has it: sets of promises and votes, read from the acceptors' disks. It reads
//! the page's sentences, and uses nothing of what the sandbox has concluded.

use std::collections::BTreeSet;

use serde_json::Value;
use synod_protocol::trace::summary::MessageSummary;
use synod_protocol::{Ballot, Slot};

use crate::play::client::drinks;
use crate::play::envelope::Fate;
use crate::play::sandbox::Sandbox;

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Vote {
    slot: String,
    ballot: String,
    drink: String,
    acceptor: String,
}

#[derive(Default)]
pub(super) struct Model {
    votes: BTreeSet<Vote>,
    /// Acceptor and ballot.
    promises: BTreeSet<(String, Ballot)>,
    /// Ballots of which the page has said that they can't win a slot.
    given_up: BTreeSet<(String, String)>,
    majority: usize,
    is_paxos: bool,
    /// Whether a disk was lost. Its votes may count no more.
    is_wiped: bool,
}

impl Model {
    pub(super) fn look(&mut self, sandbox: &Sandbox) {
        (self.majority, self.is_paxos) =
            (usize::from(sandbox.cast().acceptors) / 2 + 1, !sandbox.cast().two_phase);
        self.is_wiped |= sandbox.played().last().unwrap().contains("wipe");
        for node in sandbox.acceptors() {
            let disk = &sandbox.processes()[&node].disk.as_ref().unwrap().0;
            self.promises.insert((node.to_string(), disk.head().promised));
            self.votes.extend(disk.votes_above(Slot::ZERO).map(|(slot, vote)| Vote {
                slot: slot.to_string(),
                ballot: vote.ballot.to_string(),
                drink: drinks(vote.value.in_memory()),
                acceptor: node.to_string(),
            }));
        }
    }

    fn count(&self, slot: &str, ballot: &str) -> usize {
        self.votes.iter().filter(|vote| vote.slot == slot && vote.ballot == ballot).count()
    }

    fn is_chosen(&self, is_it: impl Fn(&Vote) -> bool) -> bool {
        self.votes.iter().any(|vote| is_it(vote) && self.count(&vote.slot, &vote.ballot) >= self.majority)
    }

    /// Whether what these words begin with is true.
    fn holds(&self, words: &[&str]) -> bool {
        let is_acceptor =
            |word: &str| word.len() == 2 && word.starts_with('a') && word.as_bytes()[1].is_ascii_digit();
        if is_acceptor(words[0]) {
            let who = words[0];
            let verb = words.iter().position(|word| !is_acceptor(word) && *word != "and").unwrap_or(0);
            let voted = |drink: &str, at: &str| {
                self.votes
                    .iter()
                    .any(|vote| vote.acceptor == who && vote.drink.contains(drink) && vote.ballot == at)
            };
            return match words[verb..] {
                ["accepts" | "accepted" | "reported", "proposal", ballot, drink, ..] => voted(drink, ballot),
                ["promises" | "promise", "to", "accept", "no", "proposal", "below", ballot, ..]
                | ["promised", ballot, ..]
                | ["has" | "have", "promised", ballot, ..]
                    if ballot.contains('.') =>
                {
                    self.promises.iter().any(|(by, promised)| by == who && promised.to_string() == ballot)
                }
                _ => true,
            };
        }
        match *words {
            [drink, "is", "chosen", "for", "slot", slot, ..]
            | ["Slot", slot, drink, "is", "chosen", ..]
            | ["Slot", slot, "a", drink, "is", "chosen", ..] => {
                self.is_chosen(|vote| vote.slot == slot && vote.drink.contains(drink))
            }
            ["gets", "its", drink, ..] | ["the", "drink", "is", drink, ..] => {
                self.is_chosen(|vote| vote.drink.contains(drink))
            }
            ["Slot", slot, "has", "its", "value", ..] => self.is_chosen(|vote| vote.slot == slot),
            ["Slot", slot, "no", "value", "is", "chosen", ..] | ["In", "slot", slot, "only", ..] => {
                self.is_wiped || !self.is_chosen(|vote| vote.slot == slot)
            }
            ["Slot", slot, "is", "empty", ..] | ["Slot", slot, "has", "no", "accepted", ..] => {
                !self.votes.iter().any(|vote| vote.slot == slot)
            }
            ["Slot", slot, "needs", more, "more", _, "for", ballot, ..] => {
                self.is_wiped || more.parse() == Ok(self.majority - self.count(slot, ballot))
            }
            _ => true,
        }
    }

    /// The first false claim among the page's sentences and in its race.
    pub(super) fn check(&mut self, page: &str, race: &Value) -> Result<(), String> {
        if let Some(flaw) = [" .", "  ", "unknown", "*"].into_iter().find(|flaw| page.contains(flaw)) {
            return Err(flaw.into());
        }
        if !self.is_paxos {
            return Ok(());
        }
        let title = race["title"].as_str().unwrap();
        let slot = title.split([' ', ':']).nth(1).unwrap();
        let mut page = format!("{page} {title}.");
        for candidate in race["values"].as_array().unwrap() {
            let (ballot, note) = (candidate["ballot"].as_str().unwrap(), candidate["note"].as_str().unwrap());
            if note.contains("is preempted") {
                self.given_up.insert((slot.into(), ballot.into()));
            }
            if !self.is_wiped && note.starts_with("Chosen in") != (self.count(slot, ballot) >= self.majority)
            {
                return Err(note.into());
            }
            if !self.is_wiped && candidate["votes"] != self.count(slot, ballot) {
                return Err(format!("{} accepted", candidate["votes"]));
            }
            page += &format!(" {note}");
        }
        if !self.is_wiped
            && self.given_up.iter().any(|(slot, ballot)| self.count(slot, ballot) >= self.majority)
        {
            return Err("is preempted".into());
        }
        for sentence in page.split(". ") {
            let words: Vec<&str> = sentence
                .split_whitespace()
                .map(|word| word.trim_matches(['.', ',', ':', '(', ')']))
                .collect();
            if !(0..words.len()).all(|at| self.holds(&words[at..])) {
                return Err(sentence.into());
            }
        }
        Ok(())
    }

    /// Whether a lesson's praise is true of this run.
    pub(super) fn deserves(&self, praise: &str, sandbox: &Sandbox) -> bool {
        let chosen =
            |slot: &str, drink: &str| self.is_chosen(|vote| vote.slot == slot && vote.drink == drink);
        let arrived =
            || sandbox.envelopes().iter().filter(|envelope| matches!(envelope.end, Some((_, Fate::Arrived))));
        let moves =
            |kind: &str| sandbox.played().iter().map(|moment| moment.matches(kind).count()).sum::<usize>();
        let has = |words: &str| praise.contains(words);
        if has("Tea is chosen in proposal 1.p1") {
            chosen("1", "tea") && self.count("1", "1.p1") >= 2
        } else if has("That is a livelock") {
            self.count("1", "3.p1") < 2
                && self.promises.iter().filter(|(_, ballot)| ballot.round > 3).count() >= 2
        } else if has("Why that one") {
            let mut delivered: Vec<_> = arrived()
                .filter(
                    |it| matches!(it.summary, MessageSummary::Promise { ballot, .. } if ballot.round == 3),
                )
                .collect();
            delivered.sort_by(|one, other| one.end.unwrap().0.total_cmp(&other.end.unwrap().0));
            delivered.dedup_by_key(|envelope| envelope.from);
            delivered[..2].iter().any(|envelope| envelope.drinks == "coffee")
        } else if has("found coffee in slot 2") {
            chosen("1", "no-op") && chosen("2", "coffee")
        } else if has("found the accepted tea") {
            self.is_chosen(|vote| vote.slot == "1" && vote.drink == "tea" && vote.ballot.ends_with("p2"))
        } else if has("l2 first asked a majority") {
            arrived()
                .filter(|it| {
                    it.to.to_string() == "l2" && matches!(it.summary, MessageSummary::QuorumReadReply { .. })
                })
                .count()
                >= 2
        } else if has("Two of five may die") {
            moves("kill-a") >= 2 && self.is_chosen(|_| true)
        } else if has("from its disk") {
            moves("start-a") > 0 && self.is_chosen(|vote| vote.drink == "tea")
        } else if has("members") {
            arrived().filter(|it| matches!(it.summary, MessageSummary::Rosters { .. })).count() >= 2
        } else if has("All three are blocked") {
            moves("kill-p1") > 0 && sandbox.acceptors().all(|node| arrived().any(|it| it.to == node))
        } else if has("No tea") {
            arrived().any(|it| matches!(it.summary, MessageSummary::Refused { .. }))
        } else {
            self.is_chosen(|vote| vote.drink.contains("tea"))
        }
    }
}
