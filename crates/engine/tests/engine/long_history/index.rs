//! Indexed reads against the list of all changes, and what they cost.

use synod_protocol::cluster::Limits;
use synod_protocol::command::{BatchBuilder, BatchHeader, BatchVersion, Call, Command, Operation, SessionId};
use synod_protocol::message::{KeyRange, WatchCursor};
use synod_protocol::metamorphic::SmallCaps;
use synod_protocol::txn::{Action, Txn};
use synod_store::history::{HistoryStore, UndoScans};
use synod_store::{ApplyObserver, MemoryStorage, StateMachine, TxnResults};

use super::*;
use crate::support::seeds;

struct Recorder<'a>(&'a mut History);

impl ApplyObserver for Recorder<'_> {
    fn past(&mut self) -> Option<&mut History> {
        Some(self.0)
    }
    fn awaits(&self, _session: SessionId) -> bool {
        false
    }
    fn done(&mut self, _results: TxnResults) {}
}

/// A learner under test, and a peer that collects tombstones at once and only ever scans.
struct Pair {
    learner: Fixture,
    machine: StateMachine<MemoryStorage>,
    peer: History,
    peer_machine: StateMachine<MemoryStorage>,
    events: Vec<WatchEvent>,
}

fn collect_all(machine: &mut StateMachine<MemoryStorage>, history: &mut History) {
    while !machine.storage().is_collected() {
        machine.collect_tombstones(100_000, history);
    }
}

impl Pair {
    fn new(name: &str) -> Pair {
        let machine = || StateMachine::new(Limits::default(), MemoryStorage::default());
        let mut pair = Pair {
            learner: Fixture::new(name, LARGE_DISK),
            machine: machine(),
            peer: History::new(HistoryPosition::after_slot(Slot::ZERO, Revision::ZERO), 1 << 30),
            peer_machine: machine(),
            events: Vec::new(),
        };
        pair.apply(&Command::Open { nonce: 1 });
        pair
    }

    fn apply(&mut self, command: &Command<'_>) {
        let slot = self.machine.applied().next();
        let before = self.machine.revision();
        let mut batch = BatchBuilder::default();
        batch.push(command);
        let header = BatchHeader { time_us: 100 * slot.0, rules: BatchVersion::NEWEST };
        let value = header.prepend_to(&[batch.finish().0], &mut Default::default());
        for (machine, history) in
            [(&mut self.machine, &mut self.learner.history), (&mut self.peer_machine, &mut self.peer)]
        {
            history.begin_slot(value.bytes());
            machine.apply_observed(slot, &value, &mut Recorder(history));
            history.end_slot();
        }

        collect_all(&mut self.peer_machine, &mut self.peer);
        let mut record = |_, change: Change<'_>| {
            self.events.push(change.to_event());
            ControlFlow::Continue(())
        };
        self.peer.changes(before, u64::MAX, &mut record).unwrap();
    }

    fn txn(&mut self, actions: impl IntoIterator<Item = Action<Bytes>>) {
        let body = actions.into_iter().fold(Txn::new(), Txn::then).encode();
        let sequence = self.machine.applied().0;
        // The header of the batch has position 0.
        let session = SessionId { slot: Slot(1), position: 1 };
        let operation = Operation::Txn { body: &body[..] };
        self.apply(&Command::Call(Call { session, sequence, lowest: sequence, operation }));
    }

    fn settle(&mut self) {
        collect_all(&mut self.machine, &mut self.learner.history);
        self.learner.history.close_page(CHAIN);
        self.learner.files.write(1).unwrap();
    }

    fn backfill(&mut self) {
        while let Some(end) = self.learner.history.older_end()
            && let Ok(pages) = self.peer.pages_before(end.position.spot, Revision::ZERO, 50_000)
        {
            self.learner.history.prepend(pages);
            self.learner.files.write_older(1).unwrap();
        }
    }

    fn expected(&self, keys: &KeyRange, after: Revision) -> Vec<WatchEvent> {
        self.events.iter().filter(|it| it.revision > after && keys.contains(&it.key)).cloned().collect()
    }

    fn check_list(
        &self,
        keys: &KeyRange,
        revision: Revision,
        max_bytes: u64,
    ) -> std::result::Result<(), HistoryReadError> {
        let mut records = BTreeMap::new();
        let mut rest = keys.clone();
        loop {
            let Some(page) = UndoScans::default().undo(&self.learner.history, &rest, revision, max_bytes)?
            else {
                continue;
            };
            records.extend(page.records);
            let Some(next) = page.next else { break };
            assert!(next > rest.first, "a list must get on");
            rest.first = next;
        }

        let mut expected = BTreeMap::new();
        for event in self.expected(keys, revision) {
            expected.entry(event.key).or_insert(event.before);
        }
        assert!(records == expected, "D14: {keys:?} at revision {revision}");
        Ok(())
    }

    /// Catches up in replies of at most `limit` events.
    fn check_watch(
        &self,
        keys: &KeyRange,
        revision: Revision,
        max_bytes: u64,
        limit: usize,
    ) -> std::result::Result<(), HistoryReadError> {
        let mut events: Vec<WatchEvent> = Vec::new();
        let mut after = WatchCursor { revision, more: 0 };
        while after.revision < self.machine.revision() {
            let end = events.len() + limit;
            let known = events.len();
            let upto =
                self.learner.history.index().changes_of(keys, after, true, max_bytes, &mut |_, change| {
                    if events.len() == end {
                        return ControlFlow::Break(());
                    }
                    events.push(change.to_event());
                    ControlFlow::Continue(())
                })?;
            let is_whole = events[known..].iter().all(|it| it.revision <= upto);
            assert!(is_whole || events.len() == end, "D18: a reply has ended within a revision by itself");
            let more = events.iter().rev().take_while(|it| it.revision > upto).count() as u64;
            after = WatchCursor { revision: upto, more };
        }
        assert!(events == self.expected(keys, revision), "D18: {keys:?} after revision {revision}");
        Ok(())
    }

    fn index_files(&self) -> Vec<PathBuf> {
        let is_index = |path: &PathBuf| path.file_name().unwrap().to_str().unwrap().starts_with("index-");
        self.learner.paths().into_iter().filter(is_index).collect()
    }
}

