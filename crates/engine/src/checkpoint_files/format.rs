//! The format of the memory engine's checkpoint files. A *full* checkpoint holds the complete state
//! at one slot. An *incremental* one holds the changes since the previous checkpoint, which is its
//! *base*. A file consists of a header, any number of chunks, and an end mark:
//!
//! ```text
//! header    magic, format, whether it is incremental, learner, cluster,
//!           checkpoint number, number of the base (0 if none), checksum
//! chunk     length, checksum, a piece of the encoded state
//! end mark  0xffffffff instead of a length, checksum, number of chunks, offset of the end mark
//! ```
//!
//! Checksums cover every byte. A file that was truncated, modified or swapped with another is
//! therefore refused, and the error gives the offset (invariant I12 of the specification).
//!
//! Numbers are little-endian. The parent module handles file names and directories. `synod-store`
//! decodes and checks the contents of the chunks.

use std::io::{IoSlice, Read};

use bytes::{Buf, BufMut, Bytes};
use synod_journal::DiskFile;
use synod_protocol::{ClusterId, LearnerId};
use xxhash_rust::xxh3::{Xxh3, xxh3_64_with_seed};

use crate::integrity::{ensure_intact, hash_all};

const MAGIC: [u8; 8] = *b"synodckp";
const FORMAT: u32 = 1;
/// The format number from cluster version 3 on. The layout is the same as in `FORMAT`. The new
/// number only makes older releases refuse the file.
const UPGRADED_FORMAT: u32 = 2;
const HEADER_BYTES: usize = 8 + 4 + 1 + 2 + 16 + 8 + 8 + 8;
const FRAME_BYTES: usize = 4 + 8;
const END: u32 = u32::MAX;
const END_BYTES: usize = 16;
/// The size of a disk block. All writes but the last consist of whole blocks, so that they can
/// bypass the page cache. Caching a checkpoint would be useless, because it won't be read again
/// soon.
const PAGE_BYTES: usize = 4 << 10;
/// Data is buffered until it reaches this size, and is then written.
const BUFFER_BYTES: usize = 64 << 10;
/// The buffer size after `Writer::hurry`.
const HURRIED_BUFFER_BYTES: usize = 2 << 20;
/// The maximum size of a chunk. The largest possible record fits into it.
const MAX_CHUNK_BYTES: u32 = 1 << 30;

/// The header of a checkpoint file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FileHeader {
    /// The learner that the checkpoint belongs to.
    pub(crate) learner: LearnerId,
    /// The cluster whose log produced the state.
    pub(crate) cluster: ClusterId,
    /// The checkpoint's number. Later checkpoints of this learner have higher numbers, except that
    /// an incremental one keeps the number of a file that it replaces.
    pub(crate) number: u64,
    /// The number of the checkpoint on which this incremental one builds. `None` in a full
    /// checkpoint.
    pub(crate) base: Option<u64>,
    /// Whether the state has cluster version 3 or higher.
    pub(crate) is_upgraded: bool,
}

/// Why a checkpoint file can't be used.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FileError {
    /// A read failed with this I/O error. The file itself may be intact.
    #[error("can't be read: {0}")]
    Unreadable(std::io::Error),
    /// The file is truncated: its end mark is missing.
    #[error("is truncated at offset {offset}")]
    Cut {
        /// The offset at which more data was expected.
        offset: u64,
    },
    /// The file is corrupt.
    #[error("is corrupt at offset {offset}: {what}")]
    Damaged {
        /// Where the corrupt part starts.
        offset: u64,
        /// A description of the corruption.
        what: &'static str,
    },
    /// The file was written by another release.
    #[error("has format {0}, which this release can't read")]
    Format(u32),
}

impl FileHeader {
    fn bytes(&self) -> Vec<u8> {
        let mut bytes = MAGIC.to_vec();
        bytes.put_u32_le(if self.is_upgraded { UPGRADED_FORMAT } else { FORMAT });
        bytes.put_u8(self.base.is_some().into());
        bytes.put_u16_le(self.learner.0);
        bytes.put_u128_le(self.cluster.0);
        bytes.put_u64_le(self.number);
        bytes.put_u64_le(self.base.unwrap_or(0));
        bytes.put_u64_le(xxh3_64_with_seed(&bytes, 0));
        bytes
    }

    fn read(bytes: &[u8; HEADER_BYTES]) -> Result<FileHeader, FileError> {
        let damaged = |what| FileError::Damaged { offset: 0, what };
        if bytes[..8] != MAGIC {
            return Err(damaged("this isn't a checkpoint"));
        }
        let (covered, checksum) = bytes.split_at(HEADER_BYTES - 8);
        if xxh3_64_with_seed(covered, 0).to_le_bytes() != checksum {
            return Err(damaged("checksum mismatch in the header"));
        }
        let mut rest = &covered[8..];
        let format = rest.get_u32_le();
        if format != FORMAT && format != UPGRADED_FORMAT {
            return Err(FileError::Format(format));
        }
        let has_base = rest.get_u8() == 1;
        Ok(FileHeader {
            learner: LearnerId(rest.get_u16_le()),
            cluster: ClusterId(rest.get_u128_le()),
            number: rest.get_u64_le(),
            base: has_base.then(|| rest.get_u64_le()),
            is_upgraded: format == UPGRADED_FORMAT,
        })
    }
}

