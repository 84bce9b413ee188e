//! Scenarios that run both engines side by side.

use std::cell::Cell;
use std::ops::{Bound, ControlFlow};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use synod_engine::{DiskSnapshot, DiskStorage, EngineError, Options, open};
use synod_protocol::cluster::Limits;
use synod_protocol::command::{KeyMetadata, Record, SessionId};
use synod_protocol::message::WatchEvent;
use synod_protocol::txn::StepResult;
use synod_protocol::{Revision, Slot, Value};
use synod_store::{
    ApplyObserver, Change, Cursor, MemoryStorage, RecordRef, Snapshot, SnapshotLoader, StateMachine,
    StateSnapshot, Storage, TxnResults,
};

use super::support::{LIMITS, Log, Random};

thread_local! {
    static RUNS: Cell<u64> = const { Cell::new(0) };
}

/// How many stores were opened since the last call.
pub(crate) fn take_open_count() -> u64 {
    RUNS.take()
}

const SMALL: Options = Options { cache_bytes: 1 << 20, spill_bytes: 2_000, most_overlay_bytes: 1 << 30 };

/// An empty folder, which is removed when the test has passed.
struct Folder(PathBuf);

impl Folder {
    fn new(name: &str) -> Folder {
        let path = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!(
            "{name}-{}-{:?}",
            std::process::id(),
            std::thread::current().id()
        ));
        let _ = std::fs::remove_dir_all(&path);
        Folder(path)
    }

    fn open(&self) -> StateMachine<DiskStorage> {
        RUNS.set(RUNS.get() + 1);
        open(&self.0, LIMITS, SMALL).expect("I10: a store that was kept opens again")
    }
}

impl Drop for Folder {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            let _ = std::fs::remove_dir_all(&self.0);
        }
    }
}

fn chunks<T: Snapshot>(snapshot: &StateSnapshot<T>, max_bytes: u64) -> Vec<Bytes> {
    let (mut chunks, mut at) = (Vec::new(), Some(Cursor::start()));
    while let Some(cursor) = at {
        let chunk = snapshot.chunk(&cursor, max_bytes);
        chunks.push(chunk.bytes);
        at = chunk.next;
    }
    chunks
}

fn assert_equal(disk: &StateMachine<DiskStorage>, memory: &StateMachine<MemoryStorage>) {
    assert_eq!(
        (disk.applied(), disk.state_hash(), disk.revision()),
        (memory.applied(), memory.state_hash(), memory.revision()),
        "the engines went different ways"
    );
    assert_eq!(disk.storage().len(), memory.storage().len(), "the engines hold different numbers of keys");
    memory.snapshot().keys().scan(Bound::Unbounded, |key, record| {
        assert_eq!(disk.get(key), Some(record.to_record()), "the engines hold different records");
        ControlFlow::Continue(())
    });
    assert!(chunks(&disk.snapshot(), 300) == chunks(&memory.snapshot(), 300), "snapshots differ");
    assert_eq!(sizes(disk.storage().snapshot()), sizes(memory.storage().snapshot()), "the key index differs");
}

fn sizes(keys: impl Snapshot) -> Vec<(Vec<u8>, KeyMetadata, usize)> {
    let mut all = Vec::new();
    keys.without_values().scan(Bound::Unbounded, |key, record| {
        all.push((key.to_vec(), record.stamp, record.value.len()));
        ControlFlow::Continue(())
    });
    all
}

/// What changes, and what transactions read.
#[derive(Default, PartialEq)]
struct Seen(Vec<WatchEvent>, Vec<StepResult>);

impl ApplyObserver for Seen {
    fn see(&mut self, Change { revision, key, before, after, leases }: Change<'_>) {
        let record = |(record, lease): (Option<RecordRef<'_>>, _)| {
            record.map(|record| Record { lease, ..record.to_record() })
        };
        let [before, after] = [(before, leases[0]), (after, leases[1])].map(record);
        self.0.push(WatchEvent { revision, key: Bytes::copy_from_slice(key), before, after });
    }

    fn compact(&mut self, _revision: Revision) {}

    fn awaits(&self, _session: SessionId) -> bool {
        true
    }

    fn done(&mut self, TxnResults { steps, .. }: TxnResults) {
        self.1.extend(steps);
    }
}

