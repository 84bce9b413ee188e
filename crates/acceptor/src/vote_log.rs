//! The acceptor's write-ahead log: it writes records to the journal, syncs them, and reads them
//! back. It makes persist-before-send true on a real disk.
//!
//! All records of one batch of events become one batch of the journal: one write and one sync
//! (group commit, S2). A journal error ends the process (S3). A full disk doesn't: the role learns
//! how much space is left. Recovery applies records with the code that applies them in service. It
//! refuses a directory of another acceptor, or one formed with other limits (S12). Values that the
//! role has evicted from memory are read back when a message needs them. Log truncation releases
//! the batches without a vote above the floor (S11). The log is generic over the disk; the daemon
//! uses real files.

mod index;
mod repair;
pub(crate) mod replay;
mod upkeep;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use synod_journal::io_errors::{ClassifiedError, ErrorClass};
use synod_journal::{BatchLocation, Capacity, Disk, Journal, Options, Preparation, Recovery};
use synod_protocol::role::Persist;
use synod_protocol::{AcceptorId, ClusterVersion, Size, Slot, Value, wire};
use tracing::{error, info};

use crate::acceptor::Acceptor;
use crate::durable::{Durable, Head};
use crate::free_space::Space;
use crate::record::Record;
use index::Index;
use repair::Repair;
use replay::{ForeignJournal, Replay, check_limits, encode_head};

/// Why an acceptor can't use a data directory.
#[derive(Debug, thiserror::Error)]
pub enum VoteLogError {
    /// The journal is damaged, or can't be read or written.
    #[error("{0}")]
    Journal(#[from] synod_journal::Error),
    /// The journal is sound, but belongs to another acceptor or cluster.
    #[error("{0}")]
    Foreign(#[from] ForeignJournal),
    /// The disk is too small: it must hold the old votes, and new ones until learners have written
    /// the checkpoints that make the old ones unneeded.
    #[error(
        "the file system is too small for an acceptor: it holds {}, but at least {} are needed. \
         Use a larger disk, or another --data-dir",
        Size(*.total_bytes),
        Size(*.least_bytes)
    )]
    SmallDisk {
        /// Size of the file system, in bytes.
        total_bytes: u64,
        /// The smallest size that works, in bytes.
        least_bytes: u64,
    },
    /// The index and the journal disagree.
    #[error(
        "the vote for slot {slot} is missing from the place in the journal where it was written (I12). If \
         this happens again, replace this acceptor"
    )]
    NotThere {
        /// The slot.
        slot: Slot,
    },
}

impl From<VoteLogError> for ClassifiedError {
    fn from(error: VoteLogError) -> ClassifiedError {
        let meaning = match &error {
            VoteLogError::Journal(synod_journal::Error::Refused { source, .. })
                if matches!(source.downcast_ref(), Some(ForeignJournal::HeadBehind(_))) =>
            {
                ErrorClass::Damaged
            }
            VoteLogError::Journal(error) => error.class(),
            VoteLogError::Foreign(_) | VoteLogError::SmallDisk { .. } => ErrorClass::Wrong,
            VoteLogError::NotThere { .. } => ErrorClass::Damaged,
        };
        ClassifiedError::new(meaning, error)
    }
}

/// Segments on one disk, at least; on a small disk they are shorter. Only whole segments can be
/// dropped, so shorter ones free space earlier.
const SEGMENTS: u64 = 16;
/// Blocks in the shortest segment, unless the options ask for even shorter ones.
const MIN_BLOCKS: u64 = 256;
/// A disk is refused if it holds fewer than this many of the shortest segments.
const MIN_SEGMENTS: u64 = 8;
/// Batches between two requests for space while the disk is full.
const FULL_RETRY_BATCHES: u32 = 16;
/// When the disk has space again, the next segment is prepared in at most this many steps, one
/// after each batch. Until then the acceptor doesn't vote on new slots.
const REFILL_STEPS: u64 = 16;

