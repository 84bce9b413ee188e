//! What a receiver did with a message, in one sentence with its reason.
//!
//! [`synod_protocol::sentences`] knows what every message means by itself. Here more is known: how
//! many votes there are, and who else believes that it leads.

use std::collections::BTreeSet;
use std::ops::Range;

use synod_protocol::brief::Brief;
use synod_protocol::message::{PhaseName, ProposerStatus};
use synod_protocol::sentences::{Said, said};
use synod_protocol::{Ballot, NodeId, Slot, SlotRange};

use super::actor::Actor;
use super::mistake::Mistake;
use super::moment::{Mark, Moment, count, names};
use super::stage::{Fate, Letter, Stage};

/// A message that has arrived, and what followed.
pub(crate) struct Delivered {
    /// Its place among the letters.
    pub(crate) letter: usize,
    pub(crate) from: NodeId,
    pub(crate) to: NodeId,
    pub(crate) brief: Brief,
    pub(crate) drinks: String,
    /// The letters that the receiver sent.
    pub(crate) replies: Range<usize>,
    /// Before it arrived: the receiver's status, its applied slot, and the chosen slots.
    pub(crate) before: (Option<ProposerStatus>, Slot, Vec<Slot>),
}

pub(crate) fn accept_of(brief: &Brief) -> Option<(Ballot, SlotRange)> {
    match brief {
        Brief::Accept { ballot, slots } => Some((*ballot, *slots)),
        _ => None,
    }
}

/// A proposer has enough promises.
pub(super) fn leads_with(promisers: &[NodeId], proposer: NodeId) -> Said {
    let have = if promisers.len() == 1 { "has" } else { "have" };
    Said::new(
        format!("{} {have} promised: {proposer} leads.", names(promisers.iter().copied())),
        "A majority is enough: any two majorities share an acceptor, and that one will remember.",
    )
}

impl Stage {
    pub(super) fn applied(&self, node: NodeId) -> Slot {
        let actor = self.seats.get(&node).and_then(|seat| seat.actor.as_ref());
        actor.map_or(Slot::ZERO, Actor::applied)
    }

    /// The first of some letters for which `wanted` says something.
    pub(crate) fn among<A>(
        &self,
        letters: &Range<usize>,
        wanted: impl Fn(&Brief) -> Option<A>,
    ) -> Option<(A, &str)> {
        let mut letters = self.letters[letters.clone()].iter();
        letters.find_map(|letter| Some((wanted(&letter.brief)?, letter.drinks.as_str())))
    }

    pub(super) fn tell(&mut self, heard: &Delivered) -> Moment {
        let Delivered { from, to, brief, drinks, replies, before, .. } = heard;
        let (from, to) = (*from, *to);
        match *brief {
            Brief::Prepare { .. } => self.tell_answer(heard),
            Brief::Rosters { .. }
                if self.letters[heard.letter].end.is_some_and(|(_, fate)| fate == Fate::Refused) =>
            {
                self.tell_answer(heard)
            }
            Brief::Rosters { ballot: Some(ballot), .. } => Moment::new(
                to,
                Mark::Plain,
                Said::new(
                    format!("{to} votes for the new members, at {ballot}."),
                    "Whoever leads next hears of this vote, and can't overlook it.",
                ),
            ),
            Brief::Promise { ballot, .. } => self.tell_promise(heard, ballot),
            Brief::Accept { ballot, slots } => self.tell_accept(heard, ballot, slots),
            Brief::Accepted { ballot, .. } => self.tell_vote(heard, ballot),
            Brief::Nack { ballot, promised } => {
                let steps_down = before
                    .0
                    .as_ref()
                    .is_some_and(|status| status.ballot == ballot && status.phase != PhaseName::Probing);
                let said = match steps_down {
                    true => Said::new(
                        format!("{to} hears of {promised}, and steps down."),
                        "Somebody else leads, or will. Nobody's order is lost: clients ask again.",
                    ),
                    false => Said::new(format!("{to} hears an old refusal."), "It changes nothing."),
                };
                Moment::new(to, if steps_down { Mark::Trouble } else { Mark::Plain }, said)
            }
            Brief::Propose | Brief::Forward => match self.among(replies, accept_of) {
                Some(((ballot, slots), drinks)) => {
                    let what = format!("{to} asks for votes for {drinks}, in slot {slots}.");
                    let promisers = "No promise that made it leader told of a vote in this slot";
                    let why = format!("It believes that it leads, at {ballot}. {promisers}.");
                    Moment::new(to, Mark::Plain, Said::new(what, why))
                }
                None => self.tell_answer(heard),
            },
            Brief::Chosen { .. } | Brief::Fetched { .. } if self.applied(to) > before.1 => Moment::new(
                to,
                Mark::Chosen,
                Said::new(
                    format!(
                        "{to} learns that slot {} is {}.",
                        self.applied(to),
                        self.drinks_at(self.applied(to))
                    ),
                    "A learner believes only what a quorum has voted for.",
                ),
            ),
            Brief::Chosen { slots, .. } if slots.first > self.applied(to).next() => Moment::new(
                to,
                Mark::Plain,
                Said::new(
                    format!("{to} keeps {drinks} for later: slot {} is missing.", self.applied(to).next()),
                    "A learner applies the slots in their order, without a gap.",
                ),
            ),
            Brief::Chosen { .. } => Moment::new(
                to,
                Mark::Plain,
                Said::new(format!("{to} knew that already."), "Nothing changes."),
            ),
            Brief::Replies { slots, .. } => {
                let what = match self.guests[&to].got.as_ref().filter(|_| self.served_at == Some(self.at)) {
                    Some(drink) => format!("{to} gets its {drink}."),
                    None => format!("{to} gets an answer that it no longer waits for."),
                };
                Moment::new(
                    to,
                    Mark::Chosen,
                    Said::new(what, format!("{} No crash can change that.", self.standing(slots.last))),
                )
            }
            Brief::ReadReplies { .. } => {
                let read = match &self.guests[&to].read {
                    Some(Some(drink)) => format!("{to} reads: the drink is {drink}."),
                    Some(None) | None => format!("{to} reads: {from} knows of no drink."),
                };
                Moment::new(to, Mark::Plain, Said::new(read, self.why_read(&self.letters[heard.letter])))
            }
            _ if replies.is_empty() => Moment::new(to, Mark::Plain, said(from, to, *brief, drinks)),
            _ => self.tell_answer(heard),
        }
    }

