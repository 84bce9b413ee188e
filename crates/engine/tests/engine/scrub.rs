//! Tests that a scrub of files in use detects any changed byte, and never mistakes a legitimate
//! write for corruption.

use std::fs;
use std::path::{Path, PathBuf};

use synod_engine::checkpoint_files::{self, CheckpointFiles};
use synod_engine::integrity::{Integrity, Remedy};
use synod_engine::lsm::open_stores;
use synod_engine::{CheckpointStep, CheckpointWriter, Options};
use synod_journal::Directory;
use synod_protocol::scrub::ScrubTarget;
use synod_protocol::{ClusterId, LearnerId};
use synod_store::{StateMachine, Storage};

use crate::support::{LIMITS, Log};

pub(crate) fn passes(directory: &Path, target: &ScrubTarget) -> bool {
    fs::read(directory.join(&target.name)).is_ok_and(|bytes| accepts(target, &bytes))
}

fn accepts(target: &ScrubTarget, mut bytes: &[u8]) -> bool {
    let size = bytes.len() as u64;
    (target.verify)(&mut bytes, size).is_ok()
}

pub(crate) fn assert_notices_changes(directory: &Path, target: &ScrubTarget) {
    let mut bytes = fs::read(directory.join(&target.name)).unwrap();
    assert!(accepts(target, &bytes), "{target:?} is intact");
    assert!(!accepts(target, &bytes[..bytes.len() - 1]), "{target:?} is truncated");

    for at in (0..bytes.len()).step_by(1 + bytes.len() / 300) {
        bytes[at] ^= 1;
        assert!(!accepts(target, &bytes), "{target:?} is corrupt at {at}");
        bytes[at] ^= 1;
    }
}

fn folder(name: &str) -> PathBuf {
    Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("scrub-{name}-{}", std::process::id()))
}

/// Writes a checkpoint between the listing and the reading of each scrub.
fn scrub_while_writing<S: Storage>(
    directory: &Path,
    integrity: &dyn Integrity,
    mut writer: impl CheckpointWriter<Snapshot = S::Snapshot, Error: std::fmt::Debug>,
    mut machine: StateMachine<S>,
) {
    let list = || {
        Vec::from_iter(
            [Remedy::Checkpoint, Remedy::Snapshot].into_iter().flat_map(|it| integrity.targets(it)),
        )
    };
    let mut log = Log::new(1);
    let mut outdated = 0;
    for _ in 0..20 {
        let targets = list();
        let (slot, value) = log.slot();
        machine.apply(slot, &value);
        let mut step = writer.begin(machine.checkpoint(), ClusterId(7), false).unwrap();
        while matches!(step, CheckpointStep::Wrote(_)) {
            step = writer.step().unwrap();
        }
        machine.checkpoint_done();
        while writer.tidy().unwrap() {}

        for target in targets.iter().filter(|target| !passes(directory, target)) {
            assert!(!integrity.on_corrupt_file(&target.name), "a false alarm for {target:?}");
            outdated += 1;
        }
    }
    assert!(outdated > 0 && integrity.corruption().is_none());

    for target in list() {
        assert_notices_changes(directory, &target);
        assert!(integrity.on_corrupt_file(&target.name), "{target:?} is in use");
    }
    fs::remove_dir_all(directory).unwrap();
}

#[test]
fn i12_a_scrub_tells_corrupt_checkpoints_from_replaced_ones() {
    let path = folder("checkpoints");
    let options = checkpoint_files::Options::new(LearnerId(1), LIMITS, 0);
    let (files, recovered) = CheckpointFiles::open(Directory::open(&path).unwrap(), options).unwrap();
    scrub_while_writing(&path, &*files.integrity(), files, recovered.machine);
}

#[test]
fn i12_a_scrub_tells_a_corrupt_store_from_a_merged_one() {
    let path = folder("store");
    let opened =
        open_stores(Directory::open(&path).unwrap(), LearnerId(1), LIMITS, Options::default()).unwrap();
    scrub_while_writing(&path, &*opened.stores.integrity(), opened.stores, opened.machine);
}
