//! Questions about a learner's past, for archives and `synod log`. Each is answered at once.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::Event;
use crate::command::Refusal;
use crate::ids::{Revision, Slot};

/// A question about the past.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Recall {
    /// Asks for all that was changed from a slot on.
    Page {
        /// The slot, and how many of its entries the asker has.
        from: (Slot, u64),
    },
    /// Asks the learner to keep its past for an archive.
    Hold {
        /// The archive's random number.
        archive: u64,
        /// The first slot that it lacks.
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

/// The answer.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Recalled {
    /// A page, as the store writes it.
    Page(Bytes),
    /// The past is kept.
    Held,
    /// All changes of the key between two revisions.
    Key {
        /// Later than was asked for, if the learner has forgotten earlier changes.
        after: Revision,
        /// The last revision that was looked at.
        upto: Revision,
        /// The changes, each with the time of its slot: microseconds since 1970, or 0 if unknown.
        events: Vec<(u64, Event)>,
    },
    /// This learner doesn't have that any more. Others may.
    Forgotten,
    /// It can't tell at the moment.
    Later,
    /// The client may not know that.
    Refused(Refusal),
}
