//! Many deleted keys: scans do little at a time, and the space comes back.

use std::collections::BTreeMap;
use std::ops::{Bound, ControlFlow, Range};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use synod_engine::{DiskSnapshot, DiskStorage, Options, open};
use synod_protocol::command::KeyMetadata;
use synod_protocol::message::KeyRange;
use synod_protocol::{ClusterVersion, Revision};
use synod_store::{Snapshot, Storage};

use crate::merges::store::{Content, Store, folder};
use crate::support::{LIMITS, Random, seeds};

/// Tables of about 64 keys. Without a checkpoint, `relieve` writes and merges them.
const OPTIONS: Options = Options { cache_bytes: 1 << 20, spill_bytes: 1 << 30, most_overlay_bytes: 1 << 18 };

/// A storage, and the first byte of each value that it should have.
struct Both {
    folder: PathBuf,
    disk: DiskStorage,
    model: BTreeMap<u64, u8>,
}

impl Both {
    fn filled(name: &str) -> Both {
        let folder = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("{name}-{}", std::process::id()));
        let disk = open(&folder, LIMITS, OPTIONS).unwrap().into_storage();
        let mut both = Both { folder, disk, model: BTreeMap::new() };
        for part in 0..30 {
            (100 * part..100 * part + 100).for_each(|key| both.put(key, 0));
            both.tidy();
        }
        both
    }

    fn put(&mut self, key: u64, value: u8) {
        let stamp = KeyMetadata { created: Revision(1), modified: Revision(1), version: 1 };
        self.disk.put(&key.to_be_bytes(), &[value; 1_000], |_| stamp);
        self.model.insert(key, value);
    }

    fn delete(&mut self, keys: Range<u64>, as_range: bool) {
        for key in keys.clone() {
            assert_eq!(self.disk.delete(&key.to_be_bytes(), |_| {}), self.model.remove(&key).is_some());
        }
        if as_range {
            self.disk.emptied(KeyRange {
                first: &keys.start.to_be_bytes()[..],
                end: Some(&keys.end.to_be_bytes()[..]),
            });
        }
    }

    fn tidy(&mut self) {
        self.disk.relieve();
        while self.disk.flusher().compact().unwrap() {}
    }

    fn file_bytes(&self) -> u64 {
        let files = std::fs::read_dir(self.folder.join("tables")).unwrap();
        files.map(|file| file.unwrap().metadata().unwrap().len()).sum()
    }
}

impl Drop for Both {
    fn drop(&mut self) {
        let _removed = std::fs::remove_dir_all(&self.folder);
    }
}

/// Compares all keys, read in slices of 50 kB. Returns the number of slices.
fn slices(snapshot: &DiskSnapshot, model: &BTreeMap<u64, u8>) -> u64 {
    let (mut expected, mut passed, mut slices) = (model.iter(), None::<Bytes>, 0);
    while slices == 0 || passed.is_some() {
        let first = passed.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
        passed = snapshot.slice(first, None, 50_000, |key, record| {
            assert_eq!(
                Some((&u64::from_be_bytes(key.try_into().unwrap()), &record.value[0])),
                expected.next()
            );
            ControlFlow::Continue(())
        });
        slices += 1;
    }
    assert_eq!(expected.next(), None, "a key was passed over");
    slices
}

#[test]
fn deleted_keys_are_passed_in_slices_or_skipped_and_their_space_comes_back_with_the_last_snapshot() {
    let mut both = Both::filled("deleted");
    let (pinned, then, full_bytes) = (both.disk.snapshot(), both.model.clone(), both.file_bytes());
    both.delete(1..2_000, false);
    assert!(slices(&both.disk.snapshot(), &both.model) > 60, "deleted keys are work too");
    both.tidy();
    slices(&pinned, &then);
    drop(pinned);
    assert!(both.file_bytes() < full_bytes / 2, "{} of {full_bytes} bytes", both.file_bytes());
    (0..30).for_each(|part| both.delete(100 * part..100 * part + 100, true));
    both.put(2_500, 1);
    assert_eq!(slices(&both.disk.snapshot(), &both.model), 1, "deleted ranges are skipped");
    both.tidy();
    assert!(both.file_bytes() < 10_000, "{} bytes for one key", both.file_bytes());
}

#[test]
fn s7_a_table_stays_for_one_key_and_a_deletion_for_an_older_record() {
    let mut both = Both::filled("deleted-around");
    (0..20).for_each(|part| both.delete(50 * part + 1..50 * part + 50, false));
    both.tidy();
    slices(&both.disk.snapshot(), &both.model);
    both.delete(2_010..2_020, false);
    both.tidy();
    slices(&both.disk.snapshot(), &both.model);
}

