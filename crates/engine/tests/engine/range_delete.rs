//! Range tombstones: both engines collect them at random paces, beside a reference state that
//! deletes each key at once, as cluster version 1 does. No difference may be observable. The last
//! rounds have a size quota, which needs cluster version 2; there the reference collects everything
//! after each slot.

use std::ops::{Bound, ControlFlow};
use std::path::Path;

use bytes::{Bytes, BytesMut};
use synod_engine::{Options, open};
use synod_protocol::cluster::Limits;
use synod_protocol::command::{
    BatchBuilder, BatchHeader, BatchVersion, Call, Command, Operation, Reply, SessionId,
};
use synod_protocol::message::{KeyRange, WatchCursor, WatchEvent};
use synod_protocol::txn::{Action, StepResult, Txn};
use synod_protocol::{LeaseId, Revision, Slot, Value};
use synod_store::history::HistoryPosition;
use synod_store::{
    ApplyObserver, History, MemoryStorage, Record, Snapshot, StateMachine, Storage, TxnResults,
};

use crate::support::{Random, seeds};

const KEYS: u64 = 2_000;
const OPTIONS: Options = Options { cache_bytes: 1 << 20, spill_bytes: 200_000, most_overlay_bytes: 1 << 20 };

struct Replica<S: Storage> {
    machine: StateMachine<S>,
    seen: Seen,
}

struct Seen {
    history: History,
    /// For each tombstone, whether a transaction waits for its key count; and how many have been
    /// counted.
    sweeps: (Vec<bool>, usize),
    deleted: u64,
}

impl ApplyObserver for Seen {
    fn past(&mut self) -> Option<&mut History> {
        Some(&mut self.history)
    }

    fn counted(&mut self, count: u64) {
        self.deleted += count * u64::from(self.sweeps.0[self.sweeps.1]);
        self.sweeps.1 += 1;
    }

    fn sweeps(&mut self, _revision: Revision, step: Option<usize>) {
        self.sweeps.0.push(step.is_some());
    }

    fn awaits(&self, _session: SessionId) -> bool {
        true
    }

    fn done(&mut self, results: TxnResults) {
        self.deleted += results
            .steps
            .iter()
            .map(|step| if let StepResult::Deleted(count) = step { *count } else { 0 })
            .sum::<u64>();
    }
}

impl<S: Storage> Replica<S> {
    fn new(machine: StateMachine<S>) -> Replica<S> {
        let history = History::new(HistoryPosition::after_slot(Slot::ZERO, Revision::ZERO), 1 << 30);
        Replica { machine, seen: Seen { history, sweeps: Default::default(), deleted: 0 } }
    }

    fn apply(&mut self, batch: &Value, rules: BatchVersion) -> Vec<Reply> {
        let slot = self.machine.applied().next();
        let value = BatchHeader { time_us: slot.0, rules }
            .prepend_to(std::slice::from_ref(batch), &mut BytesMut::new());
        self.seen.history.begin_slot(value.bytes());
        let applied = self.machine.apply_observed(slot, &value, &mut self.seen);
        self.seen.history.end_slot();
        applied.replies
    }

    fn collect(&mut self, parts: u64) {
        for _ in 0..parts {
            if let Some(count) = self.machine.collect_tombstones(200_000, &mut self.seen.history) {
                self.seen.counted(count);
            }
        }
    }

    fn events(&self, keys: &KeyRange, after: WatchCursor) -> Option<Vec<WatchEvent>> {
        let mut events = Vec::new();
        let read = self.seen.history.changes_of(&mut keys.clone(), after, u64::MAX, &mut |_, change, _| {
            events.push(change.to_event());
            ControlFlow::Continue(())
        });
        read.ok().map(|_| events)
    }

    fn assert_like(&self, plain: &Replica<MemoryStorage>, keys: &KeyRange, after: WatchCursor) {
        let (ours, theirs) = (&self.machine, &plain.machine);
        assert!(records(ours) == records(theirs), "S7: tombstone collection shows in the keys");
        assert_eq!(ours.get(&keys.first), theirs.get(&keys.first));
        assert_eq!(ours.leases().key_count(lease()), theirs.leases().key_count(lease()));
        let events = self.events(keys, after);
        assert!(
            events.is_none() && !ours.storage().is_collected() || events == plain.events(keys, after),
            "D18: tombstone collection shows in the history"
        );
    }

