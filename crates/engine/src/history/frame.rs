//! The encoding of the history on disk. A *page* is a batch of consecutive changes, and a *segment*
//! is a file of pages. Each page is stored as one *frame*, which is either plain (format 1) or
//! packed (format 2).
//!
//! An update contains both its old and its new value, so plain frames store each value twice. A
//! packed frame replaces a repeated value by a *copy*, which is a reference to the same bytes
//! elsewhere in the segment, as in LZ77. The bytes that aren't replaced are the *literals*.
//! Repetitions are found without searching, because there are only two likely places:
//!
//! - The old value equals the new value of the key's previous change.
//! - The old value may share a prefix and a suffix with the new value of the same change.
//!
//! ```text
//! packed frame  magic, size of the frame, number of copies, page header, literals, copies
//! copy          offset in the page's body, length, offset of the source in the file
//! ```
//!
//! Numbers have 8 bytes, and are little-endian. A copy refers only to literals in its own segment,
//! so segments can be dropped independently. The checksum in the page's header covers the unpacked
//! body. It therefore detects corruption both in the frame and in the bytes that its copies refer
//! to.

use std::collections::HashMap;
use std::hash::BuildHasher;
use std::io::{IoSlice, Result};
use std::ops::Range;

use synod_journal::DiskFile;
use synod_protocol::command::KeyMetadata;
use synod_protocol::metamorphic::Cap;
use synod_store::history::{Page, PageHeader};
use synod_store::{Change, HistoryEntry};

use super::if_exists;

/// The magic number of a packed frame. Its last character is the format's version.
const MAGIC: u64 = u64::from_le_bytes(*b"SYNODPG2");
/// The size of three numbers. Each copy consists of three numbers. A packed frame also begins with
/// three numbers, which are stored in `Frame::prefix`.
const TRIPLE_BYTES: usize = 3 * 8;
/// Shorter ranges aren't replaced by a copy, because each copy costs an extra read.
const MIN_COPY_BYTES: Cap<usize> = Cap::size(512, 25..=60);
/// Common prefixes and suffixes are found by comparing chunks of this many bytes.
const STEP_BYTES: usize = 32;

/// Random access to the bytes of a segment.
pub(super) trait FrameSource {
    /// See [`DiskFile::read_at`].
    fn fill(&self, offset: u64, buffer: &mut [u8]) -> Result<()>;
}

impl<F: DiskFile> FrameSource for F {
    fn fill(&self, offset: u64, buffer: &mut [u8]) -> Result<()> {
        self.read_at(offset, buffer)
    }
}

/// The header of a page, together with the layout of its frame.
#[derive(Clone, Copy)]
pub(super) struct FrameHeader {
    pub(super) page: PageHeader,
    /// The size of the frame in the file.
    pub(super) bytes: u64,
    /// The number of copies, which is 0 for a plain page.
    copies: u64,
}

impl FrameHeader {
    /// Reads the header of the frame at `offset`. Returns `None` if the frame is missing, or its
    /// header is corrupt.
    pub(super) fn read(file: &impl FrameSource, offset: u64) -> Result<Option<FrameHeader>> {
        let mut bytes = [0; TRIPLE_BYTES + PageHeader::BYTES];
        let Some(()) = if_exists(file.fill(offset, &mut bytes[..PageHeader::BYTES]))? else {
            return Ok(None);
        };
        let [MAGIC, frame_bytes, copies] = decode_triple(&bytes) else {
            return Ok(PageHeader::read(&bytes).map(|page| FrameHeader {
                page,
                bytes: page.bytes,
                copies: 0,
            }));
        };

        let rest = file.fill(offset + PageHeader::BYTES as u64, &mut bytes[PageHeader::BYTES..]);
        let page = if_exists(rest)?.and_then(|()| PageHeader::read(&bytes[TRIPLE_BYTES..]));
        let min_bytes = copies.saturating_mul(TRIPLE_BYTES as u64).saturating_add(bytes.len() as u64);
        let is_valid = |page: &PageHeader| {
            copies > 0 && (min_bytes..=page.bytes + TRIPLE_BYTES as u64).contains(&frame_bytes)
        };
        Ok(page.filter(is_valid).map(|page| FrameHeader { page, bytes: frame_bytes, copies }))
    }

    /// Whether the invalid header at `offset` is a valid one with a flipped bit. That tells
    /// corruption from a write that a power loss has undone, which leaves zeros or stale bytes.
    pub(super) fn has_flipped_bit(file: &impl FrameSource, offset: u64) -> bool {
        let mut bytes = [0; TRIPLE_BYTES + PageHeader::BYTES];
        // A plain frame at the end of the file may be shorter than a packed frame's header.
        if file.fill(offset, &mut bytes).is_err()
            && file.fill(offset, &mut bytes[..PageHeader::BYTES]).is_err()
        {
            return false;
        }

        (0..bytes.len() * 8).any(|bit| {
            let mut repaired = bytes;
            repaired[bit / 8] ^= 1 << (bit % 8);
            let start = if repaired.starts_with(&MAGIC.to_le_bytes()) { TRIPLE_BYTES } else { 0 };
            PageHeader::read(&repaired[start..]).is_some()
        })
    }

