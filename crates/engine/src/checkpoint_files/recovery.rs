//! Recovers the memory engine's state from a directory of checkpoint files. It finds the latest
//! usable state, and the files that can't be used.
//!
//! The state is in a *chain* of files: a full checkpoint, and the incremental ones after it. They
//! are read in the order of their numbers. A corrupt file is *quarantined* (renamed), together with
//! the files that build on it, and loading starts again with the remaining files. This yields an
//! older state, and the learner gets the missing slots from the log or from a peer.
//!
//! An I/O error quarantines nothing, because the file may be intact. The caller retries. Recovery
//! can be interrupted and repeated (invariant I16 of the specification).

use std::io;
use std::ops::ControlFlow;

use bytes::Bytes;
use synod_journal::{Disk, DiskFile};
use synod_protocol::cluster::Limits;
use synod_protocol::{ClusterId, LearnerId, Slot};
use synod_store::{MemoryStorage, SnapshotError, SnapshotLoader, StateMachine, Storage};

use super::format::{FileError, Reader};
use super::scrub::ChainIntegrity;
use super::{CheckpointError, CheckpointFile, CheckpointFiles, Options};
use crate::data_dir::{
    QUARANTINE_PREFIX, checkpoint_name, checkpoint_number, checkpoint_numbers, store_number,
};

const BASE_IS_MISSING: &str = "the checkpoint before it is missing";

/// A checkpoint file that can't be used, and that recovery renames instead of removing it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QuarantinedFile {
    /// The file's original name.
    pub name: String,
    /// The file's name in quarantine. Equal to `name` after [`verify`], which renames nothing.
    pub renamed: String,
    /// The reason why the file can't be used.
    pub why: String,
}

/// The recovered state.
#[derive(Debug)]
pub struct RecoveredState {
    /// The state of the latest usable checkpoint, or the empty state.
    pub machine: StateMachine<MemoryStorage>,
    /// The cluster that the state belongs to, if there is a checkpoint.
    pub cluster: Option<ClusterId>,
    /// The files that recovery has quarantined.
    pub set_aside: Vec<QuarantinedFile>,
}

/// The result of checking a directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VerifyReport {
    /// Files read, with their sizes in bytes, oldest first.
    pub files: Vec<(String, u64)>,
    /// The learner and the cluster that the checkpoints belong to.
    pub owner: Option<(LearnerId, ClusterId)>,
    /// The slot of the latest usable state.
    pub applied: Slot,
    /// The state hash at that slot.
    pub chain: u64,
    /// The number of keys in that state.
    pub keys: u64,
    /// The number of sessions in that state.
    pub sessions: u64,
    /// The corrupt files, which recovery would quarantine.
    pub flaws: Vec<QuarantinedFile>,
}

/// The destination into which the keys of checkpoints are loaded.
pub(crate) trait Target {
    type Storage: Storage;

    /// Returns an empty storage for a chain of `files` files. This is called again each time
    /// loading restarts after a corrupt file.
    fn start(&mut self, files: usize) -> Self::Storage;

    /// Passes the next chunk to `loader`. Returning `Break` aborts the loading.
    ///
    /// The target can call `reread(n)` to get a chunk of an earlier file again. `n` counts the
    /// chunks that were pushed since `start`, from 0.
    fn push(
        &mut self,
        loader: &mut SnapshotLoader<Self::Storage>,
        chunk: &[u8],
        reread: &mut dyn FnMut(usize) -> Option<Bytes>,
    ) -> Result<ControlFlow<()>, SnapshotError>;
}

/// Loads the keys into the memory engine, and aborts if the state takes more than `max_bytes`.
struct IntoMemory {
    seed: u64,
    max_bytes: u64,
}

impl Target for IntoMemory {
    type Storage = MemoryStorage;

    fn start(&mut self, _files: usize) -> MemoryStorage {
        MemoryStorage::seeded(self.seed)
    }

