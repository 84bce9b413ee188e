//! Reads a snapshot and its deltas without holding their keys, for an engine that loads them in
//! bulk. The loader makes all its checks but those that need the keys: the engine must compare
//! their number at the end.

use synod_protocol::Slot;
use synod_protocol::command::{KeyMetadata, Record};

use super::format::{Decoder, Item};
use super::loader::{SnapshotError, SnapshotLoader};
use crate::storage::{KeylessSnapshot, RecordRef, Storage};

/// What the first bytes of a snapshot or a delta say of its state.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SnapshotHead {
    /// Its slot.
    pub applied: Slot,
    /// Its number of keys.
    pub keys: u64,
}

impl SnapshotHead {
    /// Reads the beginning of a chunk. Returns `None` unless it is the first chunk.
    pub fn of(chunk: &[u8]) -> Option<SnapshotHead> {
        let (mut decoder, _, _) = Decoder::new(chunk)?;
        let (Item::Header(header), _) = decoder.item()? else { return None };
        Some(SnapshotHead { applied: header.apply_state.applied, keys: header.keys })
    }
}

/// A storage that drops all keys, and has the number that the last snapshot claims.
#[doc(hidden)]
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct KeyCount(u64);

impl<S: Storage> SnapshotLoader<S> {
    /// [`Storage::memory_bytes`] of the keys that have come so far.
    #[doc(hidden)]
    pub fn key_memory_bytes(&mut self) -> u64 {
        self.storage_mut().memory_bytes()
    }
}

impl SnapshotLoader<KeyCount> {
    /// Takes the next chunk, and returns its keys in order. A deleted one has no record.
    #[doc(hidden)]
    pub fn stream_chunk<'a>(
        &mut self,
        chunk: &'a [u8],
    ) -> Result<impl Iterator<Item = (&'a [u8], Option<RecordRef<'a>>)> + use<'a>, SnapshotError> {
        if let Some(head) = SnapshotHead::of(chunk) {
            *self.storage_mut() = KeyCount(head.keys);
        }
        self.push_chunk(chunk)?;

        let (mut decoder, _, _) = Decoder::new(chunk).expect("the loader has decoded it");
        Ok(std::iter::from_fn(move || decoder.item()).filter_map(|(item, _)| {
            if let Item::Key(key, record) = item {
                return Some((key, Some(record)));
            }
            let Item::KeyDeleted(key) = item else { return None };
            Some((key, None))
        }))
    }
}

impl Storage for KeyCount {
    type Snapshot = KeylessSnapshot;

    fn get(&self, _key: &[u8]) -> Option<Record> {
        None
    }

    fn put(
        &mut self,
        _key: &[u8],
        _value: &[u8],
        stamp: impl FnOnce(Option<RecordRef<'_>>) -> KeyMetadata,
    ) -> KeyMetadata {
        stamp(None)
    }

    fn delete(&mut self, _key: &[u8], _see: impl FnOnce(RecordRef<'_>)) -> bool {
        true
    }

    fn len(&self) -> u64 {
        self.0
    }

    fn bytes(&self) -> u64 {
        0
    }

    fn snapshot(&self) -> KeylessSnapshot {
        KeylessSnapshot(self.0)
    }
}
