//! Explains traced messages in plain words: one sentence for what a message says, and one for why
//! it is sent.
//!
//! The simulator's narration of a run, `synod top` and the interactive lessons all print these
//! sentences. The `match` in `explain` has no default arm, so adding a message without a sentence
//! is a compile error.
//!
//! The sentences use the words of Lamport's "Paxos Made Simple" (2001): a ballot is a proposal
//! number, and a vote is an accepted proposal.

use crate::ids::{Ballot, NodeId, Slot, SlotRange};
use crate::message::ProposeRefusal;
use crate::trace::summary::MessageSummary;

/// The explanation of a message, in two sentences.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Explanation {
    /// What happens.
    pub what: String,
    /// Why it happens, or why it is safe.
    pub why: String,
}

impl Explanation {
    /// A sentence with its reason.
    pub fn new(what: impl Into<String>, why: impl Into<String>) -> Explanation {
        Explanation { what: what.into(), why: why.into() }
    }
}

/// Explains a message from `from` to `to`. `values` describes the data in the message. With `tea`,
/// for example, a sentence says "tea in slot 5". If `values` is empty, it says only "slot 5".
pub fn explain(from: NodeId, to: NodeId, summary: MessageSummary, values: &str) -> Explanation {
    let named = |slots: SlotRange| match values {
        "" => slots_in_words(slots),
        values => format!("{values} in {}", slots_in_words(slots)),
    };
    let proposal = |ballot: Ballot, slots: SlotRange| match values {
        "" => format!("proposal {ballot} for {}", slots_in_words(slots)),
        values => format!("proposal {ballot} ({values}) for {}", slots_in_words(slots)),
    };

    match summary {
        MessageSummary::Prepare { ballot } => Explanation::new(
            format!("{from} sends {to} a prepare request for proposal {ballot}."),
            "Phase 1a. A proposal number, or ballot, names its proposer, so no other proposer can use it.",
        ),
        MessageSummary::Promise { ballot, votes: 0 } => Explanation::new(
            format!("{from} promises to accept no proposal below {ballot}."),
            "Phase 1b. An acceptor writes its promise to disk before it responds.",
        ),
        MessageSummary::Promise { ballot, votes: _ } => Explanation::new(
            format!(
                "{from} promises to accept no proposal below {ballot}, and reports that it accepted {}.",
                if values.is_empty() { "earlier ones" } else { values }
            ),
            "Phase 1b. The proposer must learn of every value that may have been chosen.",
        ),
        MessageSummary::Nack { ballot, promised } => Explanation::new(
            format!("{from} refuses proposal {ballot}."),
            format!("It has promised {promised}, which is a higher proposal number."),
        ),
        MessageSummary::Accept { ballot, slots } => Explanation::new(
            format!("{from} asks {to} to accept {}.", proposal(ballot, slots)),
            "Phase 2a. Under one proposal number, or ballot, a leader proposes one value for each slot.",
        ),
        MessageSummary::Heartbeat { ballot, chosen } => Explanation::new(
            format!("{from} tells {to} that it leads at {ballot}; {}.", up_to(chosen, "is chosen")),
            "If a leader is silent for too long, another proposer takes over.",
        ),
        MessageSummary::Accepted { ballot, slots } => Explanation::new(
            format!("{from} has accepted {}.", proposal(ballot, slots)),
            "Phase 2b. It has promised no higher number. It writes the proposal to disk before it responds.",
        ),
        MessageSummary::Follows { ballot, held } => Explanation::new(
            format!("{from} tells {to} that it follows {ballot}; it holds {}.", up_to(held, "")),
            "A leader steps down if it gets no replies from a quorum.",
        ),
        MessageSummary::Chosen { ballot: _, slots } => Explanation::new(
            format!("{from} tells {to} that {} {} chosen.", named(slots), is_or_are(slots)),
            "A value is chosen once a quorum has accepted one proposal with it. That is final.",
        ),
        MessageSummary::Probe => Explanation::new(
            format!("{from} asks {to} whether the leader is silent."),
            "A proposer begins Phase 1 only if a quorum reports that the leader is silent.",
        ),
        MessageSummary::ProbeReply { promised, silent: true } => Explanation::new(
            match promised.is_none() {
                true => format!("{from} tells {to} that it knows of no leader."),
                false => format!("{from} tells {to} that the leader of {promised} is silent."),
            },
            "Nobody can know whether a silent process is dead or slow.",
        ),
        MessageSummary::ProbeReply { promised, silent: false } => Explanation::new(
            format!("{from} tells {to} that it hears the leader of {promised}."),
            "While a quorum hears the leader, no other proposer begins Phase 1.",
        ),
        MessageSummary::QuorumRead => Explanation::new(
            format!("{from} asks {to} for the highest slot in which it accepted a proposal."),
            "No acknowledged write can be above the highest slot that a quorum reports.",
        ),
        MessageSummary::QuorumReadReply { highest } => Explanation::new(
            format!("{from} tells {to} that it accepted no proposal above slot {highest}."),
            "The learner answers once it has applied everything up to the highest slot reported.",
        ),
        MessageSummary::Fetch { first, last } => Explanation::new(
            match last == Slot(u64::MAX) {
                true => format!("{from} asks {to} for everything from slot {first} on."),
                false => format!("{from} asks {to} for {}.", slots_in_words(SlotRange { first, last })),
            },
            "The sender missed these slots, and needs their values to continue.",
        ),
        MessageSummary::Fetched { slots: Some(slots) } => Explanation::new(
            format!("{from} gives {to} {}.", named(slots)),
            "These values are already chosen, so any process that has them can send them.",
        ),
        MessageSummary::Fetched { slots: None } => Explanation::new(
            format!("{from} doesn't have the slots that {to} asked for."),
            "Another process may have them.",
        ),
        MessageSummary::Subscribe { next, synced } => Explanation::new(
            format!(
                "{from} wants to hear from {to} what is chosen from slot {next} on; it has synced {synced}."
            ),
            "Acceptors drop a slot only when enough learners have synced it.",
        ),
        MessageSummary::Settle { slot } => Explanation::new(
            format!("{from} asks {to} to get a value chosen for slot {slot}."),
            "A read is waiting for this slot, which isn't known to be chosen yet.",
        ),
        MessageSummary::Full { ballot: _ } => Explanation::new(
            format!("{from} tells {to} that its disk is full."),
            "This acceptor can't vote until it has free space. The others may still form a quorum.",
        ),
        MessageSummary::Propose | MessageSummary::Forward => explain_commands(from, to, values),
        MessageSummary::Refused { reason } => explain_refusal(from, to, reason),
        MessageSummary::Attach { .. } => Explanation::new(
            format!("{from} asks {to} to send it the replies to its requests."),
            "Any learner can send a client its replies.",
        ),
        MessageSummary::Attached => Explanation::new(
            format!("{from} will send {to} the replies to its requests."),
            "The learner knows the client's session.",
        ),
        MessageSummary::Opened => Explanation::new(
            format!("{from} tells {to} that its session is open."),
            "Each request in a session is numbered, so a retry is applied only once.",
        ),
        MessageSummary::Replies { .. } => Explanation::new(
            match values {
                "" => format!("{from} answers {to}."),
                values => format!("{from} answers {to}: {values} is done."),
            },
            "The request is chosen and applied. No failure can undo it.",
        ),
        MessageSummary::Read { .. } => Explanation::new(
            match values {
                "" => format!("{from} asks {to} for a value."),
                values => format!("{from} asks {to} for {values}."),
            },
            "Any learner can answer, but first it must know that it isn't behind.",
        ),
        MessageSummary::ReadReplies { .. } => Explanation::new(
            match values {
                "" => format!("{from} tells {to} what it read."),
                values => format!("{from} tells {to}: {values}."),
            },
            "The result includes every write that was acknowledged before the read began.",
        ),
        MessageSummary::Look => Explanation::new(
            format!("{from} asks {to} for a range of keys."),
            "A large range comes in pages, all of them at one revision.",
        ),
        MessageSummary::Watch => Explanation::new(
            format!("{from} asks {to} for the next changes to the watched keys."),
            "Any learner can send the changes, in revision order.",
        ),
        MessageSummary::Seen => Explanation::new(
            format!("{from} sends {to} the result."),
            "The result is consistent at one revision.",
        ),
        MessageSummary::SnapshotFetch => {
            Explanation::new(format!("{from} asks {to} for a snapshot."), WHY_SNAPSHOTS)
        }
        MessageSummary::SnapshotChunk { slot } => Explanation::new(
            format!("{from} sends {to} a chunk of its snapshot at slot {slot}."),
            WHY_SNAPSHOTS,
        ),
        MessageSummary::NoSnapshot => {
            Explanation::new(format!("{from} has no snapshot for {to}."), WHY_SNAPSHOTS)
        }
        MessageSummary::Chains => Explanation::new(
            format!("{from} and {to} compare their state hashes."),
            "Both must have applied the same values.",
        ),
        MessageSummary::Rosters { number, ballot: Some(ballot) } => Explanation::new(
            format!("{from} asks {to} to accept membership {number} in proposal {ballot}."),
            "A new membership is chosen like a value. Nothing changes until a quorum accepts it.",
        ),
        MessageSummary::Rosters { number, ballot: None } => Explanation::new(
            format!("{from} tells {to} that membership {number} is in effect."),
            "A quorum has accepted the new membership. That is final.",
        ),
        MessageSummary::Reached { .. } => Explanation::new(
            format!("{from} reports the position of each acceptor's disk to {to}."),
            WHY_DISK_POSITIONS,
        ),
        MessageSummary::Change { number } => Explanation::new(
            format!("{from} asks {to} to change to membership {number}."),
            WHY_RECONFIGURATION,
        ),
        MessageSummary::Changes => Explanation::new(
            format!("{from} reports the progress of the reconfiguration to {to}."),
            WHY_RECONFIGURATION,
        ),
        MessageSummary::Form => {
            Explanation::new(format!("{from} forms the cluster with {to}."), WHY_FORMATION)
        }
        MessageSummary::Formed => Explanation::new(
            format!("{from} reports the progress of forming the cluster to {to}."),
            WHY_FORMATION,
        ),
        MessageSummary::AskStatus => {
            Explanation::new(format!("{from} asks {to} for its status."), "Anybody may ask.")
        }
        MessageSummary::Status => {
            Explanation::new(format!("{from} reports its status to {to}."), "Anybody may ask.")
        }
    }
}

