//! Measures how many bytes the disk engine reads from files when a block is larger than the cache.

use std::ops::{Bound, ControlFlow};
use std::panic::{AssertUnwindSafe, catch_unwind};

use synod_engine::Options;
use synod_protocol::ClusterVersion;
use synod_store::Snapshot;

use super::store::{Content, SMALL, Store, folder};

/// What this thread reads from files during `work`.
pub(crate) fn bytes_read_by(work: impl FnOnce()) -> u64 {
    let total = || -> u64 {
        let counters = std::fs::read_to_string("/proc/thread-self/io").unwrap();
        counters.lines().find_map(|line| line.strip_prefix("rchar: ")).unwrap().parse().unwrap()
    };
    let before = total();
    work();
    total() - before
}

#[test]
fn large_values_are_read_twice_at_most_and_their_waste_counts_in_full() {
    let options = Options { cache_bytes: 64 << 10, most_overlay_bytes: 16 << 20, ..SMALL };
    let mut store = Store::open(&folder("large-values"), options, ClusterVersion::V6);
    (0..20).for_each(|key| store.put(key, Content::Random, 100_000));
    store.save();
    let full_bytes = store.file_bytes();

    // Once for its key, and once to try compression.
    let times = bytes_read_by(|| store.review()) as f64 / full_bytes as f64;
    assert!(times < 2.5, "the store was read {times:.1} times");

    (0..20).step_by(2).for_each(|key| store.put(key, Content::Random, 1));
    store.save();
    store.review();
    assert!(store.file_bytes() < full_bytes / 10 * 6, "the space hasn't come back");
    store.remove();
}

/// Keys 0 to 199, of which every 20th has 200 kB. The cache can't hold such a value.
fn mixed(name: &str, version: ClusterVersion) -> Store {
    let options = Options { cache_bytes: 128 << 10, most_overlay_bytes: 16 << 20, ..SMALL };
    let mut store = Store::open(&folder(name), options, version);
    for key in 0..200 {
        let content = if key < 100 { Content::Random } else { Content::Json };
        store.put(key, content, if key % 20 == 19 { 200_000 } else { 150 });
    }
    store
}

#[test]
fn small_records_are_read_without_the_large_value_in_their_block() {
    for (version, compressed) in [(ClusterVersion::V5, 0), (ClusterVersion::V6, 1)] {
        let mut store = mixed("neighbors", version);
        store.delete(45);
        let expected = store.keys();
        let state = store.state();
        store.save();
        assert_eq!(store.compressed_tables(), compressed);

        for first in [40_u64, 120] {
            let keys = store.keys();
            let [from, end] = [first, first + 19].map(u64::to_be_bytes);
            let mut count = 0;
            let bytes = bytes_read_by(|| {
                keys.slice(Bound::Included(&from), Some(&end), u64::MAX, |key, record| {
                    assert_eq!(Some(record.to_record()), expected.get(key));
                    assert_eq!(keys.get(key), expected.get(key));
                    count += 1;
                    ControlFlow::Continue(())
                });
            });
            assert_eq!(count, if first == 40 { 18 } else { 19 });
            assert!(bytes < 50_000, "{bytes} bytes were read from key {first} on, at {version:?}");
        }
        assert!(store.state() == state, "a long scan differs");
        store.remove();
    }
}

#[test]
fn s3_a_corrupt_record_in_the_prefix_of_a_block_is_never_served() {
    let mut store = mixed("corrupt-prefix", ClusterVersion::V5);
    let key = 50_u64.to_be_bytes();
    let value = store.keys().get(&key).unwrap().value;
    store.save();

    let table = store.tables().remove(0);
    let mut bytes = std::fs::read(&table).unwrap();
    let at = bytes.windows(value.len()).position(|bytes| *bytes == value[..]).unwrap();
    bytes[at] ^= 1;
    std::fs::write(table, bytes).unwrap();

    assert!(catch_unwind(AssertUnwindSafe(|| store.keys().get(&key))).is_err(), "S3: it was served");
    store.remove();
}
