//! Each kind of merge in another process, which is killed or finds its disk full at each operation
//! on files in turn. This doesn't test power loss.

use std::fs;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::Command;

use synod_engine::verify;
use synod_protocol::ClusterVersion;

use super::store::{Content, SMALL, Store, folder, tables};
use crate::conversion::copy_folder;
use crate::conversion::interrupted::{NO_ROOM, SIGKILL, build_library};

const FOLDER: &str = "SYNOD_TEST_MERGED_FOLDER";

#[derive(Clone, Copy, Debug)]
enum Kind {
    SmallTables,
    Rewrite,
    Compression,
}

fn open(folder: &Path) -> Store {
    Store::open(folder, SMALL, ClusterVersion::V6)
}

/// The other process.
#[test]
fn merges_for_another_test() {
    let Ok(folder) = std::env::var(FOLDER) else { return };
    let mut store = open(Path::new(&folder));
    let state = store.state();
    store.merge_in_background();
    store.review();
    assert!(store.state() == state, "S7: it goes on with another state");

    if fs::write(Path::new(&folder).join("probe"), "").is_err() {
        std::process::exit(NO_ROOM);
    }
}

/// A store in which this kind of merge is due.
fn prepare(folder: &Path, kind: Kind) -> Store {
    // From version 6 on, JSON would be compressed from the start.
    let (content, version) = match kind {
        Kind::Compression => (Content::Json, ClusterVersion::V5),
        Kind::SmallTables | Kind::Rewrite => (Content::Random, ClusterVersion::V6),
    };
    let mut store = Store::open(folder, SMALL, version);
    (0..200).for_each(|key| store.put(key, content, 1_000));
    store.save();
    store.tidy();

    match kind {
        Kind::SmallTables => {
            for key in 0..16 {
                if key % 4 == 0 {
                    store.delete(key)
                } else {
                    store.put(199, content, 10)
                }
                store.save();
            }
        }
        Kind::Rewrite => {
            (0..200).step_by(2).for_each(|key| store.delete(key));
            store.save();
        }
        Kind::Compression => {
            store.upgrade();
            store.save();
        }
    }
    store
}

fn at_each_operation(by: &str) {
    for kind in [Kind::SmallTables, Kind::Rewrite, Kind::Compression] {
        let root = folder(by);
        let [original, folder, library] = ["original", "learner", "interrupt.so"].map(|name| root.join(name));
        let state = prepare(&original, kind).state();
        build_library(&library);

        for operation in 0_u32.. {
            copy_folder(&original, &folder);
            fs::write(folder.join("LOCK"), "").unwrap();
            let before = tables(&folder);
            let output = Command::new(std::env::current_exe().unwrap())
                .args(["--exact", "merges::interrupted::merges_for_another_test", "--nocapture"])
                .envs([(FOLDER, &folder), ("LD_PRELOAD", &library)])
                .envs([("INTERRUPT_BY", by), ("INTERRUPT_AT", &operation.to_string())])
                .output()
                .unwrap();

            let case = format!("{kind:?}, operation {operation}: {output:?}");
            let left = tables(&folder);
            let names = folder.join("store-1").read_dir().unwrap().map(|file| file.unwrap().file_name());
            let manifests = names.filter(|name| name.to_string_lossy().starts_with('v')).count();
            assert_eq!(verify(&folder.join("store-1")).flaws, [], "{case}");
            assert!(open(&folder).state() == state, "I10: the state is lost: {case}");

            if output.status.success() {
                let kept = left.iter().filter(|table| before.contains(table)).count();
                assert_eq!(kept, usize::from(matches!(kind, Kind::SmallTables)), "another merge ran: {case}");
                assert!(operation > 3, "operations aren't counted");
                break;
            } else if by == "kill" {
                assert_eq!(output.status.signal(), Some(SIGKILL), "{case}");
            } else {
                assert_eq!(output.status.code(), Some(NO_ROOM), "{case}");
                assert_eq!(left, tables(&folder), "its space isn't free again: {case}");
                assert_eq!(manifests, 1, "a manifest is in the next one's way: {case}");
            }
            fs::remove_dir_all(&folder).unwrap();
        }
        fs::remove_dir_all(root).unwrap();
    }
}

#[test]
fn i10_a_merge_that_is_killed_at_each_operation_loses_nothing() {
    at_each_operation("kill");
}

#[test]
fn s3_a_disk_that_fills_up_at_each_operation_of_a_merge_loses_nothing() {
    at_each_operation("full");
}
