//! The goals of a lesson, parsed from its file. [`super::verdict`] checks them.

use std::str::FromStr;

use synod_protocol::{NodeId, Slot};

use super::client::NO_OP;
use super::moves::node;

/// One condition. A lesson's file names it as in the comments.
#[derive(Clone, Debug, PartialEq, Eq, serde::Deserialize)]
#[serde(try_from = "String")]
pub(crate) enum Goal {
    /// `slot 2 is tea`, or `slot 2 is tea at 1.p1`
    Slot(Slot, String, Option<String>),
    /// `tea is chosen`, for any slot
    Chosen(String),
    /// `3.p1 is preempted in slot 2`: higher promises stop it before any value is chosen
    Preempted(String, Slot),
    /// `3.p1 goes on with coffee in slot 2`, as a promise made it; `p1` stands for any of its
    /// ballots
    Adopts(String, String, Slot),
    /// `p2 yields to 3.p1`: before a quorum voted, it has asked who leads, and begun no Phase 1
    Yields(NodeId, String),
    /// `c1 has tea`
    Has(NodeId, String),
    /// `c1 has read tea at l2`; `has peeked` if an old answer was allowed
    Read { client: NodeId, drink: String, learner: NodeId, is_peek: bool },
    /// `c1 was refused`
    Refused(NodeId),
    /// `at most 7 messages` have arrived until the last order was served
    Messages(usize),
    /// `1 message is lost`, or more, until the last order was served
    Lost(usize),
    /// `served with 2 dead acceptors`: they were dead from the order to its answer
    Served(usize),
    /// `l1 knows slot 3`
    Knows(NodeId, Slot),
    /// `3 participants wait`, and no decision is on its way to them
    Wait(usize),
    /// `a3 is replaced`: a new disk of it is a member
    Replaced(NodeId),
    /// `p1 is dead`
    Dead(NodeId),
    /// `agreement is broken`, in the run with a mistake
    Broken,
}

impl Goal {
    /// The slot that it is about.
    pub(super) fn slot(&self) -> Option<Slot> {
        match self {
            Goal::Slot(slot, ..) | Goal::Adopts(_, _, slot) | Goal::Preempted(_, slot) => Some(*slot),
            _ => None,
        }
    }

    /// The processes that it names.
    pub(super) fn nodes(&self) -> Vec<NodeId> {
        match self {
            Goal::Has(who, _)
            | Goal::Refused(who)
            | Goal::Knows(who, _)
            | Goal::Replaced(who)
            | Goal::Dead(who) => vec![*who],
            Goal::Yields(rival, ballot) => owner(ballot).into_iter().chain([*rival]).collect(),
            Goal::Read { client, learner, .. } => vec![*client, *learner],
            Goal::Adopts(ballot, ..) | Goal::Preempted(ballot, _) | Goal::Slot(_, _, Some(ballot)) => {
                owner(ballot).into_iter().collect()
            }
            _ => Vec::new(),
        }
    }
}

/// The proposer of `3.p1`, or of `p1`.
fn owner(ballot: &str) -> Option<NodeId> {
    of_kind('p', ballot.rsplit('.').next()?)
}

fn of_kind(envelope: char, name: &str) -> Option<NodeId> {
    node(name).filter(|_| name.starts_with(envelope))
}

fn number<N: FromStr>(word: &str) -> Option<N> {
    word.parse().ok()
}

fn parse(words: &[&str]) -> Option<Goal> {
    let ballot = |name: &str| owner(name).map(|_| name.to_string());
    // A lesson's file may call the no-op `nothing`.
    let value = |name: &str| if name == "nothing" { NO_OP } else { name }.to_string();
    Some(match *words {
        [drink, "is", "chosen"] => Goal::Chosen(value(drink)),
        [who, "is", "preempted", "in", "slot", slot] => Goal::Preempted(ballot(who)?, Slot(number(slot)?)),
        ["slot", slot, "is", drink] => Goal::Slot(Slot(number(slot)?), value(drink), None),
        ["slot", slot, "is", drink, "at", at] => {
            Goal::Slot(Slot(number(slot)?), value(drink), Some(ballot(at)?))
        }
        [who, "goes", "on", "with", drink, "in", "slot", slot] => {
            Goal::Adopts(ballot(who)?, value(drink), Slot(number(slot)?))
        }
        [rival, "yields", "to", who] => Goal::Yields(of_kind('p', rival)?, ballot(who)?),
        [client, "has", how @ ("read" | "peeked"), drink, "at", learner] => Goal::Read {
            client: of_kind('c', client)?,
            drink: drink.into(),
            learner: of_kind('l', learner)?,
            is_peek: how == "peeked",
        },
        [client, "has", drink] => Goal::Has(of_kind('c', client)?, drink.into()),
        [client, "was", "refused"] => Goal::Refused(of_kind('c', client)?),
        ["at", "most", max, "messages"] => Goal::Messages(number(max)?),
        [min, "message" | "messages", "is" | "are", "lost"] => Goal::Lost(number(min)?),
        ["served", "with", dead, "dead", "acceptor" | "acceptors"] => Goal::Served(number(dead)?),
        [learner, "knows", "slot", slot] => Goal::Knows(of_kind('l', learner)?, Slot(number(slot)?)),
        [count, "participants", "wait"] => Goal::Wait(number(count)?),
        [acceptor, "is", "replaced"] => Goal::Replaced(of_kind('a', acceptor)?),
        [who, "is", "dead"] if !who.starts_with('c') => Goal::Dead(node(who)?),
        ["agreement", "is", "broken"] => Goal::Broken,
        _ => return None,
    })
}

impl TryFrom<String> for Goal {
    type Error = String;

    fn try_from(text: String) -> Result<Goal, String> {
        parse(&text.split_whitespace().collect::<Vec<_>>()).ok_or_else(|| {
            format!(
                "`{text}` is not a valid goal; goals look like `c1 has tea`, `slot 2 is tea` or `p1 is dead`"
            )
        })
    }
}
