//! Lets a scrub (a background check for corruption) check the disk engine's current *store*, which
//! is the directory with its LSM tree. This module implements [`Integrity`] for the store.
//!
//! The next checkpoint can repair the small files by rewriting them. These are the manifest (the
//! list of tables), `current` (which names the manifest) and `owner` (which names the store).
//!
//! A corrupt table can't be rewritten, because its data exists only on disk. A peer's snapshot must
//! replace the store. Until then, the ids of the corrupt tables are kept in a file. Without that
//! file, a restart would forget the corruption, because it doesn't read whole tables. The store
//! would count as an intact copy of the state, and acceptors could discard slots too early (rule
//! S11 of the specification).

use std::io::Read;
use std::sync::Arc;

use parking_lot::Mutex;
use synod_journal::directory::replace_file;
use synod_protocol::scrub::ScrubTarget;
use xxhash_rust::xxh3::{Xxh3, xxh3_128};

use super::manifest::{self, CURRENT, TABLES};
use super::owner::OwnerFile;
use super::tree::Tree;
use crate::data_dir::OWNER;
use crate::integrity::{Integrity, Remedy, ensure_intact, hash_all};

/// The file in a store that lists the ids of the corrupt tables, one per line.
const CORRUPT_TABLES: &str = "corrupt-tables";
/// An upper bound on the size of an intact `owner` file.
const MAX_OWNER_BYTES: u64 = 1 << 10;

/// The scrub state of the current store. It is empty until the first checkpoint.
#[derive(Clone, Default)]
pub(super) struct StoreIntegrity(Arc<Mutex<Option<Store>>>);

struct Store {
    tree: Tree,
    /// The name of the store's directory, with a trailing slash.
    prefix: String,
    /// The number of the manifest that the running scrub checks.
    listed_manifest: Option<u64>,
    /// Set if the manifest or `current` is corrupt. It holds the number of the manifest at that
    /// time, and the name of the corrupt file.
    corrupt_manifest: Option<(u64, String)>,
    is_owner_corrupt: bool,
}

impl StoreIntegrity {
    /// Records that an intact `owner` file names the store of `tree`.
    pub(super) fn on_owner(&self, tree: &Tree) {
        let mut store = self.0.lock();
        match &mut *store {
            Some(store) if store.tree.folder() == tree.folder() => store.is_owner_corrupt = false,
            Some(_) | None => *store = Some(Store::new(tree)),
        }
    }

    pub(super) fn is_owner_corrupt(&self) -> bool {
        self.0.lock().as_ref().is_some_and(|store| store.is_owner_corrupt)
    }

    pub(super) fn has_corrupt_table(&self) -> bool {
        self.0.lock().as_ref().and_then(Store::corrupt_table).is_some()
    }

    /// The scrub target for a table. If a table that was listed as corrupt passes the check, it is
    /// removed from the list. The earlier failure may have been caused by an unavailable volume.
    fn table_target(&self, name: String, checksum: u128) -> ScrubTarget {
        let ScrubTarget { name, verify } = hashed_target(name, checksum);
        let shared = Arc::downgrade(&self.0);
        let table = name.clone();
        let verify = move |file: &mut dyn Read, size| {
            verify(file, size)?;
            if let Some(shared) = shared.upgrade()
                && let Some(store) = &mut *shared.lock()
                && store.table_id(&table).is_some_and(|id| store.tree.tables().corrupt_ids().remove(&id))
            {
                store.save_corrupt_tables();
            }
            Ok(())
        };
        ScrubTarget { name, verify: Box::new(verify) }
    }
}