    /// Reads a part of the body of the frame at `offset`, without verifying it. Returns `None` if
    /// that fails.
    pub(super) fn read_part(
        &self,
        file: &impl FrameSource,
        offset: u64,
        part: Range<usize>,
    ) -> Option<Vec<u8>> {
        let mut copies = vec![0; self.copies as usize * TRIPLE_BYTES];
        let mut literals = offset + PageHeader::BYTES as u64;
        if self.copies > 0 {
            file.fill(offset + self.bytes - copies.len() as u64, &mut copies).ok()?;
            literals += TRIPLE_BYTES as u64;
        }

        // Reads the overlap of `part` with `piece`, a range of the body that is stored at the file
        // offset `source`.
        let mut bytes = vec![0; part.len()];
        let mut read = |piece: Range<u64>, source: u64| {
            let start = part.start.max(piece.start as usize);
            let end = part.end.min(piece.end as usize);
            if start >= end {
                return Some(());
            }
            let source = source.checked_add(start as u64 - piece.start)?;
            file.fill(source, &mut bytes[start - part.start..end - part.start]).ok()
        };

        let mut covered = 0;
        for [at, length, source] in copies.chunks(TRIPLE_BYTES).map(decode_triple) {
            read(covered..at, literals)?;
            literals = literals.checked_add(at.checked_sub(covered)?)?;
            covered = at.checked_add(length)?;
            read(at..covered, source)?;
        }
        read(covered..u64::MAX, literals)?;
        Some(bytes)
    }

    /// Reads the page of the frame at `offset`. Returns `None` if it is truncated or corrupt.
    pub(super) fn read_page(&self, file: &impl FrameSource, offset: u64) -> Result<Option<Page>> {
        let mut frame = vec![0; self.bytes as usize];
        let Some(()) = if_exists(file.fill(offset, &mut frame))? else { return Ok(None) };
        if self.copies == 0 {
            return Ok(Page::read(&frame.into()));
        }

        let (literals, copies) = frame.split_at(frame.len() - self.copies as usize * TRIPLE_BYTES);
        let (mut literals, mut page) =
            (&literals[TRIPLE_BYTES..], Vec::with_capacity(self.page.bytes as usize));

        for [at, length, source] in copies.chunks(TRIPLE_BYTES).map(decode_triple) {
            let at = at.saturating_add(PageHeader::BYTES as u64);
            let is_within = at.saturating_add(length) <= self.page.bytes && source < offset + self.bytes;
            let before = (at as usize).checked_sub(page.len()).filter(|_| is_within);
            let Some(before) = before.and_then(|length| literals.split_off(..length)) else {
                return Ok(None);
            };
            page.extend_from_slice(before);
            page.resize((at + length) as usize, 0);
            let Some(()) = if_exists(file.fill(source, &mut page[at as usize..]))? else {
                return Ok(None);
            };
        }

        page.extend_from_slice(literals);
        Ok(Page::read(&page.into()))
    }
}

/// A page that is ready to be written.
pub(super) struct Frame<'a> {
    pub(super) page: &'a Page,
    prefix: [u8; TRIPLE_BYTES],
    header: [u8; PageHeader::BYTES],
    /// For each copy, the range of literals that precedes it in the body. The literals after the
    /// last copy begin at `covered`.
    literals: Vec<Range<usize>>,
    /// The encoded copies.
    copies: Vec<u8>,
    /// Where the literals begin in the file if the page is packed.
    offset: u64,
    /// The literals and copies so far cover the body up to this offset.
    covered: usize,
    /// The number of bytes of the body that copies have replaced.
    copied: usize,
}

impl<'a> Frame<'a> {
    /// Creates an unpacked frame for `page`, to be written at `offset`.
    pub(super) fn plain(page: &'a Page, offset: u64) -> Frame<'a> {
        Frame {
            page,
            prefix: [0; TRIPLE_BYTES],
            header: page.header_bytes(),
            literals: Vec::new(),
            copies: Vec::new(),
            offset: offset + (TRIPLE_BYTES + PageHeader::BYTES) as u64,
            covered: 0,
            copied: 0,
        }
    }

    /// The size of the frame in the file.
    pub(super) fn bytes(&self) -> u64 {
        self.page.head.bytes + (self.prefix().len() + self.copies.len()) as u64 - self.copied as u64
    }

    /// The bytes to write, in order.
    pub(super) fn parts(&self) -> impl Iterator<Item = IoSlice<'_>> {
        let literals = self.literals.iter().map(|range| &self.page.body[range.clone()]);
        let rest = [&self.page.body[self.covered..], &self.copies];
        let parts = [self.prefix(), &self.header].into_iter().chain(literals).chain(rest);
        parts.filter(|part| !part.is_empty()).map(IoSlice::new)
    }

    fn prefix(&self) -> &[u8] {
        if self.copies.is_empty() { &[] } else { &self.prefix }
    }

    /// The offset of `part` in the body. `part` must be a slice of the body.
    fn offset_in_body(&self, part: &[u8]) -> usize {
        part.as_ptr().addr() - self.page.body.as_ptr().addr()
    }

