//! Recovery: reads what a journal holds after any crash, or says why it can't be trusted.
//!
//! Rules upheld. S3: a last batch that nothing proves synced is written again to a new segment, and
//! synced, before [`Recovery::start`] returns. I12: only damage inside the last unsealed batch is
//! cut; any other stops. I16: reading changes nothing. Starting adds one segment, whole or not at
//! all, perhaps in an unneeded segment's file. So recovery can be interrupted and repeated. Absent
//! on purpose: repair, and detection of a whole directory that was rolled back (S12: peers
//! remember the position).

use std::error::Error as StdError;
use std::sync::Arc;

use bytes::Bytes;

use crate::format::{FIRST_FORMAT, Head, segment_name, segment_of};
use crate::group_commit::split;
use crate::preallocation::{OldSegments, Preallocator};
use crate::segment_reader::{self, Batch, BatchLocation, ScanEnd, Segment, UnsealedBatch};
use crate::segment_writer::{self, ActiveSegment, SegmentPlan};
use crate::{Disk, DiskFile, Error, Journal, Options, newest};

/// What recovery hands to the caller, in the order in which it was written.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Replayed {
    /// The blob in a segment's head: the caller's state from when the segment was begun.
    Head {
        /// The segment.
        segment: u64,
        /// The batch that comes next. After a crash it may be one that this head already includes.
        first_batch: u64,
        /// The caller's blob.
        blob: Bytes,
    },
    /// One record of a batch.
    Record {
        /// The batch it belongs to.
        place: BatchLocation,
        /// Head and bodies of the record, in one piece.
        record: Bytes,
    },
}

/// A torn tail that recovery left out. It was never acknowledged.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TornTail {
    /// The segment's file.
    pub name: String,
    /// Where the torn tail starts.
    pub offset: u64,
    /// Its size in bytes. Without a sound header: up to the last byte that was written.
    pub bytes: u64,
}

/// What recovery found.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Summary {
    /// The number of the last batch; 0 when there is none.
    pub batches: u64,
    /// Records replayed.
    pub records: u64,
    /// Segments read.
    pub segments: u64,
    /// Older segments that nobody needs. They aren't read, and wait for reuse.
    pub unneeded: u64,
    /// The torn tail, if there was one. In a recycled segment, one without a sound header looks
    /// like old bytes and isn't reported.
    pub cut: Option<TornTail>,
    /// Whether the last batch may not be synced: then [`Recovery::start`] writes it again.
    pub rewritten: bool,
    /// The blob in the head of the last segment; `None` if the journal has no segments.
    pub last_head: Option<Bytes>,
}

/// A journal that was read and found sound. Nothing has changed yet.
#[derive(Debug)]
pub struct Recovery<D: Disk> {
    disk: D,
    options: Options,
    summary: Summary,
    old_segments: OldSegments,
    /// `None` when the journal has no segment.
    tail: Option<Tail<D::File>>,
    /// The segment that is marked as the newest.
    marked: Option<u64>,
}

#[derive(Debug)]
struct Tail<F> {
    active: ActiveSegment<F>,
    unsealed: Option<UnsealedBatch>,
    /// Whether appends may go on here: the segment ends with a seal, and after it come only zeros
    /// or bytes of an earlier use.
    clean: bool,
    final_seal: Option<u64>,
}

/// The caller's answer to each head or record; an error stops recovery.
pub type ReplayResult = Result<(), Box<dyn StdError + Send + Sync>>;

