//! Reads runs of the history's index in the order of their keys: a [`Cursor`] reads one run, and a
//! [`MergingCursor`] reads several at once, as in an LSM tree.

use std::cmp::Ordering;
use std::collections::BinaryHeap;
use std::collections::binary_heap::PeekMut;
use std::sync::Arc;

use bytes::Bytes;
use synod_protocol::message::KeyRange;

use super::block::{BlockReader, HEADER_BYTES};
use super::entry::{IndexedChange, decode_all, take_number};
use super::run::{Run, RunBuilder};
use super::{IndexReader, READ_COST_BYTES};
use crate::history::HistoryReadError;

/// Decoding a byte of a block costs as much as reading this many bytes.
const DECODE_COST: u64 = 2;
/// A key that fills more blocks than this is skipped with the help of the run's directory.
const MAX_SKIPPED_BLOCKS: usize = 3;

/// Reads the items of a run that are in a range of keys. An item has some changes of one key.
pub(crate) struct Cursor<'a> {
    /// `None` in a merge, which reads only runs in memory.
    reader: Option<IndexReader<'a>>,
    run: &'a Run,
    keys: &'a KeyRange,
    block: BlockReader,
    next_block: usize,
    is_at_end: bool,
    /// Set while the first item hasn't been read yet. That item's key is no less than this.
    lower_bound: Option<Bytes>,
    /// The cost of the blocks that this cursor has read, expressed as bytes.
    pub(crate) cost_bytes: u64,
}

impl<'a> Cursor<'a> {
    /// A cursor at the first item in `keys`.
    pub(crate) fn new(
        reader: Option<IndexReader<'a>>,
        run: &'a Run,
        keys: &'a KeyRange,
    ) -> Result<Cursor<'a>, HistoryReadError> {
        let mut cursor = Cursor::lazy(reader, run, keys)?;
        if !cursor.is_at_end {
            cursor.open()?;
        }
        Ok(cursor)
    }

    /// Like [`Cursor::new`], but reads nothing if an earlier lookup gives a lower bound on the
    /// first key. The cursor must then be [opened](Cursor::open) before its item is used.
    fn lazy(
        reader: Option<IndexReader<'a>>,
        run: &'a Run,
        keys: &'a KeyRange,
    ) -> Result<Cursor<'a>, HistoryReadError> {
        let lower_bound = run.seeks.lower_bound(&keys.first);
        let is_at_end = lower_bound.as_ref().is_some_and(|bound| !keys.contains(bound));
        let block = BlockReader::default();
        let mut cursor =
            Cursor { reader, run, keys, block, next_block: 0, is_at_end, lower_bound, cost_bytes: 0 };
        if cursor.lower_bound.is_none() {
            cursor.seek(&keys.first)?;
            run.seeks.insert(&keys.first, cursor.block.key());
        }
        Ok(cursor)
    }

    /// Reads the first item, unless that has been done.
    fn open(&mut self) -> Result<(), HistoryReadError> {
        self.lower_bound.take().map_or(Ok(()), |bound| self.seek(&bound))
    }

    pub(crate) fn is_at_end(&self) -> bool {
        self.is_at_end
    }

    /// The key of the current item, or a lower bound on it until the cursor is opened.
    pub(crate) fn key(&self) -> &[u8] {
        self.lower_bound.as_deref().unwrap_or_else(|| self.block.key())
    }

    /// The changes of the current item, oldest first.
    pub(crate) fn changes(&self) -> impl Iterator<Item = IndexedChange> {
        decode_all(self.run.from, self.block.payload())
    }

    /// Moves to the next item, which may have the same key.
    pub(crate) fn advance(&mut self) -> Result<(), HistoryReadError> {
        while !self.block.advance() {
            if self.next_block >= self.run.directory {
                self.is_at_end = true;
                return Ok(());
            }
            let items = self.read(self.next_block)?;
            self.next_block += HEADER_BYTES + items.len();
            self.block = BlockReader::new(items);
        }
        self.is_at_end = self.keys.end.as_ref().is_some_and(|end| self.block.key() >= &end[..]);
        Ok(())
    }

    /// Moves past all items of `key`, which is the current key, however many blocks they fill.
    pub(crate) fn skip_key(&mut self, key: &[u8]) -> Result<(), HistoryReadError> {
        for _ in 0..MAX_SKIPPED_BLOCKS {
            self.advance()?;
            if self.is_at_end || self.key() != key {
                return Ok(());
            }
        }
        self.seek(&[key, &[0]].concat())
    }

    /// Moves to the first item whose key is at least `first`.
    fn seek(&mut self, first: &[u8]) -> Result<(), HistoryReadError> {
        let mut directory = BlockReader::new(self.read(self.run.directory)?);
        self.block = BlockReader::default();
        self.next_block = self.run.directory;
        while directory.advance() {
            if directory.key() > first {
                self.next_block = take_number(&mut directory.payload()) as usize;
                break;
            }
        }

        self.advance()?;
        while !self.is_at_end && self.key() < first {
            self.advance()?;
        }
        Ok(())
    }

    fn read(&mut self, offset: usize) -> Result<Bytes, HistoryReadError> {
        let store = self.reader.and_then(|reader| reader.history.store.as_deref());
        let Some(items) = self.run.block(offset, store) else {
            return Err(self.reader.map_or(HistoryReadError::Failed, IndexReader::on_unreadable));
        };

        let access_bytes = if self.run.is_resident() { 0 } else { READ_COST_BYTES };
        let cost_bytes = access_bytes + DECODE_COST * items.len() as u64;
        self.cost_bytes += cost_bytes;
        if let Some(reader) = self.reader {
            reader.history.work.add(cost_bytes);
        }
        Ok(items)
    }
}

