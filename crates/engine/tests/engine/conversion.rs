//! Tests that the disk engine converts the memory engine's directory completely and in bounded
//! memory, even if the conversion is interrupted.

pub(crate) mod interrupted;
mod metadata;

use std::fs;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use synod_engine::checkpoint_files::{self, CheckpointError, CheckpointFiles};
use synod_engine::conversion::{
    Contents, ConversionError, InMemory, contents, copy, open_in_memory, open_or_convert, room,
};
use synod_engine::lsm::OpenedDataDir;
use synod_engine::{CheckpointStep, CheckpointWriter, Options};
use synod_journal::Directory;
use synod_journal::directory::read_only::ReadOnly;
use synod_journal::io_errors::{ClassifiedError, ErrorClass};
use synod_protocol::cluster::Limits;
use synod_protocol::command::{BatchBuilder, Call, Command, Operation, SessionId};
use synod_protocol::{ClusterId, LearnerId, Slot};
use synod_store::{Cursor, MemoryStorage, StateMachine, Storage};

use crate::full_disk::Mounted;
use crate::merges::read::bytes_read_by;
use crate::support::{Log, seeds};

const LEARNER: LearnerId = LearnerId(2);
const CLUSTER: ClusterId = ClusterId(77);
const LIMITS: Limits =
    Limits { key_bytes: 4 << 10, value_bytes: 1 << 20, session_window: 6, sessions: 100_000 };
const OPTIONS: Options = Options { cache_bytes: 1 << 20, spill_bytes: 2 << 20, most_overlay_bytes: 8 << 20 };
const FILE_OPTIONS: checkpoint_files::Options =
    checkpoint_files::Options { learner: LEARNER, limits: LIMITS, chunk_bytes: 700, seed: 1 };

fn folder(name: &str) -> PathBuf {
    let path =
        Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("conversion-{name}-{}", std::process::id()));
    let _ = fs::remove_dir_all(&path);
    path
}

fn whole<S: Storage>(machine: &StateMachine<S>) -> Bytes {
    machine.snapshot().chunk(&Cursor::start(), u64::MAX).bytes
}

/// The names in a directory, without its lock.
fn names(folder: &Path) -> Vec<String> {
    let names = fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap());
    let mut names: Vec<String> = names.filter(|name| name != "LOCK").collect();
    names.sort();
    names
}

pub(crate) fn copy_folder(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for name in names(from) {
        if from.join(&name).is_dir() {
            copy_folder(&from.join(&name), &to.join(&name));
        } else {
            fs::copy(from.join(&name), to.join(&name)).unwrap();
        }
    }
}

fn on_disk(folder: &Path, options: Options) -> Result<OpenedDataDir, ConversionError> {
    open_or_convert(Directory::open(folder).unwrap(), LEARNER, LIMITS, options)
}

fn in_memory(folder: &Path, max_bytes: u64) -> Result<Option<StateMachine<MemoryStorage>>, CheckpointError> {
    Ok(match open_in_memory(Directory::open(folder).unwrap(), FILE_OPTIONS, max_bytes)? {
        InMemory::Opened(opened) => Some(opened.1.machine),
        InMemory::TooLarge(_) => None,
    })
}

pub(crate) fn save<S: Storage, W>(writer: &mut W, machine: &mut StateMachine<S>)
where
    W: CheckpointWriter<Snapshot = S::Snapshot, Error: std::fmt::Debug>,
{
    let mut step = writer.begin(machine.checkpoint(), CLUSTER, false).unwrap();
    while let CheckpointStep::Wrote(_) = step {
        step = writer.step().unwrap();
    }
    assert_eq!(step, CheckpointStep::Over(Some(machine.applied())));
    machine.checkpoint_done();
}

/// Writes checkpoints of a random log, until they are a chain of `length` files. Returns their
/// state, and the rest of the log.
fn random_chain(folder: &Path, seed: u64, length: usize) -> (StateMachine<MemoryStorage>, Log) {
    let (mut files, recovered) =
        CheckpointFiles::open(Directory::open(folder).unwrap(), FILE_OPTIONS).unwrap();
    let mut machine = recovered.machine;
    let mut log = Log::new(seed);
    while names(folder).len() < length {
        assert!(machine.applied() < Slot(10_000), "no chain is that long");
        for _ in 0..if machine.applied() == Slot::ZERO { 300 } else { 4 } {
            let (slot, value) = log.slot();
            machine.apply(slot, &value);
        }
        save(&mut files, &mut machine);
    }
    (machine, log)
}

