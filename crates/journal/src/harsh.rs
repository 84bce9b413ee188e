//! A harsh disk, for tests with whole processes. It holds back all data that isn't synced, so
//! killing the process loses what a power loss would lose. On demand it is full, slow, or lies
//! about its syncs.
//!
//! Exists only in builds with debug assertions; it never ships. A directory is harsh if a file
//! `DIR.harsh` lies beside it when it is opened. The file's words say how the disk behaves
//! ([`Manners`]), and are read again before each write. The process itself sees everything that it
//! wrote, as on any disk. Changes of names since the last sync of the directory are held back too:
//! after a kill, files have their old names. Absent on purpose: writes that reach the disk in part.
//! [`crate::memory`] has those.

use std::collections::BTreeMap;
use std::fmt;
use std::io::{ErrorKind, IoSlice, Result};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use crate::{Capacity, Disk, DiskFile, Error, directory};

/// Prefix for files whose own name isn't synced.
const HELD: &str = "held-";

/// How a harsh disk behaves, besides holding back what isn't synced.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Manners {
    /// `full`: no file can grow.
    pub is_full: bool,
    /// `lies`: a sync does nothing, and says that it did.
    pub lies: bool,
    /// `slow=20`: milliseconds that each sync takes longer.
    pub slow_ms: u64,
}

impl Manners {
    /// Reads the words; unknown ones are ignored.
    pub fn read(text: &str) -> Manners {
        let has = |word| text.split_whitespace().any(|found| found == word);
        let slow = text.split_whitespace().find_map(|word| word.strip_prefix("slow=")?.parse().ok());
        Manners { is_full: has("full"), lies: has("lies"), slow_ms: slow.unwrap_or(0) }
    }
}

/// Returns how the disk must behave; asked before each write.
type Orders = Arc<dyn Fn() -> Manners + Send + Sync>;

/// A disk that may be harsh.
pub struct Harsh<D> {
    disk: D,
    held: Option<Held>,
}

struct Held {
    orders: Orders,
    /// Changes of names since the last sync of the directory.
    moves: Vec<Move>,
    /// Files created so far.
    created: u64,
    /// Writes held back, by file.
    writes: BTreeMap<String, Writes>,
}

enum Move {
    Create { name: String, held: String },
    Rename { from: String, to: String },
    Remove { name: String },
}

/// Offset and bytes of a write.
type Write = (u64, Vec<u8>);

/// Writes to a file that aren't synced, in order.
#[derive(Clone, Debug, Default)]
struct Writes(Arc<Mutex<Vec<Write>>>);

impl Writes {
    fn lock(&self) -> MutexGuard<'_, Vec<Write>> {
        // A panic elsewhere does no harm: the list is whole after every change.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Harsh<directory::Directory> {
    /// Opens a directory like [`directory::Directory::open`]; harsh if `DIR.harsh` exists.
    ///
    /// # Errors
    /// The same.
    pub fn open(path: impl Into<PathBuf>) -> std::result::Result<Self, Error> {
        let path = path.into();
        let mut file = path.clone().into_os_string();
        file.push(".harsh");
        let is_harsh = Path::new(&file).exists();
        let orders = move || Manners::read(&std::fs::read_to_string(&file).unwrap_or_default());
        let disk = directory::Directory::open(path.clone())?;
        if !is_harsh {
            return Ok(Harsh { disk, held: None });
        }
        let failed = |source| Error::Directory { directory: path, source: Arc::new(source) };
        Harsh::over(disk, Arc::new(orders)).map_err(failed)
    }

    /// Where the directory is.
    #[must_use]
    pub fn path(&self) -> &Path {
        self.disk.path()
    }
}

impl<D: Disk> Harsh<D> {
    /// Makes a disk harsh. Files whose names were never synced are lost.
    fn over(mut disk: D, orders: Orders) -> Result<Self> {
        for name in disk.names()?.into_iter().filter(|name| name.starts_with(HELD)) {
            disk.remove(&name)?;
        }
        let held = Held { orders, moves: Vec::new(), created: 0, writes: BTreeMap::new() };
        Ok(Harsh { disk, held: Some(held) })
    }
}

impl Held {
    /// Each file's name, with the name that it has on the disk.
    fn names(&self, on_disk: Vec<String>) -> BTreeMap<String, String> {
        let mut names: BTreeMap<_, _> = on_disk.into_iter().map(|name| (name.clone(), name)).collect();
        for change in &self.moves {
            match change {
                Move::Create { name, held } => {
                    names.remove(held);
                    names.insert(name.clone(), held.clone());
                }
                Move::Rename { from, to } => {
                    let file = names.remove(from);
                    names.extend(file.map(|file| (to.clone(), file)));
                }
                Move::Remove { name } => drop(names.remove(name)),
            }
        }
        names
    }

    fn file<F>(&mut self, name: &str, file: F) -> HarshFile<F> {
        let writes = self.writes.entry(name.to_owned()).or_default().clone();
        HarshFile { file, held: Some((writes, Arc::clone(&self.orders))) }
    }
}

impl<D: Disk> Disk for Harsh<D> {
    type File = HarshFile<D::File>;

    fn names(&self) -> Result<Vec<String>> {
        let on_disk = self.disk.names()?;
        Ok(match &self.held {
            Some(held) => held.names(on_disk).into_keys().collect(),
            None => on_disk,
        })
    }

