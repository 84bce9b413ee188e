//! The file `owner` in the data directory of a learner with the disk engine. It names the learner,
//! its cluster and its current *store*, which is the subdirectory with the LSM tree.
//!
//! The learner switches to another store by replacing this file atomically, so the switch can be
//! interrupted safely (invariant I16 of the specification).

use std::fs;
use std::io::{self, IoSlice};
use std::path::{Path, PathBuf};

use synod_journal::io_errors::{ClassifiedError, ErrorClass};
use synod_journal::{Disk, DiskFile};
use synod_protocol::{ClusterId, ClusterVersion, LearnerId};
use xxhash_rust::xxh3::xxh3_64;

use crate::data_dir::{self, Format, OWNER, STORE_PREFIX, create_empty};

/// The format of a store. The text of `owner` begins with the format. A release that doesn't know
/// the format can't parse the file, and so refuses the directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StoreFormat {
    First,
    /// From cluster version 3 on.
    Upgraded,
    /// From cluster version 6 on: tables may be compressed with LZ4.
    Compressed,
}

impl StoreFormat {
    /// The format for a state with this cluster version. A state below version 3 records no
    /// version.
    pub(super) fn of(version: Option<ClusterVersion>) -> StoreFormat {
        match version {
            None => StoreFormat::First,
            Some(version) if version < ClusterVersion::V6 => StoreFormat::Upgraded,
            Some(_) => StoreFormat::Compressed,
        }
    }

    fn prefix(self) -> &'static str {
        match self {
            StoreFormat::First => "",
            StoreFormat::Upgraded => "format 2 ",
            StoreFormat::Compressed => "format 3 ",
        }
    }
}

/// The content of `owner`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OwnerFile {
    /// The learner that the stores belong to.
    pub learner: LearnerId,
    /// The cluster of the state.
    pub cluster: ClusterId,
    pub(super) number: u64,
    pub(super) format: StoreFormat,
}

impl OwnerFile {
    /// The path of the current store within the data `directory`.
    pub fn store_dir(&self, directory: &Path) -> PathBuf {
        store_path(directory, self.number)
    }

    /// The text of `owner`, with a checksum.
    fn line(&self) -> String {
        let format = self.format.prefix();
        let fields = format!("{format}{} {:032x} {}", self.learner, self.cluster.0, self.number);
        format!("{fields} {:016x}\n", xxh3_64(fields.as_bytes()))
    }

    pub(super) fn read(text: &str) -> Option<OwnerFile> {
        let (fields, _) = text.trim_end().rsplit_once(' ')?;
        let formats = [StoreFormat::Compressed, StoreFormat::Upgraded, StoreFormat::First];
        let format = formats.into_iter().find(|format| fields.starts_with(format.prefix()))?;
        let (learner, rest) = fields.strip_prefix(format.prefix())?.split_once(' ')?;
        let (cluster, number) = rest.split_once(' ')?;
        let learner = LearnerId(learner.strip_prefix('l')?.parse().ok()?);
        let cluster = ClusterId(u128::from_str_radix(cluster, 16).ok()?);
        let owned = OwnerFile { learner, cluster, number: number.parse().ok()?, format };
        (owned.line() == text).then_some(owned)
    }
}

pub(super) fn store_path(directory: &Path, number: u64) -> PathBuf {
    directory.join(format!("{STORE_PREFIX}{number}"))
}

pub(super) fn failed<'a>(what: &'a str, path: &'a Path) -> impl FnOnce(io::Error) -> ClassifiedError + 'a {
    move |error| {
        ClassifiedError::new(ErrorClass::of_read(&error), format!("can't {what} {}: {error}", path.display()))
    }
}

/// Reads `owner`, if it exists. A conversion from the memory engine writes `owner` before its store
/// is in place. Until then, this function returns `None`.
pub fn find_owner(directory: &Path) -> Result<Option<OwnerFile>, ClassifiedError> {
    // The caller removes all stores if there is no `owner`, so a mistake here would lose data. Only
    // a successful directory listing proves that the file doesn't exist. A "not found" error from
    // opening the file doesn't, because it also occurs while the volume is unmounted.
    let names = data_dir::names(directory).map_err(failed("list", directory))?;
    if names.iter().all(|name| name != OWNER) || Format::of(&names) == Some(Format::Checkpoints) {
        return Ok(None);
    }

    let path = directory.join(OWNER);
    let bytes = fs::read(&path).map_err(failed("read", &path))?;
    OwnerFile::read(&String::from_utf8_lossy(&bytes)).map(Some).ok_or_else(|| {
        let text = format!(
            "{} is corrupt or from a newer release, so the owner of this store is unknown. Move the \
             directory away, and restart this learner to fetch the state from a peer",
            path.display()
        );
        ClassifiedError::new(ErrorClass::Damaged, text)
    })
}

pub(super) fn write_owner(directory: &mut impl Disk, owner: OwnerFile) -> io::Result<()> {
    const TEMPORARY_NAME: &str = "owner.new";
    let mut file = create_empty(directory, TEMPORARY_NAME)?;
    file.write_at(0, &mut [IoSlice::new(owner.line().as_bytes())])?;
    file.sync()?;
    directory.rename(TEMPORARY_NAME, OWNER)?;
    directory.sync_directory()
}

#[cfg(test)]
mod tests {
    use synod_journal::memory::{Fault, MemoryDisk};

    use super::*;

    #[test]
    fn i16_a_loss_of_power_leaves_the_old_owner_or_the_new_one() {
        let owner = |number| OwnerFile {
            learner: LearnerId(1),
            cluster: ClusterId(2),
            number,
            format: if number > 9 { StoreFormat::Upgraded } else { StoreFormat::First },
        };
        let mut before = MemoryDisk::new();
        write_owner(&mut before, owner(9)).unwrap();
        for after in 0.. {
            let mut disk = before.copy();
            disk.plant(after, Fault::PowerLoss);
            let is_written = write_owner(&mut disk, owner(10)).is_ok();
            for keeps in [false, true] {
                let left = disk.after_power_loss(|| keeps);
                let found = OwnerFile::read(std::str::from_utf8(&left.content(OWNER)).unwrap());
                let is_old = !is_written && found == Some(owner(9));
                assert!(is_old || found == Some(owner(10)), "lost at operation {after}: {found:?}");
            }
            if is_written {
                return;
            }
        }
    }
}
