//! Encodes and reads the *metadata* of the disk engine's checkpoints. The metadata is everything in
//! the state except the keys, such as leases and sessions. It is encoded in chunks, in the same
//! format as a snapshot. It may fill most of the memory, so only one encoded chunk is held at a
//! time (invariant I14 of the specification).

use bytes::Bytes;
use synod_protocol::metamorphic::Cap;
use synod_store::{Cursor, Snapshot, StateSnapshot};
use xxhash_rust::xxh3::Xxh3;

use super::encoding;
use super::error::EngineError;
use super::tree::Tree;

/// The approximate size of a metadata chunk, in bytes.
pub(super) const METADATA_CHUNK_BYTES: Cap<u64> = Cap::size(1 << 20, 1..=500);

/// Counts and hashes metadata chunks.
#[derive(Default)]
pub(super) struct Digest {
    chunks: u32,
    hash: Xxh3,
}

impl Digest {
    pub(super) fn add(&mut self, chunk: &[u8]) {
        self.chunks += 1;
        self.hash.update(chunk);
    }

    pub(super) fn chunks(&self) -> u32 {
        self.chunks
    }

    /// A hash that identifies the checkpoint, because the chunks contain its slot and state hash.
    /// The key index stores this hash as its *seal*, to record which checkpoint it is valid for.
    pub(super) fn seal(&self) -> Vec<u8> {
        self.hash.digest128().to_le_bytes().into()
    }
}

pub(super) fn encode<T: Snapshot>(snapshot: &StateSnapshot<T>) -> impl Iterator<Item = Bytes> {
    let rest = snapshot.without_keys();
    let mut cursor = Some(Cursor::start());
    std::iter::from_fn(move || {
        let chunk = rest.chunk(cursor.as_ref()?, METADATA_CHUNK_BYTES.get());
        cursor = chunk.next;
        Some(chunk.bytes)
    })
}

/// Visits the first `chunks` chunks in the tree.
pub(super) fn read(
    tree: &Tree,
    chunks: u32,
    mut visit: impl FnMut(&[u8]) -> Result<(), EngineError>,
) -> Result<Digest, EngineError> {
    let mut digest = Digest::default();
    for number in 0..chunks {
        let missing = || EngineError::Damaged(format!("metadata chunk {number} is missing"));
        let chunk = tree.get(&encoding::metadata_key(number))?.ok_or_else(missing)?;
        digest.add(&chunk);
        visit(&chunk)?;
    }
    Ok(digest)
}
