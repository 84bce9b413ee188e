//! A run of the history's index: the changes of consecutive pages, sorted by key and then by time.
//!
//! Like an SSTable, a run consists of blocks of entries and a directory. The directory is one more
//! block, which lists the last key and the offset of every other block. A block begins with its
//! length and its checksum. The checksum is verified whenever the block is read from disk (I12:
//! corruption is detected).

use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes};
use synod_protocol::message::KeyRange;
use synod_protocol::metamorphic::Cap;

use super::IndexReader;
use super::entry::{RawEntry, checksum, put_change, put_entry};
use crate::history::holes::overlaps;
use crate::history::{HistoryEntry, HistoryPosition, HistoryReadError, HistoryStore, Page};

/// The size in bytes at which a block is closed.
const BLOCK_BYTES: Cap<usize> = Cap::size(4 << 10, 1..=200);
const HEADER_BYTES: usize = 16;

#[derive(Clone, Debug)]
pub(crate) struct Run {
    pub(super) from: HistoryPosition,
    pub(super) to: HistoryPosition,
    /// The run's level in the LSM tree: 0 for a single page, and otherwise one more than the
    /// highest tier that was merged into it.
    pub(super) tier: u32,
    pub(super) changes: u64,
    /// Whether no change creates or deletes a key.
    pub(crate) has_only_updates: bool,
    /// The smallest range that contains all keys of the run.
    keys: KeyRange,
    pub(super) bytes: u64,
    /// The offset of the directory.
    directory: usize,
    contents: Contents,
}

#[derive(Clone, Debug)]
enum Contents {
    Resident(Bytes),
    /// The history store holds the contents under this number.
    Spilled(u64),
}

impl Run {
    /// Indexes the changes of a page between the positions `from` and `to`.
    pub(super) fn of_page(page: &Page, from: HistoryPosition, to: HistoryPosition) -> Run {
        let mut encoded = Vec::new();
        for (at, entry) in page.entries().filter(|(at, _)| (from.spot..to.spot).contains(&at.spot)) {
            if let HistoryEntry::Change(change) = entry {
                put_change(&mut encoded, at, change, &page.body);
            }
        }
        Run::build(from, to, 0, RawEntry::all(&encoded).collect())
    }

    /// Combines adjacent runs that are in memory, oldest first.
    pub(super) fn merge(parts: &[Arc<Run>]) -> Run {
        let mut entries = Vec::with_capacity(parts.iter().map(|part| part.changes as usize).sum());
        let mut tier = 0;
        for part in parts {
            let Contents::Resident(contents) = &part.contents else { unreachable!("{part:?} is on disk") };
            let mut blocks = &contents[..part.directory];
            while !blocks.is_empty() {
                let (block, rest) = blocks.split_at(block_bytes(blocks));
                entries.extend(RawEntry::all(&block[HEADER_BYTES..]));
                blocks = rest;
            }
            tier = tier.max(part.tier + 1);
        }
        Run::build(parts[0].from, parts[parts.len() - 1].to, tier, entries)
    }

    fn build(from: HistoryPosition, to: HistoryPosition, tier: u32, mut entries: Vec<RawEntry<'_>>) -> Run {
        // The sort must be stable, to keep each key's changes in order. It is also fast in a merge,
        // where the input consists of sorted stretches.
        entries.sort_by_key(|entry| entry.key);

        let entry_bytes: usize = entries.iter().map(|entry| entry.bytes.len()).sum();
        let mut contents = Vec::with_capacity(entry_bytes + entry_bytes / 32 + 128);
        let mut directory = Vec::new();
        let mut block = Vec::new();
        for (count, entry) in (1..).zip(&entries) {
            block.extend_from_slice(entry.bytes);
            if block.len() >= BLOCK_BYTES.get() || count == entries.len() {
                put_entry(&mut directory, entry.key, std::iter::once(contents.len() as u64));
                put_block(&mut contents, &block);
                block.clear();
            }
        }
        let directory_offset = contents.len();
        put_block(&mut contents, &directory);
        contents.shrink_to_fit();

        let keys = entries.first().zip(entries.last()).map_or(KeyRange::none(), |(first, last)| {
            KeyRange::range(first.key.to_vec(), [last.key, &[0]].concat())
        });
        Run {
            from,
            to,
            tier,
            changes: entries.len() as u64,
            has_only_updates: entries.iter().all(|entry| entry.is_update()),
            keys,
            bytes: contents.len() as u64,
            directory: directory_offset,
            contents: Contents::Resident(contents.into()),
        }
    }

    pub(super) fn is_resident(&self) -> bool {
        matches!(self.contents, Contents::Resident(_))
    }

    /// Writes this run to the store, and returns a copy that refers to the stored contents. `None`
    /// if the store keeps no runs, or the run isn't in memory.
    pub(super) fn spill(&self, store: &dyn HistoryStore) -> Option<Run> {
        let Contents::Resident(contents) = &self.contents else { return None };
        let number = store.put_index(contents.clone(), self.to.spot)?;
        Some(Run { contents: Contents::Spilled(number), ..self.clone() })
    }

    pub(super) fn may_contain(&self, keys: &KeyRange) -> bool {
        overlaps(&self.keys, keys)
    }

    pub(super) fn is_within(&self, keys: &KeyRange) -> bool {
        keys.first <= self.keys.first && (keys.end.is_none() || self.keys.end <= keys.end)
    }

