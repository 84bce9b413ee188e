//! Converts the memory engine's checkpoint files into a *store*, which is the disk engine's
//! directory with an LSM tree. The learner's history isn't touched.
//!
//! A crash at any step leaves one complete state (invariant I16 of the specification). The last
//! column shows what happens if the learner is downgraded after such a crash.
//!
//! | step | the state is in | what release 0.1.3 does with the directory |
//! |---|---|---|
//! | 1. Check the free space. | the checkpoints | opens them |
//! | 2. Write a store into the directory `converting`, and sync it. | the checkpoints | opens them |
//! | 3. Reopen that store, and verify all of it. | the checkpoints | opens them |
//! | 4. Write the file `owner`, which names the current store. | the checkpoints | opens them |
//! | 5. Rename `converting` to `store-<number>`. | the store | refuses, and changes nothing |
//! | 6. Load the store, and remove the checkpoints. | the store | opens it, once all checkpoints are removed |
//!
//! Steps 1 to 5 never build the state in memory, so they can run next to a learner that already
//! holds it there. Instead, a [`SnapshotSplitter`] streams the files into the store key by key. No
//! existing keys have to be looked up, because checkpoint files list each deleted key instead of
//! deleted ranges.

use std::io;
use std::ops::ControlFlow;
use std::path::Path;

use bytes::Bytes;
use synod_journal::io_errors::{ClassifiedError, ErrorClass, is_full};
use synod_journal::{Directory, Disk};
use synod_protocol::cluster::Limits;
use synod_protocol::{LearnerId, Size, Slot};
use synod_store::{KeyCount, SnapshotError, SnapshotLoader, SnapshotSplitter, StateMachine};

use super::bulk_load::BulkLoad;
use super::error::EngineError;
use super::metadata::METADATA_CHUNK_BYTES;
use super::open::open;
use super::options::Options;
use super::owner::{OwnerFile, StoreFormat, write_owner};
use super::room::{Room, room};
use super::storage::DiskStorage;
use crate::checkpoint_files::{self, CheckpointError, QuarantinedFile, Target, VerifyReport};
use crate::data_dir::{
    CONVERSION_DIR, Format, QUARANTINE_PREFIX, STORE_PREFIX, checkpoint_name, checkpoint_numbers,
    discard_conversion,
};

/// Progress is logged after this many bytes of checkpoints.
const PROGRESS_BYTES: u64 = 128 << 20;

/// Why the disk engine can't open a directory.
#[derive(Debug, thiserror::Error)]
pub enum ConversionError {
    /// The disk has too little free space, or filled up during the conversion. The memory engine
    /// can still be used.
    #[error(
        "no space to convert the checkpoints for the disk engine: about {} are needed, but {} are \
         free. The checkpoints are unchanged. Free space in the data directory, or start with --engine \
         memory",
        Size(.0.needed_bytes),
        Size(.0.free_bytes)
    )]
    NoRoom(Room),
    /// Any other failure.
    #[error(transparent)]
    Other(#[from] ClassifiedError),
}

impl From<ConversionError> for ClassifiedError {
    fn from(error: ConversionError) -> ClassifiedError {
        match error {
            ConversionError::NoRoom(_) => ClassifiedError::new(ErrorClass::Passing, error),
            ConversionError::Other(error) => error,
        }
    }
}

