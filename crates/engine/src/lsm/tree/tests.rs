//! Batches that pass a merge.

use std::collections::BTreeMap;
use std::{fs, thread};

use xxhash_rust::xxh3::xxh3_64;

use super::*;
use crate::lsm::policy::{Merge, Occasion};

const OPTIONS: Options = Options { cache_bytes: 1 << 20, spill_bytes: 1 << 20, most_overlay_bytes: 1 };

type Model = BTreeMap<Vec<u8>, Option<Vec<u8>>>;

fn folder(name: &str) -> PathBuf {
    std::env::current_exe().unwrap().with_file_name(format!("tree-{name}-{}", std::process::id()))
}

fn open(folder: &Path) -> Tree {
    Tree::open(folder, OPTIONS, 8).unwrap()
}

fn assert_has(tree: &Tree, model: &Model) {
    for (key, value) in model {
        assert_eq!(tree.get(key).unwrap().as_deref(), value.as_deref(), "I10: key {key:?}");
    }
}

/// Checks what a crash would leave.
fn assert_opens_with(tree: &Tree, model: &Model) {
    let image = tree.folder().with_extension("image");
    for part in ["", manifest::TABLES] {
        fs::create_dir_all(image.join(part)).unwrap();
        for file in fs::read_dir(tree.folder().join(part)).unwrap().flatten() {
            // A merged table may vanish meanwhile.
            let _ = fs::copy(file.path(), image.join(part).join(file.file_name()));
        }
    }
    assert_has(&open(&image), model);
    fs::remove_dir_all(image).unwrap();
}

#[test]
fn i10_a_batch_that_passes_a_merge_is_newer_than_its_result() {
    let tree = open(&folder("passed"));
    let mut model = Model::new();
    let mut passes = 0;
    let mut merge = thread::spawn(|| false);
    for round in 0_u64.. {
        if round >= 120 && passes >= 10 {
            break;
        }
        assert!(round < 5_000, "no batch passes a merge");
        // Tiny batches are merged within level 0.
        let numbers =
            (0..if round % 40 < 30 { 200 } else { 1 }).map(|it| xxh3_64(&(round << 8 | it).to_le_bytes()));
        let batch = Model::from_iter(numbers.map(|it| {
            ((it % 1_000).to_be_bytes().into(), (it % 7 > 0).then(|| round.to_le_bytes().repeat(10)))
        }));
        let crash = std::iter::from_fn(|| {
            if tree.0.write_lock.is_lent() {
                passes += 1;
                assert_opens_with(&tree, &model);
            }
            None
        });
        match tree.write(batch.clone().into_iter().chain(crash)) {
            Err(EngineError::Uncompacted { .. }) => _ = tree.compact(0).unwrap(),
            written => written.map(|()| model.extend(batch)).unwrap(),
        }
        if merge.is_finished() {
            assert_has(&tree, &model);
            let tree = tree.clone();
            let next = thread::spawn(move || tree.compact(round % 2 * u64::MAX).unwrap());
            std::mem::replace(&mut merge, next).join().unwrap();
        }
    }
    merge.join().unwrap();
    assert_opens_with(&tree, &model);
    fs::remove_dir_all(tree.folder()).unwrap();
}

#[test]
fn s3_a_merge_that_fails_leaves_the_batches_that_have_passed_it() {
    for kind in [io::ErrorKind::StorageFull, io::ErrorKind::Other] {
        let tree = open(&folder("failed"));
        let model = Model::from([(b"key".to_vec(), Some(b"value".to_vec()))]);
        let write = || tree.write(model.clone().into_iter());
        let error = thread::scope(|scope| {
            let write_lock = tree.0.write_lock.exclusive();
            write_lock.let_batches_pass();
            let merge = tree.modify(|inner| {
                inner.ingestion()?.write("merged", "")?;
                let batch = scope.spawn(|| write().unwrap());
                while !batch.is_finished() {
                    tree.0.write_lock.on_merged(1)?;
                    thread::yield_now();
                }
                Err(io::Error::from(kind).into())
            });
            merge.unwrap_err()
        });
        assert_opens_with(&tree, &model);
        if kind == io::ErrorKind::StorageFull {
            assert!(error.is_no_space(), "{error}");
            assert_eq!(fs::read_dir(tree.folder().join(manifest::TABLES)).unwrap().count(), 1);
            write().unwrap();
        } else {
            assert!(write().is_err(), "S3: it writes after a failure");
        }
        fs::remove_dir_all(tree.folder()).unwrap();
    }
}

