//! Estimates the free disk space that is needed to [convert](super::convert) the memory engine's
//! checkpoint files into the disk engine's LSM tree. The space is checked in advance, because
//! filling the disk would harm an acceptor that shares it.

use std::path::Path;
use std::{fs, io};

use super::manifest::TABLES;
use crate::checkpoint_files::survey;
use crate::data_dir::CONVERSION_DIR;

/// The additional bytes that a record takes in a table, compared with a checkpoint.
const BYTES_PER_KEY: u64 = 8;
/// The headers and indexes of the tree's blocks take at most `record bytes / OVERHEAD_DIVISOR`.
const OVERHEAD_DIVISOR: u64 = 6;
/// Bytes for directories and small files, such as manifests.
const FIXED_BYTES: u64 = 256 << 10;

/// The disk space that a conversion needs, and the free space that it has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Room {
    /// The bytes that the conversion needs in addition to the existing checkpoints.
    pub needed_bytes: u64,
    /// The bytes that are available to the conversion.
    pub free_bytes: u64,
}

impl Room {
    /// Whether the conversion fits.
    pub(crate) fn is_enough(self) -> bool {
        self.free_bytes >= self.needed_bytes
    }
}

/// Estimates the disk space for a conversion in `directory`. If the learner has yet to write a
/// checkpoint before the conversion, `unsaved_bytes` is its size. This reads only the files'
/// headers, so the learner may be running.
pub fn room(directory: &Path, unsaved_bytes: u64) -> io::Result<Room> {
    let chain = survey(directory)?;
    let record_bytes = chain.bytes + unsaved_bytes + chain.keys * BYTES_PER_KEY;
    let needed_bytes = unsaved_bytes + record_bytes + record_bytes / OVERHEAD_DIVISOR + FIXED_BYTES;

    // The tables of an unfinished conversion count as free, because the next conversion removes
    // them first.
    let unfinished = fs::read_dir(directory.join(CONVERSION_DIR).join(TABLES)).into_iter().flatten();
    let unfinished_bytes: u64 = unfinished.filter_map(|table| Some(table.ok()?.metadata().ok()?.len())).sum();
    Ok(Room { needed_bytes, free_bytes: free_bytes(directory).saturating_add(unfinished_bytes) })
}

/// The free space at `path`, or `u64::MAX` if the file system reports no size.
pub(super) fn free_bytes(path: &Path) -> u64 {
    let stats = rustix::fs::statvfs(path).ok().filter(|stats| stats.f_blocks > 0);
    stats.map_or(u64::MAX, |stats| stats.f_bavail.saturating_mul(stats.f_frsize))
}
