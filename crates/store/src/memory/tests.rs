//! Compares the engine with a std map, and its snapshots with copies.

use std::collections::BTreeMap;
use std::ops::{Bound, ControlFlow};

use synod_protocol::Revision;
use synod_protocol::random::Random;

use super::*;
use crate::storage::Snapshot;

type Keys = BTreeMap<Vec<u8>, (KeyMetadata, Vec<u8>)>;

fn stamp(revision: u64) -> KeyMetadata {
    KeyMetadata { created: Revision(revision), modified: Revision(revision + 1), version: 2 }
}

fn put(storage: &mut MemoryStorage, key: &[u8], revision: u64, value: &[u8]) {
    storage.put(key, value, |_| stamp(revision));
}

fn scanned(
    snapshot: &MemorySnapshot,
    after: Option<&[u8]>,
    max: usize,
) -> Vec<(Vec<u8>, KeyMetadata, Vec<u8>)> {
    let mut found = Vec::new();
    snapshot.scan(after.map_or(Bound::Unbounded, Bound::Excluded), |key, record| {
        found.push((key.to_vec(), record.stamp, record.value.to_vec()));
        if found.len() < max { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    });
    found
}

#[test]
fn small_and_large_values_come_back() {
    let mut storage = MemoryStorage::default();
    for length in [0, 1, SHARED_BYTES.get() - 1, SHARED_BYTES.get(), 3 * SHARED_BYTES.get(), 64] {
        let value = vec![7; length];
        put(&mut storage, b"k", length as u64, &value);
        let record = storage.get(b"k").unwrap();
        assert_eq!(record, Record { stamp: stamp(length as u64), value: value.into(), lease: None });
    }
    assert_eq!((storage.len(), storage.delete(b"k", |_| {}), storage.delete(b"k", |_| {})), (1, true, false));
    assert!(storage.is_empty() && storage.get(b"k").is_none());
}

/// Two keys with the same hash, under the default seed.
fn keys_of_one_hash() -> [Vec<u8>; 2] {
    let (storage, mut seen) = (MemoryStorage::default(), BTreeMap::new());
    let mut keys = (0..).map(|number: u32| format!("key-{number:012}").into_bytes());
    let pair = keys.find_map(|key| Some([seen.insert(storage.hash_of(&key), key.clone())?, key]));
    pair.expect("there are more keys than hashes")
}

#[test]
fn keys_looked_up_together_are_found_even_if_two_have_one_hash() {
    let [first, second] = keys_of_one_hash();
    println!("{} {}", first.escape_ascii(), second.escape_ascii());
    let mut storage = MemoryStorage::default();
    (0..100_u8).step_by(2).for_each(|key| put(&mut storage, &[key], 1, &[key; 9]));
    put(&mut storage, &first, 2, b"first");
    for absent in [true, false] {
        let keys: Vec<Vec<u8>> =
            (0..100).map(|key| vec![key]).chain([first.clone(), second.clone()]).collect();
        let keys: Vec<&[u8]> = keys.iter().map(Vec::as_slice).collect();
        for part in 0..keys.len() {
            let mut seen = Vec::new();
            storage.show(&keys[part..], |number, record| {
                assert_eq!(number, seen.len());
                seen.push(record.map(RecordRef::to_record));
            });
            let alone: Vec<Option<Record>> = keys[part..].iter().map(|key| storage.get(key)).collect();
            assert_eq!(seen, alone);
        }
        assert_eq!(storage.get(&second).is_none(), absent);
        put(&mut storage, &second, 3, b"second");
    }
}

#[test]
fn scans_start_after_a_key_go_in_order_and_stop_on_request() {
    let mut storage = MemoryStorage::default();
    for key in [b"b".as_slice(), b"", b"ab", b"a", b"\xff"] {
        put(&mut storage, key, 1, b"v");
    }
    let snapshot = storage.snapshot();
    let keys = |after: Option<&[u8]>, max| -> Vec<Vec<u8>> {
        scanned(&snapshot, after, max).into_iter().map(|(key, ..)| key).collect()
    };
    assert_eq!(keys(None, 9), [b"".as_slice(), b"a", b"ab", b"b", b"\xff"]);
    assert_eq!(keys(Some(b"a"), 2), [b"ab".as_slice(), b"b"]);
    assert_eq!(keys(Some(b""), 1), [b"a".as_slice()]);
    assert!(keys(Some(b"\xff"), 1).is_empty());
}

#[test]
fn storages_are_equal_if_all_their_records_are() {
    let with = |revision, value: &[u8]| {
        let mut storage = MemoryStorage::default();
        put(&mut storage, b"k", revision, value);
        storage
    };
    let hash = |storage: &MemoryStorage| {
        let mut hasher = std::hash::DefaultHasher::new();
        storage.hash(&mut hasher);
        hasher.finish()
    };
    assert_eq!(with(1, b"v"), with(1, b"v"));
    assert_eq!(hash(&with(1, b"v")), hash(&with(1, b"v")));
    for other in [with(2, b"v"), with(1, b"w"), MemoryStorage::default()] {
        assert_ne!(with(1, b"v"), other);
        assert_ne!(hash(&with(1, b"v")), hash(&other));
    }
}

#[test]
fn i10_a_random_storage_equals_a_map_and_its_snapshots_never_change() {
    for seed in 0..20 {
        println!("seed {seed}");
        let mut random = Random::new(seed);
        let (mut storage, mut keys) = (MemoryStorage::default(), Keys::new());
        let mut taken: Vec<(MemorySnapshot, Keys)> = Vec::new();
        for step in 0..4_000 {
            let key = random.below(600).to_string().into_bytes();
            if random.below(3) > 0 {
                // Some records keep their length, and some don't fit into a block.
                let length = [4, 4, 4, 30, 31, 3_000][random.below(6) as usize];
                let value = vec![step as u8; length];
                put(&mut storage, &key, step, &value);
                keys.insert(key, (stamp(step), value));
            } else {
                assert_eq!(storage.delete(&key, |_| {}), keys.remove(&key).is_some());
            }
            assert_eq!(storage.len(), keys.len() as u64);
            if random.below(50) == 0 {
                check(&storage);
            }
            if random.below(500) == 0 {
                taken.push((storage.snapshot(), keys.clone()));
            }
        }
        taken.push((storage.snapshot(), keys));
        for (at, (snapshot, keys)) in taken.iter().enumerate() {
            assert_eq!(as_map(snapshot), *keys);
            for (older, mut patched) in taken[..at].iter().cloned() {
                let seen = patch(&mut patched, snapshot, &older);
                assert_eq!(patched, *keys);
                assert!(seen <= 600 + 400, "every key of either snapshot comes at most once");
            }
        }
    }
}

/// Checks that each cell leads to its own key, and that the arena's totals are right.
fn check(storage: &MemoryStorage) {
    let mut used_bytes = 0;
    for ordered in storage.order.iter_from(Bound::Unbounded) {
        let packed = storage.in_cell(ordered.cell);
        assert_eq!((packed.key(), packed.cell()), (ordered.key().as_slice(), ordered.cell));
        used_bytes += packed.length() as u64;
    }
    storage.arena.check(used_bytes);
}

/// Allocated bytes, as a multiple of used bytes.
fn allocated(storage: &MemoryStorage) -> f64 {
    let (used, allocated) = storage.arena.totals();
    allocated as f64 / used as f64
}

#[test]
fn unused_memory_stays_a_share_of_used_memory() {
    println!("seed 1");
    let (mut storage, mut random) = (MemoryStorage::default(), Random::new(1));
    let mut puts = |storage: &mut MemoryStorage, count: u64| {
        for revision in 0..count {
            let key = random.below(5_000).to_string().into_bytes();
            put(storage, &key, revision, &vec![revision as u8; random.below(200) as usize]);
            if revision % 5_000 == 0 {
                check(storage);
            }
        }
    };
    puts(&mut storage, 50_000);
    assert!(allocated(&storage) < 1.6, "{}", allocated(&storage));
    let (snapshot, before) = (storage.snapshot(), scanned(&storage.snapshot(), None, usize::MAX));
    puts(&mut storage, 50_000);
    assert!(allocated(&storage) < 3.1, "while a snapshot shows all of it: {}", allocated(&storage));
    assert!(scanned(&snapshot, None, usize::MAX) == before, "a snapshot changed");
    drop(snapshot);
    puts(&mut storage, 50_000);
    assert!(allocated(&storage) < 1.6, "{}", allocated(&storage));
    for key in 0..5_000 {
        storage.delete(key.to_string().as_bytes(), |_| {});
    }
    check(&storage);
    assert_eq!(storage.arena.totals().0, 0);
    puts(&mut storage, 50_000);
    assert!(storage.cells.iter().count() <= 5_000, "new keys use the cells of those that are gone");
}

#[test]
fn a_value_that_a_reader_has_never_changes() {
    let mut storage = MemoryStorage::default();
    let values: Vec<Vec<u8>> = (0..9).map(|byte| vec![byte; SHARED_BYTES.get()]).collect();
    let read: Vec<Record> = values
        .iter()
        .map(|value| {
            put(&mut storage, b"k", 1, value);
            storage.get(b"k").unwrap()
        })
        .collect();
    assert!(read.iter().zip(&values).all(|(record, value)| record.value == *value));
}

#[test]
fn keys_that_are_prefetched_are_found_as_before() {
    let mut storage = MemoryStorage::default();
    let keys: Vec<Vec<u8>> =
        (0..PREFETCH_MIN_KEYS.get() + 40).map(|key| key.to_string().into_bytes()).collect();
    for key in &keys[..PREFETCH_MIN_KEYS.get() + 3] {
        put(&mut storage, key, 1, key);
    }
    // Some of these keys exist. Their number isn't a multiple of the group size.
    let expected = &keys[PREFETCH_MIN_KEYS.get() - 30..];
    storage.expect(expected.iter().map(Vec::as_slice));
    storage.expect([].into_iter());
    let found = expected.iter().filter(|key| storage.get(key).is_some_and(|record| record.value == **key));
    assert_eq!(found.count(), 33);
}

fn as_map(snapshot: &MemorySnapshot) -> Keys {
    scanned(snapshot, None, usize::MAX).into_iter().map(|(key, stamp, value)| (key, (stamp, value))).collect()
}

/// Applies the changes. Stops after every tenth key, and starts again there.
fn patch(keys: &mut Keys, newer: &MemorySnapshot, older: &MemorySnapshot) -> usize {
    let (mut seen, mut after) = (0, None::<Vec<u8>>);
    let difference = newer.difference(&older.mark());
    loop {
        let (before, mut last) = (seen, None);
        newer.changes(&difference, after.as_deref(), |key, record| {
            seen += 1;
            last = Some(key.to_vec());
            match record {
                Some(record) => keys.insert(key.to_vec(), (record.stamp, record.value.to_vec())),
                None => Some(keys.remove(key).expect("what is gone was there")),
            };
            if seen - before < 10 { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        });
        match last {
            Some(last) => after = Some(last),
            None => return seen,
        }
    }
}

#[test]
fn scattered_deletes_return_the_memory_of_their_records() {
    let (mut storage, value) = (MemoryStorage::seeded(1), [7; 20_000]);

    let keys = || (0..5_000_u32).map(|number| (number % 10 == 0, number.to_be_bytes()));
    keys().for_each(|(_, key)| put(&mut storage, &key, 1, &value));
    let (heap, mapped) = storage.arena.held_bytes();
    assert!(heap < 45 << 20 && mapped > 60 << 20, "{heap} bytes on the heap, {mapped} mapped");
    keys().filter(|(stays, _)| !stays).for_each(|(_, key)| assert!(storage.delete(&key, |_| {})));
    let (heap, mapped) = storage.arena.held_bytes();
    assert!(heap + mapped < 25 << 20, "10 MB of records hold {heap} bytes on the heap, {mapped} mapped");
    assert!(keys().all(|(stays, key)| storage.get(&key).is_some_and(|it| it.value == value[..]) == stays));
}

#[test]
fn i14_the_memory_figure_counts_indexes_and_falls_with_deletes() {
    let key = |number: u32| number.to_be_bytes().repeat(250);
    let mut storage = MemoryStorage::default();
    (0..1_000).for_each(|number| put(&mut storage, &key(number), 1, &[]));
    // Each key is in its record and in the ordered index.
    let full = storage.memory_bytes();
    assert!((2_000_000..2_800_000).contains(&full), "{full}");

    (0..1_000).for_each(|number| assert!(storage.delete(&key(number), |_| {})));
    assert!(storage.memory_bytes() < full / 10, "{}", storage.memory_bytes());
}
