//! An acceptor's records go through the vote log to a disk in memory that loses power, fails or is
//! damaged at every possible place. The state that is opened afterwards must be the last one
//! persisted, or the one that was being written.
//!
//! The tests are in `faults.rs`.

use std::cell::Cell;

use bytes::Bytes;
use synod_acceptor::{Acceptor, Config, Durable, Record, VoteLog, VoteLogError};
use synod_journal::memory::{Fault, MemoryDisk};
use synod_journal::{Error, Options};
use synod_protocol::cluster::Limits;
use synod_protocol::membership::disk_positions::{DiskPosition, DiskPositions};
use synod_protocol::message::{Accept, ToAcceptor};
use synod_protocol::role::{Effects, Persist, Role};
use synod_protocol::value::Entry;
use synod_protocol::{
    AcceptorId, Ballot, DiskId, LearnerId, NodeId, ProposerId, QuorumSystem, Roster, Rosters, Slot, Value,
};

const ACCEPTOR: AcceptorId = AcceptorId(1);
/// Small, so that recovery leaves most values on disk.
const CACHE_BYTES: u64 = 300;

thread_local! {
    static RUNS: Cell<u64> = const { Cell::new(0) };
}

/// Number of journals opened on this thread since the last call.
pub(crate) fn take_runs() -> u64 {
    RUNS.take()
}

/// Hash of the limits of all these acceptors' clusters.
pub(crate) fn limits() -> u64 {
    Limits::default().digest()
}

/// Two acceptors, each with its disk.
pub(crate) fn first() -> Roster {
    let disks = [(AcceptorId(1), DiskId(11)), (AcceptorId(2), DiskId(22))];
    let nodes = disks.iter().map(|(id, _)| NodeId::from(*id));
    let nodes = nodes.chain([ProposerId(1).into(), LearnerId(1).into()]);
    Roster {
        number: 1,
        quorums: QuorumSystem::majority(disks.iter().map(|(id, _)| *id)).unwrap(),
        disks: disks.into(),
        addresses: nodes.map(|node| (node, format!("{node}:1"))).collect(),
    }
}

/// Both steps of formation.
pub(crate) fn formed() -> Vec<Record> {
    let cluster = first().cluster(5, &Limits::default());
    let (disk, rosters) = (DiskId(11), Rosters::formed(first()));
    vec![Record::Prepared { formation: 5, disk }, Record::Joined { disk, cluster, limits: limits(), rosters }]
}

/// A vote in this round.
pub(crate) fn voted(round: u64, slot: u64, held: u64, bytes: usize) -> Record {
    let value = Value::new(Bytes::from(vec![slot as u8; bytes]));
    Record::Voted {
        ballot: ballot(round),
        held: Slot(held),
        entries: vec![Entry { slot: Slot(slot), value }],
    }
}

fn ballot(round: u64) -> Ballot {
    Ballot { round, proposer: ProposerId(1), life: 9 }
}

/// What happens to a vote log.
#[derive(Clone)]
pub(crate) enum Step {
    /// Persists the records of one release.
    Persist(Vec<Record>),
    /// Idles until the vote log has nothing more to do.
    Idle,
}

use Step::{Idle, Persist as Release};

/// Votes over several segments, with promises in between.
pub(crate) fn voting() -> Vec<Step> {
    let mut steps: Vec<Step> = formed().into_iter().map(|record| Release(vec![record])).collect();
    steps.extend((1..=6).map(|slot| Release(vec![voted(1, slot, slot, 150)])));
    steps.insert(6, Idle);
    steps.push(Release(vec![voted(1, 7, 7, 10), voted(1, 8, 8, 0), voted(1, 9, 9, 600)]));
    steps.push(Release(vec![Record::Promised { ballot: ballot(2) }]));
    steps.push(Release(vec![Record::Promised { ballot: ballot(3) }, Record::Promised { ballot: ballot(4) }]));
    steps
}

pub(crate) fn truncated(floor: u64) -> Record {
    Record::Truncated { floor: Slot(floor) }
}

/// Another acceptor's disk has reached this position.
pub(crate) fn reached(records: u64) -> Record {
    let mut positions = DiskPositions::default();
    positions.record(DiskPosition::new(DiskId(22), records));
    Record::Positions { positions }
}

