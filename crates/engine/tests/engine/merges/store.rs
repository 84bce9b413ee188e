//! A test helper for the disk engine. `Store` opens a learner's data directory, and drives writes,
//! checkpoints and merges as the learner's daemon would.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, channel};

use bytes::{Bytes, BytesMut};
use lsm_tree::coding::Decode;
use lsm_tree::table::block::Header;
use synod_engine::checkpoint_files::{self, CheckpointFiles};
use synod_engine::lsm::{OpenedDataDir, open_stores};
use synod_engine::{CheckpointStep, CheckpointWriter, DiskSnapshot, DiskStorage, Options};
use synod_journal::Directory;
use synod_protocol::cluster::Limits;
use synod_protocol::command::{BatchBuilder, BatchHeader, Call, Command, KeyMetadata, Operation, SessionId};
use synod_protocol::{ClusterId, ClusterVersion, LearnerId, Revision, Slot};
use synod_store::{Cursor, MemoryStorage, SnapshotLoader, StateMachine, Storage};
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// Tables of 64 KiB.
pub(super) const SMALL: Options =
    Options { cache_bytes: 1 << 20, spill_bytes: 1 << 30, most_overlay_bytes: 1 << 18 };

#[derive(Clone, Copy, Debug)]
pub(crate) enum Content {
    Random,
    /// It shrinks to about half, as Kubernetes' objects do.
    Json,
}

pub(crate) fn folder(name: &str) -> PathBuf {
    Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("merges-{name}-{}", std::process::id()))
}

pub(crate) struct Store {
    folder: PathBuf,
    options: Options,
    version: ClusterVersion,
    opened: OpenedDataDir,
}

impl Store {
    pub(crate) fn open(folder: &Path, options: Options, version: ClusterVersion) -> Store {
        let opened =
            open_stores(Directory::open(folder).unwrap(), LearnerId(1), Limits::default(), options).unwrap();
        assert_eq!(opened.set_aside, None, "I10: the state is lost");

        // From version 6 on, the session's id couldn't be foreseen.
        let mut store = Store { folder: folder.into(), options, version: ClusterVersion::V5, opened };
        if store.opened.machine.applied() == Slot::ZERO {
            store.apply(Command::Open { nonce: 1 });
        }
        Store { version, ..store }
    }

    fn load_into<S: Storage>(&self, storage: S) -> StateMachine<S> {
        let mut loader = SnapshotLoader::new(Limits::default(), storage);
        loader.push_chunk(&self.state()).unwrap();
        loader.finish().unwrap()
    }

    /// A new learner that has fetched this state, and has no checkpoint yet.
    pub(super) fn joined(&self, folder: &Path, options: Options) -> Store {
        let mut store = Store::open(folder, options, self.version);
        store.opened.machine = self.load_into(store.opened.machine.into_storage());
        store
    }

    /// A learner that has converted a checkpoint of this state.
    pub(super) fn converted(&self, folder: &Path) -> Store {
        let options = checkpoint_files::Options::new(LearnerId(1), Limits::default(), 1);
        let (mut files, _) = CheckpointFiles::open(Directory::open(folder).unwrap(), options).unwrap();
        crate::conversion::save(&mut files, &mut self.load_into(MemoryStorage::default()));
        drop(files);
        Store::open(folder, self.options, self.version)
    }

    pub(crate) fn reopen(self) -> Store {
        drop(self.opened);
        Store::open(&self.folder, self.options, self.version)
    }

    pub(crate) fn remove(self) {
        drop(self.opened);
        // Merged tables may vanish meanwhile.
        let _ = fs::remove_dir_all(self.folder);
    }

    pub(super) fn merge_in_background(&mut self) {
        self.opened.stores.merge_in_background();
    }

    fn apply(&mut self, command: Command<'_>) {
        let mut batch = BatchBuilder::default();
        batch.push(&command);
        let header = BatchHeader { time_us: 0, rules: self.version.into() };
        let machine = &mut self.opened.machine;
        machine
            .apply(machine.applied().next(), &header.prepend_to(&[batch.finish().0], &mut BytesMut::new()));
    }

    fn call(&mut self, operation: Operation<&[u8]>) {
        let session = SessionId { slot: Slot(1), position: 1 };
        let sequence = self.opened.machine.applied().0;
        self.apply(Command::Call(Call { session, sequence, lowest: sequence, operation }));
    }

    fn set(&mut self, key: u64, value: Option<&[u8]>) {
        let key = &key.to_be_bytes()[..];
        let before = self.opened.machine.revision();
        self.call(value.map_or(Operation::Delete { key }, |value| Operation::Put { key, value }));
        assert!(self.opened.machine.revision() > before, "the call was refused");
    }

