//! Message summaries: a message reduced to a few numbers, without keys or values. Summaries are
//! small enough that every process can trace all messages that it handles, and a trace shows the
//! protocol without revealing any data.
//!
//! [`super::explain`] turns a summary into a sentence.

use serde::{Deserialize, Serialize};

use crate::ids::{Ballot, Slot, SlotRange};
use crate::membership::roster::Rosters;
use crate::message::{
    Accept, Accepted, Attach, Chosen, Fetch, Fetched, Message, ProposeRefusal, ToAcceptor, ToClient,
    ToLearner, ToProposer,
};

/// The summary of a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the fields are those of the messages, where they are explained")]
pub enum MessageSummary {
    /// Asks an acceptor to promise this ballot.
    Prepare { ballot: Ballot },
    /// Promises the ballot, and reports this many votes.
    Promise { ballot: Ballot, votes: u32 },
    /// Refuses the ballot, because a higher ballot is promised.
    Nack { ballot: Ballot, promised: Ballot },
    /// Asks an acceptor to vote on these slots.
    Accept { ballot: Ballot, slots: SlotRange },
    /// A heartbeat of the leader of this ballot. Every slot up to `chosen` is chosen.
    Heartbeat { ballot: Ballot, chosen: Slot },
    /// An acceptor voted on these slots.
    Accepted { ballot: Ballot, slots: SlotRange },
    /// An acceptor's reply to a heartbeat, with its held prefix.
    Follows { ballot: Ballot, held: Slot },
    /// These slots are chosen.
    Chosen { ballot: Ballot, slots: SlotRange },
    /// Pre-vote: asks an acceptor whether the leader is silent.
    Probe,
    /// The pre-vote reply: whether the leader of the promised ballot is silent.
    ProbeReply { promised: Ballot, silent: bool },
    /// Asks an acceptor for the highest slot that it voted on.
    QuorumRead,
    /// The highest slot that the acceptor voted on.
    QuorumReadReply { highest: Slot },
    /// Asks for the chosen values of these slots.
    Fetch { first: Slot, last: Slot },
    /// The chosen values of these slots; `None` if the sender has none of those requested.
    Fetched { slots: Option<SlotRange> },
    /// A learner subscribes to chosen slots from `next` on, and has synced those up to `synced`.
    Subscribe { next: Slot, synced: Slot },
    /// Asks the leader to get this slot chosen.
    Settle { slot: Slot },
    /// An acceptor's disk is full, so it casts no new votes.
    Full { ballot: Ballot },
    /// A client or a learner proposes commands.
    Propose,
    /// Commands that a learner should forward to the leader.
    Forward,
    /// Proposed commands were refused.
    Refused { reason: ProposeRefusal },
    /// A client asks a learner for the replies of its session.
    Attach { is_new: bool },
    /// The learner confirms an `Attach`, and will send the session's replies to the client.
    Attached,
    /// A session was opened.
    Opened,
    /// Replies to this many commands, which took effect in these slots.
    Replies { count: u32, slots: SlotRange },
    /// Reads of this many keys.
    Read { count: u32 },
    /// Replies to this many reads.
    ReadReplies { count: u32 },
    /// A range query or a history request.
    Look,
    /// A watch request, or its cancellation.
    Watch,
    /// A learner's reply to a query, a watch or a history request, or a transaction's results.
    Seen,
    /// Asks a learner for a snapshot chunk.
    SnapshotFetch,
    /// A chunk of the snapshot at this slot.
    SnapshotChunk { slot: Slot },
    /// The learner has no such snapshot, or won't send it.
    NoSnapshot,
    /// Learners compare their state hashes.
    Chains,
    /// Without a ballot, announces the roster that is in effect. With a ballot, asks an acceptor to
    /// vote for this next roster.
    Rosters { number: u64, ballot: Option<Ballot> },
    /// The journal positions of the acceptors' disks.
    Reached { ballot: Ballot },
    /// Requests a reconfiguration to the roster of this number.
    Change { number: u64 },
    /// The progress of a reconfiguration.
    Changes,
    /// Asks an acceptor to take part in forming the cluster.
    Form,
    /// The progress of the formation.
    Formed,
    /// A status request.
    AskStatus,
    /// A status reply.
    Status,
}

/// A message that can be summarized for a trace.
pub trait Summarize {
    /// Calls `emit` with the message's summary: usually once, or once for each run of consecutive
    /// slots.
    fn brief(&self, emit: &mut impl FnMut(MessageSummary));
}

