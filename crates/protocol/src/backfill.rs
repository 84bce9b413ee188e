//! What learners tell each other, and operators, of a backfill: the fetch of the older history that
//! a learner lacks.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::ids::{LearnerId, Revision, Slot};

/// A message about a backfill.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum BackfillNote {
    /// Asks a peer for the last pages before this entry of this slot. A peer that may have them
    /// later doesn't reply.
    Ask((Slot, u64)),
    /// The pages before that entry, newest first. There are none if the peer has none.
    Pages((Slot, u64), Vec<Bytes>),
    /// Tells a client that its request waits for a backfill, while a peer may serve it at once.
    TryPeer,
}

/// How much history a learner has, and whether it gets more.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct HistoryExtent {
    /// It has every change after this revision. 0 if it lacks only what is compacted.
    pub after: Revision,
    /// Whether a backfill makes progress, or the snapshot that precedes one.
    pub is_growing: bool,
    /// The peer whose pages are arriving.
    pub source: Option<LearnerId>,
}

impl HistoryExtent {
    /// That of a learner without any history.
    pub const NONE: HistoryExtent =
        HistoryExtent { after: Revision(u64::MAX), is_growing: false, source: None };
}
