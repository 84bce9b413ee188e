//! A fault-injecting disk, for tests that run real processes. It buffers all unsynced data in
//! memory, so killing the process loses the same data as a power failure would. On demand, the disk
//! is also full or slow, or reports syncs that it hasn't done.
//!
//! This module exists only in builds with debug assertions, and never ships. Faults are injected
//! into a directory `DIR` if the file `DIR.harsh` exists when the directory is opened. The words in
//! that file select the faults (`DiskFaults`), and are read again before each write.
//!
//! The process itself sees everything that it has written, as on any disk. The creation, renaming
//! and removal of files are buffered too, until the directory is synced. So a kill also undoes
//! those changes. Torn writes are deliberately left out, because [`crate::memory`] simulates them.

use std::collections::BTreeMap;
use std::fmt;
use std::io::{ErrorKind, IoSlice, Result};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};

use crate::{Capacity, Disk, DiskFile, Error, directory};

/// A new file has a temporary name with this prefix on the underlying disk, until the directory is
/// synced.
const UNSYNCED_PREFIX: &str = "held-";

/// The faults that a [`FaultyDisk`] injects, in addition to losing unsynced data when the process
/// is killed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct DiskFaults {
    /// `full`: no file can grow.
    pub is_full: bool,
    /// `lies`: a sync does nothing, but reports success.
    pub lies: bool,
    /// `slow=20`: the extra time that each sync takes, in milliseconds.
    pub slow_ms: u64,
}

impl DiskFaults {
    /// Parses the words of a `.harsh` file. Unknown words are ignored.
    pub(crate) fn read(text: &str) -> DiskFaults {
        let has = |word| text.split_whitespace().any(|found| found == word);
        let slow = text.split_whitespace().find_map(|word| word.strip_prefix("slow=")?.parse().ok());
        DiskFaults { is_full: has("full"), lies: has("lies"), slow_ms: slow.unwrap_or(0) }
    }
}

/// Returns the current faults. It is called before each write.
type FaultSource = Arc<dyn Fn() -> DiskFaults + Send + Sync>;

/// A disk that injects faults, or passes all operations through if no faults were requested.
pub struct FaultyDisk<D> {
    disk: D,
    /// `None` if this disk injects no faults.
    unsynced: Option<Unsynced>,
}

/// The changes that haven't been synced, and that a kill therefore loses.
struct Unsynced {
    fault_source: FaultSource,
    /// The files that were created, renamed or removed since the last sync of the directory.
    name_changes: Vec<NameChange>,
    /// The number of files created so far, which makes their temporary names unique.
    created: u64,
    /// The buffered writes, by file.
    writes: BTreeMap<String, Writes>,
}

enum NameChange {
    Create { name: String, unsynced: String },
    Rename { from: String, to: String },
    Remove { name: String },
}

/// Offset and bytes of a write.
type Write = (u64, Vec<u8>);

/// The unsynced writes to one file, in order.
#[derive(Clone, Debug, Default)]
struct Writes(Arc<Mutex<Vec<Write>>>);

impl Writes {
    fn lock(&self) -> MutexGuard<'_, Vec<Write>> {
        self.0.lock()
    }
}

impl FaultyDisk<directory::Directory> {
    /// Opens a directory like [`directory::Directory::open`]. Injects faults if `DIR.harsh` exists.
    ///
    /// # Errors
    /// If the directory can't be opened, or the files whose creation was never synced can't be
    /// removed.
    pub fn open(path: impl Into<PathBuf>) -> std::result::Result<Self, Error> {
        let path = path.into();
        let mut file = path.clone().into_os_string();
        file.push(".harsh");
        let injects_faults = Path::new(&file).exists();
        let fault_source = move || DiskFaults::read(&std::fs::read_to_string(&file).unwrap_or_default());

        let disk = directory::Directory::open(path.clone())?;
        if !injects_faults {
            return Ok(FaultyDisk { disk, unsynced: None });
        }

        let failed = |source| Error::Directory { directory: path, source: Arc::new(source) };
        FaultyDisk::over(disk, Arc::new(fault_source)).map_err(failed)
    }

    /// The path of the directory.
    #[must_use]
    pub fn path(&self) -> &Path {
        self.disk.path()
    }

    /// Another handle to the directory. The new handle injects no faults, and sees only synced
    /// data.
    #[must_use]
    pub fn share(&self) -> Self {
        FaultyDisk { disk: self.disk.share(), unsynced: None }
    }

    /// Whether another handle to the directory exists.
    #[must_use]
    pub fn is_shared(&self) -> bool {
        self.disk.is_shared()
    }

    /// See [`directory::Directory::check_not_replaced`].
    pub fn check_not_replaced(&self) -> Result<()> {
        self.disk.check_not_replaced()
    }
}

