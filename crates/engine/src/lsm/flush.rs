//! Writes the disk engine's checkpoints to its LSM tree.
//!
//! Writes collect in memory, in an *overlay* (a memtable). A checkpoint freezes the overlay, and
//! this module flushes it as one atomic, synced *batch*. The batch also contains the *metadata*,
//! which is the rest of the state, such as sessions and leases. So the tree always holds the
//! complete state at one slot (invariant I10 of the specification).

use std::ops::Bound;
use std::path::Path;

use synod_protocol::message::KeyRange;
use synod_store::{RecordRef, StateSnapshot};

use super::encoding::{self, CheckpointHeader, Write};
use super::error::EngineError;
use super::internals::InternalValue;
use super::key_index;
use super::metadata::{self, Digest};
use super::overlay::Overlay;
use super::policy::Space;
use super::sampler;
use super::snapshot::DiskSnapshot;
use super::spilled_index::SpilledIndex;
use super::tables::Tables;
use super::tree::Tree;

/// The tree's block size is adapted to the average key length of a batch, but only if the batch's
/// keys total at least this many bytes.
const MIN_FITTED_KEY_BYTES: usize = 1 << 20;

/// Makes the checkpoints of one storage durable.
#[derive(Clone)]
pub struct Flusher {
    tree: Tree,
}

impl Flusher {
    pub(super) fn new(tree: Tree) -> Flusher {
        Flusher { tree }
    }

    pub(super) fn tree(&self) -> &Tree {
        &self.tree
    }

    /// The folder of the storage.
    pub(super) fn folder(&self) -> &Path {
        self.tree.folder()
    }

    /// Makes a snapshot from [`StateMachine::checkpoint`](synod_store::StateMachine::checkpoint)
    /// durable. Blocks while it writes and syncs.
    ///
    /// If the disk is full ([`EngineError::is_no_space`]), the tree keeps the previous checkpoint,
    /// and the next checkpoint includes the writes of this one. After any other failure, the
    /// process must end, because a failed sync must never be retried (rule S3).
    pub fn write_checkpoint(&self, snapshot: &StateSnapshot<DiskSnapshot>) -> Result<(), EngineError> {
        let frozen = snapshot.keys().frozen_overlay();
        if let Some(overlay) = frozen {
            self.fit_format(overlay);
        }
        self.marking_corruption(self.complete_index())?;

        // Encode the metadata once just to count and hash its chunks. The header needs the count.
        // The hash is the *seal*, which records that the key index is valid for this checkpoint. A
        // batch is written in key order, so the header and the seal must be written before the
        // chunks. Encoding twice avoids holding all chunks in memory.
        let mut digest = Digest::default();
        metadata::encode(snapshot).for_each(|chunk| digest.add(&chunk));
        let header = CheckpointHeader { keys: snapshot.key_count(), chunks: digest.chunks() };

        // If the last checkpoint had more metadata chunks, the extra ones stay in the tree. They
        // are never read, since the header gives the number of chunks.
        let chunks = (0..)
            .zip(metadata::encode(snapshot))
            .map(|(number, chunk)| (encoding::metadata_key(number).into(), Some(chunk.into())));

        let tables = self.tree.tables();
        let header = (encoding::HEADER_KEY.into(), Some(header.bytes()));
        let seal = tables.is_indexed().then(|| (key_index::SEAL_KEY.into(), Some(digest.seal())));
        let indexed = frozen.filter(|_| tables.is_indexed()).into_iter();
        let index = indexed.flat_map(|overlay| writes(overlay, key_index::PREFIX, &tables, &self.tree));
        let records =
            frozen.into_iter().flat_map(|overlay| writes(overlay, encoding::RECORDS, &tables, &self.tree));
        self.marking_corruption(
            self.tree.write([header].into_iter().chain(seal).chain(index).chain(chunks).chain(records)),
        )
    }

