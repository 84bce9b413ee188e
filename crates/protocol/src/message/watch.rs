//! The messages of watches. A watch is a series of long polls: each request is answered once, with
//! the next changes after a cursor.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::ids::Revision;
use crate::keys::{KeyRange, Record};

/// A request for the next changes in a key range. The learner replies as soon as there are any.
///
/// To keep watching, a client sends another request with the cursor from the reply. The learner
/// keeps nothing for the watch between two requests. So a slow watcher costs it nothing, and any
/// other learner can continue the watch.
///
/// The order of a learner's replies lets a client track an idle watch. Suppose that a watch is
/// still unanswered when the [`RangePage`](super::RangePage) of a later query arrives. Then none of
/// the watched keys has changed up to that page's revision, because the learner would have sent
/// such a change first.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct WatchRequest {
    /// The client's id for the request. It must be higher than the ids of the client's earlier
    /// queries and watches.
    pub id: u64,
    /// The keys to watch.
    pub keys: KeyRange,
    /// The cursor after which changes are wanted.
    pub after: WatchCursor,
    /// Makes this a progress request: the learner must reply immediately, even if nothing has
    /// changed. The reply's cursor then shows up to which revision there were no changes.
    pub at_once: bool,
}

/// A position in the stream of changes, between two events.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct WatchCursor {
    /// All changes up to this revision are before the cursor.
    pub revision: Revision,
    /// An offset into the next revision: this many of its watched changes are also before the
    /// cursor.
    pub more: u64,
}

/// A change of one key.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct WatchEvent {
    /// The revision of the change.
    pub revision: Revision,
    /// The key.
    pub key: Bytes,
    /// The key's previous record, if it had one. Also `None` if the history is compacted up to this
    /// revision, because compaction discards the previous record.
    pub before: Option<Record>,
    /// The key's new record, or `None` if the key was deleted.
    pub after: Option<Record>,
}
