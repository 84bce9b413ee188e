//! Reads a file at a limited rate for a scrub, which is a background check for corruption.
//!
//! The page cache is bypassed for two reasons. It may hold an intact copy of a block that is
//! corrupt on the device, and a scrub must not evict the pages that the role uses.

use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;

use rustix::fs::{OFlags, fcntl_setfl};

/// The size of one read. It is small, because a sync by the role may have to wait behind a read.
const READ_BYTES: usize = 128 << 10;
/// The alignment that direct I/O needs.
const ALIGNMENT: usize = 4 << 10;

/// The rate and the progress of a scrub, shared between its thread and the event loop.
#[derive(Debug, Default)]
pub(super) struct Pace {
    bytes_per_s: u64,
    pub(super) read_bytes: AtomicU64,
    pub(super) total_bytes: AtomicU64,
    pub(super) is_cancelled: AtomicBool,
}

impl Pace {
    pub(super) fn new(bytes_per_s: u64) -> Pace {
        Pace { bytes_per_s: bytes_per_s.max(1), ..Pace::default() }
    }

    /// Counts `bytes` as read, and sleeps to limit the rate. The pause is in addition to the time
    /// that the read took, so a busy disk is scrubbed more slowly.
    fn pause_after(&self, bytes: u64) -> io::Result<()> {
        self.read_bytes.fetch_add(bytes, Relaxed);
        std::thread::sleep(Duration::from_micros(bytes * 1_000_000 / self.bytes_per_s));
        if self.is_cancelled.load(Relaxed) {
            Err(io::Error::other("the scrub was cancelled"))
        } else {
            Ok(())
        }
    }
}

pub(super) struct UncachedReader<'a> {
    file: File,
    length: u64,
    /// Where the next read from the file begins.
    offset: u64,
    buffer: Vec<u8>,
    /// The part of the buffer that hasn't been returned to the caller yet.
    unread: Range<usize>,
    pace: &'a Pace,
}

impl<'a> UncachedReader<'a> {
    /// Returns the reader and the length of the file.
    pub(super) fn open(path: &Path, pace: &'a Pace) -> io::Result<(Self, u64)> {
        let file = File::open(path)?;
        let length = file.metadata()?.len();
        // If the file system doesn't support direct I/O, this fails, and the reads use the page
        // cache.
        #[cfg(target_os = "linux")]
        let _ = fcntl_setfl(&file, OFlags::DIRECT);

        let buffer = vec![0; READ_BYTES + ALIGNMENT];
        Ok((UncachedReader { file, length, offset: 0, buffer, unread: 0..0, pace }, length))
    }

    fn fill(&mut self) -> io::Result<()> {
        let start = self.buffer.as_ptr().align_offset(ALIGNMENT);
        let aligned = &mut self.buffer[start..start + READ_BYTES];
        let bytes = match self.file.read_at(aligned, self.offset) {
            // Direct I/O has rejected the alignment, so continue through the page cache. Either the
            // device needs a larger alignment, or a short read has left the offset unaligned.
            Err(error) if error.kind() == ErrorKind::InvalidInput => {
                fcntl_setfl(&self.file, OFlags::empty())?;
                self.file.read_at(aligned, self.offset)?
            }
            read => read?,
        };

        self.offset += bytes as u64;
        self.unread = start..start + bytes;
        self.pace.pause_after(bytes as u64)
    }
}

impl Read for UncachedReader<'_> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        if self.unread.is_empty() && self.offset < self.length {
            self.fill()?;
        }
        let bytes = (&self.buffer[self.unread.clone()]).read(out)?;
        self.unread.start += bytes;
        Ok(bytes)
    }
}
