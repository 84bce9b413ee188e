//! A backup: the chunks of one snapshot in one file.
//!
//! The file is `[magic: 8][format: u32]`, then for each chunk `[length: u32][checksum:
//! u64][chunk]`, then `[0: u32][checksum: u64]`. A checksum is xxh3-64 of its chunk, seeded with
//! the checksum before it. The first one is seeded with that of the magic and the format. So every
//! cut, changed bit and exchanged chunk is found where it is. A reader trusts no length: it takes
//! memory only for bytes that it has read. Out of scope: files, and syncing them. It works on
//! any [`Read`] and [`Write`].

use std::io::{self, Read, Write};

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64_with_seed;

const MAGIC: [u8; 8] = *b"SYNODBAK";
const FORMAT_VERSION: u32 = 1;

/// Why a backup can't be read.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// The file can't be read.
    #[error("the backup can't be read: {0}")]
    Io(#[from] io::Error),
    /// Another kind of file, or a backup in another format.
    #[error("the file isn't a backup, or its format isn't supported by this release")]
    NotABackup,
    /// The file is corrupt.
    #[error("the backup is corrupt at byte offset {offset}: use another copy of it")]
    Damaged {
        /// Where the corrupt part begins.
        offset: u64,
    },
    /// The file is truncated: its end mark is missing.
    #[error("the backup is truncated after {offset} bytes: it was only partly written or copied")]
    Cut {
        /// Where the file ends.
        offset: u64,
    },
    /// There are bytes after the end mark.
    #[error("the backup has unexpected data after its end marker, at byte offset {offset}")]
    Trailing {
        /// Where these bytes begin.
        offset: u64,
    },
}

/// Writes a backup.
#[derive(Debug)]
pub struct BackupWriter<W> {
    out: W,
    checksum: u64,
    bytes: u64,
}

impl<W: Write> BackupWriter<W> {
    /// Begins a backup.
    pub fn new(mut out: W) -> io::Result<BackupWriter<W>> {
        let file_header = file_header();
        out.write_all(&file_header)?;
        Ok(BackupWriter {
            out,
            checksum: xxh3_64_with_seed(&file_header, 0),
            bytes: file_header.len() as u64,
        })
    }

    /// Appends a chunk, which is never empty.
    pub fn chunk(&mut self, chunk: &[u8]) -> io::Result<()> {
        let length = u32::try_from(chunk.len()).ok().filter(|length| *length > 0);
        let length =
            length.ok_or_else(|| io::Error::other("a backup chunk must be between 1 byte and 4 GiB long"))?;
        self.frame(length, chunk)
    }

    /// Writes the end mark and flushes. Returns the writer, the backup's length in bytes, and its
    /// checksum, which identifies it.
    pub fn finish(mut self) -> io::Result<(W, u64, u64)> {
        self.frame(0, &[])?;
        self.out.flush()?;
        Ok((self.out, self.bytes, self.checksum))
    }

    fn frame(&mut self, length: u32, chunk: &[u8]) -> io::Result<()> {
        self.checksum = chained_checksum(self.checksum, length, chunk);
        self.bytes += 12 + u64::from(length);
        self.out.write_all(&length.to_le_bytes())?;
        self.out.write_all(&self.checksum.to_le_bytes())?;
        self.out.write_all(chunk)
    }
}

/// Reads a backup.
#[derive(Debug)]
pub struct BackupReader<R> {
    input: R,
    checksum: u64,
    offset: u64,
    ended: bool,
}

impl<R: Read> BackupReader<R> {
    /// Begins to read a backup.
    pub fn new(mut input: R) -> Result<BackupReader<R>, BackupError> {
        let file_header = file_header();
        let mut found = Vec::new();
        input.by_ref().take(file_header.len() as u64).read_to_end(&mut found)?;
        if (1..file_header.len()).contains(&found.len()) && file_header.starts_with(&found) {
            return Err(BackupError::Cut { offset: found.len() as u64 });
        }
        if found != file_header {
            return Err(BackupError::NotABackup);
        }
        let checksum = xxh3_64_with_seed(&file_header, 0);
        Ok(BackupReader { input, checksum, offset: file_header.len() as u64, ended: false })
    }

    /// The next chunk, or `None` at the end.
    pub fn chunk(&mut self) -> Result<Option<Bytes>, BackupError> {
        if self.ended {
            return Ok(None);
        }
        let frame_header = self.take(0, 12)?;
        let (length, checksum) = frame_header.split_at(4);
        let length = u32::from_le_bytes(length.try_into().expect("four bytes"));
        let checksum = u64::from_le_bytes(checksum.try_into().expect("eight bytes"));
        let chunk = self.take(12, u64::from(length))?;
        if checksum != chained_checksum(self.checksum, length, &chunk) {
            return Err(BackupError::Damaged { offset: self.offset });
        }
        self.checksum = checksum;
        self.offset += 12 + u64::from(length);
        if length > 0 {
            return Ok(Some(chunk.into()));
        }
        self.ended = true;
        match self.input.by_ref().take(1).read_to_end(&mut Vec::new())? {
            0 => Ok(None),
            _ => Err(BackupError::Trailing { offset: self.offset }),
        }
    }

