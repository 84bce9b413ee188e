//! An iterator that reads the disk engine's three sources of keys as one ordered map, without
//! copying. From newest to oldest, they are the live overlay, the frozen overlay and the LSM tree.
//! An *overlay* is a memtable, and the frozen one is being written to the tree by a checkpoint.
//! This module is unrelated to the merges (compactions) of tables.
//!
//! If several sources have a key, the newest wins. The iterator yields tombstones too, because
//! skipping them could make a single step take arbitrarily long.

use std::ops::Bound;

use bytes::Bytes;
use synod_protocol::message::KeyRange;
use synod_store::{Record, RecordRef};

use super::error::EngineError;
use super::internals::InternalValue;
use super::overlay::Overlay;
use super::tables::Tables;
use super::{encoding, key_index};

/// Each entry adds this much to `read_bytes`, in addition to its size, to account for its fixed
/// cost.
const ENTRY_BYTES: usize = 128;

/// A key with its record, or a tombstone.
pub(super) enum Entry<'a> {
    Overlay(&'a Bytes, &'a Option<Record>),
    Record(InternalValue),
    Index(InternalValue),
}

impl Entry<'_> {
    pub(super) fn key(&self) -> &[u8] {
        match self {
            Entry::Overlay(key, _) => key,
            Entry::Record(entry) => &entry.key.user_key[encoding::RECORDS.len()..],
            Entry::Index(entry) => &entry.key.user_key[key_index::PREFIX.len()..],
        }
    }

    pub(super) fn is_tombstone(&self) -> bool {
        match self {
            Entry::Overlay(_, record) => record.is_none(),
            Entry::Record(entry) | Entry::Index(entry) => entry.key.is_tombstone(),
        }
    }

    /// The entry's record, or `None` for a tombstone. An entry of the key index stores only the
    /// length of the value. Its record gets a placeholder of that length, borrowed from `zeros`.
    pub(super) fn record<'a>(&'a self, zeros: &'a mut Vec<u8>) -> Result<Option<RecordRef<'a>>, EngineError> {
        match self {
            Entry::Overlay(_, record) => Ok(record.as_ref().map(RecordRef::of)),
            Entry::Record(entry) | Entry::Index(entry) if entry.key.is_tombstone() => Ok(None),
            Entry::Record(entry) => encoding::borrow(self.key(), &entry.value).map(Some),
            Entry::Index(entry) => key_index::decode(&entry.value, zeros).map(Some),
        }
    }

    fn value_bytes(&self) -> usize {
        match self {
            Entry::Overlay(_, record) => record.as_ref().map_or(0, |record| record.value.len()),
            Entry::Record(entry) | Entry::Index(entry) => entry.value.len(),
        }
    }
}

type Entries<'a> = Box<dyn Iterator<Item = Entry<'a>> + 'a>;

/// Yields keys in order.
pub(super) struct MergeIterator<'a> {
    /// For each source, its next entry and its remaining entries. The newest source is first.
    sources: [(Option<Entry<'a>>, Entries<'a>); 3],
    uses_index: bool,
    /// The approximate number of bytes read so far, including entries that newer ones have hidden.
    pub(super) read_bytes: u64,
}

impl<'a> MergeIterator<'a> {
    /// Creates an iterator that starts at `first`. With `uses_index`, it reads the tree's key index
    /// instead of its records. If reading the tree fails, it calls `on_error`, and then omits the
    /// rest of the tree.
    pub(super) fn new(
        (live, frozen): (&'a Overlay, Option<&'a Overlay>),
        tables: &'a Tables,
        uses_index: bool,
        first: Bound<&'a [u8]>,
        on_error: impl Fn(EngineError) + Copy + 'a,
    ) -> MergeIterator<'a> {
        let entry = |(key, record)| Entry::Overlay(key, record);
        let newest: Entries<'a> = Box::new(live.from(first).map(entry));
        let cleared = live.cleared().iter();
        let older = outside(cleared.clone(), first, move |first| {
            frozen.into_iter().flat_map(move |overlay| overlay.from(first)).map(entry)
        });
        let cleared = cleared.chain(frozen.map_or(&[][..], Overlay::cleared));
        let oldest = outside(cleared, first, move |first| {
            let prefix = if uses_index { key_index::PREFIX } else { encoding::RECORDS };
            let found = tables
                .entries_under(prefix, first)
                .map_while(move |found| found.map_err(on_error).ok())
                .fuse();
            found.map(move |entry| if uses_index { Entry::Index(entry) } else { Entry::Record(entry) })
        });
        MergeIterator {
            sources: [newest, older, oldest].map(|mut rest| (rest.next(), rest)),
            uses_index,
            read_bytes: 0,
        }
    }

    fn advance(&mut self, source: usize) -> Option<Entry<'a>> {
        let (next, rest) = &mut self.sources[source];
        let entry = std::mem::replace(next, rest.next())?;
        self.read_bytes +=
            (ENTRY_BYTES + entry.key().len() + if self.uses_index { 0 } else { entry.value_bytes() }) as u64;
        Some(entry)
    }

    fn key_of(&self, source: usize) -> Option<&[u8]> {
        self.sources[source].0.as_ref().map(Entry::key)
    }
}

/// The entries from `first` on, except those in the `cleared` ranges, which a newer overlay has
/// deleted. `from` starts a scan at a given key, and is used to seek past those ranges.
fn outside<'a, I: Iterator<Item = Entry<'a>> + 'a>(
    cleared: impl Iterator<Item = &'a KeyRange> + Clone + 'a,
    first: Bound<&'a [u8]>,
    from: impl Fn(Bound<&'a [u8]>) -> I + 'a,
) -> Entries<'a> {
    let mut entries = Some(from(first));
    Box::new(std::iter::from_fn(move || {
        loop {
            let entry = entries.as_mut()?.next()?;
            let Some(keys) = cleared.clone().find(|keys| keys.contains(entry.key())) else {
                return Some(entry);
            };
            entries = keys.end.as_deref().map(|end| from(Bound::Included(end)));
        }
    }))
}

impl<'a> Iterator for MergeIterator<'a> {
    type Item = Entry<'a>;

    fn next(&mut self) -> Option<Entry<'a>> {
        let count = self.sources.len();
        let (_, first) = (0..count).filter_map(|source| Some((self.key_of(source)?, source))).min()?;
        let newest = self.advance(first)?;
        for source in first..count {
            while self.key_of(source) == Some(newest.key()) {
                self.advance(source);
            }
        }
        Some(newest)
    }
}
