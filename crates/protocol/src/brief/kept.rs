//! What a process remembers of the messages that it has sent and received.

use super::Brief;
use crate::ids::SlotRange;

/// How long a process remembers what it has said or heard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Retention {
    /// Not at all: said again and again, whatever happens.
    Never,
    /// Among its latest work on slots: seconds under load.
    AsWork,
    /// Among its rarer events, such as elections: hours.
    AsRare,
}

impl Brief {
    /// How long a process remembers it.
    #[inline]
    pub fn kept(&self) -> Retention {
        self.facts().0
    }

    /// The slots that it is about, if it names any.
    #[inline]
    pub fn slots(&self) -> Option<SlotRange> {
        self.facts().1
    }

    #[inline]
    fn facts(&self) -> (Retention, Option<SlotRange>) {
        match *self {
            Brief::Accept { slots, .. }
            | Brief::Accepted { slots, .. }
            | Brief::Chosen { slots, .. }
            | Brief::Replies { slots, .. } => (Retention::AsWork, Some(slots)),
            Brief::Fetch { first, last } => (Retention::AsWork, SlotRange::new(first, last)),
            Brief::Fetched { slots } => (Retention::AsWork, slots),
            Brief::Settle { slot } => (Retention::AsWork, Some(SlotRange { first: slot, last: slot })),
            Brief::Propose | Brief::Forward | Brief::Refused { .. } => (Retention::AsWork, None),
            Brief::Prepare { .. }
            | Brief::Promise { .. }
            | Brief::Nack { .. }
            | Brief::Full { .. }
            | Brief::Rosters { .. }
            | Brief::Change { .. }
            | Brief::Form => (Retention::AsRare, None),
            Brief::Heartbeat { .. }
            | Brief::Follows { .. }
            | Brief::Probe
            | Brief::ProbeReply { .. }
            | Brief::QuorumRead
            | Brief::QuorumReadReply { .. }
            | Brief::Subscribe { .. }
            | Brief::Attach { .. }
            | Brief::Attached
            | Brief::Opened
            | Brief::Read { .. }
            | Brief::ReadReplies { .. }
            | Brief::Look
            | Brief::Watch
            | Brief::Seen
            | Brief::SnapshotFetch
            | Brief::SnapshotChunk { .. }
            | Brief::NoSnapshot
            | Brief::Chains
            | Brief::Reached { .. }
            | Brief::Changes
            | Brief::Formed
            | Brief::AskStatus
            | Brief::Status => (Retention::Never, None),
        }
    }

    /// Adds `next` to this, if both say the same kind of thing to or from clients; whether it did.
    /// So the messages of a thousand clients that come at once are remembered as one.
    pub fn join(&mut self, next: &Brief) -> bool {
        if let (Brief::Replies { count, slots }, Brief::Replies { count: more, slots: others }) =
            (&mut *self, next)
        {
            *count = count.saturating_add(*more);
            *slots = SlotRange { first: slots.first.min(others.first), last: slots.last.max(others.last) };
            return true;
        }
        self == next && matches!(next, Brief::Propose | Brief::Forward | Brief::Refused { .. })
    }
}
