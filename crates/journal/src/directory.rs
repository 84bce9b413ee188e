//! A [`Disk`] over a real directory: plain files, positioned reads, vectored writes, fdatasync.
//! Writes that must be durable at once are direct ones, where the file system can do them.
//!
//! Opening takes an exclusive lock, so that two processes never write one journal; the operating
//! system releases it when the process ends, however it ends. The directory itself is locked, since
//! a file can be deleted; and so is a file in it, because earlier releases and other hosts check
//! only that. Absent on purpose: buffering, retries of a failed sync (S3).

use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::{self, ErrorKind, IoSlice, Seek, SeekFrom, Write};
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::{Capacity, Disk, DiskFile, Error};

pub mod folder;
pub mod read_only;

mod ancestors;
mod direct;

pub use ancestors::Ancestors;
use direct::{Direct, Support};

/// The file in the directory that is locked while the directory is open.
pub const LOCK: &str = "LOCK";

/// A file that is unlocked when this is dropped. Closing it isn't enough: a child process that
/// another thread starts shares the lock until it has executed its program.
#[derive(Debug)]
pub struct LockedFile(pub File);

impl Drop for LockedFile {
    fn drop(&mut self) {
        // It fails only where locking has failed too.
        let _ = self.0.unlock();
    }
}

/// A directory that this process has locked exclusively.
#[derive(Debug)]
pub struct Directory {
    path: PathBuf,
    ancestors: Ancestors,
    handle: Arc<LockedFile>,
    direct: Support,
    /// It is dropped last, so its count shows when the other handles are gone.
    lock: Arc<LockedFile>,
}

impl Directory {
    /// Opens the directory, creating it when absent, and locks it until this value is dropped.
    ///
    /// # Errors
    /// [`Error::Locked`] names the directory and the process that holds it; [`Error::Directory`]
    /// reports any other failure.
    pub fn open(path: impl Into<PathBuf>) -> Result<Directory, Error> {
        let path = path.into();
        let failed = |source| Error::Directory { directory: path.clone(), source: Arc::new(source) };
        create_durably(&path)?;
        let handle = LockedFile(File::open(&path).map_err(failed)?);
        // Some file systems can't lock a directory. There the file's lock must do.
        if let Err(TryLockError::WouldBlock) = handle.0.try_lock() {
            return Err(locked(&path));
        }
        let lock = LockedFile(lock_file(&path)?);
        let ancestors = Ancestors::of(&path);
        Ok(Directory {
            path,
            ancestors,
            handle: handle.into(),
            direct: Support::default(),
            lock: lock.into(),
        })
    }

    /// Another handle. The directory stays locked until all are dropped.
    #[must_use]
    pub fn share(&self) -> Directory {
        Directory {
            path: self.path.clone(),
            ancestors: self.ancestors.clone(),
            handle: Arc::clone(&self.handle),
            direct: self.direct.clone(),
            lock: Arc::clone(&self.lock),
        }
    }

    /// Whether there is another handle.
    #[must_use]
    pub fn is_shared(&self) -> bool {
        Arc::strong_count(&self.lock) > 1
    }

    /// Where the directory is.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    fn opened(&self, name: &str, options: &mut OpenOptions) -> io::Result<RealFile> {
        self.by_path(|directory| {
            let path = directory.join(name);
            let file = options.read(true).write(true).open(&path)?;
            Ok(RealFile { file, cursor: None, direct: Direct::open(&path, &self.direct)? })
        })
    }

    /// Runs an operation on the path, provided that it still leads to the locked directory. A mount
    /// or a rename can put another one there, and whatever is written to that one would be missing
    /// when the original returns (S2).
    fn by_path<T>(&self, operation: impl FnOnce(&Path) -> io::Result<T>) -> io::Result<T> {
        self.check_not_replaced()?;
        let result = operation(&self.path);

        // It may have been replaced since the first check.
        self.check_not_replaced()?;
        result
    }

    /// Fails if the path no longer leads to the locked directory.
    pub fn check_not_replaced(&self) -> io::Result<()> {
        let is_in_place = match (fs::metadata(&self.path), self.handle.0.metadata()) {
            (Ok(found), Ok(locked)) => (found.dev(), found.ino()) == (locked.dev(), locked.ino()),
            // Any other error proves nothing.
            (found, _) => !found.is_err_and(|error| error.kind() == ErrorKind::NotFound),
        };
        if is_in_place {
            return Ok(());
        }

        Err(io::Error::new(ErrorKind::NotFound, self.ancestors.describe_loss(&self.path)))
    }
}

