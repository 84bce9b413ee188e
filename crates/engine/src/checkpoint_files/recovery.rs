//! Recovery from a directory of checkpoint files: finds the latest usable state, and the files that
//! can't be used.
//!
//! A full checkpoint and the incremental ones after it are read in the order of their numbers. A
//! corrupt file is quarantined, and the others are read again: an older state will do, since the
//! learner gets the rest from the log or a peer. Recovery is idempotent, so it may be interrupted
//! (I16). A failed read moves no file; the caller retries.

use synod_journal::{Disk, DiskFile};
use synod_protocol::cluster::Limits;
use synod_protocol::{ClusterId, LearnerId, Slot};
use synod_store::{MemoryStorage, SnapshotError, SnapshotLoader, StateMachine};

use super::format::{FileError, Reader};
use super::{CheckpointError, CheckpointFile, CheckpointFiles, Options};
use crate::data_dir::{QUARANTINE_PREFIX, checkpoint_name, checkpoint_number, store_number};

/// A checkpoint file that can't be used, and that recovery renames instead of removing it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QuarantinedFile {
    /// Its name as a checkpoint.
    pub name: String,
    /// Its name in quarantine. Equal to `name` after [`verify`], which renames nothing.
    pub renamed: String,
    /// What is wrong with it.
    pub why: String,
}

/// The recovered state.
#[derive(Debug)]
pub struct RecoveredState {
    /// The state of the latest usable checkpoint, or the empty state.
    pub machine: StateMachine<MemoryStorage>,
    /// Its cluster, if there is a checkpoint.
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
    /// Its state hash.
    pub chain: u64,
    /// Its number of keys.
    pub keys: u64,
    /// Its number of sessions.
    pub sessions: u64,
    /// The corrupt files, which recovery would quarantine.
    pub flaws: Vec<QuarantinedFile>,
}

fn numbers_of(names: &[String]) -> Vec<u64> {
    let mut numbers: Vec<u64> = names.iter().filter_map(|name| checkpoint_number(name)).collect();
    numbers.sort_unstable();
    numbers
}

fn list<D: Disk>(disk: &D) -> Result<Vec<String>, CheckpointError> {
    disk.names().map_err(|source| CheckpointError::Unread { name: "the directory".into(), source })
}

pub(super) fn open<D: Disk>(
    mut disk: D,
    options: Options,
) -> Result<(CheckpointFiles<D>, RecoveredState), CheckpointError> {
    let names = list(&disk)?;
    if names.iter().any(|name| store_number(name.as_ref()).is_some()) {
        return Err(CheckpointError::OtherEngine);
    }
    let mut numbers = numbers_of(&names);
    // Never use a number twice, so that a renamed file never replaces another.
    let quarantined =
        names.iter().filter_map(|name| checkpoint_number(name.strip_prefix(QUARANTINE_PREFIX)?));
    let number = numbers.iter().copied().chain(quarantined).max().unwrap_or(0);
    let mut set_aside = Vec::new();
    loop {
        let LoadResult { machine, chain, corrupt } =
            read_latest(&mut disk, Some(options.learner), (options.limits, options.seed), &numbers)?;
        if let Some((corrupt_file, why)) = corrupt {
            let (name, renamed) = (
                checkpoint_name(corrupt_file),
                format!("{QUARANTINE_PREFIX}{}", checkpoint_name(corrupt_file)),
            );
            disk.rename(&name, &renamed).map_err(CheckpointError::io(format!("set {name} aside")))?;
            set_aside.push(QuarantinedFile { name, renamed, why });
            numbers.retain(|number| *number != corrupt_file);
            continue;
        }
        // If the last process was killed, file names may not be durable yet. Sync them before the
        // slot is reported as synced.
        disk.sync_directory().map_err(CheckpointError::io("sync the directory"))?;
        let first = chain.first().map_or(0, |file| file.header.number);
        for obsolete in numbers.iter().filter(|number| **number < first) {
            disk.remove(&checkpoint_name(*obsolete))
                .map_err(CheckpointError::io("remove an older checkpoint"))?;
        }
        let cluster = chain.last().map(|file| file.header.cluster);
        let latest = cluster.map(|_| machine.snapshot().delta_base());
        let files =
            CheckpointFiles { disk, options, chain, latest, before_latest: None, number, pending: None };
        return Ok((files, RecoveredState { machine, cluster, set_aside }));
    }
}