    /// If the overlay is large relative to the tree, chooses the block size and the compression to
    /// suit the overlay. Without this, the block size would be chosen only when the tree is next
    /// opened, and the compression only in a later round of merges. That may be too late for a new
    /// tree: the indexes of blocks that are too small could fill the memory, and uncompressed
    /// tables could fill the disk.
    fn fit_format(&self, overlay: &Overlay) {
        let tree = &self.tree;
        if overlay.bytes() < tree.bytes() / 8 {
            return;
        }

        let key_bytes: usize = overlay.entries().map(|(key, _)| key.len()).sum();
        if key_bytes >= MIN_FITTED_KEY_BYTES {
            tree.fit_blocks(key_bytes / overlay.entries().len());
        }

        let space = Space {
            total_bytes: tree.bytes() + overlay.bytes(),
            compressible_bytes: sampler::compressible_bytes(overlay),
            ..Space::default()
        };
        if space.is_worth_compressing() {
            tree.request_compression();
        }
    }

    /// Writes the key index (a copy of the keys without their values), unless it is up to date. If
    /// the disk is full, that is left to a later checkpoint.
    fn complete_index(&self) -> Result<(), EngineError> {
        let (tree, tables) = (&self.tree, self.tree.tables());
        let spilled = tree.replace_spilled_index(None);
        if tables.is_indexed() || !tree.can_index() {
            return Ok(());
        }
        if let Some(spilled) = spilled {
            return self.write_index(spilled.into_writes());
        }

        let entries = live_entries(encoding::RECORDS, vec![KeyRange::all()], &tables, tree).map(|entry| {
            let key = &entry.key.user_key[encoding::RECORDS.len()..];
            let record = encoding::borrow(key, &entry.value).unwrap_or_else(|error| tree.fail_stop(error));
            ([key_index::PREFIX, key].concat(), Some(key_index::encode(record)))
        });
        let outdated = live_entries(key_index::PREFIX, vec![KeyRange::all()], &tables, tree)
            .map(|entry| entry.key.user_key.to_vec());
        self.write_index(with_deletes(entries, outdated))
    }

    fn write_index(&self, writes: impl Iterator<Item = Write>) -> Result<(), EngineError> {
        let tree = &self.tree;
        let mut all = writes.peekable();
        match if all.peek().is_some() { tree.write(all) } else { Ok(()) } {
            Err(error) if error.is_no_space() => Ok(()),
            written => written.map(|()| tree.set_indexed(true)),
        }
    }

    /// Merges tables if necessary. Blocks. If the disk is full, the store is unchanged. Returns
    /// true if there may be more to do.
    pub fn compact(&self) -> Result<bool, EngineError> {
        self.marking_corruption(self.tree.compact(0))
    }

    /// Writes an overlay to a tree that has no checkpoint yet, to free memory while a large state
    /// is being loaded. If the keys arrive in order, the tables of successive calls don't overlap,
    /// and need no merge. The key index is omitted, because its entries sort before all records,
    /// and would make those tables overlap. They are kept in memory for the first checkpoint.
    pub(super) fn spill(&self, overlay: &Overlay) -> Result<(), EngineError> {
        self.fit_format(overlay);
        self.tree.set_indexed(false);
        let earlier = self.tree.replace_spilled_index(None);
        let index = if self.tree.bytes() == 0 { Some(SpilledIndex::default()) } else { earlier };
        self.tree.write(writes(overlay, encoding::RECORDS, &self.tree.tables(), &self.tree))?;

        // The entries use memory that is meant for the block cache, which a load doesn't fill.
        let max_bytes = self.tree.options().cache_bytes / 2;
        self.tree.replace_spilled_index(index.and_then(|index| index.with(overlay, max_bytes)));

        match self.tree.compact(0) {
            Err(error) if error.is_no_space() => Ok(()),
            done => done.map(drop),
        }
    }

    fn marking_corruption<T>(&self, done: Result<T, EngineError>) -> Result<T, EngineError> {
        done.inspect_err(|error| self.tree.mark_if_corrupt(error))
    }
}

