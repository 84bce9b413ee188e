//! The disk space that a [conversion](super::convert) needs. It is checked beforehand, since an
//! acceptor may share the disk.

use std::path::Path;
use std::{fs, io};

use super::manifest::TABLES;
use crate::checkpoint_files::survey;
use crate::data_dir::CONVERSION_DIR;

/// How much more a record takes in a table than in a checkpoint, in bytes.
const BYTES_PER_KEY: u64 = 8;
/// Headers and indexes of blocks add at most this part.
const OVERHEAD_DIVISOR: u64 = 6;
/// Bytes for directories, manifests and `owner`.
const FIXED_BYTES: u64 = 256 << 10;

/// Disk space for a conversion.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Room {
    /// What it needs beside the checkpoints.
    pub needed_bytes: u64,
    /// What it may take.
    pub free_bytes: u64,
}

impl Room {
    /// Whether the conversion fits.
    pub fn is_enough(self) -> bool {
        self.free_bytes >= self.needed_bytes
    }
}

/// The room to write another checkpoint of `unsaved_bytes` into `directory`, and then to convert
/// all. It reads only the files' headers, and the learner may be running.
#[doc(hidden)]
pub fn room(directory: &Path, unsaved_bytes: u64) -> io::Result<Room> {
    let chain = survey(directory)?;
    let record_bytes = chain.bytes + unsaved_bytes + chain.keys * BYTES_PER_KEY;
    let needed_bytes = unsaved_bytes + record_bytes + record_bytes / OVERHEAD_DIVISOR + FIXED_BYTES;

    // A conversion first removes the tables of an unfinished one.
    let unfinished = fs::read_dir(directory.join(CONVERSION_DIR).join(TABLES)).into_iter().flatten();
    let unfinished_bytes: u64 = unfinished.filter_map(|table| Some(table.ok()?.metadata().ok()?.len())).sum();
    Ok(Room { needed_bytes, free_bytes: free_bytes(directory).saturating_add(unfinished_bytes) })
}

/// The free space at `path`. Without a limit if the file system reports no size.
pub(super) fn free_bytes(path: &Path) -> u64 {
    let stats = rustix::fs::statvfs(path).ok().filter(|stats| stats.f_blocks > 0);
    stats.map_or(u64::MAX, |stats| stats.f_bavail.saturating_mul(stats.f_frsize))
}
