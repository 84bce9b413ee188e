//! The memory engine. Records are stored in the blocks of an arena. Each key has a cell that holds
//! the address of its record. A hash table maps keys to cells, and a B+ tree keeps the keys in
//! order and counts them.
//!
//! A put to an existing key changes only its record and its cell. Cells, blocks and the tree are
//! copy-on-write, so a snapshot is cheap (I10). Each cell has the sequence number of its last
//! write, so the delta since an older snapshot is found without reading the other records. The hash
//! table is not replicated state: only the speed of lookups depends on its order or seed.

use std::fmt;
use std::hash::{Hash, Hasher};
use std::hint::black_box;
use std::ops::{Bound, ControlFlow};

use bytes::Bytes;
use hashbrown::HashTable;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use synod_protocol::command::KeyMetadata;
use synod_protocol::message::KeyRange;
use synod_protocol::metamorphic::Cap;

use crate::storage::{Record, RecordRef, Storage};

mod arena;
mod buffer;
mod cow_array;
mod ordered_index;
mod ordered_key;
mod record;
mod snapshot;

use arena::{Address, Arena};
use cow_array::CowArray;
use ordered_index::OrderedIndex;
use ordered_key::{LookupKey, index_bytes};
use record::{BATCH, PackedRecord, visit_records};
pub use snapshot::{MemoryDeltaBase, MemorySnapshot};

/// The number of keys from which on prefetching pays. Fewer keys stay in the CPU cache anyway.
const PREFETCH_MIN_KEYS: Cap<usize> = Cap::size(1 << 10, 1..=8);
/// Values from this length on are shared with readers instead of copied.
const SHARED_BYTES: Cap<usize> = Cap::size(4 << 10, 1..=16);
/// Bytes of garbage that are always tolerated, in addition to half of the bytes in use.
const SLACK_BYTES: u64 = 1 << 20;

/// Where a key's record is, and the number of its last write.
#[derive(Clone, Copy, Debug)]
struct Cell {
    at: Address,
    write: u64,
}

impl Default for Cell {
    fn default() -> Self {
        Cell { at: Address::NONE, write: 0 }
    }
}

/// An entry of the hash table: a key's hash and cell.
#[derive(Clone, Copy)]
struct IndexEntry {
    hash: u32,
    cell: u32,
}

/// Widens a hash for the table, which picks a bucket by the low bits and compares the highest bits.
fn spread(hash: u32) -> u64 {
    u64::from(hash) << 32 | u64::from(hash)
}

/// A store in memory. Two stores are equal if they hold the same records.
#[derive(Clone, Default)]
pub struct MemoryStorage {
    arena: Arena,
    /// A key keeps its cell until it is deleted.
    cells: CowArray<Cell>,
    /// Cells whose keys are gone.
    free: Vec<u32>,
    entries: HashTable<IndexEntry>,
    order: OrderedIndex,
    /// About how many bytes `order` takes.
    order_bytes: u64,
    /// Puts so far.
    writes: u64,
    /// The seed of the hashes.
    seed: u64,
    slack_bytes: u64,
}

impl MemoryStorage {
    /// An empty store. Draw `seed` at random if clients aren't trusted: an attacker who knows it
    /// can choose colliding keys. A `default` store, for tests, moves records far more often.
    pub fn seeded(seed: u64) -> MemoryStorage {
        MemoryStorage { seed, slack_bytes: SLACK_BYTES, ..MemoryStorage::default() }
    }

    #[inline]
    fn hash_of(&self, key: &[u8]) -> u32 {
        (xxh3_64_with_seed(key, self.seed) >> 32) as u32
    }