/// One acceptor's journal. Its effects are released through it.
pub struct VoteLog<D: Disk> {
    journal: Journal<D>,
    /// The durable state without the votes, as of the last synced batch.
    head: Head,
    /// Where the journal has the latest votes.
    index: Index,
    /// The batch that was read back last: its location and its values.
    last_read: Option<(BatchLocation, BTreeMap<Slot, Value>)>,
    /// Buffer for encoding records.
    scratch: Vec<u8>,
    options: Options,
    /// Bytes written since a step of the next segment was last prepared.
    since_step_bytes: u64,
    /// Bytes by which the log may still grow beyond its segments, as of the last step.
    growth_bytes: u64,
    /// The disk had no space for the next segment, and hasn't had enough since.
    full: bool,
    /// Batches since the disk was last asked for space.
    batches_since_retry: u32,
    /// The corruption that is being repaired.
    repair: Option<Repair>,
    /// The segments that reads have found corrupt, until the daemon takes them for its report.
    unreported_segments: BTreeSet<u64>,
}

impl<D: Disk> VoteLog<D> {
    /// Reads the journal on `disk`, and makes it ready to be written. Returns its durable state,
    /// with at most `cache_bytes` of values in memory.
    ///
    /// # Errors
    /// If the journal is damaged, foreign, or can't be read or written. Nothing on the disk is
    /// lost.
    pub fn open(
        disk: D,
        options: Options,
        acceptor: AcceptorId,
        limits: u64,
        cache_bytes: u64,
    ) -> Result<(VoteLog<D>, Durable), VoteLogError> {
        let options = fit_to_disk(options, disk.capacity())?;
        let mut replay = Replay::new(acceptor, cache_bytes);
        let recovery = Recovery::read(disk, options.clone(), |replayed| replay.apply(replayed))?;
        let (durable, mut index) = replay.finish();
        check_limits(&durable, limits)?;
        let head = durable.head().clone();
        let through = recovery.summary().batches;
        let mut journal = recovery.start(&encode_head(through, &head))?;
        if let Some(carried) = journal.last_location() {
            index.moved(carried);
        }
        // On a full disk, a restart must still be able to write the last batch again.
        journal.keep_reserve(options.segment_bytes);
        let mut vote_log = VoteLog {
            journal,
            head,
            index,
            last_read: None,
            scratch: Vec::new(),
            options,
            since_step_bytes: 0,
            growth_bytes: 0,
            full: false,
            batches_since_retry: 0,
            repair: None,
            unreported_segments: BTreeSet::new(),
        };
        vote_log.release();
        vote_log.growth_bytes = vote_log.journal.growth_bytes();
        // Counts as full until the disk was asked for space.
        vote_log.full = vote_log.growth_bytes < vote_log.options.segment_bytes;
        Ok((vote_log, durable))
    }

    /// Under load: prepares one step of the next segment for each half step written, so that the
    /// segment is ready in time however much is written at once. On a full disk: frees what it can,
    /// and asks for space now and then.
    ///
    /// # Errors
    /// A journal error; the process must end.
    pub fn after_batch(&mut self) -> Result<(), VoteLogError> {
        if self.full {
            // After a restart, a sealed journal goes on where it was, and takes no space.
            self.journal.seal()?;
            self.batches_since_retry += 1;
            if self.batches_since_retry >= FULL_RETRY_BATCHES {
                // Once there is some space, ask for more after each batch.
                self.batches_since_retry = if self.reclaim_space()? { FULL_RETRY_BATCHES } else { 0 };
            }
        }
        let Options { segment_bytes, prepare_step_bytes, .. } = self.options;
        let half_step_bytes = prepare_step_bytes.min(segment_bytes / 2).div_ceil(2);
        // With the next segment ready, a step mostly just asks the disk for its free space.
        if self.journal.prepared_bytes() >= segment_bytes && self.since_step_bytes < segment_bytes / 16 {
            return Ok(());
        }

        // A first step may find a quicker way than zeros. The others share a sync, given space.
        let mut steps = 1;
        while !self.full && self.since_step_bytes >= half_step_bytes {
            let step = self.journal.prepare_step_of(steps * prepare_step_bytes);
            let more = self.record_preparation(step)?;
            self.since_step_bytes = if more { self.since_step_bytes - steps * half_step_bytes } else { 0 };

            let is_roomy = self.growth_bytes > SEGMENTS * segment_bytes;
            steps = if is_roomy { self.since_step_bytes / half_step_bytes } else { 1 };
        }
        Ok(())
    }

