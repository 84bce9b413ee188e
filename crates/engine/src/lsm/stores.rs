//! Manages the data directory of a learner with the disk engine. The state is in a *store*, which
//! is a subdirectory with an LSM tree. While the learner receives a peer's snapshot, it builds a
//! second store.
//!
//! Each store is named `store-<number>`, and newer stores have higher numbers. The file `owner`
//! names the learner and the current store. After the first checkpoint of a new store is synced,
//! `owner` is replaced atomically, and older stores are removed. So a crash leaves one complete
//! state (invariant I16 of the specification).
//!
//! At startup, all stores except the current one are removed without being read. If the current
//! store is corrupt, it is *quarantined* (renamed), and the learner starts empty and fetches a
//! snapshot from a peer. Checkpoint files of the memory engine are [converted](super::convert).

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::mpsc::Sender;

use synod_journal::io_errors::{ClassifiedError, ErrorClass};
use synod_journal::{Directory, Disk};
use synod_protocol::cluster::Limits;
use synod_protocol::{ClusterId, LearnerId, Slot};
use synod_store::{StateMachine, StateSnapshot};

use super::convert::{ConversionError, convert, remove_checkpoints};
use super::error::EngineError;
use super::flush::Flusher;
use super::merger::Merger;
use super::open::open;
use super::options::Options;
use super::owner::{OwnerFile, StoreFormat, failed, find_owner, store_path, write_owner};
use super::scrub::StoreIntegrity;
use super::snapshot::DiskSnapshot;
use super::storage::DiskStorage;
use super::tree::Tree;
use crate::checkpoint_writer::{CheckpointStep, CheckpointWriter};
use crate::data_dir::{
    QUARANTINE_PREFIX, checkpoint_numbers, names, remove_store, should_abandon_write, store_number,
};
use crate::integrity::Integrity;

/// Writes checkpoints of the state into its store.
pub struct LsmCheckpointWriter {
    /// Runs the tree's merges (compactions). This field is first, so that on drop a running merge
    /// ends before `directory` is unlocked.
    merger: Merger,
    directory: Directory,
    learner: LearnerId,
    owner: Option<OwnerFile>,
    /// The store of the last checkpoint.
    written: Option<Flusher>,
    /// Set between the two steps of a checkpoint that changes `owner`. It holds the checkpoint's
    /// slot, and the new contents of `owner`.
    pending_owner: Option<(Slot, OwnerFile)>,
    integrity: StoreIntegrity,
}

/// The result of opening a learner's data directory with the disk engine.
pub struct OpenedDataDir {
    /// The state of the last checkpoint, or the empty state.
    pub machine: StateMachine<DiskStorage>,
    /// The cluster of the state, if there was one.
    pub cluster: Option<ClusterId>,
    /// The checkpoint writer of the state.
    pub stores: LsmCheckpointWriter,
    /// The factory of empty stores, for snapshot transfers.
    pub folders: StoreFactory,
    /// If the store was corrupt: its path in quarantine, and the reason.
    pub set_aside: Option<(PathBuf, String)>,
}

/// Creates empty stores.
pub struct StoreFactory {
    directory: PathBuf,
    limits: Limits,
    options: Options,
    /// The highest number that a store has had.
    number: u64,
}

/// Opens the state in the directory `locked`. If the directory holds checkpoints of the memory
/// engine, they are converted first.
pub fn open_stores(
    locked: Directory,
    learner: LearnerId,
    limits: Limits,
    options: Options,
) -> Result<OpenedDataDir, ClassifiedError> {
    Ok(open_or_convert(locked, learner, limits, options)?)
}

