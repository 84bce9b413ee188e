//! The index against a copy of the keys at each revision.

use std::collections::BTreeMap;
use std::num::NonZeroU64;

use bytes::Bytes;
use synod_protocol::command::{KeyMetadata, Record};
use synod_protocol::message::QueryKind;
use synod_protocol::random::Random;
use synod_protocol::{LeaseId, Slot};

use super::*;
use crate::history::{Change, ChangedKeys, HistoryEntry, HistoryPosition, OldRecord, UndoRequest};
use crate::storage::RecordRef;

const KEYS: u64 = 40;
const SLICE_BYTES: u64 = 10_000;

struct Model {
    history: History,
    /// The keys at each revision.
    states: Vec<BTreeMap<Bytes, Record>>,
    random: Random,
}

impl Model {
    fn with_revisions(count: u64) -> Model {
        let history = History::new(HistoryPosition::after_slot(Slot::ZERO, Revision::ZERO), 1 << 30);
        let mut model = Model { history, states: vec![BTreeMap::new()], random: Random::new(1) };
        (0..count).for_each(|_| model.write());
        model
    }

    /// Puts or deletes two keys in one revision.
    fn write(&mut self) {
        let revision = Revision(self.states.len() as u64);
        let mut state = self.states.last().unwrap().clone();
        let first = self.random.below(KEYS);
        for key in [first, first + 1].map(key) {
            let before = state.remove(&key);
            let after = (before.is_none() || self.random.below(3) > 0).then(|| Record {
                stamp: KeyMetadata { created: revision, modified: revision, version: 1 },
                value: self.random.bits().to_string().into(),
                lease: NonZeroU64::new(self.random.below(3)).map(LeaseId),
            });
            self.history.append(HistoryEntry::Change(Change {
                revision,
                key: &key,
                before: before.as_ref().map(RecordRef::of),
                after: after.as_ref().map(RecordRef::of),
                leases: [&before, &after].map(|record| record.as_ref().and_then(|record| record.lease)),
            }));
            state.extend(after.map(|record| (key, record)));
        }
        self.history.end_slot();
        if self.random.below(8) == 0 {
            self.history.close_page(0);
        }
        self.states.push(state);
    }

    /// Checks the answer to a random query. Returns whether there was one.
    fn read(&mut self, revision: u64, slice_bytes: u64) -> bool {
        let first = self.random.below(KEYS);
        let query = UndoRequest {
            keys: &KeyRange::range(key(first), key(first + 1 + self.random.below(8))),
            revision: Revision(revision),
            limit: 1 + self.random.below(8),
            want: if self.random.below(2) == 0 { QueryKind::Count } else { QueryKind::Records },
            max_keys: 1 + self.random.below(8) as usize,
            max_bytes: slice_bytes,
        };
        let index = self.history.index();
        let Ok(Some(ChangedKeys { records, next })) = index.undo(query) else { return false };
        let load = |OldRecord { record, location }| Record {
            value: location.map_or(record.value, |at| index.values().read(at).unwrap()),
            ..record
        };
        let records = BTreeMap::from_iter(records.into_iter().map(|(key, old)| (key, old.map(load))));

        let covered = KeyRange { first: key(first), end: next.or(query.keys.end.clone()) };
        assert!(!covered.is_empty(), "a list must get on");
        for key in (0..=KEYS).map(key).filter(|key| covered.contains(key)) {
            let shown = records.get(&key).map_or(self.states.last().unwrap().get(&key), Option::as_ref);
            let expected = self.states[revision as usize].get(&key);
            assert_eq!(shown.is_some(), expected.is_some(), "D14: {key:?} at {revision}");
            assert!(query.want == QueryKind::Count || shown == expected, "D14: {key:?} at {revision}");
        }
        true
    }
}

fn key(number: u64) -> Bytes {
    Bytes::from(vec![number as u8])
}

#[test]
fn d14_the_index_shows_each_revision_as_it_was_while_writes_go_on() {
    let mut model = Model::with_revisions(1_000);
    let mut answered = 0;
    for _ in 0..500 {
        model.write();
        let revision = model.random.below(model.states.len() as u64);
        answered += u64::from(model.read(revision, SLICE_BYTES));
    }
    assert!(answered > 400, "it has answered only {answered} reads");
    assert!(model.history.index.lock().runs.len() < 40, "the runs of 190 pages are merged");
}

/// Everything that these runs say about their changes, by key and then by time.
fn describe(runs: &[Arc<Run>]) -> Vec<impl PartialEq + std::fmt::Debug + use<>> {
    let keys = KeyRange::all();
    let mut merging = MergingCursor::new(None, runs, &keys).unwrap();
    let mut described = Vec::new();
    while let Some(cursor) = merging.current() {
        for IndexedChange { revision, at, time_us, leases, before, after } in cursor.changes() {
            let records = [before, after].map(|record| record.map(|it| (it.metadata, it.value)));
            described.push((cursor.key().to_vec(), revision, at, time_us, leases, records));
        }
        merging.step(Cursor::advance).unwrap();
    }
    described
}

