//! A directory opened only for reading: it isn't created, nothing in it can be changed, and no
//! process may be writing to it.

use std::fs::{File, TryLockError};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::{LOCK, LockedFile, RealFile, locked, names};
use crate::{Capacity, Disk, Error};

/// A directory for tools that read a journal. While it is open, daemons can't open it; other
/// readers can.
#[derive(Debug)]
pub struct ReadOnly {
    path: PathBuf,
    _directory: LockedFile,
    _lock: Option<LockedFile>,
}

impl ReadOnly {
    /// Opens the directory without changing anything.
    ///
    /// # Errors
    /// [`Error::Locked`] when a process writes to it; [`Error::Directory`] when it can't be read.
    pub fn open(path: impl Into<PathBuf>) -> Result<ReadOnly, Error> {
        let path = path.into();
        let failed = |source| Error::Directory { directory: path.clone(), source: Arc::new(source) };
        std::fs::read_dir(&path).map_err(failed)?;
        let _directory = LockedFile(File::open(&path).map_err(failed)?);
        if let Err(TryLockError::WouldBlock) = _directory.0.try_lock_shared() {
            return Err(locked(&path));
        }
        let lock = match File::open(path.join(LOCK)) {
            Ok(lock) => lock,
            Err(error) if error.kind() == ErrorKind::NotFound => {
                return Ok(ReadOnly { path, _directory, _lock: None });
            }
            Err(source) => return Err(failed(source)),
        };
        match lock.try_lock_shared() {
            Ok(()) => Ok(ReadOnly { path, _directory, _lock: Some(LockedFile(lock)) }),
            Err(TryLockError::WouldBlock) => Err(locked(&path)),
            Err(TryLockError::Error(source)) => Err(failed(source)),
        }
    }

    /// Where the directory is.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }
}

fn refused<T>() -> io::Result<T> {
    Err(io::Error::new(ErrorKind::ReadOnlyFilesystem, "the directory is open for reading only"))
}

impl Disk for ReadOnly {
    type File = RealFile;

    fn names(&self) -> io::Result<Vec<String>> {
        names(&self.path)
    }

    fn open(&mut self, name: &str) -> io::Result<RealFile> {
        Ok(RealFile { file: File::open(self.path.join(name))?, cursor: None, direct: None })
    }

    fn create(&mut self, _name: &str) -> io::Result<RealFile> {
        refused()
    }

    fn rename(&mut self, _from: &str, _to: &str) -> io::Result<()> {
        refused()
    }

    fn remove(&mut self, _name: &str) -> io::Result<()> {
        refused()
    }

    fn sync_directory(&mut self) -> io::Result<()> {
        refused()
    }

    /// Nothing can be written, so no caller needs the size.
    fn capacity(&self) -> Capacity {
        Capacity::UNKNOWN
    }
}
