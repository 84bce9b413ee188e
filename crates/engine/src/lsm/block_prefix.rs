//! Reads a small record from an LSM table, without reading the large value that shares its block.
//!
//! `lsm-tree` ends a block after the record that fills it, and has no way to end a block earlier. A
//! large value is therefore always the last record of its block, and all other records are in the
//! block's first few kilobytes. This module reads and caches only that part, the block's *prefix*.
//!
//! The block's checksum can't be verified from a prefix. But each record has a checksum of its own,
//! and is returned only if that matches, so corrupt data is never served. If the record isn't
//! found, or anything fails, the caller reads the whole block. This module relies on the
//! [internals](super::internals) of `lsm-tree`.

use std::fs::File;
use std::os::unix::fs::FileExt;

use lsm_tree::coding::Decode;
use lsm_tree::table::block::Header;
use lsm_tree::table::block::decoder::ParsedItem;
use lsm_tree::table::filter::block::FilterBlock;
use lsm_tree::table::{Block, BlockHandle, GlobalTableId, IndexBlock, KeyedBlockHandle};
use lsm_tree::{CompressionType, SeqNo, ValueType};

use super::encoding;
use super::internals::{self, InternalValue, Table};

/// The size of a prefix. A block of the usual size (4 KiB) fits into it, including the headers of
/// its entries.
const PREFIX_BYTES: usize = 6 << 10;
/// Every 16th entry of a block is a restart point, which stores its whole key. The entries after it
/// omit the leading bytes that their keys share with that key.
const RESTART_INTERVAL: usize = 16;

/// Returns the record of `key`, if it is in the prefix of its block. `None` doesn't mean that the
/// key is absent.
pub(super) fn get(table: &Table, key: &[u8], hash: u64) -> Option<InternalValue> {
    let user_key = key.strip_prefix(encoding::RECORDS)?;
    let filter = seek(table, table.regions.filter_tli?, key)?.into_inner();
    if !FilterBlock::new(whole_block(table, filter)?).maybe_contains_hash(hash).ok()? {
        return None;
    }

    let mut block = seek(table, table.regions.tli, key)?;
    if table.regions.index.is_some() {
        block = seek(table, block.into_inner(), key)?;
    }

    // The last record of a block may be the large value, which doesn't fit into the prefix.
    if block.end_key()[..] == *key {
        return None;
    }

    let handle = block.into_inner();
    let prefix = cached(table, handle, |file| read_prefix(file, handle, internals::is_compressed(table)))?;
    let value = find(&prefix.data, key)?;
    encoding::borrow(user_key, value).ok()?;
    Some(InternalValue::from_components(key, value, 0, ValueType::Value))
}

/// The entry of an index block that leads to `key`.
fn seek(table: &Table, index: BlockHandle, key: &[u8]) -> Option<KeyedBlockHandle> {
    let index = IndexBlock::new(whole_block(table, index)?);
    let mut entries = index.iter();
    entries.seek(key, SeqNo::MAX);
    Some(entries.next()?.materialize(index.as_slice()))
}

fn whole_block(table: &Table, handle: BlockHandle) -> Option<Block> {
    cached(table, handle, |file| Block::from_file(file, handle, CompressionType::None).ok())
}

/// Looks up a block in the tree's cache, and reads it on a miss. The cache's keys include the id of
/// the tree. This function uses a fake id, so that `lsm-tree` never finds a cached prefix and
/// mistakes it for a whole block.
fn cached(table: &Table, handle: BlockHandle, read: impl FnOnce(&File) -> Option<Block>) -> Option<Block> {
    let id = GlobalTableId::from((u64::MAX, table.id()));
    table.cache.get_block(id, handle.offset()).or_else(|| {
        let block = read(&File::open(&*table.path).ok()?)?;
        table.cache.insert_block(id, handle.offset(), block.clone());
        Some(block)
    })
}

fn read_prefix(file: &File, handle: BlockHandle, is_compressed: bool) -> Option<Block> {
    // Read a little more than the prefix. LZ4 stores incompressible data as a run of literal bytes,
    // and a single run may cover both the small records and the large value. The run's length is
    // stored before the run, and takes one byte for every 255 bytes of the run.
    let size = handle.size() as usize;
    let mut stored = vec![0; size.min(PREFIX_BYTES + size / 255)];
    file.read_exact_at(&mut stored, handle.offset().0).ok()?;

    let mut rest = &stored[..];
    let header = Header::decode_from(&mut rest).ok()?;
    let mut data = Vec::new();
    if is_compressed {
        while data.len() < PREFIX_BYTES && decompress_sequence(&mut rest, &mut data).is_some() {}
    } else {
        data.extend_from_slice(rest);
    }
    data.truncate(PREFIX_BYTES);

    // The cache takes a block's size from `uncompressed_length`, so set that field to the size of
    // the prefix.
    Some(Block { header: Header { uncompressed_length: data.len() as u32, ..header }, data: data.into() })
}

/// Decodes one sequence of LZ4's block format, and tolerates truncated input. This is needed
/// because `lz4_flex` has no equivalent of `LZ4_decompress_safe_partial`.
fn decompress_sequence(input: &mut &[u8], output: &mut Vec<u8>) -> Option<()> {
    let token = *input.split_off_first()?;
    let literals = lz4_length(token >> 4, input).min(input.len());
    output.extend_from_slice(input.split_off(..literals)?);

    let distance = u16::from_le_bytes(input.split_off(..2)?.try_into().ok()?);
    let from = output.len().checked_sub(distance.into())?;
    let length = (4 + lz4_length(token & 15, input)).min(PREFIX_BYTES);
    for at in from..from + length {
        output.push(*output.get(at)?);
    }
    Some(())
}

fn lz4_length(nibble: u8, input: &mut &[u8]) -> usize {
    let mut length = usize::from(nibble);
    let mut continues = nibble == 15;
    while continues && let Some(&byte) = input.split_off_first() {
        length += usize::from(byte);
        continues = byte == u8::MAX;
    }
    length
}

/// Returns the value of the first entry for `key` in `data`, which is the prefix of a data block.
fn find<'a>(mut data: &'a [u8], key: &[u8]) -> Option<&'a [u8]> {
    let mut base: &[u8] = &[];
    for is_restart in (0..RESTART_INTERVAL).map(|number| number == 0).cycle() {
        let kind = ValueType::try_from(*data.split_off_first()?).ok()?;
        let _seqno = varint(&mut data)?;
        let shared = if is_restart { &[][..] } else { base.get(..varint(&mut data)?)? };
        let rest = length_prefixed(&mut data)?;
        let value = if kind == ValueType::Value { Some(length_prefixed(&mut data)?) } else { None };

        if key.strip_prefix(shared) == Some(rest) {
            return value;
        }
        if is_restart {
            base = rest;
        }
    }
    None
}

fn length_prefixed<'a>(data: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = varint(data)?;
    data.split_off(..length)
}

fn varint(data: &mut &[u8]) -> Option<usize> {
    let last = data.iter().position(|byte| *byte < 0x80)?;
    let bytes = data.split_off(..=last)?;
    Some(bytes.iter().rev().fold(0, |number, byte| (number << 7) | usize::from(byte & 0x7f)))
}
