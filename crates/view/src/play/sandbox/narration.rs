//! Writes the commentary for the sandbox, which is the simulated cluster of the interactive Paxos
//! lessons. Each commentary has two parts: what a node did with a message or a timeout, and why.
//!
//! The function [`explain`] describes a message in isolation. This module adds facts about the
//! whole cluster, such as how many votes a proposal has, and which other proposers believe that
//! they lead. The texts use the terms of Lamport's "Paxos Made Simple".

pub(super) mod two_phase;

use std::ops::Range;

use synod_protocol::message::{Message, PhaseName, ProposerStatus, ToClient};
use synod_protocol::trace::explain::{Explanation, explain};
use synod_protocol::trace::summary::MessageSummary;
use synod_protocol::{Ballot, NodeId, Slot, SlotRange};

use super::Sandbox;
use crate::play::client::with_article;
use crate::play::envelope::{Envelope, Fate, accept_of};
use crate::play::mistake::Mistake;
use crate::play::moment::{Deed, Mark, Moment, count, join_with_and, names};

/// The explanation of why a proposer can safely restart without a disk.
pub(crate) const PROPOSER_RESTARTS: &str = "It must never use a proposal number twice. The paper’s proposer \
    keeps its highest number in stable storage. Synod’s has no disk: at each start it draws a random \
    incarnation, which is a hidden part of its proposal numbers.";

/// A message that has just been delivered, and its effects.
pub(crate) struct Delivered {
    /// The message's index in `Sandbox::envelopes`, the list of messages that the diagram shows.
    pub(crate) envelope: usize,
    pub(crate) from: NodeId,
    pub(crate) to: NodeId,
    pub(crate) summary: MessageSummary,
    pub(crate) drinks: String,
    /// The messages that the receiver sent in response, as indexes into the same list.
    pub(crate) replies: Range<usize>,
    pub(crate) before: BeforeDelivery,
}

/// The state before a message was delivered.
pub(crate) struct BeforeDelivery {
    /// The receiver's status, if it is a proposer.
    pub(crate) status: Option<ProposerStatus>,
    /// The last slot that the receiver had applied, if it is a learner.
    pub(crate) applied: Slot,
    /// The slots that were chosen.
    pub(crate) chosen: Vec<Slot>,
}

/// The explanation for a proposer that has collected enough promises to lead.
pub(crate) fn elected_with(promisers: &[NodeId], proposer: NodeId) -> Explanation {
    let have = if promisers.len() == 1 { "has" } else { "have" };
    Explanation::new(
        format!("{} {have} promised: {proposer} leads.", names(promisers.iter().copied())),
        "Phase 1 is complete. A majority is enough, because any two majorities share an acceptor.",
    )
}

