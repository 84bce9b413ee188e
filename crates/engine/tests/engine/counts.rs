//! Counts of ranges are exact whatever is written between them, and a second one scans little.

use std::ops::{Bound, ControlFlow};
use std::path::Path;

use bytes::Bytes;
use synod_engine::{DiskSnapshot, DiskStorage, Options, open};
use synod_protocol::Revision;
use synod_protocol::command::KeyMetadata;
use synod_protocol::message::KeyRange;
use synod_store::{Snapshot, Storage};

use crate::support::{LIMITS, Random, seeds};

/// At first, every tenth number below this is a key.
const NUMBERS: u64 = 30_000;

fn key(number: u64) -> Bytes {
    Bytes::copy_from_slice(&number.to_be_bytes())
}

fn put(disk: &mut DiskStorage, number: u64) {
    disk.put(&key(number), b"v", |_| KeyMetadata { created: Revision(1), modified: Revision(1), version: 1 });
}

fn with_store(name: &str, test: impl FnOnce(DiskStorage)) {
    let folder = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("{name}-{}", std::process::id()));
    let mut disk = open(&folder, LIMITS, Options::default()).unwrap().into_storage();
    (0..NUMBERS).step_by(10).for_each(|number| put(&mut disk, number));
    disk.relieve();

    test(disk);
    let _removed = std::fs::remove_dir_all(&folder);
}

/// Compares a count with a scan. Returns the number of its slices.
fn check(snapshot: &DiskSnapshot, keys: &KeyRange, max_bytes: u64) -> u64 {
    let mut scanned = 0;
    snapshot.slice(Bound::Included(&keys.first[..]), keys.end.as_deref(), u64::MAX, |_, _| {
        scanned += 1;
        ControlFlow::Continue(())
    });

    let (mut counted, mut slices, mut next) = (0, 0, Some(keys.first.clone()));
    while let Some(first) = next {
        let (count, rest) =
            snapshot.count_slice(&KeyRange { first, end: keys.end.clone() }, max_bytes).unwrap();
        counted += count;
        slices += 1;
        next = rest;
    }
    assert_eq!(counted, scanned, "D14: a count differs from the list of {keys:?}");
    slices
}

#[test]
fn a_second_count_scans_only_the_ends_of_its_range() {
    with_store("counted-twice", |mut disk| {
        assert!(check(&disk.snapshot(), &KeyRange::all(), 60_000) > 5, "a scan is cut into slices");

        (5..NUMBERS).step_by(100).for_each(|number| put(&mut disk, number));
        disk.relieve();
        assert_eq!(check(&disk.snapshot(), &KeyRange::range(key(123), key(NUMBERS - 123)), 60_000), 1);
    });
}

#[test]
fn d14_counts_are_exact_in_each_snapshot_whatever_is_written() {
    for seed in seeds(2) {
        println!("SYNOD_SEED={seed} replays it");
        with_store("counted-at-random", |mut disk| {
            let (mut random, mut older) = (Random::new(seed), disk.snapshot());
            for round in 1..=60 {
                let first = random.below(NUMBERS);
                let numbers = first..first + 1 + random.below(500);
                match round % 12 {
                    0 => disk.abandon(&KeyRange::range(key(numbers.start), key(numbers.end))),
                    1 | 7 => older = disk.snapshot(),
                    6 => disk.relieve(),
                    3 | 5 | 9 => numbers.for_each(|number| _ = disk.delete(&key(number), |_| {})),
                    _ => numbers.for_each(|number| put(&mut disk, number)),
                }

                let end = (random.below(3) > 0).then(|| key(random.below(2 * NUMBERS)));
                let keys = KeyRange { first: key(random.below(NUMBERS / 2)), end };
                for snapshot in [&older, &disk.snapshot()] {
                    check(snapshot, &keys, random.below(200_000));
                }
            }
        });
    }
}