/// Reads the items of several runs by key. Among equal keys, the oldest run comes first.
pub(crate) struct MergingCursor<'a> {
    /// The cursors that aren't at their end. The first of them is always open.
    heap: BinaryHeap<Box<Head<'a>>>,
}

/// A cursor, ordered so that the one to be read next is the greatest.
struct Head<'a>(Cursor<'a>);

impl Ord for Head<'_> {
    fn cmp(&self, other: &Self) -> Ordering {
        other.0.key().cmp(self.0.key()).then_with(|| other.0.run.from.spot.cmp(&self.0.run.from.spot))
    }
}

impl PartialOrd for Head<'_> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Head<'_> {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for Head<'_> {}

impl<'a> MergingCursor<'a> {
    pub(crate) fn new(
        reader: Option<IndexReader<'a>>,
        runs: &'a [Arc<Run>],
        keys: &'a KeyRange,
    ) -> Result<MergingCursor<'a>, HistoryReadError> {
        let mut heap = BinaryHeap::new();
        for run in runs {
            let cursor = Cursor::lazy(reader, run, keys)?;
            if !cursor.is_at_end() {
                heap.push(Box::new(Head(cursor)));
            }
        }

        let mut merging = MergingCursor { heap };
        merging.open_current()?;
        Ok(merging)
    }

    /// The cursor that is at the next item, or `None` if all runs have been read.
    pub(crate) fn current(&self) -> Option<&Cursor<'a>> {
        self.heap.peek().map(|head| &head.0)
    }

    /// Moves the current cursor with `step`. Returns the cost of that in bytes.
    pub(crate) fn step(
        &mut self,
        step: impl FnOnce(&mut Cursor<'a>) -> Result<(), HistoryReadError>,
    ) -> Result<u64, HistoryReadError> {
        Ok(self.move_current(step)? + self.open_current()?)
    }

    /// Opens cursors until the current one is open. Returns the cost of that in bytes.
    fn open_current(&mut self) -> Result<u64, HistoryReadError> {
        let mut cost_bytes = 0;
        while self.current().is_some_and(|cursor| cursor.lower_bound.is_some()) {
            cost_bytes += self.move_current(Cursor::open)?;
        }
        Ok(cost_bytes)
    }

    fn move_current(
        &mut self,
        step: impl FnOnce(&mut Cursor<'a>) -> Result<(), HistoryReadError>,
    ) -> Result<u64, HistoryReadError> {
        let Some(mut head) = self.heap.peek_mut() else { return Ok(0) };
        let cost_before = head.0.cost_bytes;
        step(&mut head.0)?;

        let cost_bytes = head.0.cost_bytes - cost_before;
        if head.0.is_at_end() {
            PeekMut::pop(head);
        }
        Ok(cost_bytes)
    }
}

/// Combines adjacent runs that are in memory, oldest first.
pub(super) fn merge(parts: &[Arc<Run>]) -> Run {
    let keys = KeyRange::all();
    let mut builder = RunBuilder::replacing(parts);
    let mut merging = MergingCursor::new(None, parts, &keys).expect("the runs are in memory");
    while let Some(cursor) = merging.current() {
        builder.push_item(cursor.key(), cursor.run.from, cursor.block.payload());
        merging.step(Cursor::advance).expect("the runs are in memory");
    }
    builder.finish()
}