/// Narrates the delivery of a message.
pub(super) fn delivery(sandbox: &Sandbox, delivered: &Delivered) -> Moment {
    let Delivered { from, to, summary, replies, before, .. } = delivered;
    let (from, to) = (*from, *to);
    match *summary {
        MessageSummary::Prepare { .. } => response(sandbox, delivered),
        MessageSummary::Rosters { .. }
            if sandbox.envelopes()[delivered.envelope].end.is_some_and(|(_, fate)| fate == Fate::Refused) =>
        {
            response(sandbox, delivered)
        }
        MessageSummary::Rosters { ballot: Some(ballot), .. } => Moment::new(
            to,
            Mark::Plain,
            Explanation::new(
                format!("{to} accepts the new membership, in proposal {ballot}."),
                "Its promises will report the change, so the next leader can't miss it.",
            ),
        ),
        MessageSummary::Promise { ballot, .. } => promise(sandbox, delivered, ballot),
        MessageSummary::Accept { ballot, slots } => accept(sandbox, delivered, ballot, slots),
        MessageSummary::Accepted { ballot, slots } => vote(sandbox, delivered, ballot, slots),
        MessageSummary::Nack { ballot, promised } => {
            let steps_down = before
                .status
                .as_ref()
                .is_some_and(|status| status.ballot == ballot && status.phase != PhaseName::Probing);
            let explanation = match steps_down {
                true => Explanation::new(
                    format!("{to} hears of {promised}, and abandons proposal {ballot}."),
                    "A higher-numbered proposal has preempted it. No order is lost: clients ask again.",
                ),
                false => Explanation::new(format!("{to} hears an old refusal."), "It changes nothing."),
            };
            Moment::new(to, if steps_down { Mark::Fault } else { Mark::Plain }, explanation)
        }
        MessageSummary::Propose | MessageSummary::Forward => match sandbox.find_message(replies, accept_of) {
            Some(((ballot, slots), drinks)) => {
                let what =
                    format!("{to} sends accept requests: proposal {ballot} ({drinks}) for slot {slots}.");
                let why = "Phase 2a. The promises that made it leader reported no proposal for this slot, so \
                           it may propose any value.";
                Moment::new(to, Mark::Plain, Explanation::new(what, why))
            }
            None => response(sandbox, delivered),
        },
        MessageSummary::Chosen { .. } | MessageSummary::Fetched { .. }
            if sandbox.applied(to) > before.applied =>
        {
            Moment::new(
                to,
                Mark::Chosen,
                Explanation::new(
                    format!(
                        "{to} learns that {}.",
                        sandbox
                            .describe_chosen(|slot| before.applied < *slot && *slot <= sandbox.applied(to))
                            .unwrap_or_default()
                    ),
                    "A learner learns a value only after a majority has accepted it.",
                ),
            )
        }
        MessageSummary::Chosen { slots, .. } if slots.first > sandbox.applied(to).next() => Moment::new(
            to,
            Mark::Plain,
            Explanation::new(
                format!(
                    "{to} keeps {} for later: slot {} is missing.",
                    carried(&sandbox.envelopes()[delivered.envelope]),
                    sandbox.applied(to).next()
                ),
                "A learner applies the slots in their order, without a gap.",
            ),
        ),
        MessageSummary::Chosen { .. } => Moment::new(
            to,
            Mark::Plain,
            Explanation::new(format!("{to} knew that already."), "Nothing changes."),
        ),
        MessageSummary::Replies { slots, .. } => {
            let what = match sandbox.clients()[&to]
                .got
                .as_ref()
                .filter(|_| sandbox.served_at() == Some(sandbox.at()))
            {
                Some(drink) => format!("{to} gets its {drink}."),
                None => format!("{to} gets an answer that it no longer waits for."),
            };
            Moment::new(
                to,
                Mark::Chosen,
                Explanation::new(
                    what,
                    format!("{} No crash can change that.", sandbox.describe_slot(slots.last)),
                ),
            )
        }
        MessageSummary::ReadReplies { .. } => {
            let read = match &sandbox.clients()[&to].read {
                Some(Some(drink)) => format!("{to} reads: the drink is {drink}."),
                Some(None) | None => format!("{to} reads: {from} knows of no drink."),
            };
            Moment::new(
                to,
                Mark::Plain,
                Explanation::new(read, read_reason(sandbox, &sandbox.envelopes()[delivered.envelope])),
            )
        }
        _ if replies.is_empty() => {
            Moment::new(to, Mark::Plain, explain_envelope(&sandbox.envelopes()[delivered.envelope]))
        }
        _ => response(sandbox, delivered),
    }
}

/// The values that a message carries, phrased for use in a sentence.
fn carried(envelope: &Envelope) -> String {
    Vec::from_iter(envelope.drink_names.iter().map(|name| with_article(name))).join(" and ")
}

fn explain_envelope(envelope: &Envelope) -> Explanation {
    explain(envelope.from, envelope.to, envelope.summary, &carried(envelope))
}

/// Narrates a delivery by describing the receiver's first response. If there is no response,
/// describes the delivered message instead. If the silent receiver is an acceptor that isn't a
/// member, explains why it takes no part.
fn response(sandbox: &Sandbox, delivered: &Delivered) -> Moment {
    let Delivered { to, replies, .. } = delivered;
    match sandbox.envelopes().get(replies.clone()).and_then(|envelopes| envelopes.first()) {
        Some(answer) => {
            let refuses = matches!(answer.summary, MessageSummary::Nack { .. });
            let mark = if refuses { Mark::Fault } else { Mark::Plain };
            let mut explanation = explain_envelope(answer);
            if let MessageSummary::ReadReplies { .. } = answer.summary {
                explanation.why = read_reason(sandbox, answer);
            } else if sandbox.mistake() == Some(Mistake::Forgets(*to)) && !refuses {
                explanation.why = "It keeps that only in memory, and saves nothing to disk.".into();
            }
            Moment::new(*to, mark, explanation).doing(Deed::of_sender(answer.summary, &carried(answer)))
        }
        None if matches!(to, NodeId::Acceptor(_)) && !sandbox.is_member(*to) => Moment::new(
            *to,
            Mark::Fault,
            Explanation::new(
                format!("{to} takes no part."),
                "Its disk is empty: it can't know what it has promised or accepted. First a majority must accept its new disk as a member.",
            ),
        ),
        None => Moment::new(*to, Mark::Plain, explain_envelope(&sandbox.envelopes()[delivered.envelope])),
    }
}

