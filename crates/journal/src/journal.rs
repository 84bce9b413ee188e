//! The journal that takes appends: it stages records, commits them in groups, seals, begins new
//! segments, and drops old ones.
//!
//! Rules upheld. S2: [`Journal::commit`] returns only after its batch is synced, so the next batch
//! starts only then. S3: after a failed write or sync every later call fails with the same error.
//! S11: segments are dropped only after the head or seal that declares them unneeded is synced.
//! Absent on purpose: timers, threads and the decision when to commit, seal or prepare.

use bytes::Bytes;

use crate::format::{FORMAT, Head, align};
use crate::group_commit::StagedBatch;
use crate::preallocation::{Preallocator, Preparation};
use crate::segment_reader::{self, BatchLocation, Segment};
use crate::segment_writer::{self, ActiveSegment, SegmentPlan};
use crate::{Disk, DiskFile, Error, Options, SegmentExtent, newest};

/// From this batch size on, writing to unwritten blocks is faster than zeroing the segment first.
const LARGE_BATCH_BYTES: u64 = 64 << 10;

/// A journal that takes appends. See the crate's page for what it guarantees.
#[derive(Debug)]
pub struct Journal<D: Disk> {
    disk: D,
    options: Options,
    active: ActiveSegment<D::File>,
    /// The segment that is marked as the newest.
    marked: Option<u64>,
    /// The spare, the reserve and the older segments.
    preallocator: Preallocator<D::File>,
    staged: StagedBatch,
    /// Number of the last synced batch.
    position: u64,
    /// The last batch that a seal or a segment's head names as synced.
    sealed_through: u64,
    /// The caller needs no batches below this one.
    needed_from: u64,
    /// Where the last batch is, if this process wrote it.
    last_location: Option<BatchLocation>,
    /// The older segment that was last read from.
    reading: Option<Segment<D::File>>,
    /// The failure that ended this journal: every later call returns it.
    poison: Option<Error>,
}

impl<D: Disk> Journal<D> {
    pub(crate) fn started(
        disk: D,
        options: Options,
        active: ActiveSegment<D::File>,
        preallocator: Preallocator<D::File>,
        (position, last_location): (u64, Option<BatchLocation>),
        marked: Option<u64>,
    ) -> Journal<D> {
        Journal {
            disk,
            options,
            active,
            marked,
            preallocator,
            staged: StagedBatch::new(),
            position,
            // Recovery starts a journal only after a seal, or in a new segment, whose head seals
            // what is before it.
            sealed_through: position,
            needed_from: 0,
            last_location,
            reading: None,
            poison: None,
        }
    }

    /// Stages one record: its head is copied, its bodies are written from where they are. Together
    /// less than 4 GiB.
    pub fn append(&mut self, head: &[u8], bodies: impl IntoIterator<Item = Bytes>) {
        self.staged.append(head, bodies);
    }

    /// Writes all staged records as one batch, and syncs it. Returns the journal's position: the
    /// number of the last synced batch. Does nothing if nothing is staged.
    ///
    /// If the batch doesn't fit, the journal first begins a new segment, and asks for the blob of
    /// its head. The blob becomes durable before the batch. So it must describe the caller's state
    /// after the last *synced* batch; it may be ahead of that only where this does no harm. A batch
    /// larger than a segment gets a larger segment of its own.
    ///
    /// # Errors
    /// [`Error::NoSpace`] changes nothing, and the records stay staged: commit again later, or
    /// discard them. Any other error ends this journal.
    pub fn commit<B: AsRef<[u8]>>(&mut self, blob: impl FnOnce() -> B) -> Result<u64, Error> {
        self.check_poison()?;
        if self.staged.is_empty() {
            return Ok(self.position);
        }
        let written = self.write_batch(blob);
        self.poison_on_failure(written)?;
        Ok(self.position)
    }

    /// Moves the journal to format 2 for good, by beginning a segment in it. Releases that read
    /// only format 1 then refuse the journal. `blob` is as for [`Journal::commit`].
    ///
    /// # Errors
    /// [`Error::NoSpace`] changes nothing. Any other error ends this journal.
    pub fn upgrade_format<B: AsRef<[u8]>>(&mut self, blob: impl FnOnce() -> B) -> Result<(), Error> {
        self.check_poison()?;
        if self.is_format_upgraded() {
            return Ok(());
        }
        let rolled = self.roll(blob().as_ref(), 0, FORMAT);
        self.poison_on_failure(rolled)
    }