impl<D: Disk> Recovery<D> {
    /// Reads the journal, and hands its heads and records to `replay` in order. Nothing is written.
    ///
    /// # Errors
    /// [`Error::Damaged`], [`Error::Missing`] and [`Error::Format`] if the journal can't be
    /// trusted; [`Error::Refused`] if `replay` refuses; [`Error::Io`] if it can't be read.
    pub fn read(
        mut disk: D,
        options: Options,
        mut replay: impl FnMut(Replayed) -> ReplayResult,
    ) -> Result<Recovery<D>, Error> {
        options.check()?;
        let names = disk.names().map_err(|source| Error::io("list", "the journal's directory", source))?;
        let mut present: Vec<u64> = names.iter().filter_map(|name| segment_of(name)).collect();
        present.sort_unstable();
        let (mut old_segments, segments) = open_chain(&mut disk, &present)?;
        let mut summary =
            Summary { unneeded: old_segments.first_batches().count() as u64, ..Summary::default() };
        let mut tail = None;
        let following: Vec<Option<Head>> =
            segments.iter().skip(1).map(|segment| Some(segment.head)).chain([None]).collect();
        for (segment, next) in segments.into_iter().zip(following) {
            replay_head(&segment, &mut replay)?;
            let end = segment_reader::entries(&segment, |batch| {
                // If the next segment has this batch too, it is replayed from there.
                if next.is_some_and(|next| batch.number >= next.first_batch) {
                    return Ok(());
                }
                summary.records += batch.records;
                replay_batch(&segment, batch, &mut replay)
            })?;
            summary.segments += 1;
            summary.last_head = Some(segment.blob.clone());
            match next {
                Some(next) => {
                    check_segment_boundary(&segment, &end, &next)?;
                    old_segments.push(&segment.head);
                }
                None => {
                    summary.cut = classify_tail(&segment, &end)?;
                    summary.batches = end.last;
                    summary.rewritten = end.unsealed.is_some();
                    tail = Some(Tail::new(segment, end));
                }
            }
        }
        // This comes last, so that a disaster recovery gets the votes before the loss.
        let marked = newest::marked(&names);
        newest::check(marked, present.last().copied())?;
        Ok(Recovery { disk, options, summary, old_segments, tail, marked })
    }

    /// What was found.
    #[must_use]
    pub fn summary(&self) -> &Summary {
        &self.summary
    }

    /// Makes the journal ready for appends. Unless the log ended sealed and clean, a new segment is
    /// written first. Its head holds `blob`, the caller's state after the replay. The last batch is
    /// written again if it may not be synced.
    ///
    /// # Errors
    /// [`Error::NoSpace`] or [`Error::Io`]; the journal on the disk is still whole.
    pub fn start(mut self, blob: &[u8]) -> Result<Journal<D>, Error> {
        self.disk.sync_directory().map_err(|source| Error::io("sync", "the journal's directory", source))?;
        let mut preallocator = Preallocator::new(self.old_segments);
        let mut plan = SegmentPlan {
            format: self.tail.as_ref().map_or(FIRST_FORMAT, |tail| tail.active.head.format),
            segment: 1,
            next_batch: self.summary.batches + 1,
            oldest_segment: 1,
            blob,
            carried: None,
            entry_bytes: 0,
        };
        // A batch that is written again has a new location.
        let mut last = None;
        let active = match self.tail {
            Some(Tail { mut active, clean: true, final_seal, .. }) => {
                // A seal is written only after its batch was synced, so what it says is true. But
                // its own sync may have failed, so that it is in memory only. A later batch would
                // then follow a gap. So the seal is written again.
                if let Some(offset) = final_seal {
                    active.offset = offset;
                    active.write_seal(self.summary.batches, active.head.oldest_segment)?;
                }
                active
            }
            None => segment_writer::create(&mut self.disk, &mut preallocator, &self.options, (&plan, 0))?,
            Some(Tail { active, unsealed, clean: false, .. }) => {
                plan.segment = active.head.segment + 1;
                plan.oldest_segment = active.head.oldest_segment;
                plan.carried = unsealed.as_ref();
                let unneeded = active.head.oldest_segment;
                preallocator.old_segments.push(&active.head);
                let active = segment_writer::create(
                    &mut self.disk,
                    &mut preallocator,
                    &self.options,
                    (&plan, unneeded),
                )?;
                let (segment, offset) = (active.head.segment, active.head.end());
                last = plan.carried.map(|carried| BatchLocation { batch: carried.number, segment, offset });
                active
            }
        };
        newest::advance(&mut self.disk, &mut self.marked, active.head.segment)?;
        let position = self.summary.batches;
        Ok(Journal::started(self.disk, self.options, active, preallocator, (position, last), self.marked))
    }
}

impl<F> Tail<F> {
    fn new(segment: Segment<F>, end: ScanEnd) -> Tail<F> {
        Tail {
            clean: end.unsealed.is_none()
                && end.torn_bytes.is_none()
                && (segment.head.recycled || end.is_clean()),
            unsealed: end.unsealed,
            final_seal: end.final_seal,
            active: ActiveSegment {
                file: segment.file,
                name: segment.name,
                head: segment.head,
                offset: end.offset,
            },
        }
    }
}