/// Like [`open_stores`], but the error distinguishes a lack of free space for the conversion from
/// other failures.
pub fn open_or_convert(
    mut locked: Directory,
    learner: LearnerId,
    limits: Limits,
    options: Options,
) -> Result<OpenedDataDir, ConversionError> {
    let directory = &locked.path().to_path_buf();
    let mut owner = find_owner(directory)?;
    if let Some(OwnerFile { learner: found, .. }) = owner
        && found != learner
    {
        return Err(ClassifiedError::new(
            ErrorClass::Wrong,
            format!(
                "{} is the store of {found}, not of {learner}. Give {learner} its own --data-dir",
                directory.display()
            ),
        )
        .into());
    }

    let numbers = numbers(directory)?;
    let highest = numbers.iter().copied().chain(owner.map(|owner| owner.number)).max().unwrap_or(0);
    let mut folders = StoreFactory { directory: directory.clone(), limits, options, number: highest };

    let (mut found, mut set_aside) = (None, None);
    if let Some(OwnerFile { number, .. }) = owner {
        let folder = store_path(directory, number);
        let opened = match open_state(&folder, limits, options) {
            // Retry once. Real corruption persists, but a short read or a missing file may be
            // transient.
            Err(ClassifiedError { meaning: ErrorClass::Damaged, .. }) => open_state(&folder, limits, options),
            opened => opened,
        };
        match opened {
            Ok(machine) => found = Some(machine),
            Err(ClassifiedError { meaning: ErrorClass::Damaged, text }) => {
                set_aside = Some((quarantine(directory, &folder, numbers.contains(&number))?, text));
            }
            Err(failure) => return Err(failure.into()),
        }
    }

    for other in numbers.into_iter().filter(|number| owner.is_none_or(|owner| owner.number != *number)) {
        remove_store(&store_path(directory, other));
    }

    if !checkpoint_numbers(&names(directory).map_err(failed("list", directory))?).is_empty() {
        if found.is_none() {
            folders.number += 1;
            owner = convert(&mut locked, learner, folders.number, limits, options)?;
            found =
                owner.map(|owner| open_state(&owner.store_dir(directory), limits, options)).transpose()?;
        }
        remove_checkpoints(&mut locked, owner, found.as_ref().map_or(Slot::ZERO, StateMachine::applied))?;
    }

    let machine = match found {
        Some(machine) => machine,
        None => folders.create_store().map_err(|error| {
            let meaning = error.io_error().map_or(error.meaning(), ErrorClass::of_write);
            ClassifiedError::new(meaning, format!("{}: {error}", directory.display()))
        })?,
    };

    let cluster = owner.map(|owner| owner.cluster);
    let written = (machine.applied() > Slot::ZERO).then(|| machine.storage().flusher());
    let integrity = StoreIntegrity::default();
    written.iter().for_each(|store| integrity.on_owner(store.tree()));
    let stores = LsmCheckpointWriter {
        merger: Merger::default(),
        directory: locked,
        learner,
        owner,
        written,
        pending_owner: None,
        integrity,
    };
    Ok(OpenedDataDir { machine, cluster, stores, folders, set_aside })
}

/// The numbers of the stores in a directory.
fn numbers(directory: &Path) -> Result<Vec<u64>, ClassifiedError> {
    let names = names(directory).map_err(failed("list", directory))?;
    Ok(names.iter().filter_map(|name| store_number(Path::new(name))).collect())
}

fn open_state(
    folder: &Path,
    limits: Limits,
    options: Options,
) -> Result<StateMachine<DiskStorage>, ClassifiedError> {
    let damaged = |what| ClassifiedError::new(ErrorClass::Damaged, format!("{} {what}", folder.display()));
    if !folder.try_exists().map_err(failed("look for", folder))? {
        return Err(damaged("is missing"));
    }
    let unopened =
        |error: EngineError| ClassifiedError::new(error.meaning(), format!("{}: {error}", folder.display()));
    let machine = open(folder, limits, options).map_err(unopened)?;
    if machine.applied() == Slot::ZERO {
        return Err(damaged("has no checkpoint"));
    }
    Ok(machine)
}

/// Quarantines a corrupt store. Any store that was quarantined earlier is removed, so that such
/// stores don't fill the disk.
fn quarantine(directory: &Path, folder: &Path, exists: bool) -> Result<PathBuf, ClassifiedError> {
    let name = folder.file_name().unwrap_or_default().to_string_lossy();
    let renamed = directory.join(format!("{QUARANTINE_PREFIX}{name}"));
    if !exists {
        return Ok(renamed);
    }

    for entry in fs::read_dir(directory).map_err(failed("list", directory))? {
        let path = entry.map_err(failed("list", directory))?.path();
        let is_quarantined =
            path.file_name().is_some_and(|name| name.to_string_lossy().starts_with(QUARANTINE_PREFIX));
        if is_quarantined && path.is_dir() {
            remove_store(&path);
        }
    }

    fs::rename(folder, &renamed).map_err(failed("rename", folder))?;
    Ok(renamed)
}

