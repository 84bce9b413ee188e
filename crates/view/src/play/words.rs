//! Processes and messages in a few words, for lanes and doors.

use synod_protocol::brief::Brief;
use synod_protocol::message::{Message, NotTaken, PhaseName, ToClient, ToProposer};
use synod_protocol::{Ballot, NodeId, Slot};

use super::guest::Guest;
use super::picture::FIRST;
use super::stage::{Fate, Letter, Stage};

pub(super) fn client_says(guest: &Guest) -> String {
    match (&guest.order, &guest.got, &guest.read) {
        (Some(drink), ..) => format!("waits for **{drink}**"),
        (_, _, Some(Some(drink))) => format!("read **{drink}**"),
        (_, _, Some(None)) => "read that there is none".to_string(),
        (_, Some(drink), _) => format!("has its **{drink}**"),
        (None, None, None) if guest.was_refused => "was told **no**".to_string(),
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

pub(super) fn two_phase_label(letter: &Letter) -> String {
    match letter.brief {
        Brief::Prepare { .. } => "can you?".to_string(),
        Brief::Promise { .. } => "yes".to_string(),
        Brief::Nack { .. } | Brief::Refused { .. } => "no".to_string(),
        Brief::Accept { .. } if letter.drinks == "nothing" => "forget it".to_string(),
        Brief::Accept { .. } => format!("serve {}", letter.drinks),
        Brief::Accepted { .. } => "done".to_string(),
        Brief::Replies { .. } => "here you are".to_string(),
        _ => format!("order: {}", letter.drinks),
    }
}

/// What a message says, in three words. `values` names what it carries.
pub(super) fn label(brief: Brief, values: &str) -> String {
    match brief {
        Brief::Prepare { ballot } => format!("promise {ballot}?"),
        Brief::Promise { ballot, .. } if values.is_empty() => format!("promised {ballot}"),
        Brief::Promise { .. } => format!("promised; voted {values}"),
        Brief::Nack { promised, .. } => format!("no, {promised} is higher"),
        Brief::Accept { .. } => format!("vote for {values}?"),
        Brief::Accepted { .. } => format!("voted {values}"),
        Brief::Chosen { .. } => format!("chosen: {values}"),
        Brief::Fetch { first, .. } => format!("slot {first}, please"),
        Brief::QuorumRead => "highest slot?".to_string(),
        Brief::QuorumReadReply { highest } => format!("slot {highest}"),
        Brief::Rosters { .. } => "new members?".to_string(),
        Brief::Settle { slot } => format!("decide slot {slot}"),
        Brief::Propose | Brief::Forward => format!("order: {values}"),
        Brief::Refused { reason: NotTaken::NotLeader { leader: Some(leader) } } => {
            format!("ask {leader}")
        }
        Brief::Refused { .. } => "I can't help".to_string(),
        _ => values.to_string(),
    }
}

impl Stage {
    /// What a message says, in three words.
    pub(super) fn label(&self, letter: &Letter) -> String {
        if let Message::Proposer(ToProposer::Promise(promise)) = &letter.message
            && let [vote] = &promise.votes[..]
        {
            return format!("promised; {} at {}", letter.drinks, vote.ballot);
        }
        match letter.brief {
            Brief::Replies { slots, .. } => format!("your {}", self.drinks_at(slots.last)),
            Brief::Read { .. } => "which drink?".to_string(),
            Brief::ReadReplies { .. } => match &letter.message {
                Message::Client(ToClient::ReadReplies(replies)) => read(replies),
                _ => String::new(),
            },
            brief => label(brief, &letter.drinks),
        }
    }

    pub(super) fn says(&mut self, node: NodeId, state: &str) -> String {
        if state != "up" {
            return format!("**{state}**");
        }
        match node {
            NodeId::Client(_) => self.guests.get(&node).map(client_says).unwrap_or_default(),
            NodeId::Proposer(_) => self.proposer_says(node),
            NodeId::Acceptor(_) => {
                let Some(head) = self.seats.get(&node).and_then(|seat| Some(seat.disk.as_ref()?.0.head()))
                else {
                    return String::new();
                };
                match self.waits_for(node).filter(|_| self.cast.two_phase) {
                    _ if head.formation.cluster().is_none() => "**empty disk**, may not vote".to_string(),
                    _ if !self.is_member(node) => "**new disk**, no member yet".to_string(),
                    Some(ballot) => format!("said yes; **waits for {}**", ballot.proposer),
                    None if self.cast.two_phase => "is free".to_string(),
                    None if head.promised.is_none() => "has promised nothing".to_string(),
                    None => format!("refuses below **{}**", head.promised),
                }
            }
            NodeId::Learner(_) => {
                let applied =
                    self.seats[&node].actor.as_ref().map_or(Slot::ZERO, super::actor::Actor::applied);
                match applied < FIRST {
                    true => "knows nothing yet".to_string(),
                    false => format!("knows slot **{applied}**: {}", self.drinks_at(applied)),
                }
            }
        }
    }

    pub(super) fn proposer_says(&mut self, node: NodeId) -> String {
        let Some(status) = self.status(node) else { return String::new() };
        let (ballot, quorums) = (status.ballot, &self.cluster.quorums);
        match status.phase {
            _ if self.cast.two_phase => match self.leaders().contains(&node) {
                true => format!("**asks everybody**\n{}", self.yes_so_far(node, ballot)),
                false => "waits for orders".to_string(),
            },
            PhaseName::Preparing => {
                format!(
                    "**wants to lead**\n{} of {} promises",
                    self.promisers(node, ballot).len(),
                    quorums.phase1()
                )
            }
            PhaseName::Leading => match self.votes_heard(node, ballot) {
                Some((drinks, votes)) if status.in_flight > 0 => {
                    format!("**believes it leads**\n{votes} of {} votes for {drinks}", quorums.phase2())
                }
                _ => "**believes it leads**".to_string(),
            },
            PhaseName::Probing => match ballot.is_none() || ballot.proposer == self.number(node) {
                true => "watches".to_string(),
                false => format!("watches {}", ballot.proposer),
            },
        }
    }

    pub(super) fn number(&self, node: NodeId) -> synod_protocol::ProposerId {
        match node {
            NodeId::Proposer(id) => id,
            _ => synod_protocol::ProposerId(0),
        }
    }

    /// What a leader proposed last, and how many votes for it have reached it.
    pub(super) fn votes_heard(&self, node: NodeId, ballot: Ballot) -> Option<(String, usize)> {
        let asked = self.letters.iter().rev().find_map(|letter| match letter.brief {
            Brief::Accept { ballot: asked, slots } if (letter.from, asked) == (node, ballot) => {
                Some((slots, letter.drinks.clone()))
            }
            _ => None,
        });
        let (slots, drinks) = asked?;
        let told = |letter: &&Letter| {
            letter.to == node
                && letter.end.is_some_and(|(_, fate)| fate == Fate::Arrived)
                && letter.brief == Brief::Accepted { ballot, slots }
        };
        let voters: std::collections::BTreeSet<NodeId> =
            self.letters.iter().filter(told).map(|letter| letter.from).collect();
        Some((drinks, voters.len()))
    }
}