/// Checks a learner's directory: reads it as [`CheckpointFiles::open`] does, but changes nothing.
///
/// # Errors
/// If it can't be read, or belongs to another release or to a cluster with other limits.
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
    let names = list(&disk)?;
    let mut numbers = numbers_of(&names);
    let mut flaws = Vec::new();
    loop {
        let LoadResult { machine, chain, corrupt } = read_latest(&mut disk, None, (limits, 0), &numbers)?;
        if let Some((corrupt_file, why)) = corrupt {
            let name = checkpoint_name(corrupt_file);
            flaws.push(QuarantinedFile { renamed: name.clone(), name, why });
            numbers.retain(|number| *number != corrupt_file);
            continue;
        }
        let report = VerifyReport {
            files: chain.iter().map(|file| (checkpoint_name(file.header.number), file.bytes)).collect(),
            owner: chain.last().map(|file| (file.header.learner, file.header.cluster)),
            applied: machine.applied(),
            chain: machine.state_hash(),
            keys: synod_store::Storage::len(machine.storage()),
            sessions: machine.session_count(),
            flaws,
        };
        return Ok((machine, report));
    }
}

/// The result of reading the files once.
struct LoadResult {
    machine: StateMachine<MemoryStorage>,
    chain: Vec<CheckpointFile>,
    /// The first file that can't be used, with the reason. Then the other fields mean nothing.
    corrupt: Option<(u64, String)>,
}

/// Reads the latest full checkpoint among `numbers`, then the incremental ones after it, in order.
/// Stops at the first file that can't be used.
fn read_latest<D: Disk>(
    disk: &mut D,
    learner: Option<LearnerId>,
    (limits, seed): (Limits, u64),
    numbers: &[u64],
) -> Result<LoadResult, CheckpointError> {
    let empty = || StateMachine::new(limits, MemoryStorage::seeded(seed));
    let corrupt_file = |number, why: String| {
        Ok(LoadResult { machine: empty(), chain: Vec::new(), corrupt: Some((number, why)) })
    };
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
    let (mut machine, mut chain): (_, Vec<CheckpointFile>) = (empty(), Vec::new());
    for mut reader in readers.into_iter().rev() {
        let header = *reader.header();
        if header.base != chain.last().map(|file| file.header.number) {
            return corrupt_file(header.number, "the checkpoint before it is missing".into());
        }
        let mut loader = SnapshotLoader::on_top_of(machine);
        let built = load_chunks(&mut reader, &mut loader);
        machine =
            match built.and_then(|()| loader.finish().map_err(|error| LoadError::snapshot(&reader, error))) {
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
    }
    Ok(LoadResult { machine, chain, corrupt: None })
}

#[derive(Debug, thiserror::Error)]
enum LoadError {
    #[error(transparent)]
    File(#[from] FileError),
    #[error("isn't usable before offset {offset}: {error}")]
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
        return Err(FileError::Damaged { offset: 0, what: "it has another file's name" });
    }
    Ok(reader)
}

fn load_chunks<F: DiskFile>(
    reader: &mut Reader<F>,
    loader: &mut SnapshotLoader<MemoryStorage>,
) -> Result<(), LoadError> {
    while let Some(chunk) = reader.chunk()? {
        loader.push_chunk(&chunk).map_err(|error| LoadError::snapshot(reader, error))?;
    }
    Ok(())
}