/// Ignores a merge's error if the disk is full. The merge is tried again after the next checkpoint.
fn ignore_disk_full(merged: Result<bool, EngineError>) -> Result<bool, String> {
    match merged {
        Err(error) if !error.is_no_space() => Err(error.to_string()),
        more => Ok(more.unwrap_or(false)),
    }
}

impl LsmCheckpointWriter {
    /// Runs merges on a background thread, so that [`CheckpointWriter::tidy`] returns while its
    /// merge continues.
    pub fn merge_in_background(&mut self) {
        self.merger.use_thread();
    }

    /// The handle through which a scrub (a background check for corruption) finds the store's
    /// files.
    pub fn integrity(&self) -> Box<dyn Integrity> {
        Box::new(self.integrity.clone())
    }

    /// Fails if another directory has taken the place of the data directory, as when a volume is
    /// mounted there. The tree opens its files by path, so it would write into that other
    /// directory.
    fn check_directory(&self) -> Result<(), String> {
        self.directory.check_not_replaced().map_err(|error| error.to_string())
    }

    /// Quarantines a corrupt store that a new one has replaced, so that it can be examined.
    fn set_aside(&self, replaced: OwnerFile) {
        let directory = self.directory.path();
        match quarantine(directory, &replaced.store_dir(directory), true) {
            Ok(renamed) => {
                tracing::warn!(renamed = %renamed.display(), "set the corrupt store aside; it is no longer needed, and you can delete it")
            }
            Err(error) => tracing::warn!(%error, "can't rename the old, replaced store; deleting it instead"),
        }
    }

    /// Before a checkpoint of `tree`, waits for the running merge in two cases:
    ///
    /// - The merge is in an older store, which is about to be removed.
    /// - Free space is low. If checkpoints kept interrupting the merges, unmerged tables would pile
    ///   up, and the disk might later lack the space to merge them.
    ///
    /// The second case doesn't apply to a rewrite of the whole tree. That takes too long to wait
    /// for, and it aborts by itself if its space runs out.
    fn wait_for_merge_before(&mut self, tree: &Tree) -> Result<(), String> {
        let Some(merged) = &self.written else { return Ok(()) };
        self.merger.on_checkpoint();
        if merged.folder() != tree.folder() {
            ignore_disk_full(self.merger.finish())?;
        } else if self.directory.capacity().free_bytes < tree.bytes() / 2 * 3 {
            self.merger.finish_unless_rewriting().map_err(|error| error.to_string())?;
        }
        Ok(())
    }

    /// Removes all stores with a lower number. If that fails, the next start removes them.
    fn remove_before(&self, number: u64) {
        let directory = self.directory.path();
        let older = numbers(directory).into_iter().flatten().filter(|older| *older < number);
        older.for_each(|older| remove_store(&store_path(directory, older)));
    }
}

impl CheckpointWriter for LsmCheckpointWriter {
    type Snapshot = DiskSnapshot;
    type Error = String;

