//! Visible messages in the sandbox's network, with their fate.

use synod_protocol::message::Message;
use synod_protocol::trace::summary::MessageSummary;
use synod_protocol::{Ballot, NodeId, SlotRange};

/// What became of a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Fate {
    Arrived,
    Refused,
    /// An order has reached a proposer that doesn't lead. That is no refusal in the sense of Paxos.
    Redirected,
    Lost,
}

/// A message that people see.
pub(crate) struct Envelope {
    pub(crate) from: NodeId,
    pub(crate) to: NodeId,
    pub(crate) message: Message,
    pub(crate) summary: MessageSummary,
    /// The drinks that it is about.
    pub(crate) drinks: String,
    /// The same, one by one.
    pub(crate) drink_names: Vec<String>,
    pub(crate) sent: f64,
    /// When it stopped being in flight, and how.
    pub(crate) end: Option<(f64, Fate)>,
}

/// Whether people see a message, and decide when it arrives.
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