/// Unneeded segments, and needed ones, oldest first.
type Chain<F> = (OldSegments, Vec<Segment<F>>);

/// Opens the needed segments, and lists those that the last head or seal calls unneeded.
fn open_chain<D: Disk>(disk: &mut D, present: &[u64]) -> Result<Chain<D::File>, Error> {
    let mut old_segments = OldSegments::default();
    let Some(last) = present.last() else { return Ok((old_segments, Vec::new())) };
    let mut newest = Segment::open(disk, *last)?;
    let oldest = newest.oldest_needed()?;
    newest.head.oldest_segment = oldest;
    let unneeded = present.iter().filter(|segment| **segment < oldest);
    unneeded.for_each(|segment| old_segments.push_unneeded(*segment));
    let mut segments = Vec::new();
    for segment in oldest..*last {
        if present.binary_search(&segment).is_err() {
            return Err(Error::Missing { name: segment_name(segment) });
        }
        segments.push(Segment::open(disk, segment)?);
    }
    segments.push(newest);
    Ok((old_segments, segments))
}

fn replay_head<F: DiskFile>(
    segment: &Segment<F>,
    replay: &mut impl FnMut(Replayed) -> ReplayResult,
) -> Result<(), Error> {
    let head = Replayed::Head {
        segment: segment.head.segment,
        first_batch: segment.head.first_batch,
        blob: segment.blob.clone(),
    };
    replay(head).map_err(|reason| refused(&segment.name, 0, reason))
}

fn replay_batch<F>(
    segment: &Segment<F>,
    batch: &Batch,
    replay: &mut impl FnMut(Replayed) -> ReplayResult,
) -> Result<(), Error> {
    let name = &segment.name;
    let location = BatchLocation { batch: batch.number, segment: segment.head.segment, offset: batch.offset };
    let records = split(&batch.payload, batch.records).ok_or_else(|| {
        Error::damaged(
            name,
            batch.offset,
            "the record lengths in this batch are inconsistent, although its checksum matches",
        )
    })?;
    for record in records {
        replay(Replayed::Record { place: location, record })
            .map_err(|reason| refused(name, batch.offset, reason))?;
    }
    Ok(())
}

fn refused(name: &str, offset: u64, reason: Box<dyn StdError + Send + Sync>) -> Error {
    Error::Refused { name: name.to_owned(), offset, source: Arc::from(reason) }
}

/// Checks a segment against the next one. It must hold every batch before the next segment's first
/// one: those were synced when the next segment was begun. Beyond them it may hold only the one
/// batch that the next segment repeats.
fn check_segment_boundary<F>(segment: &Segment<F>, end: &ScanEnd, next: &Head) -> Result<(), Error> {
    let synced = next.first_batch - 1;
    let allowed = next.sealed_through;
    if end.last < synced {
        let what = format!(
            "batch {} is corrupt, but batches up to {synced} were synced (according to {})",
            end.last + 1,
            segment_name(next.segment)
        );
        return Err(Error::damaged(&segment.name, end.offset, what));
    }
    if end.last > allowed {
        let what = format!(
            "batch {} is here, but {} continues after batch {allowed}",
            end.last,
            segment_name(next.segment)
        );
        return Err(Error::damaged(&segment.name, end.offset, what));
    }
    Ok(())
}

/// What follows the last sound entry of the last segment: nothing, a torn tail, or damage that
/// stops recovery.
fn classify_tail<F>(segment: &Segment<F>, end: &ScanEnd) -> Result<Option<TornTail>, Error> {
    if end.last < segment.head.sealed_through {
        let what = format!("batch {} is corrupt, but it was synced with the segment header", end.last + 1);
        return Err(Error::damaged(&segment.name, end.offset, what));
    }
    if let Some(later) = end.later_entry(&segment.head) {
        let what = format!(
            "batch {} is corrupt, but it was synced: a later entry follows at offset {later}",
            end.last + 1
        );
        return Err(Error::damaged(&segment.name, end.offset, what));
    }
    let bytes = end.cut_bytes(&segment.head);
    Ok((bytes > 0).then(|| TornTail { name: segment.name.clone(), offset: end.offset, bytes }))
}
