//! Writes the commentary for the interactive lesson that compares two-phase commit with Paxos. In
//! the lesson's simulated cluster (the sandbox), two-phase commit reuses the messages of Paxos:
//! `Prepare` asks a participant for its vote, `Promise` means yes, `Nack` means no, and `Accept`
//! carries the decision.

use std::ops::Range;

use synod_protocol::NodeId;
use synod_protocol::message::{PhaseName, ProposeRefusal};
use synod_protocol::trace::explain::Explanation;
use synod_protocol::trace::summary::MessageSummary;

use super::Delivered;
use crate::play::client::NO_OP;
use crate::play::envelope::accept_of;
use crate::play::moment::{Deed, Mark, Moment};
use crate::play::sandbox::Sandbox;

/// Narrates what the receiver did with a message.
pub(crate) fn delivery(sandbox: &Sandbox, delivered: &Delivered) -> Moment {
    let Delivered { from, to, summary, drinks, replies, .. } = delivered;
    let all = sandbox.cluster().quorums.count();
    let decides = sandbox.find_message(replies, accept_of);
    let is_open = |ballot| {
        delivered
            .before
            .status
            .as_ref()
            .is_some_and(|was| (was.phase, was.ballot) == (PhaseName::Preparing, ballot))
    };

    let (mark, explanation) = match summary {
        MessageSummary::Prepare { .. } if replies.is_empty() => (
            Mark::Plain,
            Explanation::new(format!("{to} ignores an old question."), "That order is decided already."),
        ),
        MessageSummary::Prepare { .. } => match sandbox.find_message(replies, yes) {
            Some(_) => (
                Mark::Plain,
                Explanation::new(
                    format!("{to} says yes."),
                    "It has recorded on disk that it can commit, and must now wait for the coordinator's decision.",
                ),
            ),
            None => (
                Mark::Fault,
                Explanation::new(
                    format!("{to} says no."),
                    "It is still waiting for the decision on another order.",
                ),
            ),
        },
        MessageSummary::Promise { ballot, .. } | MessageSummary::Nack { ballot, .. } if !is_open(*ballot) => {
            (
                Mark::Plain,
                Explanation::new(
                    format!("{to} gets a late answer from {from}."),
                    "It has decided already, and repeats its decision to whoever still says yes.",
                ),
            )
        }
        MessageSummary::Propose
            if !sandbox.envelopes()[replies.clone()]
                .iter()
                .any(|envelope| matches!(envelope.summary, MessageSummary::Prepare { .. })) =>
        {
            (Mark::Fault, Explanation::new(format!("{to} is busy."), "It works on one order at a time."))
        }
        MessageSummary::Refused { reason: ProposeRefusal::Busy { .. } } => {
            (Mark::Plain, Explanation::new(format!("{to} is told to wait."), format!("{from} was busy.")))
        }
        MessageSummary::Promise { ballot, .. } => match decides {
            Some((_, drinks)) => (
                Mark::Chosen,
                Explanation::new(
                    format!("All {all} have said yes: {to} decides to serve {drinks}."),
                    "Every participant can commit, and none may take back its yes.",
                ),
            ),
            None => {
                let yes_votes = sandbox.promisers(*to, *ballot).len();
                let what = format!("{to} has {yes_votes} yes, and needs {all}.");
                (Mark::Plain, Explanation::new(what, "A majority isn't enough here. Everybody must agree."))
            }
        },
        MessageSummary::Nack { .. } => (
            Mark::Fault,
            Explanation::new(
                format!("{to} decides: no."),
                format!("{from} can't commit, so all must abort."),
            ),
        ),
        MessageSummary::Accept { .. } => {
            let why = match sandbox.waits_for(*to) {
                Some(_) => "It is still waiting for the decision on another order.",
                None => "It is free for the next order.",
            };
            if drinks == NO_OP {
                (Mark::Fault, Explanation::new(format!("{to} is told to abort."), why))
            } else {
                (Mark::Plain, Explanation::new(format!("{to} is told to commit: {drinks}."), why))
            }
        }
        MessageSummary::Propose => {
            let what = format!("{to} asks all {all}: can you serve {drinks}?");
            (Mark::Ballot, Explanation::new(what, "In two-phase commit everybody must say yes first."))
        }
        MessageSummary::Replies { .. } => (
            Mark::Chosen,
            Explanation::new(
                format!("{to} gets its {}.", sandbox.clients()[to].got.as_deref().unwrap_or("answer")),
                "Everybody has agreed.",
            ),
        ),
        MessageSummary::Refused { .. } => (
            Mark::Fault,
            Explanation::new(format!("{to} is told: no."), "One missing yes is enough to abort the order."),
        ),
        _ => (
            Mark::Plain,
            Explanation::new(
                format!("{to} hears that {from} is done."),
                "The decision doesn't depend on this reply.",
            ),
        ),
    };

    let deed = match summary {
        MessageSummary::Prepare { .. } if sandbox.find_message(replies, yes).is_some() => Deed::SaysYes,
        MessageSummary::Prepare { .. } if !replies.is_empty() => Deed::SaysNo,
        _ => Deed::Other,
    };
    Moment::new(*to, mark, explanation).doing(deed)
}

/// Narrates what a process did when its clock advanced.
pub(crate) fn wait(sandbox: &Sandbox, node: NodeId, sent: &Range<usize>) -> Moment {
    if sandbox.find_message(sent, accept_of).is_some() {
        let explanation = Explanation::new(
            format!("{node} has waited long enough, and decides: no."),
            "Not every participant has answered, so all must abort.",
        );
        return Moment::new(node, Mark::Fault, explanation);
    }
    let explanation = match sandbox.waits_for(node) {
        Some(ballot) => Explanation::new(
            format!("{node} repeats its yes, and keeps waiting."),
            format!(
                "It has said yes to {}, so it may not decide alone: others may have been told to commit.",
                ballot.proposer
            ),
        ),
        None => Explanation::new(format!("Time passes. {node} has nothing to do."), "It waits for others."),
    };
    Moment::new(node, Mark::Plain, explanation)
}

fn yes(summary: &MessageSummary) -> Option<()> {
    matches!(summary, MessageSummary::Promise { .. }).then_some(())
}
