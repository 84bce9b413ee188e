//! The engine in memory. Records are in blocks. Each key has a cell, which tells where its record
//! is. A hash table finds a key's cell, and a tree keeps the keys in order.
//!
//! A put to an existing key changes only its record and its cell. Cells, blocks and the tree are
//! shared with snapshots, so a snapshot costs next to nothing. A part that a snapshot shares is
//! copied before it changes; other parts change in place. A cell has the number of its last write:
//! so the changes since an older snapshot are found without reading the other records. The hash
//! table isn't part of the state. Nothing depends on its order or seed but the speed of searches.

use std::fmt;
use std::hash::{Hash, Hasher};
use std::hint::black_box;

use hashbrown::HashTable;
use imbl::OrdSet;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use synod_protocol::cap::Cap;

use crate::storage::{Record, RecordRef, Stamp, Storage};

mod arena;
mod ordered_key;
mod pages;
mod record;
mod snapshot;

use arena::{Arena, At};
use ordered_key::{OrderedKey, Sought};
use pages::Pages;
use record::Packed;
pub use snapshot::{MemoryMark, MemorySnapshot};

/// How many keys are looked up together.
const TOGETHER: usize = 16;
/// From this number of keys on, it pays to look up a slot's keys before the slot is applied. Fewer
/// keys stay in the processor's cache anyway.
const MANY_KEYS: Cap<usize> = Cap::part(1 << 10, 1..=8);
/// Values from this length on are shared with readers instead of copied.
const SHARED_BYTES: Cap<usize> = Cap::part(4 << 10, 1..=16);
/// Unused bytes that may always be held, besides half of the bytes in use.
const SPARE_BYTES: u64 = 1 << 20;

/// Where a key's record is, and the number of its last write.
#[derive(Clone, Copy, Debug)]
struct Cell {
    at: At,
    write: u64,
}

impl Default for Cell {
    fn default() -> Self {
        Cell { at: At::NOWHERE, write: 0 }
    }
}

/// An entry of the hash table: a key's hash and cell.
#[derive(Clone, Copy)]
struct Entry {
    hash: u32,
    cell: u32,
}

/// The hash as the table needs it: low bits choose a place, the highest bits tell keys there apart.
fn spread(hash: u32) -> u64 {
    u64::from(hash) << 32 | u64::from(hash)
}

/// A store in memory. Two stores are equal if they hold the same records.
#[derive(Clone, Default)]
pub struct MemoryStorage {
    arena: Arena,
    /// A key keeps its cell until it is deleted.
    cells: Pages<Cell>,
    /// Cells whose keys are gone.
    free: Vec<u32>,
    entries: HashTable<Entry>,
    order: OrdSet<OrderedKey>,
    /// Puts so far.
    writes: u64,
    /// The seed of the hashes.
    seed: u64,
    spare_bytes: u64,
}

impl MemoryStorage {
    /// An empty store. Draw `seed` at random if clients aren't trusted: who knows it can choose
    /// keys that are slow to find. A `default` store, for tests, moves records far more often.
    pub fn seeded(seed: u64) -> MemoryStorage {
        MemoryStorage { seed, spare_bytes: SPARE_BYTES, ..MemoryStorage::default() }
    }

    #[inline]
    fn hash_of(&self, key: &[u8]) -> u32 {
        (xxh3_64_with_seed(key, self.seed) >> 32) as u32
    }