/// The floor rises several times: over votes of several segments, beyond the held prefix, and over
/// votes cast again.
pub(crate) fn truncating() -> Vec<Step> {
    let mut steps = vec![Release(formed())];
    for slot in 1..=7 {
        steps.push(Release(vec![voted(1, slot, slot, 200)]));
    }
    steps.push(Release(vec![reached(300), truncated(4)]));
    steps.push(Idle);
    steps.push(Release(vec![voted(1, 8, 8, 300)]));
    // Cast again at a higher ballot: the votes in older segments are unneeded, and aren't replayed
    // any more.
    steps.push(Release((5..=8).map(|slot| voted(2, slot, 8, 150)).collect()));
    for slot in 9..=11 {
        steps.push(Release(vec![voted(2, slot, slot, 250)]));
    }
    steps.push(Release(vec![voted(2, 12, 12, 100), truncated(9), voted(2, 13, 13, 100)]));
    steps.push(Idle);
    // This acceptor missed slots that are below the floor by now. Votes of two leaders for one slot
    // may share a sync.
    steps.push(Release(vec![voted(2, 16, 13, 50), voted(3, 16, 13, 350)]));
    steps.push(Release(vec![truncated(16), Record::Promised { ballot: ballot(4) }]));
    steps.push(Idle);
    steps.push(Release(vec![voted(4, 17, 15, 500)]));
    steps.push(Idle);
    steps
}

fn open(disk: &MemoryDisk) -> Result<(VoteLog<MemoryDisk>, Durable), VoteLogError> {
    RUNS.set(RUNS.get() + 1);
    let options = Options { segment_bytes: 1024, block_bytes: 64, prepare_step_bytes: 512 };
    VoteLog::open(disk.clone(), options, ACCEPTOR, limits(), CACHE_BYTES)
}

/// What the acceptor's state may be after a restart.
#[derive(Clone, Debug)]
struct Known {
    persisted: Durable,
    /// The state with the release that was being written.
    in_flight: Durable,
}

impl Known {
    fn nothing() -> Known {
        Known { persisted: Durable::empty(ACCEPTOR), in_flight: Durable::empty(ACCEPTOR) }
    }

    fn persist(
        &mut self,
        vote_log: &mut VoteLog<MemoryDisk>,
        records: Vec<Record>,
    ) -> Result<(), VoteLogError> {
        records.iter().for_each(|record| self.in_flight.apply(record));
        vote_log.persist(records)?;
        self.persisted = self.in_flight.clone();
        Ok(())
    }

    fn run(&mut self, disk: &MemoryDisk, steps: Vec<Step>) -> Result<VoteLog<MemoryDisk>, VoteLogError> {
        let (mut vote_log, _) = open(disk)?;
        for step in steps {
            match step {
                Release(records) => {
                    self.persist(&mut vote_log, records)?;
                    vote_log.after_batch()?;
                }
                Idle => while vote_log.idle()? {},
            }
            self.loads(&mut vote_log)?;
        }
        Ok(vote_log)
    }

    /// Every value must be read back as it was persisted.
    fn loads(&self, vote_log: &mut VoteLog<MemoryDisk>) -> Result<(), VoteLogError> {
        for (slot, vote) in self.persisted.votes_above(Slot::ZERO) {
            let value = vote_log.load(slot)?;
            assert!(vote.value.is(&value), "slot {slot}: {vote:?} was persisted, {value:?} is loaded");
        }
        Ok(())
    }

    fn check(&self, found: &Durable, context: &str) {
        assert!(
            *found == self.persisted || *found == self.in_flight,
            "{context}: opened {found:?}, persisted {:?}",
            self.persisted
        );
    }

    /// Starts acceptors one after the other on a disk whose power stays on. What each has read or
    /// persisted must survive a power loss that keeps only synced data.
    fn goes_on(mut self, disk: &MemoryDisk, context: &str) {
        for round in 5..8 {
            let context = format!("{context}; round {round}");
            let (mut vote_log, found) = open(disk).unwrap_or_else(|error| panic!("{context}: {error}"));
            self.check(&found, &context);
            self = Known { persisted: found.clone(), in_flight: found };
            self.loads(&mut vote_log).unwrap_or_else(|error| panic!("{context}: can't load: {error}"));
            let after_power_loss = |known: &Known| {
                let opened = open(&disk.after_power_loss(|| false));
                let (_, left) = opened.unwrap_or_else(|error| panic!("{context}: persisted, then {error}"));
                assert_eq!(left, known.persisted, "{context}: persisted, and lost");
            };
            after_power_loss(&self);
            let held = self.persisted.head().held.0;
            for slot in 20..23 {
                self.persist(&mut vote_log, vec![voted(round, slot, held, 200)]).unwrap();
            }
            after_power_loss(&self);
        }
    }
}

