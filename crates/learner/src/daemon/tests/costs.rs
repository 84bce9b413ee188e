//! Unrelated keys, history and watchers don't multiply the work of a request, on either engine.
//! Work is counted in the records that the learner looks at, and the bytes that it reads.

use std::cell::Cell;
use std::ops::{Bound, ControlFlow};
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use synod_engine::history::{HISTORY_DIR, HistoryFiles};
use synod_journal::Directory;
use synod_journal::directory::folder::Folder;
use synod_protocol::command::{BatchHeader, BatchVersion, KeyMetadata, Record};
use synod_protocol::message::{
    KeyRange, QueryKind, QueryReply, QueryResult, RangeQuery, ToClient, ToLearner, WatchCursor, WatchRequest,
};
use synod_protocol::role::{NothingToPersist, Role};
use synod_protocol::txn::{Action, Comparison, Predicate, Txn};
use synod_protocol::{ClusterId, LearnerId, NodeId, ProposerId, Rosters};
use synod_store::{MemoryStorage, RecordRef, Snapshot, Storage};

use super::*;
use crate::tests::{C7, C8, Sent, batch, chosen, cluster, roster, to_client};
use crate::timer::Out;
use crate::{Config, Learner};

thread_local! {
    static RECORDS: Cell<u64> = const { Cell::new(0) };
}

fn counted<T>(result: T) -> T {
    RECORDS.set(RECORDS.get() + 1);
    result
}

/// An engine or its snapshot.
#[derive(Clone)]
struct Counted<S>(S);

impl<S: Storage> Storage for Counted<S> {
    type Snapshot = Counted<S::Snapshot>;
    const IS_SLOW: bool = S::IS_SLOW;

