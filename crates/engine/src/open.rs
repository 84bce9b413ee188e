//! Opens a store on disk: the state of its last checkpoint.

use std::path::Path;

use synod_protocol::cluster::Limits;
use synod_store::{Builder, StateMachine};

use crate::base::Base;
use crate::error::EngineError;
use crate::record::{self, About};
use crate::storage::DiskStorage;

/// Limits for memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Options {
    /// Bytes of the tree's blocks that are kept in memory.
    pub cache_bytes: u64,
    /// While a state is being built: bytes of overlay at which its keys are written to the tree.
    pub spill_bytes: u64,
    /// Bytes of overlay at which the storage is full, until a checkpoint is durable. It asks for
    /// one at a quarter of that.
    pub most_overlay_bytes: u64,
}

impl Default for Options {
    fn default() -> Self {
        Options::with_cache(256 << 20)
    }
}

impl Options {
    /// A cache of this size, and as much again for the overlay, but enough for the largest slots.
    pub fn with_cache(cache_bytes: u64) -> Options {
        let most_overlay_bytes = cache_bytes.max(16 << 20);
        Options { cache_bytes, spill_bytes: most_overlay_bytes / 3, most_overlay_bytes }
    }
}

/// Opens the store in `folder`, or creates it. Returns the state of its last checkpoint, or the
/// empty state.
pub fn open(
    folder: &Path,
    limits: Limits,
    options: Options,
) -> Result<StateMachine<DiskStorage>, EngineError> {
    let most = record::MOST_KEY_BYTES;
    if limits.key_bytes > most {
        return Err(EngineError::KeysTooLong { key_bytes: limits.key_bytes, most });
    }
    let base = Base::open(folder, options)?;
    let Some(about) = base.get(&record::ABOUT)? else {
        // Keys without a checkpoint belong to a state that was never finished.
        base.clear()?;
        return Ok(StateMachine::new(limits, DiskStorage::new(base, None, options)));
    };
    let about = About::read(&about)?;
    let mut pieces = Vec::new();
    for number in 0..about.rest {
        let missing = || EngineError::Damaged(format!("piece {number} of its sessions is missing"));
        pieces.push(base.get(&record::rest_key(number))?.ok_or_else(missing)?);
    }
    let mut builder = Builder::around(limits, DiskStorage::new(base, Some(about.keys), options));
    for piece in pieces {
        builder.take(&piece)?;
    }
    Ok(builder.finish()?)
}
