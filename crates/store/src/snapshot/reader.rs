//! Streams the records of a snapshot chunk by chunk, without building a state. Backups use it.
//!
//! The reader holds the records of only one chunk at a time. It keeps the rest of the state in
//! memory, such as the sessions, leases and users. It makes the same checks as [`SnapshotLoader`],
//! with two exceptions. It doesn't check the cluster's `[limits]` settings, which it may not know,
//! and it accepts a cluster version that is too new for this release.

use std::collections::BTreeMap;

use bytes::Bytes;
use synod_protocol::command::{KeyMetadata, Record};
use synod_protocol::rights::Rights;
use synod_protocol::{LeaseId, Lineage, Revision, Slot};

use super::SnapshotOrigin;
use super::loader::{SnapshotError, SnapshotLoader};
use crate::storage::{KeylessSnapshot, RecordRef, Storage};

/// Reads the chunks of a snapshot, from the first one on.
#[derive(Debug)]
pub struct SnapshotReader(SnapshotLoader<RecordSink>);

/// The summary of a snapshot that has been read completely.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SnapshotSummary {
    /// The slot of the state.
    pub applied: Slot,
    /// The state hash at that slot.
    pub chain: u64,
    /// The revision of the last mutation.
    pub revision: Revision,
    /// How many keys there are.
    pub keys: u64,
    /// Whether a backup was being restored when the snapshot was taken. If so, the state is
    /// incomplete.
    pub restoring: bool,
}

impl SnapshotReader {
    /// A reader that expects the first chunk.
    pub fn new() -> SnapshotReader {
        SnapshotReader(SnapshotLoader::without_limits(RecordSink::default()))
    }

    /// A reader that expects a [keyless snapshot](crate::StateMachine::keyless_snapshot), whose
    /// header counts the keys but which contains none of them.
    pub fn keyless() -> SnapshotReader {
        SnapshotReader(SnapshotLoader::without_limits(RecordSink::default()).expecting_no_keys())
    }

    /// Reads the next chunk. Returns its keys and records, in order.
    pub fn read_chunk(&mut self, chunk: &[u8]) -> Result<Vec<(Bytes, Record)>, SnapshotError> {
        self.0.push_chunk(chunk)?;
        let mut records = std::mem::take(&mut self.0.storage_mut().records);
        records.iter_mut().for_each(|(key, record)| record.lease = self.0.leases().lease_of(key));
        Ok(records)
    }

    /// Every lease with its time to live in milliseconds. Known once the first key has been read.
    pub fn leases(&self) -> BTreeMap<LeaseId, u64> {
        self.0.leases().iter_after(None).map(|(id, lease)| (id, lease.ttl_ms)).collect()
    }

    /// Every user and role. Known once the first key has been read.
    pub fn rights(&self) -> &Rights {
        self.0.authorizer().rights()
    }

    /// The bcrypt hashes of the passwords, which are needed to export a snapshot in etcd's format.
    /// Known once the first key has been read.
    pub fn etcd_passwords(&self) -> Vec<synod_protocol::rights::EtcdPassword> {
        self.0.authorizer().etcd_passwords().collect()
    }

    /// The storage quota in bytes, if one is set. Known once the first key has been read.
    pub fn quota_bytes(&self) -> Option<u64> {
        self.0.authorizer().quota_usage().map(|total| total.most_bytes)
    }

    /// The maximum size of a value in bytes, if a command has raised it, and otherwise 0. Known
    /// once the first key has been read.
    pub fn raised_value_bytes(&self) -> u64 {
        self.0.apply_state().raised_value_bytes
    }

    /// See [`StateMachine::time_us`](crate::StateMachine::time_us). Known once the first key has
    /// been read.
    pub fn time_us(&self) -> Option<u64> {
        self.0.apply_state().time()
    }

    /// The snapshot's origin. Known once the first key has been read.
    pub fn origin(&self) -> SnapshotOrigin {
        self.0.origin()
    }

    /// See [`StateMachine::lineage`](crate::StateMachine::lineage). Known once the first key has
    /// been read.
    pub fn lineage(&self) -> Option<Lineage> {
        self.0.apply_state().lineage
    }

    /// See [`StateMachine::is_restored`](crate::StateMachine::is_restored). Known once the first
    /// key has been read.
    pub fn is_restored(&self) -> bool {
        self.0.apply_state().is_restored
    }

    /// The slot of the state. `None` before the first chunk.
    pub fn applied(&self) -> Option<Slot> {
        self.0.applied()
    }

