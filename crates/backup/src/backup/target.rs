//! The destination of a backup: a file, which is renamed atomically once it is complete and synced,
//! or a stream, which can't be rewound.

use std::fs::{self, File, Metadata, OpenOptions};
use std::io::{self, BufWriter, Seek, Write};
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use synod_store::BackupWriter;

use super::BackUpError;

/// The file is synced after this many bytes. One sync of gigabytes would stall an acceptor that
/// shares the disk.
const SYNC_BYTES: usize = 4 << 20;

/// A backup that is being written.
#[derive(Debug)]
pub struct Target {
    writer: Option<BackupWriter<BufWriter<Box<dyn Out>>>>,
    /// Absent for a stream.
    file: Option<PartialFile>,
}

trait Out: Write + std::fmt::Debug + Send {}
impl<W: Write + std::fmt::Debug + Send> Out for W {}

/// An unfinished backup's file. It is removed when this is dropped.
#[derive(Debug)]
struct PartialFile {
    file: Arc<File>,
    partial: PathBuf,
    target: PathBuf,
    replace: bool,
    unsynced_bytes: usize,
}

impl Target {
    /// Writes to a file, which appears once the backup is whole. It replaces an existing file only
    /// if `replace` is set, and never replaces anything but a file.
    pub fn file(target: &Path, replace: bool) -> Result<Target, BackUpError> {
        check(target, replace)?;
        let begin = || {
            let name = target.file_name().ok_or_else(|| io::Error::other("the path has no file name"))?;
            let mut partial = name.to_os_string();
            partial.push(format!(".{:08x}.partial", rand::random::<u32>()));
            let partial = target.with_file_name(partial);
            let file = OpenOptions::new().write(true).create_new(true).open(&partial)?;
            let target = target.to_path_buf();
            let file = PartialFile { file: Arc::new(file), partial, target, replace, unsynced_bytes: 0 };
            Ok(Target { writer: Some(writer(Arc::clone(&file.file))?), file: Some(file) })
        };
        begin().map_err(|error| failed(target, error))
    }

    /// Writes to a stream, such as standard output. An unfinished backup there has no end mark, so
    /// readers refuse it.
    pub fn stream(out: impl Write + std::fmt::Debug + Send + 'static) -> Result<Target, BackUpError> {
        Ok(Target { writer: Some(writer(out).map_err(BackUpError::Stream)?), file: None })
    }

    pub(crate) fn is_stream(&self) -> bool {
        self.file.is_none()
    }

    /// Appends a chunk.
    pub(crate) fn chunk(&mut self, chunk: &[u8]) -> Result<(), BackUpError> {
        let written = self.writer.as_mut().ok_or_else(closed).and_then(|writer| writer.chunk(chunk));
        let synced = written.and_then(|()| self.file.as_mut().map_or(Ok(()), |file| file.wrote(chunk.len())));
        synced.map_err(|error| self.failed(error))
    }

    /// Discards what was written. This fails for a stream.
    pub(crate) fn restart(&mut self) -> Result<(), BackUpError> {
        let Some(PartialFile { file, .. }) = &self.file else { return Err(BackUpError::Cut) };
        self.writer = None;
        let begin = || {
            file.set_len(0)?;
            (&**file).rewind()?;
            writer(Arc::clone(file))
        };
        self.writer = Some(begin().map_err(|error| self.failed(error))?);
        Ok(())
    }

    /// Ends the backup. A file is synced and gets its name. Returns the backup's length in bytes,
    /// and its checksum.
    pub(crate) fn finish(mut self) -> Result<(u64, u64), BackUpError> {
        let ended = self.writer.take().ok_or_else(closed).and_then(BackupWriter::finish);
        let (_, bytes, checksum) = ended.map_err(|error| self.failed(error))?;
        if let Some(file) = &self.file {
            check(&file.target, file.replace)?;
            file.name().map_err(|error| self.failed(error))?;
        }
        Ok((bytes, checksum))
    }

    fn failed(&self, error: io::Error) -> BackUpError {
        match &self.file {
            Some(file) => failed(&file.target, error),
            None => BackUpError::Stream(error),
        }
    }
}

impl PartialFile {
    fn wrote(&mut self, bytes: usize) -> io::Result<()> {
        self.unsynced_bytes += bytes;
        if self.unsynced_bytes < SYNC_BYTES {
            return Ok(());
        }
        self.unsynced_bytes = 0;
        self.file.sync_data()
    }

    /// Syncs the file, gives it its name, and syncs the directory.
    fn name(&self) -> io::Result<()> {
        self.file.sync_all()?;
        // Unlike a rename, a hard link never replaces a file, not even one that was created a
        // moment ago. FUSE and exFAT have no hard links, so there the preceding check must suffice.
        match (!self.replace).then(|| fs::hard_link(&self.partial, &self.target)) {
            Some(Ok(())) => fs::remove_file(&self.partial)?,
            Some(Err(_)) if self.target.exists() => return Err(io::ErrorKind::AlreadyExists.into()),
            Some(Err(_)) | None => fs::rename(&self.partial, &self.target)?,
        }
        let parent = self.target.parent().filter(|parent| !parent.as_os_str().is_empty());
        sync_directory(parent.unwrap_or(Path::new(".")))
    }
}

