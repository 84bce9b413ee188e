//! A new store writes its first tables in the format that it will keep.

use synod_engine::Options;
use synod_protocol::ClusterVersion;

use super::store::{Content, SMALL, Store, folder};
use super::{KEYS, filled};

const VERSIONS: [ClusterVersion; 2] = [ClusterVersion::V5, ClusterVersion::V6];

fn check_and_remove(store: Store, version: ClusterVersion) {
    if version < ClusterVersion::V6 {
        assert_eq!((store.compressed_tables(), store.format()), (0, 2), "an earlier release can't read it");
    } else {
        assert_eq!((store.compressed_tables(), store.format()), (store.tables().len(), 3), "uncompressed");
    }

    let state = store.state();
    let store = store.reopen();
    assert!(store.state() == state, "I10: the state is lost");
    store.remove();
}

#[test]
fn a_join_compresses_if_the_cluster_version_allows_it() {
    for version in VERSIONS {
        let peer = filled("peer", version, Content::Json);
        let mut store = peer.joined(&folder("joined"), Options { spill_bytes: 400_000, ..SMALL });
        store.save();
        check_and_remove(store, version);
        peer.remove();
    }
}

#[test]
fn a_conversion_compresses_if_the_cluster_version_allows_it() {
    for version in VERSIONS {
        let original = filled("original", version, Content::Json);
        check_and_remove(original.converted(&folder("converted")), version);
        original.remove();
    }
}

#[test]
fn a_restore_compresses_if_the_cluster_version_allows_it() {
    for version in VERSIONS {
        let mut store = Store::open(&folder("restored"), SMALL, version);
        (0..KEYS).for_each(|key| store.restore(&key.to_be_bytes()));
        store.save();
        check_and_remove(store, version);
    }
}

#[test]
fn a_replay_of_the_log_compresses_if_the_cluster_version_allows_it() {
    for version in VERSIONS {
        check_and_remove(filled("replayed", version, Content::Json), version);
    }
}

#[test]
fn an_upgrade_does_not_compress_a_first_checkpoint_that_began_before_it() {
    let mut store = Store::open(&folder("overtaken"), SMALL, ClusterVersion::V5);
    (0..KEYS).for_each(|key| store.put(key, Content::Json, 1_000));
    store.save_around(Store::upgrade);
    assert_eq!((store.compressed_tables(), store.format()), (0, 2), "an earlier release can't read it");
    store.remove();
}

#[test]
fn i14_many_long_keys_get_large_blocks_so_that_their_index_stays_small() {
    for (keys, is_large) in [(40_u16, false), (400, true)] {
        let mut store = Store::open(&folder("long-keys"), SMALL, ClusterVersion::V5);
        (0..keys).for_each(|key| store.restore(&key.to_be_bytes().repeat(2_000)));
        store.save();
        assert_eq!(store.first_blocks().all(|it| it.uncompressed_length > 100_000), is_large, "{keys} keys");
        store.remove();
    }
}