fn key(number: u64) -> Vec<u8> {
    format!("{number:05}").into_bytes()
}

fn some_keys(random: &mut Random) -> KeyRange {
    let first = random.below(60);
    match random.below(4) {
        0 => KeyRange::one(key(first)),
        1 => KeyRange::all(),
        _ => KeyRange::range(key(first), key(first + random.below(30))),
    }
}

#[test]
fn d14_d18_indexed_reads_match_the_model_through_deletes_compactions_backfills_and_restarts() {
    let mut checked = 0;
    let mut behind_holes = 0;
    let mut rebuilt = 0;
    for seed in seeds(8) {
        println!("seed {seed}");
        let _caps = SmallCaps { seed, with_rules: false }.in_thread();
        let mut random = Random::new(seed);
        let mut pair = Pair::new("indexed");
        for _ in 0..200 {
            pair.learner.files.set_cluster_version(Some(ClusterVersion::V3));
            match random.below(60) {
                0 => {
                    pair.settle();
                    pair.learner.restart();
                    assert_eq!(pair.index_files(), [""; 0].map(PathBuf::from));
                }
                1 => pair.learner.history.compact(Revision(random.below(pair.machine.revision().0 / 2 + 1))),
                2 => {
                    pair.settle();
                    let segments = pair.learner.files.scrub_targets();
                    pair.learner
                        .files
                        .on_corrupt_file(&segments[random.below(segments.len() as u64) as usize].name);
                    pair.settle();
                    pair.backfill();
                }
                3 | 4 => {
                    for path in pair.index_files() {
                        let mut bytes = fs::read(&path).unwrap();
                        let at = random.below(bytes.len() as u64) as usize;
                        bytes[at] ^= 1 << random.below(8);
                        if random.below(9) == 0 { fs::remove_file(path) } else { fs::write(path, bytes) }
                            .unwrap();
                    }
                }
                5..9 => pair.txn([Action::Delete(some_keys(&mut random))]),
                9..20 => drop(pair.machine.collect_tombstones(3_000, &mut pair.learner.history)),
                20..28 => pair.learner.files.write(1).unwrap(),
                _ => {
                    let first = random.below(60);
                    let numbers = first..=first + random.below(4).pow(2);
                    let mut value = || [vec![7; random.below(150) as usize], key(random.below(3))].concat();
                    pair.txn(numbers.map(|number| Action::put(key(number), value())));
                }
            }

            let keys = some_keys(&mut random);
            let revision = Revision(random.below(pair.machine.revision().0 + 1));
            let max_bytes = random.below(20_000);
            let limit = 1 + random.below(30) as usize;
            let history = &pair.learner.history;
            let is_watch = random.below(2) == 0;
            let read = || {
                if is_watch {
                    pair.check_watch(&keys, revision, max_bytes, limit)
                } else {
                    pair.check_list(&keys, revision, max_bytes)
                }
            };
            if revision < if is_watch { history.watchable_after() } else { history.oldest_readable() } {
                assert_eq!(read(), Err(HistoryReadError::Forgotten), "D9");
            } else if history.has_pending_deletes(&keys, revision) {
                assert_eq!(read(), Err(HistoryReadError::Failed));
            } else {
                // A corrupt index costs one retry.
                assert_eq!(read().inspect_err(|_| rebuilt += 1).or_else(|_| read()), Ok(()));
                checked += 1;
                behind_holes += u64::from(!pair.machine.storage().is_collected());
            }
        }
    }
    assert!(checked > 50 && behind_holes > 0 && rebuilt > 0, "{checked}, {behind_holes}, {rebuilt}");
}

