//! The messages and status reports of a backfill, in which a learner fetches the older history that
//! it lacks from other learners.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::ids::{LearnerId, Revision, Slot};

/// A message about a backfill.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum BackfillNote {
    /// Asks a peer for the pages of history that directly precede this position. A position is a
    /// slot, and the number of a history entry within that slot. The peer doesn't reply if it lacks
    /// the pages but may get them later.
    Ask((Slot, u64)),
    /// The reply to `Ask`: the requested position and the pages before it, newest first. The list
    /// is empty if the peer has no such pages, and doesn't expect to get them.
    Pages((Slot, u64), Vec<Bytes>),
    /// Notifies a client that its request has to wait for a backfill, and that another learner may
    /// be able to serve it immediately.
    TryPeer,
}

/// How far back a learner's history reaches, and whether a backfill is extending it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct HistoryExtent {
    /// The learner has every change after this revision. The value is 0 if the history is complete,
    /// apart from the revisions that were compacted.
    pub after: Revision,
    /// Whether a backfill, or the snapshot transfer that precedes it, is making progress.
    pub is_growing: bool,
    /// The peer from which the learner is fetching pages.
    pub source: Option<LearnerId>,
}

impl HistoryExtent {
    /// The extent of a learner that has no history.
    pub const NONE: HistoryExtent =
        HistoryExtent { after: Revision(u64::MAX), is_growing: false, source: None };
}
