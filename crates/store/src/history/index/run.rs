//! A run of the history's index: the changes of consecutive pages, sorted by key and then by time.
//!
//! Like an SSTable, a run consists of [blocks](super::block) and a directory. Each item of a block
//! holds [entries](super::entry) of one key. A key with many changes continues in the next blocks.
//! The directory is one more block. For every other block, it has the offset, and a short key that
//! is greater than all keys of that block.

use std::sync::Arc;

use bytes::Bytes;
use synod_protocol::Revision;
use synod_protocol::message::KeyRange;
use synod_protocol::metamorphic::Cap;

use super::block::{BlockWriter, HEADER_BYTES, block_bytes, common_prefix, is_intact};
use super::entry::{IndexedChange, copy_all, decode_all, put_number};
use super::filter::RangeFilter;
use super::seek_cache::SeekCache;
use crate::history::holes::overlaps;
use crate::history::{HistoryEntry, HistoryPosition, HistoryStore, Page};

/// The size in bytes at which a block is closed.
const BLOCK_BYTES: Cap<usize> = Cap::size(4 << 10, 1..=200);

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
    filter: RangeFilter,
    pub(super) seeks: Arc<SeekCache>,
    pub(super) bytes: u64,
    /// The offset of the directory.
    pub(super) directory: usize,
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
        let mut keys = Vec::new();
        let mut changes = Vec::new();
        for (at, entry) in page.entries().filter(|(at, _)| (from.spot..to.spot).contains(&at.spot)) {
            if let HistoryEntry::Change(change) = entry {
                keys.push((change.key, changes.len()));
                changes.push(IndexedChange::new(at, change, &page.body));
            }
        }
        keys.sort_unstable();

        let mut builder = RunBuilder::new(from, to, 0);
        builder.run.changes = changes.len() as u64;
        builder.run.has_only_updates = changes.iter().all(IndexedChange::is_update);
        for (key, place) in keys {
            builder.move_to(key);
            builder.push(&changes[place]);
        }
        builder.finish()
    }

    /// The last revision that can't have changes in a later run.
    pub(crate) fn last_complete_revision(&self) -> Revision {
        Revision(self.to.revision.0.saturating_sub(1))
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
        overlaps(&self.keys, keys) && !self.filter.excludes(keys)
    }

    pub(super) fn is_within(&self, keys: &KeyRange) -> bool {
        keys.first <= self.keys.first && (keys.end.is_none() || self.keys.end <= keys.end)
    }

    /// The items of the block at `offset`. `None` if they are corrupt or can't be read.
    pub(super) fn block(&self, offset: usize, store: Option<&dyn HistoryStore>) -> Option<Bytes> {
        let number = match &self.contents {
            Contents::Resident(contents) => {
                return Some(
                    contents.slice(offset + HEADER_BYTES..offset + block_bytes(&contents[offset..])),
                );
            }
            Contents::Spilled(number) => *number,
        };

        // The block's length is unknown until its header is read, so guess it. A second read is
        // needed only if the block has long keys.
        let rest = self.bytes as usize - offset;
        let guess = if offset == self.directory { rest } else { rest.min(BLOCK_BYTES.get() + 1_024) };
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

        if !is_intact(&block[..length]) {
            store.on_corrupt_index(number);
            return None;
        }
        Some(block.slice(HEADER_BYTES..length))
    }
}

/// Builds a run from changes that are sorted by key and then by time.
pub(super) struct RunBuilder {
    /// The run so far, without its keys and contents.
    run: Run,
    first_key: Vec<u8>,
    contents: Vec<u8>,
    directory: BlockWriter,
    block: BlockWriter,
    /// The key of the item that is being built.
    key: Vec<u8>,
    /// That item's entries so far.
    payload: Vec<u8>,
    /// The last change in `payload`, from which the next entry is delta-encoded. `None` if there is
    /// none, or if it hasn't been decoded.
    previous: Option<IndexedChange>,
}

