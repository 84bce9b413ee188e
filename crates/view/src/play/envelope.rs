//! The messages that the sandbox shows to the user. The sandbox is the simulated cluster of the
//! interactive Paxos lessons. This module decides which kinds of messages are visible, and records
//! what happened to each visible message.

use synod_protocol::message::Message;
use synod_protocol::trace::summary::MessageSummary;
use synod_protocol::{Ballot, NodeId, SlotRange};

/// What has become of a message that is no longer in flight.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Fate {
    Arrived,
    Refused,
    /// The message was a client's command, and reached a proposer that isn't the leader. This is
    /// kept apart from `Refused`, because it isn't a refusal in the sense of Paxos.
    Redirected,
    Lost,
}

/// A visible message, with its sender, receiver and outcome.
pub(crate) struct Envelope {
    pub(crate) from: NodeId,
    pub(crate) to: NodeId,
    pub(crate) message: Message,
    pub(crate) summary: MessageSummary,
    /// The values that the message is about, as one phrase. In the lessons, values are drinks such
    /// as tea.
    pub(crate) drinks: String,
    /// The same values, as a list.
    pub(crate) drink_names: Vec<String>,
    /// The sandbox time at which the message was sent.
    pub(crate) sent: f64,
    /// The time at which the message was delivered or lost, and its outcome. `None` while it is in
    /// flight.
    pub(crate) end: Option<(f64, Fate)>,
}

/// Whether this kind of message is visible. The user decides when a visible message is delivered.
/// All other messages are delivered automatically.
pub(super) fn is_shown(summary: MessageSummary) -> bool {
    match summary {
        MessageSummary::Prepare { .. }
        | MessageSummary::Promise { .. }
        | MessageSummary::Nack { .. }
        | MessageSummary::Accept { .. }
        | MessageSummary::Accepted { .. }
        | MessageSummary::Chosen { .. }
        | MessageSummary::Fetch { .. }
        | MessageSummary::Fetched { slots: Some(_) }
        | MessageSummary::QuorumRead
        | MessageSummary::QuorumReadReply { .. }
        | MessageSummary::Settle { .. }
        | MessageSummary::Rosters { ballot: Some(_), .. }
        | MessageSummary::Propose
        | MessageSummary::Forward
        | MessageSummary::Refused { .. }
        | MessageSummary::Replies { .. }
        | MessageSummary::Read { .. }
        | MessageSummary::ReadReplies { .. } => true,
        MessageSummary::Heartbeat { .. }
        | MessageSummary::Follows { .. }
        | MessageSummary::Probe
        | MessageSummary::ProbeReply { .. }
        | MessageSummary::Fetched { slots: None }
        | MessageSummary::Subscribe { .. }
        | MessageSummary::Attach { .. }
        | MessageSummary::Attached
        | MessageSummary::Opened
        | MessageSummary::Look
        | MessageSummary::Watch
        | MessageSummary::Seen
        | MessageSummary::SnapshotFetch
        | MessageSummary::SnapshotChunk { .. }
        | MessageSummary::NoSnapshot
        | MessageSummary::Chains
        | MessageSummary::Rosters { ballot: None, .. }
        | MessageSummary::Change { .. }
        | MessageSummary::Changes
        | MessageSummary::Reached { .. }
        | MessageSummary::Form
        | MessageSummary::Formed
        | MessageSummary::AskStatus
        | MessageSummary::Status
        | MessageSummary::Full { .. } => false,
    }
}

/// The ballot and the slots of an accept request.
pub(crate) fn accept_of(summary: &MessageSummary) -> Option<(Ballot, SlotRange)> {
    match summary {
        MessageSummary::Accept { ballot, slots } => Some((*ballot, *slots)),
        _ => None,
    }
}
