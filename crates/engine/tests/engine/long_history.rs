//! A history that retains changes by their age, and its packed pages.

mod backfill;
mod index;

use std::collections::BTreeMap;
use std::fs;
use std::io::Result;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use synod_engine::history::{HISTORY_DIR, HistoryFiles};
use synod_journal::directory::folder::Folder;
use synod_journal::{Capacity, Directory, Disk};
use synod_protocol::command::{KeyMetadata, Record};
use synod_protocol::message::WatchEvent;
use synod_protocol::random::Random;
use synod_protocol::{ClusterVersion, Revision, Slot};
use synod_store::history::{History, HistoryPosition, HistoryReadError};
use synod_store::{Change, HistoryEntry, RecordRef};

use crate::scrub::{assert_notices_changes, passes};

const BUDGET: u64 = 100_000;
const CHAIN: u64 = 7;
const LARGE_DISK: Capacity = Capacity::UNKNOWN;

/// A folder on a disk of a given size.
#[derive(Clone)]
struct SizedFolder(Folder, Capacity);

impl Disk for SizedFolder {
    type File = <Folder as Disk>::File;

    fn names(&self) -> Result<Vec<String>> {
        self.0.names()
    }
    fn open(&mut self, name: &str) -> Result<Self::File> {
        self.0.open(name)
    }
    fn create(&mut self, name: &str) -> Result<Self::File> {
        self.0.create(name)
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
        self.1
    }
}

/// A history with one revision per slot, and all changes that it was given.
struct Fixture {
    path: PathBuf,
    _locked: Directory,
    disk: SizedFolder,
    history: History,
    files: Arc<HistoryFiles<SizedFolder>>,
    records: BTreeMap<u8, Record>,
    events: Vec<WatchEvent>,
}

fn open(disk: &SizedFolder, end: HistoryPosition) -> (History, Arc<HistoryFiles<SizedFolder>>) {
    let state = (end.spot.0.previous(), CHAIN);
    let (files, resume) = HistoryFiles::open(disk.clone(), state, BUDGET, || {}).expect("it opens");
    let (mut history, files) = (History::new(end, BUDGET), Arc::new(files.retaining_for(600)));
    history.attach_store(files.clone(), resume);
    (history, files)
}

impl Fixture {
    fn new(name: &str, capacity: Capacity) -> Fixture {
        let path = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("{name}-{}", std::process::id()));
        let _locked = Directory::open(&path).expect("the directory is new");
        let disk = SizedFolder(Folder(path.join(HISTORY_DIR)), capacity);
        let (history, files) = open(&disk, HistoryPosition::after_slot(Slot::ZERO, Revision::ZERO));
        Fixture { path, _locked, disk, history, files, records: BTreeMap::new(), events: Vec::new() }
    }

    /// Changes a key at the revision of the current slot.
    fn change(&mut self, key: u8, value: Option<Vec<u8>>) {
        let (revision, before) = (Revision(self.history.end_position().spot.0.0), self.records.remove(&key));
        let (created, version) =
            before.as_ref().map_or((revision, 1), |it| (it.stamp.created, it.stamp.version + 1));
        let stamp = KeyMetadata { created, modified: revision, version };
        let after = value.map(|value| Record { stamp, value: value.into(), lease: None });
        self.history.append(HistoryEntry::Change(Change {
            revision,
            key: &[key],
            before: before.as_ref().map(RecordRef::of),
            after: after.as_ref().map(RecordRef::of),
            leases: [None; 2],
        }));
        self.records.extend(after.clone().map(|after| (key, after)));
        self.events.push(WatchEvent { revision, key: Bytes::from(vec![key]), before, after });
    }

    /// Appends this many updates of 2,000 bytes each, and writes them at the time `now_s`.
    fn update(&mut self, count: u64, now_s: u64) {
        for _ in 0..count {
            self.change(0, Some(vec![self.events.len() as u8; 970]));
            self.history.end_slot();
        }
        self.history.close_page(CHAIN);
        (0..20).for_each(|_| self.files.write(now_s).expect("the disk is sound"));
    }

    fn restart(&mut self) {
        self.history.close_page(CHAIN);
        self.files.write(0).expect("the disk is sound");
        (self.history, self.files) = open(&self.disk, self.history.end_position());
    }

    fn paths(&self) -> Vec<PathBuf> {
        let mut names = self.disk.names().expect("the disk is sound");
        names.sort();
        names.iter().map(|name| self.disk.0.0.join(name)).collect()
    }

    fn disk_bytes(&self) -> u64 {
        self.paths().iter().map(|path| path.metadata().expect("the file exists").len()).sum()
    }

    /// Whether the changes after a revision are there. They must be the right ones.
    fn has(&self, after: u64) -> bool {
        let mut expected = self.events.iter().filter(|event| event.revision.0 > after);
        let read = self.history.changes(Revision(after), u64::MAX, &mut |_, change| {
            assert!(expected.next() == Some(&change.to_event()), "D9: another change at {}", change.revision);
            ControlFlow::Continue(())
        });
        assert_ne!(read, Err(HistoryReadError::Failed));
        read.is_ok() && expected.next().is_none()
    }
}