    fn in_cell(&self, cell: u32) -> PackedRecord<'_> {
        self.arena.packed(self.cells.get(cell as usize).at)
    }

    fn find(&self, key: &[u8], hash: u32) -> Option<u32> {
        let is_match = |entry: &IndexEntry| entry.hash == hash && self.in_cell(entry.cell).key() == key;
        self.entries.find(spread(hash), is_match).map(|entry| entry.cell)
    }

    /// Returns the hashes of at most [`BATCH`] keys, and the probable addresses of their records;
    /// another key may have the same hash. This is group prefetching: all keys take each step of
    /// the lookup together, so that their cache misses overlap.
    fn prefetch_batch(&self, keys: &[&[u8]]) -> ([u32; BATCH], [Address; BATCH]) {
        let mut hashes = [0; BATCH];
        for (hash, key) in hashes.iter_mut().zip(keys) {
            *hash = self.hash_of(key);
        }
        let mut cells = [None; BATCH];
        for (cell, hash) in cells.iter_mut().zip(hashes).take(keys.len()) {
            let entry = self.entries.find(spread(hash), |entry| entry.hash == hash);
            *cell = entry.map(|entry| entry.cell);
        }
        let addresses = cells.map(|cell| cell.map_or(Address::NONE, |cell| self.cells.get(cell as usize).at));
        let (mut starts, mut count) = ([&[][..]; BATCH], 0);
        for at in addresses[..keys.len()].iter().filter(|at| **at != Address::NONE) {
            starts[count] = self.arena.bytes_from(*at);
            count += 1;
        }
        // The shorter a loop is, the more of its cache misses overlap.
        black_box(starts[..count].iter().fold(0, |sum, bytes| sum ^ bytes[0]));
        black_box(starts[..count].iter().fold(0, |sum, bytes| sum ^ PackedRecord::at(bytes).touch()));
        (hashes, addresses)
    }

    fn add(&mut self, key: &[u8], hash: u32, record: RecordRef<'_>) {
        let cell = self.free.pop().unwrap_or_else(|| {
            u32::try_from(self.cells.push()).expect("memory ends before there are 4 billion keys")
        });
        let at = self.arena.add(cell, key, record);
        *self.cells.get_mut(cell as usize) = Cell { at, write: self.writes };
        self.entries.insert_unique(spread(hash), IndexEntry { hash, cell }, |entry| spread(entry.hash));
        self.order.insert(key, cell);
        self.order_bytes += index_bytes(key);
    }

    /// If too many bytes are unused, moves the used records out of one block and frees it.
    fn clean_block(&mut self) {
        let Some((number, block)) = self.arena.choose_victim(self.slack_bytes) else { return };
        let is_used =
            |(at, packed): &(Address, PackedRecord<'_>)| self.cells.get(packed.cell() as usize).at == *at;
        // Read all cells before changing any, so that their cache misses overlap.
        let used: Vec<PackedRecord<'_>> =
            arena::records(number, &block).filter(is_used).map(|(_, packed)| packed).collect();
        for packed in used {
            let at = self.arena.add(packed.cell(), packed.key(), packed.record());
            self.cells.get_mut(packed.cell() as usize).at = at;
        }
        drop(block);
        self.arena.free_cleaned(number);
    }

    fn record(&self, at: Address) -> Record {
        let packed = self.arena.packed(at);
        let (record, end) = (packed.record(), packed.length());
        let is_shared = record.value.len() >= SHARED_BYTES.get();
        let shared = is_shared.then(|| self.arena.shared(at, end - record.value.len()..end)).flatten();
        shared.map_or_else(|| record.to_record(), |value| Record { stamp: record.stamp, value, lease: None })
    }

    fn in_order(&self) -> impl Iterator<Item = (&[u8], RecordRef<'_>)> {
        self.order.iter_from(Bound::Unbounded).map(|ordered| {
            let packed = self.in_cell(ordered.cell);
            (packed.key(), packed.record())
        })
    }
}

impl PartialEq for MemoryStorage {
    fn eq(&self, other: &Self) -> bool {
        self.in_order().eq(other.in_order())
    }
}

impl Eq for MemoryStorage {}

impl Hash for MemoryStorage {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.order.len().hash(state);
        self.in_order().for_each(|entry| entry.hash(state));
    }
}

impl fmt::Debug for MemoryStorage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let entry =
            |(key, record): (&[u8], RecordRef<'_>)| (key.escape_ascii().to_string(), record.to_record());
        f.debug_map().entries(self.in_order().map(entry)).finish()
    }
}

impl Storage for MemoryStorage {
    type Snapshot = MemorySnapshot;

    fn get(&self, key: &[u8]) -> Option<Record> {
        let cell = self.find(key, self.hash_of(key))?;
        Some(self.record(self.cells.get(cell as usize).at))
    }