    /// The checksum of the chunks read so far. At the end, it identifies the backup.
    pub fn checksum(&self) -> u64 {
        self.checksum
    }

    /// Where the next chunk begins.
    pub fn offset(&self) -> u64 {
        self.offset
    }

    /// Reads the next bytes of a frame, of which `taken` are read already.
    fn take(&mut self, taken: u64, length: u64) -> Result<Vec<u8>, BackupError> {
        let mut bytes = Vec::new();
        self.input.by_ref().take(length).read_to_end(&mut bytes)?;
        if bytes.len() as u64 == length {
            Ok(bytes)
        } else {
            Err(BackupError::Cut { offset: self.offset + taken + bytes.len() as u64 })
        }
    }
}

fn file_header() -> Vec<u8> {
    [&MAGIC[..], &FORMAT_VERSION.to_le_bytes()].concat()
}

/// The checksum of a chunk, after chunks with the checksum `before`. It covers the length too, so
/// that a corrupt length never passes for an end mark.
fn chained_checksum(before: u64, length: u32, chunk: &[u8]) -> u64 {
    xxh3_64_with_seed(chunk, before ^ u64::from(length).wrapping_mul(0x9e37_79b9_7f4a_7c15))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn written(chunks: &[&[u8]]) -> Vec<u8> {
        let mut writer = BackupWriter::new(Vec::new()).unwrap();
        chunks.iter().for_each(|chunk| writer.chunk(chunk).unwrap());
        let (bytes, length, checksum) = writer.finish().unwrap();
        let mut reader = BackupReader::new(&bytes[..]).unwrap();
        while reader.chunk().unwrap().is_some() {}
        assert_eq!(length, bytes.len() as u64);
        assert_eq!((reader.checksum(), reader.offset()), (checksum, length));
        bytes
    }

    fn read(bytes: &[u8]) -> Result<Vec<Bytes>, BackupError> {
        let mut reader = BackupReader::new(bytes)?;
        let mut chunks = Vec::new();
        while let Some(chunk) = reader.chunk()? {
            chunks.push(chunk);
        }
        assert!(reader.chunk().unwrap().is_none());
        Ok(chunks)
    }

    #[test]
    fn golden_bytes_of_a_backup() {
        let hex: String = written(&[b"ab"]).iter().map(|byte| format!("{byte:02x}")).collect();
        let expected = concat!(
            "53594e4f4442414b",         // magic
            "01000000",                 // form
            "0200000045e977777d77a654", // length and checksum of a chunk
            "6162",                     // the chunk
            "0000000094de0020ff1d3842", // end mark and checksum
        );
        assert_eq!(hex, expected);
    }

    #[test]
    fn i12_every_cut_every_changed_bit_and_every_addition_is_found() {
        let whole = written(&[b"first chunk", b"2", b"the third"]);
        assert_eq!(read(&whole).unwrap(), ["first chunk", "2", "the third"]);
        assert_eq!(read(&written(&[])).unwrap(), [""; 0]);
        assert!(read(&[]).is_err());
        for cut in 1..whole.len() {
            let error = read(&whole[..cut]).unwrap_err();
            assert!(matches!(error, BackupError::Cut { offset } if offset == cut as u64), "{cut}: {error}");
        }
        for bit in 0..8 * whole.len() {
            let mut damaged = whole.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert!(read(&damaged).is_err(), "bit {bit}");
        }
        assert!(matches!(read(&[&whole[..], b"x"].concat()), Err(BackupError::Trailing { .. })));
        assert!(BackupWriter::new(Vec::new()).unwrap().chunk(b"").is_err());
    }

    #[test]
    fn chunks_that_change_positions_or_files_are_found() {
        let (one, other) = (written(&[b"aaaa", b"bbbb", b"cccc"]), written(&[b"aaaa", b"xxxx", b"cccc"]));
        let part = |bytes: &[u8], at: usize| bytes[12 + 16 * at..12 + 16 * (at + 1)].to_vec();
        let end = part(&one, 0).len() * 3 + 12;
        let swapped = [&one[..12], &part(&one, 1), &part(&one, 0), &one[end - 16..]].concat();
        let mixed = [&one[..28], &part(&other, 1), &one[44..]].concat();
        let missing = [&one[..28], &one[44..]].concat();
        let stopped = [&one[..28], &one[end..]].concat();
        for damaged in [swapped, mixed, missing, stopped] {
            assert!(matches!(read(&damaged), Err(BackupError::Damaged { .. })));
        }
    }

    #[test]
    fn i14_a_reader_takes_no_memory_for_a_false_length() {
        let mut bytes = file_header();
        bytes.extend_from_slice(&[0xff; 14]);
        assert!(matches!(read(&bytes), Err(BackupError::Cut { offset: 26 })));
    }
}
