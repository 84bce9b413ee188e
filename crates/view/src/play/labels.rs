//! Short labels for the processes and messages in the interactive diagram of the Paxos lessons. The
//! diagram shows a simulated cluster, the *sandbox*. Its values are drinks, such as tea. In a
//! label, text between `**` is shown in bold.

use synod_protocol::message::{Message, PhaseName, ProposeRefusal, ToClient, ToProposer};
use synod_protocol::trace::summary::MessageSummary;
use synod_protocol::{Ballot, NodeId, Slot};

use super::client::{Client, NO_OP, drinks};
use super::envelope::{Envelope, Fate};
use super::moment::count;
use super::sandbox::Sandbox;

pub(super) fn client_label(client: &Client) -> String {
    match (&client.order, &client.got, &client.read) {
        (Some(drink), ..) => format!("waits for **{drink}**"),
        (_, _, Some(Some(drink))) => format!("read **{drink}**"),
        (_, _, Some(None)) => "read: no drink".to_string(),
        (_, Some(drink), _) => format!("has its **{drink}**"),
        (None, None, None) if client.was_refused => "was told **no**".to_string(),
        (None, None, None) => "is still thinking".to_string(),
    }
}

pub(super) fn read(replies: &synod_protocol::message::ReadReplies) -> String {
    let drink = |reply: synod_protocol::message::ReadReply| match reply.outcome {
        synod_protocol::message::ReadOutcome::Value(Some(record)) => {
            String::from_utf8_lossy(&record.value).into_owned()
        }
        _ => "I know of none".to_string(),
    };
    replies.iter().map(drink).collect::<Vec<_>>().join(", ")
}

pub(super) fn two_phase_label(envelope: &Envelope) -> String {
    match envelope.summary {
        MessageSummary::Prepare { .. } => "can you?".to_string(),
        MessageSummary::Promise { .. } => "yes".to_string(),
        MessageSummary::Nack { .. } | MessageSummary::Refused { .. } => "no".to_string(),
        MessageSummary::Accept { .. } if envelope.drinks == NO_OP => "forget it".to_string(),
        MessageSummary::Accept { .. } => format!("serve {}", envelope.drinks),
        MessageSummary::Accepted { .. } => "done".to_string(),
        MessageSummary::Replies { .. } => "here you are".to_string(),
        _ => format!("order: {}", envelope.drinks),
    }
}

/// A label of a few words for a message. `values` names the values that the message carries.
pub(super) fn label(summary: MessageSummary, values: &str) -> String {
    match summary {
        MessageSummary::Prepare { ballot } => format!("prepare {ballot}"),
        MessageSummary::Promise { ballot, .. } if values.is_empty() => format!("promise {ballot}"),
        MessageSummary::Promise { ballot, .. } => format!("promise {ballot} ({values})"),
        MessageSummary::Nack { promised, .. } => format!("refuse: promised {promised}"),
        MessageSummary::Accept { ballot, .. } => format!("accept {ballot}: {values}"),
        MessageSummary::Accepted { ballot, .. } => format!("accepted {ballot}: {values}"),
        MessageSummary::Chosen { .. } => format!("chosen: {values}"),
        MessageSummary::Fetch { first, .. } => format!("slot {first}, please"),
        MessageSummary::QuorumRead => "highest slot?".to_string(),
        MessageSummary::QuorumReadReply { highest: Slot::ZERO } => "none yet".to_string(),
        MessageSummary::QuorumReadReply { highest } => format!("slot {highest}"),
        MessageSummary::Rosters { .. } => "accept new members".to_string(),
        MessageSummary::Settle { slot } => format!("fill slot {slot}"),
        MessageSummary::Propose | MessageSummary::Forward => format!("order: {values}"),
        MessageSummary::Refused { reason: ProposeRefusal::NotLeader { leader: Some(leader) } } => {
            format!("ask {leader}")
        }
        MessageSummary::Refused { .. } => "I can't help".to_string(),
        _ => values.to_string(),
    }
}

/// The values that a message is about, for its label. Once the log has several slots, each value is
/// preceded by its slot, as in `#1 no-op, #2 tea`.
fn values_label(sandbox: &Sandbox, envelope: &Envelope) -> String {
    let by_slot = numbered_values(sandbox, envelope);
    if by_slot.is_empty() {
        return envelope.drink_names.join(", ");
    }
    by_slot.iter().map(|(slot, value)| format!("#{slot} {value}")).collect::<Vec<_>>().join(", ")
}

/// The slots and values that a message's label shows. The result is empty while only the first slot
/// is in use, because labels then need no slot numbers.
pub(super) fn numbered_values(sandbox: &Sandbox, envelope: &Envelope) -> Vec<(Slot, String)> {
    let by_slot: Vec<(Slot, String)> = match (&envelope.message, envelope.summary) {
        (Message::Proposer(ToProposer::Promise(promise)), _) => {
            promise.votes.iter().map(|vote| (vote.slot, drinks([&vote.value]))).collect()
        }
        (_, MessageSummary::Accept { ballot, slots } | MessageSummary::Accepted { ballot, slots }) => {
            slots.slots().filter_map(|slot| Some((slot, sandbox.proposals(slot).remove(&ballot)?))).collect()
        }
        (_, MessageSummary::Chosen { slots, .. } | MessageSummary::Fetched { slots: Some(slots) }) => {
            slots.slots().map(|slot| (slot, sandbox.drinks_at(slot))).collect()
        }
        _ => Vec::new(),
    };
    if sandbox.highest_slot() == sandbox.cast().first_slot { Vec::new() } else { by_slot }
}