    fn assert_ends_like(&self, plain: &Replica<MemoryStorage>) {
        assert_eq!(
            (self.seen.deleted, self.machine.snapshot().key_count()),
            (plain.seen.deleted, plain.machine.snapshot().key_count())
        );
        assert!(self.machine.leases() == plain.machine.leases());
        let bytes = records(&self.machine).iter().map(|(key, it)| (key.len() + it.value.len()) as u64).sum();
        assert_eq!(
            self.machine.authorizer().quota_usage().map(|it| it.bytes),
            Some(bytes),
            "S7: tombstone collection shows in the total"
        );
        let mut spot = (Slot::FIRST, 0);
        while spot < plain.seen.history.end_position().spot {
            let [ours, theirs] =
                [&self.seen, &plain.seen].map(|it| it.history.archive_page(spot, 9_000).unwrap());
            assert!(ours == theirs, "I23: an archive depends on its learner at {spot:?}");
            spot = ours.head.to.spot;
        }
    }
}

fn records<S: Storage>(machine: &StateMachine<S>) -> Vec<(Vec<u8>, Record)> {
    let (mut all, mut first) = (Vec::new(), Bytes::new());
    while let Some(passed) =
        machine.storage().snapshot().slice(Bound::Excluded(&first), None, 30_000, |key, record| {
            all.push((key.to_vec(), Record { lease: machine.leases().lease_of(key), ..record.to_record() }));
            ControlFlow::Continue(())
        })
    {
        first = passed;
    }
    all
}

fn key(number: u64) -> Bytes {
    format!("{number:04}").into()
}

fn lease() -> LeaseId {
    LeaseId(std::num::NonZeroU64::MIN)
}

/// A range of about two thirds of the keys.
fn range(random: &mut Random) -> KeyRange {
    KeyRange {
        first: key(random.below(KEYS / 2)),
        end: random.below(KEYS / 2).checked_sub(200).map(|less| key(KEYS - less)),
    }
}

fn operations(random: &mut Random) -> Vec<Operation<Bytes>> {
    let txn = |steps: &[Action<Bytes>]| Operation::Txn {
        body: steps.iter().cloned().fold(Txn::new(), Txn::then).encode(),
    };
    match random.below(7) {
        0 => vec![txn(&[
            Action::Delete(range(random)),
            Action::put("+", ""),
            Action::Delete(KeyRange::prefix("1")),
        ])],
        1 => vec![txn(&[Action::Delete(range(random))])],
        2 => vec![Operation::Revoke { lease: lease() }],
        3 => (0..9).map(|_| Operation::Delete { key: key(random.below(KEYS)) }).collect(),
        kind => {
            let numbers = (random.below(300)..KEYS).step_by(if kind == 4 { 37 } else { 1 });
            let put = |number| Action::Put {
                key: key(number),
                value: vec![7; 1_000].into(),
                lease: (random.below(4) > 0).then(lease),
            };
            let puts: Vec<_> = numbers.map(put).collect();
            [Operation::Grant { lease: lease(), ttl_ms: 9_000 }]
                .into_iter()
                .chain(puts.chunks(100).map(txn))
                .collect()
        }
    }
}

/// Counts all bytes anew, twice.
fn limits_in(round: u64) -> impl Iterator<Item = Operation<Bytes>> {
    let limits = [0, 1_500_000].into_iter().filter(move |_| round == 24 || round == 30);
    limits.map(|total_bytes| Operation::Limit { total_bytes })
}

