//! Paxos as the paper has it: sets of promises and votes, read from the roles' own messages. It
//! checks the page's sentences and states, and uses nothing of what the sandbox has concluded.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;
use synod_protocol::message::{Message, ToAcceptor, ToClient, ToProposer};
use synod_protocol::trace::summary::MessageSummary;
use synod_protocol::{Ballot, Slot};

use crate::play::client::drinks;
use crate::play::envelope::{Envelope, Fate};
use crate::play::moves::node;
use crate::play::picture::Lane;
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
    /// The number of messages that were read so far.
    seen: usize,
    proposals: BTreeMap<(Slot, Ballot), String>,
    votes: BTreeSet<Vote>,
    /// Acceptor and ballot.
    promises: BTreeSet<(String, Ballot)>,
    /// Ballots of which the page has said that they can't win a slot.
    given_up: BTreeSet<(String, String)>,
    majority: usize,
    is_paxos: bool,
    /// The acceptors that have lost a disk. Its votes may count no more.
    wiped: BTreeSet<String>,
}

fn sent<'a>(sandbox: &'a Sandbox, from: &str) -> impl Iterator<Item = &'a Envelope> {
    let from = node(from).unwrap();
    sandbox.envelopes().iter().filter(move |it| it.from == from)
}

fn received<'a>(sandbox: &'a Sandbox, to: &str) -> impl Iterator<Item = &'a Envelope> {
    let has_arrived = |it: &&Envelope| it.end.is_some_and(|(_, fate)| fate != Fate::Lost);
    let to = node(to).unwrap();
    sandbox.envelopes().iter().filter(move |it| it.to == to).filter(has_arrived)
}

/// The highest ballot for which a proposer has sent prepare requests.
fn prepared(sandbox: &Sandbox, proposer: &str) -> Option<Ballot> {
    let ballot = |it: &Envelope| match it.summary {
        MessageSummary::Prepare { ballot } => Some(ballot),
        _ => None,
    };
    sent(sandbox, proposer).filter_map(ballot).max()
}

/// The promises for a ballot that have reached its proposer, in the order of their arrival.
fn promises<'a>(sandbox: &'a Sandbox, proposer: &'a str, name: &str) -> Vec<&'a Envelope> {
    let is_it = |it: &&Envelope| matches!(it.summary, MessageSummary::Promise { ballot, .. } if ballot.to_string() == name);
    let mut promises = Vec::from_iter(received(sandbox, proposer).filter(is_it));
    promises.sort_by(|one, other| one.end.unwrap().0.total_cmp(&other.end.unwrap().0));
    let mut senders = BTreeSet::new();
    promises.retain(|it| senders.insert(it.from));
    promises
}

/// Whether a participant has said yes to an order, and hasn't got the decision on it since.
fn is_blocked(sandbox: &Sandbox, participant: &str) -> bool {
    sent(sandbox, participant).any(|yes| {
        let MessageSummary::Promise { ballot: asked, .. } = yes.summary else { return false };
        let mut since = received(sandbox, participant).filter(|it| it.end.unwrap().0 > yes.sent);
        !since.any(|it| matches!(it.summary, MessageSummary::Accept { ballot, .. } if ballot == asked))
    })
}

/// What a client has ordered last, and whether it was served and whether it was refused.
fn last_order<'a>(sandbox: &'a Sandbox, client: &'a str) -> Option<(&'a str, bool, bool)> {
    let orders = sent(sandbox, client).filter_map(|it| match &it.message {
        Message::Proposer(ToProposer::Propose(order)) => Some((order.tag, it.drinks.as_str())),
        _ => None,
    });
    let (last, drink) = orders.max()?;
    let (mut is_served, mut is_refused) = (false, false);
    for envelope in received(sandbox, client) {
        match &envelope.message {
            Message::Client(ToClient::Replies(all)) => is_served |= all.iter().any(|it| it.sequence == last),
            Message::Client(ToClient::Refused { tag, .. }) => is_refused |= *tag == last,
            _ => {}
        }
    }
    Some((drink, is_served, is_refused))
}