/// A label of a few words for a Paxos message in the sandbox.
pub(super) fn envelope_label(sandbox: &Sandbox, envelope: &Envelope) -> String {
    let values = values_label(sandbox, envelope);
    if let Message::Proposer(ToProposer::Promise(promise)) = &envelope.message
        && let [vote] = &promise.votes[..]
    {
        return format!("promise {} ({}: {values})", promise.ballot, vote.ballot);
    }
    match envelope.summary {
        MessageSummary::Replies { slots, .. } => format!("your {}", sandbox.drinks_at(slots.last)),
        MessageSummary::Read { .. } => "which drink?".to_string(),
        MessageSummary::ReadReplies { .. } => match &envelope.message {
            Message::Client(ToClient::ReadReplies(replies)) => read(replies),
            _ => String::new(),
        },
        summary => label(summary, &values),
    }
}

pub(super) fn node_label(sandbox: &Sandbox, node: NodeId, state: &str) -> String {
    if state != "up" {
        return format!("**{state}**");
    }
    match node {
        NodeId::Client(_) => sandbox.clients().get(&node).map(client_label).unwrap_or_default(),
        NodeId::Proposer(_) => proposer_label(sandbox, node),
        NodeId::Acceptor(_) => {
            let Some(head) =
                sandbox.processes().get(&node).and_then(|process| Some(process.disk.as_ref()?.0.head()))
            else {
                return String::new();
            };
            match sandbox.waits_for(node).filter(|_| sandbox.cast().two_phase) {
                _ if head.formation.cluster().is_none() => "**empty disk**, takes no part".to_string(),
                _ if !sandbox.is_member(node) => "**new disk**, not a member".to_string(),
                Some(ballot) => format!("said yes; **waits for {}**", ballot.proposer),
                None if sandbox.cast().two_phase => "is free".to_string(),
                None if head.promised.is_none() => "has made no promise".to_string(),
                None => format!("refuses below **{}**", head.promised),
            }
        }
        NodeId::Learner(_) => {
            let applied =
                sandbox.processes()[&node].actor.as_ref().map_or(Slot::ZERO, super::actor::Actor::applied);
            match applied < sandbox.cast().first_slot {
                true => "knows nothing yet".to_string(),
                false => format!("knows slot **{applied}**: {}", sandbox.drinks_at(applied)),
            }
        }
    }
}

/// The progress of a two-phase commit coordinator, such as `2 of 3 said yes`.
fn yes_so_far(sandbox: &Sandbox, coordinator: NodeId, ballot: Ballot) -> String {
    let yes = sandbox.promisers(coordinator, ballot).len();
    format!("{yes} of {} said yes", sandbox.cluster().quorums.count())
}

fn proposer_label(sandbox: &Sandbox, node: NodeId) -> String {
    let Some(status) = sandbox.status(node) else { return String::new() };
    let ballot = status.ballot;
    match status.phase {
        _ if sandbox.cast().two_phase => match sandbox.leaders().contains(&node) {
            true => format!("**asks everybody**\n{}", yes_so_far(sandbox, node, ballot)),
            false => "waits for orders".to_string(),
        },
        PhaseName::Preparing => {
            format!("**in Phase 1**\nhas {}", count(sandbox.promisers(node, ballot).len(), "promise"))
        }
        PhaseName::Leading => match votes_received(sandbox, node, ballot) {
            Some(0) if status.in_flight > 0 => "**believes it leads**\nno answer yet".to_string(),
            Some(votes) if status.in_flight > 0 => {
                format!("**believes it leads**\n{} so far", count(votes, "answer"))
            }
            _ => "**believes it leads**".to_string(),
        },
        PhaseName::Probing => match ballot.is_none() || NodeId::Proposer(ballot.proposer) == node {
            true => "watches".to_string(),
            false => format!("watches {}", ballot.proposer),
        },
    }
}

/// How many acceptors have confirmed the latest accept request of the leader `node`. Only
/// confirmations that have reached the leader count. `None` if the leader has sent no accept
/// request at `ballot`.
fn votes_received(sandbox: &Sandbox, node: NodeId, ballot: Ballot) -> Option<usize> {
    let asked = sandbox.envelopes().iter().rev().find_map(|envelope| match envelope.summary {
        MessageSummary::Accept { ballot: asked, slots } if (envelope.from, asked) == (node, ballot) => {
            Some(slots)
        }
        _ => None,
    });
    let slots = asked?;

    let reported = |envelope: &&Envelope| {
        envelope.to == node
            && envelope.end.is_some_and(|(_, fate)| fate == Fate::Arrived)
            && envelope.summary == MessageSummary::Accepted { ballot, slots }
    };
    let voters: std::collections::BTreeSet<NodeId> =
        sandbox.envelopes().iter().filter(reported).map(|envelope| envelope.from).collect();
    Some(voters.len())
}
