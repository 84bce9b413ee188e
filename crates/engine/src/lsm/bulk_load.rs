//! Fills a new store (the disk engine's LSM tree) with the contents of the memory engine's
//! checkpoint files. The input is a series of *runs*: sequences of changes that are sorted by key.
//! Later runs override earlier ones.
//!
//! The changes are written in batches, and only one batch is in memory at a time. Each batch
//! becomes new tables (SSTables), which the tree merges, as in an external merge sort.
//!
//! Client requests may be waiting for the load, so it does as little as possible. It looks up no
//! keys, doesn't build the key index (a copy of the keys without their values), and skips most
//! merges. The store's background threads do that work later.

use std::ops::Bound;
use std::path::{Path, PathBuf};

use lsm_tree::UserKey;
use synod_protocol::cluster::Limits;
use synod_store::SplitPart;

use super::encoding::{self, CheckpointHeader, Write};
use super::error::EngineError;
use super::metadata::{self, Digest};
use super::options::Options;
use super::owner::StoreFormat;
use super::room::free_bytes;
use super::tables::Tables;
use super::tree::Tree;

/// The approximate memory overhead of one write in a batch, in addition to its key and value.
const WRITE_BYTES: u64 = 128;
/// The maximum size of a batch. A larger one would gain nothing, because it would be split into
/// several tables.
const MAX_BATCH_BYTES: u64 = 64 << 20;
/// The maximum size of the block cache. No block is read twice, so a larger cache would gain
/// nothing.
const MAX_CACHE_BYTES: u64 = 1 << 20;

pub(super) struct BulkLoad {
    folder: PathBuf,
    limits: Limits,
    options: Options,
    tree: Tree,
    /// The writes that aren't in the tree yet, oldest first.
    batch: Vec<Write>,
    batch_bytes: u64,
    /// Whether the batch continues a run whose first part is already in the tree.
    continues_run: bool,
    /// How many runs have ended.
    ended_runs: u64,
    metadata: Digest,
}

impl BulkLoad {
    pub(super) fn new(folder: &Path, limits: Limits, options: Options) -> Result<BulkLoad, EngineError> {
        let options = Options { cache_bytes: options.cache_bytes.min(MAX_CACHE_BYTES), ..options };
        let tree = Tree::open(folder, options, limits.key_bytes)?;
        Ok(BulkLoad {
            folder: folder.into(),
            limits,
            options,
            tree,
            batch: Vec::new(),
            batch_bytes: 0,
            continues_run: false,
            ended_runs: 0,
            metadata: Digest::default(),
        })
    }

    /// Discards all changes so far.
    pub(super) fn clear(&mut self) -> Result<(), EngineError> {
        self.tree.clear()?;
        self.tree.remove_obsolete_tables();

        // The discarded state may have turned compression on. Reopen the tree to turn it off,
        // because the next state may have an older cluster version that doesn't allow compression.
        *self = BulkLoad::new(&self.folder, self.limits, self.options)?;
        Ok(())
    }

    /// Adds the next part of the state.
    pub(super) fn push(&mut self, part: SplitPart<'_>) -> Result<(), EngineError> {
        match part {
            SplitPart::Version(version) => {
                // Older releases can't read compressed tables, but it is safe to compress right
                // away. The store is used only once the file `owner` names it. That file also
                // states the store's format, which makes those releases refuse the store.
                if StoreFormat::of(Some(version)) == StoreFormat::Compressed {
                    self.tree.allow_compression();
                    self.tree.request_compression();
                }
                Ok(())
            }
            SplitPart::Metadata(chunk) => {
                let key = encoding::metadata_key(self.metadata.chunks());
                self.metadata.add(&chunk);
                self.add((key.into(), Some(chunk.to_vec())))
            }
            SplitPart::Key(key, record) => {
                self.add((encoding::record_key(key), record.map(|record| encoding::encode(key, record))))
            }
        }
    }