impl Integrity for StoreIntegrity {
    fn targets(&self, remedy: Remedy) -> Vec<ScrubTarget> {
        let Some(store) = &mut *self.0.lock() else { return Vec::new() };
        if remedy == Remedy::Snapshot {
            let tables = store.tree.tables();
            return tables
                .all()
                .map(|table| self.table_target(store.table_name(table.id()), table.checksum().into_u128()))
                .collect();
        }

        let mut targets = vec![ScrubTarget { name: OWNER.into(), verify: Box::new(verify_owner) }];
        if let Some((number, checksum)) = store.tree.published_manifest() {
            store.listed_manifest = Some(number);
            let current = manifest::encode_current(number, checksum);
            targets.push(hashed_target(format!("{}{CURRENT}", store.prefix), xxh3_128(&current)));
            targets.push(hashed_target(format!("{}v{number}", store.prefix), checksum));
        }
        targets
    }

    fn on_corrupt_file(&self, name: &str) -> bool {
        let Some(store) = &mut *self.0.lock() else { return false };
        if name == OWNER {
            store.is_owner_corrupt = true;
            return true;
        }

        if let Some(id) = store.table_id(name) {
            let is_in_use = store.tree.tables().contains(id);
            if is_in_use && store.tree.tables().corrupt_ids().insert(id) {
                store.save_corrupt_tables();
            }
            return is_in_use;
        }

        // The file is the manifest or `current`. Ignore the finding if a newer manifest was written
        // since the scrub began, because that has replaced both files.
        let newest = store.tree.newest_manifest();
        let is_in_use = name.starts_with(&store.prefix) && store.listed_manifest == Some(newest);
        if is_in_use {
            store.corrupt_manifest = Some((newest, name.into()));
        }
        is_in_use
    }

    fn corruption(&self) -> Option<(String, Remedy)> {
        let Some(store) = &*self.0.lock() else { return None };
        if let Some(id) = store.corrupt_table() {
            return Some((store.table_name(id), Remedy::Snapshot));
        }
        if store.is_owner_corrupt {
            return Some((OWNER.into(), Remedy::Checkpoint));
        }

        let (number, name) = store.corrupt_manifest.as_ref()?;
        (*number == store.tree.tables().manifest()).then(|| (name.clone(), Remedy::Checkpoint))
    }
}

impl Store {
    fn new(tree: &Tree) -> Store {
        // Load the saved list of corrupt tables. If it can't be read, the next scrub finds them
        // again.
        let list = std::fs::read_to_string(tree.folder().join(CORRUPT_TABLES)).unwrap_or_default();
        tree.tables().corrupt_ids().extend(list.lines().filter_map(|line| line.parse::<u64>().ok()));
        Store {
            tree: tree.clone(),
            prefix: format!("{}/", tree.folder().file_name().unwrap_or_default().display()),
            listed_manifest: None,
            corrupt_manifest: None,
            is_owner_corrupt: false,
        }
    }

    fn table_name(&self, id: u64) -> String {
        format!("{}{TABLES}/{id}", self.prefix)
    }

    fn table_id(&self, name: &str) -> Option<u64> {
        name.strip_prefix(&self.prefix)?.strip_prefix(TABLES)?.strip_prefix('/')?.parse().ok()
    }

    fn corrupt_table(&self) -> Option<u64> {
        self.tree.tables().corrupt_table()
    }

    fn save_corrupt_tables(&self) {
        let list: String = self.tree.tables().corrupt_ids().iter().map(|id| format!("{id}\n")).collect();
        if let Err(error) = replace_file(self.tree.folder(), CORRUPT_TABLES, list.as_bytes()) {
            tracing::warn!(
                %error,
                file = CORRUPT_TABLES,
                "can't save the list of corrupt tables; the first scrub after a restart will update it"
            );
        }
    }
}

/// The scrub target for a file whose whole contents must have this checksum.
fn hashed_target(name: String, checksum: u128) -> ScrubTarget {
    let verify =
        move |file: &mut dyn Read, _| ensure_intact(hash_all(Xxh3::new(), file)?.digest128() == checksum);
    ScrubTarget { name, verify: Box::new(verify) }
}

fn verify_owner(file: &mut dyn Read, _size: u64) -> std::io::Result<()> {
    let text = std::io::read_to_string(file.take(MAX_OWNER_BYTES))?;
    ensure_intact(OwnerFile::read(&text).is_some())
}
