//! Writes the checkpoint files of the memory engine, which is the storage engine that keeps all
//! keys in memory. A *full* checkpoint holds the whole state, and an *incremental* one holds the
//! changes since the previous checkpoint. A full checkpoint and the incremental ones after it form
//! a *chain*.
//!
//! A checkpoint is written under a temporary name, in small steps, on a thread that the caller
//! provides. It is synced and renamed, and then the directory is synced. Only then is the
//! checkpoint durable, and only then does a full checkpoint remove the previous chain.
//!
//! Once the incremental files together are as large as the full one, the next checkpoint is full
//! again. If a long chain ends in a small file, the next checkpoint is renamed over that file, and
//! includes its changes. This keeps a mostly idle learner from collecting thousands of tiny files.
//!
//! These guarantees hold, with the ids of their rules in the specification:
//!
//! - Each checkpoint is the state at exactly one slot (S7).
//! - A slot is reported as synced only when its checkpoint is durable, so that acceptors don't
//!   discard acknowledged writes too early (S8, S11).
//! - A crash at any moment leaves the latest durable checkpoint intact (I16).
//! - Recovery never serves or removes a corrupt file, but *quarantines* it by renaming it (I12). If
//!   a file is found corrupt while the learner runs, the next checkpoint is full.

mod format;
mod recovery;
mod scrub;
mod survey;

use std::io;

use synod_journal::Disk;
use synod_journal::io_errors::{ClassifiedError, ErrorClass};
use synod_protocol::cluster::Limits;
use synod_protocol::{ClusterId, LearnerId};
use synod_store::{Cursor, DeltaBase, MemorySnapshot, SnapshotDelta, StateSnapshot};

use format::{FileHeader, Writer};
use scrub::ChainIntegrity;

use crate::checkpoint_writer::{CheckpointStep, CheckpointWriter};
use crate::data_dir::{checkpoint_name, create_empty, should_abandon_write};
use crate::integrity::Integrity;
pub use recovery::{QuarantinedFile, RecoveredState, VerifyReport, read, verify};
pub(crate) use recovery::{Target, read_into, recover};
pub(crate) use survey::survey;

/// The temporary name of a checkpoint that is being written.
pub(crate) const TEMPORARY_NAME: &str = "checkpoint.new";

/// A chain of this many files counts as long.
const LONG_CHAIN_FILES: usize = 16;
/// An incremental file below this size counts as small.
const SMALL_FILE_BYTES: u64 = 128 << 10;

/// The learner's identity, the cluster's limits, and the settings for writing checkpoints.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Options {
    /// The learner.
    pub learner: LearnerId,
    /// The cluster's fixed limits.
    pub limits: Limits,
    /// Each step writes one chunk of at most this many bytes, unless a single record is larger.
    pub chunk_bytes: u64,
    /// Seed of the hash table in memory: see
    /// [`MemoryStorage::seeded`](synod_store::MemoryStorage::seeded).
    pub seed: u64,
}

impl Options {
    /// Options with chunks of 256 KiB.
    pub fn new(learner: LearnerId, limits: Limits, seed: u64) -> Options {
        Options { learner, limits, chunk_bytes: 256 << 10, seed }
    }
}

/// Why a directory can't be used by this learner.
#[derive(Debug, thiserror::Error)]
pub enum CheckpointError {
    /// A read failed. The file itself may be intact.
    #[error("can't read {name}: {source}")]
    Unread {
        /// The file.
        name: String,
        /// The I/O error.
        source: io::Error,
    },
    /// Another disk operation failed.
    #[error("can't {what}: {source}; earlier checkpoints are unchanged")]
    Io {
        /// The operation that failed.
        what: String,
        /// The I/O error.
        source: io::Error,
    },
    /// The directory belongs to the disk engine.
    #[error(
        "this directory holds a store of the disk engine. Start with --engine disk, or use an empty \
         --data-dir to fetch the state from a peer"
    )]
    OtherEngine,
    /// Another learner's directory.
    #[error(
        "these are the checkpoints of {found}, not of {wanted}. Start {found} with this directory, or \
         give {wanted} its own --data-dir"
    )]
    OtherLearner {
        /// The learner that the checkpoints belong to.
        found: LearnerId,
        /// The learner that was started.
        wanted: LearnerId,
    },
    /// The cluster file has other limits.
    #[error(
        "the checkpoints in this directory were written with other [limits] than the cluster file has. \
         Start the learner with the original [limits], or use an empty directory if it is joining another \
         cluster"
    )]
    OtherLimits,
    /// The file was written by another release.
    #[error(
        "{name} has format {format}, which this release can't read. Start the release that wrote it, or \
         move the directory away to fetch the state from a peer"
    )]
    Format {
        /// The file.
        name: String,
        /// The format version in the file's header.
        format: u32,
    },
}

