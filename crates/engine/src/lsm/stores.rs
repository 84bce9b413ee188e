//! The data directory of a learner with the disk engine. It holds one store for the state, and a
//! second one during a snapshot transfer.
//!
//! Each store is a directory `store-<number>`; newer ones have higher numbers. The file `owner`
//! names the learner and the current store. After the first checkpoint of a new store is synced,
//! `owner` is replaced atomically, and older stores are removed (I16). At startup, all other stores
//! are removed unread. If the current store is corrupt, it is quarantined, and the learner starts
//! empty and fetches a snapshot from a peer.

use std::fs;
use std::io::{self, IoSlice};
use std::path::{Path, PathBuf};

use synod_journal::io_errors::{ClassifiedError, ErrorClass};
use synod_journal::{Directory, Disk, DiskFile};
use synod_protocol::cluster::Limits;
use synod_protocol::{ClusterId, LearnerId, Slot};
use synod_store::{StateMachine, StateSnapshot};
use xxhash_rust::xxh3::xxh3_64;

use super::error::EngineError;
use super::flush::Flusher;
use super::merger::Merger;
use super::open::open;
use super::options::Options;
use super::snapshot::DiskSnapshot;
use super::storage::DiskStorage;
use super::tree::Tree;
use crate::checkpoint_writer::{CheckpointStep, CheckpointWriter};
use crate::data_dir::{
    QUARANTINE_PREFIX, STORE_PREFIX, checkpoint_number, create_empty, should_abandon_write, store_number,
};

const OWNER: &str = "owner";
/// How `owner` begins from cluster version 3 on, so that older releases refuse the directory.
const UPGRADED_FORMAT: &str = "format 2 ";

/// The content of `owner`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OwnerFile {
    /// The learner that the stores belong to.
    pub learner: LearnerId,
    /// The cluster of the state.
    pub cluster: ClusterId,
    number: u64,
    /// Whether the state has cluster version 3 or higher.
    is_upgraded: bool,
}

impl OwnerFile {
    /// The folder of the store with the state.
    pub fn store_dir(&self, directory: &Path) -> PathBuf {
        store_path(directory, self.number)
    }

    /// The text of `owner`, with a checksum.
    fn line(&self) -> String {
        let format = if self.is_upgraded { UPGRADED_FORMAT } else { "" };
        let fields = format!("{format}{} {:032x} {}", self.learner, self.cluster.0, self.number);
        format!("{fields} {:016x}\n", xxh3_64(fields.as_bytes()))
    }

    fn read(text: &str) -> Option<OwnerFile> {
        let (fields, _) = text.trim_end().rsplit_once(' ')?;
        let is_upgraded = fields.starts_with(UPGRADED_FORMAT);
        let (learner, rest) = fields.trim_start_matches(UPGRADED_FORMAT).split_once(' ')?;
        let (cluster, number) = rest.split_once(' ')?;
        let learner = LearnerId(learner.strip_prefix('l')?.parse().ok()?);
        let cluster = ClusterId(u128::from_str_radix(cluster, 16).ok()?);
        let owned = OwnerFile { learner, cluster, number: number.parse().ok()?, is_upgraded };
        (owned.line() == text).then_some(owned)
    }
}

/// Writes checkpoints of the state into its store.
pub struct LsmCheckpointWriter {
    /// `None` if the caller's thread merges. It ends before the directory is unlocked.
    merger: Option<Merger>,
    directory: Directory,
    learner: LearnerId,
    owner: Option<OwnerFile>,
    /// The store of the last checkpoint.
    written: Option<Flusher>,
    /// The slot of a checkpoint that is written but not committed yet, and the `owner` that commits
    /// it.
    pending_owner: Option<(Slot, OwnerFile)>,
}

/// The opened directory.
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

fn failed<'a>(what: &'a str, path: &'a Path) -> impl FnOnce(io::Error) -> ClassifiedError + 'a {
    move |error| {
        ClassifiedError::new(ErrorClass::of_read(&error), format!("can't {what} {}: {error}", path.display()))
    }
}