/// Both engines, the log so far, and a checkpoint under way.
struct Replicas {
    folder: Folder,
    disk: Option<StateMachine<DiskStorage>>,
    memory: StateMachine<MemoryStorage>,
    log: Vec<(Slot, Value)>,
    begun: Option<StateSnapshot<DiskSnapshot>>,
    checkpointed: Slot,
}

impl Replicas {
    fn apply(&mut self, slot: Slot, value: Value) {
        let (mut by_disk, mut by_memory) = (Seen::default(), Seen::default());
        let disk = self.disk.as_mut().unwrap().apply_observed(slot, &value, &mut by_disk);
        let memory = self.memory.apply_observed(slot, &value, &mut by_memory);
        assert!((disk, by_disk) == (memory, by_memory), "S7: the engines answer differently");
        self.log.push((slot, value));
    }

    fn begin(&mut self) {
        let disk = self.disk.as_mut().unwrap();
        self.begun.get_or_insert_with(|| disk.checkpoint());
    }

    fn write_checkpoint(&mut self, is_acknowledged: bool) {
        let Some(snapshot) = self.begun.take() else { return };
        let disk = self.disk.as_mut().unwrap();
        disk.storage().flusher().write_checkpoint(&snapshot).unwrap();
        disk.storage().flusher().compact().unwrap();
        self.checkpointed = snapshot.applied();
        drop(snapshot);
        if is_acknowledged {
            disk.checkpoint_done();
        } else {
            // The process ends here.
            self.restart();
        }
    }

    /// Opens the store again, and applies the log after its checkpoint.
    fn restart(&mut self) {
        (self.begun, self.disk) = (None, None);
        let mut disk = self.folder.open();
        assert_eq!(disk.applied(), self.checkpointed, "I10: it opens at its last checkpoint");
        for (slot, value) in &self.log[self.checkpointed.0 as usize..] {
            disk.apply(*slot, value);
        }
        assert_eq!(
            disk.state_hash(),
            self.memory.state_hash(),
            "S7: what was learned again is another state"
        );
        self.disk = Some(disk);
    }
}

/// Applies a random log to both engines, with checkpoints, restarts and snapshots at random
/// moments.
pub(crate) fn a_random_log(seed: u64) {
    let folder = Folder::new(&format!("side-by-side-{seed}"));
    let disk = Some(folder.open());
    let memory = StateMachine::new(LIMITS, MemoryStorage::default());
    let mut replicas =
        Replicas { folder, disk, memory, log: Vec::new(), begun: None, checkpointed: Slot::ZERO };
    let (mut log, mut random) = (Log::new(seed), Random::new(!seed));
    let mut older: Option<(StateSnapshot<DiskSnapshot>, StateMachine<MemoryStorage>)> = None;
    for _ in 0..400 {
        let (slot, value) = log.slot();
        replicas.apply(slot, value);
        match random.below(40) {
            0..3 => replicas.begin(),
            3 | 4 => replicas.write_checkpoint(true),
            5 => {
                older = None;
                replicas.write_checkpoint(false);
            }
            6 => {
                older = None;
                replicas.restart();
            }
            7 => assert_equal(replicas.disk.as_ref().unwrap(), &replicas.memory),
            8 => older = Some((replicas.disk.as_ref().unwrap().snapshot(), replicas.memory.clone())),
            9 => {
                // A snapshot never changes. The changes since are right, however many checkpoints
                // there were.
                let Some((snapshot, then)) = older.take() else { continue };
                assert!(chunks(&snapshot, 300) == chunks(&then.snapshot(), 300), "a snapshot has changed");
                let now = replicas.disk.as_ref().unwrap().snapshot();
                let mut loader = SnapshotLoader::on_top_of(then);
                loader
                    .push_chunk(
                        &now.delta_since(&snapshot.delta_base()).chunk(&Cursor::start(), u64::MAX).bytes,
                    )
                    .unwrap();
                assert_eq!(loader.finish().unwrap(), replicas.memory);
            }
            _ => {}
        }
    }
    assert_equal(replicas.disk.as_ref().unwrap(), &replicas.memory);
    drop(older);
    replicas.restart();
    assert_equal(replicas.disk.as_ref().unwrap(), &replicas.memory);
}