/// S2: loses power at every operation. Nothing, everything or a part of the unsynced data survives.
pub(crate) fn every_power_loss(steps: fn() -> Vec<Step>) {
    for after in 0.. {
        let disk = MemoryDisk::new();
        disk.plant(after, Fault::PowerLoss);
        let mut known = Known::nothing();
        if known.run(&disk, steps()).is_ok() {
            assert!(after > 50, "{after} operations");
            break;
        }
        // A linear congruential generator picks the surviving parts: random enough to tear writes.
        for kept_of_8 in 0..=8 {
            let mut piece = after;
            let left = disk.after_power_loss(|| {
                piece = piece.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
                (piece >> 33) % 8 < kept_of_8
            });
            known.clone().goes_on(&left, &format!("power lost at operation {after}, kept {kept_of_8}/8"));
        }
    }
}

/// S3: lets every operation fail once. The process ends, and others start on the running machine.
pub(crate) fn every_failure(steps: fn() -> Vec<Step>) {
    for after in 0.. {
        let disk = MemoryDisk::new();
        disk.plant(after, Fault::Fails);
        let mut known = Known::nothing();
        let outcome = known.run(&disk, steps());
        if disk.planted() > 0 {
            assert!(after > 50, "{after} operations");
            break;
        }
        assert!(outcome.is_err(), "failure at operation {after}: nobody was told");
        disk.kill();
        known.goes_on(&disk, &format!("failure at operation {after}"));
    }
}

/// I12: flips every bit, one at a time. The journal that is opened is exact, or refused. Only the
/// last release may be missing, and only if the journal wasn't sealed.
pub(crate) fn every_bit_flip(sealed: bool) {
    let disk = MemoryDisk::new();
    let mut known = Known::nothing();
    let mut vote_log = known.run(&disk, voting()).unwrap();
    let before = known.persisted.clone();
    known.persist(&mut vote_log, vec![voted(4, 11, 9, 100)]).unwrap();
    if sealed {
        vote_log.seal().unwrap();
    }
    let (mut exact, mut refused, mut shorter) = (0, 0, 0);
    for (name, size) in disk.sizes() {
        for bit in 0..size * 8 {
            let damaged = disk.copy();
            damaged.flip_bit(&name, bit);
            match open(&damaged) {
                Ok((_, found)) if found == known.persisted => exact += 1,
                Ok((_, found)) => {
                    assert!(!sealed && found == before, "bit {bit} of {name}: opened {found:?}");
                    shorter += 1;
                }
                Err(VoteLogError::Journal(Error::Damaged { .. } | Error::Format { .. })) => refused += 1,
                Err(error) => panic!("bit {bit} of {name}: {error}"),
            }
        }
    }
    println!("bit flips: {exact} harmless, {refused} refused, {shorter} took the last, unsealed release");
    assert!(exact > 0 && refused > 0 && sealed == (shorter == 0), "{exact} {refused} {shorter}");
}

/// S11: batches below the floor leave the disk, or their segments wait to be reused. Never more of
/// them wait than one round fills.
pub(crate) fn segments_go() {
    let disk = MemoryDisk::new();
    let mut known = Known::nothing();
    let mut vote_log = known.run(&disk, truncating()).unwrap();
    for round in 0..20 {
        let first = 18 + round * 5;
        let held = known.persisted.head().held.0;
        let records = (first..first + 5).map(|slot| voted(4, slot, held, 300));
        records.for_each(|record| known.persist(&mut vote_log, vec![record]).unwrap());
        known.persist(&mut vote_log, vec![truncated(first + 4)]).unwrap();
        while vote_log.idle().unwrap() {}
        known.loads(&mut vote_log).unwrap();
        let segments = disk.files().iter().filter(|name| name.starts_with("segment-")).count();
        // In the first rounds, the segments filled before the floor first rose wait too.
        let max = if round < 5 { 9 } else { 6 };
        assert!(segments <= max, "round {round}: {segments} segments for one vote");
        if round % 5 == 4 {
            drop(vote_log);
            let (again, found) = open(&disk).unwrap();
            assert_eq!(found, known.persisted, "round {round}");
            vote_log = again;
        }
    }
}