impl Drop for Fixture {
    fn drop(&mut self) {
        let _tried = fs::remove_dir_all(&self.path);
    }
}

#[test]
fn young_changes_stay_beyond_the_budget_until_they_are_old_or_compacted() {
    let mut fixture = Fixture::new("young", LARGE_DISK);
    (0..5).for_each(|minute| fixture.update(200, 60 * minute));
    fixture.update(0, 599);
    assert!(fixture.has(0), "ten minutes are retained");
    fixture.update(0, 720);
    assert!(!fixture.has(300) && fixture.has(600), "older changes expire, also without a write");
    fixture.history.compact(Revision(801));
    let before = fixture.disk_bytes();
    fixture.update(0, 720);
    assert!(fixture.has(800) && fixture.disk_bytes() < before * 3 / 4, "a compaction frees the disk");
    fixture.restart();
    fixture.update(0, 720);
    assert!(fixture.has(800));
    fixture.update(100, 100_000);
    fixture.update(0, 200_000);
    assert!(fixture.has(1_050) && !fixture.has(900), "the budget is retained at any age");
}

#[test]
fn young_changes_take_at_most_an_eighth_of_the_disk_and_no_more_than_is_free() {
    for (total_bytes, free_bytes) in [(4_000_000, 4_000_000), (u64::MAX, 500_000)] {
        let mut fixture = Fixture::new("bounded", Capacity { total_bytes, free_bytes });
        (0..20).for_each(|_| fixture.update(50, 0));
        assert!(fixture.has(800) && fixture.disk_bytes() <= 500_000, "{} bytes", fixture.disk_bytes());
    }
}

#[test]
fn d14_the_changes_that_a_list_needs_stay_at_any_age_while_the_disk_has_room() {
    for (capacity, stays) in
        [(LARGE_DISK, true), (Capacity { total_bytes: 4_000_000, free_bytes: 4_000_000 }, false)]
    {
        let mut fixture = Fixture::new("listed", capacity);
        fixture.history.keep_for_lists(Some(Revision(100)));
        (0..20).for_each(|hour| fixture.update(50, 3_600 * hour));
        fixture.history.compact(Revision(101));
        fixture.update(0, 100_000);
        assert_eq!(fixture.has(100), stays, "D14");
        fixture.history.keep_for_lists(None);
        fixture.update(0, 100_000);
        assert!(!fixture.has(100));
    }
}

