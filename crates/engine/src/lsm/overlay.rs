//! The overlay, which is this engine's memtable: the writes since a checkpoint began. Each key maps
//! to its record or to a tombstone.

use std::ops::Bound;

use bytes::Bytes;
use imbl::OrdMap;
use synod_protocol::message::KeyRange;
use synod_store::Record;

/// About how many bytes an entry takes beside its key and value.
const ENTRY_BYTES: u64 = 160;

/// Writes that are newer than those in the tree. A clone shares the memory.
#[derive(Clone, Debug, Default)]
pub(super) struct Overlay {
    entries: OrdMap<Bytes, Option<Record>>,
    bytes: u64,
    /// Ranges in which all records of older overlays and of the tree are deleted.
    cleared: Vec<KeyRange>,
}

impl Overlay {
    /// The record of `key`, or `Some(None)` if it was deleted here, or `None` if it wasn't written
    /// here.
    pub(super) fn get(&self, key: &[u8]) -> Option<Option<&Record>> {
        let is_cleared = || self.cleared.iter().any(|keys| keys.contains(key));
        self.entries.get(key).map(Option::as_ref).or_else(|| is_cleared().then_some(None))
    }

    pub(super) fn set(&mut self, key: &[u8], record: Option<Record>) {
        let value_bytes =
            |record: &Option<Record>| record.as_ref().map_or(0, |record| record.value.len() as u64);
        self.bytes += value_bytes(&record);
        match self.entries.get_mut(key) {
            Some(before) => {
                self.bytes -= value_bytes(before);
                *before = record;
            }
            None => {
                self.bytes += key.len() as u64 + ENTRY_BYTES;
                self.entries.insert(Bytes::copy_from_slice(key), record);
            }
        }
    }

    /// Deletes all records of this range in older overlays and in the tree.
    pub(super) fn clear_range(&mut self, keys: KeyRange) {
        self.cleared.push(keys);
    }

    /// The ranges given to [`Overlay::clear_range`]. They may overlap.
    pub(super) fn cleared(&self) -> &[KeyRange] {
        &self.cleared
    }

    /// Adds the writes of a newer overlay.
    pub(super) fn absorb(&mut self, newer: Overlay) {
        if self.is_empty() {
            *self = newer;
            return;
        }
        for keys in newer.cleared {
            let older = self.clone();
            let within = older.from(Bound::Included(&keys.first)).take_while(|(key, _)| keys.contains(key));
            within.for_each(|(key, _)| self.set(key, None));
            self.cleared.push(keys);
        }
        for (key, record) in newer.entries {
            self.set(&key, record);
        }
    }

    /// About how many bytes of memory it takes.
    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty() && self.cleared.is_empty()
    }

    pub(super) fn entries(&self) -> impl ExactSizeIterator<Item = (&Bytes, &Option<Record>)> {
        self.entries.iter()
    }

    /// Entries in order from `first` on.
    pub(super) fn from<'a>(
        &'a self,
        first: Bound<&'a [u8]>,
    ) -> impl Iterator<Item = (&'a Bytes, &'a Option<Record>)> {
        self.entries.range::<_, [u8]>((first, Bound::Unbounded))
    }
}