    fn add(&mut self, (key, value): Write) -> Result<(), EngineError> {
        // A key that is out of order begins the next run. Short runs may share a batch. But if a
        // run spans several batches, end its last batch here. Keys of the next run would make that
        // batch's tables overlap the run's earlier tables, and tables that overlap must be
        // rewritten when they are merged.
        let is_next_run = self.batch.last().is_some_and(|(last, _)| *last >= key);
        let is_full = self.batch_bytes >= self.options.spill_bytes.min(MAX_BATCH_BYTES);
        if is_full || (is_next_run && self.continues_run) {
            self.write_batch()?;
            self.continues_run = !is_next_run;
        }

        self.ended_runs += u64::from(is_next_run);
        self.batch_bytes += WRITE_BYTES + (key.len() + value.as_ref().map_or(0, Vec::len)) as u64;
        self.batch.push((key, value));
        Ok(())
    }

    fn write_batch(&mut self) -> Result<(), EngineError> {
        if self.batch.is_empty() {
            return Ok(());
        }

        // Keep only the newest write of each key. Reversing puts it before the older ones, the
        // stable sort keeps it there, and `dedup_by` keeps the first.
        self.batch.reverse();
        self.batch.sort_by(|(one, _), (other, _)| one.cmp(other));
        self.batch.dedup_by(|(one, _), (other, _)| one == other);

        let key_bytes: usize = self.batch.iter().map(|(key, _)| key.len()).sum();
        self.tree.fit_blocks(key_bytes / self.batch.len());
        self.tree.write(self.batch.drain(..))?;
        self.batch_bytes = 0;

        // The tables of the first run don't overlap, so a merge just moves them to the last level,
        // which costs nothing. Merging later runs rewrites tables, and needs disk space that wasn't
        // reserved for the load. So merge those only if many unmerged tables have piled up and
        // there is plenty of free space.
        if self.ended_runs == 0
            || (self.tree.has_backlog() && free_bytes(&self.folder) > 2 * self.tree.bytes())
        {
            self.tree.compact(0)?;
            self.tree.remove_obsolete_tables();
        }
        Ok(())
    }

    /// Completes the checkpoint by writing its header, and verifies the store. `keys` is the number
    /// of keys that the state must have.
    pub(super) fn finish(mut self, keys: u64) -> Result<(), EngineError> {
        self.write_batch()?;

        // If there were no checkpoint files, there is no state. Leave the store without a header.
        let chunks = self.metadata.chunks();
        if chunks == 0 {
            return Ok(());
        }

        let header = CheckpointHeader { keys, chunks };
        self.tree.write(std::iter::once((encoding::HEADER_KEY.into(), Some(header.bytes()))))?;
        drop(self.tree);

        let files = super::verify::verify(&self.folder);
        if let Some((file, why)) = files.flaws.iter().chain(&files.unread).next() {
            return Err(EngineError::Damaged(format!("{file} of the new store {why}")));
        }

        let written = Tree::open(&self.folder, self.options, self.limits.key_bytes)?;
        let digest = metadata::read(&written, chunks, |_| Ok(()))?;
        if digest.seal() != self.metadata.seal() || count_records(&written.tables())? != keys {
            return Err(EngineError::Damaged(
                "the new store doesn't match the state that was written to it".into(),
            ));
        }
        Ok(())
    }
}

/// Counts the live keys, and verifies the checksum of each key's record.
fn count_records(tables: &Tables) -> Result<u64, EngineError> {
    let mut count = 0;
    let mut last: Option<UserKey> = None;
    for entry in tables.entries_under(encoding::RECORDS, Bound::Unbounded) {
        let entry = entry?;
        let is_newest = last.as_deref() != Some(&entry.key.user_key[..]);
        if is_newest && !entry.key.is_tombstone() {
            encoding::borrow(&entry.key.user_key[encoding::RECORDS.len()..], &entry.value)?;
            count += 1;
        }
        last = Some(entry.key.user_key);
    }
    Ok(count)
}