    fn inspect<T>(&self, key: &[u8], see: impl FnOnce(Option<RecordRef<'_>>) -> T) -> T {
        see(self.find(key, self.hash_of(key)).map(|cell| self.in_cell(cell).record()))
    }

    fn show(&self, keys: &[&[u8]], mut see: impl FnMut(usize, Option<RecordRef<'_>>)) {
        for (part, keys) in keys.chunks(BATCH).enumerate() {
            let (hashes, addresses) = self.prefetch_batch(keys);
            for (number, ((at, hash), key)) in addresses.into_iter().zip(hashes).zip(keys).enumerate() {
                let candidate = (at != Address::NONE).then(|| self.arena.packed(at));
                let packed = match candidate {
                    Some(packed) if packed.key() == *key => Some(packed),
                    // Another key with the same hash.
                    Some(_) => self.find(key, hash).map(|cell| self.in_cell(cell)),
                    None => None,
                };
                see(part * BATCH + number, packed.map(PackedRecord::record));
            }
        }
    }

    fn expect<'a>(&self, keys: impl Iterator<Item = &'a [u8]>) {
        if self.entries.len() < PREFETCH_MIN_KEYS.get() {
            return;
        }
        let (mut batch, mut count) = ([&[][..]; BATCH], 0);
        for key in keys {
            batch[count] = key;
            count = (count + 1) % BATCH;
            if count == 0 {
                self.prefetch_batch(&batch);
            }
        }
        // A single key has no other cache miss to overlap with.
        if count > 1 {
            self.prefetch_batch(&batch[..count]);
        }
    }

    fn put(
        &mut self,
        key: &[u8],
        value: &[u8],
        stamp: impl FnOnce(Option<RecordRef<'_>>) -> KeyMetadata,
    ) -> KeyMetadata {
        let hash = self.hash_of(key);
        self.writes += 1;
        let Some(cell) = self.find(key, hash) else {
            let stamp = stamp(None);
            self.add(key, hash, RecordRef { stamp, value });
            self.clean_block();
            return stamp;
        };
        let at = self.cells.get(cell as usize).at;
        let stamp = stamp(Some(self.arena.packed(at).record()));
        let record = RecordRef { stamp, value };
        let cell_now = self.cells.get_mut(cell as usize);
        if !self.arena.rewrite(at, key, record) {
            cell_now.at = self.arena.add(cell, key, record);
            self.arena.release(at);
        }
        cell_now.write = self.writes;
        self.clean_block();
        stamp
    }

    fn bytes(&self) -> u64 {
        self.arena.used_bytes()
    }

    fn memory_bytes(&self) -> u64 {
        let cell_bytes = (self.order.len() + self.free.len()) * size_of::<Cell>();
        let table_bytes = self.entries.allocation_size() + self.free.capacity() * size_of::<u32>();
        self.arena.memory_bytes() + self.order_bytes + (cell_bytes + table_bytes) as u64
    }

    fn delete(&mut self, key: &[u8], see: impl FnOnce(RecordRef<'_>)) -> bool {
        let hash = self.hash_of(key);
        let Some(cell) = self.find(key, hash) else { return false };
        see(self.in_cell(cell).record());
        if let Ok(entry) = self.entries.find_entry(spread(hash), |entry| entry.cell == cell) {
            entry.remove();
        }
        self.order.remove(key);
        self.order_bytes -= index_bytes(key);
        let before = std::mem::take(self.cells.get_mut(cell as usize));
        self.arena.delete(before.at);
        self.free.push(cell);
        self.clean_block();
        true
    }

    fn len(&self) -> u64 {
        self.order.len() as u64
    }

    fn slice<V>(&self, first: Bound<&[u8]>, end: Option<&[u8]>, _max_bytes: u64, visit: V) -> Option<Bytes>
    where
        V: FnMut(&[u8], RecordRef<'_>) -> ControlFlow<()>,
    {
        let end = end.map(LookupKey::new);
        let keys =
            self.order.iter_from(first).take_while(|key| end.is_none_or(|end| end.compare(key).is_gt()));
        visit_records(keys.map(|key| self.in_cell(key.cell)), visit);
        None
    }

    fn count(&self, keys: KeyRange<&[u8]>) -> Option<u64> {
        Some(self.order.count(keys) as u64)
    }

    fn snapshot(&self) -> MemorySnapshot {
        let (blocks, cells, order) = (self.arena.snapshot(), self.cells.clone(), self.order.clone());
        MemorySnapshot { blocks, cells, order, writes: self.writes }
    }
}

#[cfg(test)]
mod tests;
