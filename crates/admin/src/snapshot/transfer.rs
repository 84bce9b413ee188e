//! Downloads a learner's snapshot chunk by chunk, for a backup. This module builds each request,
//! checks each reply, and keeps the cursor (the position of the next chunk).
//!
//! If a learner fails, any other learner with a snapshot of the same slot can resume the transfer
//! at the cursor. A chunk of another slot is never accepted.

use bytes::Bytes;
use synod_protocol::Slot;
use synod_protocol::message::{Message, SnapshotChunk, SnapshotFetch, ToClient, ToLearner};

use crate::chunk_fetcher::{ChunkRequest, Pipeline};
use crate::rpc::RpcError;

/// A transfer of a snapshot to this client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotTransfer {
    /// The minimum slot of an acceptable snapshot.
    least: Slot,
    /// The slot of the snapshot, once the first chunk has arrived.
    slot: Option<Slot>,
    /// The cursor of the next chunk.
    cursor: Bytes,
}

/// A learner's reply to the request for the next chunk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ChunkReply {
    /// The expected chunk.
    Chunk(SnapshotChunk),
    /// The learner doesn't have the requested snapshot, or won't send it, for example because it
    /// suspects divergence. The slot is the last one that the learner has applied.
    NoSnapshot(Slot),
    /// An unexpected chunk, or a chunk whose checksum doesn't match its content.
    Damaged,
}

impl SnapshotTransfer {
    /// Begins the transfer of a snapshot at slot `least` or later.
    pub fn new(least: Slot) -> SnapshotTransfer {
        SnapshotTransfer { least, slot: None, cursor: Bytes::new() }
    }

    /// The request to send.
    pub fn request(&self) -> SnapshotFetch {
        SnapshotFetch { slot: self.slot, least: self.least, cursor: self.cursor.clone() }
    }

    fn is_next(&self, chunk: &SnapshotChunk) -> bool {
        self.slot.map_or(chunk.slot >= self.least, |slot| slot == chunk.slot) && chunk.cursor == self.cursor
    }

    /// Classifies a reply, and advances the cursor if it is the expected chunk.
    pub fn on_reply(&mut self, reply: ToClient) -> ChunkReply {
        match reply {
            ToClient::SnapshotChunk(chunk) if self.is_next(&chunk) && chunk.is_intact() => {
                (self.slot, self.cursor) = (Some(chunk.slot), chunk.next.clone().unwrap_or_default());
                ChunkReply::Chunk(chunk)
            }
            ToClient::NoSnapshot(none) => ChunkReply::NoSnapshot(none.applied),
            _ => ChunkReply::Damaged,
        }
    }
}

impl ChunkRequest for SnapshotTransfer {
    type Chunk = ChunkReply;

    async fn send(&mut self, learner: &mut Pipeline) -> Result<ChunkReply, RpcError> {
        let message = |fetch| Message::Learner(ToLearner::SnapshotFetch(fetch));
        let request = message(self.request());
        let ahead = self.slot.map(SnapshotFetch::next_chunk).map(message);

        let is_wanted =
            |reply: &ToClient| matches!(reply, ToClient::SnapshotChunk(chunk) if self.is_next(chunk));
        let reply = learner.request(&request, ahead, is_wanted).await?;
        Ok(self.on_reply(reply))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn chunk(slot: u64, cursor: &'static [u8], next: Option<&'static [u8]>) -> SnapshotChunk {
        let (slot, bytes) = (Slot(slot), Bytes::from_static(b"part"));
        let checksum = SnapshotChunk::checksum(slot, cursor, &bytes, next);
        let (cursor, next) = (Bytes::from_static(cursor), next.map(Bytes::from_static));
        SnapshotChunk { slot, cursor, bytes, next, checksum }
    }

    fn takes(transfer: &mut SnapshotTransfer, chunk: SnapshotChunk) -> bool {
        transfer.on_reply(ToClient::SnapshotChunk(chunk.clone())) == ChunkReply::Chunk(chunk)
    }

    #[test]
    fn a_transfer_takes_only_the_intact_chunk_at_its_cursor_and_slot() {
        let mut transfer = SnapshotTransfer::new(Slot(10));
        assert_eq!(transfer.request(), SnapshotFetch { slot: None, least: Slot(10), cursor: Bytes::new() });
        assert!(!takes(&mut transfer, chunk(9, b"", Some(b"x"))), "too old");
        assert!(takes(&mut transfer, chunk(12, b"", Some(b"one"))));
        assert!(!takes(&mut transfer, chunk(12, b"", Some(b"one"))), "repeated");
        let request = SnapshotFetch { slot: Some(Slot(12)), least: Slot(10), cursor: "one".into() };
        assert_eq!(transfer.request(), request);
        assert!(!takes(&mut transfer, chunk(13, b"one", None)), "another slot");
        assert!(!takes(&mut transfer, SnapshotChunk { bytes: "past".into(), ..chunk(12, b"one", None) }));
        assert!(takes(&mut transfer, chunk(12, b"one", None)));
    }
}