/// Makes the names in a directory durable, if its file system can.
pub fn sync_directory(directory: &Path) -> io::Result<()> {
    match File::open(directory)?.sync_all() {
        Err(error) if matches!(error.kind(), io::ErrorKind::InvalidInput | io::ErrorKind::Unsupported) => {
            Ok(())
        }
        synced => synced,
    }
}

impl Drop for PartialFile {
    fn drop(&mut self) {
        // A finished backup has no temporary name any more.
        let _gone = fs::remove_file(&self.partial);
    }
}

fn writer(out: impl Out + 'static) -> io::Result<BackupWriter<BufWriter<Box<dyn Out>>>> {
    BackupWriter::new(BufWriter::new(Box::new(out)))
}

/// Checks that the backup may be written there.
fn check(target: &Path, replace: bool) -> Result<(), BackUpError> {
    // If the path can't be read, creating the file will fail with a clear error.
    let Ok(existing) = target.symlink_metadata() else { return Ok(()) };
    let path = target.to_path_buf();
    match kind(&existing) {
        Some(kind) => Err(BackUpError::NoFile { path, kind }),
        None if replace => Ok(()),
        None => Err(BackUpError::Exists(path)),
    }
}

/// Names the file type, unless it is a regular file.
fn kind(existing: &Metadata) -> Option<&'static str> {
    let kind = existing.file_type();
    if kind.is_file() {
        None
    } else if kind.is_symlink() {
        Some("symbolic link")
    } else if kind.is_dir() {
        Some("directory")
    } else if kind.is_fifo() {
        Some("pipe")
    } else if kind.is_socket() {
        Some("socket")
    } else {
        Some("device")
    }
}

fn failed(target: &Path, error: io::Error) -> BackUpError {
    if error.kind() == io::ErrorKind::AlreadyExists {
        BackUpError::Exists(target.to_path_buf())
    } else {
        BackUpError::File { path: target.to_path_buf(), error }
    }
}

fn closed() -> io::Error {
    io::Error::other("the unfinished backup could not be discarded")
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;
    use std::os::unix::net::UnixListener;

    use super::*;

    fn folder(name: &str) -> PathBuf {
        let folder = std::env::temp_dir().join(format!("synod-{name}-{:016x}", rand::random::<u64>()));
        fs::create_dir(&folder).unwrap();
        folder
    }

    fn names(folder: &Path) -> Vec<String> {
        let entries = fs::read_dir(folder).unwrap();
        let mut names: Vec<_> =
            entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
        names.sort();
        names
    }

    #[test]
    fn a_backup_gets_its_name_only_when_whole_and_replaces_no_other_file() {
        let folder = folder("backup-file");
        let path = folder.join("b");
        let mut first = Target::file(&path, false).unwrap();
        first.chunk(b"thrown away").unwrap();
        first.restart().unwrap();
        first.chunk(b"kept").unwrap();
        assert!(!path.exists(), "not before it is whole");
        let mut second = Target::file(&path, false).unwrap();
        second.chunk(b"second").unwrap();
        let (bytes, _) = first.finish().unwrap();
        let content = fs::read(&path).unwrap();
        assert_eq!(content.len() as u64, bytes);
        assert!(content.windows(4).any(|part| part == b"kept"));
        // Neither a new nor an old file is overwritten.
        assert!(matches!(second.finish(), Err(BackUpError::Exists(_))));
        assert!(matches!(Target::file(&path, false), Err(BackUpError::Exists(_))));
        assert_eq!(fs::read(&path).unwrap(), content);
        drop(Target::file(&path, true).unwrap());
        assert_eq!(fs::read(&path).unwrap(), content, "broken off: the file is as it was");
        let mut forced = Target::file(&path, true).unwrap();
        forced.chunk(b"forced").unwrap();
        forced.finish().unwrap();
        assert!(fs::read(&path).unwrap().windows(6).any(|part| part == b"forced"));
        assert_eq!(names(&folder), ["b"], "nothing unfinished is left");
        fs::remove_dir_all(&folder).unwrap();
    }

    #[test]
    fn a_backup_never_replaces_anything_but_a_file() {
        let folder = folder("backup-place");
        let (link, socket, inner) = (folder.join("link"), folder.join("socket"), folder.join("inner"));
        symlink("nowhere", &link).unwrap();
        let _bound = UnixListener::bind(&socket).unwrap();
        fs::create_dir(&inner).unwrap();
        let device = PathBuf::from("/dev/null");
        for (path, what) in [(link, "link"), (socket, "socket"), (inner, "directory"), (device, "device")] {
            for replace in [false, true] {
                match Target::file(&path, replace) {
                    Err(BackUpError::NoFile { kind, .. }) => assert!(kind.contains(what), "{kind}"),
                    other => panic!("{}: {other:?}", path.display()),
                }
            }
        }
        // Not even if the link was created while the backup was made.
        let late = folder.join("late");
        let target = Target::file(&late, true).unwrap();
        symlink("elsewhere", &late).unwrap();
        assert!(matches!(target.finish(), Err(BackUpError::NoFile { .. })));
        assert_eq!(names(&folder), ["inner", "late", "link", "socket"]);
        fs::remove_dir_all(&folder).unwrap();
    }

    #[test]
    fn a_stream_cannot_start_over() {
        let mut stream = Target::stream(Vec::new()).unwrap();
        stream.chunk(b"told").unwrap();
        assert!(matches!(stream.restart(), Err(BackUpError::Cut)));
    }
}
