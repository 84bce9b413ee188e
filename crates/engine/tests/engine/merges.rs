//! Tests that the disk engine's merges write little, free disk space, and compress tables only when
//! that is allowed.

mod interrupted;
mod loads;
pub(crate) mod read;
pub(crate) mod store;
mod written;

use std::fs;
use std::sync::mpsc::TryRecvError;
use std::time::Duration;

use synod_protocol::ClusterVersion;

use crate::full_disk::Mounted;
use store::{Content, SMALL, Store, folder};

const KEYS: u64 = 1_000;

/// About 1 MB, in one run.
fn filled(name: &str, version: ClusterVersion, content: Content) -> Store {
    let mut store = Store::open(&folder(name), SMALL, version);
    (0..KEYS).for_each(|key| store.put(key, content, 1_000));
    store.save();
    store.tidy();
    store
}

#[test]
fn a_quiet_store_gives_back_the_space_of_deleted_and_shrunken_values_after_a_restart() {
    for deletes in [true, false] {
        let mut store = filled("quiet", ClusterVersion::V6, Content::Random);
        let full_bytes = store.file_bytes();
        for key in (0..KEYS).step_by(2) {
            if deletes { store.delete(key) } else { store.put(key, Content::Random, 1) }
        }
        store.save();
        let state = store.state();

        let mut store = store.reopen();
        store.review();
        assert!(store.file_bytes() < full_bytes / 10 * 6, "the space hasn't come back");
        assert!(store.state() == state, "S7: a merge has changed the state");
        store.remove();
    }
}

#[test]
fn a_little_waste_stays_until_a_defragmentation_and_a_second_one_writes_nothing() {
    let mut store = filled("little", ClusterVersion::V6, Content::Random);
    let full_bytes = store.file_bytes();
    (0..KEYS).step_by(12).for_each(|key| store.delete(key));
    store.save();
    store.review();
    store.review();
    assert!(store.file_bytes() > full_bytes, "all was rewritten for a little");

    assert!(store.defragment());
    assert!(store.file_bytes() < full_bytes, "the space hasn't come back");
    let tables = store.tables();
    assert!(store.defragment());
    assert_eq!(store.tables(), tables);
    store.remove();
}

#[test]
fn waste_is_found_at_any_place_in_the_blocks() {
    for place in 0..2 {
        // Two records fill a block.
        let mut store = Store::open(&folder("places"), SMALL, ClusterVersion::V6);
        (0..200).for_each(|key| store.put(key, Content::Random, 4_000));
        store.save();
        (place..200).step_by(2).for_each(|key| store.put(key, Content::Random, 1));
        store.save();

        assert!(store.defragment());
        assert!(store.file_bytes() < 500_000, "the space hasn't come back");
        store.remove();
    }
}

#[test]
fn a_rewrite_waits_until_it_leaves_room_for_others() {
    let mounted = match Mounted::new() {
        Ok(mounted) => mounted,
        Err(why) => return crate::skip::skip(format!("a full disk needs root and tmpfs: {why}")),
    };
    let mut store = Store::open(&mounted.0.join("learner"), SMALL, ClusterVersion::V6);
    (0..600).for_each(|key| store.put(key, Content::Random, 1_000));
    store.save();
    (0..600).step_by(2).for_each(|key| store.delete(key));
    store.save();

    // A copy of the live half would just fit.
    let ballast = mounted.0.join("ballast");
    fs::write(&ballast, vec![7; (2 << 20) - store.file_bytes() as usize - 450_000]).unwrap();
    let tables = store.tables();
    assert!(!store.defragment(), "it has taken the last free space");
    store.review();
    assert_eq!(store.tables(), tables);

    fs::remove_file(ballast).unwrap();
    store.review();
    assert!(store.file_bytes() < 400_000, "the space hasn't come back");
}

/// What became of a rewrite.
#[derive(PartialEq)]
enum Rewrite {
    EndedFirst,
    WasPassed,
    GaveWay,
}

const DISK_BYTES: u64 = 14_500_000;

/// Writes a checkpoint of `values` during a rewrite of 4 MB, with 6 MB free.
fn checkpoint_during_rewrite(disk: &Mounted, values: u64) -> Rewrite {
    let mut store = Store::open(&disk.0.join("learner"), SMALL, ClusterVersion::V6);
    (0..2_000).for_each(|key| store.put(key, Content::Random, 4_000));
    store.save();
    (0..2_000).step_by(2).for_each(|key| store.delete(key));
    store.save();
    (0..values).for_each(|key| store.put(key, Content::Random, 4_000));
    let state = store.state();

    let tables = store.tables();
    store.merge_in_background();
    let had_room = store.begin_defragmentation();
    while store.tables() == tables {
        assert_ne!(had_room.try_recv(), Ok(false), "it hasn't begun");
        std::thread::sleep(Duration::from_micros(100));
    }
    store.save();

    let rewrite = match had_room.try_recv() {
        Err(TryRecvError::Empty) if had_room.recv() != Ok(false) => Rewrite::WasPassed,
        Err(TryRecvError::Empty) | Ok(false) => Rewrite::GaveWay,
        Err(TryRecvError::Disconnected) | Ok(true) => Rewrite::EndedFirst,
    };
    assert!(store.reopen().state() == state, "I10: the state is lost");
    rewrite
}

#[test]
fn on_a_tight_disk_checkpoints_pass_a_rewrite_which_ends_if_they_take_its_room() {
    if let Err(why) = Mounted::new() {
        return crate::skip::skip(format!("a full disk needs root and tmpfs: {why}"));
    }
    // The copy would just fit beside the larger checkpoint.
    for (values, expected) in [(100, Rewrite::WasPassed), (350, Rewrite::GaveWay)] {
        // The two threads race, so the rewrite may end first by chance.
        let mut attempts =
            (0..30).map(|_| checkpoint_during_rewrite(&Mounted::of_size(DISK_BYTES).unwrap(), values));
        assert!(attempts.any(|rewrite| rewrite == expected), "the rewrite doesn't yield to {values} values");
    }
}

#[test]
fn tables_are_compressed_once_earlier_releases_are_kept_out() {
    let mut store = filled("upgraded", ClusterVersion::V5, Content::Json);
    assert!(store.defragment());
    assert_eq!((store.compressed_tables(), store.format()), (0, 2), "an earlier release can't read it");
    let plain_bytes = store.file_bytes();
    let pinned = store.pin();
    let before = pinned();

    store.upgrade();
    store.save();
    assert_eq!((store.compressed_tables(), store.format()), (0, 3));
    let state = store.state();
    store.review();
    store.review();
    assert!(pinned() == before, "S7: a snapshot has changed");
    drop(pinned);
    assert!(store.file_bytes() < plain_bytes / 3 * 2, "{} of {plain_bytes} bytes", store.file_bytes());

    let mut store = store.reopen();
    assert!(store.state() == state, "S7: a merge has changed the state");
    store.put(0, Content::Json, 1_000);
    store.save();
    assert_eq!(store.compressed_tables(), store.tables().len());
    store.remove();
}

#[test]
fn random_values_are_not_compressed() {
    let mut store = filled("random", ClusterVersion::V6, Content::Random);
    (0..10 * KEYS).for_each(|key| store.put(key, Content::Random, 50));
    store.save();
    assert!(store.defragment());
    assert_eq!(store.compressed_tables(), 0);
    store.remove();
}
