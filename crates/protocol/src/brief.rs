//! What a message says, in a few numbers: never keys or values. So every process can note all
//! messages that it handles, and whoever watches a cluster sees the protocol without its data.
//!
//! [`crate::sentences`] tells a brief in plain words.

mod kept;

use serde::{Deserialize, Serialize};

use crate::ids::{Ballot, Slot, SlotRange};
use crate::message::{
    Accept, Accepted, Attach, Chosen, Fetch, Fetched, Message, NotTaken, ToAcceptor, ToClient, ToLearner,
    ToProposer,
};
use crate::roster::Rosters;

pub use kept::Retention;

#[doc(hidden)]
pub use Briefed as Told;

#[doc(hidden)]
pub use Retention as Kept;

/// What a message says.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the fields are those of the messages, where they are explained")]
pub enum Brief {
    /// Asks an acceptor to promise this ballot.
    Prepare { ballot: Ballot },
    /// Promises the ballot, and tells this many votes.
    Promise { ballot: Ballot, votes: u32 },
    /// Refuses the ballot: a higher one is promised.
    Nack { ballot: Ballot, promised: Ballot },
    /// Asks an acceptor to vote on these slots.
    Accept { ballot: Ballot, slots: SlotRange },
    /// The leader of this ballot still leads. Every slot up to `chosen` is chosen.
    Heartbeat { ballot: Ballot, chosen: Slot },
    /// An acceptor voted on these slots.
    Accepted { ballot: Ballot, slots: SlotRange },
    /// An acceptor still follows this ballot, and holds every chosen slot up to this one.
    Follows { ballot: Ballot, held: Slot },
    /// These slots are chosen.
    Chosen { ballot: Ballot, slots: SlotRange },
    /// Asks an acceptor whether the leader is silent.
    Probe,
    /// Whether the leader of the promised ballot is silent.
    ProbeReply { promised: Ballot, silent: bool },
    /// Asks an acceptor for the highest slot that it voted on.
    QuorumRead,
    /// That slot.
    QuorumReadReply { highest: Slot },
    /// Asks for the chosen values of these slots.
    Fetch { first: Slot, last: Slot },
    /// The chosen values of these slots, if it has any.
    Fetched { slots: Option<SlotRange> },
    /// A learner wants to hear of chosen slots from `next` on, and has synced those up to `synced`.
    Subscribe { next: Slot, synced: Slot },
    /// Asks the leader to get this slot chosen.
    Settle { slot: Slot },
    /// An acceptor's disk is full: it votes on nothing new.
    Full { ballot: Ballot },
    /// Commands that are to be chosen.
    Propose,
    /// The same, by way of a learner.
    Forward,
    /// Commands that were not taken.
    Refused { reason: NotTaken },
    /// A client waits for the replies of its session.
    Attach { is_new: bool },
    /// The learner will tell them.
    Attached,
    /// A session was opened.
    Opened,
    /// Replies to this many calls, which took effect in these slots.
    Replies { count: u32, slots: SlotRange },
    /// Reads of this many keys.
    Read { count: u32 },
    /// Replies to this many reads.
    ReadReplies { count: u32 },
    /// A client looks at many keys.
    Look,
    /// A client waits for changes.
    Watch,
    /// What the learner sees.
    Seen,
    /// Asks a learner for a part of its state.
    SnapshotFetch,
    /// A part of a learner's state at this slot.
    SnapshotChunk { slot: Slot },
    /// There is no such state.
    NoSnapshot,
    /// Learners compare what they have applied.
    Chains,
    /// Who the members are. With a ballot: asks an acceptor to vote for these members at it.
    Rosters { number: u64, ballot: Option<Ballot> },
    /// How far disks have come.
    Reached { ballot: Ballot },
    /// An operator asks for other members.
    Change { number: u64 },
    /// How far that is.
    Changes,
    /// An operator forms the cluster.
    Form,
    /// How far that is.
    Formed,
    /// Somebody asks how a process is.
    AskStatus,
    /// How it is.
    Status,
}

/// A message that can be told in briefs.
pub trait Briefed {
    /// Calls `tell` with what the message says: once, or for each run of slots without a gap.
    fn brief(&self, tell: &mut impl FnMut(Brief));
}