    fn get(&self, key: &[u8]) -> Option<Record> {
        counted(self.0.get(key))
    }
    fn put(
        &mut self,
        key: &[u8],
        value: &[u8],
        stamp: impl FnOnce(Option<RecordRef<'_>>) -> KeyMetadata,
    ) -> KeyMetadata {
        if key == b"flush" {
            self.0.relieve();
        }
        counted(self.0.put(key, value, stamp))
    }
    fn delete(&mut self, key: &[u8], see: impl FnOnce(RecordRef<'_>)) -> bool {
        counted(self.0.delete(key, see))
    }
    fn count(&self, keys: KeyRange<&[u8]>) -> Option<u64> {
        self.0.count(keys)
    }
    fn len(&self) -> u64 {
        self.0.len()
    }
    fn bytes(&self) -> u64 {
        self.0.bytes()
    }
    fn snapshot(&self) -> Self::Snapshot {
        Counted(self.0.snapshot())
    }
}

impl<S: Snapshot> Snapshot for Counted<S> {
    type Mark = ();
    type Difference = ();

    fn get(&self, key: &[u8]) -> Option<Record> {
        counted(self.0.get(key))
    }
    fn slice<V>(&self, first: Bound<&[u8]>, end: Option<&[u8]>, max_bytes: u64, mut visit: V) -> Option<Bytes>
    where
        V: FnMut(&[u8], RecordRef<'_>) -> ControlFlow<()>,
    {
        self.0.slice(first, end, max_bytes, |key, record| counted(visit(key, record)))
    }
    fn without_values(self) -> Self {
        Counted(self.0.without_values())
    }
    fn count_slice(&self, keys: &KeyRange, max_bytes: u64) -> Option<(u64, Option<Bytes>)> {
        self.0.count_slice(keys, max_bytes)
    }
    fn len(&self) -> u64 {
        self.0.len()
    }
    fn mark(&self) {}
    fn difference(&self, _older: &()) {}
    fn changes<V>(&self, _difference: &(), _after: Option<&[u8]>, _visit: V)
    where
        V: FnMut(&[u8], Option<RecordRef<'_>>) -> ControlFlow<()>,
    {
        unreachable!("this test writes no checkpoint")
    }
}

fn receive<S: Storage>(learner: &mut Learner<S>, from: impl Into<NodeId>, message: ToLearner) -> Sent {
    let mut effects = Out::default();
    learner.on_message(from.into(), message, &mut effects).unwrap();
    learner.end_of_batch(&mut effects);
    effects.release(&mut NothingToPersist).unwrap().messages
}

fn apply<S: Storage>(learner: &mut Learner<S>, txn: Txn) {
    let sequence = learner.machine().applied().next().0;
    let session = SessionId { slot: Slot(1), position: 0 };
    let body = txn.encode();
    let call = Call { session, sequence, lowest: sequence, operation: Operation::Txn { body: &body[..] } };
    let header = BatchHeader { time_us: sequence, rules: BatchVersion::NEWEST };
    let value = header.prepend_to(&[batch(&[Command::Call(call)])], &mut Default::default());

    let before = learner.machine().revision();
    receive(learner, ProposerId(2), chosen(5, 2, sequence, sequence, &[value]));
    assert_eq!(learner.machine().revision(), before.next());
}

fn puts(keys: impl Iterator<Item = String>) -> Txn {
    keys.fold(Txn::new(), |txn, key| txn.then(Action::put(key, vec![7; 1_000])))
}

fn watch(id: u64, keys: KeyRange, revision: Revision, at_once: bool) -> ToLearner {
    ToLearner::Watch(WatchRequest { id, keys, after: WatchCursor { revision, more: 0 }, at_once })
}

/// The records and the bytes that `work` reads.
fn measure(work: impl FnOnce()) -> [u64; 2] {
    let total_bytes = || -> u64 {
        let counters = std::fs::read_to_string("/proc/thread-self/io").unwrap();
        counters.split_whitespace().nth(1).unwrap().parse().unwrap()
    };
    let before = total_bytes();
    RECORDS.set(0);
    work();
    [RECORDS.get(), total_bytes() - before]
}

/// The work of each kind of request, beside `scale` times 300 unrelated keys and 10 watchers.
fn costs(folder: &Path, storage: impl Storage, scale: u64) -> Vec<(String, [u64; 2])> {
    let _locked = Directory::open(folder).unwrap();
    let mut config = Config::new(LearnerId(1), 1, &cluster());
    config.tuning.history_bytes = 100_000;
    let learner = &mut Learner::new(config, Counted(storage));
    let (files, resume) =
        HistoryFiles::open(Folder(folder.join(HISTORY_DIR)), (Slot::ZERO, 0), 1 << 30, || {}).unwrap();
    let files = Arc::new(files);
    learner.keep_history_on(files.clone(), resume);
    let effects = &mut Out::default();
    learner.on_rosters(&Rosters::formed(roster()), effects);
    learner.on_start(effects);
    learner.on_cluster(ClusterId(7), effects);
    learner.on_link(ProposerId(2).into(), true, effects);
    receive(learner, ProposerId(2), chosen(5, 2, 1, 1, &[batch(&[Command::Open { nonce: 1 }])]));

    // The unrelated keys sort before and after `m/`, of which half changes in their midst.
    apply(learner, puts((0..10).map(|number| format!("m/{number}"))));
    let old = learner.machine().revision();
    for round in 0..10 * scale {
        apply(learner, puts((0..30).map(|number| format!("{}/{round}/{number}", ["a", "z"][number % 2]))));
        if round == 5 * scale {
            apply(
                learner,
                puts((0..4).map(|number| format!("m/{number}"))).then(Action::Delete(KeyRange::one("m/4"))),
            );
        }
        let idle =
            watch(round, KeyRange::prefix(format!("idle/{round}")), learner.machine().revision(), false);
        receive(learner, C8, idle);
    }
    apply(learner, Txn::new().then(Action::put("flush", "")));
    files.write(0).unwrap();

    let mut costs = Vec::new();
    let consistency = Consistency::Stale;
    let singles = ["m/0", "m/4", "m/9", "m/absent"].map(KeyRange::one);
    for keys in singles.into_iter().chain(["m/", "n/"].map(KeyRange::prefix)) {
        let mut requests = vec![watch(1, keys.clone(), old, true)];
        for want in [QueryKind::Records, QueryKind::Keys, QueryKind::Count] {
            for (revision, limit) in [(None, 1), (None, u64::MAX), (Some(old), 1), (Some(old), u64::MAX)] {
                requests.push(ToLearner::Look(RangeQuery {
                    id: 1,
                    consistency,
                    revision,
                    keys: keys.clone(),
                    limit,
                    want,
                }));
            }
        }
        for request in requests {
            let name = format!("{request:?}");
            let cost = measure(|| match &to_client(&receive(learner, C7, request), C7)[..] {
                [
                    ToClient::Seen(QueryReply {
                        sight: QueryResult::Part(_) | QueryResult::Changes { .. },
                        ..
                    }),
                ] => {}
                other => panic!("{name}: {other:?}"),
            });
            costs.push((name, cost));
        }
    }

    let put = || Txn::new().then(Action::put("m/0", "v"));
    for txn in [
        put(),
        put().when(KeyRange::prefix("m/"), Predicate::Version(Comparison::Greater, 0)),
        put().when(KeyRange::prefix("n/"), Predicate::ABSENT),
        Txn::new().then(Action::Delete(KeyRange::one("m/1"))),
        Txn::new().then(Action::Delete(KeyRange::prefix("m/"))),
    ] {
        costs.push((format!("{txn:?}"), measure(|| apply(learner, txn))));
    }
    costs
}

#[test]
fn ten_times_the_unrelated_data_does_not_multiply_the_work_of_any_request() {
    let folder = std::env::current_exe().unwrap().with_file_name(format!("costs-{}", std::process::id()));
    let in_memory = |scale| costs(&folder.join(format!("memory-{scale}")), MemoryStorage::default(), scale);
    let on_disk = |scale| {
        let options = Options { cache_bytes: 100_000, ..Default::default() };
        let storage =
            open(&folder.join(format!("store-{scale}")), Limits::default(), options).unwrap().into_storage();
        costs(&folder.join(format!("disk-{scale}")), storage, scale)
    };

    for [small, large] in [[1, 10].map(in_memory), [1, 10].map(on_disk)] {
        assert!(large.iter().any(|(_, [records, bytes])| *records > 0 && *bytes > 5_000));
        for ((name, small), (_, large)) in small.iter().zip(large) {
            // A count may or may not scan its ten keys, and a block may or may not be cached.
            assert!(
                large[0] <= small[0] + 10 && large[1] < 2 * small[1] + 50_000,
                "{small:?} -> {large:?}: {name}"
            );
        }
    }
    std::fs::remove_dir_all(&folder).unwrap();
}