#[test]
fn d18_a_merged_run_has_the_changes_of_its_parts() {
    let mut model = Model::with_revisions(0);
    for _ in 0..1_000 {
        model.history.open.to.time_us += model.random.below(1_000_000);
        model.write();
    }
    let index = |page: &Page| Arc::new(Run::of_page(page, page.head.from, page.head.to));
    let mut runs = Vec::from_iter(model.history.pages.iter().map(|it| index(&it.page)));

    // In the first merges, most keys are in only one part. In the last, some span two blocks.
    while runs.len() > 1 {
        let merge = |parts: &[Arc<Run>]| {
            let merged = [Arc::new(cursor::merge(parts))];
            assert_eq!(describe(&merged), describe(parts));
            assert_eq!(merged[0].changes, describe(parts).len() as u64);
            merged
        };
        runs = runs.chunks(3).flat_map(merge).collect();
    }
}

#[test]
fn d14_a_read_waits_until_the_index_has_reached_a_late_change() {
    let mut model = Model::with_revisions(1_000);
    let late =
        Change { revision: Revision(1_000), key: b"late", before: None, after: None, leases: [None; 2] };
    model.history.append(HistoryEntry::Change(late));
    model.history.close_page(0);

    let request = UndoRequest {
        keys: &KeyRange::prefix("late"),
        revision: Revision::ZERO,
        want: QueryKind::Keys,
        limit: u64::MAX,
        max_keys: usize::MAX,
        max_bytes: SLICE_BYTES,
    };
    let changed = (0..100).find_map(|_| model.history.index().undo(request).unwrap()).unwrap();
    assert!(changed.records.contains_key(late.key), "D14: a change behind a gap is missing");
}

/// Takes runs, but no pages.
#[derive(Debug)]
struct RunSink;

impl HistoryStore for RunSink {
    fn put(&self, _page: Page) {}
    fn clear(&self) {}
    fn first(&self) -> Option<HistoryPosition> {
        Some(HistoryPosition::after_slot(Slot::ZERO, Revision::ZERO))
    }
    fn find(&self, _start: SeekTarget) -> Result<Page, HistoryReadError> {
        Err(HistoryReadError::Failed)
    }
    fn hold(&self, _archive: u64, _slot: Slot) {}
    fn put_index(&self, _run: Bytes, _end: EntryOffset) -> Option<u64> {
        Some(1)
    }
}

/// A history of 400,000 changes, which are this many microseconds apart.
fn history_at_intervals(interval_us: u64, per_slot: u64) -> History {
    let mut history = Model::with_revisions(0).history;
    history.attach_store(Arc::new(RunSink), Default::default());
    for revision in (1..=400_000).map(Revision) {
        history.open.to.time_us += interval_us;
        let key = &revision.0.to_be_bytes();
        history.append(HistoryEntry::Change(Change {
            revision,
            key,
            before: None,
            after: None,
            leases: [None; 2],
        }));
        if revision.0.is_multiple_of(per_slot) {
            history.end_slot();
        }
    }
    history
}

#[test]
fn i14_the_index_keeps_within_its_memory() {
    let history = history_at_intervals(100, 8);
    assert!(history.index().covers(Revision::ZERO));

    let state = history.index.lock();
    let bytes: u64 = state.runs.iter().filter(|run| run.is_resident()).map(|run| run.bytes).sum();
    assert!(bytes <= RESIDENT_BYTES.get(), "I14: the index has outgrown its limit");
}

#[test]
fn a_flood_of_writes_pays_only_for_the_index_of_its_beginning() {
    let history = history_at_intervals(5, 1);
    let indexed: u64 = history.index.lock().runs.iter().map(|run| run.changes).sum();
    assert!((100_000..120_000).contains(&indexed), "{indexed} changes are indexed");
    assert!(history_at_intervals(100, 64).index.lock().runs.is_empty(), "large batches show saturation");
}

#[test]
fn d14_the_index_declines_while_deletes_are_missing_from_the_history() {
    let mut model = Model::with_revisions(600);
    assert!((0..80).any(|_| model.read(50, SLICE_BYTES)));

    model.write();
    model.history.open_hole(KeyRange::all());
    assert!((0..80).all(|_| !model.read(50, SLICE_BYTES)), "D14: deleted keys are missing");

    model.history.close_hole();
    assert!((0..80).any(|_| model.read(50, SLICE_BYTES)));
}

/// A history without an index, in which `keys` are written in turn, 100 in each revision.
fn history_of_updates(keys: &[Vec<u8>], changes: usize) -> History {
    let mut history = Model::with_revisions(0).history;
    let mut stamps = vec![None; keys.len()];
    for number in 0..changes {
        let revision = Revision(1 + number as u64 / 100);
        let place = number % keys.len();
        let before: Option<KeyMetadata> = stamps[place];
        stamps[place] = Some(KeyMetadata {
            created: before.map_or(revision, |old| old.created),
            modified: revision,
            version: before.map_or(1, |old| old.version + 1),
        });

        let [before, after] =
            [before, stamps[place]].map(|stamp| stamp.map(|stamp| RecordRef { stamp, value: b"ok" }));
        history.open.to.time_us = 1_800_000_000_000_000 + 10_000 * revision.0;
        let change = Change { revision, key: &keys[place], before, after, leases: [None; 2] };
        history.append(HistoryEntry::Change(change));
        if number % 100 == 99 {
            history.end_slot();
        }
    }
    history
}

