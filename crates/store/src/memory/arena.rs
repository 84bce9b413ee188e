//! Records are stored one after the other in blocks. To free a block, its used records are moved
//! (log-structured memory: Rumble, Kejriwal, Ousterhout, FAST 2014).
//!
//! A record is overwritten in place if it keeps its length and no snapshot shares its block.
//! Otherwise a new record is written after the last one, and the old one is garbage. A record's
//! address is a plain number, not a counted reference, so snapshots cost nothing for each record.
//! The arena doesn't know which records are live. The storage does, by its cells: it releases
//! addresses, and moves used records out of a block.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;

use super::buffer::Buffer;
use super::cow_array::CowArray;
use super::record::{self, PackedRecord};
use crate::storage::RecordRef;

/// Bytes of a block: a 256th of all used bytes, within these bounds.
const MIN_BLOCK_BYTES: u64 = 4 << 10;
const MAX_BLOCK_BYTES: u64 = 512 << 10;
/// With more blocks than this, blocks grow beyond the upper bound.
const MAX_BLOCKS: u64 = 64 << 10;
/// Blocks of this size and more are mapped. In a smaller store, the heap reuses memory faster.
const MAPPED_BLOCK_BYTES: u64 = 128 << 10;
/// Bytes of freed blocks that deletes leave for reuse. They return the rest to the system.
const MIN_RECYCLED_BYTES: u64 = 4 << 20;
/// The cleaning credit, in bytes, that each appended or deleted byte earns: enough to keep up,
/// without a long pause. A byte that is overwritten in place earns one.
const CLEANING_CREDIT: u64 = 4;

/// A record's address: its block's number, and its offset in the block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Address {
    block: u32,
    offset: u32,
}

impl Address {
    /// The address in a cell without a record.
    pub(super) const NONE: Address = Address { block: u32::MAX, offset: u32::MAX };
}

/// Used bytes and length of a block. The open block has no length yet.
#[derive(Clone, Copy, Debug, Default)]
struct BlockUsage {
    used: u32,
    length: u32,
}

/// A full block.
type Block = Arc<Buffer>;

/// The blocks of a storage.
#[derive(Clone, Debug, Default)]
pub(super) struct Arena {
    /// Full blocks by their numbers. The open block and freed blocks are absent.
    full: CowArray<Option<Block>>,
    /// The usage of each block, by its number.
    usages: Vec<BlockUsage>,
    /// Numbers of freed blocks.
    free: Vec<u32>,
    /// Freed blocks, whose memory is reused once no snapshot shares them.
    recycled: VecDeque<Block>,
    recycled_bytes: u64,
    /// The block that takes new records, its number, and the bytes at which it is full. Empty if
    /// there is none.
    open: Buffer,
    open_number: u32,
    open_bytes: usize,
    /// Bytes of all records in use.
    used_bytes: u64,
    /// Bytes of all blocks.
    allocated_bytes: u64,
    /// The capacity of all full and recycled blocks, in bytes.
    capacity_bytes: u64,
    /// The cleaning credit: bytes of blocks that may be cleaned now.
    credit_bytes: u64,
}

impl Arena {
    /// Writes a record after the last one.
    pub(super) fn add(&mut self, cell: u32, key: &[u8], record: RecordRef<'_>) -> Address {
        let length = record::length(key, record.value);
        self.used_bytes += length as u64;
        self.allocated_bytes += length as u64;
        self.credit_bytes += CLEANING_CREDIT * length as u64;
        let block_bytes = self.block_bytes() as usize;
        if length > block_bytes / 2 {
            let mut alone = self.allocate(length);
            record::write(&mut alone, cell, key, record);
            let block = self.next_number();
            self.close(block, alone, length as u32);
            return Address { block, offset: 0 };
        }
        if !self.open.is_empty() && self.open.len() + length > self.open_bytes {
            let block = std::mem::take(&mut self.open);
            self.close(self.open_number, block, self.usages[self.open_number as usize].used);
        }
        if self.open.is_empty() {
            self.open_number = self.next_number();
            self.open_bytes = block_bytes;
            self.open = self.allocate(block_bytes);
        }
        let offset = self.open.len() as u32;
        record::write(&mut self.open, cell, key, record);
        self.usages[self.open_number as usize].used += length as u32;
        Address { block: self.open_number, offset }
    }

    /// Overwrites a record in place if possible. Returns whether it was.
    pub(super) fn rewrite(&mut self, at: Address, key: &[u8], record: RecordRef<'_>) -> bool {
        let length = record::length(key, record.value);
        if self.packed(at).length() != length {
            return false;
        }
        let block = if self.is_open(at) {
            Some(&mut self.open)
        } else {
            self.full.get_unshared(at.block as usize).and_then(Option::as_mut).and_then(Arc::get_mut)
        };
        let Some(block) = block else { return false };
        record::rewrite(&mut block[at.offset as usize..], key, record);
        self.credit_bytes += length as u64;
        true
    }

