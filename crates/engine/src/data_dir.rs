//! The names of the entries in a learner's data directory, and helpers for creating and removing
//! them.
//!
//! The memory engine keeps its state in checkpoint files. The disk engine keeps it in a *store*,
//! which is a subdirectory with an LSM tree. So the names show which engine's state a directory
//! holds. A *conversion* turns checkpoint files into a store.

use std::path::Path;
use std::{fs, io};

use synod_journal::Disk;
use synod_journal::io_errors::{is_full, is_resource_exhausted};

/// The prefix of the directory name of an LSM store. The store's number follows.
pub const STORE_PREFIX: &str = "store-";
/// A corrupt checkpoint file or store is quarantined by adding this prefix to its name.
pub(crate) const QUARANTINE_PREFIX: &str = "unusable-";
/// The file that names the current store.
pub(crate) const OWNER: &str = "owner";
/// The directory in which a conversion builds its store. No release loads a state from a directory
/// with this name, so an unfinished store is never used.
pub(crate) const CONVERSION_DIR: &str = "converting";

/// The format in which a directory holds its state: the memory engine's or the disk engine's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Format {
    Checkpoints,
    Store,
}

impl Format {
    /// The format of a directory with these entries.
    ///
    /// A conversion first writes the file `owner`, then commits by giving the store its final name,
    /// and then removes the checkpoints. If it is interrupted, entries of both formats remain. So
    /// if a store exists, leftover checkpoints are ignored. If only checkpoints and `owner` exist,
    /// the conversion wasn't committed, and `owner` is ignored.
    pub(crate) fn of(names: &[String]) -> Option<Format> {
        if names.iter().any(|name| store_number(name.as_ref()).is_some()) {
            Some(Format::Store)
        } else if names.iter().any(|name| checkpoint_number(name).is_some()) {
            Some(Format::Checkpoints)
        } else {
            names.iter().any(|name| name == OWNER).then_some(Format::Store)
        }
    }
}

/// The names of a directory's entries.
pub(crate) fn names(directory: &Path) -> io::Result<Vec<String>> {
    fs::read_dir(directory)?.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect()
}

/// Removes the files of a conversion that wasn't committed. Those files are never used, so a
/// failure only wastes space.
pub(crate) fn discard_conversion(directory: &Path) {
    remove_store(&directory.join(CONVERSION_DIR));
    if names(directory).is_ok_and(|names| Format::of(&names) == Some(Format::Checkpoints)) {
        let _ = fs::remove_file(directory.join(OWNER));
    }
}

/// Removes an obsolete store. A failure, for example because of another program's file, only wastes
/// space.
pub(crate) fn remove_store(folder: &Path) {
    if let Err(error) = fs::remove_dir_all(folder)
        && error.kind() != io::ErrorKind::NotFound
    {
        tracing::warn!(folder = %folder.display(), %error, "can't remove an obsolete store");
    }
}

/// The name of the checkpoint file with this number.
pub(crate) fn checkpoint_name(number: u64) -> String {
    format!("checkpoint-{number:016x}")
}

/// The number of the checkpoint file with this name, if it is one.
pub(crate) fn checkpoint_number(name: &str) -> Option<u64> {
    let digits = name.strip_prefix("checkpoint-").filter(|digits| digits.len() == 16)?;
    let number = u64::from_str_radix(digits, 16).ok()?;
    (checkpoint_name(number) == name).then_some(number)
}

/// The numbers of the checkpoint files among these names, oldest first.
pub(crate) fn checkpoint_numbers(names: &[String]) -> Vec<u64> {
    let mut numbers: Vec<u64> = names.iter().filter_map(|name| checkpoint_number(name)).collect();
    numbers.sort_unstable();
    numbers
}

/// The number of the LSM store at this path, if it is one.
pub(crate) fn store_number(folder: &Path) -> Option<u64> {
    parse_number(folder.file_name()?.to_str()?.strip_prefix(STORE_PREFIX)?)
}

/// Parses a decimal number, but only in its canonical form: no sign and no leading zeros.
pub(crate) fn parse_number(digits: &str) -> Option<u64> {
    digits.parse().ok().filter(|number: &u64| number.to_string() == digits)
}

/// Creates an empty file, replacing any file with that name that a crash has left behind.
pub(crate) fn create_empty<D: Disk>(disk: &mut D, name: &str) -> io::Result<D::File> {
    if disk.names()?.iter().any(|other| other == name) {
        disk.remove(name)?;
        // Make the removal durable first. Otherwise the old file could reappear in place of the new
        // one after a power loss.
        disk.sync_directory()?;
    }
    disk.create(name)
}

/// Whether a write that failed with `error` should be abandoned and retried later, as when the disk
/// is full or read-only. Such an error is logged here, except for a full disk, which the learner
/// reports itself.
pub(crate) fn should_abandon_write(error: &io::Error) -> bool {
    if is_resource_exhausted(error) && !is_full(error) {
        tracing::warn!(%error, "can't write to the data directory; retrying later");
    }
    is_resource_exhausted(error)
}