impl Summarize for Message {
    fn brief(&self, emit: &mut impl FnMut(MessageSummary)) {
        match self {
            Message::Acceptor(message) => message.brief(emit),
            Message::Proposer(message) => message.brief(emit),
            Message::Learner(message) => message.brief(emit),
            Message::Client(message) => message.brief(emit),
        }
    }
}

impl Summarize for ToAcceptor {
    fn brief(&self, emit: &mut impl FnMut(MessageSummary)) {
        emit(match self {
            ToAcceptor::Prepare { ballot, .. } => MessageSummary::Prepare { ballot: *ballot },
            ToAcceptor::Accept(accept) => return summarize_accept(accept, emit),
            ToAcceptor::Probe { .. } => MessageSummary::Probe,
            ToAcceptor::QuorumRead { .. } => MessageSummary::QuorumRead,
            ToAcceptor::Fetch(fetch) => summarize_fetch(fetch),
            ToAcceptor::Rosters(rosters) => summarize_rosters(rosters),
            ToAcceptor::Reached { ballot, .. } => MessageSummary::Reached { ballot: *ballot },
            ToAcceptor::Form { .. } => MessageSummary::Form,
            ToAcceptor::Status { .. } => MessageSummary::AskStatus,
        });
    }
}

impl Summarize for ToProposer {
    fn brief(&self, emit: &mut impl FnMut(MessageSummary)) {
        emit(match self {
            ToProposer::Promise(promise) => {
                MessageSummary::Promise { ballot: promise.ballot, votes: count(promise.votes.len()) }
            }
            ToProposer::Nack { ballot, promised } => {
                MessageSummary::Nack { ballot: *ballot, promised: *promised }
            }
            ToProposer::Accepted(accepted) => return summarize_accepted(accepted, emit),
            ToProposer::ProbeReply { promised, silent, .. } => {
                MessageSummary::ProbeReply { promised: *promised, silent: *silent }
            }
            ToProposer::Fetched(fetched) => summarize_fetched(fetched),
            ToProposer::Propose(_) => MessageSummary::Propose,
            ToProposer::Subscribe(subscribe) => {
                MessageSummary::Subscribe { next: subscribe.next, synced: subscribe.synced }
            }
            ToProposer::Settle { slot } => MessageSummary::Settle { slot: *slot },
            ToProposer::Change { wish, .. } => MessageSummary::Change { number: wish.next.number },
            ToProposer::Status { .. } => MessageSummary::AskStatus,
            // Leaders ignore these usage reports of older learners, so they aren't traced.
            ToProposer::Took(_) => return,
        });
    }
}

impl Summarize for ToLearner {
    fn brief(&self, emit: &mut impl FnMut(MessageSummary)) {
        emit(summarize_to_learner(self));
    }
}

impl Summarize for ToClient {
    fn brief(&self, emit: &mut impl FnMut(MessageSummary)) {
        emit(summarize_to_client(self));
    }
}

fn summarize_accept(Accept { ballot, chosen, entries, .. }: &Accept, emit: &mut impl FnMut(MessageSummary)) {
    let mut entries = entries.iter().map(|entry| entry.slot);
    let Some(first) = entries.next() else {
        return emit(MessageSummary::Heartbeat { ballot: *ballot, chosen: *chosen });
    };

    let mut slots = SlotRange { first, last: first };
    for slot in entries {
        if slot == slots.last.next() {
            slots.last = slot;
        } else {
            emit(MessageSummary::Accept { ballot: *ballot, slots });
            slots = SlotRange { first: slot, last: slot };
        }
    }
    emit(MessageSummary::Accept { ballot: *ballot, slots });
}

fn summarize_accepted(accepted: &Accepted, emit: &mut impl FnMut(MessageSummary)) {
    let Accepted { ballot, slots, held, .. } = accepted;
    if slots.is_empty() {
        emit(MessageSummary::Follows { ballot: *ballot, held: *held });
    }
    slots.iter().for_each(|slots| emit(MessageSummary::Accepted { ballot: *ballot, slots: *slots }));
    if accepted.is_full() {
        emit(MessageSummary::Full { ballot: *ballot });
    }
}