/// Which side of a conversion has failed.
#[derive(Debug, thiserror::Error)]
enum Failure {
    #[error(transparent)]
    Checkpoints(#[from] CheckpointError),
    #[error(transparent)]
    Store(#[from] EngineError),
}

/// The underlying cause of an error in the new store. The full error also advises the operator, but
/// that advice would be wrong here, because it assumes that the store holds the learner's state.
fn cause_of(error: EngineError) -> io::Error {
    match error {
        EngineError::Tree(lsm_tree::Error::Io(source)) | EngineError::Io { source, .. } => source,
        EngineError::Halfway(error) => cause_of(*error),
        EngineError::Uncompacted { .. } => io::ErrorKind::StorageFull.into(),
        EngineError::Damaged(what) => io::Error::other(what),
        error @ EngineError::Tree(_) => io::Error::other(error.without_advice()),
        EngineError::Image(error) => io::Error::other(error),
        error @ EngineError::KeysTooLong { .. } => io::Error::other(error.to_string()),
    }
}

/// Converts the checkpoints, unless there is a store already. The checkpoints are removed later,
/// when the store is opened (step 6).
pub fn prepare_store(
    mut locked: Directory,
    learner: LearnerId,
    limits: Limits,
    options: Options,
) -> Result<(), ConversionError> {
    if Format::of(&locked.names().map_err(unread)?) == Some(Format::Checkpoints) {
        convert(&mut locked, learner, 1, limits, options)?;
    }
    Ok(())
}

/// Runs steps 1 to 5, creating the store with this `number`. Returns `None` if the checkpoints
/// contain no usable state.
pub(super) fn convert(
    locked: &mut Directory,
    learner: LearnerId,
    number: u64,
    limits: Limits,
    options: Options,
) -> Result<Option<OwnerFile>, ConversionError> {
    discard_conversion(locked.path());
    // Remove an unfinished checkpoint, to free its space. Ignore errors: usually there is no such
    // file, and otherwise it only wastes space.
    let _ = locked.remove(checkpoint_files::TEMPORARY_NAME);

    let room = room(locked.path(), 0).map_err(unread)?;
    if !room.is_enough() {
        return Err(ConversionError::NoRoom(room));
    }

    let total_bytes = checkpoint_files::survey(locked.path()).map_err(unread)?.bytes;
    tracing::info!(total_bytes, "converting the checkpoints to a disk engine store");
    let switched = build_and_switch(locked, learner, number, limits, options);
    discard_conversion(locked.path());

    let cause = match switched {
        Ok(owner) => return Ok(owner),
        Err(Failure::Checkpoints(error)) => return Err(ConversionError::Other(error.into())),
        Err(Failure::Store(error)) => cause_of(error),
    };
    if is_full(&cause) {
        // The check above found enough space. So either a disk quota applies, or another program
        // has used the space. Report the free space as zero.
        return Err(ConversionError::NoRoom(Room { free_bytes: 0, ..room }));
    }
    let text = format!(
        "can't convert the checkpoints for the disk engine: {cause}. The checkpoints are unchanged. Try \
         again, or start with --engine memory"
    );
    Err(ClassifiedError::new(ErrorClass::of_write(&cause), text).into())
}

fn build_and_switch(
    locked: &mut Directory,
    learner: LearnerId,
    number: u64,
    limits: Limits,
    options: Options,
) -> Result<Option<OwnerFile>, Failure> {
    let folder = locked.path().join(CONVERSION_DIR);
    let Built { report, format } = build(locked, Some(learner), &folder, limits, options)?;

    // Rename the corrupt checkpoints, so that step 6 doesn't remove them. Corrupt files are always
    // kept.
    for QuarantinedFile { name, why, .. } in &report.flaws {
        let renamed = format!("{QUARANTINE_PREFIX}{name}");
        locked.rename(name, &renamed).map_err(CheckpointError::io(format!("set {name} aside")))?;
        tracing::warn!(file = %name, %renamed, %why, "set an unusable checkpoint aside; the missing changes will be fetched from other members");
    }

    let Some((_, cluster)) = report.owner else { return Ok(None) };
    if report.applied == Slot::ZERO {
        return Ok(None);
    }

    let owner = OwnerFile { learner, cluster, number, format };
    write_owner(locked, owner).map_err(EngineError::io("write the owner file of", &folder))?;
    locked
        .rename(CONVERSION_DIR, &format!("{STORE_PREFIX}{number}"))
        .map_err(EngineError::io("rename", &folder))?;
    tracing::info!(
        slot = report.applied.0,
        keys = report.keys,
        "converted the checkpoints to a disk engine store"
    );
    Ok(Some(owner))
}

/// Runs step 6, after the store that `owner` names has been opened at the slot `applied`.
pub(super) fn remove_checkpoints(
    locked: &mut Directory,
    owner: Option<OwnerFile>,
    applied: Slot,
) -> Result<(), ClassifiedError> {
    // Refuse if the checkpoints are newer than the store, or from another cluster, because removing
    // them would lose data. This can happen if an operator has copied two directories into one.
    if let Some(newest) = checkpoint_files::survey(locked.path()).map_err(unread)?.newest
        && (newest.applied > applied || owner.is_some_and(|owner| owner.cluster != newest.cluster))
    {
        return Err(ClassifiedError::new(
            ErrorClass::Wrong,
            "this directory holds both a disk engine store and checkpoints with data that the store \
             lacks. Move either store-* or checkpoint-* away",
        ));
    }

    let mut remove = || -> io::Result<()> {
        // Make the store's new name durable before removing any checkpoint.
        locked.sync_directory()?;
        // An incremental checkpoint depends on the older files. Remove the newest first, so that
        // the remaining files always form a complete state.
        for number in checkpoint_numbers(&locked.names()?).into_iter().rev() {
            locked.remove(&checkpoint_name(number))?;
        }
        locked.sync_directory()
    };
    remove().map_err(|error| {
        let text = format!(
            "can't remove the checkpoints after converting them: {error}. Their data is safe in the new \
             store"
        );
        ClassifiedError::new(ErrorClass::of_write(&error), text)
    })
}

fn unread(source: io::Error) -> ClassifiedError {
    CheckpointError::Unread { name: "the checkpoints".into(), source }.into()
}

/// Like [`checkpoint_files::read`], for a state that may not fit into memory. The state is loaded
/// into a new store in `folder`, which must be empty.
pub fn copy<D: Disk>(
    mut disk: D,
    folder: &Path,
    limits: Limits,
    options: Options,
) -> Result<(StateMachine<DiskStorage>, VerifyReport), CheckpointError> {
    let built = build(&mut disk, None, folder, limits, options);
    let copied = built.and_then(|built| {
        let machine = open(folder, limits, options)?;
        let report = VerifyReport { sessions: machine.session_count(), ..built.report };
        Ok((machine, report))
    });
    copied.map_err(|failure| match failure {
        Failure::Checkpoints(error) => error,
        Failure::Store(error) => CheckpointError::Io {
            what: format!("copy the state to {}", folder.display()),
            source: cause_of(error),
        },
    })
}

/// A verified store.
struct Built {
    /// The report's `sessions` field is invalid. To count the sessions, open the store, as `copy`
    /// does.
    report: VerifyReport,
    format: StoreFormat,
}

/// Runs steps 2 and 3.
fn build<D: Disk>(
    disk: &mut D,
    learner: Option<LearnerId>,
    folder: &Path,
    limits: Limits,
    options: Options,
) -> Result<Built, Failure> {
    let mut target =
        IntoStore { load: Ok(BulkLoad::new(folder, limits, options)?), splitter: None, read_bytes: 0 };
    let read = checkpoint_files::read_into(disk, learner, limits, &mut target)?;
    let load = target.load?;
    let (machine, report) = read.expect("only a failure of the store stops the reading");

    let format = StoreFormat::of(machine.cluster_version());
    tracing::info!(keys = report.keys, "finished reading the checkpoints; verifying the new store");
    load.finish(report.keys)?;
    Ok(Built { report, format })
}

/// A load target that streams the contents of checkpoints into a store.
struct IntoStore {
    /// The store that is being loaded, or its first error.
    load: Result<BulkLoad, EngineError>,
    /// `None` until `start` is called.
    splitter: Option<SnapshotSplitter>,
    read_bytes: u64,
}

/// Runs `step` and stores its error, unless an earlier step has failed.
fn run_unless_failed(
    result: &mut Result<BulkLoad, EngineError>,
    step: impl FnOnce(&mut BulkLoad) -> Result<(), EngineError>,
) {
    if let Ok(load) = result
        && let Err(error) = step(load)
    {
        *result = Err(error);
    }
}

impl Target for IntoStore {
    type Storage = KeyCount;

    fn start(&mut self, files: usize) -> KeyCount {
        self.read_bytes = 0;
        run_unless_failed(&mut self.load, BulkLoad::clear);
        self.splitter = Some(SnapshotSplitter::new(files, METADATA_CHUNK_BYTES.get()));
        KeyCount::default()
    }

    fn push(
        &mut self,
        loader: &mut SnapshotLoader<KeyCount>,
        chunk: &[u8],
        reread: &mut dyn FnMut(usize) -> Option<Bytes>,
    ) -> Result<ControlFlow<()>, SnapshotError> {
        let splitter = self.splitter.as_mut().expect("chunks follow a start");
        splitter.push(loader, chunk, reread, &mut |part| {
            run_unless_failed(&mut self.load, |load| load.push(part))
        })?;

        let logged = self.read_bytes / PROGRESS_BYTES;
        self.read_bytes += chunk.len() as u64;
        if self.read_bytes / PROGRESS_BYTES > logged {
            tracing::info!(read_bytes = self.read_bytes, "still converting the checkpoints");
        }
        Ok(if self.load.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
    }
}
