//! States that consist mostly of what both engines keep in memory: leases and sessions.

use std::fs;
use std::num::NonZeroU64;
use std::path::Path;

use synod_engine::checkpoint_files::{self, CheckpointFiles};
use synod_journal::Directory;
use synod_protocol::command::{BatchBuilder, Call, Command, Operation, SessionId};
use synod_protocol::txn::{Action, Txn};
use synod_protocol::{LeaseId, Slot};
use synod_store::{MemoryStorage, StateMachine};

use super::interrupted::{PREPARE_ONLY, converter};
use super::{LEARNER, LIMITS, OPTIONS, folder, in_memory, names, on_disk, save, whole};

type Machine = StateMachine<MemoryStorage>;

#[derive(Clone, Copy, Debug)]
enum Mostly {
    Leases,
    LeasedKeys { key_bytes: usize },
    Sessions,
}

fn apply(machine: &mut Machine, command: Command<'_>) {
    let mut batch = BatchBuilder::default();
    batch.push(&command);
    machine.apply(machine.applied().next(), &batch.finish().0);
}

fn call(machine: &mut Machine, operation: Operation<&[u8]>) {
    let session = SessionId { slot: Slot(1), position: 0 };
    let sequence = machine.applied().0;
    apply(machine, Command::Call(Call { session, sequence, lowest: sequence, operation }));
}

/// Writes a full checkpoint with `count` items of this kind.
fn checkpoint(folder: &Path, mostly: Mostly, count: u64) -> Machine {
    let options = checkpoint_files::Options::new(LEARNER, LIMITS, 1);
    let (mut files, recovered) = CheckpointFiles::open(Directory::open(folder).unwrap(), options).unwrap();
    let mut machine = recovered.machine;
    let lease = |number| LeaseId(NonZeroU64::MIN.saturating_add(number));
    apply(&mut machine, Command::Open { nonce: 0 });
    call(&mut machine, Operation::Grant { lease: lease(0), ttl_ms: 1 });

    for number in 1..count {
        match mostly {
            Mostly::Leases => call(&mut machine, Operation::Grant { lease: lease(number), ttl_ms: 1 }),
            Mostly::LeasedKeys { key_bytes } => {
                let mut key = number.to_be_bytes().to_vec();
                key.resize(key_bytes, b'k');
                let put = Action::Put { key: key.into(), value: "".into(), lease: Some(lease(0)) };
                call(&mut machine, Operation::Txn { body: &Txn::new().then(put).encode() });
            }
            Mostly::Sessions => {
                apply(&mut machine, Command::Open { nonce: number.into() });
                let session = SessionId { slot: machine.applied(), position: 0 };
                let operation = Operation::KeepAlive;
                apply(&mut machine, Command::Call(Call { session, sequence: 1, lowest: 1, operation }));
            }
        }
    }
    save(&mut files, &mut machine);
    machine
}

#[test]
fn i14_leases_and_sessions_count_towards_the_memory_of_a_state() {
    for (mostly, item_bytes) in
        [(Mostly::Leases, 50), (Mostly::LeasedKeys { key_bytes: 100 }, 550), (Mostly::Sessions, 250)]
    {
        let folder = folder("counted");
        checkpoint(&folder, mostly, 5_000);
        assert!(in_memory(&folder, 5_000 * item_bytes).unwrap().is_none(), "I14: {mostly:?} aren't counted");
        assert!(in_memory(&folder, 10_000 * item_bytes).unwrap().is_some(), "{mostly:?} count too much");
        fs::remove_dir_all(folder).unwrap();
    }
}

#[test]
fn i14_a_store_is_opened_and_saved_with_one_copy_of_its_leased_keys() {
    let folder = folder("one-copy");
    let memory = checkpoint(&folder, Mostly::LeasedKeys { key_bytes: 4_000 }, 3_500);
    let output = converter(&folder).output().unwrap();
    assert!(output.status.success(), "I14: {output:?}");
    assert!(whole(&on_disk(&folder, OPTIONS).unwrap().machine) == whole(&memory));
    fs::remove_dir_all(folder).unwrap();
}

#[test]
fn i14_leases_and_sessions_are_converted_in_less_memory_than_they_take() {
    for (mostly, count) in [(Mostly::LeasedKeys { key_bytes: 1_000 }, 27_000), (Mostly::Sessions, 90_000)] {
        let folder = folder("no-copy");
        let memory = checkpoint(&folder, mostly, count);
        let output = converter(&folder).env(PREPARE_ONLY, "").output().unwrap();
        assert!(output.status.success() && folder.join("store-1").exists(), "I14: {mostly:?}: {output:?}");
        assert!(whole(&on_disk(&folder, OPTIONS).unwrap().machine) == whole(&memory));
        fs::remove_dir_all(folder).unwrap();
    }
}

#[test]
fn s9_the_sessions_of_a_chain_are_converted_without_a_copy_and_still_deduplicate() {
    let folder = folder("session-chain");
    let options = checkpoint_files::Options::new(LEARNER, LIMITS, 1);
    let (mut files, recovered) = CheckpointFiles::open(Directory::open(&folder).unwrap(), options).unwrap();
    let mut memory = recovered.machine;
    let puts = |slot, lowest| {
        let session = SessionId { slot: Slot(slot), position: 0 };
        let operation = Operation::Put { key: &b"k"[..], value: &b"v"[..] };
        let mut batch = BatchBuilder::default();
        for sequence in lowest..lowest + LIMITS.session_window {
            batch.push(&Command::Call(Call { session, sequence, lowest, operation }));
        }
        batch.finish().0
    };

    // With full windows of replies, even the encoded sessions exceed the converter's memory.
    (0..LIMITS.sessions).for_each(|nonce| apply(&mut memory, Command::Open { nonce: nonce.into() }));
    for (step, lowest) in [(1, 1), (20, 11), (30, 21)] {
        for slot in (1..=LIMITS.sessions).step_by(step) {
            memory.apply(memory.applied().next(), &puts(slot, lowest));
        }
        save(&mut files, &mut memory);
    }
    drop(files);
    assert_eq!(names(&folder).len(), 3);

    let output = converter(&folder).env(PREPARE_ONLY, "").output().unwrap();
    assert!(output.status.success(), "I14: {output:?}");
    let mut opened = on_disk(&folder, OPTIONS).unwrap();
    let disk = &mut opened.machine;
    assert!(whole(disk) == whole(&memory));

    // Each of the three files has the latest state of one of these sessions.
    for (slot, lowest) in [(2, 1), (21, 11), (61, 21)] {
        let before = disk.revision();
        disk.apply(disk.applied().next(), &puts(slot, lowest));
        assert_eq!(disk.revision(), before, "S9: a repeated write has taken effect");
        disk.apply(disk.applied().next(), &puts(slot, 31));
        assert!(disk.revision() > before, "a new write has had no effect");
    }
    drop(opened);
    fs::remove_dir_all(folder).unwrap();
}