    /// Tells the first message that the receiver sends.
    pub(super) fn tell_answer(&self, heard: &Delivered) -> Moment {
        let Delivered { from, to, brief, drinks, replies, .. } = heard;
        match self.letters.get(replies.clone()).and_then(|letters| letters.first()) {
            Some(answer) => {
                let refuses = matches!(answer.brief, Brief::Nack { .. } | Brief::Refused { .. });
                let mark = if refuses { Mark::Trouble } else { Mark::Plain };
                let mut said = said(*to, answer.to, answer.brief, &answer.drinks);
                if let Brief::ReadReplies { .. } = answer.brief {
                    said.why = self.why_read(answer);
                } else if self.mistake == Some(Mistake::Forgets(*to)) && !refuses {
                    said.why = "It keeps that in memory alone.".into();
                }
                Moment::new(*to, mark, said)
            }
            None if matches!(to, NodeId::Acceptor(_)) && !self.is_member(*to) => Moment::new(
                *to,
                Mark::Trouble,
                Said::new(
                    format!("{to} takes no part."),
                    "Its disk is empty: it can't know what it has promised, or voted for. First a majority must vote for its new disk.",
                ),
            ),
            None => Moment::new(*to, Mark::Plain, said(*from, *to, *brief, drinks)),
        }
    }

    pub(super) fn tell_promise(&mut self, heard: &Delivered, ballot: Ballot) -> Moment {
        let Delivered { to, replies, before, .. } = heard;
        let to = *to;
        let after = self.status(to);
        let is = |status: &Option<ProposerStatus>, phase| {
            status.as_ref().is_some_and(|status| status.phase == phase && status.ballot == ballot)
        };
        if !is(&before.0, PhaseName::Preparing) {
            let said = Said::new(
                format!("{to} gets one more promise."),
                format!("It no longer collects promises for {ballot}."),
            );
            return Moment::new(to, Mark::Plain, said);
        }
        let promisers = self.promisers(to, ballot);
        if !is(&after, PhaseName::Leading) {
            let needed = self.cluster.quorums.phase1();
            let what = format!("{to} has {}, and needs {needed}.", count(promisers.len(), "promise"));
            let why = "Any two majorities share an acceptor, and that one will remember.";
            return Moment::new(to, Mark::Plain, Said::new(what, why));
        }
        let leaders = self.leaders();
        let (who, haves) =
            (names(promisers.iter().copied()), if promisers.len() == 1 { "has" } else { "have" });
        let said = if let Some(((_, slots), drinks)) = self.among(replies, accept_of) {
            let (heard, _) = self.heard_in_phase1(ballot, slots.last);
            let has_gap = slots.slots().any(|slot| !self.heard_in_phase1(ballot, slot).1);
            let gap = if has_gap {
                " A slot without a vote gets “nothing”, so that there is no gap."
            } else {
                ""
            };
            let (must, rule) = match self.mistake == Some(Mistake::Lowest(to)) {
                true => ("goes", "It takes the lowest vote."),
                false => ("must go", "The value of the highest vote may have been chosen."),
            };
            let found = drinks.trim_start_matches("nothing and ");
            Said::new(
                format!("{who} {haves} promised: {to} leads, and {must} on with {found}."),
                format!("{heard} {rule}{gap}"),
            )
        } else if leaders.len() > 1 {
            Said::new(
                format!(
                    "{who} {haves} promised {ballot}. Now {} all believe that they lead.",
                    names(leaders.iter().copied())
                )
                .replace(" all ", if leaders.len() == 2 { " both " } else { " all " }),
                "That is allowed. Safety never rests on there being one leader.",
            )
        } else {
            leads_with(&promisers.into_iter().collect::<Vec<_>>(), to)
        };
        Moment::new(to, Mark::Ballot, said).at(ballot)
    }

