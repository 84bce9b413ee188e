//! Reads a snapshot and its deltas (the later incremental checkpoints) without building their state
//! in memory (I14: memory stays bounded). The disk engine uses this to bulk-load them.
//!
//! Validation is split up. `SnapshotLoader` checks the order and the digests of the chunks. The
//! engine must check the number of keys at the end. Sessions and leases are validated later, when
//! the engine opens the files that it has written.

use bytes::Bytes;
use synod_protocol::command::{KeyMetadata, Record};
use synod_protocol::{ClusterVersion, Slot};

use super::format::{Decoder, Encoder, Header, Item};
use super::loader::{SnapshotError, SnapshotLoader};
use super::session_merge::{Reread, SessionMerge};
use crate::storage::{KeylessSnapshot, RecordRef, Storage};

/// The main fields of the header of a snapshot or delta.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SnapshotHead {
    /// The state's applied slot.
    pub applied: Slot,
    /// The number of keys in the state.
    pub keys: u64,
}

impl SnapshotHead {
    /// Reads the header from the first chunk of a snapshot or delta. Returns `None` for any other
    /// chunk.
    pub fn of(chunk: &[u8]) -> Option<SnapshotHead> {
        let (mut decoder, _, _) = Decoder::new(chunk)?;
        let (Item::Header(header), _) = decoder.item()? else { return None };
        Some(SnapshotHead { applied: header.apply_state.applied, keys: header.keys })
    }
}

/// A storage that discards all keys, and holds only a count. The loader checks that its storage has
/// as many keys as the header states. So the splitter sets the count from each header, which makes
/// that check pass.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct KeyCount(u64);

/// One output of a [`SnapshotSplitter`].
#[derive(Debug)]
pub enum SplitPart<'a> {
    /// The cluster version that has been read so far. A later delta may raise it, but never lowers
    /// it.
    Version(ClusterVersion),
    /// The next chunk of the final state [without its keys](crate::StateSnapshot::without_keys).
    Metadata(Bytes),
    /// A change of a key. A deleted key has no record.
    Key(&'a [u8], Option<RecordRef<'a>>),
}

/// Splits a snapshot and its deltas into a stream of key changes, and the metadata: everything in
/// the final state except the keys.
///
/// The last delta holds all metadata, except for the sessions that it didn't change. The splitter
/// gets those by reading the snapshot and the earlier deltas again, a few sessions at a time.
pub struct SnapshotSplitter {
    /// The number of snapshots and deltas whose header hasn't been passed to `push` yet.
    remaining: usize,
    earlier_sessions: SessionMerge,
    /// The number of chunks that were passed to `push`.
    chunks: usize,
    /// Encodes the metadata. `None` once the metadata is complete.
    encoder: Option<Encoder>,
}

impl SnapshotSplitter {
    /// A splitter for a chain of `length` parts: one snapshot and its deltas.
    pub fn new(length: usize, metadata_chunk_bytes: u64) -> SnapshotSplitter {
        let encoder = Some(Encoder::new(0, 0, metadata_chunk_bytes));
        SnapshotSplitter {
            remaining: length,
            earlier_sessions: SessionMerge::new(length),
            chunks: 0,
            encoder,
        }
    }