fn index_all(history: &History) {
    assert_eq!(history.index().fill_gaps(history.end_position().spot.0, u64::MAX), Ok(true));
    assert!(history.index().covers(Revision::ZERO));
}

#[test]
fn the_index_of_repeated_updates_is_about_a_quarter_of_the_history() {
    let mut random = Random::new(1);
    let padded = |number| format!("{:x<100}", format!("/nodes/{number}")).into_bytes();
    let mut unrelated = |_| Vec::from_iter((0..100).map(|_| random.bits() as u8));
    for (keys, max_percent) in [
        (Vec::from_iter((0..10_000).map(padded)), 22),
        (Vec::from_iter((0..2_000).map(&mut unrelated)), 22),
        (Vec::from_iter((0..10_000).map(&mut unrelated)), 33),
    ] {
        let history = history_of_updates(&keys, 130_000);
        index_all(&history);
        let index_bytes: u64 = history.index.lock().runs.iter().map(|run| run.bytes).sum();
        let percent = 100 * index_bytes / history.bytes;
        println!("{} keys: {index_bytes} bytes of index for {} of history", keys.len(), history.bytes);
        assert!(percent <= max_percent, "the index of {} keys adds {percent} %", keys.len());
    }
}

#[test]
fn a_read_of_quiet_keys_between_busy_ones_reads_no_run() {
    let key = |number: usize| format!("/{}/{number:0100}", ["a", "z"][number % 2]).into_bytes();
    let history = history_of_updates(&Vec::from_iter((0..200).map(key)), 20_000);
    index_all(&history);

    let runs = |prefix: &'static str| {
        history.index().cover(&KeyRange::prefix(prefix), Revision::ZERO, 0).unwrap().runs.len()
    };
    assert_eq!(runs("/m/"), 0);
    assert!(runs("/a/") > 1 && runs("/z/") == runs("/a/"), "D14: a run with changes is skipped");
}

/// An indexed history with several runs, each of which has one key in each of 200 directories.
fn history_of_busy_neighbours() -> History {
    let key = |number| format!("/{number}/status/{:0100}", 0).into_bytes();
    let history = history_of_updates(&Vec::from_iter((0..200).map(key)), 20_000);
    index_all(&history);
    history
}

fn request_at_start(keys: &KeyRange, max_bytes: u64) -> UndoRequest<'_> {
    let want = QueryKind::Records;
    UndoRequest { keys, revision: Revision::ZERO, want, limit: u64::MAX, max_keys: usize::MAX, max_bytes }
}

#[test]
fn only_the_first_page_of_a_quiet_range_among_busy_keys_reads_the_runs() {
    let history = history_of_busy_neighbours();
    let work_bytes = |keys: KeyRange| {
        let before = history.work_bytes();
        let changed = history.index().undo(request_at_start(&keys, u64::MAX)).unwrap().unwrap();
        assert!(changed.records.is_empty());
        history.work_bytes() - before
    };

    // A range outside all runs costs only the scan of the open page, which no run covers yet.
    let open_page = work_bytes(KeyRange::prefix("z"));
    let pages = ["/150/a", "/150/b", "/150/c"].map(|first| work_bytes(KeyRange::range(first, "/150/d")));
    assert!(
        pages[0] > open_page && pages[1..] == [open_page; 2],
        "{pages:?}, of which {open_page} are scans"
    );
}

#[test]
fn d14_the_search_for_a_single_key_pauses_and_continues() {
    let mut history = history_of_busy_neighbours();
    let key = b"/150/config";
    let late = Change { revision: Revision(201), key, before: None, after: None, leases: [None; 2] };
    history.append(HistoryEntry::Change(late));
    history.close_page(0);
    index_all(&history);

    let keys = KeyRange::one(key.to_vec());
    let mut request = request_at_start(&keys, 1);
    assert!(history.index().undo_resumable(&mut request).unwrap().is_none(), "A8: the search has no limit");
    assert!(request.revision > Revision::ZERO);

    let changed = (0..100).find_map(|_| history.index().undo_resumable(&mut request).unwrap()).unwrap();
    assert!(changed.records.contains_key(late.key), "D14: a change was skipped");
}

#[test]
fn only_a_watch_of_few_keys_builds_the_missing_index() {
    let runs_after_watching = |keys: KeyRange| {
        // A copy has no index.
        let history = Model::with_revisions(1_000).history.clone();
        let start = synod_protocol::message::WatchCursor { revision: Revision::ZERO, more: 0 };
        let visit = &mut |_, _: Change<'_>| std::ops::ControlFlow::Continue(());
        history.index().changes_of(&keys, start, true, SLICE_BYTES, visit).unwrap();
        history.index.lock().runs.len()
    };

    assert_eq!(runs_after_watching(KeyRange::range(key(1), key(KEYS))), 0);
    assert!(runs_after_watching(KeyRange::range(key(1), key(3))) > 0);
}
