//! Backfill: after a snapshot, a learner gets the older history from whichever peer has it.

use std::collections::VecDeque;
use std::ops::ControlFlow;
use std::sync::Mutex;

use synod_protocol::command::{BatchHeader, BatchVersion};
use synod_protocol::message::{KeyRange, QueryResult, RangeQuery, WatchCursor, WatchEvent, WatchRequest};
use synod_protocol::{BackfillNote, HistoryExtent, Revision};
use synod_store::history::{
    HistoryPosition, HistoryReadError, HistoryStore, OlderEnd, Page, ResumeState, SeekTarget,
};

use super::*;

const L1: LearnerId = LearnerId(1);
const PUTS: u64 = 60;

/// A store with room for all pages.
#[derive(Debug, Default)]
struct Unbounded(Mutex<VecDeque<Page>>);

impl HistoryStore for Unbounded {
    fn put(&self, page: Page) {
        self.0.lock().unwrap().push_back(page);
    }
    fn older_end(&self) -> Option<OlderEnd> {
        Some(OlderEnd { position: self.first()?, is_writing: false })
    }
    fn prepend(&self, pages: Vec<Page>) {
        pages.into_iter().for_each(|page| self.0.lock().unwrap().push_front(page));
    }
    fn clear(&self) {
        self.0.lock().unwrap().clear();
    }
    fn first(&self) -> Option<HistoryPosition> {
        Some(self.0.lock().unwrap().front()?.head.from)
    }
    fn find(&self, start: SeekTarget) -> Result<Page, HistoryReadError> {
        let has_it =
            |page: &&Page| start.is_at_or_after(page.head.from) && !start.is_at_or_after(page.head.to);
        self.0.lock().unwrap().iter().find(has_it).cloned().ok_or(HistoryReadError::Forgotten)
    }
    fn hold(&self, _: u64, _: Slot) {}
}

/// Each learner cuts its pages elsewhere.
fn empty(id: u16) -> Driver {
    let mut driver = Driver::of(id, |tuning| {
        tuning.history_bytes = 900 * u64::from(id);
        tuning.chunk_bytes = 500;
    });
    driver.learner.keep_history_on(Arc::new(Unbounded::default()), ResumeState::default());
    driver.learner.enable_backfill();
    driver
}

/// A learner that has applied three puts in each slot, and then a compaction.
fn holder(id: u16, rules: BatchVersion, compacted: u64) -> Driver {
    let mut driver = empty(id);
    let session = driver.open(1);
    let mut commands = Vec::from_iter((1..=PUTS).map(|sequence| put(session, sequence, b"k", b"v")));
    let operation = Operation::Compact { revision: Revision(compacted) };
    commands.push(Command::Call(Call { session, sequence: PUTS + 1, lowest: 1, operation }));
    for (slot, commands) in (2..).zip(commands.chunks(3)) {
        let header = BatchHeader { time_us: slot, rules };
        driver.choose(slot, &[header.prepend_to(&[batch(commands)], &mut Default::default())]);
    }
    driver
}

/// l1, once it has installed and saved the state of `peer`.
fn joiner(peer: &Driver) -> Driver {
    let mut driver = empty(1);
    driver.run(|learner, effects| learner.apply_loop().install(peer.learner.machine().clone(), effects));
    driver.learner.next_checkpoint().unwrap();
    assert_eq!(tick(&mut driver), None, "the keys are saved first");
    driver.learner.on_checkpoint(Some(peer.learner.machine().applied()));
    driver
}

fn note(driver: &Driver) -> Option<(NodeId, BackfillNote)> {
    driver.controls.iter().find_map(|(to, control)| {
        if let Control::Backfill(note) = control { Some((*to, note.clone())) } else { None }
    })
}

fn tell(driver: &mut Driver, from: impl Into<NodeId>, told: BackfillNote) -> Option<(NodeId, BackfillNote)> {
    driver.run(|learner, effects| learner.on_control(from.into(), Control::Backfill(told), effects).unwrap());
    note(driver)
}

fn tick(driver: &mut Driver) -> Option<(NodeId, BackfillNote)> {
    driver.run(|learner, effects| {
        learner.on_timer(Timer::Subscribe, effects);
        learner.on_timer(Timer::Backfill, effects);
    });
    note(driver)
}

/// For so many ticks, only `peer` answers, and each of its replies comes twice.
fn fetch(driver: &mut Driver, peer: &mut Driver, ticks: usize) {
    for _ in 0..ticks {
        if let Some((to, ask)) = tick(driver)
            && to == NodeId::from(peer.learner.state.config.id)
            && let Some((_, reply)) = tell(peer, L1, ask)
        {
            tell(driver, to, reply.clone());
            tell(driver, to, reply);
        }
    }
}

fn extent(driver: &Driver) -> HistoryExtent {
    driver.learner.history.extent(&driver.learner.state).unwrap()
}

fn events(driver: &Driver, after: u64) -> Vec<(u64, WatchEvent)> {
    let mut events = Vec::new();
    let read = driver.learner.history().changes(Revision(after), u64::MAX, &mut |time_us, change| {
        events.push((time_us, change.to_event()));
        ControlFlow::Continue(())
    });
    assert_eq!(read, Ok(Revision(PUTS)), "the history is short");
    events
}