/// Opens the state in the directory `locked`.
pub fn open_stores(
    locked: Directory,
    learner: LearnerId,
    limits: Limits,
    options: Options,
) -> Result<OpenedDataDir, ClassifiedError> {
    let directory = locked.path();
    let owner = find_owner(directory)?;
    if let Some(OwnerFile { learner: found, .. }) = owner
        && found != learner
    {
        return Err(ClassifiedError::new(
            ErrorClass::Wrong,
            format!(
                "{} is the store of {found}, not of {learner}: nothing was changed; give {learner} its own --data-dir",
                directory.display()
            ),
        ));
    }
    let numbers = numbers(directory)?;
    let highest = numbers.iter().copied().chain(owner.map(|owner| owner.number)).max().unwrap_or(0);
    let mut folders = StoreFactory { directory: directory.to_path_buf(), limits, options, number: highest };
    let (mut found, mut set_aside) = (None, None);
    if let Some(OwnerFile { number, .. }) = owner {
        let folder = store_path(directory, number);
        let opened = match open_state(&folder, limits, options) {
            // Try once more: real corruption persists, but a short read or a missing file may not.
            Err(ClassifiedError { meaning: ErrorClass::Damaged, .. }) => open_state(&folder, limits, options),
            opened => opened,
        };
        match opened {
            Ok(machine) => found = Some(machine),
            Err(ClassifiedError { meaning: ErrorClass::Damaged, text }) => {
                set_aside = Some((quarantine(directory, &folder, numbers.contains(&number))?, text));
            }
            Err(failure) => return Err(failure),
        }
    }
    for other in numbers.into_iter().filter(|number| owner.is_none_or(|owner| owner.number != *number)) {
        remove(&store_path(directory, other));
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
    let stores =
        LsmCheckpointWriter { merger: None, directory: locked, learner, owner, written, pending_owner: None };
    Ok(OpenedDataDir { machine, cluster, stores, folders, set_aside })
}

/// The numbers of the stores in a directory.
fn numbers(directory: &Path) -> Result<Vec<u64>, ClassifiedError> {
    let mut numbers = Vec::new();
    for entry in fs::read_dir(directory).map_err(failed("list", directory))? {
        let name = entry.map_err(failed("list", directory))?.file_name().to_string_lossy().into_owned();
        if checkpoint_number(&name).is_some() {
            return Err(ClassifiedError::new(
                ErrorClass::Wrong,
                format!(
                    "{} holds checkpoints of the memory engine: nothing was changed; start with --engine memory, or give another --data-dir: \
                 the state is then fetched from a peer",
                    directory.display()
                ),
            ));
        }
        numbers.extend(store_number(Path::new(&name)));
    }
    Ok(numbers)
}

fn store_path(directory: &Path, number: u64) -> PathBuf {
    directory.join(format!("{STORE_PREFIX}{number}"))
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

/// Quarantines a corrupt store. Removes the one quarantined before, so that they don't fill the
/// disk.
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
            remove(&path);
        }
    }
    fs::rename(folder, &renamed).map_err(failed("rename", folder))?;
    Ok(renamed)
}

/// Removes an obsolete store. A failure, such as on a foreign file, only wastes space.
fn remove(folder: &Path) {
    if let Err(error) = fs::remove_dir_all(folder)
        && error.kind() != io::ErrorKind::NotFound
    {
        tracing::warn!(folder = %folder.display(), %error, "can't remove a store that is obsolete");
    }
}

/// Reads `owner`, if it exists.
pub fn find_owner(directory: &Path) -> Result<Option<OwnerFile>, ClassifiedError> {
    // Without an owner all stores are removed, so its absence must be certain. Only a directory
    // listing proves it: opening a file also fails with "not found" while its volume is unmounted.
    let entries: Vec<_> =
        fs::read_dir(directory).and_then(Iterator::collect).map_err(failed("list", directory))?;
    if entries.iter().all(|entry| entry.file_name() != OWNER) {
        return Ok(None);
    }
    let path = directory.join(OWNER);
    let bytes = fs::read(&path).map_err(failed("read", &path))?;
    OwnerFile::read(&String::from_utf8_lossy(&bytes)).map(Some).ok_or_else(|| {
        let text = format!(
            "{} is damaged or of a newer release, so the owner of this store is unknown: nothing was changed; move the directory away and start again: the \
             state is fetched from a peer",
            path.display()
        );
        ClassifiedError::new(ErrorClass::Damaged, text)
    })
}

fn write_owner(directory: &mut impl Disk, owner: OwnerFile) -> io::Result<()> {
    const TEMPORARY_NAME: &str = "owner.new";
    let mut file = create_empty(directory, TEMPORARY_NAME)?;
    file.write_at(0, &mut [IoSlice::new(owner.line().as_bytes())])?;
    file.sync()?;
    directory.rename(TEMPORARY_NAME, OWNER)?;
    directory.sync_directory()
}

/// If the disk is full, the merge after the next checkpoint tries again.
fn unless_full(merged: Result<bool, EngineError>) -> Result<bool, String> {
    match merged {
        Err(error) if !error.is_no_space() => Err(error.to_string()),
        more => Ok(more.unwrap_or(false)),
    }
}

