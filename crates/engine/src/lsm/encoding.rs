//! How the disk engine encodes a checkpoint as keys and values of its LSM tree. In the first
//! column, the digits are literal bytes.
//!
//! | key | value |
//! |---|---|
//! | `0` | the checkpoint's header: format, number of keys, number of metadata chunks |
//! | `0`, `0` | a hash that shows whether the [key index](super::key_index) is up to date |
//! | `0`, `1`, key | an entry of that index: created revision, modified revision, version, length of the value |
//! | `1`, number | a metadata chunk: a piece of the state other than the keys, such as sessions and leases |
//! | `2`, key | a record: checksum, created revision, modified revision, version, value |
//! | `3`, numbers | the record of a [key that is too long](super::long_keys) to be stored as `2`, key |

use bytes::{Buf, BufMut};
use synod_protocol::Revision;
use synod_protocol::command::KeyMetadata;
use synod_store::{Record, RecordRef};
use xxhash_rust::xxh3::{Xxh3, xxh3_64};

use super::error::EngineError;

/// The tree's key for the checkpoint header.
pub(super) const HEADER_KEY: [u8; 1] = [0];
/// The prefix of the tree's keys for records.
pub(super) const RECORDS: &[u8] = &[2];
/// The length of the longest user key that is stored directly. It is the key limit of `lsm-tree`,
/// minus the prefix byte.
pub(super) const MAX_KEY_BYTES: u64 = 65_534;

const FORMAT_VERSION: u64 = 1;
/// Bytes before the value in an encoded record.
const HEADER_BYTES: usize = 32;

/// A key with its new value, or with `None` if the key was deleted.
pub(super) type Write = (Vec<u8>, Option<Vec<u8>>);

/// The tree's key for a metadata chunk.
pub(super) fn metadata_key(number: u32) -> [u8; 5] {
    let [a, b, c, d] = number.to_be_bytes();
    [1, a, b, c, d]
}

/// Whether a key of the tree contains a user's key. This is true for records and for entries of the
/// key index.
pub(super) fn has_user_key(tree_key: &[u8]) -> bool {
    matches!(tree_key, [0, 1, ..] | [2, ..])
}

/// The tree's key for a record.
pub(super) fn record_key(key: &[u8]) -> Vec<u8> {
    [RECORDS, key].concat()
}

/// The header of the checkpoint that the tree holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct CheckpointHeader {
    /// The number of user keys.
    pub(super) keys: u64,
    /// The number of metadata chunks.
    pub(super) chunks: u32,
}

impl CheckpointHeader {
    pub(super) fn bytes(self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(HEADER_BYTES);
        [FORMAT_VERSION, self.keys, self.chunks.into()]
            .into_iter()
            .for_each(|number| bytes.put_u64_le(number));
        bytes.put_u64_le(xxh3_64(&bytes));
        bytes
    }

    pub(super) fn read(bytes: &[u8]) -> Result<CheckpointHeader, EngineError> {
        let damaged = || EngineError::Damaged("its checkpoint header is invalid".to_string());
        let (mut content, checksum) = bytes.split_last_chunk::<8>().ok_or_else(damaged)?;
        if content.len() != HEADER_BYTES - 8 || xxh3_64(content).to_le_bytes() != *checksum {
            return Err(damaged());
        }
        let [version, keys, chunks] = std::array::from_fn(|_| content.get_u64_le());
        let chunks = u32::try_from(chunks).ok().filter(|_| version == FORMAT_VERSION);
        Ok(CheckpointHeader { keys, chunks: chunks.ok_or_else(damaged)? })
    }
}

/// Encodes a record.
pub(super) fn encode(key: &[u8], record: RecordRef<'_>) -> Vec<u8> {
    let KeyMetadata { created, modified, version } = record.stamp;
    let mut bytes = Vec::with_capacity(HEADER_BYTES + record.value.len());
    [0, created.0, modified.0, version].into_iter().for_each(|number| bytes.put_u64_le(number));
    bytes.extend_from_slice(record.value);
    let checksum = checksum(key, &bytes[8..]);
    bytes[..8].copy_from_slice(&checksum.to_le_bytes());
    bytes
}

/// Decodes the record of `key`, and verifies its checksum. The error omits the key, because errors
/// end up in logs.
pub(super) fn decode(key: &[u8], bytes: &[u8]) -> Result<Record, EngineError> {
    borrow(key, bytes).map(RecordRef::to_record)
}

/// Like [`decode`], without a copy.
pub(super) fn borrow<'a>(key: &[u8], bytes: &'a [u8]) -> Result<RecordRef<'a>, EngineError> {
    read(key, bytes).ok_or_else(|| EngineError::Damaged("checksum mismatch in a record".into()))
}

/// The user's value within an entry of the tree, without verifying the checksum. It is empty if the
/// entry isn't a record.
pub(super) fn user_value<'a>(tree_key: &[u8], bytes: &'a [u8]) -> &'a [u8] {
    if tree_key < RECORDS { &[] } else { bytes.get(HEADER_BYTES..).unwrap_or_default() }
}

fn read<'a>(key: &[u8], mut bytes: &'a [u8]) -> Option<RecordRef<'a>> {
    if bytes.len() < HEADER_BYTES || bytes.get_u64_le() != checksum(key, bytes) {
        return None;
    }
    let (created, modified) = (Revision(bytes.get_u64_le()), Revision(bytes.get_u64_le()));
    let stamp = KeyMetadata { created, modified, version: bytes.get_u64_le() };
    Some(RecordRef { stamp, value: bytes })
}

fn checksum(key: &[u8], rest: &[u8]) -> u64 {
    let mut hash = Xxh3::new();
    hash.update(&(key.len() as u64).to_le_bytes());
    hash.update(key);
    hash.update(rest);
    hash.digest()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_is_read_back_and_every_changed_bit_is_noticed() {
        let stamp = KeyMetadata { created: Revision(1), modified: Revision(7), version: 3 };
        let record = Record { stamp, value: "value".into(), lease: None };
        let bytes = encode(b"key", RecordRef::of(&record));
        assert_eq!(read(b"key", &bytes), Some(RecordRef::of(&record)));
        assert_eq!(read(b"kez", &bytes), None, "a record of another key");
        for bit in 0..8 * bytes.len() {
            let mut damaged = bytes.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(read(b"key", &damaged), None, "bit {bit}");
        }
        for cut in 0..bytes.len() {
            assert_eq!(read(b"key", &bytes[..cut]), None, "cut at {cut}");
        }
        let error = decode(b"hidden", &bytes).unwrap_err().to_string();
        assert!(!error.contains("hidden") && !error.contains("value"), "{error}");
    }

    #[test]
    fn a_checkpoint_header_is_read_back_and_every_changed_bit_is_noticed() {
        let header = CheckpointHeader { keys: 5, chunks: 2 };
        let bytes = header.bytes();
        assert_eq!(CheckpointHeader::read(&bytes).unwrap(), header);
        for bit in 0..8 * bytes.len() {
            let mut damaged = bytes.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert!(CheckpointHeader::read(&damaged).is_err(), "bit {bit}");
        }
        assert!((0..bytes.len()).all(|cut| CheckpointHeader::read(&bytes[..cut]).is_err()));
    }
}
