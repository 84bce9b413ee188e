//! The bytes of tables that are written for each byte put, over whole cycles of merges. A member
//! would take hours for those, so nothing waits here, and all sizes but a value's are divided.

use synod_engine::Options;
use synod_protocol::ClusterVersion;

use super::store::{Content, Store, folder};
use crate::support::Random;

const VALUE_BYTES: u64 = 5_000;
/// What 50 KB a second leave for a timed checkpoint.
const TRICKLE_BYTES: u64 = 500_000;
const BULK_BYTES: u64 = 64_000_000;
const DIVISOR: u64 = 25;

/// What this process has written, with manifests and tables that are gone.
fn written_bytes() -> u64 {
    let counters = std::fs::read_to_string("/proc/self/io").unwrap();
    counters.lines().find_map(|line| line.strip_prefix("wchar: ")).unwrap().parse().unwrap()
}

/// Loads `store_mb`, and overwrites random keys with `put_mb`, in checkpoints of `batch_bytes`.
fn amplification(store_mb: u64, put_mb: u64, batch_bytes: u64, content: Content) -> f64 {
    let overlay_bytes = Options::default().most_overlay_bytes / DIVISOR;
    let options = Options { most_overlay_bytes: overlay_bytes, ..Options::default() };
    let mut store = Store::open(&folder("written"), options, ClusterVersion::V6);
    store.merge_in_background();

    let values = |bytes: u64| bytes / DIVISOR / VALUE_BYTES;
    let keys = values(store_mb * 1_000_000);
    for number in 1..=keys {
        store.put(number * 7_919 % keys, content, VALUE_BYTES as usize);
        if number % values(BULK_BYTES) == 0 || number == keys {
            store.save();
            store.tidy();
        }
    }
    store.review();
    store.review();

    let mut random = Random::new(1);
    let puts = values(put_mb * 1_000_000);
    let before = written_bytes();
    for number in 1..=puts {
        store.put(random.below(keys), content, VALUE_BYTES as usize);
        if number % values(batch_bytes) == 0 {
            store.save();
            store.review();
        }
    }

    let times = (written_bytes() - before) as f64 / (puts * VALUE_BYTES) as f64;
    store.remove();
    times
}

#[test]
#[ignore = "a measurement, which needs the process for itself"]
fn not_in_ci_bytes_written() {
    for (name, store_mb, put_mb, batch_bytes, content, max) in [
        ("a trickle into 150 MB", 150, 200, TRICKLE_BYTES, Content::Random, 11.0),
        ("a trickle into 2.4 GB", 2_400, 1_200, TRICKLE_BYTES, Content::Random, 21.0),
        ("300 MB of random bytes in bulk", 300, 1_920, BULK_BYTES, Content::Random, 2.0),
        ("300 MB of JSON in bulk", 300, 1_920, BULK_BYTES, Content::Json, 1.0),
    ] {
        let times = amplification(store_mb, put_mb, batch_bytes, content);
        println!("{name}: {times:.1} bytes for each byte put");
        assert!(times <= max);
    }
}