    /// Whether the journal has format 2.
    #[must_use]
    pub fn is_format_upgraded(&self) -> bool {
        self.active.head.format == FORMAT
    }

    /// Drops records that are staged and not committed.
    pub fn discard(&mut self) {
        self.staged.clear();
    }

    /// Writes and syncs a seal, unless the last batch has one and no segment could be dropped. Call
    /// it when the journal is idle, and at shutdown: damage to a sealed batch is never taken for a
    /// torn tail. From then on, segments with only released batches can be dropped. Staged records
    /// stay staged.
    ///
    /// # Errors
    /// An error ends this journal.
    pub fn seal(&mut self) -> Result<(), Error> {
        self.check_poison()?;
        let Head { segment, oldest_segment: before, block_bytes, .. } = self.active.head;
        let oldest = self.oldest_needed().min(segment);
        // Another seal, only to drop segments, must leave space for the next.
        let drops = oldest > before && self.active.fits(block_bytes);
        if self.sealed_through == self.position && !drops {
            return Ok(());
        }
        let sealed = self.active.write_seal(self.position, oldest);
        self.poison_on_failure(sealed)?;
        if self.active.head.oldest_segment > before {
            self.preallocator.old_segments.on_release();
        }
        self.sealed_through = self.position;
        Ok(())
    }

    /// Does a bounded part of the work for the next segment. It reuses an unneeded segment, removes
    /// unneeded segments beyond those soon to be reused, or writes and syncs
    /// [`Options::prepare_step_bytes`] of the next one. Call it when idle, and now and then under
    /// load. `commit` does whatever is still missing when the next segment is needed.
    ///
    /// # Errors
    /// [`Error::NoSpace`]: the journal still takes batches that fit into its own space; see
    /// [`Journal::preallocated_bytes`]. Any other error ends this journal.
    pub fn prepare_step(&mut self) -> Result<Preparation, Error> {
        self.prepare_step_of(self.options.prepare_step_bytes)
    }

    /// Like [`Journal::prepare_step`], with a step of so many bytes.
    ///
    /// # Errors
    /// The same.
    pub fn prepare_step_of(&mut self, step_bytes: u64) -> Result<Preparation, Error> {
        self.check_poison()?;
        let step = self.drop_or_prepare(step_bytes);
        self.poison_on_failure(step)
    }

    /// Prepares the next segment as far as needed, so that a batch of this size (in bytes of the
    /// log) can be written without asking the disk for more space.
    ///
    /// # Errors
    /// As for [`Journal::prepare_step`].
    pub fn prepare_for(&mut self, entry_bytes: u64) -> Result<Preparation, Error> {
        self.check_poison()?;
        let prepared = self.prepare_batch(entry_bytes);
        self.poison_on_failure(prepared)
    }

    /// Log truncation: marks the batches below this one as unneeded. The heads of later segments
    /// must record whatever still matters of them. Once the next seal or head is synced,
    /// `prepare_step` drops segments that hold only such batches.
    pub fn release(&mut self, below_batch: u64) {
        self.needed_from = self.needed_from.max(below_batch);
    }

    /// From now on, [`Journal::prepare_step`] also keeps a reserve: a file of this size for when
    /// the disk has no space for another segment, as a restart may need one.
    pub fn keep_reserve(&mut self, bytes: u64) {
        self.preallocator.reserve_bytes = bytes;
    }

    /// Reads the records of a batch back from the disk. The batch must still be needed: see
    /// [`Journal::release`].
    ///
    /// # Errors
    /// [`Error::Damaged`] if the disk doesn't return what was written (I12). Any error except a
    /// [failed read](Error::failed_read) ends this journal.
    pub fn read(&mut self, location: BatchLocation) -> Result<Vec<Bytes>, Error> {
        self.check_poison()?;
        match self.read_batch(location) {
            Err(error) if error.failed_read().is_some() => Err(error),
            read => self.poison_on_failure(read),
        }
    }

    /// Where the last batch is. `None` if an earlier process wrote it, and recovery didn't write it
    /// again.
    #[must_use]
    pub fn last_location(&self) -> Option<BatchLocation> {
        self.last_location
    }