/// Locks the file [`LOCK`] in a directory, creating it when absent, and writes this process's id
/// into its first line.
///
/// # Errors
/// As for [`Directory::open`].
pub fn lock_file(directory: &Path) -> Result<File, Error> {
    let failed = |source| Error::Directory { directory: directory.into(), source: Arc::new(source) };
    let lock = OpenOptions::new().write(true).create(true).truncate(false).open(directory.join(LOCK));
    let mut lock = lock.map_err(failed)?;
    match lock.try_lock() {
        Ok(()) => {}
        Err(TryLockError::WouldBlock) => return Err(locked(directory)),
        Err(TryLockError::Error(source)) => return Err(failed(source)),
    }
    // The id is only for messages: a full disk must not prevent the start.
    let _tried = lock.set_len(0).and_then(|()| writeln!(lock, "{}", std::process::id()));
    Ok(lock)
}

/// Replaces a small file in a directory, durably and in one step.
///
/// # Errors
/// The operating system's error. The file then has its old content or the new one.
pub fn replace_file(directory: &Path, name: &str, content: &[u8]) -> io::Result<()> {
    replace(&directory.join(name), content, Readers::All)
}

/// Who may read a file.
#[derive(Clone, Copy, Debug)]
pub enum Readers {
    /// Only its owner.
    Owner = 0o600,
    /// Whomever the umask allows.
    All = 0o666,
}

/// Like [`replace_file`], for a path.
///
/// # Errors
/// The same.
pub fn replace(path: &Path, content: &[u8], readers: Readers) -> io::Result<()> {
    let mut unfinished = path.as_os_str().to_owned();
    unfinished.push(".new");
    // A leftover may have wider permissions. If it stays, the next call fails.
    let _ = fs::remove_file(&unfinished);
    let mut file = OpenOptions::new().write(true).create_new(true).mode(readers as u32).open(&unfinished)?;
    file.write_all(content)?;
    file.sync_all()?;
    fs::rename(unfinished, path)?;
    File::open(path.with_file_name("."))?.sync_all()
}

/// Removes a file from a directory, durably.
///
/// # Errors
/// The operating system's error. The file may then come back after a loss of power.
pub fn remove_file(directory: &Path, name: &str) -> io::Result<()> {
    fs::remove_file(directory.join(name))?;
    File::open(directory)?.sync_all()
}

/// Creates the missing part of the path and syncs the parent of each folder that was created.
fn create_durably(path: &Path) -> Result<(), Error> {
    let failed = |source| Error::Directory { directory: path.into(), source: Arc::new(source) };
    if path.try_exists().map_err(failed)? {
        return Ok(());
    }
    let parent = match path.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => {
            create_durably(parent)?;
            parent
        }
        Some(_) | None => Path::new("."),
    };
    let handle = File::open(parent).map_err(failed)?;
    match fs::create_dir(path) {
        Err(error) if error.kind() != ErrorKind::AlreadyExists => return Err(failed(error)),
        Ok(()) | Err(_) => {}
    }
    handle.sync_all().map_err(|source| Error::io("sync", &parent.to_string_lossy(), source))
}

/// Names the process that holds a directory; "unknown" if the lock file has no process id.
fn locked(directory: &Path) -> Error {
    let text = fs::read_to_string(directory.join(LOCK)).unwrap_or_default();
    Error::Locked { pid: text.lines().next().unwrap_or("unknown").into(), directory: directory.into() }
}

fn names(path: &Path) -> io::Result<Vec<String>> {
    let mut names = Vec::new();
    for entry in fs::read_dir(path)? {
        // The journal's own file names are all UTF-8.
        if let Ok(name) = entry?.file_name().into_string() {
            names.push(name);
        }
    }
    Ok(names)
}

impl Disk for Directory {
    type File = RealFile;

    fn names(&self) -> io::Result<Vec<String>> {
        self.by_path(names)
    }

    fn open(&mut self, name: &str) -> io::Result<RealFile> {
        self.opened(name, &mut OpenOptions::new())
    }

    fn create(&mut self, name: &str) -> io::Result<RealFile> {
        self.opened(name, OpenOptions::new().create(true).truncate(false))
    }

    fn rename(&mut self, from: &str, to: &str) -> io::Result<()> {
        self.by_path(|directory| fs::rename(directory.join(from), directory.join(to)))
    }