/// A snapshot never changes, though many checkpoints merge the tree's tables.
pub(crate) fn a_pinned_snapshot() {
    let folder = Folder::new("held");
    let (mut disk, mut memory) = (folder.open(), StateMachine::new(LIMITS, MemoryStorage::default()));
    let (mut log, mut pinned) = (Log::new(3), Vec::new());
    for _ in 0..20 {
        for _ in 0..20 {
            let (slot, value) = log.slot();
            disk.apply(slot, &value);
            memory.apply(slot, &value);
        }
        let snapshot = disk.checkpoint();
        disk.storage().flusher().write_checkpoint(&snapshot).unwrap();
        disk.checkpoint_done();
        drop(snapshot);
        pinned.push((disk.snapshot(), chunks(&memory.snapshot(), 300)));
        // Dropping a delta base must not unpin the tables of its snapshot.
        pinned.iter().for_each(|(snapshot, _)| drop(snapshot.delta_base()));
        disk.storage().flusher().compact().unwrap();
        assert!(
            pinned.iter().all(|(snapshot, then)| chunks(snapshot, 300) == *then),
            "S7: a snapshot has changed"
        );
    }
}

fn filled(name: &str, slots: u64) -> (Folder, StateMachine<MemoryStorage>) {
    let folder = Folder::new(name);
    let mut log = Log::new(1);
    let mut memory = StateMachine::new(LIMITS, MemoryStorage::default());
    for _ in 0..slots {
        let (slot, value) = log.slot();
        memory.apply(slot, &value);
    }
    (folder, memory)
}

/// Builds a state from the other engine's snapshot.
pub(crate) fn loaded_from_a_snapshot() {
    let (folder, memory) = filled("built", 300);
    let chunks = chunks(&memory.snapshot(), 200);
    let build = || {
        let mut loader = SnapshotLoader::with_stored_keys(LIMITS, open_storage(&folder));
        chunks.iter().for_each(|chunk| loader.push_chunk(chunk).unwrap());
        loader.finish().unwrap()
    };
    drop(build());
    assert_eq!(folder.open().storage().len(), 0, "keys without a checkpoint are no state");
    let mut disk = build();
    assert!(disk.storage().overlay_bytes() <= 2 * SMALL.spill_bytes, "keys are spilled as they come");
    let snapshot = disk.checkpoint();
    disk.storage().flusher().write_checkpoint(&snapshot).unwrap();
    disk.checkpoint_done();
    drop((snapshot, disk));
    assert_equal(&folder.open(), &memory);
}

fn open_storage(folder: &Folder) -> DiskStorage {
    folder.open().into_storage()
}

/// Limits under which a store can't be opened.
pub(crate) fn refused_limits() {
    let folder = Folder::new("limits");
    let mut disk = folder.open();
    let snapshot = disk.checkpoint();
    disk.storage().flusher().write_checkpoint(&snapshot).unwrap();
    drop((snapshot, disk));
    let other = Limits { sessions: 9, ..LIMITS };
    assert!(matches!(open(&folder.0, other, SMALL), Err(EngineError::Image(_))));
    let long = Limits { key_bytes: 65_537, ..LIMITS };
    assert!(matches!(open(&folder.0, long, SMALL), Err(EngineError::KeysTooLong { .. })));
}

/// The overlay reaches its limit, until a checkpoint is durable.
pub(crate) fn full_until_checkpointed() {
    let folder = Folder::new("side-by-side-full");
    let options = Options { most_overlay_bytes: 4_000, ..SMALL };
    let mut disk = open(&folder.0, LIMITS, options).unwrap();
    let mut log = Log::new(9);
    let apply = |disk: &mut StateMachine<DiskStorage>, log: &mut Log| {
        let (slot, value) = log.slot();
        disk.apply(slot, &value);
    };
    let write_checkpoint = |disk: &mut StateMachine<DiskStorage>| {
        let snapshot = disk.checkpoint();
        disk.storage().flusher().write_checkpoint(&snapshot).unwrap();
        disk.checkpoint_done();
    };
    (0..500).for_each(|_| apply(&mut disk, &mut log));
    assert!(!disk.storage().is_full(), "what belongs to no checkpoint is written down as it comes");
    write_checkpoint(&mut disk);
    for _ in 0..3 {
        assert!(!disk.storage().is_full());
        while !disk.storage().is_full() {
            assert!(disk.storage().overlay_bytes() < 4_000);
            apply(&mut disk, &mut log);
        }
        // If a checkpoint fails, its writes stay in memory.
        disk.checkpoint();
        assert!(disk.storage().is_full());
        write_checkpoint(&mut disk);
    }
}
