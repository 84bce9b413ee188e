//! The functions with which a learner chooses its storage engine, and converts its data from the
//! memory engine to the disk engine. The memory engine keeps all keys in memory, and saves them in
//! *checkpoint* files. The disk engine keeps them in a *store*, which is a directory with an LSM
//! tree.
//!
//! | question | answer |
//! |---|---|
//! | Which engine's state is in a directory, and how large is it? | [`contents`] |
//! | Does that state fit into memory? | [`open_in_memory`] loads it only if it fits. |
//! | How much memory does the state take while the learner runs? | `StateMachine::memory_bytes` |
//! | Is there enough disk space for a conversion? | [`room`] |
//! | How is the state converted? | [`open_or_convert`]; [`prepare_store`] to open it later; or [`copy`] to leave the directory unchanged |
//! | How much memory does the disk engine take? | See [`with_cache`](crate::Options::with_cache). |
//!
//! The cluster's limit on the length of keys (`key_bytes`) doesn't affect the choice, because the
//! disk engine supports every allowed limit.

use std::io;
use std::path::Path;

use synod_journal::Directory;

use crate::checkpoint_files::{self, CheckpointError, CheckpointFiles, Options, RecoveredState};
use crate::data_dir::{self, Format};
pub use crate::lsm::convert::{ConversionError, copy, prepare_store};
pub use crate::lsm::room::{Room, room};
pub use crate::lsm::stores::open_or_convert;

/// The approximate number of additional bytes that a key takes in memory, compared with a
/// checkpoint.
const INDEX_BYTES_PER_KEY: u64 = 128;

/// The kind of state that a learner's directory holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Contents {
    /// No state, so either engine can start there.
    Nothing,
    /// Checkpoints of the memory engine. An unfinished conversion may be present too.
    Checkpoints {
        /// An estimate of the memory that the loaded state takes. It may be up to three times too
        /// high, because the files also contain overwritten values. It may be too low if there are
        /// long keys or leases. Only [`open_in_memory`] is exact.
        memory_bytes: u64,
    },
    /// A store, which only the disk engine can open. Checkpoints that were already converted may be
    /// present too.
    Store,
}

/// Determines what `directory` holds, from file names and headers. This needs no lock, and changes
/// nothing.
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
    /// The state fits. This holds the result of [`CheckpointFiles::open`].
    Opened(Box<(CheckpointFiles<Directory>, RecoveredState)>),
    /// The state doesn't fit. Its memory has been freed, and the directory is still locked.
    TooLarge(Directory),
}

/// Like [`CheckpointFiles::open`], but gives up once the state takes more than `max_memory_bytes`.
/// It also removes the files of an unfinished conversion. For that reason, daemons use it even if
/// they have no memory limit.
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
