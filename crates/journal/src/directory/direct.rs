//! Direct writes: they bypass the page cache, and are durable when they return (`O_DIRECT` and
//! `O_DSYNC`). That is one call instead of two, and saves a copy that nobody reads.
//!
//! Memory, offset and length must be whole pages. A file system without direct writes refuses when
//! the file is opened or at its first direct write, before it has taken a byte. Then this directory
//! uses the page cache, and logs that once. After one successful direct write, an error is a real
//! failure (S3). Absent on purpose: reads. They are rare and go through the page cache, which the
//! operating system keeps in step.

use std::fs::File;
use std::io::{self, ErrorKind, IoSlice};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use tracing::warn;

/// Memory, offset and length are multiples of this: the operating system's page size, and at least
/// the block size of nearly any device.
const PAGE_BYTES: usize = 4096;
/// Maximum size of one write call, in bytes. It bounds the buffer.
const PIECE_BYTES: usize = 1 << 20;
/// Each piece is a sync. After one that takes this long, the page cache and one sync are quicker.
const SLOW_PIECE: Duration = Duration::from_millis(100);

/// Whether the directory's file system can do direct writes; unset until that is known.
#[derive(Debug, Clone, Default)]
pub(super) struct Support(Arc<OnceLock<bool>>);

impl Support {
    fn is_refused(&self) -> bool {
        self.0.get() == Some(&false)
    }

    /// Whether this error means that there are no direct writes here, not that one failed.
    fn refuses(&self, error: &io::Error) -> bool {
        let is_unsupported = matches!(error.kind(), ErrorKind::InvalidInput | ErrorKind::Unsupported);
        if is_unsupported && self.0.set(false).is_ok() {
            warn!(%error, "this file system doesn't support direct I/O; writing through the page cache, which is slower");
        }
        is_unsupported && self.is_refused()
    }
}

/// A file opened for direct writes.
#[derive(Debug)]
pub(super) struct Direct {
    file: File,
    support: Support,
    /// Holds whole pages. The first one may begin anywhere in it.
    buffer: Vec<u8>,
    slow_piece: Duration,
}

