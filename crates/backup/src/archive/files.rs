//! The directory layout of an archive. File names contain everything that is needed to select
//! files.
//!
//! | name | content |
//! |---|---|
//! | `CLUSTER-SLOT-REVISION-TIME.backup` | a base, which was whole at that time |
//! | `CLUSTER-SLOT-ENTRY.changes` | pages from that spot on; never changes again |
//! | `CLUSTER-SLOT-ENTRY.open` | the same while it grows; a crash may tear its last page |
//! | `CLUSTER-SLOT-ENTRY.state` | a keyless snapshot of a slot up to the end of that file |

use std::fs::{self, DirBuilder, File, TryLockError};
use std::io::{self, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use bytes::{Buf, Bytes};
use synod_journal::directory::LockedFile;
use synod_link::host;
use synod_protocol::{Revision, Slot};
use synod_store::history::{EntryOffset, HistoryPosition, Page, PageHeader};

use super::ArchiveError;

pub(super) const BASE: &str = "backup";
pub(super) const CHANGES: &str = "changes";
pub(super) const OPEN: &str = "open";
pub(super) const STATE: &str = "state";
/// The name prefix of bases that are still being written.
pub(super) const UNFINISHED: &str = "unfinished-base-";

/// The files of an archive, the oldest first.
#[derive(Debug, Default)]
pub(super) struct Files {
    pub(super) bases: Vec<(HistoryPosition, PathBuf)>,
    pub(super) changes: Vec<(EntryOffset, PathBuf)>,
    pub(super) states: Vec<(EntryOffset, PathBuf)>,
}

impl Files {
    /// Lists a directory. All files must have the same cluster prefix, namely `cluster` if it is
    /// given.
    pub(super) fn list(directory: &Path, mut cluster: Option<String>) -> Result<Files, ArchiveError> {
        let mut files = Files::default();
        for entry in fs::read_dir(directory).map_err(failed(directory))? {
            let entry = entry.map_err(failed(directory))?;
            let name = entry.file_name().to_string_lossy().into_owned();
            let Some((prefix, numbers, kind)) = parts(&name) else { continue };
            match (kind, &numbers[..]) {
                (BASE, &[slot, revision, time_us]) => files.bases.push((
                    HistoryPosition {
                        time_us,
                        ..HistoryPosition::after_slot(Slot(slot), Revision(revision))
                    },
                    entry.path(),
                )),
                (CHANGES | OPEN, &[slot, entries]) => {
                    files.changes.push(((Slot(slot), entries), entry.path()))
                }
                (STATE, &[slot, entries]) => files.states.push(((Slot(slot), entries), entry.path())),
                _ => continue,
            }
            if cluster.get_or_insert_with(|| prefix.into()) != prefix {
                return Err(ArchiveError::OtherCluster);
            }
        }
        files.bases.sort_by_key(|(point, _)| (point.spot, point.time_us));
        files.changes.sort();
        files.states.sort();
        // A copy of the directory may contain both the finished and the open version of a file.
        files.changes.dedup_by_key(|(spot, _)| *spot);
        Ok(files)
    }

    /// The index of the first file of changes that `base` needs.
    pub(super) fn first_after(&self, base: HistoryPosition) -> usize {
        self.changes.partition_point(|(from, _)| *from <= base.spot).saturating_sub(1)
    }
}

fn parts(name: &str) -> Option<(&str, Vec<u64>, &str)> {
    let (prefix, rest) = name
        .split_once('-')
        .filter(|(prefix, _)| prefix.len() == 8 && u32::from_str_radix(prefix, 16).is_ok())?;
    let (numbers, kind) = rest.split_once('.')?;
    Some((prefix, numbers.split('-').map(|number| number.parse().ok()).collect::<Option<_>>()?, kind))
}

/// Whether the file may still change.
pub(super) fn is_open(path: &Path) -> bool {
    path.extension().is_some_and(|kind| kind == OPEN || kind == STATE && path.with_extension(OPEN).exists())
}

/// Returns the intact pages at the start of a file, and an error if corruption follows them.
pub(super) fn pages(path: &Path) -> Result<(Vec<Page>, Option<ArchiveError>), ArchiveError> {
    // The archiver may have just renamed an open file.
    let read = fs::read(path).or_else(|error| fs::read(path.with_extension(CHANGES)).or(Err(error)));
    let (mut rest, mut pages, mut offset) = (Bytes::from(read.map_err(failed(path))?), Vec::new(), 0);
    while let Some(page) = Page::read(&rest) {
        rest.advance(page.head.bytes as usize);
        offset += page.head.bytes;
        pages.push(page);
    }
    let is_sound = match is_open(path) {
        true => (1..rest.len()).all(|at| PageHeader::read(&rest[at..]).is_none()),
        false => rest.is_empty() && offset > 0,
    };
    Ok((pages, (!is_sound).then(|| ArchiveError::Damaged(path.into(), offset))))
}

/// Creates the directory, and locks it for as long as the returned file is open. Also returns the
/// archive's id, and removes unfinished bases.
pub(super) fn lock(directory: &Path) -> Result<(LockedFile, u64), ArchiveError> {
    DirBuilder::new().recursive(true).mode(0o700).create(directory).map_err(failed(directory))?;
    let path = directory.join("LOCK");
    let mut file = File::options().read(true).append(true).create(true).open(&path).map_err(failed(&path))?;
    // Some file systems have no locks.
    if let Err(TryLockError::WouldBlock) = file.try_lock() {
        return Err(ArchiveError::Locked);
    }
    let known = io::read_to_string(&file).map_err(failed(&path))?.parse::<u64>().ok();
    let number = known.unwrap_or_else(host::random);
    if known.is_none() {
        write!(file, "{number}").map_err(failed(&path))?;
    }
    for entry in fs::read_dir(directory).map_err(failed(directory))?.flatten() {
        if entry.file_name().to_string_lossy().starts_with(UNFINISHED) {
            fs::remove_file(entry.path()).map_err(failed(directory))?;
        }
    }
    Ok((LockedFile(file), number))
}

pub(super) fn failed(path: &Path) -> impl FnOnce(io::Error) -> ArchiveError {
    move |error| ArchiveError::File(path.into(), error)
}
