//! What came of waiting, in one sentence with its reason: time has passed, or a read is answered.

use std::ops::Range;

use synod_protocol::brief::Brief;
use synod_protocol::message::{Message, PhaseName, ProposerStatus, ToClient};
use synod_protocol::sentences::{Said, said};
use synod_protocol::{NodeId, Slot};

use super::moment::{Mark, Moment};
use super::stage::{Letter, Stage};

impl Stage {
    /// Why a learner gives this answer to a read.
    pub(super) fn why_read(&self, answer: &Letter) -> String {
        let Letter { from, to, message: Message::Client(ToClient::ReadReplies(replies)), .. } = answer else {
            return String::new();
        };
        if !replies.iter().any(|reply| self.guests[to].reads[reply.id as usize].is_peek) {
            return format!(
                "{from} asked a majority of acceptors first. So it knows every order that was served before the question."
            );
        }
        let newest = self.chosen.keys().next_back().copied().unwrap_or(Slot::FIRST);
        match self.applied(*from) < newest {
            true => format!("{from} asked nobody, and it is behind. {}", self.standing(newest)),
            false => format!("{from} asked nobody, so the answer may be old."),
        }
    }

    pub(super) fn tell_wait(
        &mut self,
        node: NodeId,
        before: Option<&ProposerStatus>,
        sent: &Range<usize>,
    ) -> Moment {
        let after = self.status(node);
        let is = |status: Option<&ProposerStatus>, phase| status.is_some_and(|status| status.phase == phase);
        let prepares = self.among(sent, |brief| match brief {
            Brief::Prepare { ballot } => Some(*ballot),
            _ => None,
        });
        if let Some((ballot, _)) = prepares {
            let is_first = self.letters[..sent.start]
                .iter()
                .all(|letter| !matches!(letter.brief, Brief::Prepare { ballot: other } if other == ballot));
            let said = match (is_first, self.lanes.leads.values().all(Vec::is_empty)) {
                (false, _) => Said::new(
                    format!("{node} asks again for {ballot}."),
                    "Some haven't answered. It can't know why.",
                ),
                (true, true) => Said::new(
                    format!("{node} wants to lead. It asks the acceptors to promise {ballot}."),
                    "A ballot is a number with a name: nobody else can ever use this one.",
                ),
                (true, false) => Said::new(
                    format!("{node} wants to lead. It asks the acceptors to promise {ballot}."),
                    "It has heard of no leader for a while. It can't know whether the other one is dead or slow. Nobody can.",
                ),
            };
            return Moment::new(node, Mark::Ballot, said).at(ballot);
        }
        if is(before, PhaseName::Leading) && !is(after.as_ref(), PhaseName::Leading) {
            let said = Said::new(
                format!("{node} steps down."),
                "For a while no majority of acceptors has answered it, or no learner.",
            );
            return Moment::new(node, Mark::Trouble, said);
        }
        match self.letters.get(sent.clone()).and_then(|letters| letters.first()) {
            Some(letter) => {
                let Said { what, .. } = said(letter.from, letter.to, letter.brief, &letter.drinks);
                Moment::new(node, Mark::Plain, Said::new(what, "It has waited long enough, and tries again."))
            }
            None => Moment::new(
                node,
                Mark::Plain,
                Said::new(format!("Time passes. {node} has nothing to do."), "It waits for others."),
            ),
        }
    }
}
