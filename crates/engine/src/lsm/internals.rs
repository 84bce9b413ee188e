//! The parts of `lsm-tree` that the engine uses beyond its documented API. Any release of that
//! crate may change them, so `Cargo.toml` allows no version above the last reviewed one. To allow a
//! newer version, compare each row below with its source, and run this crate's tests.
//!
//! | hidden item | why |
//! |---|---|
//! | `current_version`, with its levels and runs | Readers keep a fixed set of tables, and the compaction policy needs the sizes of the levels. |
//! | `Table`, with `get`, `range`, `metadata`, `path`, `checksum`, `tombstone_count`, its sequence numbers; `InternalValue`, `KeyRange`, the filter's hash | [Reads](super::tables) go directly to the tables, so that they take no lock and can see tombstones. |
//! | `Table::is_deleted` | Large files are removed on another thread. |
//! | `Table::regions`, `Block`, `IndexBlock`, `DataBlock`, `ParsedItem` | No other API gives the key at a file offset, or a table's size before compression. |
//! | `Table::cache`, `FilterBlock`, `Header`, the format of data blocks | A small record is read [without the rest of its block](super::block_prefix). |
//! | `next_table_id` | It identifies the files of unfinished tables. The engine syncs such a file in parts, and removes it if the disk is full. |
//! | `get_version_history_lock`, `maintenance` | The tree's old versions must be released, or they would keep obsolete tables on disk. |
//! | `PullDown` | This strategy compacts level 0 into level 0. The engine can't implement its own strategy, because `lsm-tree` doesn't allow that. |
//! | `Tree.0`, its `config` | Compression and block size change while snapshots keep the tree open. |
//! | the format of `current`, manifests and trailers | The engine [verifies their checksums](super::manifest), because the tree doesn't. |
//!
//! The engine also relies on two undocumented behaviors of a merge (a compaction):
//!
//! - While a merge calls its [filter](super::merge_hook), it holds no lock that is needed to ingest
//!   new tables.
//! - A merge's output becomes the newest run of its level. A run is a sorted sequence of tables
//!   that don't overlap.
//!
//! All of this holds from `lsm-tree` 3.1.0 on. A program that depends on this crate may have such
//! an old version in its `Cargo.lock`, so the engine works around these differences:
//!
//! | before | difference | what the engine does |
//! |---|---|---|
//! | 3.1.1 | An ingested table's highest sequence number is zero. | It uses [`highest_seqno`]. |
//! | 3.1.3 | The sequence number that an ingested table's `get` returns is zero. | It doesn't use that number. |
//! | 3.1.8 | The manifest left by a failed write makes the next write fail. | It removes that manifest. |
//! | 3.1.8 | A manifest isn't synced. | It syncs the manifest before it reports a write as durable. A power loss just before that sync may corrupt the manifest. The checksum detects this, and the learner fetches the state from a peer. |
//! | 3.1.9 | A level-0 table may be ordered after an older one. | It uses [`runs_by_age`]. |
//! | 3.1.10 | `clear` races with merges. | It holds its own write lock during both. |

use std::cmp::Reverse;
use std::fs::File;
use std::ops::Range;
use std::sync::Arc;

pub(super) use lsm_tree::compaction::PullDown;
use lsm_tree::config::{BlockSizePolicy, CompressionPolicy};
use lsm_tree::table::block::decoder::ParsedItem;
pub(super) use lsm_tree::table::filter::standard_bloom::Builder as Filter;
use lsm_tree::table::{Block, BlockHandle, DataBlock, IndexBlock, KeyedBlockHandle};
use lsm_tree::{AnyTree, CompressionType, Config, SeqNo};
pub(super) use lsm_tree::{InternalValue, KeyRange, Table};

/// Enables compression for the data blocks of all future tables.
pub(super) fn compress_new_tables(tree: &mut AnyTree) {
    config_mut(tree).data_block_compression_policy = CompressionPolicy::all(CompressionType::Lz4);
}

/// Sets the size of the data blocks of all future tables.
pub(super) fn set_block_bytes(tree: &mut AnyTree, bytes: usize) {
    config_mut(tree).data_block_size_policy = BlockSizePolicy::all(bytes as u32);
}

