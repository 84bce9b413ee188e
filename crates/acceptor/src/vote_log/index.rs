//! An index of the acceptor's journal. It maps each slot to the journal batch that contains the
//! slot's latest vote. A *batch* is a group of records that were written together.
//!
//! The index has two uses. It finds the values that were evicted from memory, and it determines
//! which batches can be dropped. A batch is kept as long as it has the latest vote for a slot at or
//! above the floor (rule S11 of the specification).
//!
//! The index is updated with each record once that record is on disk. So it sees the same records
//! as [`crate::durable::Durable`], in the same order.

use std::collections::BTreeMap;

use synod_journal::BatchLocation;
use synod_protocol::Slot;

use crate::record::Record;

#[derive(Debug, Default)]
pub(crate) struct Index {
    locations: BTreeMap<Slot, BatchLocation>,
    /// For each batch number, the number of slots whose latest vote is in that batch. Batches with
    /// a count of zero are removed.
    needed: BTreeMap<u64, u64>,
    floor: Slot,
}

impl Index {
    /// An empty index. Votes below the floor are ignored.
    pub(crate) fn with_floor(floor: Slot) -> Index {
        Index { floor, ..Index::default() }
    }

    /// Updates the index with a record that was written in the batch at `location`.
    pub(crate) fn apply(&mut self, record: &Record, location: BatchLocation) {
        match record {
            Record::Voted { entries, .. } => {
                let floor = self.floor;
                for entry in entries.iter().filter(|entry| entry.slot >= floor) {
                    *self.needed.entry(location.batch()).or_default() += 1;
                    let old = self.locations.insert(entry.slot, location);
                    old.into_iter().for_each(|old| self.release(old));
                }
            }
            Record::Truncated { floor } => {
                self.floor = self.floor.max(*floor);
                while let Some(lowest) =
                    self.locations.first_entry().filter(|lowest| *lowest.key() < self.floor)
                {
                    let location = lowest.remove();
                    self.release(location);
                }
            }
            Record::Prepared { .. }
            | Record::Opened { .. }
            | Record::Promised { .. }
            | Record::Readmitted { .. }
            | Record::Reached { .. }
            | Record::Replaced { .. }
            | Record::Entered { .. }
            | Record::Joined { .. }
            | Record::Rosters { .. }
            | Record::Positions { .. } => {}
        }
    }

    /// Updates the location of a batch that recovery has copied to a new place in the journal.
    pub(crate) fn moved(&mut self, location: BatchLocation) {
        self.locations
            .values_mut()
            .filter(|old| old.batch() == location.batch())
            .for_each(|old| *old = location);
    }

    /// The location of the latest vote for `slot`.
    pub(crate) fn location(&self, slot: Slot) -> Option<BatchLocation> {
        self.locations.get(&slot).copied()
    }

    /// The slots whose latest vote is in this segment or an older one, highest first.
    pub(crate) fn slots_through(&self, segment: u64) -> impl Iterator<Item = Slot> {
        self.locations
            .iter()
            .rev()
            .filter(move |(_, location)| location.segment() <= segment)
            .map(|(slot, _)| *slot)
    }

    /// The lowest batch that holds the latest vote for some slot.
    pub(crate) fn lowest_batch(&self) -> Option<u64> {
        self.needed.first_key_value().map(|(batch, _)| *batch)
    }

    fn release(&mut self, location: BatchLocation) {
        if let Some(count) = self.needed.get_mut(&location.batch()) {
            *count -= 1;
            if *count == 0 {
                self.needed.remove(&location.batch());
            }
        }
    }
}
