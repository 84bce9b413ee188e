//! The disk engine's key index. For each key, the LSM tree has a record with the value, and an
//! index entry without it. The entry holds the key's revisions and the length of its value. Counts
//! and keys-only lists read only the index, so their cost doesn't depend on the size of the values.
//!
//! Releases before 0.1.3 ignore the index. They can use a tree that has one, but they don't update
//! it, so the index may be outdated after a downgrade. To detect that, the index has a *seal*: a
//! hash of the checkpoint for which it is valid. If the seal doesn't match the current checkpoint,
//! scans read the records instead, and the next checkpoint rebuilds the index.

use bytes::{Buf, BufMut};
use synod_protocol::Revision;
use synod_protocol::command::KeyMetadata;
use synod_store::RecordRef;

use super::encoding;
use super::error::EngineError;

/// The tree's key for the seal.
pub(super) const SEAL_KEY: [u8; 2] = [0, 0];
/// The prefix of the tree's keys for index entries.
pub(super) const PREFIX: &[u8] = &[0, 1];
/// The length of the longest key that fits the index. A cluster that allows longer keys has no
/// index.
pub(super) const MAX_KEY_BYTES: u64 = encoding::MAX_KEY_BYTES - 1;
pub(super) const ENTRY_BYTES: usize = 28;

pub(super) fn encode(RecordRef { stamp, value }: RecordRef<'_>) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(ENTRY_BYTES);
    [stamp.created.0, stamp.modified.0, stamp.version]
        .into_iter()
        .for_each(|number| bytes.put_u64_le(number));
    bytes.put_u32_le(value.len() as u32);
    bytes
}

/// Decodes an index entry into a record whose value is a placeholder of the right length. That
/// value borrows from `zeros`, which grows as needed.
pub(super) fn decode<'a>(mut bytes: &[u8], zeros: &'a mut Vec<u8>) -> Result<RecordRef<'a>, EngineError> {
    if bytes.len() != ENTRY_BYTES {
        return Err(EngineError::Damaged("an entry of the key index is invalid".into()));
    }
    let [created, modified, version] = std::array::from_fn(|_| bytes.get_u64_le());
    let length = bytes.get_u32_le() as usize;
    zeros.resize(zeros.len().max(length), 0);
    Ok(RecordRef {
        stamp: KeyMetadata { created: Revision(created), modified: Revision(modified), version },
        value: &zeros[..length],
    })
}

#[cfg(test)]
mod tests {
    use std::ops::{Bound, ControlFlow};

    use synod_protocol::cluster::Limits;
    use synod_store::{Snapshot, StateMachine, Storage};

    use super::super::{DiskStorage, Options, open};
    use super::*;

    /// The keys and values that a scan without values shows.
    fn shown(machine: &StateMachine<DiskStorage>) -> Vec<u8> {
        let mut all = Vec::new();
        machine.storage().snapshot().without_values().scan(Bound::Unbounded, |key, record| {
            all.extend([key, record.value].concat());
            ControlFlow::Continue(())
        });
        all
    }

    #[test]
    fn an_index_that_an_older_release_has_left_outdated_is_not_read_but_made_anew() {
        let folder =
            std::env::current_exe().unwrap().with_file_name(format!("key-index-{}", std::process::id()));
        let reopen = || open(&folder, Limits::default(), Options::default()).unwrap();
        let save = |mut machine: StateMachine<DiskStorage>| {
            machine.storage().flusher().write_checkpoint(&machine.checkpoint()).unwrap()
        };
        save(reopen());
        let record = RecordRef {
            stamp: KeyMetadata { created: Revision(1), modified: Revision(1), version: 1 },
            value: b"v",
        };
        let left = [
            (SEAL_KEY.into(), Some(b"an earlier seal!".into())),
            ([PREFIX, b"gone"].concat(), Some(encode(record))),
            (encoding::record_key(b"new"), Some(encoding::encode(b"new", record))),
        ];
        reopen().into_storage().snapshot().tree().write(left.into_iter()).unwrap();
        assert_eq!(shown(&reopen()), b"newv");
        save(reopen());
        assert_eq!(shown(&reopen()), b"new\0");
        std::fs::remove_dir_all(&folder).unwrap();
    }
}