fn config_mut(tree: &mut AnyTree) -> &mut Config {
    let AnyTree::Standard(tree) = tree else { unreachable!("values aren't kept apart") };
    let config = Arc::get_mut(&mut tree.0).and_then(|inner| Arc::get_mut(&mut inner.config));
    config.expect("only a running merge shares the configuration")
}

/// The sequence number of a table's newest record.
pub(super) fn highest_seqno(table: &Table) -> SeqNo {
    table.get_highest_seqno().max(table.global_seqno())
}

/// Groups the tables of level 0 into runs, newest first. If two tables overlap, the older one is
/// put into a later run, so that a read finds the newer entry first.
pub(super) fn runs_by_age<'a>(tables: impl Iterator<Item = &'a Table>) -> Vec<Vec<Table>> {
    let mut tables = Vec::from_iter(tables);
    tables.sort_by_key(|table| Reverse(highest_seqno(table)));

    let mut runs: Vec<Vec<Table>> = Vec::new();
    for table in tables {
        let keys = &table.metadata.key_range;
        let overlaps = |newer: &Table| newer.metadata.key_range.overlaps_with_key_range(keys);
        let number = runs.iter().rposition(|run| run.iter().any(overlaps)).map_or(0, |last| last + 1);
        if number == runs.len() {
            runs.push(Vec::new());
        }

        let place = runs[number].partition_point(|other| other.metadata.key_range.min() < keys.min());
        runs[number].insert(place, table.clone());
    }
    runs
}

pub(super) fn is_compressed(table: &Table) -> bool {
    table.metadata.data_block_compression != CompressionType::None
}

/// The size of a table's data before compression. `None` if its file can't be read.
pub(super) fn uncompressed_bytes(table: &Table) -> Option<u64> {
    if !is_compressed(table) {
        return Some(table.metadata.file_size);
    }

    let file = File::open(&*table.path).ok()?;
    let block = Block::from_file(&file, table.regions.metadata, CompressionType::None).ok()?;
    let entry = DataBlock::new(block).point_read(b"user_data_size", SeqNo::MAX)?;
    Some(u64::from_le_bytes(entry.value[..].try_into().ok()?))
}

/// A data block that hasn't been read.
pub(super) struct StoredBlock<'a> {
    file: &'a File,
    handle: BlockHandle,
    compression: CompressionType,
}

impl StoredBlock<'_> {
    /// The block's byte range in its table's file.
    pub(super) fn offsets(&self) -> Range<u64> {
        let start = self.handle.offset().0;
        start..start + u64::from(self.handle.size())
    }

    /// Reads the block's records, bypassing the cache. This is cheaper than a range scan of the
    /// same keys, which would also read both neighboring blocks.
    pub(super) fn records(&self) -> lsm_tree::Result<Vec<InternalValue>> {
        let block = DataBlock::new(Block::from_file(self.file, self.handle, self.compression)?);
        Ok(block.iter().map(|record| record.materialize(block.as_slice())).collect())
    }
}

/// Calls `visit` for each data block, in order. This reads only the table's index, and bypasses the
/// cache.
pub(super) fn for_each_block(
    table: &Table,
    mut visit: impl FnMut(StoredBlock<'_>) -> lsm_tree::Result<()>,
) -> lsm_tree::Result<()> {
    let file = File::open(&*table.path)?;
    let entries = |handle: BlockHandle| -> lsm_tree::Result<Vec<KeyedBlockHandle>> {
        let index = IndexBlock::new(Block::from_file(&file, handle, table.metadata.index_block_compression)?);
        Ok(index.iter().map(|entry| entry.materialize(index.as_slice())).collect())
    };

    let compression = table.metadata.data_block_compression;
    let is_partitioned = table.regions.index.is_some();
    for top in entries(table.regions.tli)? {
        for block in if is_partitioned { entries(top.into_inner())? } else { vec![top] } {
            visit(StoredBlock { file: &file, handle: block.into_inner(), compression })?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    /// The release with which the table above was compared.
    const REVIEWED: &str = "3.1.10";

    #[test]
    fn no_build_gets_a_newer_tree_than_the_reviewed_one() {
        let workspace = include_str!("../../../../Cargo.toml");
        let line = workspace.lines().find(|line| line.starts_with("lsm-tree = ")).unwrap();
        assert!(line.contains(&format!("<={REVIEWED}\"")), "review the hidden items first: {line}");
    }
}