    fn remove(&mut self, name: &str) -> io::Result<()> {
        self.by_path(|directory| fs::remove_file(directory.join(name)))
    }

    fn sync_directory(&mut self) -> io::Result<()> {
        self.handle.0.sync_all()
    }

    fn capacity(&self) -> Capacity {
        rustix::fs::fstatvfs(&self.handle.0).map_or(Capacity::UNKNOWN, |stats| Capacity {
            total_bytes: stats.f_blocks.saturating_mul(stats.f_frsize),
            free_bytes: stats.f_bavail.saturating_mul(stats.f_frsize),
        })
    }
}

/// An open file of a [`Directory`].
#[derive(Debug)]
pub struct RealFile {
    file: File,
    /// Where the file's cursor stands, when known: appends follow each other and need no seek.
    cursor: Option<u64>,
    /// The same file, opened for direct writes.
    direct: Option<Direct>,
}

impl DiskFile for RealFile {
    fn size(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.file.read_exact_at(buffer, offset)
    }

    fn write_at(&mut self, offset: u64, mut parts: &mut [IoSlice<'_>]) -> io::Result<()> {
        if self.cursor.take() != Some(offset) {
            self.file.seek(SeekFrom::Start(offset))?;
        }
        let mut end = offset;
        IoSlice::advance_slices(&mut parts, 0); // drops empty parts at the front
        while !parts.is_empty() {
            match self.file.write_vectored(parts) {
                Ok(0) => return Err(ErrorKind::WriteZero.into()),
                Ok(written) => {
                    end += written as u64;
                    IoSlice::advance_slices(&mut parts, written);
                }
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        self.cursor = Some(end);
        Ok(())
    }

    fn write_synced_at(&mut self, offset: u64, parts: &mut [IoSlice<'_>]) -> io::Result<()> {
        if let Some(direct) = &mut self.direct
            && direct.write(offset, parts)?
        {
            return Ok(());
        }
        self.write_at(offset, parts)?;
        self.sync()
    }

    #[cfg(target_os = "linux")]
    fn allocate(&mut self, bytes: u64) -> bool {
        rustix::fs::fallocate(&self.file, rustix::fs::FallocateFlags::empty(), 0, bytes).is_ok()
    }

    fn sync(&mut self) -> io::Result<()> {
        self.file.sync_data()
    }
}

#[test]
fn a_directory_is_free_again_although_a_child_has_inherited_its_descriptors() {
    let path = std::env::current_exe().unwrap().with_file_name(format!("inherited-{}", std::process::id()));
    let directory = Directory::open(&path).unwrap();
    let _inherited = [&directory.handle, &directory.lock].map(|file| file.0.try_clone().unwrap());
    assert!(Directory::open(&path).is_err());
    drop(directory);
    Directory::open(&path).expect("the lock has outlived its owner");
    fs::remove_dir_all(path).unwrap();
}

#[test]
fn s2_a_directory_that_has_taken_the_place_of_the_locked_one_is_not_touched() {
    let top = std::env::current_exe().unwrap().with_file_name(format!("replaced-{}", std::process::id()));
    let [real, link, away] = ["real", "link", "away"].map(|name| top.join(name));
    fs::create_dir_all(&real).unwrap();
    // A symbolic link is a legitimate way to name a directory.
    std::os::unix::fs::symlink(&real, &link).unwrap();
    let mut directory = Directory::open(&link).unwrap();
    directory.create("file").unwrap();

    fs::rename(&real, &away).unwrap();
    fs::create_dir(&real).unwrap();
    fs::write(real.join("file"), "").unwrap();
    for result in [
        directory.create("next").map(drop),
        directory.open("file").map(drop),
        directory.names().map(drop),
        directory.rename("file", "renamed"),
        directory.remove("file"),
    ] {
        assert_eq!(result.map_err(|error| error.kind()), Err(ErrorKind::NotFound), "S2");
    }
    assert_eq!(names(&real).unwrap(), ["file"]);

    fs::remove_dir_all(&real).unwrap();
    fs::rename(&away, &real).unwrap();
    directory.rename("file", "renamed").expect("the original is back");

    let replace = |_: &Path| fs::rename(&real, &away).and_then(|()| fs::create_dir(&real));
    assert!(directory.by_path(replace).is_err(), "S2: it was replaced during the operation");
    fs::remove_dir_all(top).unwrap();
}
