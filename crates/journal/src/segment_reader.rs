//! Reads one segment: its head, its entries in order, and where and how they end.
//!
//! Rules upheld: I12. The end of the entries is the end of the log only if nothing after it passes
//! a checksum: the rest of the segment is searched at every block, so damage in the middle is never
//! taken for the end. Absent on purpose: any judgement across segments (see [`crate::recovery`]),
//! and any write.

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::format::{BadHead, Entry, FORMAT, HEAD_BYTES, HEADER_BYTES, Head, align, segment_name};
use crate::group_commit::split;
use crate::{Disk, DiskFile, Error};

static ZEROS: [u8; 4096] = [0; 4096];

/// A segment file, its head verified.
#[derive(Debug)]
pub(crate) struct Segment<F> {
    pub(crate) file: F,
    pub(crate) name: String,
    pub(crate) head: Head,
    pub(crate) blob: Bytes,
}

impl<F: DiskFile> Segment<F> {
    /// Opens a segment and verifies its head and its length.
    pub(crate) fn open<D: Disk<File = F>>(disk: &mut D, segment: u64) -> Result<Segment<F>, Error> {
        let name = segment_name(segment);
        let unreadable = |source| Error::io("read", &name, source);
        let file = disk.open(&name).map_err(unreadable)?;
        let size = file.size().map_err(unreadable)?;
        let mut fixed = [0; HEAD_BYTES];
        if size < HEAD_BYTES as u64 {
            return Err(Error::damaged(&name, size, "the file is shorter than a segment header"));
        }
        file.read_at(0, &mut fixed).map_err(unreadable)?;
        let head = Head::decode(&fixed).map_err(|bad| match bad {
            BadHead::Damaged => Error::damaged(&name, 0, "the file doesn't start with a segment header"),
            BadHead::Format(found) => Error::Format { name: name.clone(), found, supported: FORMAT },
        })?;
        if head.blob_bytes > size - HEAD_BYTES as u64 {
            return Err(Error::damaged(&name, 0, "the segment header extends beyond the end of the file"));
        }
        let mut blob = vec![0; head.blob_bytes as usize];
        file.read_at(HEAD_BYTES as u64, &mut blob).map_err(unreadable)?;
        if !head.verify(&fixed, &blob) {
            return Err(Error::damaged(&name, 0, "the checksum of the segment header does not match"));
        }
        if head.segment != segment {
            return Err(Error::damaged(
                &name,
                0,
                format!("the header is for another segment, {:016x}", head.segment),
            ));
        }
        if !head.is_consistent() {
            return Err(Error::damaged(
                &name,
                0,
                "the segment header is inconsistent, although its checksum matches",
            ));
        }
        if size < head.prepared_bytes {
            let what =
                format!("the file ends here, but it was preallocated with {} bytes", head.prepared_bytes);
            return Err(Error::damaged(&name, size, what));
        }
        if head.first_batch == 0 || head.prepared_bytes < head.end() {
            return Err(Error::damaged(
                &name,
                0,
                "the segment header is inconsistent, although its checksum matches",
            ));
        }
        Ok(Segment { file, name, head, blob: blob.into() })
    }

    /// The oldest segment that is needed, as the last seal says, or the head.
    pub(crate) fn oldest_needed(&self) -> Result<u64, Error> {
        let (head, mut offset, mut oldest) = (&self.head, self.head.end(), self.head.oldest_segment);
        while offset + HEADER_BYTES as u64 <= head.prepared_bytes {
            let mut header = [0; HEADER_BYTES];
            let read = self.file.read_at(offset, &mut header);
            read.map_err(|source| Error::io("read", &self.name, source))?;
            let bytes = match Entry::decode(&header, head.seed(offset)) {
                Some(Entry::Seal { oldest_segment, .. }) => {
                    oldest = oldest.max(oldest_segment.min(head.segment));
                    0
                }
                Some(Entry::Batch { payload_bytes, .. }) => payload_bytes,
                None => break,
            };
            let end = offset.saturating_add(bytes).saturating_add(HEADER_BYTES as u64);
            offset = end.checked_next_multiple_of(head.block_bytes).unwrap_or(u64::MAX - 64);
        }
        Ok(oldest)
    }

