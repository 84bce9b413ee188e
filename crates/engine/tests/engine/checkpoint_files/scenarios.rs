//! Writes checkpoints to a disk in memory that loses power, fails, fills up, or changes bits, at
//! every place. The state that is opened afterwards must be that of a checkpoint, and no older than
//! the last one that was reported as synced.
//!
//! The tests are in `checkpoint_files.rs`.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::rc::Rc;

use synod_engine::checkpoint_files::{CheckpointError, CheckpointFiles, Options, RecoveredState, verify};
use synod_engine::{CheckpointStep, CheckpointWriter};
use synod_journal::memory::{Fault, MemoryDisk};
use synod_journal::{Capacity, Disk, DiskFile};
use synod_protocol::cluster::Limits;
use synod_protocol::command::{BatchBuilder, Call, Command, Operation, SessionId};
use synod_protocol::{ClusterId, LearnerId, Slot};
use synod_store::{MemoryStorage, StateMachine};

pub(crate) const LEARNER: LearnerId = LearnerId(2);
pub(crate) const CLUSTER: ClusterId = ClusterId(77);
pub(crate) const LIMITS: Limits = Limits { key_bytes: 9, value_bytes: 99, session_window: 9, sessions: 9 };
/// Small, so that a checkpoint has several chunks.
pub(crate) const OPTIONS: Options = Options { learner: LEARNER, limits: LIMITS, chunk_bytes: 150, seed: 7 };

pub(crate) fn open(disk: &MemoryDisk) -> (CheckpointFiles<MemoryDisk>, RecoveredState) {
    CheckpointFiles::open(disk.clone(), OPTIONS).unwrap_or_else(|error| panic!("it isn't opened: {error}"))
}

/// A learner's incarnation: its state, and the states of its checkpoints.
pub(crate) struct Incarnation {
    pub(crate) machine: StateMachine<MemoryStorage>,
    /// The states of the checkpoints, by slot. Also the empty state of slot 0.
    pub(crate) states: BTreeMap<Slot, StateMachine<MemoryStorage>>,
    /// The highest slot that was reported as synced.
    pub(crate) synced: Slot,
}

/// Keys put in each round. They lead to a whole checkpoint, some changes, and another whole one
/// once the changes are as large.
const ROUNDS: [u64; 6] = [9, 2, 3, 5, 1, 1];

impl Incarnation {
    pub(crate) fn new() -> Incarnation {
        let machine = StateMachine::new(LIMITS, MemoryStorage::default());
        Incarnation { states: BTreeMap::from([(Slot::ZERO, machine.clone())]), machine, synced: Slot::ZERO }
    }

    /// Puts some keys, deletes one, and goes on in its session.
    fn apply(&mut self, keys: u64) {
        let slot = self.machine.applied().next();
        let mut batch = BatchBuilder::default();
        batch.push(&Command::Open { nonce: 5 });
        let session = SessionId { slot: Slot(1), position: 0 };
        for number in 0..keys {
            let (key, value) = ([b'k', number as u8], [slot.0 as u8; 30]);
            let sequence = slot.0 * 10 + number;
            let operation = Operation::Put { key: key.as_slice(), value: &value };
            batch.push(&Command::Call(Call { session, sequence, lowest: slot.0 * 10, operation }));
        }
        let operation = Operation::Delete { key: b"k\x02".as_slice() };
        batch.push(&Command::Call(Call {
            session,
            sequence: slot.0 * 10 + 8,
            lowest: slot.0 * 10,
            operation,
        }));
        self.machine.apply(slot, &batch.finish().0);
    }

    /// Makes one checkpoint, step by step. Returns whether the disk had space for it.
    pub(crate) fn checkpoint<D: Disk>(
        &mut self,
        files: &mut CheckpointFiles<D>,
    ) -> Result<bool, CheckpointError> {
        let slot = self.machine.applied();
        self.states.insert(slot, self.machine.clone());
        let mut step = files.begin(self.machine.snapshot(), CLUSTER, false)?;
        for _ in 0..100 {
            match step {
                CheckpointStep::Wrote(_) => step = files.step()?,
                CheckpointStep::Over(Some(synced)) => {
                    assert_eq!(synced, slot, "S11: it is synced up to the slot of its snapshot");
                    self.synced = synced;
                    return Ok(true);
                }
                CheckpointStep::Over(None) => return Ok(false),
            }
        }
        panic!("a checkpoint without an end");
    }

