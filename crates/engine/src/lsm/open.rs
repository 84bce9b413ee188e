//! Opens a store (a directory with the disk engine's LSM tree), and loads the state of its last
//! checkpoint.

use std::path::Path;

use synod_protocol::cluster::Limits;
use synod_store::{SnapshotLoader, StateMachine};

use super::encoding::{self, CheckpointHeader};
use super::error::EngineError;
use super::key_index;
use super::long_keys;
use super::metadata;
use super::options::Options;
use super::storage::DiskStorage;
use super::tree::Tree;

/// Opens the store in `folder`, or creates it. Returns the state of its last checkpoint, or the
/// empty state.
pub fn open(
    folder: &Path,
    limits: Limits,
    options: Options,
) -> Result<StateMachine<DiskStorage>, EngineError> {
    let max = long_keys::MAX_KEY_BYTES;
    if limits.key_bytes > max {
        return Err(EngineError::KeysTooLong { key_bytes: limits.key_bytes, most: max });
    }

    let tree = Tree::open(folder, options, limits.key_bytes)?;
    let usual_key_bytes = tree.tables().usual_key_bytes();
    tree.fit_blocks(usual_key_bytes);

    let Some(header) = tree.get(&encoding::HEADER_KEY)? else {
        // The tree has no checkpoint. Any keys in it are left over from an interrupted load, so
        // remove them.
        tree.clear()?;
        return Ok(StateMachine::new(limits, DiskStorage::new(tree, None, options)));
    };
    let header = CheckpointHeader::read(&header)?;

    let storage = DiskStorage::new(tree.clone(), Some(header.keys), options);
    let mut loader = SnapshotLoader::with_stored_keys(limits, storage);
    let digest = metadata::read(&tree, header.chunks, |chunk| Ok(loader.push_chunk(chunk)?))?;
    tree.set_indexed(tree.get(&key_index::SEAL_KEY)?.is_some_and(|seal| *seal == digest.seal()));
    Ok(loader.finish()?)
}