    /// Bytes of all records in use.
    pub(super) fn used_bytes(&self) -> u64 {
        self.used_bytes
    }

    /// Bytes of all blocks with their unused ends, also of those that are kept for reuse.
    pub(super) fn memory_bytes(&self) -> u64 {
        self.capacity_bytes + self.open.capacity() as u64
    }

    fn is_open(&self, at: Address) -> bool {
        at.block == self.open_number && !self.open.is_empty()
    }

    /// Memory for a block. Reuses that of a freed block if it fits: the kernel must clear new
    /// memory first.
    fn allocate(&mut self, bytes: usize) -> Buffer {
        if let Some(block) = self.recycled.front_mut().and_then(Arc::get_mut) {
            let mut block = std::mem::take(block);
            self.recycled.pop_front();
            self.recycled_bytes -= block.len() as u64;
            self.capacity_bytes -= block.capacity() as u64;
            block.clear();
            if (bytes..=2 * bytes).contains(&block.capacity()) {
                return block;
            }
        }
        if self.block_bytes() < MAPPED_BLOCK_BYTES { Buffer::on_heap(bytes) } else { Buffer::mapped(bytes) }
    }

    fn block_bytes(&self) -> u64 {
        let max = MAX_BLOCK_BYTES.max(self.used_bytes / MAX_BLOCKS);
        (self.used_bytes / 256).clamp(MIN_BLOCK_BYTES, max)
    }

    /// A number for a new block.
    fn next_number(&mut self) -> u32 {
        self.free.pop().unwrap_or_else(|| {
            self.usages.push(BlockUsage::default());
            u32::try_from(self.full.push()).expect("memory ends before there are 4 billion blocks")
        })
    }

    fn close(&mut self, number: u32, block: Buffer, used: u32) {
        self.capacity_bytes += block.capacity() as u64;
        self.usages[number as usize] = BlockUsage { used, length: block.len() as u32 };
        *self.full.get_mut(number as usize) = Some(Arc::new(block));
        if used == 0 {
            self.free_block(number);
        }
    }

    /// The record at this address isn't used any more.
    pub(super) fn release(&mut self, at: Address) {
        let length = self.packed(at).length();
        self.used_bytes -= length as u64;
        let usage = &mut self.usages[at.block as usize];
        usage.used -= length as u32;
        if usage.used == 0 && usage.length > 0 {
            self.free_block(at.block);
        }
    }

    /// Releases the record of a deleted key. The store shrinks, so its memory should too: a few
    /// blocks at a time, since returning one takes a system call.
    pub(super) fn delete(&mut self, at: Address) {
        self.credit_bytes += CLEANING_CREDIT * self.packed(at).length() as u64;
        self.release(at);
        for _ in 0..3 {
            if self.recycled_bytes > MIN_RECYCLED_BYTES {
                self.drop_recycled();
            }
        }
    }

    fn drop_recycled(&mut self) {
        let Some(block) = self.recycled.pop_front() else { return };
        self.recycled_bytes -= block.len() as u64;
        self.capacity_bytes -= block.capacity() as u64;
    }

    /// Frees a full block without used records.
    fn free_block(&mut self, number: u32) {
        let BlockUsage { length, .. } = std::mem::take(&mut self.usages[number as usize]);
        self.allocated_bytes -= u64::from(length);
        self.free.push(number);
        self.recycled_bytes += u64::from(length);
        self.recycled.extend(self.full.get_mut(number as usize).take());
        while self.recycled_bytes > self.used_bytes / 2 {
            self.drop_recycled();
        }
    }

    /// Chooses the full block with the lowest utilization for cleaning, if the garbage exceeds half
    /// of the used bytes plus `slack_bytes`. If a snapshot shares that block, waits until the
    /// garbage is twice the used bytes, since the block's memory stays allocated until the snapshot
    /// is dropped.
    pub(super) fn choose_victim(&mut self, slack_bytes: u64) -> Option<(u32, Block)> {
        let garbage_bytes = self.allocated_bytes - self.used_bytes;
        let slack_bytes = slack_bytes + self.open_bytes as u64;
        if garbage_bytes <= self.used_bytes / 2 + slack_bytes || self.credit_bytes < self.block_bytes() {
            return None;
        }
        self.credit_bytes = 0;
        let full = (0..).zip(&self.usages).filter(|(_, usage)| usage.length > 0);
        let share = |usage: &BlockUsage| (u64::from(usage.used) << 32) / u64::from(usage.length);
        let (number, _) = full.min_by_key(|(_, usage)| share(usage))?;
        let block = self.full.get(number as usize).clone()?;
        // The arena and this function hold one reference each.
        let is_shared = Arc::strong_count(&block) > 2;
        (!is_shared || garbage_bytes > 2 * self.used_bytes + slack_bytes).then_some((number, block))
    }

