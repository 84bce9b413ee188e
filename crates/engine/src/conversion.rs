//! What a learner needs in order to choose its engine, and to move to the disk engine.
//!
//! | question | answer |
//! |---|---|
//! | Which engine's state is in a directory, and how large is it? | [`contents`] |
//! | Does it fit into memory? | [`open_in_memory`] loads it unless it doesn't. |
//! | How much memory does the state take meanwhile? | `StateMachine::memory_bytes` |
//! | Is there disk space for a move? | [`room`] |
//! | How does it move? | [`open_or_convert`]; [`prepare_store`] to open it later; or [`copy`] to leave the directory unchanged |
//! | What memory does the disk engine take? | [`with_cache`](crate::Options::with_cache) says. |
//!
//! The disk engine takes every `key_bytes` that a cluster may have.

use std::io;
use std::path::Path;

use synod_journal::Directory;

use crate::checkpoint_files::{self, CheckpointError, CheckpointFiles, Options, RecoveredState};
use crate::data_dir::{self, Format};
pub use crate::lsm::convert::{ConversionError, copy, prepare_store};
pub use crate::lsm::room::{Room, room};
pub use crate::lsm::stores::open_or_convert;

/// About how much more a key takes in memory than in a checkpoint, in bytes.
const INDEX_BYTES_PER_KEY: u64 = 128;

/// The state in a learner's directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Contents {
    /// None, so either engine can begin there.
    Nothing,
    /// Checkpoints of the memory engine, perhaps beside an unfinished conversion.
    Checkpoints {
        /// About how much memory they take once loaded. Overwritten values count too, which may
        /// triple the figure, while long keys and leases take more than it says. Only
        /// [`open_in_memory`] is exact.
        memory_bytes: u64,
    },
    /// A store, which only the disk engine opens. Converted checkpoints may remain beside it.
    Store,
}

/// Finds out what `directory` holds, from names and headers. It needs no lock, and changes nothing.
pub fn contents(directory: &Path) -> io::Result<Contents> {
    let names = match data_dir::names(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Contents::Nothing),
        names => names?,
    };

    Ok(match Format::of(&names) {
        None => Contents::Nothing,
        Some(Format::Store) => Contents::Store,
        Some(Format::Checkpoints) => {
            let chain = checkpoint_files::survey(directory)?;
            Contents::Checkpoints { memory_bytes: chain.bytes + chain.keys * INDEX_BYTES_PER_KEY }
        }
    })
}

/// The result of [`open_in_memory`].
pub enum InMemory {
    /// What [`CheckpointFiles::open`] returns.
    Opened(Box<(CheckpointFiles<Directory>, RecoveredState)>),
    /// The state doesn't fit. Its memory is free again, and the directory is still locked.
    TooLarge(Directory),
}

/// Like [`CheckpointFiles::open`], but gives up once the state takes more than `max_memory_bytes`.
/// It also frees the disk space of an unfinished conversion, so a daemon always calls this one.
pub fn open_in_memory(
    mut locked: Directory,
    options: Options,
    max_memory_bytes: u64,
) -> Result<InMemory, CheckpointError> {
    data_dir::discard_conversion(locked.path());
    Ok(match checkpoint_files::recover(&mut locked, options, max_memory_bytes)? {
        Some(recovery) => InMemory::Opened(Box::new(recovery.resume(locked, options))),
        None => InMemory::TooLarge(locked),
    })
}