    pub(crate) fn rounds<D: Disk>(&mut self, files: &mut CheckpointFiles<D>) -> Result<(), CheckpointError> {
        for keys in ROUNDS {
            self.apply(keys);
            assert!(self.checkpoint(files)?, "there is room for it");
        }
        Ok(())
    }

    /// Runs the whole incarnation, on an empty or a used disk.
    pub(crate) fn run(&mut self, disk: &MemoryDisk) -> Result<(), CheckpointError> {
        let (mut files, _) = CheckpointFiles::open(disk.clone(), OPTIONS)?;
        self.rounds(&mut files)
    }

    /// Opens the disk. The state must be that of a checkpoint, and no older than the last synced
    /// one.
    fn check(&self, recovered: &RecoveredState, when: &str) {
        let slot = recovered.machine.applied();
        assert!(
            slot >= self.synced,
            "S11: slot {} was synced, and lost {when}: slot {slot} is left",
            self.synced
        );
        let state =
            self.states.get(&slot).unwrap_or_else(|| panic!("S7: no checkpoint was of slot {slot} {when}"));
        assert_eq!(&recovered.machine, state, "S7: another state than the checkpoint's {when}");
    }
}

/// Which unsynced writes survive a power loss: none, all, or some.
fn patterns() -> impl Iterator<Item = Box<dyn FnMut() -> bool>> {
    let fixed: [Box<dyn FnMut() -> bool>; 2] = [Box::new(|| false), Box::new(|| true)];
    let mixed = (1..=6_u64).map(|seed| {
        let mut state = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let keep: Box<dyn FnMut() -> bool> = Box::new(move || {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            state >> 63 == 1
        });
        keep
    });
    fixed.into_iter().chain(mixed)
}

/// The number of disk operations of a whole incarnation on this disk.
fn operations_on(disk: MemoryDisk) -> u64 {
    let before = disk.operations();
    Incarnation::new().run(&disk).unwrap();
    disk.operations() - before
}

fn operations() -> u64 {
    operations_on(MemoryDisk::new())
}

/// A disk on which a checkpoint was left unfinished.
fn with_leftover() -> MemoryDisk {
    let mut disk = MemoryDisk::new();
    let mut file = disk.create("checkpoint.new").unwrap();
    file.write_at(0, &mut [io::IoSlice::new(&[7; 300])]).unwrap();
    file.sync().unwrap();
    disk.sync_directory().unwrap();
    disk
}

/// The power fails at every operation, then again at every operation of the recovery. Then the
/// incarnation goes on.
pub(crate) fn every_power_loss() {
    [MemoryDisk::new(), with_leftover()].iter().for_each(every_power_loss_on);
}

fn every_power_loss_on(before: &MemoryDisk) {
    for at in 0..operations_on(before.copy()) {
        let disk = before.copy();
        disk.plant(at, Fault::PowerLoss);
        let mut incarnation = Incarnation::new();
        incarnation.run(&disk).unwrap_err();
        for (pattern, keep) in patterns().enumerate() {
            let when = format!("by a loss of power at operation {at}, pattern {pattern}");
            let disk = disk.after_power_loss(keep);
            interrupted(&incarnation, &disk, &when);
            let (mut files, recovered) = open(&disk);
            incarnation.check(&recovered, &when);
            assert_eq!(recovered.set_aside, [], "a loss of power looks like damage {when}");
            let file_count = disk.files().iter().filter(|name| name.starts_with("checkpoint-")).count();
            let needed = verify(disk.clone(), LIMITS).unwrap().files.len();
            assert_eq!(file_count, needed, "I14: a replaced checkpoint stays {when}");
            // The process reports this state as synced, so from now on it must survive.
            let after = disk.after_power_loss(|| false);
            let mut known = Incarnation { synced: recovered.machine.applied(), ..Incarnation::new() };
            known.states = incarnation.states.clone();
            known.check(&open(&after).1, &format!("{when}, and again after recovery"));
            known.machine = recovered.machine;
            known.apply(4);
            known.checkpoint(&mut files).unwrap();
            drop(files);
            known.check(&open(&disk.after_power_loss(|| false)).1, &format!("{when}, then lived on"));
        }
    }
}

