//! Stores the longest keys that Synod allows, which exceed the key limit of `lsm-tree` by up to two
//! bytes.
//!
//! The first [`STEM_BYTES`] of such a key are its *stem*, and the rest is its *tail*. The stem is
//! used as the tree's key. Its value is a *bucket*, which lists the tails of all keys with that
//! stem. For each tail, the bucket has an *address*: another key of the tree, under which the
//! record is stored. This two-level trie keeps the keys in order, and no entry holds more than one
//! record.
//!
//! Buckets are used only in a cluster whose `key_bytes` limit allows such keys. Releases before
//! 0.1.4 refuse to open the tree of such a cluster.

use std::collections::BTreeMap;
use std::io;
use std::ops::{Bound, RangeBounds};

use lsm_tree::{UserKey, UserValue};

use super::encoding::{self, Write};
use super::error::EngineError;
use super::internals::InternalValue;

/// The length of the longest key that `lsm-tree` supports.
pub(super) const STEM_BYTES: usize = u16::MAX as usize;
const MAX_TAIL_BYTES: usize = 2;
/// The length of the longest user key that the engine supports.
pub(super) const MAX_KEY_BYTES: u64 = encoding::MAX_KEY_BYTES + MAX_TAIL_BYTES as u64;

/// The prefix of all addresses. It sorts after all other keys of the tree.
const PREFIX: &[u8] = &[3];
/// An address consists of `PREFIX`, the number of the batch (the atomic write) that created it, and
/// a number within that batch.
const ADDRESS_BYTES: usize = 1 + 8 + 8;
/// The size of one key's entry in a bucket: its address, the length of its tail, and the padded
/// tail.
const MEMBER_BYTES: usize = ADDRESS_BYTES + 1 + MAX_TAIL_BYTES;

/// Maps each tail to the address of its record.
type Bucket = BTreeMap<Vec<u8>, Vec<u8>>;

fn decode(bytes: &[u8]) -> Bucket {
    let member = |bytes: &[u8; MEMBER_BYTES]| -> (Vec<u8>, Vec<u8>) {
        let (address, rest) = bytes.split_at(ADDRESS_BYTES);
        (rest[1..].iter().copied().take(rest[0].into()).collect(), address.to_vec())
    };
    bytes.as_chunks::<MEMBER_BYTES>().0.iter().map(member).collect()
}

fn encode(bucket: &Bucket) -> Vec<u8> {
    let mut bytes = Vec::new();
    for (tail, address) in bucket {
        assert!(tail.len() <= MAX_TAIL_BYTES, "the limits allow no key with a tail of {} bytes", tail.len());
        bytes.extend_from_slice(address);
        bytes.push(tail.len() as u8);
        bytes.extend_from_slice(tail);
        bytes.resize(bytes.len().next_multiple_of(MEMBER_BYTES), 0);
    }
    bytes
}

/// Unwraps the record that was read from an address in a bucket. A missing record means corruption.
pub(super) fn listed(found: Option<UserValue>) -> lsm_tree::Result<UserValue> {
    found.ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "a long key has no record").into())
}

/// The address of the record of `key`, if the `bucket` of its stem lists it.
pub(super) fn address_in(bucket: &[u8], key: &[u8]) -> Option<Vec<u8>> {
    decode(bucket).remove(&key[STEM_BYTES..])
}

/// The records of one batch's long keys. They are written at the end of the batch, because their
/// addresses sort last.
pub(super) struct LongRecords {
    batch: u64,
    by_address: BTreeMap<Vec<u8>, Option<Vec<u8>>>,
}

impl LongRecords {
    /// `batch` must differ from the number of every earlier batch of the tree, so that addresses
    /// are unique.
    pub(super) fn of_batch(batch: u64) -> LongRecords {
        LongRecords { batch, by_address: BTreeMap::new() }
    }

    /// Applies the writes to the keys of one stem. Returns the stem's new bucket, or `None` if the
    /// bucket is empty.
    pub(super) fn update(
        &mut self,
        bucket: Option<&[u8]>,
        writes: impl Iterator<Item = Write>,
    ) -> Option<Vec<u8>> {
        let mut bucket = decode(bucket.unwrap_or_default());
        for (key, value) in writes {
            let tail = &key[STEM_BYTES..];
            let address = bucket.remove(tail).unwrap_or_else(|| self.new_address());
            if value.is_some() {
                bucket.insert(tail.to_vec(), address.clone());
            }
            self.by_address.insert(address, value);
        }
        (!bucket.is_empty()).then(|| encode(&bucket))
    }

    fn new_address(&self) -> Vec<u8> {
        let number = self.by_address.len() as u64;
        [PREFIX, &self.batch.to_be_bytes()[..], &number.to_be_bytes()[..]].concat()
    }

    pub(super) fn into_writes(self) -> impl Iterator<Item = Write> {
        self.by_address.into_iter()
    }
}

/// Expands the buckets in a scan of the tree into their keys and records.
pub(super) struct Unpacker {
    first: Bound<UserKey>,
    /// The newest entry of the stem that was scanned last.
    stem: Option<InternalValue>,
    /// The keys of that stem that haven't been returned yet.
    rest: Bucket,
}

impl Unpacker {
    pub(super) fn new(first: Bound<UserKey>) -> Unpacker {
        Unpacker { first, stem: None, rest: Bucket::new() }
    }

    /// The bound at which the underlying scan must begin, so that it includes the bucket of the
    /// first key.
    pub(super) fn start(&self) -> Bound<UserKey> {
        match &self.first {
            Bound::Included(key) | Bound::Excluded(key) if key.len() >= STEM_BYTES => {
                Bound::Included(UserKey::from(&key[..STEM_BYTES]))
            }
            first => first.clone(),
        }
    }

    fn is_wanted(&self, key: &UserKey) -> bool {
        (self.first.clone(), Bound::<UserKey>::Unbounded).contains::<UserKey>(key)
    }

    /// Returns the next entry. `read` returns the record at an address.
    pub(super) fn advance(
        &mut self,
        scan: &mut impl Iterator<Item = Result<InternalValue, EngineError>>,
        read: impl Fn(&[u8]) -> Result<UserValue, EngineError>,
    ) -> Result<Option<InternalValue>, EngineError> {
        loop {
            while let (Some(stem), Some((tail, address))) = (&self.stem, self.rest.pop_first()) {
                let mut entry = stem.clone();
                entry.key.user_key = [&stem.key.user_key[..], &tail[..]].concat().into();
                if self.is_wanted(&entry.key.user_key) {
                    entry.value = read(&address)?;
                    return Ok(Some(entry));
                }
            }

            let Some(entry) = scan.next().transpose()? else { return Ok(None) };
            if entry.key.user_key.len() < STEM_BYTES {
                return Ok(Some(entry));
            }

            let is_outdated =
                self.stem.as_ref().is_some_and(|stem| stem.key.user_key[..] == entry.key.user_key[..]);
            if is_outdated {
                continue;
            }

            self.stem = Some(entry.clone());
            if !entry.key.is_tombstone() {
                self.rest = decode(&entry.value);
            } else if self.is_wanted(&entry.key.user_key) {
                // Yield the tombstone, as for ordinary keys. Skipping tombstones here could make a
                // single call take arbitrarily long.
                return Ok(Some(entry));
            }
        }
    }
}