impl Briefed for Message {
    fn brief(&self, tell: &mut impl FnMut(Brief)) {
        match self {
            Message::Acceptor(message) => message.brief(tell),
            Message::Proposer(message) => message.brief(tell),
            Message::Learner(message) => message.brief(tell),
            Message::Client(message) => message.brief(tell),
        }
    }
}

impl Briefed for ToAcceptor {
    fn brief(&self, tell: &mut impl FnMut(Brief)) {
        tell(match self {
            ToAcceptor::Prepare { ballot, .. } => Brief::Prepare { ballot: *ballot },
            ToAcceptor::Accept(accept) => return accepts(accept, tell),
            ToAcceptor::Probe { .. } => Brief::Probe,
            ToAcceptor::QuorumRead { .. } => Brief::QuorumRead,
            ToAcceptor::Fetch(fetch) => asks_for(fetch),
            ToAcceptor::Rosters(rosters) => members(rosters),
            ToAcceptor::Reached { ballot, .. } => Brief::Reached { ballot: *ballot },
            ToAcceptor::Form { .. } => Brief::Form,
            ToAcceptor::Status { .. } => Brief::AskStatus,
        });
    }
}

impl Briefed for ToProposer {
    fn brief(&self, tell: &mut impl FnMut(Brief)) {
        tell(match self {
            ToProposer::Promise(promise) => {
                Brief::Promise { ballot: promise.ballot, votes: count(promise.votes.len()) }
            }
            ToProposer::Nack { ballot, promised } => Brief::Nack { ballot: *ballot, promised: *promised },
            ToProposer::Accepted(accepted) => return has_accepted(accepted, tell),
            ToProposer::ProbeReply { promised, silent, .. } => {
                Brief::ProbeReply { promised: *promised, silent: *silent }
            }
            ToProposer::Fetched(fetched) => tells(fetched),
            ToProposer::Propose(_) => Brief::Propose,
            ToProposer::Subscribe(subscribe) => {
                Brief::Subscribe { next: subscribe.next, synced: subscribe.synced }
            }
            ToProposer::Settle { slot } => Brief::Settle { slot: *slot },
            ToProposer::Change { wish, .. } => Brief::Change { number: wish.heir.number },
            ToProposer::Status { .. } => Brief::AskStatus,
            // Viewers see the refusals that follow.
            ToProposer::Took(_) => return,
        });
    }
}

impl Briefed for ToLearner {
    fn brief(&self, tell: &mut impl FnMut(Brief)) {
        tell(to_learner(self));
    }
}

impl Briefed for ToClient {
    fn brief(&self, tell: &mut impl FnMut(Brief)) {
        tell(to_client(self));
    }
}

fn accepts(Accept { ballot, chosen, entries, .. }: &Accept, tell: &mut impl FnMut(Brief)) {
    let mut entries = entries.iter().map(|entry| entry.slot);
    let Some(first) = entries.next() else {
        return tell(Brief::Heartbeat { ballot: *ballot, chosen: *chosen });
    };
    let mut slots = SlotRange { first, last: first };
    for slot in entries {
        if slot == slots.last.next() {
            slots.last = slot;
        } else {
            tell(Brief::Accept { ballot: *ballot, slots });
            slots = SlotRange { first: slot, last: slot };
        }
    }
    tell(Brief::Accept { ballot: *ballot, slots });
}

fn has_accepted(accepted: &Accepted, tell: &mut impl FnMut(Brief)) {
    let Accepted { ballot, slots, held, .. } = accepted;
    if slots.is_empty() {
        tell(Brief::Follows { ballot: *ballot, held: *held });
    }
    slots.iter().for_each(|slots| tell(Brief::Accepted { ballot: *ballot, slots: *slots }));
    if accepted.is_full() {
        tell(Brief::Full { ballot: *ballot });
    }
}

