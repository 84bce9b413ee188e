//! The index against a copy of the keys at each revision.

use std::num::NonZeroU64;

use synod_protocol::Slot;
use synod_protocol::message::{Consistency, KeyRange};
use synod_protocol::random::Random;

use super::*;
use crate::history::{HistoryEntry, HistoryPosition};
use crate::storage::RecordRef;

const KEYS: u64 = 40;
const SLICE_BYTES: u64 = 1 << 20;

struct Model {
    history: History,
    /// The keys at each revision.
    states: Vec<BTreeMap<Bytes, Record>>,
    random: Random,
    index: ChangeIndex,
}

impl Model {
    fn with_revisions(count: u64) -> Model {
        let history = History::new(HistoryPosition::after_slot(Slot::ZERO, Revision::ZERO), 1 << 30);
        let mut model = Model {
            history,
            states: vec![BTreeMap::new()],
            random: Random::new(1),
            index: ChangeIndex::default(),
        };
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
        self.states.push(state);
    }

    /// Checks the answer to a random query. Returns whether there was one.
    fn read(&mut self, revision: u64, slice_bytes: u64) -> bool {
        let first = self.random.below(KEYS);
        let query = RangeQuery {
            id: 0,
            consistency: Consistency::Stale,
            revision: None,
            keys: KeyRange::range(key(first), key(first + 1 + self.random.below(8))),
            limit: 1 + self.random.below(8),
            want: if self.random.below(2) == 0 { QueryKind::Count } else { QueryKind::Records },
        };
        let undone = self.index.undo(&self.history, &query, Revision(revision), slice_bytes, true);
        let Some(UndoRecords { records, next }) = undone else { return false };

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
        let revision = model.random.below(400);
        answered += u64::from(model.read(revision, SLICE_BYTES));
    }
    assert!(answered > 400, "it has answered only {answered} reads");

    assert!(model.index.evict_idle() && !model.index.keys.is_empty());
    assert!(!model.index.evict_idle() && model.index.keys.is_empty());
}

#[test]
fn i14_the_index_leaves_revisions_that_are_too_far_back_to_scans() {
    let mut model = Model::with_revisions(1_500);
    assert!((0..100).all(|_| !model.read(0, 100_000)), "I14: the index has outgrown its limit");
    assert!(model.index.keys.is_empty(), "it isn't built again and again");
    assert!((0..100).any(|_| model.read(950, 100_000)));
}

#[test]
fn d14_the_index_declines_while_deletes_are_missing_from_the_history() {
    let mut model = Model::with_revisions(600);
    assert!((0..20).any(|_| model.read(50, SLICE_BYTES)));

    model.write();
    model.history.open_hole(KeyRange::all());
    assert!((0..20).all(|_| !model.read(50, SLICE_BYTES)), "D14: deleted keys are missing");

    model.history.close_hole();
    assert!((0..20).any(|_| model.read(50, SLICE_BYTES)));
}