impl RunBuilder {
    fn new(from: HistoryPosition, to: HistoryPosition, tier: u32) -> RunBuilder {
        RunBuilder {
            run: Run {
                from,
                to,
                tier,
                changes: 0,
                has_only_updates: true,
                keys: KeyRange::none(),
                filter: RangeFilter::default(),
                seeks: Arc::default(),
                bytes: 0,
                directory: 0,
                contents: Contents::Resident(Bytes::new()),
            },
            first_key: Vec::new(),
            contents: Vec::new(),
            directory: BlockWriter::default(),
            block: BlockWriter::default(),
            key: Vec::new(),
            payload: Vec::new(),
            previous: None,
        }
    }

    /// A builder for the run that replaces these adjacent runs, which are ordered oldest first.
    pub(super) fn replacing(parts: &[Arc<Run>]) -> RunBuilder {
        let tier = parts.iter().fold(0, |tier, part| tier.max(part.tier + 1));
        let mut builder = RunBuilder::new(parts[0].from, parts[parts.len() - 1].to, tier);
        builder.run.changes = parts.iter().map(|part| part.changes).sum();
        builder.run.has_only_updates = parts.iter().all(|part| part.has_only_updates);
        builder.contents.reserve(parts.iter().map(|part| part.bytes as usize).sum());
        builder
    }

    /// Adds an item of one of the replaced runs. That run begins at `from`.
    pub(super) fn push_item(&mut self, key: &[u8], from: HistoryPosition, entries: &[u8]) {
        self.move_to(key);

        // Entries that neither continue an item nor overflow the block keep their encoding.
        if self.payload.is_empty() && self.block.bytes() + entries.len() < BLOCK_BYTES.get() {
            return copy_all(from, entries, self.run.from, &mut self.payload);
        }

        if self.previous.is_none() {
            self.previous = decode_all(self.run.from, &self.payload).last();
        }
        decode_all(from, entries).for_each(|change| self.push(&change));
    }

    /// Makes `key` the current key. At least one change of it must follow.
    fn move_to(&mut self, key: &[u8]) {
        // An item stays open until the next change, so only an empty run has no payload here.
        if self.payload.is_empty() {
            self.first_key = key.to_vec();
            self.key = key.to_vec();
        } else if key != self.key {
            self.end_item();
            if self.is_block_full() {
                self.end_block(&key[..=common_prefix(&self.key, key)]);
            }
            self.run.filter.on_adjacent_keys(&self.key, key);
            self.key.clear();
            self.key.extend_from_slice(key);
        }
    }

    /// Adds a change of the current key.
    fn push(&mut self, change: &IndexedChange) {
        if self.is_block_full() {
            self.end_item();
            self.end_block(&[&self.key[..], &[0]].concat());
        }

        match &self.previous {
            Some(previous) => change.encode(previous, &mut self.payload),
            None => change.encode(&IndexedChange::origin(self.run.from), &mut self.payload),
        }
        self.previous = Some(*change);
    }

    fn is_block_full(&self) -> bool {
        self.block.bytes() + self.payload.len() >= BLOCK_BYTES.get()
    }

    fn end_item(&mut self) {
        self.block.push(&self.key, &self.payload);
        self.payload.clear();
        self.previous = None;
    }

    /// Closes the block, all of whose keys are less than `end`.
    fn end_block(&mut self, end: &[u8]) {
        let mut offset = Vec::new();
        put_number(&mut offset, self.contents.len() as u64);
        self.directory.push(end, &offset);
        self.block.finish(&mut self.contents);
    }

    pub(super) fn finish(mut self) -> Run {
        if self.run.changes > 0 {
            let end = [&self.key[..], &[0]].concat();
            self.end_item();
            self.end_block(&end);
            self.run.keys = KeyRange::range(self.first_key, end);
        }

        let directory = self.contents.len();
        self.directory.finish(&mut self.contents);
        self.contents.shrink_to_fit();
        Run {
            bytes: self.contents.len() as u64,
            directory,
            contents: Contents::Resident(self.contents.into()),
            ..self.run
        }
    }
}