impl LsmCheckpointWriter {
    /// Lets [`CheckpointWriter::tidy`] return while its merge goes on.
    #[doc(hidden)]
    pub fn merge_in_background(&mut self) {
        self.merger = Some(Merger::default());
    }

    /// Waits for a merge that a checkpoint of `tree` may not pass: its store is about to be
    /// removed, or the disk might lack room to merge a backlog.
    fn make_way_for(&mut self, tree: &Tree) -> Result<(), String> {
        let (Some(merger), Some(merged)) = (&mut self.merger, &self.written) else { return Ok(()) };
        merger.on_checkpoint();
        if merged.folder() != tree.folder() || self.directory.capacity().free_bytes < tree.bytes() / 2 * 3 {
            unless_full(merger.finish())?;
        }
        Ok(())
    }

    /// Removes all stores with a lower number. If that fails, the next start removes them.
    fn remove_before(&self, number: u64) {
        let directory = self.directory.path();
        let older = numbers(directory).into_iter().flatten().filter(|older| *older < number);
        older.for_each(|older| remove(&store_path(directory, older)));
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
        self.make_way_for(snapshot.keys().tree())?;
        let flusher = self.written.insert(Flusher::new(snapshot.keys().tree().clone()));
        match flusher.write_checkpoint(&snapshot) {
            Err(error) if error.is_no_space() => return Ok(CheckpointStep::Over(None)),
            Err(error) => {
                // A merge may have failed first, and then has the cause.
                let cause = self.merger.as_mut().and_then(|merger| unless_full(merger.finish()).err());
                return Err(
                    cause.map_or_else(|| error.to_string(), |cause| format!("{error}. Its merge: {cause}"))
                );
            }
            Ok(()) => {}
        }
        let number = store_number(flusher.folder()).expect("a store is made in a folder with a number");
        let owner = OwnerFile {
            learner: self.learner,
            cluster,
            number,
            is_upgraded: snapshot.cluster_version().is_some(),
        };
        if self.owner == Some(owner) {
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
            written => written.map_err(failed("write the owner of", self.directory.path()))?,
        }
        self.owner = Some(owner);
        self.remove_before(owner.number);
        Ok(CheckpointStep::Over(Some(slot)))
    }

    fn tidy(&mut self) -> Result<bool, String> {
        let Some(store) = &self.written else { return Ok(false) };
        unless_full(self.merger.as_mut().map_or_else(
            || store.compact(),
            |merger| merger.advance(store, self.directory.capacity().free_bytes),
        ))
    }
}

impl StoreFactory {
    fn create_store(&mut self) -> Result<StateMachine<DiskStorage>, EngineError> {
        self.number += 1;
        open(&store_path(&self.directory, self.number), self.limits, self.options)
    }

    /// Creates an empty storage for a snapshot transfer. Returns `None` if the disk is full.
    /// `state` is the learner's storage: if the last store created is another one, it is left over
    /// from an earlier transfer, and is removed.
    pub fn create_empty(&mut self, state: &DiskStorage) -> Result<Option<DiskStorage>, String> {
        let last = store_path(&self.directory, self.number);
        if state.flusher().folder() != last {
            remove(&last);
        }
        match self.create_store() {
            Ok(machine) => Ok(Some(machine.into_storage())),
            Err(error) if error.is_no_space() => {
                // Remove the part that was made before the disk was full.
                remove(&store_path(&self.directory, self.number));
                Ok(None)
            }
            Err(error) => Err(format!("{}: {error}", self.directory.display())),
        }
    }
}

#[cfg(test)]
mod tests {
    use synod_journal::memory::{Fault, MemoryDisk};

    use super::*;

    #[test]
    fn i16_a_loss_of_power_leaves_the_old_owner_or_the_new_one() {
        let owner = |number| OwnerFile {
            learner: LearnerId(1),
            cluster: ClusterId(2),
            number,
            is_upgraded: number > 9,
        };
        let mut before = MemoryDisk::new();
        write_owner(&mut before, owner(9)).unwrap();
        for after in 0.. {
            let mut disk = before.copy();
            disk.plant(after, Fault::PowerLoss);
            let is_written = write_owner(&mut disk, owner(10)).is_ok();
            for keeps in [false, true] {
                let left = disk.after_power_loss(|| keeps);
                let found = OwnerFile::read(std::str::from_utf8(&left.content(OWNER)).unwrap());
                let is_old = !is_written && found == Some(owner(9));
                assert!(is_old || found == Some(owner(10)), "lost at operation {after}: {found:?}");
            }
            if is_written {
                return;
            }
        }
    }
}