#[test]
fn d9_packed_pages_follow_plain_ones_and_return_every_change() {
    for seed in 0..4 {
        println!("seed {seed}");
        let (mut fixture, mut random) = (Fixture::new("packed", LARGE_DISK), Random::new(seed));
        for slot in 0..900 {
            fixture.files.set_cluster_version(Some(if slot < 100 {
                ClusterVersion::V2
            } else {
                ClusterVersion::V3
            }));
            // Phases of small values make pages that the packer skips.
            let lengths = if slot / 150 % 3 == 2 { [0, 9, 9, 90] } else { [0, 600, 3_000, 3_000] };
            for _ in 0..=random.bits() % 4 {
                let (key, byte) = (random.bits() as u8 % 5, random.bits() as u8);
                let mut value = fixture.records.get(&key).map_or(Vec::new(), |it| it.value.to_vec());
                let at = random.bits() as usize % (value.len() + 1);
                match random.bits() % 5 {
                    0 if fixture.records.contains_key(&key) => fixture.change(key, None),
                    1 => {}
                    2 => value.insert(at, byte),
                    _ => value = (0..lengths[at % 4]).map(|at: usize| (at / 3) as u8 ^ byte).collect(),
                }
                fixture.change(key, Some(value));
            }
            fixture.history.end_slot();
            match random.bits() % 200 {
                0 => fixture.restart(),
                1..20 => fixture.files.write(0).unwrap(),
                _ => {}
            }
        }
        fixture.restart();
        assert!([0, 99, 555].into_iter().all(|after| fixture.has(after)), "D9: seed {seed}");
    }
}

#[test]
fn from_cluster_version_3_on_an_update_writes_its_value_once_and_damage_is_found() {
    let bytes = [ClusterVersion::V2, ClusterVersion::V3].map(|version| {
        let mut fixture = Fixture::new("halved", LARGE_DISK);
        fixture.files.set_cluster_version(Some(version));
        fixture.update(400, 0);
        let (bytes, first) = (fixture.disk_bytes(), fixture.paths().remove(0));
        let sound = fs::read(&first).unwrap();
        assert_eq!(sound.starts_with(b"SYNODPG1"), version == ClusterVersion::V2);
        for at in (0..40).chain((40..sound.len()).step_by(4_999)).chain(sound.len() - 24..sound.len()) {
            let mut damaged = sound.clone();
            damaged[at] ^= 1 << (at % 8);
            fs::write(&first, damaged).unwrap();
            (fixture.history, fixture.files) = open(&fixture.disk, fixture.history.end_position());
            assert!(!fixture.has(0) && fixture.has(390), "I12: byte {at}");
        }
        bytes
    });
    assert!(bytes[1] < bytes[0] * 6 / 10, "{bytes:?}");
}

#[test]
fn i12_a_scrub_checks_the_pages_in_use_while_the_history_grows_and_expires() {
    for version in [ClusterVersion::V2, ClusterVersion::V3] {
        let mut fixture = Fixture::new("scrubbed", LARGE_DISK);
        fixture.files.set_cluster_version(Some(version));
        for hour in 0..40 {
            let targets = fixture.files.scrub_targets();
            fixture.update(3, 3_600 * hour);
            for target in targets {
                assert!(passes(&fixture.path, &target) || !fixture.files.on_corrupt_file(&target.name));
            }
        }
        assert_notices_changes(&fixture.path, fixture.files.scrub_targets().last().unwrap());

        // A crash leaves a torn page behind the checkpoint.
        let last = fixture.paths().pop().unwrap();
        fs::write(&last, [fs::read(&last).unwrap(), vec![7; 500]].concat()).unwrap();
        (fixture.history, fixture.files) = open(&fixture.disk, fixture.history.end_position());
        let targets = fixture.files.scrub_targets();
        assert!(targets.iter().all(|target| passes(&fixture.path, target)));

        assert_notices_changes(&fixture.path, &targets[1]);
        assert!(fixture.files.on_corrupt_file(&targets[1].name));
        assert_eq!(fixture.files.scrub_targets().len(), targets.len() - 2);
    }
}