/// I16: the recovery is interrupted at each of its operations. When it runs again, it has the same
/// result.
fn interrupted(incarnation: &Incarnation, disk: &MemoryDisk, when: &str) {
    for at in 0.. {
        let disk = disk.copy();
        disk.plant(at, Fault::PowerLoss);
        if CheckpointFiles::open(disk.clone(), OPTIONS).is_ok() {
            return;
        }
        let disk = disk.after_power_loss(|| at % 2 == 0);
        incarnation.check(&open(&disk).1, &format!("{when}, recovery interrupted at {at}"));
    }
}

/// Every operation fails once, or all operations fail from one on. The process ends, and its
/// machine may lose power.
pub(crate) fn every_failure() {
    for at in 0..operations() {
        for fault in [Fault::Fails, Fault::FailsForEver] {
            let disk = MemoryDisk::new();
            disk.plant(at, fault);
            let mut incarnation = Incarnation::new();
            incarnation.run(&disk).unwrap_err();
            let when = format!("by {fault:?} at operation {at}");
            disk.kill();
            disk.clear_faults();
            incarnation.check(&open(&disk.copy()).1, &when);
            incarnation.check(&open(&disk.after_power_loss(|| false)).1, &when);
        }
    }
}

/// The files of a whole incarnation: a whole checkpoint, and changes.
fn written() -> (Incarnation, MemoryDisk) {
    let (disk, mut incarnation) = (MemoryDisk::new(), Incarnation::new());
    incarnation.run(&disk).unwrap();
    assert!(disk.files().len() > 1, "there is more than one file: {:?}", disk.files());
    (incarnation, disk)
}

/// Cuts every file at every byte, and changes every bit.
pub(crate) fn every_damage() {
    let (incarnation, disk) = written();
    for (name, size) in disk.sizes() {
        let content = disk.content(&name);
        for length in 0..size {
            let cut = disk.copy();
            cut.set_content(&name, &content[..length as usize]);
            damaged(&incarnation, &cut, &name, &format!("cut to {length} bytes"));
        }
        for bit in 0..size * 8 {
            let flipped = disk.copy();
            flipped.flip_bit(&name, bit);
            damaged(&incarnation, &flipped, &name, &format!("bit {bit} changed"));
        }
        let longer = disk.copy();
        longer.set_content(&name, &[&content[..], &[0]].concat());
        damaged(&incarnation, &longer, &name, "a byte longer");
    }
}

/// The corrupt file is noticed and renamed, and an older, whole state is opened.
fn damaged(incarnation: &Incarnation, disk: &MemoryDisk, name: &str, what: &str) {
    let content = disk.content(name);
    let verified = verify(disk.clone(), LIMITS).unwrap();
    assert!(verified.flaws.iter().any(|flaw| flaw.name == name), "{name} with {what} passes for sound");
    let (_, recovered) = open(disk);
    let aside = recovered.set_aside.iter().find(|aside| aside.name == name);
    let aside = aside.unwrap_or_else(|| panic!("{name} with {what} is taken for a checkpoint"));
    assert!(disk.files().contains(&aside.renamed), "{name} with {what} was removed");
    assert_eq!(disk.content(&aside.renamed), content, "{name} with {what} was changed");
    let slot = recovered.machine.applied();
    assert_eq!(
        Some(&recovered.machine),
        incarnation.states.get(&slot),
        "S7: another state, {name} with {what}"
    );
    assert_eq!((verified.applied, verified.chain), (slot, recovered.machine.state_hash()));
    let again = open(disk).1;
    assert_eq!((again.machine, again.set_aside), (recovered.machine, vec![]), "I16: {name} with {what}");
}