impl Direct {
    /// Opens an existing file; `None` if its file system can't do direct writes.
    pub(super) fn open(path: &Path, support: &Support) -> io::Result<Option<Direct>> {
        if support.is_refused() {
            return Ok(None);
        }
        match open(path) {
            Ok(file) => Ok(file.map(|file| Direct {
                file,
                support: support.clone(),
                buffer: Vec::new(),
                slow_piece: SLOW_PIECE,
            })),
            Err(error) if support.refuses(&error) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Writes all parts durably. False if the caller must do that through the page cache: there
    /// are no direct writes here, or they are too slow for so many pieces.
    pub(super) fn write(&mut self, offset: u64, parts: &[IoSlice<'_>]) -> io::Result<bool> {
        let bytes: usize = parts.iter().map(|part| part.len()).sum();
        let whole_pages = offset.is_multiple_of(PAGE_BYTES as u64) && bytes.is_multiple_of(PAGE_BYTES);
        if !whole_pages || self.support.is_refused() {
            return Ok(false);
        }
        let written = match parts {
            [part] if is_aligned(part) => self.file.write_all_at(part, offset).map(|()| true),
            parts => self.write_pieces(offset, parts, bytes),
        };
        match written {
            Ok(is_whole) => {
                self.support.0.get_or_init(|| true);
                Ok(is_whole)
            }
            Err(error) if self.support.refuses(&error) => Ok(false),
            Err(error) => Err(error),
        }
    }

    fn write_pieces(&mut self, offset: u64, parts: &[IoSlice<'_>], bytes: usize) -> io::Result<bool> {
        let piece_bytes = bytes.min(PIECE_BYTES);
        if self.buffer.len() < piece_bytes + PAGE_BYTES {
            self.buffer = vec![0; piece_bytes.next_power_of_two() + PAGE_BYTES];
        }
        let start = self.buffer.as_ptr().align_offset(PAGE_BYTES);
        let piece = &mut self.buffer[start..start + piece_bytes];
        let (mut at, mut filled) = (offset, 0);
        for part in parts {
            let mut rest = &part[..];
            while !rest.is_empty() {
                let (taken, left) = rest.split_at(rest.len().min(piece_bytes - filled));
                piece[filled..filled + taken.len()].copy_from_slice(taken);
                (filled, rest) = (filled + taken.len(), left);
                if filled == piece_bytes {
                    let is_far_from_end = at + 2 * (piece_bytes as u64) < offset + bytes as u64;
                    let began = is_far_from_end.then(Instant::now);
                    self.file.write_all_at(piece, at)?;
                    if began.is_some_and(|began| began.elapsed() >= self.slow_piece) {
                        return Ok(false);
                    }
                    (at, filled) = (at + piece_bytes as u64, 0);
                }
            }
        }
        self.file.write_all_at(&piece[..filled], at).map(|()| true)
    }
}

fn is_aligned(part: &[u8]) -> bool {
    part.as_ptr().align_offset(PAGE_BYTES) == 0
}

#[cfg(target_os = "linux")]
fn open(path: &Path) -> io::Result<Option<File>> {
    use rustix::fs::OFlags;
    use std::os::unix::fs::OpenOptionsExt;

    let flags = (OFlags::DIRECT | OFlags::DSYNC).bits();
    File::options().write(true).custom_flags(flags.cast_signed()).open(path).map(Some)
}

#[cfg(not(target_os = "linux"))]
fn open(_path: &Path) -> io::Result<Option<File>> {
    Ok(None)
}

#[cfg(all(test, target_os = "linux"))]
#[allow(clippy::unwrap_used, reason = "helpers of tests fail as tests do")]
mod tests {
    use std::fs;
    use std::path::PathBuf;

    use rustix::fs::{OFlags, fcntl_getfl};

    use super::*;
    use crate::directory::Directory;
    use crate::{Disk, DiskFile};

    struct TestDirectory(PathBuf);

    impl Drop for TestDirectory {
        fn drop(&mut self) {
            drop(fs::remove_dir_all(&self.0));
        }
    }

    /// An empty directory on the disk that holds the build.
    fn test_directory(test: &str) -> TestDirectory {
        let built = std::env::current_exe().unwrap();
        TestDirectory(built.with_file_name(format!("direct-{test}-{}", std::process::id())))
    }

    /// Parts of odd sizes, `bytes` together.
    fn parts(bytes: usize, salt: usize) -> Vec<Vec<u8>> {
        let all: Vec<u8> = (0..bytes).map(|at| (at / 7 + at + salt) as u8).collect();
        all.chunks(3_333).map(<[u8]>::to_vec).collect()
    }

    fn slices(parts: &[Vec<u8>]) -> Vec<IoSlice<'_>> {
        parts.iter().map(|part| IoSlice::new(part)).collect()
    }

    #[test]
    fn s2_a_direct_write_is_a_synced_one() {
        let test_directory = test_directory("flags");
        let mut directory = Directory::open(&test_directory.0).unwrap();
        let file = directory.create("file").unwrap();
        let Some(direct) = file.direct else {
            return crate::skip::skip("this file system doesn't support direct I/O");
        };
        let flags = fcntl_getfl(&direct.file).unwrap();
        assert!(flags.contains(OFlags::DIRECT | OFlags::DSYNC), "{flags:?}");
    }

    #[test]
    fn parts_of_any_size_are_read_back_whichever_way_they_were_written() {
        let test_directory = test_directory("parts");
        let mut directory = Directory::open(&test_directory.0).unwrap();
        let mut file = directory.create("file").unwrap();
        // Writes that overlap, in whole pages and not, in one piece and in several.
        for (salt, (at, bytes)) in
            [(0, 3 << 20), (4096, 8192), (4096, 5000), (8192, PIECE_BYTES + 4096), (100, 4096), (0, 4096)]
                .into_iter()
                .enumerate()
        {
            let parts = parts(bytes, salt);
            file.write_synced_at(at, &mut slices(&parts)).unwrap();
            let mut found = vec![0; bytes];
            file.read_at(at, &mut found).unwrap();
            assert!(found == parts.concat(), "{bytes} bytes at {at}");
            assert_eq!(file.size().unwrap(), 3 << 20);
        }
    }

    #[test]
    fn a_large_write_to_a_slow_disk_goes_through_the_page_cache() {
        let test_directory = test_directory("slow");
        let mut file = Directory::open(&test_directory.0).unwrap().create("file").unwrap();
        let Some(direct) = &mut file.direct else {
            return crate::skip::skip("this file system doesn't support direct I/O");
        };
        direct.slow_piece = Duration::ZERO;
        assert!(direct.write(0, &slices(&parts(2 * PIECE_BYTES, 0))).unwrap(), "nothing would be saved");
        assert!(!direct.write(0, &slices(&parts(3 * PIECE_BYTES, 0))).unwrap(), "each piece is synced");

        let parts = parts(3 * PIECE_BYTES, 1);
        file.write_synced_at(0, &mut slices(&parts)).unwrap();
        let mut found = vec![0; 3 * PIECE_BYTES];
        file.read_at(0, &mut found).unwrap();
        assert!(found == parts.concat());
    }

    #[test]
    fn a_file_system_without_direct_writes_is_asked_once() {
        let test_directory = test_directory("refused");
        let mut directory = Directory::open(&test_directory.0).unwrap();
        let mut early = directory.create("early").unwrap();
        let refusing = Path::new("/proc/self/comm");
        assert!(Direct::open(refusing, &directory.direct).unwrap().is_none());
        assert!(directory.direct.is_refused());
        let mut late = directory.create("late").unwrap();
        assert!(late.direct.is_none());
        for file in [&mut early, &mut late] {
            let parts = parts(8192, 5);
            file.write_synced_at(4096, &mut slices(&parts)).unwrap();
            let mut found = vec![0; 8192];
            file.read_at(4096, &mut found).unwrap();
            assert!(found == parts.concat());
        }
    }

    #[test]
    fn s3_only_a_first_write_that_took_nothing_is_tried_another_way() {
        let refusal = || io::Error::from(ErrorKind::InvalidInput);
        let proven = Support::default();
        proven.0.set(true).unwrap();
        assert!(!proven.refuses(&refusal()), "it worked before: this is a failure");
        let unknown = Support::default();
        for kind in [ErrorKind::StorageFull, ErrorKind::Other, ErrorKind::TimedOut] {
            assert!(!unknown.refuses(&io::Error::from(kind)), "{kind}");
        }
        assert!(unknown.refuses(&refusal()) && unknown.is_refused());
        assert!(unknown.refuses(&refusal()), "it holds for other files of the directory too");
    }
}
