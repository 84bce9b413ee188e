//! Scratch files for the history's index, which maps keys to their changes. The index may not fit
//! in memory, so it is written out in sorted *runs*. Each run covers a stretch of the history, and
//! has its own file.
//!
//! The files are never synced. A run is removed when its stretch of the history is dropped, or at
//! the next start. The index verifies the data that it reads, and rebuilds any run that is corrupt
//! or missing. The files count towards the history's limits on disk space.

use std::collections::BTreeMap;
use std::io::{IoSlice, Result};
use std::ops::Range;

use bytes::Bytes;
use parking_lot::Mutex;
use synod_journal::{Disk, DiskFile};
use synod_store::history::EntryOffset;
use tracing::warn;

use super::if_exists;

pub(super) const INDEX_PREFIX: &str = "index-";

/// The index's runs. The lock is never held during disk I/O.
#[derive(Default)]
pub(super) struct IndexFiles(Mutex<Runs>);

#[derive(Default)]
struct Runs {
    /// All runs by their numbers, including the unwritten ones.
    extents: BTreeMap<u64, Extent>,
    unwritten: BTreeMap<u64, Bytes>,
    last_number: u64,
    is_failing: bool,
}

#[derive(Clone, Copy)]
struct Extent {
    /// The position at which the run's stretch of the history ends.
    end: EntryOffset,
    /// The size of the run's file.
    bytes: u64,
}

/// The sizes of the runs at one moment.
pub(super) struct IndexSizes(Vec<Extent>);

impl IndexSizes {
    /// The bytes that the index needs if the history begins at `first`.
    pub(super) fn bytes_from(&self, first: EntryOffset) -> u64 {
        self.0.iter().filter(|run| run.end > first).map(|run| run.bytes).sum()
    }
}

pub(super) fn file_name(number: u64) -> String {
    format!("{INDEX_PREFIX}{number}")
}

impl IndexFiles {
    pub(super) fn put(&self, run: Bytes, end: EntryOffset) -> u64 {
        let mut runs = self.0.lock();
        runs.last_number += 1;
        let number = runs.last_number;
        runs.extents.insert(number, Extent { end, bytes: run.len() as u64 });
        runs.unwritten.insert(number, run);
        number
    }

    /// Marks all runs as obsolete, so that the next write removes them.
    pub(super) fn clear(&self) {
        self.0.lock().extents.values_mut().for_each(|run| run.end = EntryOffset::default());
    }

    pub(super) fn sizes(&self) -> IndexSizes {
        IndexSizes(self.0.lock().extents.values().copied().collect())
    }

    pub(super) fn is_failing(&self) -> bool {
        self.0.lock().is_failing
    }

    pub(super) fn unwritten_bytes(&self) -> u64 {
        self.0.lock().unwritten.values().map(|run| run.len() as u64).sum()
    }

    pub(super) fn read(&self, mut disk: impl Disk, number: u64, range: Range<usize>) -> Option<Bytes> {
        if let Some(run) = self.0.lock().unwritten.get(&number) {
            return Some(run.slice(range));
        }
        let mut bytes = vec![0; range.len()];
        disk.open(&file_name(number)).ok()?.read_at(range.start as u64, &mut bytes).ok()?;
        Some(bytes.into())
    }

    /// Writes the new runs, and removes the runs that end at or before `first`, which is the start
    /// of the history. After an error, unwritten runs stay in memory until the next call.
    pub(super) fn write(&self, disk: &mut impl Disk, first: EntryOffset) {
        let written = self.remove_before(disk, first).and_then(|()| self.write_new(disk));
        let was_failing = std::mem::replace(&mut self.0.lock().is_failing, written.is_err());
        if !was_failing && let Err(error) = written {
            warn!(%error, "can't write the history index; reads at old revisions may be slow");
        }
    }

    fn remove_before(&self, disk: &mut impl Disk, first: EntryOffset) -> Result<()> {
        let obsolete: Vec<u64> = self
            .0
            .lock()
            .extents
            .iter()
            .filter(|(_, run)| run.end <= first)
            .map(|(number, _)| *number)
            .collect();
        for number in obsolete {
            self.0.lock().unwritten.remove(&number);
            if_exists(disk.remove(&file_name(number)))?;
            self.0.lock().extents.remove(&number);
        }
        Ok(())
    }

    fn write_new(&self, disk: &mut impl Disk) -> Result<()> {
        let unwritten = self.0.lock().unwritten.clone();
        for (number, run) in unwritten {
            disk.create(&file_name(number))?.write_at(0, &mut [IoSlice::new(&run)])?;
            self.0.lock().unwritten.remove(&number);
        }
        Ok(())
    }
}