/// A lost write: the file has a new checkpoint's header and an old one's body.
pub(crate) fn a_stale_body() {
    let older = {
        let (disk, mut incarnation) = (MemoryDisk::new(), Incarnation::new());
        incarnation.apply(3);
        incarnation.checkpoint(&mut open(&disk).0).unwrap();
        disk
    };
    let name = older.files().pop().unwrap();
    let (disk, mut incarnation) = (older.copy(), Incarnation::new());
    incarnation.apply(3);
    incarnation.apply(3);
    let (mut files, _) = open(&disk);
    files.begin(incarnation.machine.snapshot(), CLUSTER, true).unwrap();
    while files.step().unwrap() != CheckpointStep::Over(Some(incarnation.machine.applied())) {}
    let newer = disk.files().pop().unwrap();
    let (old, new) = (older.content(&name), disk.content(&newer));
    assert_eq!((old.len(), name != newer), (new.len(), true));
    disk.set_content(&newer, &[&new[..55], &old[55..]].concat());
    let (_, recovered) = open(&disk);
    assert_eq!(
        recovered.set_aside.len(),
        1,
        "a stale body is taken for slot {}",
        recovered.machine.applied()
    );
}

/// The disk is full after any number of bytes. The checkpoint is given up, and made once there is
/// space.
pub(crate) fn every_full_disk() {
    let (_, disk) = written();
    let max: u64 = disk.sizes().iter().map(|(_, size)| size).sum();
    let mut given_up = 0;
    for capacity in (0..max).step_by(7) {
        let disk = MemoryDisk::new();
        disk.limit(Some(capacity));
        let mut incarnation = Incarnation::new();
        let (mut files, _) = open(&disk);
        for keys in ROUNDS {
            incarnation.apply(keys);
            if incarnation.checkpoint(&mut files).unwrap() {
                continue;
            }
            assert!(
                !files.is_writing() && !disk.files().contains(&"checkpoint.new".into()),
                "{:?}",
                disk.files()
            );
            incarnation.check(&open(&disk.copy()).1, &format!("with {capacity} bytes of disk"));
            given_up += 1;
        }
        disk.limit(None);
        incarnation.apply(1);
        assert!(incarnation.checkpoint(&mut files).unwrap(), "there is room again");
        incarnation.check(
            &open(&disk.after_power_loss(|| false)).1,
            &format!("with room again after {capacity} bytes"),
        );
    }
    assert!(given_up > 100, "{given_up}");
}

/// I14: after many checkpoints, the files take only a few times the size of the state, since some
/// checkpoints are whole.
pub(crate) fn many_checkpoints() {
    let (disk, mut incarnation) = (MemoryDisk::new(), Incarnation::new());
    let (mut files, _) = open(&disk);
    let mut whole_bytes = 0;
    for round in 0..60 {
        incarnation.apply(9);
        incarnation.checkpoint(&mut files).unwrap();
        let bytes = disk.sizes().iter().map(|(_, size)| size).sum();
        whole_bytes = if round == 0 { bytes } else { whole_bytes };
        assert!(bytes < 5 * whole_bytes, "I14: {bytes} bytes of files for a state of {whole_bytes}");
    }
}

/// I12: a renamed corrupt checkpoint is never overwritten, even if the next one is corrupt too.
pub(crate) fn two_damaged_checkpoints() {
    let disk = MemoryDisk::new();
    for aside in 1..=2 {
        let mut incarnation = Incarnation::new();
        incarnation.apply(aside);
        incarnation.checkpoint(&mut open(&disk).0).unwrap();
        let name = disk.files().into_iter().find(|name| name.starts_with("checkpoint-")).unwrap();
        disk.flip_bit(&name, 800);
        assert_eq!(open(&disk).1.set_aside.len(), 1);
        assert_eq!(disk.files().len() as u64, aside, "I12: a checkpoint that was set aside is gone");
    }
}