    fn in_cell(&self, cell: u32) -> Packed<'_> {
        self.arena.packed(self.cells.get(cell as usize).at)
    }

    fn find(&self, key: &[u8], hash: u32) -> Option<u32> {
        let is_it = |entry: &Entry| entry.hash == hash && self.in_cell(entry.cell).key() == key;
        self.entries.find(spread(hash), is_it).map(|entry| entry.cell)
    }

    /// The hashes of at most [`TOGETHER`] keys, and where their records probably are: another key
    /// may have the same hash. Each step of a search waits for memory. So all keys take a step
    /// before any takes the next, and they wait together.
    fn likely(&self, keys: &[&[u8]]) -> ([u32; TOGETHER], [At; TOGETHER]) {
        let mut hashes = [0; TOGETHER];
        for (hash, key) in hashes.iter_mut().zip(keys) {
            *hash = self.hash_of(key);
        }
        let mut cells = [None; TOGETHER];
        for (cell, hash) in cells.iter_mut().zip(hashes).take(keys.len()) {
            let entry = self.entries.find(spread(hash), |entry| entry.hash == hash);
            *cell = entry.map(|entry| entry.cell);
        }
        let places = cells.map(|cell| cell.map_or(At::NOWHERE, |cell| self.cells.get(cell as usize).at));
        let (mut starts, mut count) = ([&[][..]; TOGETHER], 0);
        for at in places[..keys.len()].iter().filter(|at| **at != At::NOWHERE) {
            starts[count] = self.arena.bytes_from(*at);
            count += 1;
        }
        // The shorter a loop is, the more of its reads wait together.
        black_box(starts[..count].iter().fold(0, |sum, bytes| sum ^ bytes[0]));
        black_box(starts[..count].iter().fold(0, |sum, bytes| sum ^ Packed::at(bytes).touch()));
        (hashes, places)
    }

    fn add(&mut self, key: &[u8], hash: u32, record: RecordRef<'_>) {
        let cell = self.free.pop().unwrap_or_else(|| {
            u32::try_from(self.cells.push()).expect("memory ends before there are 4 billion keys")
        });
        let at = self.arena.add(cell, key, record);
        *self.cells.get_mut(cell as usize) = Cell { at, write: self.writes };
        self.entries.insert_unique(spread(hash), Entry { hash, cell }, |entry| spread(entry.hash));
        self.order.insert(OrderedKey::new(key, cell));
    }

    /// If too many bytes are unused, moves the used records out of one block and frees it.
    fn tidy(&mut self) {
        let Some((number, block)) = self.arena.choose(self.spare_bytes) else { return };
        let is_used = |(at, packed): &(At, Packed<'_>)| self.cells.get(packed.cell() as usize).at == *at;
        // Read all cells before changing any: then their waits for memory overlap.
        let used: Vec<Packed<'_>> =
            arena::records(number, &block).filter(is_used).map(|(_, packed)| packed).collect();
        for packed in used {
            let at = self.arena.add(packed.cell(), packed.key(), packed.record());
            self.cells.get_mut(packed.cell() as usize).at = at;
        }
        drop(block);
        self.arena.emptied(number);
    }

    fn record(&self, at: At) -> Record {
        let packed = self.arena.packed(at);
        let (record, end) = (packed.record(), packed.length());
        let is_shared = record.value.len() >= SHARED_BYTES.get();
        let shared = is_shared.then(|| self.arena.shared(at, end - record.value.len()..end)).flatten();
        shared.map_or_else(|| record.to_record(), |value| Record { stamp: record.stamp, value, lease: None })
    }

    fn in_order(&self) -> impl Iterator<Item = (&[u8], RecordRef<'_>)> {
        self.order.iter().map(|place| {
            let packed = self.in_cell(place.cell);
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

    fn show(&self, keys: &[&[u8]], mut see: impl FnMut(usize, Option<RecordRef<'_>>)) {
        for (part, keys) in keys.chunks(TOGETHER).enumerate() {
            let (hashes, places) = self.likely(keys);
            for (number, ((at, hash), key)) in places.into_iter().zip(hashes).zip(keys).enumerate() {
                let likely = (at != At::NOWHERE).then(|| self.arena.packed(at));
                let packed = match likely {
                    Some(packed) if packed.key() == *key => Some(packed),
                    // Another key with the same hash.
                    Some(_) => self.find(key, hash).map(|cell| self.in_cell(cell)),
                    None => None,
                };
                see(part * TOGETHER + number, packed.map(Packed::record));
            }
        }
    }

    fn expect<'a>(&self, keys: impl Iterator<Item = &'a [u8]>) {
        if self.entries.len() < MANY_KEYS.get() {
            return;
        }
        let (mut together, mut count) = ([&[][..]; TOGETHER], 0);
        for key in keys {
            together[count] = key;
            count = (count + 1) % TOGETHER;
            if count == 0 {
                self.likely(&together);
            }
        }
        // A lone key has no other wait to overlap with.
        if count > 1 {
            self.likely(&together[..count]);
        }
    }

    fn put(&mut self, key: &[u8], value: &[u8], stamp: impl FnOnce(Option<RecordRef<'_>>) -> Stamp) -> Stamp {
        let hash = self.hash_of(key);
        self.writes += 1;
        let Some(cell) = self.find(key, hash) else {
            let stamp = stamp(None);
            self.add(key, hash, RecordRef { stamp, value });
            self.tidy();
            return stamp;
        };
        let at = self.cells.get(cell as usize).at;
        let stamp = stamp(Some(self.arena.packed(at).record()));
        let record = RecordRef { stamp, value };
        let cell_now = self.cells.get_mut(cell as usize);
        if !self.arena.rewrite(at, key, record) {
            cell_now.at = self.arena.add(cell, key, record);
            self.arena.forget(at);
        }
        cell_now.write = self.writes;
        self.tidy();
        stamp
    }

    fn bytes(&self) -> u64 {
        self.arena.used_bytes
    }

    fn delete(&mut self, key: &[u8], see: impl FnOnce(RecordRef<'_>)) -> bool {
        let hash = self.hash_of(key);
        let Some(cell) = self.find(key, hash) else { return false };
        see(self.in_cell(cell).record());
        if let Ok(entry) = self.entries.find_entry(spread(hash), |entry| entry.cell == cell) {
            entry.remove();
        }
        self.order.remove(&Sought::new(key));
        let before = std::mem::take(self.cells.get_mut(cell as usize));
        self.arena.forget(before.at);
        self.free.push(cell);
        self.tidy();
        true
    }

    fn len(&self) -> u64 {
        self.order.len() as u64
    }

    fn snapshot(&self) -> MemorySnapshot {
        let (shelf, cells, order) = (self.arena.shelf(), self.cells.clone(), self.order.clone());
        MemorySnapshot { shelf, cells, order, writes: self.writes }
    }
}

#[cfg(test)]
mod tests;