    /// The revision of the state; known after the first chunk.
    pub fn revision(&self) -> Revision {
        self.0.apply_state().revision
    }

    /// Returns a summary of the snapshot. Fails if the last chunk is missing.
    pub fn finish(self) -> Result<SnapshotSummary, SnapshotError> {
        let machine = self.0.finish()?;
        Ok(SnapshotSummary {
            applied: machine.applied(),
            chain: machine.state_hash(),
            revision: machine.revision(),
            keys: machine.storage().len(),
            restoring: machine.is_restoring(),
        })
    }
}

impl Default for SnapshotReader {
    fn default() -> Self {
        SnapshotReader::new()
    }
}

/// A `Storage` that stores nothing permanently. It counts the keys, and buffers their records until
/// `read_chunk` takes them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct RecordSink {
    count: u64,
    records: Vec<(Bytes, Record)>,
}

impl Storage for RecordSink {
    type Snapshot = KeylessSnapshot;

    fn get(&self, _key: &[u8]) -> Option<Record> {
        None
    }

    fn put(
        &mut self,
        key: &[u8],
        value: &[u8],
        stamp: impl FnOnce(Option<RecordRef<'_>>) -> KeyMetadata,
    ) -> KeyMetadata {
        let stamp = stamp(None);
        self.count += 1;
        self.records.push((Bytes::copy_from_slice(key), RecordRef { stamp, value }.to_record()));
        stamp
    }

    fn delete(&mut self, _key: &[u8], _see: impl FnOnce(RecordRef<'_>)) -> bool {
        false
    }

    fn len(&self) -> u64 {
        self.count
    }

    fn bytes(&self) -> u64 {
        0
    }

    fn snapshot(&self) -> KeylessSnapshot {
        KeylessSnapshot(self.count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Cursor, MemoryStorage, StateMachine};
    use synod_protocol::cluster::Limits;
    use synod_protocol::command::{BatchBuilder, Call, Command, Operation, SessionId};

    fn chunks() -> (StateMachine<MemoryStorage>, Vec<Bytes>) {
        let limits = Limits { key_bytes: 9, ..Limits::default() };
        let mut machine = StateMachine::new(limits, MemoryStorage::default());
        let session = SessionId { slot: Slot(1), position: 0 };
        let mut batch = BatchBuilder::default();
        batch.push(&Command::Open { nonce: 1 });
        let put = |key: &'static [u8]| Operation::Put { key, value: b"some value" };
        let operations =
            [put(b"b"), put(b"a"), put(b"b"), put(b"c"), Operation::Delete { key: b"c".as_slice() }];
        for (sequence, operation) in (1..).zip(operations) {
            batch.push(&Command::Call(Call { session, sequence, lowest: 1, operation }));
        }
        machine.apply(Slot(1), &batch.finish().0);
        let (snapshot, mut at, mut chunks) = (machine.snapshot(), Some(Cursor::start()), Vec::new());
        while let Some(cursor) = at {
            let chunk = snapshot.chunk(&cursor, 60);
            chunks.push(chunk.bytes);
            at = chunk.next;
        }
        (machine, chunks)
    }

    #[test]
    fn i10_a_snapshot_is_read_in_order_whatever_its_limits_were() {
        let (machine, chunks) = chunks();
        assert!(chunks.len() > 2, "it takes several chunks");
        let mut reader = SnapshotReader::new();
        let mut records = Vec::new();
        for chunk in &chunks {
            records.extend(reader.read_chunk(chunk).unwrap());
            assert_eq!(reader.applied(), Some(Slot(1)));
        }
        let expected = [&b"a"[..], b"b"].map(|key| (Bytes::from_static(key), machine.get(key).unwrap()));
        assert_eq!(records, expected);
        let (applied, chain, revision) = (Slot(1), machine.state_hash(), Revision(5));
        let summary = SnapshotSummary { applied, chain, revision, keys: 2, restoring: false };
        assert_eq!(reader.finish(), Ok(summary));
    }

    #[test]
    fn i12_a_snapshot_without_its_end_or_with_a_chunk_missing_is_refused() {
        let (_, chunks) = chunks();
        let mut cut = SnapshotReader::new();
        chunks[..chunks.len() - 1].iter().for_each(|chunk| drop(cut.read_chunk(chunk).unwrap()));
        assert!(matches!(cut.finish(), Err(SnapshotError::Incomplete { .. })));
        let mut missing = SnapshotReader::new();
        missing.read_chunk(&chunks[0]).unwrap();
        assert!(matches!(missing.read_chunk(&chunks[2]), Err(SnapshotError::OutOfOrder { .. })));
    }
}
