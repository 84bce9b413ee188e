//! Backpressure from the history's writer: a slow disk slows the learner, and one that is full or
//! hangs doesn't stop it (I23).

use std::cell::{Cell, RefCell};
use std::io::{ErrorKind, Result};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use synod_engine::history::{HISTORY_DIR, HistoryFiles};
use synod_journal::directory::folder::Folder;
use synod_journal::{Capacity, Directory, Disk};
use synod_protocol::{Revision, Slot};
use synod_store::history::{HistoryPosition, HistoryStore, Page, PageHeader, ResumeState};

thread_local! {
    static FILES: RefCell<Option<Arc<HistoryFiles<SmallDisk>>>> = const { RefCell::new(None) };
    /// Milliseconds for which the learner has paused.
    static PAUSED_MS: Cell<u64> = const { Cell::new(0) };
    /// The writer gets to run after this many of them.
    static WRITES_AT_MS: Cell<u64> = const { Cell::new(0) };
    static FREE_BYTES: Cell<u64> = const { Cell::new(0) };
}

#[derive(Clone)]
struct SmallDisk(Folder);

impl Disk for SmallDisk {
    type File = <Folder as Disk>::File;

    fn names(&self) -> Result<Vec<String>> {
        self.0.names()
    }
    fn open(&mut self, name: &str) -> Result<Self::File> {
        self.0.open(name)
    }
    fn create(&mut self, name: &str) -> Result<Self::File> {
        if FREE_BYTES.get() == 0 { Err(ErrorKind::StorageFull.into()) } else { self.0.create(name) }
    }
    fn rename(&mut self, from: &str, to: &str) -> Result<()> {
        self.0.rename(from, to)
    }
    fn remove(&mut self, name: &str) -> Result<()> {
        self.0.remove(name)
    }
    fn sync_directory(&mut self) -> Result<()> {
        self.0.sync_directory()
    }
    fn capacity(&self) -> Capacity {
        let mut capacity = self.0.capacity();
        (capacity.total_bytes, capacity.free_bytes) = (1 << 40, FREE_BYTES.get());
        capacity
    }
}

fn pause(duration: Duration) {
    PAUSED_MS.set(PAUSED_MS.get() + duration.as_millis() as u64);
    if PAUSED_MS.get() == WRITES_AT_MS.get() {
        let _failed = FILES.with_borrow(|files| files.as_ref().unwrap().write(0));
    }
}

/// Appends 80 pages of 1 MiB at once. Returns the pauses in milliseconds, whether the first page is
/// still there, and the number of truncations.
fn burst(has_archive: bool, writes_at_ms: u64, free_bytes: u64) -> (u64, bool, u64) {
    let path = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("slow-past-{}", std::process::id()));
    let (_locked, disk) = (Directory::open(&path).unwrap(), SmallDisk(Folder(path.join(HISTORY_DIR))));
    let files =
        Arc::new(HistoryFiles::open(disk, (Slot::ZERO, 0), 1 << 30, || {}).unwrap().0.pausing_with(pause));
    FILES.set(Some(Arc::clone(&files)));
    PAUSED_MS.set(0);
    WRITES_AT_MS.set(writes_at_ms);
    FREE_BYTES.set(free_bytes);
    if has_archive {
        files.hold(1, Slot::FIRST);
    }
    let (body, at) =
        (Bytes::from(vec![0; 1 << 20]), |slot| HistoryPosition::after_slot(Slot(slot), Revision(slot)));
    for slot in 0..80 {
        let bytes = (PageHeader::BYTES + body.len()) as u64;
        let head = PageHeader { from: at(slot), to: at(slot + 1), bookmark: ResumeState::default(), bytes };
        files.put(Page { head, body: body.clone() });
        assert!(slot != 40 || files.is_congested(0), "the apply loop should stall first");
    }
    std::fs::remove_dir_all(&path).unwrap();
    (PAUSED_MS.get(), files.first() == Some(at(0)), files.truncations())
}

#[test]
fn i23_a_slow_writer_is_waited_for_but_not_a_full_or_hanging_disk() {
    assert_eq!(burst(true, 20_000, 1 << 39), (20_000, true, 0), "I23: slow");
    assert_eq!(burst(false, 1_000, 1 << 39), (1_000, true, 0), "slow, without an archive");
    assert_eq!(burst(true, 5, 0), (5, false, 1), "full");
    assert_eq!(burst(true, u64::MAX, 1 << 39), (29_999, false, 1), "it hangs");
    assert_eq!(burst(false, u64::MAX, 1 << 39), (1_999, false, 1), "it hangs, without an archive");
}
