//! Test scenarios for the disk engine's `store-N` directories: replacing a state with a peer's
//! snapshot, and coping with leftover files, foreign files or a replaced data directory.

use std::path::Path;

use synod_engine::lsm::{LsmCheckpointWriter, OpenedDataDir, open_stores};
use synod_engine::{CheckpointStep, CheckpointWriter, DiskStorage, Options};
use synod_journal::Directory;
use synod_protocol::{ClusterId, LearnerId, Slot};
use synod_store::StateMachine;

use super::support::{LIMITS, Log};

const CLUSTER: ClusterId = ClusterId(77);

fn opened(folder: &Path) -> OpenedDataDir {
    open_stores(Directory::open(folder).unwrap(), LearnerId(2), LIMITS, Options::default()).unwrap()
}

fn apply(machine: &mut StateMachine<DiskStorage>, slots: u64) -> Slot {
    let mut log = Log::new(1);
    for _ in 0..slots {
        let (slot, value) = log.slot();
        machine.apply(slot, &value);
    }
    machine.applied()
}

/// Makes the machine's state durable, from the first step to the last.
fn write_checkpoint(
    writer: &mut LsmCheckpointWriter,
    machine: &mut StateMachine<DiskStorage>,
) -> Option<Slot> {
    let begun = writer.begin(machine.checkpoint(), CLUSTER, false).unwrap();
    finish(writer, begun)
}

fn finish(writer: &mut LsmCheckpointWriter, mut step: CheckpointStep) -> Option<Slot> {
    loop {
        match step {
            CheckpointStep::Wrote(_) => step = writer.step().unwrap(),
            CheckpointStep::Over(synced) => return synced,
        }
    }
}

fn stores(folder: &Path) -> Vec<String> {
    let names = std::fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().file_name());
    let names = names.map(|name| name.into_string().unwrap());
    let mut stores: Vec<String> = names.filter(|name| name.starts_with("store-")).collect();
    stores.sort();
    stores
}

pub(crate) fn a_state_that_follows_another() {
    let folder = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("stores-{}", std::process::id()));
    let OpenedDataDir { mut machine, stores: mut writer, mut folders, cluster, .. } = opened(&folder);
    assert_eq!((machine.applied(), cluster), (Slot::ZERO, None));
    let slot = apply(&mut machine, 3);
    assert_eq!(write_checkpoint(&mut writer, &mut machine), Some(slot));
    machine.checkpoint_done();

    drop(folders.create_empty(machine.storage()).unwrap().unwrap());
    let storage = folders.create_empty(machine.storage()).unwrap().unwrap();
    assert_eq!(stores(&folder), ["store-1", "store-3"], "one that came to nothing makes room");

    // A peer's state is installed, and before its checkpoint another transfer begins.
    let mut machine = StateMachine::new(LIMITS, storage);
    let slot = apply(&mut machine, 9);
    let unused = folders.create_empty(machine.storage()).unwrap().unwrap();
    let begun = writer.begin(machine.checkpoint(), CLUSTER, true).unwrap();
    assert_eq!(stores(&folder), ["store-1", "store-3", "store-4"], "I16: a crash now finds no state");
    assert_eq!(finish(&mut writer, begun), Some(slot));
    writer.tidy().unwrap();
    assert_eq!(stores(&folder), ["store-3", "store-4"]);

    let chain = machine.state_hash();
    drop((machine, writer, unused));
    let found = opened(&folder);
    assert_eq!((found.machine.applied(), found.machine.state_hash()), (slot, chain));
    assert_eq!(
        (found.cluster, found.set_aside.as_ref(), stores(&folder)),
        (Some(CLUSTER), None, vec!["store-3".into()])
    );
    let OpenedDataDir { machine, mut folders, stores: _writer, .. } = found;
    drop(folders.create_empty(machine.storage()).unwrap().unwrap());
    assert_eq!(stores(&folder), ["store-3", "store-5"], "numbers go on after a restart");
    std::fs::remove_dir_all(&folder).unwrap();
}

pub(crate) fn an_owner_after_a_longer_one() {
    let folder = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("owner-{}", std::process::id()));
    let OpenedDataDir { mut machine, stores: mut writer, .. } = opened(&folder);
    let slot = apply(&mut machine, 3);
    std::fs::write(folder.join("owner.new"), "x".repeat(200)).unwrap();
    assert_eq!(write_checkpoint(&mut writer, &mut machine), Some(slot));
    drop((machine, writer));
    assert_eq!(opened(&folder).machine.applied(), slot);
    std::fs::remove_dir_all(&folder).unwrap();
}

pub(crate) fn a_copy_in_place_of_the_directory() {
    let top = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("replaced-{}", std::process::id()));
    let [real, link, away] = ["real", "link", "away"].map(|name| top.join(name));
    std::fs::create_dir_all(&real).unwrap();
    // A symbolic link is a legitimate way to name a directory.
    std::os::unix::fs::symlink(&real, &link).unwrap();
    let OpenedDataDir { mut machine, stores: mut writer, .. } = opened(&link);
    let mut log = Log::new(1);
    let (first, value) = log.slot();
    machine.apply(first, &value);
    assert_eq!(write_checkpoint(&mut writer, &mut machine), Some(first));
    machine.checkpoint_done();

    std::fs::rename(&real, &away).unwrap();
    assert!(std::process::Command::new("cp").arg("-R").args([&away, &real]).status().unwrap().success());
    let (second, value) = log.slot();
    machine.apply(second, &value);
    let begun = writer.begin(machine.checkpoint(), CLUSTER, false);
    assert!(begun.is_err(), "S11: a checkpoint counts although the locked directory lacks it");
    assert!(writer.tidy().is_err(), "tables are merged in the copy");

    drop((machine, writer));
    for folder in [&real, &away] {
        assert_eq!(opened(folder).machine.applied(), first, "{} has changed", folder.display());
    }
    std::fs::remove_dir_all(&top).unwrap();
}

pub(crate) fn foreign_files() {
    let folder = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("foreign-{}", std::process::id()));
    let OpenedDataDir { mut machine, stores: mut writer, .. } = opened(&folder);
    let slot = apply(&mut machine, 3);
    assert_eq!(write_checkpoint(&mut writer, &mut machine), Some(slot));
    drop((machine, writer));
    let names =
        [".nfs0001", "lost+found/#12", "0~", "00", "v1.bak", "version", "checkpoint-notes", "store-1.old/x"];
    let paths = ["", "store-1", "store-1/tables"]
        .map(|folder_name| names.map(|name| folder.join(folder_name).join(name)));
    for path in paths.as_flattened() {
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, "foreign").unwrap();
    }
    let found = opened(&folder);
    assert_eq!((found.machine.applied(), found.set_aside), (slot, None));
    assert_eq!(paths.as_flattened().iter().find(|path| !path.exists()), None);
    std::fs::remove_dir_all(&folder).unwrap();
}