    fn content(&self) -> Result<Vec<u8>, Error> {
        let mut content = vec![0; self.head.prepared_bytes as usize];
        self.file.read_at(0, &mut content).map_err(|source| Error::io("read", &self.name, source))?;
        Ok(content)
    }
}

/// Where a batch is in the journal.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BatchLocation {
    pub(crate) batch: u64,
    pub(crate) segment: u64,
    pub(crate) offset: u64,
}

impl BatchLocation {
    /// The number of the batch.
    #[must_use]
    pub fn batch(&self) -> u64 {
        self.batch
    }

    /// The number of its segment.
    #[must_use]
    pub fn segment(&self) -> u64 {
        self.segment
    }

    /// Where it starts, in bytes from the start of the segment's file.
    #[must_use]
    pub fn offset(&self) -> u64 {
        self.offset
    }
}

/// Reads one batch back. Only bytes covered by a checksum are trusted (I12).
pub(crate) fn read_batch<F: DiskFile>(
    file: &F,
    name: &str,
    head: &Head,
    location: BatchLocation,
) -> Result<Vec<Bytes>, Error> {
    let BatchLocation { batch, offset, .. } = location;
    let unreadable = |source| Error::io("read", name, source);
    let damaged = |what: &str| Error::damaged(name, offset, format!("batch {batch} {what}"));
    let mut header = [0; HEADER_BYTES];
    file.read_at(offset, &mut header).map_err(unreadable)?;
    let available_bytes = head.prepared_bytes.saturating_sub(offset + HEADER_BYTES as u64);
    let (records, payload_bytes, payload_checksum) = match Entry::decode(&header, head.seed(offset)) {
        Some(Entry::Batch { number, records, payload_bytes, payload_checksum })
            if number == batch && payload_bytes <= available_bytes =>
        {
            (records, payload_bytes, payload_checksum)
        }
        Some(Entry::Batch { .. } | Entry::Seal { .. }) | None => {
            return Err(damaged("was synced at this offset, but is missing"));
        }
    };
    let mut payload = vec![0; payload_bytes as usize];
    file.read_at(offset + HEADER_BYTES as u64, &mut payload).map_err(unreadable)?;
    if xxh3_64_with_seed(&payload, head.seed(offset)) != payload_checksum {
        return Err(damaged("was synced at this offset, but its checksum does not match"));
    }
    split(&payload.into(), records)
        .ok_or_else(|| damaged("has inconsistent record lengths, although its checksum matches"))
}

/// A batch whose checksum matches.
pub(crate) struct Batch {
    pub(crate) number: u64,
    pub(crate) records: u64,
    pub(crate) payload: Bytes,
    pub(crate) offset: u64,
}

/// A batch that may not be synced where it was found: it is written again (S3).
#[derive(Debug)]
pub(crate) struct UnsealedBatch {
    pub(crate) number: u64,
    pub(crate) records: u64,
    pub(crate) payload: Bytes,
}

/// Where the entries of a segment end, and what is known about that place.
#[derive(Debug)]
pub(crate) struct ScanEnd {
    /// The last batch read; the one before the segment's first if it has none.
    pub(crate) last: u64,
    /// Every batch up to this one is known to have been synced.
    pub(crate) sealed_through: u64,
    /// The first byte that is not part of a sound entry.
    pub(crate) offset: u64,
    /// Size of the batch at `offset`, if its header is sound and its payload isn't.
    pub(crate) torn_bytes: Option<u64>,
    /// Where the last entry is, if it is a seal.
    pub(crate) final_seal: Option<u64>,
    /// The last batch, to be written again; `None` if it is sealed.
    pub(crate) unsealed: Option<UnsealedBatch>,
    content: Vec<u8>,
}