    fn open(&mut self, name: &str) -> Result<Self::File> {
        let Some(held) = &mut self.held else {
            return Ok(HarshFile { file: self.disk.open(name)?, held: None });
        };
        let names = held.names(self.disk.names()?);
        let on_disk = names.get(name).ok_or(ErrorKind::NotFound)?;
        Ok(held.file(name, self.disk.open(on_disk)?))
    }

    fn create(&mut self, name: &str) -> Result<Self::File> {
        let Some(held) = &mut self.held else {
            return Ok(HarshFile { file: self.disk.create(name)?, held: None });
        };
        let mut names = held.names(self.disk.names()?);
        let on_disk = names.remove(name).unwrap_or_else(|| {
            held.created += 1;
            let file = format!("{HELD}{}", held.created);
            held.moves.push(Move::Create { name: name.to_owned(), held: file.clone() });
            file
        });
        Ok(held.file(name, self.disk.create(&on_disk)?))
    }

    fn rename(&mut self, from: &str, to: &str) -> Result<()> {
        let Some(held) = &mut self.held else { return self.disk.rename(from, to) };
        held.names(self.disk.names()?).get(from).ok_or(ErrorKind::NotFound)?;
        let writes = held.writes.remove(from).unwrap_or_default();
        held.writes.insert(to.to_owned(), writes);
        held.moves.push(Move::Rename { from: from.to_owned(), to: to.to_owned() });
        Ok(())
    }

    fn remove(&mut self, name: &str) -> Result<()> {
        let Some(held) = &mut self.held else { return self.disk.remove(name) };
        held.names(self.disk.names()?).get(name).ok_or(ErrorKind::NotFound)?;
        held.writes.remove(name);
        held.moves.push(Move::Remove { name: name.to_owned() });
        Ok(())
    }

    fn sync_directory(&mut self) -> Result<()> {
        if let Some(held) = &mut self.held {
            if (held.orders)().lies {
                return Ok(());
            }
            for change in held.moves.drain(..) {
                match change {
                    Move::Create { name, held } => self.disk.rename(&held, &name)?,
                    Move::Rename { from, to } => self.disk.rename(&from, &to)?,
                    Move::Remove { name } => self.disk.remove(&name)?,
                }
            }
        }
        self.disk.sync_directory()
    }

    fn capacity(&self) -> Capacity {
        let told = self.disk.capacity();
        let is_full = self.held.as_ref().is_some_and(|held| (held.orders)().is_full);
        Capacity { free_bytes: if is_full { 0 } else { told.free_bytes }, ..told }
    }
}

/// An open file of a [`Harsh`] disk.
pub struct HarshFile<F> {
    file: F,
    held: Option<(Writes, Orders)>,
}

impl<F> fmt::Debug for HarshFile<F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HarshFile").field("is_harsh", &self.held.is_some()).finish_non_exhaustive()
    }
}

fn end(offset: u64, bytes: &[u8]) -> u64 {
    offset + bytes.len() as u64
}

impl<F: DiskFile> HarshFile<F> {
    /// How the disk behaves for a write up to `end`; `None` if the disk isn't harsh.
    fn manners(&self, end: u64) -> Result<Option<Manners>> {
        let Some((_, orders)) = &self.held else { return Ok(None) };
        let manners = orders();
        if manners.is_full && end > self.size()? {
            return Err(ErrorKind::StorageFull.into());
        }
        Ok(Some(manners))
    }

    fn keep_back(&self, offset: u64, parts: &[IoSlice<'_>]) {
        if let Some((writes, _)) = &self.held {
            writes.lock().push((offset, parts.iter().flat_map(|part| part.iter().copied()).collect()));
        }
    }
}

fn bytes(parts: &[IoSlice<'_>]) -> u64 {
    parts.iter().map(|part| part.len() as u64).sum()
}

impl<F: DiskFile> DiskFile for HarshFile<F> {
    fn size(&self) -> Result<u64> {
        let held = self
            .held
            .as_ref()
            .and_then(|(writes, _)| writes.lock().iter().map(|(offset, bytes)| end(*offset, bytes)).max());
        Ok(self.file.size()?.max(held.unwrap_or(0)))
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> Result<()> {
        let Some((writes, _)) = &self.held else { return self.file.read_at(offset, buffer) };
        let (size, on_disk) = (self.size()?, self.file.size()?);
        if end(offset, buffer) > size {
            return Err(ErrorKind::UnexpectedEof.into());
        }
        let there = (on_disk.saturating_sub(offset) as usize).min(buffer.len());
        self.file.read_at(offset, &mut buffer[..there])?;
        buffer[there..].fill(0);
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
        match self.manners(offset + bytes(parts))? {
            Some(_) => {
                self.keep_back(offset, parts);
                Ok(())
            }
            None => self.file.write_at(offset, parts),
        }
    }

    fn write_synced_at(&mut self, offset: u64, parts: &mut [IoSlice<'_>]) -> Result<()> {
        if let Some(Manners { lies, slow_ms, .. }) = self.manners(offset + bytes(parts))? {
            std::thread::sleep(Duration::from_millis(slow_ms));
            let keeps_any = self.held.as_ref().is_some_and(|(writes, _)| !writes.lock().is_empty());
            // Older writes are held back: written later, they would overwrite this one.
            if lies || keeps_any {
                self.keep_back(offset, parts);
            }
            if lies {
                return Ok(());
            }
        }
        self.file.write_synced_at(offset, parts)
    }

    fn allocate(&mut self, bytes: u64) -> bool {
        self.held.is_none() && self.file.allocate(bytes)
    }

    fn sync(&mut self) -> Result<()> {
        if let Some((writes, orders)) = &self.held {
            let Manners { lies, slow_ms, .. } = orders();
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