impl CheckpointError {
    pub(crate) fn io(what: impl Into<String>) -> impl FnOnce(io::Error) -> CheckpointError {
        |source| CheckpointError::Io { what: what.into(), source }
    }
}

impl From<CheckpointError> for ClassifiedError {
    fn from(error: CheckpointError) -> ClassifiedError {
        let meaning = match &error {
            CheckpointError::Unread { source, .. } => ErrorClass::of_read(source),
            CheckpointError::Io { source, .. } => ErrorClass::of_write(source),
            CheckpointError::OtherEngine
            | CheckpointError::OtherLearner { .. }
            | CheckpointError::OtherLimits
            | CheckpointError::Format { .. } => ErrorClass::Wrong,
        };
        ClassifiedError::new(meaning, error)
    }
}

/// One file in the chain of the latest checkpoint.
#[derive(Clone, Copy, Debug)]
struct CheckpointFile {
    header: FileHeader,
    /// Size of the file.
    bytes: u64,
}

/// A checkpoint that is being written.
#[derive(Debug)]
struct PendingCheckpoint<F> {
    writer: Writer<F>,
    header: FileHeader,
    snapshot: StateSnapshot<MemorySnapshot>,
    /// The changes that an incremental checkpoint stores. `None` for a full one.
    delta: Option<SnapshotDelta<MemorySnapshot>>,
    cursor: Cursor,
}

/// The checkpoints of one learner.
#[derive(Debug)]
pub struct CheckpointFiles<D: Disk> {
    disk: D,
    options: Options,
    /// The files of the latest checkpoint: a full one, then the incremental ones.
    chain: Vec<CheckpointFile>,
    /// The state of the latest checkpoint, against which the next incremental one is computed.
    /// `None` if the next checkpoint must be full.
    latest: Option<DeltaBase<MemorySnapshot>>,
    /// The state of the second-to-last checkpoint. It is kept only if the chain is long and its
    /// last file is small. The next checkpoint then stores the changes since this state, and
    /// replaces that last file.
    before_latest: Option<DeltaBase<MemorySnapshot>>,
    /// The highest number that any checkpoint file in this directory has had.
    number: u64,
    pending: Option<PendingCheckpoint<D::File>>,
    integrity: ChainIntegrity,
}

impl<D: Disk> CheckpointFiles<D> {
    /// Reads the checkpoints on `disk`. Files that can't be used are quarantined. Files that a
    /// later checkpoint has replaced are removed.
    ///
    /// # Errors
    /// If the directory belongs to another learner, engine or release, or to a cluster with other
    /// limits. Also if a disk operation fails.
    pub fn open(
        mut disk: D,
        options: Options,
    ) -> Result<(CheckpointFiles<D>, RecoveredState), CheckpointError> {
        let recovery = recover(&mut disk, options, u64::MAX)?.expect("no state exceeds this limit");
        Ok(recovery.resume(disk, options))
    }

    /// Whether a checkpoint is being written.
    pub fn is_writing(&self) -> bool {
        self.pending.is_some()
    }

    /// Whether the incremental files are as large as the full one, so that the next checkpoint must
    /// be full.
    fn is_full_due(&self) -> bool {
        let Some((full, delta)) = self.chain.split_first() else { return true };
        let changed_bytes: u64 = delta.iter().map(|file| file.bytes).sum();
        changed_bytes >= full.bytes
    }

    /// Handles a failed write. If a later attempt may succeed, as on a full disk, abandons the
    /// checkpoint and removes its file to free the space. If the removal fails too, the next
    /// checkpoint replaces the file.
    fn abandon_checkpoint(&mut self, error: CheckpointError) -> Result<CheckpointStep, CheckpointError> {
        self.pending = None;
        if !matches!(&error, CheckpointError::Io { source, .. } if should_abandon_write(source)) {
            return Err(error);
        }
        let _tried = self.disk.remove(TEMPORARY_NAME).and_then(|()| self.disk.sync_directory());
        Ok(CheckpointStep::Over(None))
    }

    fn try_step(&mut self) -> Result<CheckpointStep, CheckpointError> {
        let chunk_bytes = self.options.chunk_bytes;
        let mut pending = self.pending.take().expect("steps are done while a checkpoint isn't over");
        let chunk = match &pending.delta {
            Some(delta) => delta.chunk(&pending.cursor, chunk_bytes),
            None => pending.snapshot.chunk(&pending.cursor, chunk_bytes),
        };

        pending.writer.chunk(&chunk.bytes).map_err(CheckpointError::io("write a checkpoint"))?;
        if let Some(next) = chunk.next {
            pending.cursor = next;
            self.pending = Some(pending);
            return Ok(CheckpointStep::Wrote(chunk_bytes));
        }

        let PendingCheckpoint { writer, header, snapshot, .. } = pending;
        let bytes = writer.finish().map_err(CheckpointError::io("sync a checkpoint"))?;

        let replaces_last = self.chain.last().is_some_and(|last| last.header.number == header.number);
        let base = if replaces_last { self.before_latest.clone() } else { self.latest.clone() };
        self.commit(CheckpointFile { header, bytes })?;
        let may_replace = header.base.is_some() && bytes < SMALL_FILE_BYTES;
        self.before_latest = base.filter(|_| may_replace && self.chain.len() >= LONG_CHAIN_FILES);
        self.latest = Some(snapshot.delta_base());
        Ok(CheckpointStep::Over(Some(snapshot.applied())))
    }