/// S11: a process is killed before it has sealed its last vote, so recovery writes that vote again.
/// It must be readable when the segment that first held it is gone.
pub(crate) fn a_carried_vote() {
    let (disk, mut known) = (MemoryDisk::new(), Known::nothing());
    let votes = (1..=3).map(|slot| Release(vec![voted(1, slot, slot, 200)]));
    drop(known.run(&disk, [Release(formed())].into_iter().chain(votes).collect()).unwrap());
    disk.kill();
    let last = disk.files().into_iter().rfind(|name| name.starts_with("segment-")).unwrap();
    let (mut vote_log, _) = open(&disk).unwrap();
    known.persist(&mut vote_log, vec![truncated(3)]).unwrap();
    for slot in 4..12 {
        known.persist(&mut vote_log, vec![voted(1, slot, 3, 300)]).unwrap();
        while vote_log.idle().unwrap() {}
        known.loads(&mut vote_log).unwrap_or_else(|error| panic!("slot {slot}: a vote is lost: {error}"));
    }
    assert!(!disk.files().contains(&last), "{last} is still there");
}

/// S3: on a full disk, a process is killed before it has sealed its last vote. The next process has
/// space to write that vote again.
pub(crate) fn a_kill_on_a_full_disk() {
    let (disk, mut known) = (MemoryDisk::new(), Known::nothing());
    disk.limit(Some(8 * 1024));
    let mut vote_log = known.run(&disk, vec![Release(formed()), Idle]).unwrap();
    for slot in 1.. {
        known.persist(&mut vote_log, vec![voted(1, slot, slot, 200)]).unwrap();
        if !disk.files().contains(&"spare".into()) {
            // A segment has begun. Is there space to prepare another?
            if disk.sizes().iter().map(|(_, size)| size).sum::<u64>() == 8 * 1024 {
                break;
            }
            while vote_log.idle().unwrap() {}
        }
    }
    disk.kill();
    let (_, found) = open(&disk).unwrap_or_else(|error| panic!("it can't start again: {error}"));
    known.check(&found, "killed on a full disk");
}

/// S3: two votes at once, of every size, on a disk with every number of free bytes. Votes that
/// don't fit aren't cast, and the process goes on.
pub(crate) fn every_batch_on_a_full_disk() {
    let config = Config {
        id: ACCEPTOR,
        limits: Limits::default(),
        election_timeout_ms: 100,
        chunk_bytes: 1 << 20,
        cache_bytes: u64::MAX,
    };
    let (mut cast, mut refused) = (0, 0);
    for free in (0..6_000).step_by(250) {
        for bytes in (100..4_000).step_by(300) {
            let context = format!("votes of {bytes} bytes, {free} bytes of disk");
            let disk = MemoryDisk::new();
            let (mut vote_log, mut durable) = open(&disk).unwrap();
            formed().iter().for_each(|record| durable.apply(record));
            vote_log.persist(formed()).unwrap();
            let mut role = Acceptor::new(config.clone(), durable);
            vote_log.update_acceptor(&mut role).unwrap();
            let used: u64 = disk.sizes().iter().map(|(_, size)| size).sum();
            disk.limit(Some(used + free));
            let mut next = 1;
            for _ in 0..12 {
                let entry = |slot| Entry { slot: Slot(slot), value: Value::new(vec![7; bytes].into()) };
                let entries = vec![entry(next), entry(next + 1)];
                let (chosen, floor) = (Slot(next - 1), Slot::FIRST);
                let accept = ToAcceptor::Accept(Accept { ballot: ballot(1), chosen, floor, entries });
                let mut effects = Effects::default();
                role.on_message(ProposerId(1).into(), accept, &mut effects).unwrap();
                role.end_of_batch(&mut effects);
                let released = effects.release(&mut vote_log);
                let reported = released
                    .and_then(|_| vote_log.after_batch())
                    .and_then(|()| vote_log.update_acceptor(&mut role));
                reported.unwrap_or_else(|error| panic!("{context}: it ends: {error}"));
                let highest = role.durable().head().highest;
                (cast, refused) = (cast + highest.0 + 1 - next, refused + next + 1 - highest.0);
                next = highest.0 + 1;
            }
            let (_, left) = open(&disk.after_power_loss(|| false)).unwrap();
            assert!(left == *role.durable(), "{context}: memory is ahead of the disk");
        }
    }
    assert!(cast > 100 && refused > 100, "{cast} votes cast, {refused} refused");
}