    /// All used records of a full block were moved: frees it.
    pub(super) fn free_cleaned(&mut self, number: u32) {
        let used = std::mem::take(&mut self.usages[number as usize].used);
        self.used_bytes -= u64::from(used);
        self.credit_bytes = 0;
        self.free_block(number);
    }

    /// The record at this address.
    #[inline(always)]
    pub(super) fn packed(&self, at: Address) -> PackedRecord<'_> {
        PackedRecord::at(self.bytes_from(at))
    }

    /// The rest of a block, from this address on.
    #[inline(always)]
    pub(super) fn bytes_from(&self, at: Address) -> &[u8] {
        let block = if self.is_open(at) { &self.open } else { full(&self.full, at.block) };
        &block[at.offset as usize..]
    }

    /// A part of a record, without a copy. Returns `None` if its block is still open.
    pub(super) fn shared(&self, at: Address, part: std::ops::Range<usize>) -> Option<Bytes> {
        let block = self.full.get(at.block as usize).clone()?;
        let from = at.offset as usize;
        Some(Bytes::from_owner(SharedBlock(block)).slice(from + part.start..from + part.end))
    }

    /// Bytes of all blocks, also of freed ones that are kept for reuse: on the heap, and mapped.
    #[cfg(test)]
    pub(super) fn held_bytes(&self) -> (usize, usize) {
        let blocks = self.full.iter().flatten().chain(&self.recycled);
        blocks.fold((0, 0), |(heap, mapped), block| match **block {
            Buffer::Heap(_) => (heap + block.capacity(), mapped),
            Buffer::Mapped(..) => (heap, mapped + block.capacity()),
        })
    }

    /// Bytes in use, and bytes allocated.
    #[cfg(test)]
    pub(super) fn totals(&self) -> (u64, u64) {
        (self.used_bytes, self.allocated_bytes)
    }

    /// Panics if a total is wrong. `used_bytes` is the right number of used bytes.
    #[cfg(test)]
    pub(super) fn check(&self, used_bytes: u64) {
        let numbers = 0..self.usages.len();
        let lengths = numbers.map(|number| self.full.get(number).as_ref().map_or(0, |block| block.len()));
        let lengths: Vec<usize> = lengths.collect();
        assert!(self.usages.iter().zip(&lengths).all(|(usage, length)| usage.length as usize == *length));
        let used = self.usages.iter().map(|usage| u64::from(usage.used)).sum();
        assert_eq!((self.used_bytes, used_bytes), (used, used));
        let allocated = lengths.iter().sum::<usize>() + self.open.len();
        assert_eq!(self.allocated_bytes, allocated as u64);
        let (heap, mapped) = self.held_bytes();
        assert_eq!(self.capacity_bytes, (heap + mapped) as u64);
        assert_eq!(self.recycled_bytes, self.recycled.iter().map(|block| block.len() as u64).sum::<u64>());
        assert!(
            self.recycled_bytes <= self.allocated_bytes,
            "memory to be used again isn't more than is in use"
        );
    }

    /// A copy-on-write snapshot of the blocks.
    pub(super) fn snapshot(&self) -> ArenaSnapshot {
        ArenaSnapshot {
            full: self.full.clone(),
            open: Bytes::copy_from_slice(&self.open),
            open_number: self.open_number,
        }
    }
}

#[inline]
fn full(blocks: &CowArray<Option<Block>>, number: u32) -> &Buffer {
    blocks.get(number as usize).as_ref().expect("a cell addresses an existing block")
}

/// A block that a reader shares.
struct SharedBlock(Block);

impl AsRef<[u8]> for SharedBlock {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

/// The records of a full block, each with its address.
pub(super) fn records(number: u32, block: &[u8]) -> impl Iterator<Item = (Address, PackedRecord<'_>)> {
    let mut offset = 0;
    std::iter::from_fn(move || {
        let bytes = block.get(offset..).filter(|bytes| !bytes.is_empty())?;
        let (at, packed) = (Address { block: number, offset: offset as u32 }, PackedRecord::at(bytes));
        offset += packed.length();
        Some((at, packed))
    })
}

/// The blocks at one moment.
#[derive(Clone)]
pub(super) struct ArenaSnapshot {
    full: CowArray<Option<Block>>,
    open: Bytes,
    open_number: u32,
}

impl ArenaSnapshot {
    /// The record at this address.
    #[inline]
    pub(super) fn packed(&self, at: Address) -> PackedRecord<'_> {
        let is_open = at.block == self.open_number && !self.open.is_empty();
        let block = if is_open { &self.open[..] } else { full(&self.full, at.block) };
        PackedRecord::at(&block[at.offset as usize..])
    }
}