    /// Writes the whole checkpoint in one step, into the store from which the snapshot was taken.
    /// If `owner` must change, a second step follows.
    fn begin(
        &mut self,
        snapshot: StateSnapshot<DiskSnapshot>,
        cluster: ClusterId,
        _is_replaced: bool,
    ) -> Result<CheckpointStep, String> {
        self.check_directory()?;
        self.wait_for_merge_before(snapshot.keys().tree())?;
        let flusher = self.written.insert(Flusher::new(snapshot.keys().tree().clone()));
        let (result, number) = (flusher.write_checkpoint(&snapshot), store_number(flusher.folder()));

        // Check again, because the directory may have been replaced during the write. The original
        // directory then lacks this checkpoint. If it were reported as durable, acceptors would
        // discard slots that this learner still needs.
        self.check_directory()?;
        match result {
            Err(error) if error.is_no_space() => return Ok(CheckpointStep::Over(None)),
            Err(error) => {
                // A merge may have failed first, in which case its error is the real cause.
                let cause = ignore_disk_full(self.merger.finish()).err();
                return Err(cause.map_or_else(
                    || error.to_string(),
                    |cause| format!("{error}. A background merge also failed: {cause}"),
                ));
            }
            Ok(()) => {}
        }

        let number = number.expect("a store is made in a folder with a number");
        let owner = OwnerFile {
            learner: self.learner,
            cluster,
            number,
            format: StoreFormat::of(snapshot.cluster_version()),
        };

        if self.owner == Some(owner) && !self.integrity.is_owner_corrupt() {
            return Ok(CheckpointStep::Over(Some(snapshot.applied())));
        }
        self.pending_owner = Some((snapshot.applied(), owner));
        Ok(CheckpointStep::Wrote(0))
    }

    /// Commits the checkpoint by writing `owner`, and removes the older stores.
    fn step(&mut self) -> Result<CheckpointStep, String> {
        let (slot, owner) = self.pending_owner.take().expect("steps are done while a checkpoint isn't over");
        match write_owner(&mut self.directory, owner) {
            Err(error) if should_abandon_write(&error) => return Ok(CheckpointStep::Over(None)),
            written => written.map_err(failed("write the owner file of", self.directory.path()))?,
        }

        let replaced = self.owner.replace(owner).filter(|older| older.number != owner.number);
        let was_corrupt = self.integrity.has_corrupt_table();
        self.written.iter().for_each(|store| self.integrity.on_owner(store.tree()));
        if was_corrupt && let Some(replaced) = replaced {
            self.set_aside(replaced);
        }
        self.remove_before(owner.number);
        Ok(CheckpointStep::Over(Some(slot)))
    }

    fn tidy(&mut self) -> Result<bool, String> {
        let Some(store) = &self.written else { return Ok(false) };
        self.check_directory()?;

        // If a table is corrupt, postpone merges as long as possible. A merge that reads the
        // corrupt block would stop the process.
        if self.integrity.has_corrupt_table() && !store.tree().has_backlog() {
            return Ok(false);
        }

        // Allow compression only after `owner` has the format that makes earlier releases refuse
        // the store. They would mistake a compressed table for corruption.
        let owner = self.owner.filter(|owner| Some(owner.number) == store_number(store.folder()));
        if owner.is_some_and(|owner| owner.format == StoreFormat::Compressed) {
            store.tree().allow_compression();
        }
        ignore_disk_full(self.merger.advance(store.tree(), self.directory.capacity().free_bytes))
    }

    fn request_review(&mut self) {
        self.written.iter().for_each(|store| self.merger.request_review(store.tree()));
    }

    fn request_defragmentation(&mut self, reply: Sender<bool>) {
        if self.written.is_some() {
            self.merger.request_defragmentation(reply);
        }
    }
}

impl StoreFactory {
    fn create_store(&mut self) -> Result<StateMachine<DiskStorage>, EngineError> {
        self.number += 1;
        open(&store_path(&self.directory, self.number), self.limits, self.options)
    }

    /// Creates an empty storage to receive a peer's snapshot. Returns `None` if the disk is full.
    ///
    /// `state` is the learner's current storage. If a newer store was created, it is left over from
    /// an earlier snapshot transfer, and is removed first.
    pub fn create_empty(&mut self, state: &DiskStorage) -> Result<Option<DiskStorage>, String> {
        let last = store_path(&self.directory, self.number);
        if state.flusher().folder() != last {
            remove_store(&last);
        }
        match self.create_store() {
            Ok(machine) => Ok(Some(machine.into_storage())),
            Err(error) if error.is_no_space() => {
                // Remove the files that were created before the disk filled up.
                remove_store(&store_path(&self.directory, self.number));
                Ok(None)
            }
            Err(error) => Err(format!("{}: {error}", self.directory.display())),
        }
    }
}
