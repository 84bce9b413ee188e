//! The blocks of the history's index. A block is a sorted list of *items*, each of which is a key
//! with a payload.
//!
//! As in LevelDB, an item omits the prefix that its key shares with the key before it. It also
//! omits the shared suffix, because keys such as `/nodes/17/status` differ in the middle.
//!
//! ```text
//! block  length, checksum, items
//! item   lengths of the shared prefix, shared suffix, middle and payload; middle; payload
//! ```
//!
//! The checksum is verified whenever a block is read from disk (I12: corruption is detected).

use std::ops::Range;

use bytes::{Buf, BufMut, Bytes};
use twox_hash::XxHash3_64;

use super::entry::{put_number, take_number};

pub(super) const HEADER_BYTES: usize = 16;
/// Keys are first compared in chunks of this many bytes, which is faster than byte by byte.
const CHUNK_BYTES: usize = 8;

/// The length of the block at the start of `bytes`, including its header.
pub(super) fn block_bytes(mut bytes: &[u8]) -> usize {
    bytes.get_u64_le() as usize
}

/// Whether a whole block matches its checksum.
pub(super) fn is_intact(block: &[u8]) -> bool {
    (&block[8..]).get_u64_le() == XxHash3_64::oneshot(&block[HEADER_BYTES..])
}

pub(super) fn common_prefix(one: &[u8], other: &[u8]) -> usize {
    let mut whole = 0;
    for (one, other) in one.as_chunks::<CHUNK_BYTES>().0.iter().zip(other.as_chunks::<CHUNK_BYTES>().0) {
        let different_bits = u64::from_le_bytes(*one) ^ u64::from_le_bytes(*other);
        if different_bits != 0 {
            return whole + different_bits.trailing_zeros() as usize / 8;
        }
        whole += CHUNK_BYTES;
    }
    whole + one[whole..].iter().zip(&other[whole..]).take_while(|(one, other)| one == other).count()
}

fn common_suffix(one: &[u8], other: &[u8]) -> usize {
    let chunks = one.as_rchunks::<CHUNK_BYTES>().1.iter().rev();
    let chunks = chunks.zip(other.as_rchunks::<CHUNK_BYTES>().1.iter().rev());
    let whole = chunks.take_while(|(one, other)| one == other).count() * CHUNK_BYTES;

    let rest = one[..one.len() - whole].iter().rev().zip(other[..other.len() - whole].iter().rev());
    whole + rest.take_while(|(one, other)| one == other).count()
}

#[derive(Default)]
pub(super) struct BlockWriter {
    items: Vec<u8>,
    last_key: Vec<u8>,
    first_key_bytes: usize,
}

impl BlockWriter {
    /// The size of the items, without the first key. That key is stored whole, so a long key would
    /// otherwise fill every block by itself, and share nothing with other keys.
    pub(super) fn bytes(&self) -> usize {
        self.items.len() - self.first_key_bytes
    }

    pub(super) fn push(&mut self, key: &[u8], payload: &[u8]) {
        if self.items.is_empty() {
            self.first_key_bytes = key.len();
        }

        let prefix = common_prefix(&self.last_key, key);
        let suffix = common_suffix(&self.last_key[prefix..], &key[prefix..]);
        let middle = &key[prefix..key.len() - suffix];
        for number in [prefix, suffix, middle.len(), payload.len()] {
            put_number(&mut self.items, number as u64);
        }
        self.items.extend_from_slice(middle);
        self.items.extend_from_slice(payload);

        self.last_key.clear();
        self.last_key.extend_from_slice(key);
    }

    /// Appends the block to `out`, and begins a new one.
    pub(super) fn finish(&mut self, out: &mut Vec<u8>) {
        out.put_u64_le((HEADER_BYTES + self.items.len()) as u64);
        out.put_u64_le(XxHash3_64::oneshot(&self.items));
        out.append(&mut self.items);
        self.last_key.clear();
        self.first_key_bytes = 0;
    }
}

/// Reads the items of an intact block in order. It starts before the first item.
#[derive(Default)]
pub(super) struct BlockReader {
    items: Bytes,
    key: Vec<u8>,
    /// Where the current item's payload is in `items`. The next item follows it.
    payload: Range<usize>,
}

impl BlockReader {
    /// `items` is a block without its header.
    pub(super) fn new(items: Bytes) -> BlockReader {
        BlockReader { items, key: Vec::new(), payload: 0..0 }
    }

    pub(super) fn key(&self) -> &[u8] {
        &self.key
    }

    pub(super) fn payload(&self) -> &[u8] {
        &self.items[self.payload.clone()]
    }

    /// Moves to the next item. Returns false at the end of the block.
    pub(super) fn advance(&mut self) -> bool {
        let mut rest = &self.items[self.payload.end..];
        if rest.is_empty() {
            return false;
        }

        let [prefix, suffix, middle, payload] = [(); 4].map(|()| take_number(&mut rest) as usize);
        let replaced = prefix..self.key.len() - suffix;
        if replaced.len() == middle {
            self.key[replaced].copy_from_slice(&rest[..middle]);
        } else {
            self.key.splice(replaced, rest[..middle].iter().copied());
        }

        let start = self.items.len() - rest.len() + middle;
        self.payload = start..start + payload;
        true
    }
}

#[test]
fn the_common_prefix_ends_at_the_first_difference_or_with_the_shorter_key() {
    let key = [7; 3 * CHUNK_BYTES + 3];
    for shared in 0..key.len() {
        assert_eq!(common_prefix(&key, &key[..shared]), shared);
        for bit in [0x01, 0x80] {
            let mut other = key;
            other[shared..].iter_mut().for_each(|byte| *byte ^= bit);
            assert_eq!(common_prefix(&key, &other), shared);
        }
    }
}