/// How many keys a state has, and how large they are.
#[derive(Clone, Copy, Debug)]
struct Shape {
    keys: u64,
    key_bytes: usize,
    value_bytes: usize,
}

/// Writes a full checkpoint of this shape, and incremental ones that each overwrite its first and
/// last key, and delete another.
fn shaped_chain(folder: &Path, shape: Shape, increments: u64) -> StateMachine<MemoryStorage> {
    let options = checkpoint_files::Options::new(LEARNER, LIMITS, 1);
    let (mut files, recovered) = CheckpointFiles::open(Directory::open(folder).unwrap(), options).unwrap();
    let mut machine = recovered.machine;
    let apply = |machine: &mut StateMachine<MemoryStorage>, command: Command<'_>| {
        let mut batch = BatchBuilder::default();
        batch.push(&command);
        machine.apply(machine.applied().next(), &batch.finish().0);
    };
    let set = |machine: &mut StateMachine<MemoryStorage>, number: u64, byte: Option<u8>| {
        let mut key = number.to_be_bytes().to_vec();
        key.resize(shape.key_bytes, b'k');
        let value = byte.map(|byte| vec![byte; shape.value_bytes]);
        let operation = match &value {
            Some(value) => Operation::Put { key: &key[..], value: &value[..] },
            None => Operation::Delete { key: &key[..] },
        };
        let session = SessionId { slot: Slot(1), position: 0 };
        let sequence = machine.applied().0;
        apply(machine, Command::Call(Call { session, sequence, lowest: sequence, operation }));
    };

    apply(&mut machine, Command::Open { nonce: 1 });
    (0..shape.keys).for_each(|number| set(&mut machine, number, Some(0)));
    save(&mut files, &mut machine);

    for round in 1..=increments {
        set(&mut machine, 0, Some(round as u8));
        set(&mut machine, round, None);
        set(&mut machine, shape.keys - 1, Some(round as u8));
        save(&mut files, &mut machine);
    }
    assert_eq!(machine.storage().len(), shape.keys - increments);
    machine
}

#[test]
fn i10_a_converted_state_is_equal_and_goes_on() {
    for seed in seeds(8) {
        eprintln!("seed {seed}");
        let folder = folder("equal");
        let (mut memory, mut log) = random_chain(&folder, seed, 1 + seed as usize % 4);
        let options = Options { spill_bytes: [600, 3_000, 1 << 20][seed as usize % 3], ..OPTIONS };

        let mut opened = on_disk(&folder, options).unwrap();
        assert!(whole(&opened.machine) == whole(&memory), "I10: another state was converted");
        assert_eq!(opened.cluster, Some(CLUSTER));
        assert_eq!(names(&folder), ["owner", "store-1"]);

        for _ in 0..50 {
            let (slot, value) = log.slot();
            assert_eq!(opened.machine.apply(slot, &value), memory.apply(slot, &value));
        }
        save(&mut opened.stores, &mut opened.machine);
        while opened.stores.tidy().unwrap() {}
        drop(opened);
        assert!(whole(&on_disk(&folder, options).unwrap().machine) == whole(&memory));
        fs::remove_dir_all(&folder).unwrap();
    }
}

#[test]
fn i10_the_last_change_in_a_long_chain_wins() {
    // The files share one batch, or are so many runs that they are merged.
    for spill_bytes in [1 << 30, 140_000] {
        let folder = folder("long-chain");
        let memory = shaped_chain(&folder, Shape { keys: 50, key_bytes: 8, value_bytes: 70_000 }, 20);
        assert_eq!(names(&folder).len(), 21);

        let converted =
            on_disk(&folder, Options { spill_bytes, ..OPTIONS }).map(|opened| whole(&opened.machine));
        assert!(
            converted.expect("I10: an older change has won") == whole(&memory),
            "I10: an older change has won"
        );
        fs::remove_dir_all(&folder).unwrap();
    }
}

#[test]
fn a_conversion_reads_large_values_only_a_few_times() {
    let folder = folder("large-values");
    shaped_chain(&folder, Shape { keys: 12, key_bytes: 8, value_bytes: 1_000_000 }, 0);

    let times = bytes_read_by(|| drop(on_disk(&folder, OPTIONS).unwrap())) / 12_000_000;
    assert!(times < 8, "the values were read {times} times");
    fs::remove_dir_all(&folder).unwrap();
}