    pub(super) fn tell_accept(&self, heard: &Delivered, ballot: Ballot, slots: SlotRange) -> Moment {
        let Delivered { from, to, drinks, replies, before, .. } = heard;
        let promised = self.among(replies, |brief| match brief {
            Brief::Nack { promised, .. } => Some(*promised),
            _ => None,
        });
        if let Some((promised, _)) = promised {
            let what = format!("{to} refuses to vote for {drinks}.");
            let why = format!(
                "{from} asks at {ballot}, but {to} has promised {promised}, which is higher. If it broke that promise, two drinks could be chosen for one slot."
            );
            return Moment::new(*to, Mark::Trouble, Said::new(what, why));
        }
        if replies.is_empty() {
            return self.tell_answer(heard);
        }
        let (votes, needed) = (self.voters(slots.last, ballot).len(), self.cluster.quorums.phase2());
        let all = self.cluster.quorums.count();
        let decided: Vec<Slot> =
            self.chosen.keys().copied().filter(|slot| !before.2.contains(slot)).collect();
        if let Some(slot) = decided.last() {
            let what = format!(
                "{to} votes: {} is chosen for slot {slot}, and nobody knows it yet.",
                self.drinks_at(*slot)
            );
            let votes = self.votes_in_words(*slot, self.chosen[slot].0);
            let why = format!(
                "{votes}: {needed} of {all}, at one ballot. While all keep the rules, nothing can change that."
            );
            return Moment::new(*to, Mark::Chosen, Said::new(what, why));
        }
        let may = format!("It may: it has promised nothing higher than {ballot}.");
        let why = match self.hopeless(slots.last, ballot) {
            _ if !self.is_member(*to) => {
                "Its new disk is no member yet, so this vote decides nothing.".to_string()
            }
            _ if self.chosen.contains_key(&slots.last) => format!("{may} {}", self.standing(slots.last)),
            Some(why) => format!("{may} But this ballot can’t win any more: {why}."),
            None => format!(
                "{may} Slot {} needs {} at {ballot}.",
                slots.last,
                count(needed.saturating_sub(votes), "more vote")
            ),
        };
        let saves = self.mistake != Some(Mistake::Forgets(*to));
        let what = format!(
            "{to} votes for {drinks}{}.",
            if saves { ", and has that on disk before it says so" } else { "" }
        );
        Moment::new(*to, Mark::Plain, Said::new(what, why))
    }

    pub(super) fn tell_vote(&mut self, heard: &Delivered, ballot: Ballot) -> Moment {
        let Delivered { from, to, drinks, before, .. } = heard;
        let after = self.status(*to);
        let leads =
            after.as_ref().filter(|after| after.phase == PhaseName::Leading && after.ballot == ballot);
        let Some(after) = leads else {
            let said = Said::new(format!("{to} hears of a vote."), "It doesn't count them any more.");
            return Moment::new(*to, Mark::Plain, said);
        };
        let knew = before.0.as_ref().map_or(Slot::ZERO, |status| status.chosen);
        let needed = self.cluster.quorums.phase2();
        let (mark, said) = if after.chosen > knew {
            let what =
                format!("{to} has counted {}: it knows that {drinks} is chosen.", count(needed, "vote"));
            (Mark::Chosen, Said::new(what, "It was true before; now somebody knows."))
        } else if self.chosen.values().any(|(chosen, _)| *chosen == ballot) && after.in_flight == 0 {
            (
                Mark::Plain,
                Said::new(format!("{to} hears that {from} voted for {drinks}."), "It knew enough already."),
            )
        } else {
            let why = format!(
                "It needs {} for each slot, and tells the slots in their order.",
                count(needed, "vote")
            );
            (Mark::Plain, Said::new(format!("{to} hears that {from} voted for {drinks}."), why))
        };
        Moment::new(*to, mark, said)
    }

    /// Who has promised a ballot, as far as its proposer has heard.
    pub(crate) fn promisers(&self, proposer: NodeId, ballot: Ballot) -> BTreeSet<NodeId> {
        let told = |letter: &&Letter| {
            letter.to == proposer
                && matches!(letter.brief, Brief::Promise { ballot: promised, .. } if promised == ballot)
                && letter.end.is_some_and(|(_, fate)| fate == Fate::Arrived)
        };
        self.letters.iter().filter(told).map(|letter| letter.from).collect()
    }

    /// Who believes that it leads.
    pub(crate) fn leaders(&self) -> Vec<NodeId> {
        let leads =
            |spans: &Vec<(f64, Option<f64>, Ballot)>| spans.last().is_some_and(|(_, end, _)| end.is_none());
        self.lanes.leads.iter().filter(|(_, spans)| leads(spans)).map(|(node, _)| *node).collect()
    }

    /// What is chosen for a slot.
    pub(crate) fn drinks_at(&self, slot: Slot) -> String {
        self.chosen.get(&slot).map_or("unknown".to_string(), |(_, value)| super::guest::drinks([value]))
    }
}