impl Model {
    pub(super) fn look(&mut self, sandbox: &Sandbox) {
        self.majority = usize::from(sandbox.cast().acceptors) / 2 + 1;
        self.is_paxos = !sandbox.cast().two_phase;
        self.wiped.extend(sandbox.played().last().unwrap().strip_prefix("wipe-").map(String::from));
        for Envelope { from, message, .. } in &sandbox.envelopes()[self.seen..] {
            match message {
                Message::Acceptor(ToAcceptor::Accept(accept)) => self.proposals.extend(
                    accept.entries.iter().map(|entry| ((entry.slot, accept.ballot), drinks([&entry.value]))),
                ),
                Message::Proposer(ToProposer::Promise(promise)) => {
                    self.promises.insert((from.to_string(), promise.ballot));
                }
                Message::Proposer(ToProposer::Accepted(accepted)) => {
                    self.promises.insert((from.to_string(), accepted.ballot));
                    self.votes.extend(accepted.slots.iter().flat_map(|range| range.slots()).map(|slot| {
                        Vote {
                            slot: slot.to_string(),
                            ballot: accepted.ballot.to_string(),
                            drink: self.proposals[&(slot, accepted.ballot)].clone(),
                            acceptor: from.to_string(),
                        }
                    }));
                }
                _ => {}
            }
        }
        self.seen = sandbox.envelopes().len();

        // An acceptor's answer to a new membership is a background message.
        for Envelope { to, summary, end, .. } in sandbox.envelopes() {
            if let (MessageSummary::Rosters { ballot: Some(ballot), .. }, Some((_, Fate::Arrived))) =
                (summary, end)
            {
                self.promises.insert((to.to_string(), *ballot));
            }
        }
    }

    /// Whether the words beside a process, and its cells in the table of `slots`, are true.
    pub(super) fn agrees_with(&self, lane: &Lane, slots: &[u64], sandbox: &Sandbox) -> bool {
        let id = lane.id.as_str();
        let says = lane.says.replace("**", "").replace([':', ';'], "");
        let promised = self.promises.iter().filter(|(by, _)| by == id).map(|(_, ballot)| *ballot).max();
        let heard = || promises(sandbox, id, &prepared(sandbox, id).unwrap().to_string()).len();
        let is_wiped = self.wiped.contains(id);
        let is_said = match says.split_whitespace().collect::<Vec<_>>()[..] {
            ["dead" | "paused"] | ["watches", ..] | ["waits", "for", "orders"] => true,
            ["empty" | "new", ..] => is_wiped,
            ["has", "made", "no", "promise"] => is_wiped || promised.is_none(),
            ["refuses", "below", ballot] => is_wiped || promised.is_some_and(|it| it.to_string() == ballot),
            ["is", "free"] => !is_blocked(sandbox, id),
            ["said", "yes", ..] => is_blocked(sandbox, id),
            ["in", "Phase", "1", "has", number, _] | ["asks", "everybody", number, ..] => {
                number.parse() == Ok(heard())
            }
            ["believes", ..] => heard() >= self.majority,
            ["is", "still", "thinking"] => last_order(sandbox, id).is_none(),
            ["waits", "for", drink] => {
                matches!(last_order(sandbox, id), Some((last, false, _)) if last == drink)
            }
            ["has", "its", drink] => {
                matches!(last_order(sandbox, id), Some((last, true, _)) if last == drink)
            }
            ["was", "told", "no"] => matches!(last_order(sandbox, id), Some((_, _, true))),
            ["read", "no", "drink"] | ["knows", "nothing", "yet"] => true,
            ["read", drink] => self.is_chosen(|vote| vote.drink.contains(drink)),
            ["knows", "slot", slot, drink, ..] => {
                self.is_chosen(|vote| vote.slot == slot && vote.drink.starts_with(drink))
            }
            _ => false,
        };

        let mut cells = slots.iter().zip(&lane.cells).map(|(slot, cell)| (slot.to_string(), cell));
        is_said
            && cells.all(|(slot, cell)| {
                let mut own = self.votes.iter().filter(|vote| vote.acceptor == id && vote.slot == slot);
                let Some(cell) = cell else { return is_wiped || !self.is_paxos || own.next().is_none() };
                let drink = cell.value.replace("abort", "no-op");
                match &cell.ballot {
                    Some(ballot) => own.any(|vote| vote.ballot == *ballot && vote.drink == drink),
                    None => self.is_chosen(|vote| vote.slot == slot && vote.drink == drink),
                }
            })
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
                !self.wiped.is_empty() || !self.is_chosen(|vote| vote.slot == slot)
            }
            ["Slot", slot, "is", "empty", ..] | ["Slot", slot, "has", "no", "accepted", ..] => {
                !self.votes.iter().any(|vote| vote.slot == slot)
            }
            ["Slot", slot, "needs", more, "more", _, "for", ballot, ..] => {
                !self.wiped.is_empty() || more.parse() == Ok(self.majority - self.count(slot, ballot))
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
            if self.wiped.is_empty()
                && note.starts_with("Chosen in") != (self.count(slot, ballot) >= self.majority)
            {
                return Err(note.into());
            }
            if self.wiped.is_empty() && candidate["votes"] != self.count(slot, ballot) {
                return Err(format!("{} accepted", candidate["votes"]));
            }
            page += &format!(" {note}");
        }
        if self.wiped.is_empty()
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

