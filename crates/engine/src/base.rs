//! The LSM tree on disk. It takes only whole, sorted sets of writes, and each set becomes new
//! tables.
//!
//! A manifest names all tables of the tree, and the file `current` names the manifest. New tables
//! are synced before `current` names their manifest (S3). So after a crash at any point, the tree
//! has the whole set or nothing of it. There is no journal to replay. The thread that writes also
//! compacts, so no failure is lost in the background, and the two never compete for room on disk.
//! Absent on purpose: threads.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use lsm_tree::compaction::Leveled;
use lsm_tree::config::PinningPolicy;
use lsm_tree::{AbstractTree, AnyTree, Cache, Config, DescriptorTable, SeqNo, SequenceNumberCounter};
use rustix::process::{Resource, getrlimit};
use synod_journal::trouble::{Meaning, Trouble, is_missing, patiently};

use crate::error::{EngineError, TOLD, gives_up};
use crate::foreign;
use crate::manifest::{self, Manifest};
use crate::open::Options;
use crate::tables::Tables;

/// Most table files that are open at once.
const OPEN_FILES: u64 = 400;
/// How long a failed read is tried again. The learner does nothing else meanwhile, not even stop.
/// So it ends after this time, and its next start goes on waiting.
const PATIENCE: Duration = Duration::from_secs(30);
/// Most compactions after one set of writes. Each may make another necessary, one level deeper.
const COMPACTIONS: usize = 4;
/// Most sets of writes that wait for compaction. A manifest has room for 255.
const RUNS_MOST: usize = 100;
/// A tree of at most so many full tables is written anew if many of its entries are deletions.
const FEW_TABLES: u64 = 8;
/// Many deletions: at least this number, and an eighth of all entries.
const MANY_DELETED: u64 = 1_000;

/// A tree, shared by its storage, its vault and snapshots.
#[derive(Clone)]
pub(crate) struct Base(Arc<Inner>);

struct Inner {
    folder: PathBuf,
    tree: AnyTree,
    /// What readers see.
    tables: Mutex<Arc<Tables>>,
    /// Bytes of a merged table: about one set of writes, so that no merge holds up many sets.
    table_bytes: u64,
    /// Locked while the tree is written or compacted.
    writing: Mutex<()>,
}

/// A key with its new value, or without one if it was deleted.
pub(crate) type Write = (Vec<u8>, Option<Vec<u8>>);

/// Ignores poison: a panic can't leave this data half changed.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Repeats a read while its error may pass.
pub(crate) fn reading<T>(read: impl FnMut() -> Result<T, EngineError>) -> Result<T, EngineError> {
    patiently(PATIENCE, EngineError::meaning, read)
}