    /// Seals the journal. Then prepares a part of the next segment, or drops unneeded segments.
    /// True if there is more to do.
    ///
    /// # Errors
    /// A journal error; the process must end.
    pub fn idle(&mut self) -> Result<bool, VoteLogError> {
        self.journal.seal()?;
        if self.full {
            return self.reclaim_space();
        }
        Ok(self.step()? && !self.full)
    }

    /// Notifies the role that its records are on disk, and sets how many bytes of votes may follow.
    /// First preallocates space for votes that didn't fit, if the disk has it.
    ///
    /// # Errors
    /// A journal error; the process must end.
    pub fn update_acceptor(&mut self, acceptor: &mut Acceptor) -> Result<(), VoteLogError> {
        acceptor.on_persisted();
        if self.repair.is_some() {
            self.continue_repair(acceptor)?;
        }
        let wanted_bytes = acceptor.take_wanted_bytes();
        if wanted_bytes > 0 && !self.full {
            let prepared = self.journal.prepare_for(wanted_bytes + self.reserve_bytes());
            self.record_preparation(prepared)?;
        }
        acceptor.set_free_space(self.space());
        Ok(())
    }

    /// The cluster version that the journal's format shows: format 2 begins with version 3.
    pub fn cluster_version(&self) -> Option<ClusterVersion> {
        self.journal.is_format_upgraded().then_some(ClusterVersion::V3)
    }

    /// Moves the journal to the format of this cluster version. False if the disk has no space.
    pub(crate) fn record_version(&mut self, version: ClusterVersion) -> Result<bool, VoteLogError> {
        if version < ClusterVersion::V3 {
            return Ok(true);
        }
        let through = self.journal.position();
        match self.journal.upgrade_format(|| encode_head(through, &self.head)) {
            Err(error) if !error.is_no_space() => Err(error.into()),
            upgraded => Ok(upgraded.is_ok()),
        }
    }

    /// Seals the journal.
    ///
    /// # Errors
    /// A journal error; the process must end.
    pub fn seal(&mut self) -> Result<(), VoteLogError> {
        Ok(self.journal.seal()?)
    }

    /// Free space for votes: in the segment in use, and in the next one as far as it is prepared.
    /// While the disk is full, the next segment is kept for when the floor has risen.
    fn space(&self) -> Space {
        let bytes = if self.full { self.journal.free_bytes() } else { self.journal.preallocated_bytes() };
        let bytes = bytes.saturating_sub(self.reserve_bytes());
        match self.full {
            true => Space::DiskFull(bytes),
            false => Space::Free { bytes, more_bytes: self.growth_bytes },
        }
    }

    /// Bytes kept free for promises and floors.
    fn reserve_bytes(&self) -> u64 {
        self.options.segment_bytes / 8 + 2 * self.options.block_bytes
    }

    /// One step of preparing or dropping segments. True if there is more to do.
    fn step(&mut self) -> Result<bool, VoteLogError> {
        let step = self.journal.prepare_step();
        self.record_preparation(step)
    }

    /// Records the outcome of preparing the next segment. True if there is more to do.
    fn record_preparation(
        &mut self,
        step: Result<Preparation, synod_journal::Error>,
    ) -> Result<bool, VoteLogError> {
        self.growth_bytes = self.journal.growth_bytes();
        match step {
            Ok(Preparation::Ready) => {
                if self.full {
                    info!("space for a new journal segment is available again; accepting votes");
                }
                (self.full, self.batches_since_retry) = (false, 0);
                Ok(false)
            }
            Ok(Preparation::Unfinished) => Ok(true),
            Err(error) if error.is_no_space() => {
                if !self.full {
                    let is_full = matches!(error, synod_journal::Error::NoSpace { .. });
                    let cause = if is_full { "the disk is full" } else { "the file can't be opened" };
                    error!(%error, cause, "can't create a journal segment; refusing new votes until that succeeds");
                }
                self.full = true;
                Ok(false)
            }
            Err(error) => Err(error.into()),
        }
    }