    /// Renames the finished file, which makes it the latest checkpoint, and removes the files that
    /// it replaces.
    fn commit(&mut self, file: CheckpointFile) -> Result<(), CheckpointError> {
        let obsolete = if file.header.base.is_none() { std::mem::take(&mut self.chain) } else { Vec::new() };
        let name = checkpoint_name(file.header.number);
        if let Err(error) = self.disk.rename(TEMPORARY_NAME, &name) {
            self.chain.extend(obsolete);
            return Err(CheckpointError::io("rename a checkpoint")(error));
        }
        self.disk.sync_directory().map_err(CheckpointError::io("sync the directory"))?;

        // `latest` is outdated from here on. Clear it now, because the caller doesn't get to update
        // it if a removal below fails.
        self.latest = None;
        self.number = self.number.max(file.header.number);
        self.chain.pop_if(|last| last.header.number == file.header.number);
        self.chain.push(file);
        self.integrity.set_chain(&self.chain);

        for file in &obsolete {
            match self.disk.remove(&checkpoint_name(file.header.number)) {
                // The old file may be missing. This checkpoint may have been written for that very
                // reason.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                removed => removed.map_err(CheckpointError::io("remove an older checkpoint"))?,
            }
        }
        Ok(())
    }

    /// The handle through which a scrub (a background check for corruption) finds these files.
    pub fn integrity(&self) -> Box<dyn Integrity> {
        Box::new(self.integrity.clone())
    }

    /// The peak disk usage in bytes for a state of the current size. At the peak, the disk holds a
    /// full checkpoint, incremental ones of the same total size, and the next full one.
    pub fn max_bytes(&self) -> u64 {
        3 * self.chain.first().map_or(0, |full| full.bytes)
    }

    /// The disk.
    pub fn disk(&self) -> &D {
        &self.disk
    }
}

impl<D: Disk> CheckpointWriter for CheckpointFiles<D> {
    type Snapshot = MemorySnapshot;
    type Error = CheckpointError;

    fn begin(
        &mut self,
        snapshot: StateSnapshot<MemorySnapshot>,
        cluster: ClusterId,
        is_replaced: bool,
    ) -> Result<CheckpointStep, CheckpointError> {
        assert!(self.pending.is_none(), "one checkpoint at a time");

        if is_replaced
            || self.integrity.corruption().is_some()
            || self.latest.iter().chain(&self.before_latest).any(|base| snapshot.removes_quota_of(base))
        {
            self.latest = None;
        }

        let base = self.latest.as_ref().and(self.chain.last()).filter(|_| !self.is_full_due());
        let base = base.filter(|latest| latest.header.cluster == cluster).map(|latest| latest.header.number);
        let is_upgraded = snapshot.cluster_version().is_some();
        let mut header =
            FileHeader { learner: self.options.learner, cluster, number: self.number + 1, base, is_upgraded };

        let replaced = base.and(self.chain.last()).zip(self.before_latest.as_ref());
        if let Some((last, _)) = replaced {
            // The rename replaces the last file atomically.
            (header.number, header.base) = (last.header.number, last.header.base);
        }

        let older = replaced.map(|(_, older)| older).or(self.latest.as_ref());
        let delta = base.and(older).map(|older| snapshot.delta_since(older));

        match create_empty(&mut self.disk, TEMPORARY_NAME) {
            Ok(file) => {
                let mut writer = Writer::begin(file, &header);
                // Normally, the state came from a peer's snapshot. Save it quickly, because until
                // then the cluster has one durable copy of the state fewer than it should. A move
                // to the disk engine also sets this flag.
                if is_replaced {
                    writer.hurry();
                }
                self.pending =
                    Some(PendingCheckpoint { writer, header, snapshot, delta, cursor: Cursor::start() });
                Ok(CheckpointStep::Wrote(0))
            }
            Err(error) => self.abandon_checkpoint(CheckpointError::io("begin a checkpoint")(error)),
        }
    }

    fn step(&mut self) -> Result<CheckpointStep, CheckpointError> {
        self.try_step().or_else(|error| self.abandon_checkpoint(error))
    }
}
