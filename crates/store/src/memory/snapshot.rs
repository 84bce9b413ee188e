//! A snapshot of a store in memory, and the changes since an older one.

use std::fmt;
use std::hint::black_box;
use std::ops::{Bound, ControlFlow};
use std::sync::Arc;

use synod_protocol::message::KeyRange;

use super::Cell;
use super::arena::{Address, ArenaSnapshot};
use super::cow_array::CowArray;
use super::ordered_index::OrderedIndex;
use super::ordered_key::{LookupKey, OrderedKey};
use super::record::{BATCH, PackedRecord, visit_records};
use crate::storage::{RecordRef, Snapshot};

/// A [`MemoryStorage`](super::MemoryStorage) at one moment.
#[derive(Clone)]
pub struct MemorySnapshot {
    pub(super) blocks: ArenaSnapshot,
    pub(super) cells: CowArray<Cell>,
    pub(super) order: OrderedIndex,
    /// How many puts came before it.
    pub(super) writes: u64,
}

impl MemorySnapshot {
    #[inline]
    fn at(&self, ordered: &OrderedKey) -> Address {
        self.cells.get(ordered.cell as usize).at
    }

    /// Fetches the records at these addresses. Touches all of them first, so that their cache
    /// misses overlap.
    fn fetch<'a>(&'a self, entries: impl Iterator<Item = Address>, into: &mut Vec<PackedRecord<'a>>) {
        into.clear();
        into.extend(entries.map(|at| self.blocks.packed(at)));
        black_box(into.iter().fold(0, |sum, packed| sum ^ packed.touch()));
    }
}

impl fmt::Debug for MemorySnapshot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} keys", self.order.len())
    }
}

/// The part of a [`MemorySnapshot`] that a later delta needs: its keys without their records.
#[derive(Clone)]
pub struct MemoryDeltaBase {
    order: OrderedIndex,
    writes: u64,
}

impl fmt::Debug for MemoryDeltaBase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} keys", self.order.len())
    }
}

/// The keys in which a snapshot differs from an older one, in order.
#[derive(Clone, Debug)]
pub struct ChangedKeys(Arc<Vec<OrderedKey>>);

impl Snapshot for MemorySnapshot {
    type Mark = MemoryDeltaBase;
    type Difference = ChangedKeys;

    fn scan<V>(&self, first: Bound<&[u8]>, visit: V)
    where
        V: FnMut(&[u8], RecordRef<'_>) -> ControlFlow<()>,
    {
        visit_records(self.order.iter_from(first).map(|key| self.blocks.packed(self.at(key))), visit);
    }

    fn mark(&self) -> MemoryDeltaBase {
        MemoryDeltaBase { order: self.order.clone(), writes: self.writes }
    }

    fn difference(&self, older: &MemoryDeltaBase) -> ChangedKeys {
        let written = self.cells.iter().filter(|cell| cell.write > older.writes && cell.at != Address::NONE);
        let mut written = written.map(|cell| cell.at);
        let (mut changed, mut batch) = (Vec::new(), Vec::with_capacity(BATCH));
        loop {
            self.fetch(written.by_ref().take(BATCH), &mut batch);
            if batch.is_empty() {
                break;
            }
            changed.extend(batch.iter().map(|packed| OrderedKey::new(packed.key(), packed.cell())));
        }
        let deleted = older.order.missing_in(&self.order).map(OrderedKey::to_deleted);
        changed.extend(deleted);
        changed.sort_unstable();
        ChangedKeys(Arc::new(changed))
    }

    fn changes<V>(&self, ChangedKeys(changed): &ChangedKeys, after: Option<&[u8]>, mut visit: V)
    where
        V: FnMut(&[u8], Option<RecordRef<'_>>) -> ControlFlow<()>,
    {
        let first = after
            .map_or(0, |key| changed.partition_point(|ordered| LookupKey::new(key).compare(ordered).is_ge()));
        let mut batch = Vec::with_capacity(BATCH);
        for entries in changed[first..].chunks(BATCH) {
            let live = entries.iter().filter(|ordered| !ordered.is_deleted());
            self.fetch(live.map(|ordered| self.at(ordered)), &mut batch);
            let mut records = batch.iter();
            for ordered in entries {
                let flow = if ordered.is_deleted() {
                    visit(&ordered.key(), None)
                } else {
                    records.next().map_or(ControlFlow::Continue(()), |packed| {
                        visit(packed.key(), Some(packed.record()))
                    })
                };
                if flow.is_break() {
                    return;
                }
            }
        }
    }

    fn count(&self, keys: KeyRange<&[u8]>) -> Option<u64> {
        Some(self.order.count(keys) as u64)
    }

    fn len(&self) -> u64 {
        self.order.len() as u64
    }
}
