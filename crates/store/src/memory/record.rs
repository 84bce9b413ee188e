//! A record in memory: its cell, key, metadata and value in one run of bytes.
//!
//! ```text
//! cell: u32, key length: u32, value length: u32, created, modified, version: u64 each, key, value
//! ```

use std::hint::black_box;
use std::ops::ControlFlow;

use synod_protocol::Revision;
use synod_protocol::command::KeyMetadata;

use super::buffer::Buffer;
use crate::storage::RecordRef;

/// How many records are looked up together.
pub(super) const BATCH: usize = 16;
/// Where the metadata begins.
const STAMP: usize = 12;
/// Where the key begins.
const KEY: usize = STAMP + 24;
/// The size of a CPU cache line, in bytes.
const CACHE_LINE: usize = 64;
/// The maximum number of bytes of a record that are read ahead.
const PREFETCH_BYTES: usize = 1 << 10;

fn stamp_bytes(stamp: KeyMetadata) -> [u8; 24] {
    let mut bytes = [0; 24];
    for (at, number) in [stamp.created.0, stamp.modified.0, stamp.version].into_iter().enumerate() {
        bytes[8 * at..8 * at + 8].copy_from_slice(&number.to_le_bytes());
    }
    bytes
}

/// Appends a record to `block`.
pub(super) fn write(block: &mut Buffer, cell: u32, key: &[u8], record: RecordRef<'_>) {
    let length = |bytes: &[u8]| u32::try_from(bytes.len()).expect("limits keep keys and values under 4 GiB");
    let mut head = [0; KEY];
    for (at, number) in [cell, length(key), length(record.value)].into_iter().enumerate() {
        head[4 * at..4 * at + 4].copy_from_slice(&number.to_le_bytes());
    }
    head[STAMP..].copy_from_slice(&stamp_bytes(record.stamp));
    block.extend_from_slice(&head);
    block.extend_from_slice(key);
    block.extend_from_slice(record.value);
}

/// Overwrites the metadata and the value of the record at the start of `bytes`. The new value has
/// the same length.
pub(super) fn rewrite(bytes: &mut [u8], key: &[u8], record: RecordRef<'_>) {
    let value = KEY + key.len();
    bytes[STAMP..KEY].copy_from_slice(&stamp_bytes(record.stamp));
    bytes[value..value + record.value.len()].copy_from_slice(record.value);
}

/// The bytes that a record takes.
pub(super) fn length(key: &[u8], value: &[u8]) -> usize {
    KEY + key.len() + value.len()
}

/// A record in its block.
#[derive(Clone, Copy)]
pub(super) struct PackedRecord<'a> {
    head: &'a [u8; KEY],
    /// The key, then the value.
    rest: &'a [u8],
}

impl<'a> PackedRecord<'a> {
    /// The record at the start of `bytes`. Other records may follow.
    #[inline]
    pub(super) fn at(bytes: &'a [u8]) -> PackedRecord<'a> {
        let (head, behind) = bytes.split_first_chunk().expect("a record begins at the address in its cell");
        let alone = PackedRecord { head, rest: &[] };
        PackedRecord { rest: &behind[..alone.key_length() + alone.value_length()], ..alone }
    }

    #[inline]
    fn short(self, at: usize) -> u32 {
        u32::from_le_bytes([self.head[at], self.head[at + 1], self.head[at + 2], self.head[at + 3]])
    }

    #[inline(always)]
    fn long(self, at: usize) -> u64 {
        u64::from(self.short(at)) | u64::from(self.short(at + 4)) << 32
    }

    /// The cell of its key.
    pub(super) fn cell(self) -> u32 {
        self.short(0)
    }

    #[inline]
    fn key_length(self) -> usize {
        self.short(4) as usize
    }

    #[inline]
    fn value_length(self) -> usize {
        self.short(8) as usize
    }

    /// The bytes that it takes.
    pub(super) fn length(self) -> usize {
        KEY + self.rest.len()
    }

    #[inline]
    pub(super) fn stamp(self) -> KeyMetadata {
        KeyMetadata {
            created: Revision(self.long(STAMP)),
            modified: Revision(self.long(STAMP + 8)),
            version: self.long(STAMP + 16),
        }
    }

    #[inline]
    pub(super) fn key(self) -> &'a [u8] {
        &self.rest[..self.key_length()]
    }

    #[inline]
    pub(super) fn record(self) -> RecordRef<'a> {
        RecordRef { stamp: self.stamp(), value: &self.rest[self.key_length()..] }
    }

    /// Reads a byte of each cache line, so that the record is in the cache when it is needed.
    pub(super) fn touch(self) -> u8 {
        let (mut sum, mut near) = (self.head[KEY - 1], &self.rest[..self.rest.len().min(PREFETCH_BYTES)]);
        while let Some((before, line)) = near.split_last_chunk::<CACHE_LINE>() {
            (sum, near) = (sum ^ line[CACHE_LINE - 1], before);
        }
        sum ^ near.last().unwrap_or(&0)
    }

    /// The same without the value, which a scan may not want.
    #[inline]
    fn touch_key(self) -> u8 {
        PackedRecord { rest: self.key(), ..self }.touch()
    }
}

/// Visits records until the visitor breaks. Touches several at once, so that their cache misses
/// overlap.
pub(super) fn visit_records<'a>(
    mut records: impl Iterator<Item = PackedRecord<'a>>,
    mut visit: impl FnMut(&[u8], RecordRef<'_>) -> ControlFlow<()>,
) {
    loop {
        let batch: [Option<PackedRecord<'a>>; BATCH] = std::array::from_fn(|_| records.next());
        black_box(batch.iter().flatten().fold(0, |sum, packed| sum ^ packed.touch_key()));
        for packed in batch {
            if packed.is_none_or(|packed| visit(packed.key(), packed.record()).is_break()) {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn written_and_overwritten_records_are_read_back() {
        let stamp = |revision| KeyMetadata {
            created: Revision(revision),
            modified: Revision(u64::MAX - revision),
            version: revision << 32,
        };
        let parts: [(&[u8], &[u8]); 4] =
            [(b"", b""), (b"key", b""), (b"", b"value"), (b"key", &[7; 3 * PREFETCH_BYTES])];
        let mut block = Buffer::mapped(4 * PREFETCH_BYTES);
        for (cell, (key, value)) in (0..).zip(parts) {
            write(&mut block, cell, key, RecordRef { stamp: stamp(1), value });
        }
        for revision in [1, 2] {
            let mut offset = 0;
            for (cell, (key, value)) in (0..).zip(parts) {
                let value: Vec<u8> = value.iter().map(|byte| byte ^ revision as u8).collect();
                let record = RecordRef { stamp: stamp(revision), value: &value };
                rewrite(&mut block[offset..], key, record);
                let packed = PackedRecord::at(&block[offset..]);
                assert_eq!((packed.cell(), packed.key(), packed.record()), (cell, key, record));
                assert_eq!(packed.length(), length(key, &value));
                packed.touch();
                offset += packed.length();
            }
            assert_eq!(offset, block.len());
        }
    }
}