    fn push(
        &mut self,
        loader: &mut SnapshotLoader<MemoryStorage>,
        chunk: &[u8],
        _reread: &mut dyn FnMut(usize) -> Option<Bytes>,
    ) -> Result<ControlFlow<()>, SnapshotError> {
        loader.push_chunk(chunk)?;
        let fits = loader.memory_bytes() <= self.max_bytes;
        Ok(if fits { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
    }
}

/// A recovered state with its files.
pub(crate) struct Recovery {
    state: RecoveredState,
    chain: Vec<CheckpointFile>,
    /// The highest number that any file ever had.
    number: u64,
}

impl Recovery {
    /// Creates the writer for further checkpoints on the `disk` that was recovered.
    pub(crate) fn resume<D: Disk>(self, disk: D, options: Options) -> (CheckpointFiles<D>, RecoveredState) {
        let Recovery { state, chain, number } = self;
        let latest = state.cluster.map(|_| state.machine.snapshot().delta_base());
        let integrity = ChainIntegrity::default();
        integrity.set_chain(&chain);
        (
            CheckpointFiles {
                disk,
                options,
                chain,
                latest,
                before_latest: None,
                number,
                pending: None,
                integrity,
            },
            state,
        )
    }
}

fn list<D: Disk>(disk: &D) -> Result<Vec<String>, CheckpointError> {
    disk.names().map_err(|source| CheckpointError::Unread { name: "the directory".into(), source })
}

/// Loads the latest usable state, quarantines corrupt files, and removes obsolete ones. Returns
/// `None` if the state takes more than `max_bytes` of memory.
pub(crate) fn recover<D: Disk>(
    disk: &mut D,
    options: Options,
    max_bytes: u64,
) -> Result<Option<Recovery>, CheckpointError> {
    let names = list(disk)?;
    if names.iter().any(|name| store_number(name.as_ref()).is_some()) {
        return Err(CheckpointError::OtherEngine);
    }

    let mut numbers = checkpoint_numbers(&names);
    // Find the highest number in use, including those of quarantined files. If a number were
    // reused, quarantining the new file would overwrite the old one.
    let quarantined =
        names.iter().filter_map(|name| checkpoint_number(name.strip_prefix(QUARANTINE_PREFIX)?));
    let number = numbers.iter().copied().chain(quarantined).max().unwrap_or(0);

    let mut set_aside = Vec::new();
    let mut target = IntoMemory { seed: options.seed, max_bytes };
    loop {
        let loaded = read_latest(disk, Some(options.learner), options.limits, &numbers, &mut target)?;
        if let LoadResult::Corrupt(first, why) = loaded {
            for (corrupt_file, why) in reject_with_dependents(disk, first, why, &mut numbers) {
                let name = checkpoint_name(corrupt_file);
                let renamed = format!("{QUARANTINE_PREFIX}{name}");
                disk.rename(&name, &renamed).map_err(CheckpointError::io(format!("set {name} aside")))?;
                set_aside.push(QuarantinedFile { name, renamed, why });
            }
            continue;
        }
        let LoadResult::Loaded(machine, chain) = loaded else { return Ok(None) };

        // The previous process may have been killed before it synced the directory. Sync it now,
        // because the learner is about to report the recovered state as durable.
        disk.sync_directory().map_err(CheckpointError::io("sync the directory"))?;

        let first = chain.first().map_or(0, |file| file.header.number);
        for obsolete in numbers.iter().filter(|number| **number < first) {
            disk.remove(&checkpoint_name(*obsolete))
                .map_err(CheckpointError::io("remove an older checkpoint"))?;
        }

        let cluster = chain.last().map(|file| file.header.cluster);
        return Ok(Some(Recovery {
            state: RecoveredState { machine: *machine, cluster, set_aside },
            chain,
            number,
        }));
    }
}

/// Checks a learner's directory: reads it as [`CheckpointFiles::open`] does, but changes nothing.
///
/// # Errors
/// If the directory can't be read, or belongs to another release or to a cluster with other limits.
pub fn verify<D: Disk>(disk: D, limits: Limits) -> Result<VerifyReport, CheckpointError> {
    read(disk, limits).map(|(_, report)| report)
}

/// Like [`verify`], and also returns the latest usable state.
///
/// # Errors
/// As for [`verify`].
pub fn read<D: Disk>(
    mut disk: D,
    limits: Limits,
) -> Result<(StateMachine<MemoryStorage>, VerifyReport), CheckpointError> {
    let found = read_into(&mut disk, None, limits, &mut IntoMemory { seed: 0, max_bytes: u64::MAX })?;
    Ok(found.expect("no state exceeds this limit"))
}

type Found<S> = (StateMachine<S>, VerifyReport);

/// Like [`read`], but loads into any target. Returns `None` if the target aborted the loading.
pub(crate) fn read_into<D: Disk, T: Target>(
    disk: &mut D,
    learner: Option<LearnerId>,
    limits: Limits,
    target: &mut T,
) -> Result<Option<Found<T::Storage>>, CheckpointError> {
    let names = list(disk)?;
    let mut numbers = checkpoint_numbers(&names);
    let mut flaws = Vec::new();
    loop {
        let loaded = read_latest(disk, learner, limits, &numbers, target)?;
        if let LoadResult::Corrupt(first, why) = loaded {
            for (corrupt_file, why) in reject_with_dependents(disk, first, why, &mut numbers) {
                let name = checkpoint_name(corrupt_file);
                flaws.push(QuarantinedFile { renamed: name.clone(), name, why });
            }
            continue;
        }
        let LoadResult::Loaded(machine, chain) = loaded else { return Ok(None) };

        let report = VerifyReport {
            files: chain.iter().map(|file| (checkpoint_name(file.header.number), file.bytes)).collect(),
            owner: chain.last().map(|file| (file.header.learner, file.header.cluster)),
            applied: machine.applied(),
            chain: machine.state_hash(),
            keys: machine.storage().len(),
            sessions: machine.session_count(),
            flaws,
        };
        return Ok(Some((*machine, report)));
    }
}

/// Removes the corrupt file `first` from `numbers`, along with the files that build on it. Returns
/// the removed numbers, each with its reason. Rejecting these files one by one would load the chain
/// again for each of them.
fn reject_with_dependents<D: Disk>(
    disk: &mut D,
    first: u64,
    why: String,
    numbers: &mut Vec<u64>,
) -> Vec<(u64, String)> {
    let mut rejected = vec![(first, why)];
    let mut base = first;
    while let Some(next) = built_on(disk, base, numbers) {
        rejected.push((next, BASE_IS_MISSING.into()));
        base = next;
    }
    numbers.retain(|number| !(first..=base).contains(number));
    rejected
}

/// The number of the file among `numbers` that builds on the file `base`.
fn built_on<D: Disk>(disk: &mut D, base: u64, numbers: &[u64]) -> Option<u64> {
    let next = *numbers.iter().find(|number| **number > base)?;
    (open_file(disk, next).ok()?.header().base == Some(base)).then_some(next)
}

/// The result of reading the files once.
enum LoadResult<S: Storage> {
    Loaded(Box<StateMachine<S>>, Vec<CheckpointFile>),
    /// The first file that can't be used, with the reason.
    Corrupt(u64, String),
    /// The target aborted the loading.
    Stopped,
}

/// Reads the latest full checkpoint among `numbers`, then the incremental ones after it, in order.
/// Stops at the first file that can't be used.
fn read_latest<D: Disk, T: Target>(
    disk: &mut D,
    learner: Option<LearnerId>,
    limits: Limits,
    numbers: &[u64],
    target: &mut T,
) -> Result<LoadResult<T::Storage>, CheckpointError> {
    let corrupt_file = |number, why: String| Ok(LoadResult::Corrupt(number, why));

    // Open the files from newest to oldest, back to the latest full checkpoint.
    let mut readers = Vec::new();
    for number in numbers.iter().rev() {
        let reader = match open_file(disk, *number) {
            Ok(reader) => reader,
            Err(FileError::Format(format)) => {
                return Err(CheckpointError::Format { name: checkpoint_name(*number), format });
            }
            Err(FileError::Unreadable(source)) => {
                return Err(CheckpointError::Unread { name: checkpoint_name(*number), source });
            }
            Err(why) => return corrupt_file(*number, why.to_string()),
        };
        let (found, base) = (reader.header().learner, reader.header().base);
        if let Some(wanted) = learner.filter(|wanted| *wanted != found) {
            return Err(CheckpointError::OtherLearner { found, wanted });
        }
        readers.push(reader);
        if base.is_none() {
            break;
        }
    }

    // Load them from oldest to newest.
    let mut machine = StateMachine::new(limits, target.start(readers.len()));
    let mut chain: Vec<CheckpointFile> = Vec::new();
    let mut earlier = LoadedChunks { files: Vec::new(), positions: Vec::new() };
    for mut reader in readers.into_iter().rev() {
        let header = *reader.header();
        if header.base != chain.last().map(|file| file.header.number) {
            return corrupt_file(header.number, BASE_IS_MISSING.into());
        }

        let mut loader = SnapshotLoader::on_top_of(machine);
        let built = load_chunks(&mut reader, &mut earlier, &mut loader, target);
        if matches!(built, Ok(ControlFlow::Break(()))) {
            return Ok(LoadResult::Stopped);
        }
        machine =
            match built.and_then(|_| loader.finish().map_err(|error| LoadError::snapshot(&reader, error))) {
                Ok(machine) => machine,
                Err(LoadError::Snapshot { error: SnapshotError::OtherLimits, .. }) => {
                    return Err(CheckpointError::OtherLimits);
                }
                Err(LoadError::File(FileError::Unreadable(source))) => {
                    return Err(CheckpointError::Unread { name: checkpoint_name(header.number), source });
                }
                Err(why @ (LoadError::File(_) | LoadError::Snapshot { .. })) => {
                    return corrupt_file(header.number, why.to_string());
                }
            };

        chain.push(CheckpointFile { header, bytes: reader.size() });
        earlier.files.push(reader);
    }
    Ok(LoadResult::Loaded(Box::new(machine), chain))
}

#[derive(Debug, thiserror::Error)]
enum LoadError {
    #[error(transparent)]
    File(#[from] FileError),
    #[error("has invalid contents before offset {offset}: {error}")]
    Snapshot { offset: u64, error: SnapshotError },
}

impl LoadError {
    fn snapshot<F: DiskFile>(reader: &Reader<F>, error: SnapshotError) -> LoadError {
        LoadError::Snapshot { offset: reader.offset(), error }
    }
}

fn open_file<D: Disk>(disk: &mut D, number: u64) -> Result<Reader<D::File>, FileError> {
    let reader = Reader::open(disk.open(&checkpoint_name(number)).map_err(FileError::Unreadable)?)?;
    if reader.header().number != number {
        return Err(FileError::Damaged { offset: 0, what: "its header doesn't match its file name" });
    }
    Ok(reader)
}

/// The locations of the chunks that a target has received so far.
struct LoadedChunks<F> {
    /// The files that have been read completely.
    files: Vec<Reader<F>>,
    /// For each chunk, the index of its file, and its offset.
    positions: Vec<(usize, u64)>,
}

impl<F: DiskFile> LoadedChunks<F> {
    fn reread(&mut self, number: usize) -> Result<Bytes, FileError> {
        let (index, offset) = self.positions[number];
        let file = &mut self.files[index];

        // The caller blames any error on the file that it is loading, but this error is in an
        // earlier file. Report it as a read error instead of corruption, so that the wrong file
        // isn't quarantined.
        file.reread(offset).map_err(|error| {
            if matches!(error, FileError::Unreadable(_)) {
                return error;
            }
            let name = checkpoint_name(file.header().number);
            FileError::Unreadable(io::Error::other(format!("it builds on {name}, which {error}")))
        })
    }
}

fn load_chunks<F: DiskFile, T: Target>(
    reader: &mut Reader<F>,
    earlier: &mut LoadedChunks<F>,
    loader: &mut SnapshotLoader<T::Storage>,
    target: &mut T,
) -> Result<ControlFlow<()>, LoadError> {
    loop {
        let offset = reader.offset();
        let Some(chunk) = reader.chunk()? else { return Ok(ControlFlow::Continue(())) };
        earlier.positions.push((earlier.files.len(), offset));

        let mut failure = None;
        let mut reread = |number| earlier.reread(number).map_err(|error| failure = Some(error)).ok();
        let pushed = target.push(loader, &chunk, &mut reread);
        if let Some(error) = failure {
            return Err(error.into());
        }
        if pushed.map_err(|error| LoadError::snapshot(reader, error))?.is_break() {
            return Ok(ControlFlow::Break(()));
        }
    }
}