    /// Restores a key with an empty value.
    pub(super) fn restore(&mut self, key: &[u8]) {
        let stamp = KeyMetadata { created: Revision(1), modified: Revision(1), version: 1 };
        self.call(Operation::Restore { key, value: b"", stamp, backup: 1 });
        assert!(self.opened.machine.get(key).is_some(), "the call was refused");
    }

    /// Writes a checkpoint that began before `meanwhile`.
    pub(super) fn save_around(&mut self, meanwhile: impl FnOnce(&mut Store)) {
        let snapshot = self.opened.machine.checkpoint();
        let slot = snapshot.applied();
        meanwhile(self);

        let OpenedDataDir { machine, stores, .. } = &mut self.opened;
        let mut step = stores.begin(snapshot, ClusterId(7), false).unwrap();
        while let CheckpointStep::Wrote(_) = step {
            step = stores.step().unwrap();
        }
        assert_eq!(step, CheckpointStep::Over(Some(slot)));
        machine.checkpoint_done();
    }

    pub(crate) fn put(&mut self, key: u64, content: Content, bytes: usize) {
        let mut value = Vec::with_capacity(bytes + 100);
        while value.len() < bytes {
            let number = xxh3_64_with_seed(&value.len().to_le_bytes(), self.opened.machine.applied().0);
            match content {
                Content::Random => value.extend_from_slice(&number.to_le_bytes()),
                Content::Json => {
                    value.extend_from_slice(format!(r#"{{"uid":"{number:016x}","ready":true}},"#).as_bytes())
                }
            }
        }
        self.set(key, Some(&value[..bytes]));
    }

    pub(crate) fn delete(&mut self, key: u64) {
        self.set(key, None);
    }

    pub(super) fn upgrade(&mut self) {
        self.version = ClusterVersion::V6;
        self.delete(0);
    }

    /// Writes a checkpoint, and merges nothing.
    pub(crate) fn save(&mut self) {
        self.save_around(|_| {});
    }

    pub(super) fn tidy(&mut self) {
        while self.opened.stores.tidy().unwrap() {}
    }

    pub(super) fn review(&mut self) {
        self.opened.stores.request_review();
        self.tidy();
    }

    /// The reply says whether there was room.
    pub(super) fn begin_defragmentation(&mut self) -> Receiver<bool> {
        let (reply, had_room) = channel();
        self.opened.stores.request_defragmentation(reply);
        self.opened.stores.tidy().unwrap();
        had_room
    }

    /// Returns whether there was room.
    pub(super) fn defragment(&mut self) -> bool {
        let had_room = self.begin_defragmentation();
        self.tidy();
        had_room.try_recv().unwrap()
    }

    /// Takes a snapshot, and returns a function that reads all of it.
    pub(super) fn pin(&self) -> impl Fn() -> Bytes + use<> {
        let snapshot = self.opened.machine.snapshot();
        move || snapshot.chunk(&Cursor::start(), u64::MAX).bytes
    }

    pub(crate) fn keys(&self) -> DiskSnapshot {
        DiskStorage::snapshot(self.opened.machine.storage())
    }

    pub(crate) fn state(&self) -> Bytes {
        self.pin()()
    }

    pub(super) fn tables(&self) -> Vec<PathBuf> {
        tables(&self.folder)
    }

    pub(super) fn file_bytes(&self) -> u64 {
        self.tables().iter().filter_map(|table| Some(table.metadata().ok()?.len())).sum()
    }

    /// The number that `owner` begins with.
    pub(super) fn format(&self) -> u8 {
        fs::read(self.folder.join("owner")).unwrap()["format ".len()] - b'0'
    }

    /// The header of each table's first block.
    pub(super) fn first_blocks(&self) -> impl Iterator<Item = Header> {
        self.tables()
            .into_iter()
            .map(|table| Header::decode_from(&mut fs::File::open(table).unwrap()).unwrap())
    }

    /// The tables whose first block has another length on disk than in memory.
    pub(super) fn compressed_tables(&self) -> usize {
        self.first_blocks().filter(|it| it.data_length != it.uncompressed_length).count()
    }
}

/// The files of the tables in a learner's directory, in order.
pub(super) fn tables(folder: &Path) -> Vec<PathBuf> {
    let mut tables =
        Vec::from_iter(folder.join("store-1/tables").read_dir().unwrap().map(|it| it.unwrap().path()));
    tables.sort();
    tables
}
