//! Snapshot transfer: a learner's state, fetched chunk by chunk (I10).

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::ids::Slot;

/// A request for one chunk of a snapshot. It carries the cursor, so an unanswered request can be
/// sent again: to the same learner, or to another with a snapshot of the same slot.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct SnapshotFetch {
    /// The slot of the snapshot. Absent in the first request: then any snapshot will do.
    pub slot: Option<Slot>,
    /// The minimum slot of a useful snapshot.
    pub least: Slot,
    /// The position of the chunk: `next` of the previous chunk, or empty for the first.
    pub cursor: Bytes,
}

impl SnapshotFetch {
    /// Asks for the chunk after the last one that the learner has sent to this client. So a client
    /// can ask ahead, before it knows the cursor. Learners understand it from protocol 15 on.
    pub fn next_chunk(slot: Slot) -> SnapshotFetch {
        SnapshotFetch { slot: Some(slot), least: Slot(u64::MAX), cursor: Bytes::new() }
    }

    /// Whether this is a [`SnapshotFetch::next_chunk`].
    pub fn is_next_chunk(&self) -> bool {
        self.least == Slot(u64::MAX) && self.slot.is_some()
    }
}

/// One chunk of a snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct SnapshotChunk {
    /// The slot of the snapshot.
    pub slot: Slot,
    /// The position of the chunk, as in the request.
    pub cursor: Bytes,
    /// The chunk.
    pub bytes: Bytes,
    /// The position of the next chunk; `None` in the last one.
    pub next: Option<Bytes>,
    /// xxh3-64 of all other fields ([`SnapshotChunk::checksum`]).
    pub checksum: u64,
}

impl SnapshotChunk {
    /// The checksum of a chunk with these fields. It finds bytes that were damaged in a process's
    /// memory.
    pub fn checksum(slot: Slot, cursor: &[u8], bytes: &[u8], next: Option<&[u8]>) -> u64 {
        crate::codec::checksum_of(&[
            &slot.0.to_le_bytes(),
            cursor,
            bytes,
            &[u8::from(next.is_some())],
            next.unwrap_or_default(),
        ])
    }

    /// Whether the checksum is right.
    pub fn is_intact(&self) -> bool {
        Self::checksum(self.slot, &self.cursor, &self.bytes, self.next.as_deref()) == self.checksum
    }
}

/// The answer of a learner that has no such snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct NoSnapshot {
    /// The slot in the request.
    pub slot: Option<Slot>,
    /// The slot that the answering learner has applied.
    pub applied: Slot,
}