fn summarize_to_learner(message: &ToLearner) -> MessageSummary {
    match message {
        ToLearner::Chosen(Chosen { ballot, prefix, first, values, .. }) => {
            match slot_range(*first, values.len()) {
                Some(slots) => MessageSummary::Chosen { ballot: *ballot, slots },
                None => MessageSummary::Heartbeat { ballot: *ballot, chosen: *prefix },
            }
        }
        ToLearner::Fetched(fetched) => summarize_fetched(fetched),
        ToLearner::QuorumReadReply { highest, .. } => MessageSummary::QuorumReadReply { highest: *highest },
        ToLearner::Rosters(rosters) => summarize_rosters(rosters),
        ToLearner::Refused { reason, .. } => MessageSummary::Refused { reason: *reason },
        ToLearner::Fetch(fetch) => summarize_fetch(fetch),
        ToLearner::SnapshotFetch(_) => MessageSummary::SnapshotFetch,
        ToLearner::SnapshotChunk(chunk) => MessageSummary::SnapshotChunk { slot: chunk.slot },
        ToLearner::NoSnapshot(_) => MessageSummary::NoSnapshot,
        ToLearner::Chains(_) => MessageSummary::Chains,
        ToLearner::ActsFor(_) => MessageSummary::Attach { is_new: false },
        ToLearner::Attach(attach) => MessageSummary::Attach { is_new: matches!(attach, Attach::Nonce(_)) },
        ToLearner::Read(reads) => MessageSummary::Read { count: count(reads.len()) },
        ToLearner::Forward(_) => MessageSummary::Forward,
        ToLearner::Look(_) | ToLearner::Recall(_) => MessageSummary::Look,
        ToLearner::Watch(_) | ToLearner::Unwatch { .. } => MessageSummary::Watch,
        ToLearner::Status { .. } => MessageSummary::AskStatus,
    }
}

fn summarize_to_client(message: &ToClient) -> MessageSummary {
    match message {
        ToClient::Opened(_) => MessageSummary::Opened,
        ToClient::Attached { .. } => MessageSummary::Attached,
        ToClient::Replies(replies) => {
            let [first, last] =
                [replies.first(), replies.last()].map(|reply| reply.map_or(Slot::ZERO, |it| it.slot));
            let slots = SlotRange { first: first.min(last), last: first.max(last) };
            MessageSummary::Replies { count: count(replies.len()), slots }
        }
        ToClient::ReadReplies(replies) => MessageSummary::ReadReplies { count: count(replies.len()) },
        ToClient::Refused { reason, .. } => MessageSummary::Refused { reason: *reason },
        ToClient::SnapshotChunk(chunk) => MessageSummary::SnapshotChunk { slot: chunk.slot },
        ToClient::NoSnapshot(_) => MessageSummary::NoSnapshot,
        ToClient::Formed { .. } => MessageSummary::Formed,
        ToClient::Seen(_)
        | ToClient::Recalled(_)
        | ToClient::Counting(_)
        | ToClient::Joining
        | ToClient::Done { .. } => MessageSummary::Seen,
        ToClient::Change { .. } => MessageSummary::Changes,
        ToClient::Status { .. } => MessageSummary::Status,
    }
}

fn summarize_rosters(rosters: &Rosters) -> MessageSummary {
    match &rosters.next {
        Some((ballot, next)) => MessageSummary::Rosters { number: next.number, ballot: Some(*ballot) },
        None => MessageSummary::Rosters { number: rosters.now.number, ballot: None },
    }
}

fn summarize_fetch(fetch: &Fetch) -> MessageSummary {
    MessageSummary::Fetch { first: fetch.first, last: fetch.last }
}

fn summarize_fetched(fetched: &Fetched) -> MessageSummary {
    MessageSummary::Fetched { slots: slot_range(fetched.first, fetched.values.len()) }
}

/// The range of `count` slots from `first` on; `None` if `count` is 0.
fn slot_range(first: Slot, count: usize) -> Option<SlotRange> {
    let last = count.checked_sub(1)?;
    SlotRange::new(first, first.plus(last as u64))
}

fn count(number: usize) -> u32 {
    u32::try_from(number).unwrap_or(u32::MAX)
}

/// How long a process keeps a message's summary in its trace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Retention {
    /// Not kept, because the message is periodic or too frequent.
    Never,
    /// Kept in the buffer for messages about slots, which covers only seconds under load.
    AsWork,
    /// Kept in the buffer for rare events, such as elections, which covers hours.
    AsRare,
}

