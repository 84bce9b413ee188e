//! Scrubbing: verifies the checksums of a segment (one of the journal's files) while the journal is
//! in use, to detect corruption early.
//!
//! A segment consists of a header and *entries*. An entry is a batch of records, or a *seal*, which
//! marks the batches before it as completely written. After a crash, recovery has to infer where
//! the entries end, but a running journal knows that. So the scrub treats any missing or invalid
//! entry before that end as corruption, and reads nothing after it.

use std::io::{self, ErrorKind, Read};

use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::format::{Entry, HEAD_BYTES, HEADER_BYTES, Head, align, segment_name};

/// The maximum size of the blob (the data of the journal's user) in a segment's header. Real blobs
/// are far smaller. The limit keeps a corrupt length from exhausting memory.
const MAX_BLOB_BYTES: u64 = 16 << 20;

/// A segment to verify, and the point up to which its entries must be intact.
#[derive(Clone, Copy, Debug)]
pub struct SegmentExtent {
    pub(crate) segment: u64,
    /// The number of the batch that follows this segment's last batch.
    pub(crate) next_batch: u64,
    /// For the segment that is being written, the offset at which its entries end. 0 for an older
    /// segment. With this offset, the scrub also verifies the seals after the last batch. Recovery
    /// tolerates a corrupt seal at the end of the journal, but not once a later batch has been
    /// written after that seal.
    pub(crate) end_offset: u64,
}

impl SegmentExtent {
    /// The number of the segment.
    #[must_use]
    pub fn segment(&self) -> u64 {
        self.segment
    }

    /// The name of the segment's file.
    #[must_use]
    pub fn name(&self) -> String {
        segment_name(self.segment)
    }

    /// Verifies the segment's `file`, which has `length` bytes.
    ///
    /// # Errors
    /// `InvalidData` or `UnexpectedEof` if the segment is corrupt, or the error of a failed read.
    pub fn verify(&self, file: &mut dyn Read, length: u64) -> io::Result<()> {
        let head = self.read_head(file)?;
        if length < head.prepared_bytes {
            return Err(corrupt_at(length));
        }

        let mut offset = head.end();
        let mut batch = head.first_batch;
        let mut rest = Vec::new();
        while batch < self.next_batch || offset < self.end_offset {
            let mut header = [0; HEADER_BYTES];
            file.read_exact(&mut header)?;
            let (payload_bytes, checksum) = match Entry::decode(&header, head.seed(offset)) {
                Some(Entry::Seal { through, .. }) if through + 1 == batch => (0, None),
                Some(Entry::Batch { number, payload_bytes, payload_checksum, .. })
                    if number == batch && payload_bytes <= length =>
                {
                    batch += 1;
                    (payload_bytes, Some(payload_checksum))
                }
                Some(_) | None => return Err(corrupt_at(offset)),
            };

            let entry_bytes = align(HEADER_BYTES as u64 + payload_bytes, head.block_bytes);
            rest.resize(entry_bytes as usize - HEADER_BYTES, 0);
            file.read_exact(&mut rest)?;
            if checksum.is_some_and(|sum| {
                sum != xxh3_64_with_seed(&rest[..payload_bytes as usize], head.seed(offset))
            }) {
                return Err(corrupt_at(offset));
            }
            offset += entry_bytes;
        }
        Ok(())
    }

    /// Reads and verifies the segment's header, and leaves `file` at the first entry.
    fn read_head(&self, file: &mut dyn Read) -> io::Result<Head> {
        let mut fixed = [0; HEAD_BYTES];
        file.read_exact(&mut fixed)?;
        let head = Head::decode(&fixed)
            .ok()
            .filter(|head| head.blob_bytes <= MAX_BLOB_BYTES)
            .ok_or_else(|| corrupt_at(0))?;

        let mut blob = vec![0; head.blob_bytes as usize];
        file.read_exact(&mut blob)?;
        if !head.verify(&fixed, &blob) || head.segment != self.segment || !head.is_consistent() {
            return Err(corrupt_at(0));
        }

        let mut padding = vec![0; head.end() as usize - HEAD_BYTES - blob.len()];
        file.read_exact(&mut padding)?;
        Ok(head)
    }
}

fn corrupt_at(offset: u64) -> io::Error {
    io::Error::new(
        ErrorKind::InvalidData,
        format!("the data at offset {offset} differs from what was written"),
    )
}
