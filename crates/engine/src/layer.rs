//! Writes since a checkpoint, in memory. A key has its record, or a note that it was deleted.

use std::ops::Bound;

use bytes::Bytes;
use imbl::OrdMap;
use synod_protocol::message::Keys;
use synod_store::Record;

/// About how many bytes an entry takes beside its key and value.
const ENTRY_BYTES: u64 = 160;

/// Newer writes than those in the tree. Cloning costs next to nothing.
#[derive(Clone, Debug, Default)]
pub(crate) struct Layer {
    entries: OrdMap<Bytes, Option<Record>>,
    bytes: u64,
    /// Ranges in which all records of older layers and of the tree are deleted.
    pub(crate) cleared: Vec<Keys>,
}

impl Layer {
    /// The record of `key`, or `Some(None)` if it was deleted here, or `None` if it wasn't written
    /// here.
    pub(crate) fn get(&self, key: &[u8]) -> Option<Option<&Record>> {
        let is_cleared = || self.cleared.iter().any(|keys| keys.contains(key));
        self.entries.get(key).map(Option::as_ref).or_else(|| is_cleared().then_some(None))
    }

    pub(crate) fn set(&mut self, key: &[u8], record: Option<Record>) {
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

    /// Adds the writes of a newer layer.
    pub(crate) fn absorb(&mut self, newer: Layer) {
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
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.entries.is_empty() && self.cleared.is_empty()
    }

    pub(crate) fn entries(&self) -> impl Iterator<Item = (&Bytes, &Option<Record>)> {
        self.entries.iter()
    }

    /// Entries in order from `first` on.
    pub(crate) fn from<'a>(
        &'a self,
        first: Bound<&'a [u8]>,
    ) -> impl Iterator<Item = (&'a Bytes, &'a Option<Record>)> {
        self.entries.range::<_, [u8]>((first, Bound::Unbounded))
    }
}