#[test]
fn s7_no_pace_of_tombstone_collection_shows_in_keys_leases_or_the_history() {
    for seed in seeds(1) {
        println!("SYNOD_SEED={seed} replays it");
        let folder = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("sweeping-{}", std::process::id()));
        let (mut random, limits) = (Random::new(seed), Limits::default());
        let [mut plain, mut memory] =
            [(); 2].map(|()| Replica::new(StateMachine::new(limits, MemoryStorage::default())));
        let mut disk = Replica::new(open(&folder, limits, OPTIONS).unwrap());
        let (session, mut sequences) = (SessionId { slot: Slot::FIRST, position: 1 }, 1..);
        let (mut begun, mut afters) = (None, Vec::new());
        for round in 0..34 {
            let mut batch = BatchBuilder::default();
            batch.push(&Command::Open { nonce: 1 });
            for (operation, sequence) in (0..=random.below(3))
                .flat_map(|_| operations(&mut random))
                .chain(limits_in(round))
                .zip(&mut sequences)
            {
                batch.push(&Command::Call(Call {
                    session,
                    sequence,
                    lowest: sequence,
                    operation: operation.borrowed(),
                }));
            }
            afters.push(plain.machine.revision());
            let batch = batch.finish().0;
            let replies = plain.apply(&batch, if round < 24 { BatchVersion::V1 } else { BatchVersion::V2 });
            plain.collect(9_999);
            assert!(
                memory.apply(&batch, BatchVersion::V2) == replies
                    && disk.apply(&batch, BatchVersion::V2) == replies,
                "S7: tombstone collection shows in replies"
            );
            assert_eq!(
                memory.machine.state_hash(),
                disk.machine.state_hash(),
                "S7: tombstone collection shows in the chain"
            );
            memory.collect(random.below(9).pow(2));
            disk.collect(random.below(9).pow(2));
            // Some checkpoints find no space.
            if let Some(snapshot) = begun.take().filter(|_| random.below(3) > 0) {
                disk.machine.storage().flusher().write_checkpoint(&snapshot).unwrap();
                disk.machine.storage().flusher().compact().unwrap();
                disk.machine.checkpoint_done();
            }
            begun = disk.machine.storage().is_collected().then(|| disk.machine.checkpoint());
            let keys = if random.below(2) == 0 {
                range(&mut random)
            } else {
                KeyRange::one(key(random.below(KEYS)))
            };
            let after =
                WatchCursor { revision: afters[afters.len().saturating_sub(2)], more: random.below(1_500) };
            memory.assert_like(&plain, &keys, after);
            disk.assert_like(&plain, &keys, after);
        }
        assert!(!disk.seen.sweeps.0.is_empty(), "nothing was large");
        memory.collect(9_999);
        disk.collect(9_999);
        memory.assert_ends_like(&plain);
        disk.assert_ends_like(&plain);
        let snapshot = disk.machine.checkpoint();
        disk.machine.storage().flusher().write_checkpoint(&snapshot).unwrap();
        drop((disk, snapshot, begun));
        assert!(
            records(&open(&folder, limits, OPTIONS).unwrap()) == records(&plain.machine),
            "S7: tombstone collection shows after a restart"
        );
        std::fs::remove_dir_all(folder).unwrap();
    }
}

#[test]
fn scans_seek_past_a_range_tombstone_during_and_after_its_collection() {
    fn check<S: Storage>(machine: StateMachine<S>) {
        let put = |number| Action::Put { key: key(number), value: Bytes::new(), lease: Some(lease()) };
        let steps =
            (0..3_000).map(put).chain([Action::Delete(KeyRange::range(key(1), key(2_999))), put(1_500)]);
        let txns = steps.map(|step| Operation::Txn { body: Txn::new().then(step).encode() });
        let grant = Operation::Grant { lease: lease(), ttl_ms: 9_000 };

        let session = SessionId { slot: Slot::FIRST, position: 1 };
        let mut batch = BatchBuilder::default();
        batch.push(&Command::Open { nonce: 1 });
        for (operation, sequence) in [grant].into_iter().chain(txns).zip(1..) {
            batch.push(&Command::Call(Call {
                session,
                sequence,
                lowest: sequence,
                operation: operation.borrowed(),
            }));
        }
        let mut replica = Replica::new(machine);
        replica.apply(&batch.finish().0, BatchVersion::V2);

        // This scan finds the keys that were deleted before the tombstone was added.
        records(&replica.machine);
        for is_collected in [false, true] {
            assert_eq!(replica.machine.storage().is_collected(), is_collected);
            let mut found = Vec::new();
            replica.machine.storage().slice(Bound::Unbounded, None, 30_000, |key, _| {
                found.push(Bytes::copy_from_slice(key));
                ControlFlow::Continue(())
            });
            assert_eq!(found, [0, 1_500, 2_999].map(key), "one slice is enough");
            assert!(replica.machine.leases().keys_of(lease(), Bytes::new()).eq(&found));
            replica.collect(99);
        }
    }

    let folder = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("seeking-{}", std::process::id()));
    check(StateMachine::new(Limits::default(), MemoryStorage::default()));
    check(open(&folder, Limits::default(), Options::default()).unwrap());
    std::fs::remove_dir_all(folder).unwrap();
}
