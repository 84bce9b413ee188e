//! The interface between a storage engine and a *scrub*, which is a background check for corrupt
//! files (invariant I12 of the specification). The engine keeps two lists: the files of its last
//! checkpoint, and the files that the scrub has found corrupt. The checkpoint writer updates both
//! lists from its own thread.

use std::collections::BTreeSet;
use std::io::{self, ErrorKind, Read};
use std::path::Path;

use synod_protocol::scrub::ScrubTarget;
use xxhash_rust::xxh3::Xxh3;

use crate::data_dir::{self, QUARANTINE_PREFIX, checkpoint_number};

/// How a corrupt file is repaired.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Remedy {
    /// The next checkpoint rewrites the file from memory, even if no slot was applied since the
    /// last checkpoint.
    Checkpoint,
    /// The file's contents aren't in memory, so the learner must replace its state with a peer's
    /// snapshot.
    Snapshot,
}

/// The interface through which a scrub checks the last durable checkpoint.
pub trait Integrity: Send {
    /// The checkpoint's files that would be repaired by this remedy.
    fn targets(&self, remedy: Remedy) -> Vec<ScrubTarget>;

    /// Records that a file from `targets` is corrupt. Returns false if the file is no longer in
    /// use.
    fn on_corrupt_file(&self, name: &str) -> bool;

    /// The name and remedy of a corrupt file whose replacement isn't durable yet. If there are
    /// several, a file that needs a snapshot takes precedence.
    fn corruption(&self) -> Option<(String, Remedy)>;
}

/// The original names of the checkpoint files in `directory` that were quarantined, which means
/// renamed because they are corrupt.
pub fn quarantined_checkpoints(directory: &Path) -> BTreeSet<String> {
    // Ignore an error here. The caller reports it when it opens the directory.
    let names = data_dir::names(directory).unwrap_or_default();
    let former = names.iter().filter_map(|name| name.strip_prefix(QUARANTINE_PREFIX));
    former.filter(|name| checkpoint_number(name).is_some()).map(String::from).collect()
}

/// Returns a checksum error unless `is_intact` is true.
pub(crate) fn ensure_intact(is_intact: bool) -> io::Result<()> {
    if is_intact { Ok(()) } else { Err(mismatch()) }
}

pub(crate) fn mismatch() -> io::Error {
    io::Error::new(ErrorKind::InvalidData, "its contents don't match their checksum")
}

/// Adds everything that `file` yields to `hash`, in constant memory.
pub(crate) fn hash_all(mut hash: Xxh3, mut file: impl Read) -> io::Result<Xxh3> {
    let mut buffer = vec![0; 64 << 10];
    loop {
        match file.read(&mut buffer)? {
            0 => return Ok(hash),
            bytes => hash.update(&buffer[..bytes]),
        }
    }
}