impl Base {
    /// Opens the tree in `folder`, or creates it. Everything in it is synced when this returns.
    pub(crate) fn open(folder: &Path, options: Options) -> Result<Base, EngineError> {
        if let Ok(text) = std::fs::read_to_string(folder.join(TOLD)) {
            return Err(EngineError::Damaged(format!("this was found while it was in use: {}", text.trim())));
        }
        let manifest = manifest::read(folder)?;
        if let Some(manifest) = &manifest {
            manifest::check_tables(folder, manifest)?;
        }
        let (next, visible) = (SequenceNumberCounter::default(), SequenceNumberCounter::default());
        // A daemon keeps a quarter of its files from callers, and may have several trees.
        let files = (getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX) / 16).clamp(4, OPEN_FILES);
        let config = Config::new(folder, next.clone(), visible.clone())
            .use_cache(Arc::new(Cache::with_capacity_bytes(options.cache_bytes)))
            // Otherwise a read that misses the cache loads a table's whole index.
            .index_block_partitioning_policy(PinningPolicy::all(true))
            .filter_block_partitioning_policy(PinningPolicy::all(true))
            .use_descriptor_table(Some(Arc::new(DescriptorTable::new(files as usize))));
        let tree = foreign::hidden(folder, || config.open())?;
        for table in tree.current_version().iter_tables() {
            if table.path.file_name() != Some(table.id().to_string().as_ref()) {
                return Err(EngineError::Damaged(format!(
                    "a table's file has the name of table {}",
                    table.id()
                )));
            }
        }
        // New writes need higher numbers than all writes in the tree.
        next.set(tree.get_highest_persisted_seqno().map_or(1, |highest| highest + 1));
        visible.set(next.get());
        // If the last process was killed, file names may not be durable yet. Sync them before
        // anybody relies on them.
        for path in [folder.join(manifest::TABLES), folder.to_path_buf()] {
            let synced = File::open(&path).and_then(|file| file.sync_all());
            synced.map_err(EngineError::io("sync", path))?;
        }
        let (tables, writing) = (Mutex::new(Arc::new(Tables::of(&tree))), Mutex::default());
        let table_bytes = (options.most_overlay_bytes / 4).clamp(16 << 10, 64 << 20);
        let folder = folder.to_path_buf();
        Ok(Base(Arc::new(Inner { folder, tree, tables, table_bytes, writing })))
    }

    pub(crate) fn folder(&self) -> &Path {
        &self.0.folder
    }

    /// How much room the tables take on disk.
    pub(crate) fn bytes(&self) -> u64 {
        self.tables().bytes()
    }

    /// Removes everything.
    pub(crate) fn clear(&self) -> Result<(), EngineError> {
        let _writing = lock(&self.0.writing);
        if self.0.tree.table_count() > 0 {
            self.or_clean(|tree| tree.clear())?;
        }
        Ok(())
    }

    pub(crate) fn get(&self, key: &[u8]) -> Result<Option<lsm_tree::UserValue>, EngineError> {
        reading(|| Ok(self.tables().get(key)?))
    }

    /// Writes a set, sorted by key, and syncs it: all of it or nothing. If the disk is full
    /// ([`EngineError::is_no_space`]), the tree is unchanged and can be used. After any other
    /// failure, the process must end (S3).
    pub(crate) fn write(&self, set: impl Iterator<Item = Write>) -> Result<(), EngineError> {
        let _writing = lock(&self.0.writing);
        let runs = self.0.tree.l0_run_count();
        if runs >= RUNS_MOST {
            return Err(EngineError::Uncompacted { runs });
        }
        self.or_clean(|tree| {
            let mut ingestion = tree.ingestion()?;
            for (key, value) in set {
                match value {
                    Some(value) => ingestion.write(&key, &value)?,
                    None => ingestion.write_tombstone(&key)?,
                }
            }
            ingestion.finish()
        })
    }

    /// Merges tables if necessary, and frees the room of deleted keys. If the disk is full, the
    /// tree is unchanged. True if there may be more to do.
    pub(crate) fn compact(&self) -> Result<bool, EngineError> {
        let _writing = lock(&self.0.writing);
        let table_bytes = self.0.table_bytes;
        // First what needs no room.
        let has_dropped = self.drop_dead()?;
        for _ in 0..COMPACTIONS {
            let before = self.0.tree.current_version().id();
            let leveled = Leveled::default().with_table_target_size(table_bytes);
            // No older record is kept: snapshots have their own tables.
            self.or_clean(|tree| tree.compact(Arc::new(leveled), SeqNo::MAX))?;
            if self.0.tree.current_version().id() == before {
                let (deleted, entries) = self.tables().deleted();
                if deleted >= MANY_DELETED.max(entries / 8) && self.bytes() <= FEW_TABLES * table_bytes {
                    self.or_clean(|tree| tree.major_compact(table_bytes, SeqNo::MAX))?;
                }
                return Ok(has_dropped);
            }
        }
        Ok(true)
    }

    /// Drops a table whose keys are all deleted. False if there is none.
    fn drop_dead(&self) -> Result<bool, EngineError> {
        let tables = self.tables();
        let Some(dead) = tables.dead_range()? else { return Ok(false) };
        self.or_clean(|tree| tree.drop_range(dead.min().to_vec()..=dead.max().to_vec()))?;
        Ok(true)
    }

    /// The tree at this moment.
    pub(crate) fn tables(&self) -> Arc<Tables> {
        Arc::clone(&lock(&self.0.tables))
    }

    /// Shows readers the tree as it is, and lets go of its older manifests.
    fn publish(&self) -> Result<(), EngineError> {
        let Inner { folder, tree, tables, .. } = &*self.0;
        let newer = Arc::new(Tables::of(tree));
        let _older = std::mem::replace(&mut *lock(tables), newer);
        Ok(tree.get_version_history_lock().maintenance(folder, SeqNo::MAX)?)
    }

    /// Runs `work`, which writes tables. If the disk is full, removes these tables, since they take
    /// room that others may need.
    fn or_clean(&self, work: impl FnOnce(&AnyTree) -> lsm_tree::Result<()>) -> Result<(), EngineError> {
        let Inner { folder, tree, .. } = &*self.0;
        let (first, number) = (tree.next_table_id(), tree.current_version().id());
        let Err(error) = work(tree).map_err(EngineError::from) else { return self.publish() };
        if !error.io_error().is_some_and(gives_up) {
            return Err(error);
        }
        // If `current` was replaced, these tables are the state already.
        if reading(|| manifest::read_current(folder))
            .ok()
            .flatten()
            .is_none_or(|(current, _)| current != number)
        {
            return Err(EngineError::Halfway(Box::new(error)));
        }
        for id in first..tree.next_table_id() {
            let _tried = std::fs::remove_file(manifest::table_path(folder, id));
        }
        Err(error)
    }

    /// Ends the process: no later answer could be trusted (S3). If the store is damaged, leaves a
    /// note for the next start.
    pub(crate) fn stop(&self, error: impl Into<EngineError>) -> ! {
        let error = error.into();
        self.tell(&error);
        assert!(!is_proof(&error), "{error}");
        let text = format!("{}: is the disk mounted? {error}", self.folder().display());
        std::panic::panic_any(Trouble::new(Meaning::Restart, text))
    }

    /// If this error means damage, leaves a note for the next start. Otherwise each start might
    /// notice the damage late, and fail again.
    pub(crate) fn tell(&self, error: &EngineError) {
        if is_proof(error) {
            let _tried = std::fs::write(self.0.folder.join(TOLD), format!("{error}\n"));
        }
    }
}