#[test]
fn s7_no_key_is_lost_or_comes_back_whatever_is_deleted() {
    for seed in seeds(2) {
        println!("SYNOD_SEED={seed} replays it");
        let (mut both, mut random) = (Both::filled("deleted-at-random"), Random::new(seed));
        for round in 1..40 {
            let first = random.below(3_000);
            let keys = first..first + 1 + random.below(400);
            let step = 1 + 90 * random.below(2) as usize;
            match random.below(4) {
                kind @ 0..2 => both.delete(keys, kind == 0),
                _ => keys.step_by(step).for_each(|key| both.put(key, round)),
            }
            if random.below(2) == 0 {
                both.tidy();
            }
            slices(&both.disk.snapshot(), &both.model);
        }
    }
}

#[test]
fn tiny_batches_rewrite_no_large_table_and_leave_few_files() {
    let folder = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("tiny-{}", std::process::id()));
    let disk = open(&folder, LIMITS, Options::default()).unwrap().into_storage();
    let mut both = Both { folder, disk, model: BTreeMap::new() };
    (0..3_000).for_each(|key| both.put(key, 0));
    both.tidy();
    let tables = |both: &Both| {
        Vec::from_iter(both.folder.join("tables").read_dir().unwrap().map(|it| it.unwrap().path()))
    };
    let large = tables(&both);
    for round in 1..=12 {
        both.put(0, round);
        both.put(2_999, round);
        both.delete(u64::from(round)..u64::from(round) + 1, false);
        both.tidy();
        let first_byte = |key: u64| both.disk.get(&key.to_be_bytes()).map(|record| record.value[0]);
        assert_eq!([0, 1, 2_000, 2_999].map(first_byte), [Some(round), None, Some(0), Some(round)]);
    }
    let now = tables(&both);
    assert!(
        large.iter().all(|table| now.contains(table)) && now.len() <= large.len() + 4,
        "{large:?}, then {now:?}"
    );
}

/// Deletes keys without a merge, so that the tables have their records and their tombstones.
#[test]
fn only_the_first_scan_after_a_restart_steps_over_tombstones() {
    let mut store = Store::open(&folder("gaps"), Options::default(), ClusterVersion::V6);
    (0..2_000).for_each(|key| store.put(key, Content::Random, 10));
    store.save();
    (1..1_999).for_each(|key| store.delete(key));
    store.save();
    let mut store = store.reopen();

    let is_one_slice = |keys: DiskSnapshot| {
        keys.slice(Bound::Unbounded, None, 20_000, |_, _| ControlFlow::Continue(())).is_none()
    };
    assert!(!is_one_slice(store.keys()), "a merge has removed the tombstones");
    store.state();
    store.put(1_000, Content::Random, 10);
    store.save();
    assert!(is_one_slice(store.keys()) && is_one_slice(store.keys().without_values()));
    store.remove();
}

#[test]
fn s7_a_gap_in_an_older_snapshot_serves_later_scans_and_hides_no_newer_key() {
    let mut both = Both::filled("gap-of-older");
    both.delete(1..2_000, false);
    let [early, late] = [(); 2].map(|()| both.disk.snapshot());
    let then = both.model.clone();
    both.put(700, 1);

    let first = slices(&early, &then);
    assert!(slices(&early, &then) < first / 2);
    assert!(slices(&both.disk.snapshot(), &both.model) < first / 2);

    // The new key leaves the overlay before the other snapshot finds the gap.
    both.disk.relieve();
    slices(&late, &then);
    slices(&both.disk.snapshot(), &both.model);

    // The same through a checkpoint.
    both.delete(2_000..2_200, false);
    let older = both.disk.snapshot();
    let then = both.model.clone();
    both.put(2_100, 1);
    both.disk.freeze();
    slices(&older, &then);
    slices(&both.disk.snapshot(), &both.model);
}

#[test]
fn the_first_scan_of_a_queue_costs_the_same_after_ten_times_the_jobs() {
    let [few, many] = [3_000, 30_000].map(|jobs| {
        let folder = folder(&format!("queue-{jobs}"));
        let disk = open(&folder, LIMITS, OPTIONS).unwrap().into_storage();
        let mut both = Both { folder, disk, model: BTreeMap::new() };
        for job in 0..jobs {
            both.put(job + 10, 0);
            both.delete(job..job + 1, false);
        }
        slices(&both.disk.snapshot(), &both.model)
    });
    assert!(many <= 2 * few, "{few} slices, then {many}");
}