/// The files that build on a corrupt one are rejected without loading the full checkpoint again.
pub(crate) fn a_corrupt_base() {
    let (disk, mut incarnation) = (MemoryDisk::new(), Incarnation::new());
    let (mut files, _) = open(&disk);
    for keys in [8, 0, 0] {
        incarnation.apply(keys);
        incarnation.checkpoint(&mut files).unwrap();
    }
    let sizes = disk.sizes();
    let [(full, _), (base, bytes), _] = &sizes[..] else { panic!("not a chain of three: {sizes:?}") };
    disk.flip_bit(base, bytes * 8 - 1);

    let opened = Rc::new(RefCell::new(Vec::<String>::new()));
    let counting = CountingDisk { disk, opened: Rc::clone(&opened) };
    let (_, recovered) = CheckpointFiles::open(counting, OPTIONS).unwrap();
    assert_eq!(recovered.set_aside.len(), 2);
    let loads = opened.borrow().iter().filter(|name| *name == full).count();
    assert_eq!(loads, 2, "the full checkpoint is loaded once more for each later file");
}

/// A disk that records the name of each file that is opened.
struct CountingDisk {
    disk: MemoryDisk,
    opened: Rc<RefCell<Vec<String>>>,
}

impl Disk for CountingDisk {
    type File = <MemoryDisk as Disk>::File;

    fn names(&self) -> io::Result<Vec<String>> {
        self.disk.names()
    }

    fn open(&mut self, name: &str) -> io::Result<Self::File> {
        self.opened.borrow_mut().push(name.into());
        self.disk.open(name)
    }

    fn create(&mut self, name: &str) -> io::Result<Self::File> {
        self.disk.create(name)
    }

    fn rename(&mut self, from: &str, to: &str) -> io::Result<()> {
        self.disk.rename(from, to)
    }

    fn remove(&mut self, name: &str) -> io::Result<()> {
        self.disk.remove(name)
    }

    fn sync_directory(&mut self) -> io::Result<()> {
        self.disk.sync_directory()
    }

    fn capacity(&self) -> Capacity {
        self.disk.capacity()
    }
}

/// Like a quiet learner, with a power loss during the checkpoints that replace a file.
pub(crate) fn small_checkpoints() {
    for power_loss_at in 0..12 {
        let (disk, mut incarnation) = (MemoryDisk::new(), Incarnation::new());
        let options = Options { chunk_bytes: 1 << 20, ..OPTIONS };
        let (mut files, _) = CheckpointFiles::open(disk.clone(), options).unwrap();
        let (mut batch, session) = (BatchBuilder::default(), SessionId { slot: Slot(1), position: 1 });
        batch.push(&Command::Open { nonce: 5 });
        batch.push(&Command::Open { nonce: 6 });
        for sequence in 1..=300_u64 {
            let operation = Operation::Put { key: &sequence.to_be_bytes()[..], value: &[7; 90][..] };
            batch.push(&Command::Call(Call { session, sequence, lowest: sequence, operation }));
        }
        incarnation.machine.apply(Slot(1), &batch.finish().0);
        for round in 0..40 {
            incarnation.apply(round % 4);
            assert!(incarnation.checkpoint(&mut files).unwrap());
        }
        let chain = verify(disk.clone(), LIMITS).unwrap().files;
        assert_eq!(chain.len(), 16, "{chain:?}");
        assert!(chain[1..].iter().all(|(_, bytes)| *bytes < chain[0].1 / 20), "{chain:?}");
        disk.plant(power_loss_at, Fault::PowerLoss);
        incarnation.apply(3);
        let _may_fail = incarnation.checkpoint(&mut files);
        for keep in patterns() {
            let (_, recovered) = open(&disk.after_power_loss(keep));
            incarnation.check(&recovered, &format!("at operation {power_loss_at}"));
            assert_eq!(recovered.set_aside, []);
        }
    }
}