    /// The entries of the block at `offset`. `None` if they are corrupt or can't be read.
    fn block(&self, offset: usize, store: Option<&dyn HistoryStore>) -> Option<Bytes> {
        let number = match &self.contents {
            Contents::Resident(contents) => {
                return Some(
                    contents.slice(offset + HEADER_BYTES..offset + block_bytes(&contents[offset..])),
                );
            }
            Contents::Spilled(number) => *number,
        };

        // The block's length is unknown until its header is read, so guess it. A second read is
        // needed only if the block ends with a long key.
        let rest = self.bytes as usize - offset;
        let guess = if offset == self.directory { rest } else { rest.min(BLOCK_BYTES.get() + 512) };
        let store = store?;
        let mut block = store.read_index(number, offset..offset + guess)?;
        let length = block_bytes(&block);
        if !(HEADER_BYTES..=rest).contains(&length) {
            store.on_corrupt_index(number);
            return None;
        }
        if length > guess {
            block = store.read_index(number, offset..offset + length)?;
        }

        let entries = block.slice(HEADER_BYTES..length);
        if (&block[8..]).get_u64_le() != checksum(&entries) {
            store.on_corrupt_index(number);
            return None;
        }
        Some(entries)
    }
}

fn put_block(contents: &mut Vec<u8>, entries: &[u8]) {
    contents.put_u64_le((HEADER_BYTES + entries.len()) as u64);
    contents.put_u64_le(checksum(entries));
    contents.extend_from_slice(entries);
}

/// The length of the block at the start of `bytes`, including its header.
fn block_bytes(mut bytes: &[u8]) -> usize {
    bytes.get_u64_le() as usize
}

/// Reads the entries of a run in order.
pub(crate) struct Cursor<'a> {
    reader: IndexReader<'a>,
    run: &'a Run,
    /// The rest of the current block. It is empty only at the end of the run.
    entries: Bytes,
    next_block: usize,
    /// The total size of the blocks that this cursor has read.
    pub(crate) read_bytes: u64,
}

impl<'a> Cursor<'a> {
    /// A cursor at the first entry whose key is at least `first`.
    pub(crate) fn new(
        reader: IndexReader<'a>,
        run: &'a Run,
        first: &[u8],
    ) -> Result<Cursor<'a>, HistoryReadError> {
        let mut cursor = Cursor { reader, run, entries: Bytes::new(), next_block: 0, read_bytes: 0 };
        cursor.seek(|key| key >= first)?;
        Ok(cursor)
    }

    /// The current entry, if its key is among `keys`.
    pub(crate) fn entry_in(&self, keys: &KeyRange) -> Option<RawEntry<'_>> {
        RawEntry::all(&self.entries).next().filter(|entry| keys.contains(entry.key))
    }

    /// Like [`Cursor::entry_in`], but returns the key without borrowing the cursor.
    pub(crate) fn key_in(&self, keys: &KeyRange) -> Option<Bytes> {
        self.entry_in(keys).map(|entry| self.entries.slice_ref(entry.key))
    }

    /// Moves to the next entry in this block that satisfies `is_wanted`. If there is none, moves to
    /// the first entry of the next block, even if that entry isn't wanted.
    pub(crate) fn advance(
        &mut self,
        is_wanted: impl Fn(RawEntry<'_>) -> bool,
    ) -> Result<(), HistoryReadError> {
        self.entries.advance(RawEntry::first(&self.entries).bytes.len());
        self.skip_in_block(is_wanted);
        if self.entries.is_empty() { self.read_next_block() } else { Ok(()) }
    }

    /// Moves past all entries of the current key, however many blocks they fill.
    pub(crate) fn skip_key(&mut self, key: &[u8]) -> Result<(), HistoryReadError> {
        self.advance(|entry| entry.key != key)?;
        self.skip_in_block(|entry| entry.key != key);
        if self.entries.is_empty() && self.next_block < self.run.directory {
            self.seek(|later| later > key)?;
        }
        Ok(())
    }

    fn seek(&mut self, is_reached: impl Fn(&[u8]) -> bool) -> Result<(), HistoryReadError> {
        let directory = self.read(self.run.directory)?;
        let block = RawEntry::all(&directory).find(|last| is_reached(last.key));
        self.next_block = block.map_or(self.run.directory, |block| block.number() as usize);

        self.read_next_block()?;
        self.skip_in_block(|entry| is_reached(entry.key));
        Ok(())
    }

    fn skip_in_block(&mut self, is_wanted: impl Fn(RawEntry<'_>) -> bool) {
        let skipped = RawEntry::all(&self.entries).take_while(|entry| !is_wanted(*entry));
        let skipped_bytes = skipped.map(|entry| entry.bytes.len()).sum();
        self.entries.advance(skipped_bytes);
    }

    fn read_next_block(&mut self) -> Result<(), HistoryReadError> {
        if self.next_block < self.run.directory {
            self.entries = self.read(self.next_block)?;
            self.next_block += HEADER_BYTES + self.entries.len();
        }
        Ok(())
    }

    fn read(&mut self, offset: usize) -> Result<Bytes, HistoryReadError> {
        let block = self.run.block(offset, self.reader.history.store.as_deref());
        let block = block.ok_or_else(|| self.reader.on_unreadable())?;
        self.read_bytes += block.len() as u64;
        Ok(block)
    }
}