    /// On a full disk: drops unneeded segments, or takes a part of the free space. True if there
    /// was any.
    fn reclaim_space(&mut self) -> Result<bool, VoteLogError> {
        // Each step costs a sync, so one large step follows a batch, not many small ones.
        let part_bytes =
            (self.options.segment_bytes / REFILL_STEPS).next_multiple_of(self.options.block_bytes);
        let enough = self.journal.prepared_bytes() + part_bytes;
        loop {
            let step = self.journal.prepare_step_of(part_bytes.max(self.options.prepare_step_bytes));
            let more = self.record_preparation(step)?;
            if !more || self.journal.prepared_bytes() >= enough {
                return Ok(more);
            }
        }
    }

    /// Lets the journal drop batches without a vote above the floor, with its next seal (S11).
    fn release(&mut self) {
        let next = self.journal.position() + 1;
        let needed = self.index.lowest_batch().unwrap_or(next);
        self.journal.release(needed);
    }

    fn read_back(&mut self, slot: Slot) -> Result<Value, VoteLogError> {
        let location = self.index.location(slot).ok_or(VoteLogError::NotThere { slot })?;
        if self.last_read.as_ref().is_none_or(|(read, _)| *read != location) {
            let mut values = BTreeMap::new();
            for record in self.journal.try_read(location)? {
                let record = wire::decode_frame(record).map_err(ForeignJournal::Record)?;
                if let Record::Voted { entries, .. } = record {
                    values.extend(entries.into_iter().map(|entry| (entry.slot, entry.value)));
                }
            }
            self.last_read = Some((location, values));
        }
        let value = self.last_read.as_ref().and_then(|(_, values)| values.get(&slot));
        value.cloned().ok_or(VoteLogError::NotThere { slot })
    }
}

/// Chooses shorter segments for a small disk.
fn fit_to_disk(options: Options, disk: Capacity) -> Result<Options, VoteLogError> {
    let Options { segment_bytes: max, block_bytes, .. } = options;
    let min = max.min(MIN_BLOCKS * block_bytes);
    let (total_bytes, least_bytes) = (disk.total_bytes, MIN_SEGMENTS * min);
    if total_bytes < least_bytes {
        return Err(VoteLogError::SmallDisk { total_bytes, least_bytes });
    }
    let segment_bytes = (total_bytes / SEGMENTS / block_bytes * block_bytes).clamp(min, max);
    Ok(Options { segment_bytes, ..options })
}

impl<D: Disk> Persist<Record> for VoteLog<D> {
    type Error = VoteLogError;

    fn persist(&mut self, records: Vec<Record>) -> Result<(), VoteLogError> {
        for record in &records {
            let mut values: Vec<Bytes> = Vec::new();
            self.scratch.clear();
            wire::encode_body(record, &mut self.scratch, &mut |value: &Value| {
                values.push(value.bytes().clone())
            });
            self.journal.append(&self.scratch, values);
        }
        self.since_step_bytes += self.journal.staged_bytes();
        let through = self.journal.position();
        self.journal.commit(|| encode_head(through, &self.head))?;
        let location = self.journal.last_location();
        for record in &records {
            self.head.apply(record);
            location.into_iter().for_each(|location| self.index.apply(record, location));
            if matches!(record, Record::Truncated { .. }) {
                // The risen floor may free space on a full disk at once.
                self.batches_since_retry = FULL_RETRY_BATCHES;
            }
        }
        self.release();
        Ok(())
    }

    fn load(&mut self, slot: Slot) -> Result<Value, VoteLogError> {
        self.read_back(slot).inspect_err(|error| self.on_failed_read(slot, error))
    }

    fn may_pass(&self, error: &VoteLogError) -> bool {
        if repair::is_corruption(error) {
            return self.repair.as_ref().is_some_and(Repair::is_possible);
        }
        let VoteLogError::Journal(error) = error else { return false };
        let Some(error) = error.failed_read() else { return false };
        error!(%error, hint = "check the disk", "can't read a vote from the journal; the request stays unanswered until it is retried");
        true
    }
}