fn explain_commands(from: NodeId, to: NodeId, values: &str) -> Explanation {
    let values = if values.is_empty() { "its commands" } else { values };
    Explanation::new(
        format!("{from} asks {to} to get {values} chosen."),
        "Only the leader proposes values. Other proposers redirect to the leader.",
    )
}

fn explain_refusal(from: NodeId, to: NodeId, reason: ProposeRefusal) -> Explanation {
    match reason {
        ProposeRefusal::Busy { retry_ms } => Explanation::new(
            format!("{from} is busy, and tells {to} to try again in {retry_ms} ms."),
            "An overloaded leader refuses new requests instead of queueing them.",
        ),
        ProposeRefusal::NotLeader { leader: Some(leader) } => Explanation::new(
            format!("{from} redirects {to} to {leader}."),
            format!("As far as {from} knows, {leader} is the leader."),
        ),
        ProposeRefusal::NotLeader { leader: None } => Explanation::new(
            format!("{from} refuses the request from {to}."),
            "It isn't the leader, and doesn't know which proposer is.",
        ),
        ProposeRefusal::Malformed => Explanation::new(
            format!("{from} can't read what {to} sent."),
            "The lengths in the message are inconsistent.",
        ),
    }
}

const WHY_SNAPSHOTS: &str = "Acceptors drop old slots; a snapshot has the state that they produced.";
const WHY_DISK_POSITIONS: &str = "A disk that has lost accepted proposals must not count in a quorum.";
const WHY_RECONFIGURATION: &str = "New acceptors catch up first. Then the old ones accept them as members.";
const WHY_FORMATION: &str = "Acceptors vote only after all of them know each other's disks.";

fn slots_in_words(slots: SlotRange) -> String {
    match slots.first == slots.last {
        true => format!("slot {slots}"),
        false => format!("slots {slots}"),
    }
}

fn up_to(slot: Slot, what: &str) -> String {
    let text = match slot {
        Slot::ZERO => format!("no slot {what}"),
        slot => format!("everything up to slot {slot} {what}"),
    };
    text.trim_end().to_string()
}

fn is_or_are(slots: SlotRange) -> &'static str {
    if slots.first == slots.last { "is" } else { "are" }
}
