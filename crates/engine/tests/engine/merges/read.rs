//! The bytes that the search for waste reads, when a block is larger than the cache.

use synod_engine::Options;
use synod_protocol::ClusterVersion;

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