impl<D: Disk> FaultyDisk<D> {
    /// Wraps a disk. Removes the files that an earlier process created without syncing the
    /// directory, because a power failure would have lost them.
    fn over(mut disk: D, fault_source: FaultSource) -> Result<Self> {
        for name in disk.names()?.into_iter().filter(|name| name.starts_with(UNSYNCED_PREFIX)) {
            disk.remove(&name)?;
        }
        let unsynced =
            Unsynced { fault_source, name_changes: Vec::new(), created: 0, writes: BTreeMap::new() };
        Ok(FaultyDisk { disk, unsynced: Some(unsynced) })
    }
}

impl Unsynced {
    /// Maps each file name that the process sees to the file's name on the underlying disk.
    fn names(&self, on_disk: Vec<String>) -> BTreeMap<String, String> {
        let mut names: BTreeMap<_, _> = on_disk.into_iter().map(|name| (name.clone(), name)).collect();
        for change in &self.name_changes {
            match change {
                NameChange::Create { name, unsynced } => {
                    names.remove(unsynced);
                    names.insert(name.clone(), unsynced.clone());
                }
                NameChange::Rename { from, to } => {
                    let file = names.remove(from);
                    names.extend(file.map(|file| (to.clone(), file)));
                }
                NameChange::Remove { name } => drop(names.remove(name)),
            }
        }
        names
    }

    fn file<F>(&mut self, name: &str, file: F) -> FaultyFile<F> {
        let writes = self.writes.entry(name.to_owned()).or_default().clone();
        FaultyFile { file, unsynced: Some((writes, Arc::clone(&self.fault_source))) }
    }
}

impl<D: Disk> Disk for FaultyDisk<D> {
    type File = FaultyFile<D::File>;

    fn names(&self) -> Result<Vec<String>> {
        let on_disk = self.disk.names()?;
        Ok(match &self.unsynced {
            Some(unsynced) => unsynced.names(on_disk).into_keys().collect(),
            None => on_disk,
        })
    }

    fn open(&mut self, name: &str) -> Result<Self::File> {
        let Some(unsynced) = &mut self.unsynced else {
            return Ok(FaultyFile { file: self.disk.open(name)?, unsynced: None });
        };
        let names = unsynced.names(self.disk.names()?);
        let on_disk = names.get(name).ok_or(ErrorKind::NotFound)?;
        Ok(unsynced.file(name, self.disk.open(on_disk)?))
    }

    fn create(&mut self, name: &str) -> Result<Self::File> {
        let Some(unsynced) = &mut self.unsynced else {
            return Ok(FaultyFile { file: self.disk.create(name)?, unsynced: None });
        };

        let mut names = unsynced.names(self.disk.names()?);
        let on_disk = names.remove(name).unwrap_or_else(|| {
            unsynced.created += 1;
            let file = format!("{UNSYNCED_PREFIX}{}", unsynced.created);
            unsynced.name_changes.push(NameChange::Create { name: name.to_owned(), unsynced: file.clone() });
            file
        });
        Ok(unsynced.file(name, self.disk.create(&on_disk)?))
    }

    fn rename(&mut self, from: &str, to: &str) -> Result<()> {
        let Some(unsynced) = &mut self.unsynced else { return self.disk.rename(from, to) };
        unsynced.names(self.disk.names()?).get(from).ok_or(ErrorKind::NotFound)?;
        let writes = unsynced.writes.remove(from).unwrap_or_default();
        unsynced.writes.insert(to.to_owned(), writes);
        unsynced.name_changes.push(NameChange::Rename { from: from.to_owned(), to: to.to_owned() });
        Ok(())
    }

    fn remove(&mut self, name: &str) -> Result<()> {
        let Some(unsynced) = &mut self.unsynced else { return self.disk.remove(name) };
        unsynced.names(self.disk.names()?).get(name).ok_or(ErrorKind::NotFound)?;
        unsynced.writes.remove(name);
        unsynced.name_changes.push(NameChange::Remove { name: name.to_owned() });
        Ok(())
    }

    fn sync_directory(&mut self) -> Result<()> {
        if let Some(unsynced) = &mut self.unsynced {
            if (unsynced.fault_source)().lies {
                return Ok(());
            }
            for change in unsynced.name_changes.drain(..) {
                match change {
                    NameChange::Create { name, unsynced } => self.disk.rename(&unsynced, &name)?,
                    NameChange::Rename { from, to } => self.disk.rename(&from, &to)?,
                    NameChange::Remove { name } => self.disk.remove(&name)?,
                }
            }
        }
        self.disk.sync_directory()
    }

