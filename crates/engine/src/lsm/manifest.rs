//! Checks the tree's files before the tree is opened. `current` names a manifest, with its
//! checksum, and the manifest names every table, with the checksum of its file.
//!
//! The tree writes these checksums, but doesn't compare them when it is opened. With a changed bit,
//! a manifest could leave out a table or change its age, and so make a wrong state. So the
//! checksums are compared here first. Out of scope: the blocks inside tables. The tree
//! compares their checksums at each read.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use bytes::{Buf, TryGetError};
use xxhash_rust::xxh3::{Xxh3, xxh3_128};

use super::error::EngineError;
use crate::integrity::hash_all;

/// The file that names the manifest.
pub(super) const CURRENT: &str = "current";
/// The folder of the tables.
pub(super) const TABLES: &str = "tables";
/// Bytes of the trailer: magic, version, kind of checksum, checksum, and the offset and length of
/// the table of contents.
const TRAILER: usize = 38;
/// The maximum number of bytes of a table of contents. It has a few entries of about 30 bytes.
const MAX_TOC_BYTES: u64 = 1 << 16;

/// A table that a manifest names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct TableRef {
    pub(super) id: u64,
    checksum: u128,
}

/// The manifest that `current` names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Manifest {
    /// Its number. Each manifest has the next one.
    pub(super) number: u64,
    pub(super) tables: Vec<TableRef>,
}

fn damaged(what: impl Into<String>) -> EngineError {
    EngineError::Damaged(what.into())
}

/// The number and checksum of the current manifest. Returns `None` if the folder has no tree.
pub(super) fn read_current(folder: &Path) -> Result<Option<(u64, u128)>, EngineError> {
    let bytes = match std::fs::read(folder.join(CURRENT)) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(EngineError::io("read", folder.join(CURRENT))(error)),
    };
    let read = || {
        let mut rest = bytes.as_slice();
        let found = (rest.try_get_u64_le().ok()?, rest.try_get_u128_le().ok()?);
        (rest == [0]).then_some(found)
    };
    read().map(Some).ok_or_else(|| damaged("the file `current` can't be read"))
}

/// The contents of `current` for the manifest with this number and checksum.
pub(super) fn encode_current(number: u64, checksum: u128) -> Vec<u8> {
    [&number.to_le_bytes()[..], &checksum.to_le_bytes(), &[0]].concat()
}

/// The current manifest. Returns `None` if the folder has no tree.
pub(super) fn read(folder: &Path) -> Result<Option<Manifest>, EngineError> {
    let Some((number, checksum)) = read_current(folder)? else {
        return match std::fs::read_dir(folder.join(TABLES)).map(|mut entries| entries.next()) {
            Ok(Some(_)) => Err(damaged("table files exist, but the file `current` is missing")),
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                Err(EngineError::io("list", folder.join(TABLES))(error))
            }
            Ok(None) | Err(_) => Ok(None),
        };
    };
    let name = format!("v{number}");
    let bytes = std::fs::read(folder.join(&name)).map_err(EngineError::io("read", folder.join(&name)))?;
    if xxh3_128(&bytes) != checksum {
        return Err(damaged(format!("checksum mismatch in manifest {name}")));
    }
    let unread = || damaged(format!("manifest {name} has an unknown format"));
    let contents = contents(bytes.len() as u64, |at, most| {
        let at = usize::try_from(at).ok()?;
        Some(bytes.get(at..at.checked_add(most)?)?.to_vec())
    });
    let section = |name: &[u8]| {
        let (_, at, length) = contents.as_ref()?.iter().find(|(known, _, _)| known == name)?;
        bytes.get(usize::try_from(*at).ok()?..usize::try_from(at.checked_add(*length)?).ok()?)
    };
    let tables = section(b"tables").and_then(tables).ok_or_else(unread)?;
    Ok(Some(Manifest { number, tables }))
}

/// The name, offset and length of each section of one of the tree's files. Returns `None` if its
/// table of contents is corrupt.
fn contents(
    file_bytes: u64,
    mut read: impl FnMut(u64, usize) -> Option<Vec<u8>>,
) -> Option<Vec<(Vec<u8>, u64, u64)>> {
    let end = file_bytes.checked_sub(TRAILER as u64)?;
    let trailer = read(end, TRAILER)?;
    let mut rest = trailer.strip_prefix(b"SFA!\x01\x00")?;
    let (checksum, start) = (rest.try_get_u128_le().ok()?, rest.try_get_u64_le().ok()?);
    let bytes = read(start, usize::try_from(end.checked_sub(start)?.min(MAX_TOC_BYTES)).ok()?)?;
    if xxh3_128(&bytes) != checksum {
        return None;
    }
    let mut rest = bytes.strip_prefix(b"TOC!")?;
    let count = rest.try_get_u32_le().ok()?;
    let mut section = || {
        let (offset, length) = (rest.try_get_u64_le()?, rest.try_get_u64_le()?);
        let mut name = vec![0; rest.try_get_u16_le()?.into()];
        rest.try_copy_to_slice(&mut name)?;
        Ok::<_, TryGetError>((name, offset, length))
    };
    (0..count).map(|_| section().ok()).collect()
}

/// The tables of all runs of all levels.
fn tables(section: &[u8]) -> Option<Vec<TableRef>> {
    let (mut rest, mut found) = (section, Vec::new());
    let mut read = || {
        for _ in 0..rest.try_get_u8()? {
            for _ in 0..rest.try_get_u8()? {
                for _ in 0..rest.try_get_u32_le()? {
                    let (id, kind) = (rest.try_get_u64_le()?, rest.try_get_u8()?);
                    let checksum = rest.try_get_u128_le()?;
                    // The table's sequence number. The manifest's checksum covers it.
                    rest.try_get_u64_le()?;
                    found.push((kind, TableRef { id, checksum }));
                }
            }
        }
        Ok::<_, TryGetError>(())
    };
    read().ok()?;
    let is_known = rest.is_empty() && found.iter().all(|(kind, _)| *kind == 0);
    is_known.then(|| found.into_iter().map(|(_, table)| table).collect())
}

pub(super) fn path(folder: &Path, number: u64) -> PathBuf {
    folder.join(format!("v{number}"))
}

pub(super) fn table_path(folder: &Path, id: u64) -> PathBuf {
    folder.join(TABLES).join(id.to_string())
}

/// Checks that every table exists and has an intact table of contents: the tree trusts the lengths
/// in it.
pub(super) fn check_tables(folder: &Path, manifest: &Manifest) -> Result<(), EngineError> {
    for TableRef { id, .. } in &manifest.tables {
        let path = table_path(folder, *id);
        let file = File::open(&path).map_err(EngineError::io("open", &path))?;
        let file_bytes = file.metadata().map_err(EngineError::io("read", &path))?.len();
        let mut read = Ok(());
        let found = contents(file_bytes, |at, bytes| {
            let mut content = vec![0; bytes];
            read = file.read_exact_at(&mut content, at);
            read.is_ok().then_some(content)
        });
        read.map_err(EngineError::io("read", &path))?;
        if found.is_none() {
            return Err(damaged(format!("the end of table {id} is invalid")));
        }
    }
    Ok(())
}

/// Reads a whole table. Returns its length in bytes, and whether its checksum is right.
pub(super) fn verify_table(folder: &Path, table: TableRef) -> io::Result<(u64, bool)> {
    let file = File::open(table_path(folder, table.id))?;
    Ok((file.metadata()?.len(), hash_all(Xxh3::new(), file)?.digest128() == table.checksum))
}