/// Narrates the arrival of a promise at a proposer.
fn promise(sandbox: &Sandbox, delivered: &Delivered, ballot: Ballot) -> Moment {
    let Delivered { to, replies, before, .. } = delivered;
    let to = *to;
    let after = sandbox.status(to);
    let is = |status: &Option<ProposerStatus>, phase| {
        status.as_ref().is_some_and(|status| status.phase == phase && status.ballot == ballot)
    };
    if !is(&before.status, PhaseName::Preparing) {
        let explanation = Explanation::new(
            format!("{to} gets one more promise."),
            format!("It no longer collects promises for {ballot}."),
        );
        return Moment::new(to, Mark::Plain, explanation);
    }

    let promisers = sandbox.promisers(to, ballot);
    if !is(&after, PhaseName::Leading) {
        let needed = sandbox.cluster().quorums.phase1();
        let what = format!("{to} has {}, and needs {needed}.", count(promisers.len(), "promise"));
        let why = "Phase 1 needs a majority, because any two majorities share an acceptor.";
        return Moment::new(to, Mark::Plain, Explanation::new(what, why));
    }

    // This promise has completed Phase 1.
    let leaders = sandbox.leaders();
    let (who, haves) = (names(promisers.iter().copied()), if promisers.len() == 1 { "has" } else { "have" });
    let explanation = if let Some(((_, slots), _)) = sandbox.find_message(replies, accept_of) {
        let (reported, _) = sandbox.describe_phase1(ballot, slots.last);
        let has_gap = slots.slots().any(|slot| !sandbox.describe_phase1(ballot, slot).1);
        let gap =
            if has_gap { " A slot with no reported proposal gets a no-op, which fills the gap." } else { "" };
        let (must, rule) = match sandbox.mistake() == Some(Mistake::Lowest(to)) {
            true => ("proposes", "It takes the value of the lowest-numbered proposal."),
            false => (
                "must propose",
                "Phase 2a takes the value of the highest-numbered proposal, which may already be chosen.",
            ),
        };
        let proposed =
            |slot| Some(format!("{} for slot {slot}", with_article(sandbox.proposals(slot).get(&ballot)?)));
        let found = join_with_and(slots.slots().filter_map(proposed).collect());
        Explanation::new(
            format!("{who} {haves} promised: {to} leads, and {must} {found}."),
            format!("{reported} {rule}{gap}"),
        )
    } else if leaders.len() > 1 {
        let all = if leaders.len() == 2 { "both" } else { "all" };
        Explanation::new(
            format!(
                "{who} {haves} promised {ballot}. Now {} {all} believe that they lead.",
                names(leaders.iter().copied())
            ),
            "That is allowed. Safety never rests on there being one leader.",
        )
    } else {
        elected_with(&promisers.into_iter().collect::<Vec<_>>(), to)
    };
    Moment::new(to, Mark::Ballot, explanation).at(ballot)
}

/// A phrase such as `proposal 1.p1 (tea)`. If the message covers several slots, the phrase also
/// names the slots. Otherwise one proposal would seem to have several values, whereas a proposal in
/// "Paxos Made Simple" has exactly one.
fn proposal(ballot: Ballot, drinks: &str, slots: SlotRange) -> String {
    match slots.first == slots.last {
        true => format!("proposal {ballot} ({drinks})"),
        false => format!("proposal {ballot} ({drinks}) for slots {slots}"),
    }
}

