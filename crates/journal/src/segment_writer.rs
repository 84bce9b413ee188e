//! Writes segments: seals in the active segment, and the one function that creates a new segment.

use std::io::IoSlice;

use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::format::{Entry, HEADER_BYTES, Head, align, segment_name};
use crate::preallocation::Preallocator;
use crate::segment_reader::UnsealedBatch;
use crate::{Disk, DiskFile, Error, Options};

/// The largest block size.
const BLOCK_MAX: usize = *Options::BLOCKS.end() as usize;
static ZEROS: [u8; BLOCK_MAX] = [0; BLOCK_MAX];

/// The segment that takes appends.
#[derive(Debug)]
pub(crate) struct ActiveSegment<F> {
    pub(crate) file: F,
    pub(crate) name: String,
    pub(crate) head: Head,
    /// Offset of the next entry.
    pub(crate) offset: u64,
}

impl<F> ActiveSegment<F> {
    /// Whether an entry of this size fits. One block always stays free for a seal.
    pub(crate) fn fits(&self, entry_bytes: u64) -> bool {
        entry_bytes <= self.free_bytes()
    }

    /// The size of the largest entry that fits.
    pub(crate) fn free_bytes(&self) -> u64 {
        let for_a_seal = self.head.block_bytes;
        self.head.prepared_bytes.saturating_sub(self.offset + for_a_seal)
    }
}

impl<F: DiskFile> ActiveSegment<F> {
    /// Writes and syncs a seal for all batches up to this one, padded to a whole block. From then
    /// on, segments before `oldest_segment` count as unneeded.
    pub(crate) fn write_seal(&mut self, through: u64, oldest_segment: u64) -> Result<(), Error> {
        let ActiveSegment { file, name, head, offset } = self;
        let mut block = [0; BLOCK_MAX];
        let seal = Entry::Seal { through, oldest_segment };
        block[..HEADER_BYTES].copy_from_slice(&seal.encode(head.seed(*offset)));
        let block = &block[..head.block_bytes as usize];
        assert!(
            *offset + head.block_bytes <= head.prepared_bytes,
            "a block is free after any batch: offset {offset} of {name}"
        );
        file.write_synced_at(*offset, &mut [IoSlice::new(block)])
            .map_err(|source| Error::io("write and sync a seal in", name, source))?;
        *offset += head.block_bytes;
        head.oldest_segment = oldest_segment;
        Ok(())
    }
}

/// What a new segment must hold.
#[derive(Debug)]
pub(crate) struct SegmentPlan<'a> {
    pub(crate) format: u32,
    pub(crate) segment: u64,
    /// The batch to be appended next, unless one is carried.
    pub(crate) next_batch: u64,
    pub(crate) oldest_segment: u64,
    pub(crate) blob: &'a [u8],
    /// A batch to be written with the head, in the same sync. The segment starts with it, and
    /// counts it as sealed.
    pub(crate) carried: Option<&'a UnsealedBatch>,
    /// Size of the entry that must still fit, in bytes.
    pub(crate) entry_bytes: u64,
}

/// Makes a segment of the spare, after preparing what is missing of it. For that it may use up
/// segments before `unneeded`, and disk space. The segment is durable when this returns. After an
/// error or a crash it exists whole or not at all.
pub(crate) fn create<D: Disk>(
    disk: &mut D,
    preallocator: &mut Preallocator<D::File>,
    options: &Options,
    (plan, unneeded): (&SegmentPlan<'_>, u64),
) -> Result<ActiveSegment<D::File>, Error> {
    while preallocator.recycle_oldest(disk, options, unneeded)? {}
    let block = options.block_bytes;
    let carried_bytes =
        plan.carried.map_or(0, |carried| align((HEADER_BYTES + carried.payload.len()) as u64, block));
    let mut head = Head {
        format: plan.format,
        block_bytes: block,
        segment: plan.segment,
        prepared_bytes: 0,
        first_batch: plan.carried.map_or(plan.next_batch, |carried| carried.number),
        sealed_through: plan.carried.map_or(plan.next_batch - 1, |carried| carried.number),
        oldest_segment: plan.oldest_segment,
        recycled: preallocator.spare.is_recycled(),
        blob_bytes: plan.blob.len() as u64,
        checksum: 0,
    };
    let needed_bytes = head.end() + carried_bytes + align(plan.entry_bytes, block) + block;
    head.prepared_bytes = needed_bytes.max(options.segment_bytes);
    let prepared = preallocator.prepare_all(disk, options, unneeded, head.prepared_bytes);
    let Preallocator { spare, reserve, .. } = preallocator;
    match prepared {
        // On a full disk, a shorter segment will do: its head may allow older ones to be dropped.
        Err(error) if error.is_no_space() => {
            if spare.ready_bytes() < needed_bytes {
                reserve.find(disk)?;
                if reserve.ready_bytes() < needed_bytes {
                    return Err(error);
                }
                reserve.replace(disk, spare)?;
                head.recycled = spare.is_recycled();
            }
            head.prepared_bytes = spare.ready_bytes() / block * block;
        }
        prepared => prepared?,
    }
    let head_bytes = head.encode(plan.blob);
    let header = plan.carried.map(|carried| {
        let seed = head.seed(head.end());
        let entry = Entry::Batch {
            number: carried.number,
            records: carried.records,
            payload_bytes: carried.payload.len() as u64,
            payload_checksum: xxh3_64_with_seed(&carried.payload, seed),
        };
        (entry.encode(seed), &carried.payload)
    });
    let name = segment_name(plan.segment);
    let parts: [&[u8]; 4] = match &header {
        None => [&head_bytes, &[], &[], &[]],
        Some((header, payload)) => {
            let padding = carried_bytes as usize - HEADER_BYTES - payload.len();
            [&head_bytes, header, payload, &ZEROS[..padding]]
        }
    };
    let file = spare.become_segment(disk, &name, &mut parts.map(IoSlice::new))?;
    Ok(ActiveSegment { file, name, head, offset: head.end() + carried_bytes })
}