/// Reads the entries of a segment in order, up to the first place where there is no sound one.
pub(crate) fn entries<F: DiskFile>(
    segment: &Segment<F>,
    mut visit: impl FnMut(&Batch) -> Result<(), Error>,
) -> Result<ScanEnd, Error> {
    let (name, head) = (&segment.name, &segment.head);
    let content = segment.content()?;
    let mut end = ScanEnd {
        last: head.first_batch - 1,
        sealed_through: head.sealed_through,
        offset: head.end(),
        torn_bytes: None,
        final_seal: None,
        unsealed: None,
        content,
    };
    while let Some(entry) = entry_at(&end.content, head, end.offset) {
        let expected = end.last + 1;
        let entry_bytes = match entry {
            Entry::Seal { through, .. } if through == end.last => {
                end.sealed_through = end.sealed_through.max(through);
                end.final_seal = Some(end.offset);
                HEADER_BYTES as u64
            }
            Entry::Batch { number, records, payload_bytes, payload_checksum } if number == expected => {
                let Some(payload) =
                    payload_at(&end.content, head, end.offset, payload_bytes, payload_checksum)
                else {
                    end.torn_bytes = Some(payload_bytes.saturating_add(HEADER_BYTES as u64));
                    break;
                };
                let batch = Batch { number, records, payload, offset: end.offset };
                visit(&batch)?;
                end.last = number;
                end.final_seal = None;
                end.unsealed = Some(UnsealedBatch { number, records, payload: batch.payload });
                HEADER_BYTES as u64 + payload_bytes
            }
            Entry::Seal { through: number, .. } | Entry::Batch { number, .. } => {
                let what = format!("expected batch {expected}, but found an entry of batch {number}");
                return Err(Error::damaged(name, end.offset, what));
            }
        };
        end.offset = align(end.offset + entry_bytes, head.block_bytes);
    }
    if end.sealed_through >= end.last {
        end.unsealed = None;
    }
    Ok(end)
}

impl ScanEnd {
    /// The first sound entry after the place where the entries end; a sound header is enough.
    pub(crate) fn later_entry(&self, head: &Head) -> Option<u64> {
        let mut offset = self.offset + head.block_bytes;
        while offset < head.prepared_bytes {
            if entry_at(&self.content, head, offset).is_some() {
                return Some(offset);
            }
            offset += head.block_bytes;
        }
        None
    }

    /// Whether nothing was ever written after the place where the entries end.
    pub(crate) fn is_clean(&self) -> bool {
        self.content[self.offset as usize..].chunks(ZEROS.len()).all(is_zero)
    }

    /// Size of the torn tail in bytes. Without a sound header, it reaches to the last byte that was
    /// written. In a recycled segment such an end can't be distinguished from old bytes, and counts
    /// as none.
    pub(crate) fn cut_bytes(&self, head: &Head) -> u64 {
        let mut tail = &self.content[self.offset as usize..];
        match self.torn_bytes {
            Some(bytes) => bytes,
            None if head.recycled => 0,
            None => {
                while let Some((before, _)) =
                    tail.split_last_chunk::<{ ZEROS.len() }>().filter(|(_, last)| is_zero(*last))
                {
                    tail = before;
                }
                tail.iter().rposition(|byte| *byte != 0).map_or(0, |last| last as u64 + 1)
            }
        }
    }
}

/// Whether a part of at most `CHUNK` bytes is zero. Compared as a whole, for speed: new segments
/// are mostly zeros.
fn is_zero(part: &[u8]) -> bool {
    part == &ZEROS[..part.len()]
}

fn entry_at(content: &[u8], head: &Head, offset: u64) -> Option<Entry> {
    Entry::decode(content.get(offset as usize..)?, head.seed(offset))
}

/// The payload of the batch at this offset; `None` if it reaches beyond the segment or its checksum
/// doesn't match.
fn payload_at(content: &[u8], head: &Head, offset: u64, bytes: u64, checksum: u64) -> Option<Bytes> {
    let start = offset as usize + HEADER_BYTES;
    let end = start.checked_add(usize::try_from(bytes).ok()?)?;
    let payload = content.get(start..end)?;
    let sound = xxh3_64_with_seed(payload, head.seed(offset)) == checksum;
    // Copy it: otherwise a record that the caller keeps would keep the whole segment in memory.
    sound.then(|| Bytes::copy_from_slice(payload))
}
