//! Keys around the tree's own limit, up to the longest that a cluster may have.

use std::ops::{Bound, ControlFlow};
use std::path::Path;

use bytes::Bytes;
use synod_engine::{Options, open};
use synod_protocol::Revision;
use synod_protocol::cluster::Limits;
use synod_protocol::command::KeyMetadata;
use synod_protocol::message::KeyRange;
use synod_store::{MemoryStorage, Record, Snapshot, Storage};

use crate::support::{Random, seeds};

/// Keys of 65,533 to 65,536 bytes that differ only at their ends, and a short one after them.
fn keys() -> Vec<Vec<u8>> {
    let ends = ["", "a", "a\0", "a\0\0", "a\0z", "ab", "abc", "b", "bzz", "c\0\0"];
    let long = ends.iter().map(|end| ("k".repeat(65_533) + end).into_bytes());
    long.chain([b"z".to_vec()]).collect()
}

fn scan(storage: &impl Storage, first: Bound<&[u8]>) -> Vec<(Vec<u8>, Record)> {
    let mut found = Vec::new();
    storage.snapshot().scan(first, |key, record| {
        found.push((key.to_vec(), record.to_record()));
        ControlFlow::Continue(())
    });
    found
}

#[test]
fn s7_both_engines_hold_the_longest_keys_alike() {
    let folder = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("long-keys-{}", std::process::id()));
    let limits = Limits { key_bytes: 64 << 10, ..Limits::default() };
    let stamp = KeyMetadata { created: Revision(1), modified: Revision(1), version: 1 };
    let keys = keys();

    for seed in seeds(2) {
        eprintln!("seed {seed}");
        let mut random = Random::new(seed);
        let mut disk = open(&folder, limits, Options::default()).unwrap().into_storage();
        let mut memory = MemoryStorage::default();
        for round in 0..25_u8 {
            if round % 8 == 7 {
                // A range that begins and ends within a stem.
                disk.abandon(&KeyRange::range(Bytes::from(keys[3].clone()), Bytes::from(keys[8].clone())));
                keys[3..8].iter().for_each(|key| _ = memory.delete(key, |_| {}));
                disk.swept(memory.len());
            }
            for step in 0..4 {
                let key = &keys[random.below(keys.len() as u64) as usize];
                if random.below(3) == 0 {
                    assert_eq!(disk.delete(key, |_| {}), memory.delete(key, |_| {}));
                } else {
                    disk.put(key, &[round, step], |_| stamp);
                    memory.put(key, &[round, step], |_| stamp);
                }
            }

            disk.relieve();
            assert_eq!(disk.overlay_bytes(), 0);
            for key in &keys {
                assert_eq!(disk.get(key), memory.get(key), "S7: the engines differ");
                for first in [Bound::Included(&key[..]), Bound::Excluded(&key[..])] {
                    assert!(
                        scan(&disk, first) == scan(&memory, first),
                        "S7: the engines differ in round {round}"
                    );
                }
            }
        }
        drop(disk);
        std::fs::remove_dir_all(&folder).unwrap();
    }
}