/// Narrates the arrival of an accept request at an acceptor.
fn accept(sandbox: &Sandbox, delivered: &Delivered, ballot: Ballot, slots: SlotRange) -> Moment {
    let Delivered { from, to, drinks, replies, before, .. } = delivered;
    let proposal = proposal(ballot, drinks, slots);
    let promised = sandbox.find_message(replies, |summary| match summary {
        MessageSummary::Nack { promised, .. } => Some(*promised),
        _ => None,
    });
    if let Some((promised, _)) = promised {
        let what = format!("{to} refuses {proposal}.");
        let why = format!(
            "{to} has promised {promised}, a higher number than that of {from} (P1a). If it broke that promise, two values could be chosen for one slot."
        );
        return Moment::new(*to, Mark::Fault, Explanation::new(what, why)).doing(Deed::Refuses { proposal });
    }
    if replies.is_empty() {
        return response(sandbox, delivered);
    }

    // The acceptor has voted. Check whether this vote has made a value chosen.
    let (votes, needed) = (sandbox.voters(slots.last, ballot).len(), sandbox.cluster().quorums.phase2());
    let all = sandbox.cluster().quorums.count();
    let is_new = |slot: &Slot| !before.chosen.contains(slot);
    if let Some((slot, chosen)) =
        sandbox.chosen().keys().rfind(|slot| is_new(slot)).zip(sandbox.describe_chosen(is_new))
    {
        let what = format!("{to} accepts: {chosen}, and nobody knows it yet.");
        let votes = sandbox.describe_votes(*slot, sandbox.chosen()[slot].0);
        let why =
            format!("{votes}: {needed} of {all} are a majority. While all keep the rules, that is final.");
        return Moment::new(*to, Mark::Chosen, Explanation::new(what, why));
    }

    let may = format!("Phase 2b. It has promised no number above {ballot}.");
    let why = match sandbox.why_cannot_win(slots.last, ballot) {
        _ if !sandbox.is_member(*to) => {
            "Its new disk isn't a member yet, so it doesn't count towards a majority.".to_string()
        }
        _ if sandbox.chosen().contains_key(&slots.last) => {
            format!("{may} {}", sandbox.describe_slot(slots.last))
        }
        Some(why) => format!("{may} But the proposal is preempted: {why}."),
        None => format!(
            "{may} Slot {} needs {} for {ballot}.",
            slots.last,
            count(needed.saturating_sub(votes), "more acceptor")
        ),
    };
    let saves = sandbox.mistake() != Some(Mistake::Forgets(*to));
    let what =
        format!("{to} accepts {proposal}{}.", if saves { ", and saves it before it responds" } else { "" });
    Moment::new(*to, Mark::Plain, Explanation::new(what, why))
}

/// Narrates the arrival of an acceptor's vote at a proposer.
fn vote(sandbox: &Sandbox, delivered: &Delivered, ballot: Ballot, slots: SlotRange) -> Moment {
    let Delivered { from, to, drinks, before, .. } = delivered;
    let proposal = proposal(ballot, drinks, slots);
    let after = sandbox.status(*to);
    let leads = after.as_ref().filter(|after| after.phase == PhaseName::Leading && after.ballot == ballot);
    let Some(after) = leads else {
        let explanation = Explanation::new(
            format!("{to} hears that {from} accepted {proposal}."),
            "It has abandoned that proposal.",
        );
        return Moment::new(*to, Mark::Plain, explanation);
    };

    let knew = before.status.as_ref().map_or(Slot::ZERO, |status| status.chosen);
    let needed = sandbox.cluster().quorums.phase2();
    let (mark, explanation) = if let Some(chosen) =
        sandbox.describe_chosen(|slot| knew < *slot && *slot <= after.chosen)
    {
        let what = format!("{to} has heard from a majority: it knows that {chosen}.");
        (
            Mark::Chosen,
            Explanation::new(
                what,
                "The choice was already final. The leader is the paper’s distinguished learner, and tells the others.",
            ),
        )
    } else if sandbox.chosen().values().any(|(chosen, _)| *chosen == ballot) && after.in_flight == 0 {
        (
            Mark::Plain,
            Explanation::new(
                format!("{to} hears that {from} accepted {proposal}."),
                "It has already heard from a majority.",
            ),
        )
    } else {
        let why = format!(
            "It needs {} for each slot, and announces the slots in order.",
            count(needed, "acceptor")
        );
        (Mark::Plain, Explanation::new(format!("{to} hears that {from} accepted {proposal}."), why))
    };
    Moment::new(*to, mark, explanation)
}

