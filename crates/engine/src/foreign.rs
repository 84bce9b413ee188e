//! Files of other programs in a store: `.nfs…`, `lost+found`, an editor's copy.
//!
//! When the tree is opened, it takes them for damage, or deletes them. But it passes over names
//! that begin with `._`. So they have such a name for that moment, and then their own again. After
//! a crash in between, the next start gives it back.

use std::ffi::OsStr;
use std::fs;
use std::io::ErrorKind;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use crate::error::EngineError;
use crate::manifest::TABLES;

const HIDDEN: &[u8] = b"._synod-";

/// The number that is written exactly like this.
pub(crate) fn number(digits: &str) -> Option<u64> {
    digits.parse().ok().filter(|number: &u64| number.to_string() == digits)
}

/// Runs `open` while the tree in `folder` sees only its own files.
pub(crate) fn hidden<T>(folder: &Path, open: impl FnOnce() -> lsm_tree::Result<T>) -> Result<T, EngineError> {
    let tables = folder.join(TABLES);
    let is_number = |name: &[u8]| str::from_utf8(name).ok().and_then(number).is_some();
    rename(&tables, |name, is_folder| {
        let is_foreign = (is_folder || !is_number(name)) && !name.starts_with(b"._");
        is_foreign.then(|| [HIDDEN, name].concat())
    })?;
    rename(folder, |name, _| {
        let misleads = name == b"blobs" || name.strip_prefix(b"v").is_some_and(|rest| !is_number(rest));
        misleads.then(|| [HIDDEN, name].concat())
    })?;
    let opened = open();
    for folder in [folder, &tables] {
        rename(folder, |name, _| name.strip_prefix(HIDDEN).map(Vec::from))?;
    }
    Ok(opened?)
}

/// Renames the entries of `folder` that have a new name. `new_name` is told which are folders.
fn rename(folder: &Path, new_name: impl Fn(&[u8], bool) -> Option<Vec<u8>>) -> Result<(), EngineError> {
    let entries: Vec<_> = match fs::read_dir(folder).and_then(Iterator::collect) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        entries => entries.map_err(EngineError::io("list", folder))?,
    };
    for entry in entries {
        let is_folder = entry.file_type().is_ok_and(|kind| kind.is_dir());
        let Some(name) = new_name(entry.file_name().as_bytes(), is_folder) else { continue };
        match fs::rename(entry.path(), folder.join(OsStr::from_bytes(&name))) {
            // Its program has removed it.
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            renamed => renamed.map_err(EngineError::io("pass over the foreign file", entry.path()))?,
        }
    }
    Ok(())
}