#[test]
fn i12_a_conversion_sets_damage_aside_as_the_memory_engine_does() {
    for damaged in 0..3 {
        let [folder, twin] = ["damaged", "damaged-twin"].map(folder);
        random_chain(&folder, 1, 3);
        let file = folder.join(&names(&folder)[damaged]);
        let mut bytes = fs::read(&file).unwrap();
        // By its last byte, the file's keys have reached the store.
        *bytes.last_mut().unwrap() ^= 1;
        fs::write(file, bytes).unwrap();
        copy_folder(&folder, &twin);

        let opened = on_disk(&folder, Options { spill_bytes: 600, ..OPTIONS }).unwrap();
        assert!(whole(&opened.machine) == whole(&in_memory(&twin, u64::MAX).unwrap().unwrap()));
        for folder in [folder, twin] {
            let kept = names(&folder).iter().filter(|name| name.starts_with("unusable-")).count();
            assert_eq!(kept, 3 - damaged, "I12: a damaged file is gone");
            fs::remove_dir_all(folder).unwrap();
        }
    }
}

#[test]
fn checkpoints_of_others_are_neither_converted_nor_removed() {
    let [folder, later] = ["others", "others-later"].map(folder);
    let shape = Shape { keys: 50, key_bytes: 8, value_bytes: 100 };
    let assert_refused = |learner, limits| {
        let before = names(&folder);
        let error = open_or_convert(Directory::open(&folder).unwrap(), learner, limits, OPTIONS).err();
        assert_eq!(error.map(|error| ClassifiedError::from(error).meaning), Some(ErrorClass::Wrong));
        assert_eq!(names(&folder), before);
    };

    shaped_chain(&folder, shape, 1);
    assert_refused(LearnerId(9), LIMITS);
    assert_refused(LEARNER, Limits { sessions: 5, ..LIMITS });

    on_disk(&folder, OPTIONS).unwrap();
    shaped_chain(&later, shape, 2);
    copy_folder(&later, &folder);
    assert_refused(LEARNER, LIMITS);
    [folder, later].iter().for_each(|folder| fs::remove_dir_all(folder).unwrap());
}

#[test]
fn i14_a_state_that_is_too_large_for_memory_is_noticed_and_can_be_copied() {
    let [folder, scratch] = ["too-large", "too-large-copy"].map(folder);
    assert_eq!(contents(&folder).unwrap(), Contents::Nothing);
    let memory = shaped_chain(&folder, Shape { keys: 5_000, key_bytes: 30, value_bytes: 100 }, 2);
    let before = names(&folder);

    let bytes = memory.storage().memory_bytes();
    let Contents::Checkpoints { memory_bytes } = contents(&folder).unwrap() else { panic!("no checkpoints") };
    assert!(
        memory_bytes.abs_diff(bytes) < bytes / 4,
        "{memory_bytes} bytes were expected, and it has {bytes}"
    );
    assert!(in_memory(&folder, bytes / 10 * 9).unwrap().is_none(), "I14: it was loaded");
    assert!(in_memory(&folder, bytes / 10 * 11).unwrap().is_some());

    let (copied, report) = copy(ReadOnly::open(&folder).unwrap(), &scratch, LIMITS, OPTIONS).unwrap();
    assert!(whole(&copied) == whole(&memory));
    assert_eq!(report, checkpoint_files::verify(ReadOnly::open(&folder).unwrap(), LIMITS).unwrap());
    assert_eq!(names(&folder), before);
    [folder, scratch].iter().for_each(|folder| fs::remove_dir_all(folder).unwrap());
}

#[test]
fn a_conversion_begins_only_with_room_and_that_is_enough() {
    let mounted = match Mounted::new() {
        Ok(mounted) => mounted,
        Err(why) => return crate::skip::skip(format!("a full disk needs root and tmpfs: {why}")),
    };
    let folder = mounted.0.join("learner");
    let memory = shaped_chain(&folder, Shape { keys: 10_000, key_bytes: 8, value_bytes: 8 }, 2);
    let before = names(&folder);
    let found = room(&folder, 0).unwrap();
    let spare_bytes = (found.free_bytes - found.needed_bytes) as usize;

    fs::write(mounted.0.join("ballast"), vec![7; spare_bytes + (64 << 10)]).unwrap();
    let refused = on_disk(&folder, OPTIONS).err();
    assert!(matches!(refused, Some(ConversionError::NoRoom(room)) if room.free_bytes > 0), "{refused:?}");
    assert_eq!(names(&folder), before);

    fs::write(mounted.0.join("ballast"), vec![7; spare_bytes - (64 << 10)]).unwrap();
    assert!(whole(&on_disk(&folder, OPTIONS).unwrap().machine) == whole(&memory));
}