/// Whether wrong bytes were read. A file that is missing may be back with its volume: the next
/// start looks for it.
fn is_proof(error: &EngineError) -> bool {
    error.is_damage() && !error.io_error().is_some_and(is_missing)
}

/// What [`verify`] found.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Verified {
    /// Files that are sound, with their bytes.
    pub files: Vec<(String, u64)>,
    /// Damaged files, each with the reason. Also damage that was found while the store was in use.
    pub flaws: Vec<(String, String)>,
    /// Files that can't be read, each with the reason. They may be sound.
    pub unread: Vec<(String, String)>,
}

/// Reads every byte of the store in `folder` and checks it against the checksums. No process may
/// have it open. Changes nothing.
pub fn verify(folder: &Path) -> Verified {
    let mut verified = Verified::default();
    if let Ok(text) = std::fs::read_to_string(folder.join(TOLD)) {
        verified.flaws.push((TOLD.into(), text.trim().into()));
    }
    let Manifest { number, tables } = match manifest::read(folder) {
        Ok(Some(manifest)) => manifest,
        Ok(None) => {
            verified.flaws.push((manifest::CURRENT.into(), "is missing".into()));
            return verified;
        }
        Err(error) => {
            let list = if error.is_damage() { &mut verified.flaws } else { &mut verified.unread };
            list.push((manifest::CURRENT.into(), error.to_string()));
            return verified;
        }
    };
    verified.files.push((format!("v{number}"), 0));
    for table in tables {
        let name = format!("{}/{}", manifest::TABLES, table.id);
        match manifest::verify_table(folder, table) {
            Ok((bytes, true)) => verified.files.push((name, bytes)),
            Ok((bytes, false)) => {
                verified.flaws.push((name, format!("is damaged: the checksum of its {bytes} bytes differs")));
            }
            Err(error) => {
                let list = if is_missing(&error) { &mut verified.flaws } else { &mut verified.unread };
                list.push((name, format!("can't be read: {error}")));
            }
        }
    }
    verified
}