    /// Number of the last synced batch; 0 if there is none. Never falls, not even at a restart.
    #[must_use]
    pub fn position(&self) -> u64 {
        self.position
    }

    /// Number of the segment that takes appends.
    #[must_use]
    pub fn segment(&self) -> u64 {
        self.active.head.segment
    }

    /// Size of the staged records, in bytes of the log.
    #[must_use]
    pub fn staged_bytes(&self) -> u64 {
        if self.staged.is_empty() { 0 } else { self.staged.entry_bytes() }
    }

    /// The largest batch (in bytes of the log) that fits into space that the journal already has.
    /// The next segment's head is assumed to be as long as this one's.
    #[must_use]
    pub fn preallocated_bytes(&self) -> u64 {
        let next = self
            .preallocator
            .spare
            .ready_bytes()
            .saturating_sub(self.active.head.end() + self.options.block_bytes);
        self.active.free_bytes().max(next)
    }

    /// The largest batch (in bytes of the log) that still fits the segment in use.
    #[must_use]
    pub fn free_bytes(&self) -> u64 {
        self.active.free_bytes()
    }

    /// About how many bytes the log may grow by beyond [`Journal::preallocated_bytes`]: free bytes
    /// on the disk, and unneeded segments.
    #[must_use]
    pub fn growth_bytes(&self) -> u64 {
        let unneeded = self.preallocator.old_segments.before(self.oldest_needed());
        let free_bytes = self.disk.capacity().free_bytes;
        free_bytes.saturating_add(unneeded * self.options.segment_bytes)
    }

    /// Bytes of the next segment that are prepared.
    #[must_use]
    pub fn prepared_bytes(&self) -> u64 {
        self.preallocator.spare.ready_bytes()
    }

    /// The disk that holds the journal.
    #[must_use]
    pub fn disk(&self) -> &D {
        &self.disk
    }

    fn write_batch<B: AsRef<[u8]>>(&mut self, blob: impl FnOnce() -> B) -> Result<(), Error> {
        if !self.active.fits(align(self.staged.entry_bytes(), self.active.head.block_bytes)) {
            self.roll(blob().as_ref(), self.staged.entry_bytes(), self.active.head.format)?;
        }
        let number = self.position + 1;
        let ActiveSegment { file, name, head, offset } = &mut self.active;
        let mut parts = self.staged.batch(head, *offset, number);
        file.write_synced_at(*offset, &mut parts)
            .map_err(|source| Error::io("write and sync a batch in", name, source))?;
        self.last_location = Some(BatchLocation { batch: number, segment: head.segment, offset: *offset });
        *offset += align(self.staged.entry_bytes(), head.block_bytes);
        self.position = number;
        // This batch was written after those before it were synced, so it proves that they are.
        self.sealed_through = self.sealed_through.max(number - 1);
        self.staged.clear();
        Ok(())
    }

    /// Begins a new segment. Its head seals everything before it.
    fn roll(&mut self, blob: &[u8], entry_bytes: u64, format: u32) -> Result<(), Error> {
        let plan = SegmentPlan {
            format,
            segment: self.active.head.segment + 1,
            next_batch: self.position + 1,
            oldest_segment: self.oldest_needed(),
            blob,
            carried: None,
            entry_bytes,
        };
        let unneeded = self.unneeded_before();
        let next =
            segment_writer::create(&mut self.disk, &mut self.preallocator, &self.options, (&plan, unneeded))?;
        self.preallocator.old_segments.on_segment_rolled(&self.active.head);
        if next.head.oldest_segment > self.active.head.oldest_segment {
            self.preallocator.old_segments.on_release();
        }
        self.active = next;
        self.sealed_through = self.position;
        newest::advance(&mut self.disk, &mut self.marked, plan.segment)
    }

    /// The oldest segment with a needed batch. A segment's batches end where the next one's begin.
    fn oldest_needed(&self) -> u64 {
        let head = &self.active.head;
        let newer = self.preallocator.old_segments.first_batches();
        let newer = newer.chain([(head.segment, head.first_batch), (head.segment + 1, self.position + 1)]);
        newer
            .filter(|(_, first_batch)| *first_batch <= self.needed_from)
            .map(|(segment, _)| segment)
            .fold(head.oldest_segment, u64::max)
    }