/// Splits the first bytes of a file into its header and the beginning of its first chunk. The
/// chunk's checksum isn't verified.
pub(super) fn peek(start: &[u8]) -> Option<(FileHeader, &[u8])> {
    let (header, rest) = start.split_first_chunk()?;
    Some((FileHeader::read(header).ok()?, rest.get(FRAME_BYTES..)?))
}

/// The checksum of the `bytes` at `offset` in checkpoint `number`. It also depends on `number` and
/// `offset`, so that data in the wrong file or at the wrong place is detected.
fn checksum(number: u64, offset: u64, bytes: &[u8]) -> u64 {
    xxh3_64_with_seed(bytes, seed(number, offset))
}

fn seed(number: u64, offset: u64) -> u64 {
    number.rotate_left(32) ^ offset
}

/// Checks every byte of checkpoint `number` while the learner runs. Unlike [`Reader`], this never
/// buffers a whole chunk, so that a corrupt length can't exhaust the memory. A crash would be
/// serious here, because the process may hold the only intact copy of the state.
pub(super) fn verify(number: u64, file: &mut dyn Read, size: u64) -> std::io::Result<()> {
    let mut header = [0; HEADER_BYTES];
    file.read_exact(&mut header)?;
    ensure_intact(FileHeader::read(&header).is_ok_and(|header| header.number == number))?;

    let mut offset = HEADER_BYTES as u64;
    loop {
        let mut frame = [0; FRAME_BYTES];
        file.read_exact(&mut frame)?;
        let mut frame = frame.as_slice();
        let length = frame.get_u32_le();
        let bytes = if length == END { END_BYTES as u64 } else { u64::from(length) };

        let hash = hash_all(Xxh3::with_seed(seed(number, offset)), (&mut *file).take(bytes))?;
        ensure_intact(hash.digest() == frame.get_u64_le())?;
        offset += FRAME_BYTES as u64 + bytes;
        if length == END {
            return ensure_intact(offset == size);
        }
    }
}

/// A checkpoint being written.
#[derive(Debug)]
pub(crate) struct Writer<F> {
    file: F,
    number: u64,
    /// The file offset of the next frame, which is a chunk or the end mark.
    offset: u64,
    chunks: u64,
    /// The tail of the file that has not been written yet.
    buffer: Vec<u8>,
    /// The buffer is written when it reaches this size.
    write_bytes: usize,
}

impl<F: DiskFile> Writer<F> {
    /// Begins a file with its header.
    pub(crate) fn begin(file: F, header: &FileHeader) -> Writer<F> {
        let buffer = header.bytes();
        Writer {
            file,
            number: header.number,
            offset: HEADER_BYTES as u64,
            chunks: 0,
            buffer,
            write_bytes: BUFFER_BYTES,
        }
    }

    /// Speeds up writing by using fewer, larger writes. Other syncs on the same disk may then be
    /// delayed by a few milliseconds.
    pub(crate) fn hurry(&mut self) {
        self.write_bytes = HURRIED_BUFFER_BYTES;
    }

    /// Writes the next chunk.
    pub(crate) fn chunk(&mut self, bytes: &[u8]) -> std::io::Result<()> {
        let length = u32::try_from(bytes.len()).ok().filter(|length| *length <= MAX_CHUNK_BYTES);
        let length = length.expect("a chunk is bounded, or one record, which the limits bound");
        self.frame(length, bytes);
        self.chunks += 1;

        if self.buffer.len() < self.write_bytes {
            return Ok(());
        }

        let at = self.offset - self.buffer.len() as u64;
        let pages = ..self.buffer.len() / PAGE_BYTES * PAGE_BYTES;
        self.file.write_synced_at(at, &mut [IoSlice::new(&self.buffer[pages])])?;
        self.buffer.drain(pages);
        Ok(())
    }

    /// Ends the file and syncs it. Returns its size.
    pub(crate) fn finish(mut self) -> std::io::Result<u64> {
        self.frame(END, &self.totals());
        let at = self.offset - self.buffer.len() as u64;
        self.file.write_at(at, &mut [IoSlice::new(&self.buffer)])?;
        self.file.sync()?;
        Ok(self.offset)
    }

    fn totals(&self) -> Vec<u8> {
        [self.chunks.to_le_bytes(), self.offset.to_le_bytes()].concat()
    }