    /// The file offset at which `part` will be stored, if the frame ends up packed. `part` must lie
    /// after all ranges that were replaced by copies so far, and must not be replaced itself.
    fn offset_in_file(&self, part: &[u8]) -> u64 {
        self.offset + (self.offset_in_body(part) - self.copied) as u64
    }

    /// Replaces `part` by a reference to the file offset `source`, unless `part` is too short.
    /// `part` must lie after all ranges that were replaced so far.
    fn copy(&mut self, part: &[u8], source: u64) {
        if part.len() < MIN_COPY_BYTES.get() {
            return;
        }
        let at = self.offset_in_body(part);
        self.literals.push(self.covered..at);
        self.copies.extend(encode_triple([at as u64, part.len() as u64, source]));
        (self.covered, self.copied) = (at + part.len(), self.copied + part.len());
        self.prefix = encode_triple([MAGIC, self.bytes(), (self.copies.len() / TRIPLE_BYTES) as u64]);
    }
}

/// Packs the consecutive pages of one segment.
#[derive(Default)]
pub(super) struct Packer {
    /// Where each key's current value is stored in the segment, by the hash of the key. The
    /// record's metadata is kept too, to check that a later change's old value is exactly that
    /// record.
    values: HashMap<u64, (KeyMetadata, u64)>,
}

impl Packer {
    /// Packs a page that will be written at `offset`. If that write fails, the caller must discard
    /// the packer.
    pub(super) fn pack<'a>(&mut self, page: &'a Page, offset: u64) -> Frame<'a> {
        let (mut frame, PageHeader { from, to, bytes, .. }) = (Frame::plain(page, offset), page.head);

        // A page of small changes isn't worth scanning. Skipping it leaves stale entries in
        // `values`. Those are harmless, because their metadata doesn't match the old value of a
        // later change.
        //
        // There is one exception. A key that is deleted and created again within one revision can
        // have the same metadata twice, with different values. A stale entry from that revision
        // could then match. So if a revision began on an earlier page, the rest of that revision is
        // always scanned.
        let is_worthwhile = bytes / (2 * MIN_COPY_BYTES.get() as u64) >= to.revision.0 - from.revision.0;
        let mut written = Vec::new();
        for (_, entry) in page.entries().take_while(|(at, _)| is_worthwhile || at.revision == from.revision) {
            if let HistoryEntry::Change(change) = entry {
                written.extend(self.pack_change(&mut frame, change));
            }
        }

        if frame.copies.is_empty() {
            // The frame has no copies, so it is written as a plain frame, without a prefix. The
            // offsets that were just recorded assumed a prefix, so correct them.
            written.sort_unstable();
            written.dedup();
            for key in written {
                self.values.entry(key).and_modify(|(_, source)| *source -= TRIPLE_BYTES as u64);
            }
        }
        frame
    }

    /// Adds the copies for one change to `frame`. Returns the key's hash if the location of its new
    /// value was recorded.
    fn pack_change(
        &mut self,
        frame: &mut Frame<'_>,
        Change { key, before, after, .. }: Change<'_>,
    ) -> Option<u64> {
        let key = self.values.hasher().hash_one(key);
        let known = self.values.remove(&key);
        // Don't track a newly created key, so that keys that are never updated take no memory.
        let before = before?;
        let old_at = known.filter(|(stamp, _)| *stamp == before.stamp).map(|(_, source)| source);

        let after = after.filter(|after| after.value.len() >= MIN_COPY_BYTES.get());
        let new = after.map(|after| match old_at.filter(|_| after.value == before.value) {
            Some(source) => {
                frame.copy(after.value, source);
                (after, source)
            }
            None => (after, frame.offset_in_file(after.value)),
        });

        match (old_at, new) {
            (Some(source), _) => frame.copy(before.value, source),
            (None, Some((after, source))) => {
                let (old, new) = (before.value, after.value);
                let front = common_bytes(old.chunks(STEP_BYTES), new.chunks(STEP_BYTES));
                let back = common_bytes(old[front..].rchunks(STEP_BYTES), new.rchunks(STEP_BYTES));
                frame.copy(&old[..front], source);
                frame.copy(&old[old.len() - back..], source + (new.len() - back) as u64);
            }
            (None, None) => {}
        }

        self.values.insert(key, new.map(|(after, source)| (after.stamp, source))?);
        Some(key)
    }
}

/// The total length of the leading chunks that are equal in both sequences.
fn common_bytes<'a>(one: impl Iterator<Item = &'a [u8]>, other: impl Iterator<Item = &'a [u8]>) -> usize {
    one.zip(other).take_while(|(one, other)| one == other).map(|(chunk, _)| chunk.len()).sum()
}

fn encode_triple(numbers: [u64; 3]) -> [u8; TRIPLE_BYTES] {
    std::array::from_fn(|at| numbers[at / 8].to_le_bytes()[at % 8])
}

fn decode_triple(bytes: &[u8]) -> [u64; 3] {
    std::array::from_fn(|number| u64::from_le_bytes(std::array::from_fn(|at| bytes[8 * number + at])))
}