/// The bytes that this thread reads from files during `work`.
fn bytes_read(work: impl FnOnce()) -> u64 {
    let total = || -> u64 {
        let counters = fs::read_to_string("/proc/thread-self/io").unwrap();
        counters.split_whitespace().nth(1).unwrap().parse().unwrap()
    };
    let before = total();
    work();
    total() - before
}

#[test]
fn a_reader_of_a_few_keys_reads_only_their_values() {
    for version in [ClusterVersion::V2, ClusterVersion::V3] {
        let mut pair = Pair::new("few-keys");
        pair.learner.files.set_cluster_version(Some(version));
        for round in 0..300 {
            let own = (round % 30 == 0).then(|| Action::put(key(50), vec![round as u8; 2_000]));
            pair.txn(
                (0..10).map(|number| Action::put(key(11 * number), vec![round as u8; 1_000])).chain(own),
            );
        }
        pair.settle();

        let keys = KeyRange::range(key(45), key(55));
        let read = |pair: &Pair| {
            bytes_read(|| {
                pair.check_list(&keys, Revision(5), 1 << 20).unwrap();
                pair.check_watch(&keys, Revision(5), 1 << 20, 100).unwrap();
            })
        };
        let indexed = read(&pair);
        pair.learner.restart();
        let [rebuilding, rebuilt] = [read(&pair), read(&pair)];
        assert!(indexed < 100_000 && rebuilt < 60_000, "{indexed} and {rebuilt} bytes for 38 kB of values");
        assert!((5_000_000..7_000_000).contains(&rebuilding), "{rebuilding} bytes to index 6 MB");
    }
}

#[test]
fn each_old_value_of_a_large_transaction_is_read_once() {
    let mut pair = Pair::new("large-txn");
    (0..120).for_each(|number| pair.txn([Action::put(key(number), vec![1; 50_000])]));
    pair.txn((0..120).map(|number| Action::Delete(KeyRange::one(key(number)))));
    pair.settle();

    let undo = |number| pair.check_list(&KeyRange::one(key(number)), Revision(120), 1 << 20).unwrap();
    let bytes = bytes_read(|| (0..120).for_each(undo));
    assert!((5_000_000..7_000_000).contains(&bytes), "{bytes} bytes were read for 6 MB of values");
}

#[test]
fn d14_d18_lists_and_watches_are_served_while_the_index_cannot_be_written() {
    let mut pair = Pair::new("backlogged-index");
    (0..300).for_each(|round| pair.txn([Action::put(key(round % 10), vec![1; 10_000])]));
    pair.settle();
    pair.learner.restart();

    // As on a full disk, the writer never takes this run.
    pair.learner.files.put_index(vec![0; 64 << 20].into(), (Slot(u64::MAX), 0));
    assert!(pair.learner.files.is_index_backlogged());
    assert_eq!(pair.check_watch(&KeyRange::range(key(3), key(6)), Revision(5), 1 << 20, 7), Ok(()));

    // A list waits for a writer that is only slow, but not for one that fails.
    let list = || pair.check_list(&KeyRange::all(), Revision(5), 1 << 20);
    assert_eq!(list(), Err(HistoryReadError::Failed));
    fs::create_dir(pair.learner.disk.0.0.join("index-1")).unwrap();
    pair.learner.files.write(1).unwrap();
    assert_eq!(list(), Ok(()));
}

#[test]
fn the_index_counts_towards_the_budget_and_the_share_of_the_disk() {
    let small_disk = Capacity { total_bytes: 4_000_000, free_bytes: 4_000_000 };
    // In the first case, the changes are too old to be kept beyond the budget. The budget is
    // exceeded by less than one segment with its index.
    for (capacity, interval_s, max_bytes) in [(LARGE_DISK, 3_600, BUDGET * 4 / 3), (small_disk, 0, 500_000)] {
        let mut fixture = Fixture::new("counted-index", capacity);
        for round in 0..200 {
            fixture.update(2, round * interval_s);
            fixture.files.put_index(vec![0; 4_000].into(), fixture.history.end_position().spot);
        }
        fixture.update(0, 200 * interval_s);

        let bytes = fixture.disk_bytes();
        assert!((max_bytes / 2..=max_bytes).contains(&bytes), "{bytes} bytes in a limit of {max_bytes}");
        assert!(fixture.has(390));
    }
}

#[test]
fn an_index_of_old_pages_shortens_the_history_only_as_new_pages_arrive() {
    let mut fixture = Fixture::new("late-index", LARGE_DISK);
    (0..100).for_each(|round| fixture.update(2, round * 3_600));
    let oldest = fixture.history.oldest_readable().0;

    fixture.files.put_index(vec![0; BUDGET as usize / 2].into(), fixture.history.end_position().spot);
    fixture.files.write(100 * 3_600).unwrap();
    assert!(fixture.has(oldest), "a read has cost the history its oldest revisions");

    (100..108).for_each(|round| fixture.update(2, round * 3_600));
    let bytes = fixture.disk_bytes();
    assert!(bytes <= BUDGET * 5 / 4, "{bytes} bytes in a limit of {BUDGET}");
}
