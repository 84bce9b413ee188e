//! The messages with which archivers and `synod log` fetch a learner's MVCC history. A learner
//! replies to each request immediately.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::WatchEvent;
use crate::command::Refusal;
use crate::ids::{Revision, Slot};

/// A request for a part of the history.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum HistoryRequest {
    /// Asks for a page of all changes from a slot on.
    Page {
        /// Where the page begins: a slot, and how many of that slot's history entries to skip
        /// because the client already has them.
        from: (Slot, u64),
    },
    /// Asks the learner to retain the history that an archive hasn't copied yet.
    Hold {
        /// The archive's random id.
        archive: u64,
        /// The first slot that the archive lacks.
        slot: Slot,
    },
    /// Asks for the next changes of one key.
    Key {
        /// The key.
        key: Bytes,
        /// Only changes after this revision.
        after: Revision,
    },
}

impl HistoryRequest {
    /// Asks for the page after the one that the learner last sent to this client. A client can send
    /// several of these requests without waiting for the replies. Below version 15 of the wire
    /// protocol, the reply is always [`HistoryReply::Later`].
    pub const NEXT_PAGE: HistoryRequest = HistoryRequest::Page { from: (Slot(u64::MAX), 0) };
}

/// The reply to a [`HistoryRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum HistoryReply {
    /// A page of the history, in the store's encoding.
    Page(Bytes),
    /// The history is retained for the archive.
    Held,
    /// All changes of the key between two revisions.
    Key {
        /// The changes begin after this revision. It is later than the requested revision if the
        /// learner has dropped earlier changes.
        after: Revision,
        /// The last revision that was scanned.
        upto: Revision,
        /// The changes, each with the time of its slot: microseconds since 1970, or 0 if unknown.
        events: Vec<(u64, WatchEvent)>,
    },
    /// This learner has dropped that part of the history. Other learners may still have it.
    Forgotten,
    /// The learner can't answer at the moment; try again.
    Later,
    /// The client lacks the permission.
    Refused(Refusal),
}
