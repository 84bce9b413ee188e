//! What both engines share in a learner's data directory: the names of its entries, which say whose
//! state it holds, and two rules for writing there.

use std::path::Path;
use std::{fs, io};

use synod_journal::Disk;
use synod_journal::io_errors::{is_full, is_resource_exhausted};

/// The prefix of the directory name of an LSM store. The store's number follows.
pub const STORE_PREFIX: &str = "store-";
/// The prefix that quarantines a corrupt checkpoint file or store.
pub(crate) const QUARANTINE_PREFIX: &str = "unusable-";
/// The file that names the current store.
pub(crate) const OWNER: &str = "owner";
/// The folder of a store that is being made from checkpoints. No release takes it for a state.
pub(crate) const CONVERSION_DIR: &str = "converting";

/// How a directory holds its state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Format {
    Checkpoints,
    Store,
}

impl Format {
    /// That of a directory with these entries. A conversion writes `owner` before it switches by
    /// naming its store, and removes the checkpoints afterwards.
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

/// Removes what a conversion has written before its switch. Nothing trusts that, so a failure only
/// wastes space.
pub(crate) fn discard_conversion(directory: &Path) {
    remove_store(&directory.join(CONVERSION_DIR));
    if names(directory).is_ok_and(|names| Format::of(&names) == Some(Format::Checkpoints)) {
        let _ = fs::remove_file(directory.join(OWNER));
    }
}

/// Removes an obsolete store. A failure, such as on a foreign file, only wastes space.
pub(crate) fn remove_store(folder: &Path) {
    if let Err(error) = fs::remove_dir_all(folder)
        && error.kind() != io::ErrorKind::NotFound
    {
        tracing::warn!(folder = %folder.display(), %error, "can't remove a store that is obsolete");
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

/// Creates an empty file. A crash may have left one with that name.
pub(crate) fn create_empty<D: Disk>(disk: &mut D, name: &str) -> io::Result<D::File> {
    if disk.names()?.iter().any(|other| other == name) {
        disk.remove(name)?;
        // Sync the directory first: after a power loss the deleted file could be back under the new
        // file's name.
        disk.sync_directory()?;
    }
    disk.create(name)
}

/// Whether a write that failed with `error` should be abandoned and retried later. Logs the error
/// unless the disk is full, which the learner reports itself.
pub(crate) fn should_abandon_write(error: &io::Error) -> bool {
    if is_resource_exhausted(error) && !is_full(error) {
        tracing::warn!(%error, "can't write to its data directory: tries again later");
    }
    is_resource_exhausted(error)
}