    fn frame(&mut self, length: u32, bytes: &[u8]) {
        self.buffer.put_u32_le(length);
        self.buffer.put_u64_le(checksum(self.number, self.offset, bytes));
        self.buffer.extend_from_slice(bytes);
        self.offset += (FRAME_BYTES + bytes.len()) as u64;
    }
}

/// A checkpoint being read.
#[derive(Debug)]
pub(crate) struct Reader<F> {
    file: F,
    header: FileHeader,
    offset: u64,
    size: u64,
    chunks: u64,
}

impl<F: DiskFile> Reader<F> {
    /// Reads the header.
    pub(crate) fn open(file: F) -> Result<Reader<F>, FileError> {
        let size = file.size().map_err(FileError::Unreadable)?;
        let mut bytes = [0; HEADER_BYTES];
        read(&file, size, 0, &mut bytes)?;
        let header = FileHeader::read(&bytes)?;
        Ok(Reader { file, header, offset: HEADER_BYTES as u64, size, chunks: 0 })
    }

    /// The size of the file in bytes.
    pub(crate) fn size(&self) -> u64 {
        self.size
    }

    /// Where the next chunk begins.
    pub(crate) fn offset(&self) -> u64 {
        self.offset
    }

    /// The file's header.
    pub(crate) fn header(&self) -> &FileHeader {
        &self.header
    }

    /// Reads the chunk at `offset` again, after the whole file has been read.
    pub(crate) fn reread(&mut self, offset: u64) -> Result<Bytes, FileError> {
        self.offset = offset;
        self.chunk()?.ok_or(FileError::Cut { offset })
    }

    /// The next chunk, or `None` if a correct end mark follows.
    pub(crate) fn chunk(&mut self) -> Result<Option<Bytes>, FileError> {
        let damaged = |offset, what| Err(FileError::Damaged { offset, what });
        let mut frame = [0; FRAME_BYTES];
        let at = self.offset;
        read(&self.file, self.size, at, &mut frame)?;
        let mut frame = frame.as_slice();
        let (length, stored) = (frame.get_u32_le(), frame.get_u64_le());
        let is_end = length == END;
        let bytes = if is_end { END_BYTES as u64 } else { u64::from(length) };

        let start = at + FRAME_BYTES as u64;
        // Validate the length before allocating, so that a corrupt length can't exhaust memory.
        if (!is_end && length > MAX_CHUNK_BYTES) || start + bytes > self.size {
            return Err(FileError::Cut { offset: self.size });
        }

        let mut chunk = vec![0; bytes as usize];
        read(&self.file, self.size, start, &mut chunk)?;
        if checksum(self.header.number, at, &chunk) != stored {
            return damaged(at, "checksum mismatch");
        }

        self.offset = start + bytes;
        if !is_end {
            self.chunks += 1;
            return Ok(Some(chunk.into()));
        }

        let totals = [self.chunks.to_le_bytes(), at.to_le_bytes()].concat();
        if chunk != totals || self.offset != self.size {
            return damaged(at, "the end marker doesn't match the chunks");
        }
        Ok(None)
    }
}

fn read<F: DiskFile>(file: &F, size: u64, offset: u64, bytes: &mut [u8]) -> Result<(), FileError> {
    if offset + bytes.len() as u64 > size {
        return Err(FileError::Cut { offset: size });
    }
    file.read_at(offset, bytes).map_err(FileError::Unreadable)
}

#[cfg(test)]
mod tests {
    use synod_journal::Disk;
    use synod_journal::memory::MemoryDisk;

    use super::*;

    #[test]
    fn i12_chunks_of_any_size_are_read_back() {
        let mut disk = MemoryDisk::new();
        let header = FileHeader {
            learner: LearnerId(1),
            cluster: ClusterId(2),
            number: 3,
            base: None,
            is_upgraded: false,
        };
        let mut writer = Writer::begin(disk.create("file").unwrap(), &header);
        let lengths = [0, 1, PAGE_BYTES, BUFFER_BYTES - 1, BUFFER_BYTES, 3 * BUFFER_BYTES + 5, 7];
        let lengths = lengths.into_iter().chain([BUFFER_BYTES, HURRIED_BUFFER_BYTES, BUFFER_BYTES]);
        let chunks: Vec<Vec<u8>> = (1..).zip(lengths).map(|(byte, length)| vec![byte; length]).collect();
        chunks[..7].iter().for_each(|chunk| writer.chunk(chunk).unwrap());
        writer.hurry();
        chunks[7..].iter().for_each(|chunk| writer.chunk(chunk).unwrap());
        let bytes = writer.finish().unwrap();
        let mut reader = Reader::open(disk.open("file").unwrap()).unwrap();
        assert_eq!((reader.header(), reader.size()), (&header, bytes));
        for chunk in &chunks {
            assert!(reader.chunk().unwrap().is_some_and(|found| found == *chunk));
        }
        assert_eq!(reader.chunk().unwrap(), None);
    }
}