impl MessageSummary {
    /// How long a process keeps this summary.
    #[inline]
    pub fn retention(&self) -> Retention {
        self.retention_and_slots().0
    }

    /// The slots that the message is about, if it names any.
    #[inline]
    pub fn slots(&self) -> Option<SlotRange> {
        self.retention_and_slots().1
    }

    #[inline]
    fn retention_and_slots(&self) -> (Retention, Option<SlotRange>) {
        match *self {
            MessageSummary::Accept { slots, .. }
            | MessageSummary::Accepted { slots, .. }
            | MessageSummary::Chosen { slots, .. }
            | MessageSummary::Replies { slots, .. } => (Retention::AsWork, Some(slots)),
            MessageSummary::Fetch { first, last } => (Retention::AsWork, SlotRange::new(first, last)),
            MessageSummary::Fetched { slots } => (Retention::AsWork, slots),
            MessageSummary::Settle { slot } => {
                (Retention::AsWork, Some(SlotRange { first: slot, last: slot }))
            }
            MessageSummary::Propose | MessageSummary::Forward | MessageSummary::Refused { .. } => {
                (Retention::AsWork, None)
            }
            MessageSummary::Prepare { .. }
            | MessageSummary::Promise { .. }
            | MessageSummary::Nack { .. }
            | MessageSummary::Full { .. }
            | MessageSummary::Rosters { .. }
            | MessageSummary::Change { .. }
            | MessageSummary::Form => (Retention::AsRare, None),
            MessageSummary::Heartbeat { .. }
            | MessageSummary::Follows { .. }
            | MessageSummary::Probe
            | MessageSummary::ProbeReply { .. }
            | MessageSummary::QuorumRead
            | MessageSummary::QuorumReadReply { .. }
            | MessageSummary::Subscribe { .. }
            | MessageSummary::Attach { .. }
            | MessageSummary::Attached
            | MessageSummary::Opened
            | MessageSummary::Read { .. }
            | MessageSummary::ReadReplies { .. }
            | MessageSummary::Look
            | MessageSummary::Watch
            | MessageSummary::Seen
            | MessageSummary::SnapshotFetch
            | MessageSummary::SnapshotChunk { .. }
            | MessageSummary::NoSnapshot
            | MessageSummary::Chains
            | MessageSummary::Reached { .. }
            | MessageSummary::Changes
            | MessageSummary::Formed
            | MessageSummary::AskStatus
            | MessageSummary::Status => (Retention::Never, None),
        }
    }

    /// Merges `next` into this summary if both are the same kind of client traffic, and returns
    /// whether it did. This way, simultaneous messages of a thousand clients take only one trace
    /// event.
    pub fn coalesce(&mut self, next: &MessageSummary) -> bool {
        if let (
            MessageSummary::Replies { count, slots },
            MessageSummary::Replies { count: more, slots: others },
        ) = (&mut *self, next)
        {
            *count = count.saturating_add(*more);
            *slots = SlotRange { first: slots.first.min(others.first), last: slots.last.max(others.last) };
            return true;
        }

        self == next
            && matches!(
                next,
                MessageSummary::Propose | MessageSummary::Forward | MessageSummary::Refused { .. }
            )
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::ProposerId;
    use crate::value::{Entry, Value};

    fn summaries(slots: &[u64]) -> Vec<MessageSummary> {
        let ballot = Ballot { round: 1, proposer: ProposerId(1), life: 1 };
        let entries = slots.iter().map(|slot| Entry { slot: Slot(*slot), value: Value::NOOP }).collect();
        let accept = Accept { ballot, chosen: Slot(7), floor: Slot(1), entries };
        let mut summaries = Vec::new();
        Message::Acceptor(ToAcceptor::Accept(accept)).brief(&mut |summary| summaries.push(summary));
        summaries
    }

    #[test]
    fn a_summary_names_only_the_slots_of_its_message() {
        let ballot = Ballot { round: 1, proposer: ProposerId(1), life: 1 };
        let slots = |first, last| SlotRange { first: Slot(first), last: Slot(last) };
        let accept = |first, last| MessageSummary::Accept { ballot, slots: slots(first, last) };
        assert_eq!(summaries(&[8, 9, 11]), [accept(8, 9), accept(11, 11)]);
        assert_eq!(summaries(&[]), [MessageSummary::Heartbeat { ballot, chosen: Slot(7) }]);
    }
}