/// The tree writes for an overlay, sorted by key. `prefix` selects whether they are for the records
/// or for the key index. An overlay may also have deleted (*cleared*) whole key ranges. Each of the
/// tree's keys in such a range gets a tombstone. The tombstones are generated lazily, so they take
/// no memory.
fn writes(
    overlay: &Overlay,
    prefix: &'static [u8],
    tables: &Tables,
    tree: &Tree,
) -> impl Iterator<Item = Write> {
    let entries = overlay.entries().map(move |(key, record)| {
        let encode = |record| {
            if prefix == key_index::PREFIX {
                key_index::encode(record)
            } else {
                encoding::encode(key, record)
            }
        };
        ([prefix, key].concat(), record.as_ref().map(RecordRef::of).map(encode))
    });

    let source = if tables.is_indexed() { key_index::PREFIX } else { encoding::RECORDS };
    let cleared = live_entries(source, overlay.cleared().to_vec(), tables, tree);
    with_deletes(entries, cleared.map(move |entry| [prefix, &entry.key.user_key[source.len()..]].concat()))
}

/// Merges `entries` with a tombstone for each `deleted` key that has no entry. Both inputs and the
/// result are sorted.
fn with_deletes(
    entries: impl Iterator<Item = Write>,
    deleted: impl Iterator<Item = Vec<u8>>,
) -> impl Iterator<Item = Write> {
    let (mut entries, mut deleted) = (entries.peekable(), deleted.peekable());
    std::iter::from_fn(move || {
        if let Some(key) = deleted.next_if(|key| entries.peek().is_none_or(|(next, _)| key < next)) {
            return Some((key, None));
        }
        entries.next().inspect(|(key, _)| drop(deleted.next_if_eq(key)))
    })
}

/// The newest entry of each live key in `ranges` under `prefix`, in key order.
fn live_entries(
    prefix: &'static [u8],
    mut ranges: Vec<KeyRange>,
    tables: &Tables,
    tree: &Tree,
) -> impl Iterator<Item = InternalValue> {
    ranges.sort();
    let within = ranges.into_iter().flat_map(move |keys| {
        let entries = tables.entries_under(prefix, Bound::Included(&keys.first));
        let found = entries.map(move |entry| entry.unwrap_or_else(|error| tree.fail_stop(error)));
        found.take_while(move |entry| keys.contains(&entry.key.user_key[prefix.len()..]))
    });

    // Keep only the first entry of each key, which is the newest. A key also repeats if ranges
    // overlap.
    let mut last = Vec::new();
    within.filter_map(move |entry| {
        last = (entry.key.user_key[..] > last[..]).then(|| entry.key.user_key.to_vec())?;
        (!entry.key.is_tombstone()).then_some(entry)
    })
}

#[cfg(test)]
mod tests {
    use std::ops::ControlFlow;

    use synod_protocol::Revision;
    use synod_protocol::cluster::Limits;
    use synod_protocol::command::KeyMetadata;
    use synod_store::{Snapshot, Storage};

    use super::super::{Options, open};
    use super::*;

    #[test]
    fn all_spilled_keys_are_indexed() {
        let folder =
            std::env::current_exe().unwrap().with_file_name(format!("spills-{}", std::process::id()));
        let stamp = KeyMetadata { created: Revision(1), modified: Revision(1), version: 1 };

        // The index entries stay in memory, are too large for that, or arrive out of order.
        for (cache_bytes, step, is_kept) in [(1 << 20, 1, true), (500, 1, false), (1 << 20, 7, false)] {
            let options = Options { cache_bytes, spill_bytes: 1_000, most_overlay_bytes: 2_000 };
            let mut storage = open(&folder, Limits::default(), options).unwrap().into_storage();
            storage.set_loading(true);
            for number in 0..30 {
                storage.put(&[number * step % 30], b"v", |_| stamp);
                assert!(!storage.is_full(), "a loader would take this for a full disk");
                assert!((0..=number).all(|earlier| storage.get(&[earlier * step % 30]).is_some()));
            }
            storage.relieve();

            let flusher = storage.flusher();
            let spilled = flusher.tree.replace_spilled_index(None);
            assert_eq!(spilled.is_some(), is_kept);
            flusher.tree.replace_spilled_index(spilled);
            flusher.complete_index().unwrap();

            // The index shows zeros in place of the values.
            let mut shown = Vec::new();
            storage.snapshot().without_values().scan(Bound::Unbounded, |key, record| {
                shown.push([key, record.value].concat());
                ControlFlow::Continue(())
            });
            assert_eq!(shown, Vec::from_iter((0..30).map(|key| vec![key, 0])));

            drop((storage, flusher));
            std::fs::remove_dir_all(&folder).unwrap();
        }
    }
}