#[test]
fn i14_level_0_collects_fewer_runs_of_large_values() {
    for (value_bytes, is_limited) in [(1 << 10, false), (4 << 20, true)] {
        let tree = open(&folder("large-values"));
        let write = || tree.write([(b"key".to_vec(), Some(vec![7; value_bytes]))].into_iter()).unwrap();
        write();
        tree.compact(0).unwrap();
        (0..MIN_L0_TABLES).for_each(|_| write());
        assert_eq!(tree.has_backlog(), is_limited);

        tree.compact(u64::MAX).unwrap();
        assert!(tree.tables().scan_bytes() <= MIN_SCAN_BYTES, "I14: a scan takes too much memory");
        // Merged tables may vanish meanwhile.
        let _ = fs::remove_dir_all(tree.folder());
    }
}

#[test]
fn a_merge_that_no_batch_can_pass_is_short_however_well_it_compresses() {
    // A full table has 256 KiB.
    let options = Options { most_overlay_bytes: 1 << 20, ..OPTIONS };
    for (value_bytes, is_short) in [(10_000, true), (100_000, false)] {
        let tree = Tree::open(&folder("compressible"), options, 8).unwrap();
        let write = |bytes| tree.write([(b"key".to_vec(), Some(vec![7; bytes]))].into_iter()).unwrap();
        write(1 << 20);
        tree.compact(0).unwrap();

        internals::compress_new_tables(&mut tree.0.tree.write());
        (0..16).for_each(|_| write(value_bytes));
        let merge = tree.levels(u64::MAX).next_merge(Occasion::Batch);
        assert_eq!(merge == Merge::WithinL0, is_short, "{merge:?} for values of {value_bytes} bytes");
        fs::remove_dir_all(tree.folder()).unwrap();
    }
}

#[test]
fn i10_a_table_lies_behind_each_newer_one_that_it_overlaps() {
    let tree = open(&folder("order"));
    for range in ["ac", "az", "mp", "de"] {
        tree.write(range.bytes().map(|key| (vec![key], Some(Vec::new())))).unwrap();
    }

    let mut tables = Vec::from_iter(tree.inner().current_version().iter_tables().cloned());
    let first_id = tables.iter().map(|table| table.id()).min().unwrap();
    for _ in 0..tables.len() {
        tables.rotate_left(1);
        let runs = internals::runs_by_age(tables.iter());
        let batches = runs.iter().map(|run| Vec::from_iter(run.iter().map(|table| table.id() - first_id)));
        assert_eq!(Vec::from_iter(batches), [vec![3, 2], vec![1], vec![0]], "I10: a get finds an old value");
    }
    fs::remove_dir_all(tree.folder()).unwrap();
}

#[test]
fn reviews_repeat_a_merge_that_filled_the_disk_only_after_a_batch() {
    let tree = open(&folder("filled"));
    let write = |key: u8| tree.write([(vec![key], Some(vec![7]))].into_iter()).unwrap();
    let merges = || {
        let before = tree.tables().manifest();
        tree.compact_on(Occasion::Review { added_bytes: 0 }, 0).unwrap();
        tree.tables().manifest() != before
    };
    (0..16).for_each(write);

    tree.0.has_filled_disk.store(true, Relaxed);
    assert!(!merges(), "an idle learner fills its disk again");
    write(16);
    assert!(merges(), "merges never begin again");

    tree.remove_obsolete_tables();
    fs::remove_dir_all(tree.folder()).unwrap();
}
