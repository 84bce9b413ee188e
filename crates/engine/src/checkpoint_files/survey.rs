//! Estimates the size of the state in the memory engine's checkpoint files, without loading it.
//! Only the first bytes of each file are read, and most of them aren't verified against a checksum.
//! The result may therefore be wrong if a file is corrupt.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use synod_protocol::{ClusterId, Slot};
use synod_store::SnapshotHead;

use super::format::peek;
use crate::data_dir::{checkpoint_name, checkpoint_numbers, names};

/// The number of bytes to read, which covers the file's header and its snapshot's header.
const HEAD_BYTES: u64 = 512;
/// A lower bound on the bytes that one key takes in a file.
const MIN_RECORD_BYTES: u64 = 32;

/// A summary of the latest full checkpoint and the incremental ones after it.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Survey {
    /// The total size of the files.
    pub(crate) bytes: u64,
    /// The number of keys in the largest of the checkpointed states.
    pub(crate) keys: u64,
    pub(crate) newest: Option<NewestState>,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct NewestState {
    pub(crate) cluster: ClusterId,
    pub(crate) applied: Slot,
}

pub(crate) fn survey(directory: &Path) -> io::Result<Survey> {
    let mut found = Survey::default();
    for number in checkpoint_numbers(&names(directory)?).into_iter().rev() {
        let file = match File::open(directory.join(checkpoint_name(number))) {
            // A running learner has replaced the file.
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            file => file?,
        };
        found.bytes += file.metadata()?.len();

        let mut start = Vec::new();
        file.take(HEAD_BYTES).read_to_end(&mut start)?;
        let Some((header, chunk)) = peek(&start) else { continue };
        if let Some(SnapshotHead { applied, keys }) = SnapshotHead::of(chunk) {
            found.keys = found.keys.max(keys);
            found.newest.get_or_insert(NewestState { cluster: header.cluster, applied });
        }
        if header.base.is_none() {
            break;
        }
    }

    // The key count is unverified and may be corrupt, so cap it by what the files could hold.
    Ok(Survey { keys: found.keys.min(found.bytes / MIN_RECORD_BYTES), ..found })
}