/// The results of a read at this revision, and of a watch from it.
fn results(driver: &mut Driver, revision: u64) -> [QueryResult; 2] {
    let query = RangeQuery {
        id: 1,
        consistency: Consistency::Stale,
        revision: Some(Revision(revision)),
        keys: KeyRange::one("other"),
        limit: 1,
        want: QueryKind::Records,
    };
    let after = WatchCursor { revision: Revision(revision - 1), more: 0 };
    let watch = WatchRequest { id: 2, keys: KeyRange::all(), after, at_once: true };
    [ToLearner::Look(query), ToLearner::Watch(watch)].map(|request| {
        match &to_client(&driver.receive(C7, request), C7)[..] {
            [ToClient::Seen(reply)] => reply.sight.clone(),
            other => panic!("{other:?}"),
        }
    })
}

fn is_refused(driver: &mut Driver, revision: u64) -> bool {
    results(driver, revision).iter().all(|result| matches!(result, QueryResult::Elsewhere { .. }))
}

#[test]
fn d18_a_backfill_continues_at_another_peer_and_brings_each_change_once() {
    for ticks in 0..5 {
        let [mut second, mut third] = [2, 3].map(|id| holder(id, BatchVersion::V4, 0));
        let mut driver = joiner(&second);
        fetch(&mut driver, &mut second, ticks);
        assert!(extent(&driver).is_growing);

        fetch(&mut driver, &mut third, 60);
        assert_eq!(events(&driver, 0), events(&second, 0), "D18");
        assert_eq!(extent(&driver), HistoryExtent { after: Revision::ZERO, is_growing: false, source: None });
        assert_eq!(tick(&mut driver), None);
    }
}

#[test]
fn d9_a_backfill_revives_nothing_that_was_compacted() {
    for (rules, watchable_after) in [(BatchVersion::V4, 40), (BatchVersion::V3, 41)] {
        let mut peer = holder(2, rules, 41);
        let mut driver = joiner(&peer);
        assert_eq!(
            is_refused(&mut driver, 40),
            rules == BatchVersion::V4,
            "D9: a known compaction needs no wait"
        );

        fetch(&mut driver, &mut peer, 300);
        assert!(is_refused(&mut driver, 40), "D9: {rules:?}");
        assert!(matches!(results(&mut driver, 41)[0], QueryResult::Part(_)));
        assert_eq!(events(&driver, watchable_after), events(&peer, watchable_after));
        let stored = driver.learner.history().older_end().unwrap().position;
        assert_eq!(stored.revision.0, watchable_after, "D9: compacted changes are copied");
    }
}

#[test]
fn a_history_is_whole_only_with_the_changes_of_its_compacted_revision() {
    let mut peer = holder(2, BatchVersion::V4, PUTS);
    let mut driver = joiner(&peer);
    assert_eq!(extent(&driver).after, Revision(PUTS), "a watch may begin at that revision");

    fetch(&mut driver, &mut peer, 60);
    assert_eq!(extent(&driver).after, Revision::ZERO);
}

#[test]
fn older_reads_and_watches_wait_for_a_backfill_unless_all_peers_stay_silent() {
    let mut peer = holder(2, BatchVersion::V4, 0);
    let mut driver = joiner(&peer);
    let waiting = results(&mut driver, 50);
    assert!(waiting.iter().all(|result| matches!(result, QueryResult::Busy { .. })), "no wait: {waiting:?}");
    assert_eq!(note(&driver), Some((C7.into(), BackfillNote::TryPeer)));

    // So do peers of an earlier release, until they are upgraded.
    (0..300).for_each(|_| drop(tick(&mut driver)));
    assert!(is_refused(&mut driver, 50) && !extent(&driver).is_growing, "an endless wait");
    fetch(&mut driver, &mut peer, 90);
    assert!(matches!(results(&mut driver, 50), [QueryResult::Part(_), QueryResult::Changes { .. }]));
}

#[test]
fn d9_a_backfill_takes_only_sound_pages_of_a_member_and_ends_when_nobody_has_any() {
    let mut peer = holder(2, BatchVersion::V4, 0);
    let mut driver = joiner(&peer);
    let (_, ask) = tick(&mut driver).unwrap();
    let Some((_, BackfillNote::Pages(end, pages))) = tell(&mut peer, L1, ask.clone()) else { panic!() };

    tell(&mut driver, LearnerId(9), BackfillNote::Pages(end, pages.clone()));
    tell(&mut driver, LearnerId(2), BackfillNote::Pages(end, vec![pages[0].slice(1..)]));
    tell(&mut driver, LearnerId(3), BackfillNote::Pages(end, pages[1..].to_vec()));
    assert_eq!(
        extent(&driver),
        HistoryExtent { after: Revision(PUTS), is_growing: false, source: None },
        "D9"
    );

    assert_eq!(
        tell(&mut driver, LearnerId(9), ask.clone()),
        Some((LearnerId(9).into(), BackfillNote::Pages(end, Vec::new())))
    );
    assert_eq!(tell(&mut empty(3), L1, ask.clone()), None, "a peer that is behind may have them later");
    peer.learner.state.suspects_divergence = true;
    assert_eq!(tell(&mut peer, L1, ask), None, "S7");
}
