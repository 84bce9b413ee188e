//! Reads records from the LSM tree before they are needed, many at a time, and keeps them until
//! the next prefetch. This affects no result: a record that isn't kept is read again when it is
//! needed, and an error is handled then.

use std::cell::{Ref, RefCell};
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use rustix::process::{Resource, getrlimit};
use synod_protocol::metamorphic::Cap;
use synod_store::Record;

use super::encoding;
use super::reader_pool::ReaderPool;
use super::tables::Tables;

/// A prefetched value above this many bytes isn't kept. When it is needed, it is read again from
/// the block cache or the page cache.
const MAX_VALUE_BYTES: Cap<usize> = Cap::size(32 << 10, 1..=40);
/// Neither are the values that follow once one prefetch has read this many bytes of values.
const MAX_TOTAL_BYTES: Cap<usize> = Cap::size(8 << 20, 1..=100);
/// The range of the limit on reader threads. The limit doesn't depend on the cores, because readers
/// mostly wait.
const MIN_READERS: u64 = 7;
const MAX_READERS: u64 = 63;
/// The part of the cache size that justifies one reader, unless the tree's blocks are larger.
const CACHE_BYTES_PER_READER: u64 = 256 << 10;
/// The part of the limit on open files that justifies one reader, which may open a table.
const FILES_PER_READER: u64 = 32;

/// The result of prefetching one key.
enum Entry {
    /// The key's record in the tree. `None` means that the key doesn't exist.
    Kept(Option<Record>),
    /// The record was too large to keep, or couldn't be read. Another prefetch wouldn't help.
    Dropped,
}

/// Records that were read ahead from the tree.
#[derive(Default)]
pub(super) struct Prefetched(HashMap<Vec<u8>, Entry>);

impl Prefetched {
    /// The outer `None` means that the tree must be read, and the inner `None` that the key doesn't
    /// exist.
    pub(super) fn get(&self, key: &[u8]) -> Option<Option<&Record>> {
        match self.0.get(key)? {
            Entry::Kept(record) => Some(record.as_ref()),
            Entry::Dropped => None,
        }
    }

    /// Whether all of `keys` were read.
    pub(super) fn covers(&self, keys: &[&[u8]]) -> bool {
        keys.iter().all(|key| self.0.contains_key(*key))
    }
}

pub(super) struct Prefetcher {
    readers: ReaderPool,
    /// The records that the next slots or gets will need.
    upcoming: RefCell<Prefetched>,
    cache_bytes: u64,
}

impl Prefetcher {
    pub(super) fn new(cache_bytes: u64) -> Prefetcher {
        Prefetcher { readers: ReaderPool::default(), upcoming: RefCell::default(), cache_bytes }
    }

    pub(super) fn readers(&self) -> &ReaderPool {
        &self.readers
    }

    pub(super) fn upcoming(&self) -> Ref<'_, Prefetched> {
        self.upcoming.borrow()
    }

    /// Discards the upcoming records. Call this whenever an overlay is dropped, because it may have
    /// held newer versions of them.
    pub(super) fn clear(&mut self) {
        self.upcoming.take();
    }

    /// Makes `keys` the upcoming records, unless an earlier call has already read them all.
    pub(super) fn expect(&self, tables: impl FnOnce() -> Arc<Tables>, keys: Vec<&[u8]>) {
        if !self.upcoming().covers(&keys) {
            // Free the old records first, so that only one prefetch takes memory at a time.
            self.upcoming.take();
            self.upcoming.replace(self.read(&tables(), keys));
        }
    }

    /// Reads `keys` from the tree in parallel. Stops once their values fill half of the cache,
    /// because further values would evict the first ones before they are used.
    pub(super) fn read(&self, tables: &Arc<Tables>, mut keys: Vec<&[u8]>) -> Prefetched {
        keys.dedup();
        let tree_keys = Vec::from_iter(keys.iter().map(|key| encoding::record_key(key)));
        let shared_tables = Arc::clone(tables);
        let total_bytes = AtomicUsize::new(0);

        // Caps may differ between threads, so the readers use the caller's.
        let max_value_bytes = MAX_VALUE_BYTES.get();
        let max_total_bytes = MAX_TOTAL_BYTES.get();
        let read_one = move |tree_key: &[u8], total_bytes: &AtomicUsize| {
            let Ok(stored) = shared_tables.get(tree_key) else { return Entry::Dropped };
            let Some(stored) = stored else { return Entry::Kept(None) };
            let earlier_bytes = total_bytes.fetch_add(stored.len(), Ordering::Relaxed);
            if stored.len() > max_value_bytes || earlier_bytes > max_total_bytes {
                return Entry::Dropped;
            }
            let key = &tree_key[encoding::RECORDS.len()..];
            encoding::decode(key, &stored).map_or(Entry::Dropped, |record| Entry::Kept(Some(record)))
        };

        let max_read_bytes = (self.cache_bytes / 2).max(max_total_bytes as u64);
        let read = move |number: usize| {
            let fits = total_bytes.load(Ordering::Relaxed) as u64 <= max_read_bytes;
            fits.then(|| read_one(&tree_keys[number], &total_bytes))
        };

        let max_readers = || {
            let max_files = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
            max_readers(self.cache_bytes, tables.scan_bytes(), max_files)
        };
        let entries = self.readers.read_all(keys.len(), max_readers, read);
        // A key that wasn't read gets no entry, so that a later prefetch reads it.
        Prefetched(
            keys.into_iter().zip(entries).filter_map(|(key, entry)| Some((key.to_vec(), entry?))).collect(),
        )
    }
}

/// The limit on reader threads, if one read may load `block_bytes` of blocks.
fn max_readers(cache_bytes: u64, block_bytes: u64, max_files: u64) -> usize {
    let affordable =
        (cache_bytes / block_bytes.max(CACHE_BYTES_PER_READER)).min(max_files / FILES_PER_READER);
    affordable.clamp(MIN_READERS, MAX_READERS) as usize
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn i14_a_small_cache_large_blocks_or_few_descriptors_limit_the_readers() {
        assert_eq!(max_readers(256 << 20, 16 << 10, u64::MAX), 63);
        assert_eq!(max_readers(8 << 20, 16 << 10, u64::MAX), 32);
        assert_eq!(max_readers(16 << 20, 2 << 20, u64::MAX), 8);
        assert_eq!(max_readers(256 << 20, 16 << 10, 256), 8);
        assert_eq!(max_readers(0, 0, 0), 7);
    }
}