    fn read_batch(&mut self, location: BatchLocation) -> Result<Vec<Bytes>, Error> {
        let ActiveSegment { file, name, head, .. } = &self.active;
        if location.segment == head.segment {
            return segment_reader::read_batch(file, name, head, location);
        }
        let opened = match self.reading.take().filter(|opened| opened.head.segment == location.segment) {
            Some(opened) => opened,
            None => Segment::open(&mut self.disk, location.segment)?,
        };
        let Segment { file, name, head, .. } = self.reading.insert(opened);
        segment_reader::read_batch(file, name, head, location)
    }

    fn drop_or_prepare(&mut self, prepare_step_bytes: u64) -> Result<Preparation, Error> {
        let unneeded = self.unneeded_before();
        // Close the file: a removed file keeps its space while it is open.
        self.reading = self.reading.take().filter(|opened| opened.head.segment >= unneeded);
        let (options, is_large) = (Options { prepare_step_bytes, ..self.options }, self.has_large_batches());
        self.preallocator.step(&mut self.disk, &options, unneeded, is_large)
    }

    /// Whether batches keep coming, and those of the segment in use are large on average.
    fn has_large_batches(&self) -> bool {
        let ActiveSegment { head, offset, .. } = &self.active;
        let batches = (self.position + 1).saturating_sub(head.first_batch);
        self.sealed_through < self.position && *offset >= batches * LARGE_BATCH_BYTES
    }

    fn prepare_batch(&mut self, entry_bytes: u64) -> Result<Preparation, Error> {
        let entry_bytes = align(entry_bytes, self.options.block_bytes);
        if entry_bytes > self.preallocated_bytes() {
            // Counted like in `preallocated_bytes`.
            let bytes = entry_bytes + self.active.head.end() + self.options.block_bytes;
            let unneeded = self.unneeded_before();
            self.preallocator.prepare_all(&mut self.disk, &self.options, unneeded, bytes)?;
        }
        Ok(Preparation::Ready)
    }

    /// The first segment that is needed, as a synced head or seal says.
    fn unneeded_before(&self) -> u64 {
        self.active.head.oldest_segment
    }

    fn check_poison(&self) -> Result<(), Error> {
        self.poison.clone().map_or(Ok(()), Err)
    }

    fn poison_on_failure<T>(&mut self, outcome: Result<T, Error>) -> Result<T, Error> {
        if let Err(error) = &outcome
            && !error.is_no_space()
        {
            self.poison = Some(error.clone());
        }
        outcome
    }
}

/// What a caller needs to find a corrupt segment, and to get rid of it.
impl<D: Disk> Journal<D> {
    /// The segments that a recovery would read, oldest first.
    #[must_use]
    pub fn extents(&self) -> Vec<SegmentExtent> {
        let head = &self.active.head;
        let older = || {
            self.preallocator
                .old_segments
                .first_batches()
                .filter(|(segment, _)| *segment >= head.oldest_segment)
        };
        let ends = older().skip(1).map(|(_, first_batch)| first_batch).chain([head.first_batch]);
        let closed = older().zip(ends).map(|((segment, _), next_batch)| SegmentExtent {
            segment,
            next_batch,
            end_offset: 0,
        });

        let active = SegmentExtent {
            segment: head.segment,
            next_batch: self.position + 1,
            end_offset: self.active.offset,
        };
        closed.chain([active]).collect()
    }

    /// Like [`Journal::read`], but no error ends this journal.
    pub fn try_read(&mut self, location: BatchLocation) -> Result<Vec<Bytes>, Error> {
        self.check_poison()?;
        self.read_batch(location)
    }

    /// Works towards a journal that a recovery can read without `segment`, and returns whether that
    /// is reached. It begins a new segment if this one is active, and writes a seal once all its
    /// batches are released. `blob` and the errors are as for [`Journal::commit`].
    pub fn retire<B: AsRef<[u8]>>(&mut self, segment: u64, blob: impl FnOnce() -> B) -> Result<bool, Error> {
        self.check_poison()?;
        let is_due = |journal: &Self| (journal.unneeded_before()..journal.oldest_needed()).contains(&segment);
        if segment < self.segment() && is_due(self) {
            self.seal()?;
        }

        // A head serves as well if the active segment has no space for another seal.
        if segment == self.segment() || is_due(self) {
            let rolled = self.roll(blob().as_ref(), 0, self.active.head.format);
            self.poison_on_failure(rolled)?;
        }
        Ok(segment < self.unneeded_before())
    }
}
