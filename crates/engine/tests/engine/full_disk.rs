//! A disk that is really full: a checkpoint finds no space, and the store is unchanged and goes on
//! once there is space.
//!
//! This test needs root, to mount a small file system in memory. Without root, it is skipped,
//! or fails in CI.

use std::path::{Path, PathBuf};
use std::process::Command;

use bytes::Bytes;
use synod_engine::{DiskStorage, Options, open, verify};
use synod_protocol::Revision;
use synod_protocol::command::KeyMetadata;
use synod_store::{Cursor, MemoryStorage, Snapshot, StateMachine, StateSnapshot, Storage};

use crate::support::{LIMITS, Log};

const OPTIONS: Options = Options { cache_bytes: 1 << 20, spill_bytes: 1 << 20, most_overlay_bytes: 1 << 30 };

pub(crate) struct Mounted(pub(crate) PathBuf);

impl Mounted {
    pub(crate) fn new() -> Result<Mounted, String> {
        Mounted::of_size(2 << 20)
    }

    pub(crate) fn of_size(bytes: u64) -> Result<Mounted, String> {
        let folder = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!(
            "full-disk-{}-{:?}",
            std::process::id(),
            std::thread::current().id()
        ));
        std::fs::create_dir_all(&folder).unwrap();
        let mut mount = Command::new("mount");
        let output =
            mount.args(["-t", "tmpfs", "-o", &format!("size={bytes}"), "tmpfs"]).arg(&folder).output();
        let output = output.map_err(|error| error.to_string())?;
        let said = String::from_utf8_lossy(&output.stderr).into_owned();
        if output.status.success() { Ok(Mounted(folder)) } else { Err(said) }
    }
}

impl Drop for Mounted {
    fn drop(&mut self) {
        let _ended = Command::new("umount").arg("--lazy").arg(&self.0).status();
        let _removed = std::fs::remove_dir(&self.0);
    }
}

fn whole<T: Snapshot>(snapshot: &StateSnapshot<T>) -> Bytes {
    snapshot.chunk(&Cursor::start(), u64::MAX).bytes
}

fn tables(folder: &Path) -> usize {
    std::fs::read_dir(folder.join("tables")).unwrap().count()
}

/// Makes a checkpoint. Returns whether there was space for it.
fn write_checkpoint(disk: &mut StateMachine<DiskStorage>) -> bool {
    let snapshot = disk.checkpoint();
    let checkpointed = disk.storage().flusher().write_checkpoint(&snapshot);
    if let Err(error) = &checkpointed {
        assert!(error.is_no_space() && !error.is_damage(), "{error}");
    } else {
        disk.checkpoint_done();
    }
    checkpointed.is_ok()
}

#[test]
fn s3_a_checkpoint_without_space_leaves_the_last_one_and_the_next_has_its_writes() {
    let mounted = match Mounted::new() {
        Ok(mounted) => mounted,
        Err(why) => return crate::skip::skip(format!("a full disk needs root and tmpfs: {why}")),
    };
    let folder = mounted.0.join("store");
    let mut disk = open(&folder, LIMITS, OPTIONS).unwrap();
    let (mut log, mut memory) = (Log::new(1), StateMachine::new(LIMITS, MemoryStorage::default()));
    let (mut refused, mut checkpointed) = (0, 0);
    for round in 0..120_usize {
        for _ in 0..10 {
            let (slot, value) = log.slot();
            disk.apply(slot, &value);
            memory.apply(slot, &value);
        }
        // Only so many bytes are free, so that it fails at different offsets.
        let ballast = mounted.0.join("ballast");
        let taken = 4096 * (round % 24);
        let mut content = vec![7; 2 << 20];
        while std::fs::write(&ballast, &content).is_err() {
            content.truncate(content.len() - 4096);
        }
        content.truncate(content.len().saturating_sub(taken));
        std::fs::write(&ballast, &content).unwrap();
        let before = (verify(&folder), tables(&folder));
        if write_checkpoint(&mut disk) {
            checkpointed += 1;
        } else {
            refused += 1;
            assert_eq!(
                (verify(&folder), tables(&folder)),
                before,
                "the one before is as it was, and nothing is left behind"
            );
        }
        let merged = disk.storage().flusher().compact();
        assert!(merged.is_ok() || merged.is_err_and(|error| error.is_no_space()));
        assert!(whole(&disk.snapshot()) == whole(&memory.snapshot()), "S7: it goes on with another state");
        std::fs::remove_file(&ballast).unwrap();
    }
    assert!(write_checkpoint(&mut disk), "there is room again");
    disk.storage().flusher().compact().unwrap();
    drop(disk);
    let disk = open(&folder, LIMITS, OPTIONS).unwrap();
    assert!(whole(&disk.snapshot()) == whole(&memory.snapshot()), "S7: it opens as another state");
    drop(disk);
    println!("{checkpointed} checkpoints, {refused} without room");
    assert!(refused > 0 && checkpointed > 0);
}

#[test]
fn i14_while_the_disk_is_full_a_new_state_waits_in_memory() {
    fill_without_space(|_| {});
}

#[test]
fn i14_while_the_disk_is_full_a_snapshot_waits_in_memory() {
    fill_without_space(|storage| storage.set_loading(true));
}

fn fill_without_space(prepare: impl FnOnce(&mut DiskStorage)) {
    let mounted = match Mounted::new() {
        Ok(mounted) => mounted,
        Err(why) => return crate::skip::skip(format!("a full disk needs root and tmpfs: {why}")),
    };
    let options = Options { spill_bytes: 32 << 10, most_overlay_bytes: 256 << 10, ..OPTIONS };
    let mut storage = open(&mounted.0.join("store"), LIMITS, options).unwrap().into_storage();
    prepare(&mut storage);
    let ballast = mounted.0.join("ballast");
    let mut content = vec![7; 2 << 20];
    while std::fs::write(&ballast, &content).is_err() {
        content.truncate(content.len() - 4096);
    }
    let stamp = KeyMetadata { created: Revision(1), modified: Revision(1), version: 1 };
    let mut keys = 0_u64;
    while !storage.is_full() {
        assert!(keys < 1_000, "it has room for everything");
        storage.put(&keys.to_be_bytes(), &[keys as u8; 1_000], |_| stamp);
        keys += 1;
    }
    storage.relieve();
    assert!(storage.is_full(), "there is no room yet");
    std::fs::remove_file(&ballast).unwrap();
    storage.relieve();
    assert!(!storage.is_full() && storage.overlay_bytes() == 0, "{storage:?}");
    for key in 0..keys {
        let found = storage.get(&key.to_be_bytes()).unwrap();
        assert!(found.value[..] == [key as u8; 1_000], "key {key}");
    }
    println!("{keys} keys waited");
}
