//! What happens in two-phase commit, in plain words.

use std::ops::Range;

use synod_protocol::brief::Brief;
use synod_protocol::message::{NotTaken, PhaseName};
use synod_protocol::sentences::Said;
use synod_protocol::{Ballot, NodeId};

use super::moment::{Mark, Moment};
use super::stage::Stage;
use super::telling::{Delivered, accept_of};
use super::two_phase::Participant;

impl Stage {
    /// What the receiver did with a message.
    pub(crate) fn tell_two_phase(&self, heard: &Delivered) -> Moment {
        let Delivered { from, to, brief, drinks, replies, .. } = heard;
        let all = self.cluster.quorums.count();
        let decides = self.among(replies, accept_of);
        let is_open = |ballot| {
            heard
                .before
                .0
                .as_ref()
                .is_some_and(|was| (was.phase, was.ballot) == (PhaseName::Preparing, ballot))
        };
        let (mark, said) = match brief {
            Brief::Prepare { .. } => match self.among(replies, yes) {
                Some(_) => (
                    Mark::Plain,
                    Said::new(
                        format!("{to} says yes."),
                        "It has written down that it can do it. From here on it must wait for the decision.",
                    ),
                ),
                None => (
                    Mark::Trouble,
                    Said::new(
                        format!("{to} says no."),
                        "It still waits for the decision about something else.",
                    ),
                ),
            },
            Brief::Promise { ballot, .. } | Brief::Nack { ballot, .. } if !is_open(*ballot) => (
                Mark::Plain,
                Said::new(format!("{to} gets a late answer from {from}."), "It has decided already."),
            ),
            Brief::Propose
                if !self.letters[replies.clone()]
                    .iter()
                    .any(|letter| matches!(letter.brief, Brief::Prepare { .. })) =>
            {
                (Mark::Trouble, Said::new(format!("{to} is busy."), "It works on one order at a time."))
            }
            Brief::Refused { reason: NotTaken::Busy { .. } } => {
                (Mark::Plain, Said::new(format!("{to} is told to wait."), format!("{from} was busy.")))
            }
            Brief::Promise { ballot, .. } => match decides {
                Some((_, drinks)) => (
                    Mark::Chosen,
                    Said::new(
                        format!("All {all} have said yes: {to} decides to serve {drinks}."),
                        "Everybody can do it, and nobody may change its mind.",
                    ),
                ),
                None => {
                    let heard = self.promisers(*to, *ballot).len();
                    let what = format!("{to} has {heard} yes, and needs {all}.");
                    (Mark::Plain, Said::new(what, "A majority isn't enough here. Everybody must agree."))
                }
            },
            Brief::Nack { .. } => (
                Mark::Trouble,
                Said::new(format!("{to} decides: no."), format!("{from} can't, so nobody may.")),
            ),
            Brief::Accept { .. } if drinks == "nothing" => {
                (Mark::Trouble, Said::new(format!("{to} is told to forget it."), "It is free again."))
            }
            Brief::Accept { .. } => (
                Mark::Plain,
                Said::new(
                    format!("{to} is told to do it: {drinks}."),
                    "It is free again, for the next order.",
                ),
            ),
            Brief::Propose => {
                let what = format!("{to} asks all {all}: can you serve {drinks}?");
                (Mark::Ballot, Said::new(what, "In two-phase commit everybody must say yes first."))
            }
            Brief::Replies { .. } => (
                Mark::Chosen,
                Said::new(
                    format!("{to} gets its {}.", self.guests[to].got.as_deref().unwrap_or("answer")),
                    "Everybody has agreed.",
                ),
            ),
            Brief::Refused { .. } => (
                Mark::Trouble,
                Said::new(
                    format!("{to} is told: no."),
                    "One that doesn't say yes is enough to stop everything.",
                ),
            ),
            _ => (Mark::Plain, Said::new(format!("{to} hears that {from} is done."), "It need not know.")),
        };
        Moment::new(*to, mark, said)
    }

    /// What came of it that time passed for a process.
    pub(crate) fn tell_two_phase_wait(&self, node: NodeId, sent: &Range<usize>) -> Moment {
        if self.among(sent, accept_of).is_some() {
            let said = Said::new(
                format!("{node} has waited long enough, and decides: no."),
                "Not everybody has answered. It can't know why, so nobody may do it.",
            );
            return Moment::new(node, Mark::Trouble, said);
        }
        let said = match self.waits_for(node) {
            Some(ballot) => Said::new(
                format!("{node} waits on."),
                format!(
                    "It has said yes to {}, so it may not decide alone: others may have been told to do it.",
                    ballot.proposer
                ),
            ),
            None => Said::new(format!("Time passes. {node} has nothing to do."), "It waits for others."),
        };
        Moment::new(node, Mark::Plain, said)
    }

    /// The decision that a participant waits for.
    pub(crate) fn waits_for(&self, node: NodeId) -> Option<Ballot> {
        let disk = self.seats.get(&node)?.disk.as_ref()?;
        Participant::waits_for(&disk.0)
    }

    /// `2 of 3 said yes`.
    pub(crate) fn yes_so_far(&self, coordinator: NodeId, ballot: Ballot) -> String {
        let yes = self.promisers(coordinator, ballot).len();
        format!("{yes} of {} said yes", self.cluster.quorums.count())
    }
}

fn yes(brief: &Brief) -> Option<()> {
    matches!(brief, Brief::Promise { .. }).then_some(())
}