    fn capacity(&self) -> Capacity {
        let capacity = self.disk.capacity();
        let is_full = self.unsynced.as_ref().is_some_and(|unsynced| (unsynced.fault_source)().is_full);
        Capacity { free_bytes: if is_full { 0 } else { capacity.free_bytes }, ..capacity }
    }
}

/// An open file of a [`FaultyDisk`].
pub struct FaultyFile<F> {
    file: F,
    unsynced: Option<(Writes, FaultSource)>,
}

impl<F> fmt::Debug for FaultyFile<F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FaultyFile").field("injects_faults", &self.unsynced.is_some()).finish_non_exhaustive()
    }
}

fn end(offset: u64, bytes: &[u8]) -> u64 {
    offset + bytes.len() as u64
}

impl<F: DiskFile> FaultyFile<F> {
    /// The faults for a write that ends at the offset `end`, or `None` if this file injects no
    /// faults. Fails if the disk is full and the write would extend the file.
    fn faults(&self, end: u64) -> Result<Option<DiskFaults>> {
        let Some((_, fault_source)) = &self.unsynced else { return Ok(None) };
        let faults = fault_source();
        if faults.is_full && end > self.size()? {
            return Err(ErrorKind::StorageFull.into());
        }
        Ok(Some(faults))
    }

    fn buffer_write(&self, offset: u64, parts: &[IoSlice<'_>]) {
        if let Some((writes, _)) = &self.unsynced {
            writes.lock().push((offset, parts.iter().flat_map(|part| part.iter().copied()).collect()));
        }
    }
}

fn bytes(parts: &[IoSlice<'_>]) -> u64 {
    parts.iter().map(|part| part.len() as u64).sum()
}

impl<F: DiskFile> DiskFile for FaultyFile<F> {
    fn size(&self) -> Result<u64> {
        let unsynced = self
            .unsynced
            .as_ref()
            .and_then(|(writes, _)| writes.lock().iter().map(|(offset, bytes)| end(*offset, bytes)).max());
        Ok(self.file.size()?.max(unsynced.unwrap_or(0)))
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> Result<()> {
        let Some((writes, _)) = &self.unsynced else { return self.file.read_at(offset, buffer) };
        let (size, on_disk) = (self.size()?, self.file.size()?);
        if end(offset, buffer) > size {
            return Err(ErrorKind::UnexpectedEof.into());
        }

        // Read the synced data, and then apply the buffered writes on top of it.
        let readable = (on_disk.saturating_sub(offset) as usize).min(buffer.len());
        self.file.read_at(offset, &mut buffer[..readable])?;
        buffer[readable..].fill(0);
        for (from, bytes) in writes.lock().iter() {
            let (first, last) = (offset.max(*from), end(offset, buffer).min(end(*from, bytes)));
            if first < last {
                let [to, to_end] = [first, last].map(|at| (at - offset) as usize);
                buffer[to..to_end].copy_from_slice(&bytes[(first - from) as usize..(last - from) as usize]);
            }
        }
        Ok(())
    }

    fn write_at(&mut self, offset: u64, parts: &mut [IoSlice<'_>]) -> Result<()> {
        match self.faults(offset + bytes(parts))? {
            Some(_) => {
                self.buffer_write(offset, parts);
                Ok(())
            }
            None => self.file.write_at(offset, parts),
        }
    }

    fn write_synced_at(&mut self, offset: u64, parts: &mut [IoSlice<'_>]) -> Result<()> {
        if let Some(DiskFaults { lies, slow_ms, .. }) = self.faults(offset + bytes(parts))? {
            std::thread::sleep(Duration::from_millis(slow_ms));
            let has_buffered = self.unsynced.as_ref().is_some_and(|(writes, _)| !writes.lock().is_empty());
            // If older writes are still buffered, add this write to the buffer as well as writing
            // it. Otherwise the next sync would flush the older writes over it.
            if lies || has_buffered {
                self.buffer_write(offset, parts);
            }
            if lies {
                return Ok(());
            }
        }
        self.file.write_synced_at(offset, parts)
    }

    fn allocate(&mut self, bytes: u64) -> bool {
        self.unsynced.is_none() && self.file.allocate(bytes)
    }

    fn sync(&mut self) -> Result<()> {
        if let Some((writes, fault_source)) = &self.unsynced {
            let DiskFaults { lies, slow_ms, .. } = fault_source();
            std::thread::sleep(Duration::from_millis(slow_ms));
            if lies {
                return Ok(());
            }
            for (offset, bytes) in writes.lock().drain(..) {
                self.file.write_at(offset, &mut [IoSlice::new(&bytes)])?;
            }
        }
        self.file.sync()
    }
}

#[cfg(test)]
mod tests;