fn to_learner(message: &ToLearner) -> Brief {
    match message {
        ToLearner::Chosen(Chosen { ballot, prefix, first, values, .. }) => match run(*first, values.len()) {
            Some(slots) => Brief::Chosen { ballot: *ballot, slots },
            None => Brief::Heartbeat { ballot: *ballot, chosen: *prefix },
        },
        ToLearner::Fetched(fetched) => tells(fetched),
        ToLearner::QuorumReadReply { highest, .. } => Brief::QuorumReadReply { highest: *highest },
        ToLearner::Rosters(rosters) => members(rosters),
        ToLearner::Refused { reason, .. } => Brief::Refused { reason: *reason },
        ToLearner::Fetch(fetch) => asks_for(fetch),
        ToLearner::SnapshotFetch(_) => Brief::SnapshotFetch,
        ToLearner::SnapshotChunk(chunk) => Brief::SnapshotChunk { slot: chunk.slot },
        ToLearner::NoSnapshot(_) => Brief::NoSnapshot,
        ToLearner::Chains(_) => Brief::Chains,
        ToLearner::ActsFor(_) => Brief::Attach { is_new: false },
        ToLearner::Attach(attach) => Brief::Attach { is_new: matches!(attach, Attach::Nonce(_)) },
        ToLearner::Read(reads) => Brief::Read { count: count(reads.len()) },
        ToLearner::Forward(_) => Brief::Forward,
        ToLearner::Look(_) | ToLearner::Recall(_) => Brief::Look,
        ToLearner::Watch(_) | ToLearner::Unwatch { .. } => Brief::Watch,
        ToLearner::Status { .. } => Brief::AskStatus,
    }
}

fn to_client(message: &ToClient) -> Brief {
    match message {
        ToClient::Opened(_) => Brief::Opened,
        ToClient::Attached { .. } => Brief::Attached,
        ToClient::Replies(replies) => {
            let [first, last] =
                [replies.first(), replies.last()].map(|reply| reply.map_or(Slot::ZERO, |it| it.slot));
            let slots = SlotRange { first: first.min(last), last: first.max(last) };
            Brief::Replies { count: count(replies.len()), slots }
        }
        ToClient::ReadReplies(replies) => Brief::ReadReplies { count: count(replies.len()) },
        ToClient::Refused { reason, .. } => Brief::Refused { reason: *reason },
        ToClient::SnapshotChunk(chunk) => Brief::SnapshotChunk { slot: chunk.slot },
        ToClient::NoSnapshot(_) => Brief::NoSnapshot,
        ToClient::Formed { .. } => Brief::Formed,
        ToClient::Seen(_)
        | ToClient::Recalled(_)
        | ToClient::Counting(_)
        | ToClient::Joining
        | ToClient::Done { .. } => Brief::Seen,
        ToClient::Change { .. } => Brief::Changes,
        ToClient::Status { .. } => Brief::Status,
    }
}

fn members(rosters: &Rosters) -> Brief {
    match &rosters.heir {
        Some((ballot, heir)) => Brief::Rosters { number: heir.number, ballot: Some(*ballot) },
        None => Brief::Rosters { number: rosters.now.number, ballot: None },
    }
}

fn asks_for(fetch: &Fetch) -> Brief {
    Brief::Fetch { first: fetch.first, last: fetch.last }
}

fn tells(fetched: &Fetched) -> Brief {
    Brief::Fetched { slots: run(fetched.first, fetched.values.len()) }
}

/// `count` slots from `first` on.
fn run(first: Slot, count: usize) -> Option<SlotRange> {
    let last = count.checked_sub(1)?;
    SlotRange::new(first, first.plus(last as u64))
}

fn count(number: usize) -> u32 {
    u32::try_from(number).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::ProposerId;
    use crate::value::{Entry, Value};

    fn briefs(slots: &[u64]) -> Vec<Brief> {
        let ballot = Ballot { round: 1, proposer: ProposerId(1), life: 1 };
        let entries = slots.iter().map(|slot| Entry { slot: Slot(*slot), value: Value::NOOP }).collect();
        let accept = Accept { ballot, chosen: Slot(7), floor: Slot(1), entries };
        let mut briefs = Vec::new();
        Message::Acceptor(ToAcceptor::Accept(accept)).brief(&mut |brief| briefs.push(brief));
        briefs
    }

    #[test]
    fn slots_that_a_message_does_not_name_are_in_no_brief() {
        let ballot = Ballot { round: 1, proposer: ProposerId(1), life: 1 };
        let slots = |first, last| SlotRange { first: Slot(first), last: Slot(last) };
        let accept = |first, last| Brief::Accept { ballot, slots: slots(first, last) };
        assert_eq!(briefs(&[8, 9, 11]), [accept(8, 9), accept(11, 11)]);
        assert_eq!(briefs(&[]), [Brief::Heartbeat { ballot, chosen: Slot(7) }]);
    }
}
