//! Tolerates files of other programs in a store: `.nfs…`, `lost+found`, an editor's backup copy.
//!
//! On opening, the LSM tree would take such files for corruption, or delete them. But it ignores
//! names that begin with `._`. So foreign files get such a name while the tree is opened, and their
//! own name back afterwards. After a crash in between, the next start restores the names.

use std::ffi::OsStr;
use std::fs;
use std::io::ErrorKind;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use super::error::EngineError;
use super::manifest::TABLES;
use crate::data_dir::parse_number;

const HIDDEN: &[u8] = b"._synod-";

/// Runs `open` while the tree in `folder` sees only its own files.
pub(super) fn with_hidden<T>(
    folder: &Path,
    open: impl FnOnce() -> lsm_tree::Result<T>,
) -> Result<T, EngineError> {
    let tables = folder.join(TABLES);
    let is_number = |name: &[u8]| str::from_utf8(name).ok().and_then(parse_number).is_some();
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

/// Renames each entry of `folder` for which `new_name` returns a name. Its second argument says
/// whether the entry is a directory.
fn rename(folder: &Path, new_name: impl Fn(&[u8], bool) -> Option<Vec<u8>>) -> Result<(), EngineError> {
    let entries: Vec<_> = match fs::read_dir(folder).and_then(Iterator::collect) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        entries => entries.map_err(EngineError::io("list", folder))?,
    };
    for entry in entries {
        let is_folder = entry.file_type().is_ok_and(|kind| kind.is_dir());
        let Some(name) = new_name(entry.file_name().as_bytes(), is_folder) else { continue };
        match fs::rename(entry.path(), folder.join(OsStr::from_bytes(&name))) {
            // The other program has removed the file meanwhile.
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            renamed => renamed.map_err(EngineError::io("rename the unrelated file", entry.path()))?,
        }
    }
    Ok(())
}