    /// Validates the next chunk with `loader`, and passes the chunk's parts to `emit`.
    ///
    /// `reread` must return an already pushed chunk, given its number. Chunks are numbered from
    /// zero across the whole chain. If `reread` fails, the caller must discard all emitted parts.
    pub fn push(
        &mut self,
        loader: &mut SnapshotLoader<KeyCount>,
        chunk: &[u8],
        reread: &mut Reread<'_>,
        emit: &mut dyn FnMut(SplitPart<'_>),
    ) -> Result<(), SnapshotError> {
        if let Some(head) = SnapshotHead::of(chunk) {
            *loader.storage_mut() = KeyCount(head.keys);
            loader.skip_tables();
        }
        loader.push_chunk(chunk)?;
        if let Some(version) = loader.apply_state().version {
            emit(SplitPart::Version(version));
        }

        let (mut decoder, _, _) = Decoder::new(chunk).expect("the loader has decoded it");
        let mut first_session = None;
        while let Some((item, bytes)) = decoder.item() {
            self.remaining -= usize::from(matches!(item, Item::Header(_)));
            if self.remaining == 0 {
                self.merge_last(&item, bytes, reread, emit);
            } else if let Item::Session(id, _) | Item::SessionEnded(id) = item {
                first_session.get_or_insert(id);
            }

            if let Item::Key(key, record) = item {
                emit(SplitPart::Key(key, Some(record)));
            } else if let Item::KeyDeleted(key) = item {
                emit(SplitPart::Key(key, None));
            }
        }

        if let Some(first) = first_session {
            self.earlier_sessions.add_chunk(self.chunks, first);
        }
        self.chunks += 1;
        Ok(())
    }

    /// Adds an item of the last snapshot or delta in the chain to the metadata.
    fn merge_last(
        &mut self,
        item: &Item<'_>,
        bytes: &[u8],
        reread: &mut Reread<'_>,
        emit: &mut dyn FnMut(SplitPart<'_>),
    ) {
        let Some(encoder) = &mut self.encoder else { return };
        let mut write = |add: &dyn Fn(&mut Encoder) -> bool| {
            while !add(encoder) {
                emit(SplitPart::Metadata(encoder.take_chunk()));
            }
        };

        // Sessions must stay sorted, so first write the unchanged sessions that belong before this
        // item.
        if !matches!(item, Item::Header(_) | Item::Rights(_) | Item::Quota(_)) {
            let changed =
                if let Item::Session(id, _) | Item::SessionEnded(id) = item { Some(*id) } else { None };
            while let Some(unchanged) = self.earlier_sessions.next_before(changed, reread) {
                write(&|encoder| encoder.copy(&unchanged));
            }
        }

        if let Item::Header(header) = item {
            write(&|encoder| encoder.header(&Header { base: None, ..*header }));
        } else if matches!(item, Item::Key(..) | Item::KeyDeleted(_) | Item::End(..)) {
            write(&Encoder::end);
            emit(SplitPart::Metadata(encoder.take_chunk()));
            self.encoder = None;
        } else if !matches!(item, Item::SessionEnded(_)) {
            write(&|encoder| encoder.copy(bytes));
        }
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

#[cfg(test)]
mod tests {
    use synod_protocol::cluster::Limits;
    use synod_protocol::command::{BatchBuilder, Call, Command, Operation, SessionId};

    use super::*;
    use crate::{Cursor, MemoryStorage, StateMachine};

    fn apply(machine: &mut StateMachine<MemoryStorage>, command: Command<'_>) {
        let mut batch = BatchBuilder::default();
        batch.push(&command);
        machine.apply(machine.applied().next(), &batch.finish().0);
    }

    #[test]
    fn i10_the_sessions_of_a_chain_are_merged_whatever_each_delta_changes() {
        // Each of two deltas leaves alone, uses or closes each of three sessions.
        for mut choices in 0..3_usize.pow(6) {
            let limits = Limits::default();
            let mut machine = StateMachine::new(limits, MemoryStorage::default());
            machine.assume_quota(Some(1 << 20));
            (0..3).for_each(|nonce| apply(&mut machine, Command::Open { nonce }));

            let mut chain = vec![machine.snapshot().chunk(&Cursor::start(), 4_096)];
            for sequence in 1..=2 {
                let base = machine.snapshot().delta_base();
                for session in [1, 2, 3].map(|slot| SessionId { slot: Slot(slot), position: 0 }) {
                    if let Some(&operation) = [Operation::KeepAlive, Operation::Close].get(choices % 3) {
                        apply(&mut machine, Command::Call(Call { session, sequence, lowest: 1, operation }));
                    }
                    choices /= 3;
                }
                chain.push(machine.snapshot().delta_since(&base).chunk(&Cursor::start(), 4_096));
            }

            let mut splitter = SnapshotSplitter::new(chain.len(), 100);
            let mut merged = SnapshotLoader::new(limits, MemoryStorage::default());
            let mut emit = |part: SplitPart<'_>| {
                if let SplitPart::Metadata(chunk) = part {
                    merged.push_chunk(&chunk).unwrap();
                }
            };
            let mut checked = StateMachine::new(limits, KeyCount::default());
            let mut reread = |number: usize| Some(chain[number].bytes.clone());
            for chunk in &chain {
                let mut loader = SnapshotLoader::on_top_of(checked);
                splitter.push(&mut loader, &chunk.bytes, &mut reread, &mut emit).unwrap();
                checked = loader.finish().unwrap();
                assert_eq!(checked.memory_bytes(), 0, "I14: the sessions were loaded");
            }
            assert_eq!(merged.finish().unwrap(), machine);
        }
    }
}
