//! Scrubs a segment (one file of the history): verifies its checksums to detect corruption. This
//! works even while the segment is being appended to.
//!
//! A segment is a sequence of *frames*, each of which encodes one *page* of changes.

use std::cell::RefCell;
use std::io::{ErrorKind, Read, Result};

use synod_journal::{Disk, DiskFile};
use synod_protocol::scrub::ScrubTarget;
use synod_store::history::EntryOffset;

use super::frame::{FrameHeader, FrameSource};
use super::{HISTORY_DIR, segment_name};
use crate::integrity::mismatch;

/// The scrub target for segment `number`, whose pages end at `end`.
pub(super) fn target<D: Disk + Clone + Send + 'static>(
    disk: D,
    number: u64,
    end: EntryOffset,
) -> ScrubTarget {
    let verify =
        move |stream: &mut dyn Read, _| verify(stream, &disk.clone().open(&segment_name(number))?, end);
    ScrubTarget { name: target_name(number), verify: Box::new(verify) }
}

pub(super) fn target_name(number: u64) -> String {
    format!("{HISTORY_DIR}/{}", segment_name(number))
}

/// Checks the pages up to `end`. The rest of the file isn't checked. It may hold an unfinished
/// write, or the remains of an older segment whose file was reused.
fn verify(stream: &mut dyn Read, file: &impl DiskFile, end: EntryOffset) -> Result<()> {
    let mut source =
        StreamedFrame { stream: RefCell::new(stream), file, offset: 0, bytes: RefCell::default() };
    loop {
        let frame = FrameHeader::read(&source, source.offset)?.ok_or_else(mismatch)?;
        frame.read_page(&source, source.offset)?.ok_or_else(mismatch)?;
        if frame.page.to.spot >= end {
            return Ok(());
        }

        source.offset += frame.bytes;
        source.bytes.get_mut().drain(..frame.bytes as usize);
    }
}

/// Reads one frame from the scrub's stream, which bypasses the kernel's cache. A compressed frame
/// may refer to earlier bytes of the file. The scrub has already verified those, so they are read
/// from `file`, through the cache.
struct StreamedFrame<'a, F> {
    stream: RefCell<&'a mut dyn Read>,
    file: &'a F,
    /// The file offset at which the frame begins.
    offset: u64,
    /// The bytes that have been read from the stream, starting at `offset`.
    bytes: RefCell<Vec<u8>>,
}

impl<F: DiskFile> FrameSource for StreamedFrame<'_, F> {
    fn fill(&self, offset: u64, buffer: &mut [u8]) -> Result<()> {
        let Some(start) = offset.checked_sub(self.offset) else { return self.file.read_at(offset, buffer) };
        let range = start as usize..start as usize + buffer.len();

        let mut bytes = self.bytes.borrow_mut();
        let missing = range.end.saturating_sub(bytes.len());
        (&mut **self.stream.borrow_mut()).take(missing as u64).read_to_end(&mut bytes)?;
        buffer.copy_from_slice(bytes.get(range).ok_or(ErrorKind::UnexpectedEof)?);
        Ok(())
    }
}