    /// Whether the claims of a part's `done` text are true of this run. A text that makes no known
    /// claim is false, so that a new text needs its check.
    pub(super) fn deserves(&self, done: &str, sandbox: &Sandbox) -> bool {
        let chosen =
            |slot: &str, drink: &str| self.is_chosen(|vote| vote.slot == slot && vote.drink == drink);
        let moves = |kind: &str| sandbox.played().iter().map(|it| it.matches(kind).count()).sum::<usize>();
        let is_served = |client| matches!(last_order(sandbox, client), Some((_, true, _)));
        let acceptors = Vec::from_iter(sandbox.acceptors().map(|node| node.to_string()));
        let senders = |to: &str, is_it: fn(&MessageSummary) -> bool| {
            BTreeSet::from_iter(received(sandbox, to).filter(|it| is_it(&it.summary)).map(|it| it.from)).len()
        };
        let has_new_members =
            |it: &&String| senders(it, |it| matches!(it, MessageSummary::Rosters { .. })) > 0;

        let claims: [(&str, &dyn Fn() -> bool); 15] = [
            ("a majority has accepted one proposal", &|| self.is_chosen(|vote| vote.drink == "tea")),
            ("No single message is needed", &|| {
                is_served("c1")
                    && sandbox.envelopes().iter().any(|it| matches!(it.end, Some((_, Fate::Lost))))
            }),
            ("Tea is chosen in proposal 1.p1", &|| chosen("1", "tea") && self.count("1", "1.p1") >= 2),
            ("livelock", &|| {
                let has_passed =
                    |it: &&String| self.promises.iter().any(|(by, at)| by == *it && at.round > 3);
                self.count("1", "3.p1") < 2 && acceptors.iter().filter(has_passed).count() >= 2
            }),
            ("No prepare request of p2 came in between", &|| {
                let rival = sent(sandbox, "p2")
                    .find(|it| matches!(it.summary, MessageSummary::Prepare { ballot } if ballot.round > 2));
                let is_in_time = |it: &Envelope| {
                    matches!(it.summary, MessageSummary::Accepted { ballot, .. } if ballot.round == 3)
                        && rival.is_none_or(|rival| it.sent < rival.sent)
                };
                let voters = acceptors.iter().filter(|it| sent(sandbox, it).any(is_in_time));
                moves("probe-p2") > 0 && voters.count() >= 2
            }),
            ("Why that one", &|| {
                promises(sandbox, "p1", "3.p1")[..2].iter().any(|it| it.drinks.contains("coffee"))
            }),
            ("Two of five may die", &|| moves("kill-a") >= 2 && self.is_chosen(|_| true)),
            ("from its disk", &|| moves("start-a") > 0 && is_served("c1")),
            ("dead participant", &|| {
                !sandbox.runs(sandbox.acceptors().last().unwrap())
                    && matches!(last_order(sandbox, "c1"), Some((_, _, true)))
            }),
            ("All three are blocked", &|| {
                moves("kill-p1") > moves("start-p1") && acceptors.iter().all(|it| is_blocked(sandbox, it))
            }),
            ("found the accepted tea", &|| {
                let mut by_p2 = self.proposals.iter().filter(|((_, at), _)| at.proposer.0 == 2);
                by_p2.any(|((slot, at), drink)| {
                    (slot.0, drink.as_str()) == (1, "tea")
                        && promises(sandbox, "p2", &at.to_string()).iter().any(|it| it.drinks.contains("tea"))
                })
            }),
            ("found coffee in slot 2", &|| chosen("1", "no-op") && chosen("2", "coffee")),
            ("l2 first asked a majority", &|| {
                senders("l2", |it| matches!(it, MessageSummary::QuorumReadReply { .. })) >= 2
            }),
            ("have accepted the new disk", &|| acceptors[..2].iter().filter(has_new_members).count() == 2),
            ("a majority of the old members", &|| acceptors.iter().filter(has_new_members).count() >= 2),
        ];
        let made = Vec::from_iter(claims.iter().filter(|(words, _)| done.contains(words)));
        !made.is_empty() && made.iter().all(|(_, holds)| holds())
    }
}