/// Explains how up to date a learner's answer to a read is, depending on whether the read was
/// linearizable or stale.
fn read_reason(sandbox: &Sandbox, answer: &Envelope) -> String {
    let Envelope { from, to, message: Message::Client(ToClient::ReadReplies(replies)), .. } = answer else {
        return String::new();
    };
    if !replies.iter().any(|reply| sandbox.clients()[to].reads[reply.id as usize].is_peek) {
        return format!(
            "{from} asked a majority of acceptors first. So it knows every order that was served before the question."
        );
    }
    let newest = sandbox.chosen().keys().next_back().copied().unwrap_or(Slot::ZERO);
    match sandbox.applied(*from) < newest {
        true => format!("{from} asked no acceptor, and is behind. {}", sandbox.describe_slot(newest)),
        false => format!("{from} asked no acceptor, so the answer may be old."),
    }
}

/// Narrates a pre-vote.
pub(super) fn probe(
    sandbox: &Sandbox,
    node: NodeId,
    before: Option<&ProposerStatus>,
    sent: &Range<usize>,
) -> Moment {
    if !sent.is_empty() {
        return wait(sandbox, node, before, sent);
    }
    let explanation = Explanation::new(
        format!("{node} asks the acceptors whether the leader is silent, and holds back."),
        "No majority says so, so it sends no prepare request, and preempts no proposal.",
    );
    Moment::new(node, Mark::Plain, explanation)
}

/// Narrates what a process did when its clock advanced. If the process is a proposer, `before` is
/// its earlier status. `sent` are the messages that it sent, as indexes into `Sandbox::envelopes`.
pub(super) fn wait(
    sandbox: &Sandbox,
    node: NodeId,
    before: Option<&ProposerStatus>,
    sent: &Range<usize>,
) -> Moment {
    let after = sandbox.status(node);
    let is = |status: Option<&ProposerStatus>, phase| status.is_some_and(|status| status.phase == phase);
    let prepares = sandbox.find_message(sent, |summary| match summary {
        MessageSummary::Prepare { ballot } => Some(*ballot),
        _ => None,
    });
    if let Some((ballot, _)) = prepares {
        let is_first = sandbox.envelopes()[..sent.start]
            .iter()
            .all(|envelope| !matches!(envelope.summary, MessageSummary::Prepare { ballot: other } if other == ballot));
        let leads = &sandbox.lanes().leads;
        let has_led = leads.get(&node).is_some_and(|spans| !spans.is_empty());
        let begins = |why: &str| {
            Explanation::new(format!("{node} begins Phase 1: it sends prepare requests for {ballot}."), why)
        };
        let explanation = if !is_first {
            Explanation::new(
                format!("{node} repeats its prepare request for {ballot}."),
                "Some acceptors haven't responded. It can't know why.",
            )
        } else if leads.values().all(Vec::is_empty) {
            begins(
                "Phase 1a. The proposal number is a round and the proposer’s name, so no other proposer can use it.",
            )
        } else if has_led && !sandbox.leaders().is_empty() {
            begins(
                "It tries again, and may preempt its rival in turn. Two proposers can do that for ever: a livelock.",
            )
        } else {
            begins(
                "It has heard of no leader for a while. No process can tell whether a silent leader is dead or only slow.",
            )
        };
        return Moment::new(node, Mark::Ballot, explanation).at(ballot);
    }

    if is(before, PhaseName::Leading) && !is(after.as_ref(), PhaseName::Leading) {
        let explanation = Explanation::new(
            format!("{node} steps down."),
            "For a while no majority of acceptors has answered it.",
        );
        return Moment::new(node, Mark::Fault, explanation);
    }

    match sandbox.envelopes().get(sent.clone()).and_then(|envelopes| envelopes.first()) {
        Some(envelope) => {
            let Explanation { what, .. } = explain_envelope(envelope);
            Moment::new(
                node,
                Mark::Plain,
                Explanation::new(what, "It has waited long enough, and tries again."),
            )
        }
        None => Moment::new(
            node,
            Mark::Plain,
            Explanation::new(format!("Time passes. {node} has nothing to do."), "It waits for others."),
        ),
    }
}
