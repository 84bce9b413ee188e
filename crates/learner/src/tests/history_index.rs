//! The work that reads of the history cause: it is bounded in each step, proportional to what is
//! read, and mostly done in the background.

use std::sync::Mutex;

use synod_protocol::Revision;
use synod_protocol::message::{
    KeyRange, QueryKind, QueryReply, QueryResult, RangeQuery, WatchCursor, WatchRequest,
};
use synod_protocol::txn::{Action, Txn};
use synod_store::history::{HistoryPosition, HistoryReadError, HistoryStore, Page, ResumeState, SeekTarget};

use super::*;
use crate::admission::MAX_STEP_BYTES;

/// Keeps all pages, but no index.
#[derive(Debug, Default)]
struct Pages(Mutex<Vec<Page>>);

impl HistoryStore for Pages {
    fn put(&self, page: Page) {
        self.0.lock().unwrap().push(page);
    }

    fn clear(&self) {}

    fn first(&self) -> Option<HistoryPosition> {
        self.0.lock().unwrap().first().map(|page| page.head.from)
    }

    fn find(&self, start: SeekTarget) -> Result<Page, HistoryReadError> {
        let pages = self.0.lock().unwrap();
        let page = pages.iter().find(|page| !start.is_at_or_after(page.head.to));
        page.cloned().ok_or(HistoryReadError::Forgotten)
    }

    fn hold(&self, _archive: u64, _slot: Slot) {}
}

fn write(driver: &mut Driver, keys: impl Iterator<Item = String>, value_bytes: usize) {
    let txn = keys.fold(Txn::new(), |txn, key| txn.then(Action::put(key, vec![7; value_bytes])));
    let session = SessionId { slot: Slot(1), position: 0 };
    let sequence = driver.applied() + 1;
    let body = &txn.encode()[..];
    let call = Call { session, sequence, lowest: sequence, operation: Operation::Txn { body } };

    let before = driver.learner.machine().revision();
    driver.choose(sequence, &[batch(&[Command::Call(call)])]);
    assert_eq!(driver.learner.machine().revision(), before.next());
}

/// A learner with a history of several megabytes, whose index is empty as after a restart.
fn restarted_after_heartbeats() -> Driver {
    let mut driver = Driver::new();
    driver.learner.keep_history_on(Arc::<Pages>::default(), ResumeState::default());
    driver.open(1);
    for round in 0..200 {
        write(&mut driver, (0..100).map(|node| format!("/{:03}/status", 100 * (round % 6) + node)), 100);
    }
    // A copy of a history has no index.
    Driver { learner: driver.learner.clone(), ..driver }
}

/// Handles these requests in one step. Returns the results, and the work on the history.
fn step(driver: &mut Driver, requests: Vec<ToLearner>) -> (Vec<(u64, QueryResult)>, u64) {
    let before = driver.learner.history.work_bytes();
    let sent = driver.run(|learner, effects| {
        requests.into_iter().for_each(|request| learner.on_message(C7.into(), request, effects).unwrap());
    });

    let results = to_client(&sent, C7).into_iter().filter_map(|message| match message {
        ToClient::Seen(QueryReply { id, sight, .. }) => Some((id, sight)),
        _ => None,
    });
    (results.collect(), driver.learner.history.work_bytes() - before)
}

fn list_at(id: u64, keys: KeyRange, revision: Revision) -> RangeQuery {
    let consistency = Consistency::Stale;
    RangeQuery { id, consistency, revision: Some(revision), keys, limit: u64::MAX, want: QueryKind::Records }
}

#[test]
fn the_index_is_built_in_slices_without_any_reader() {
    let mut driver = restarted_after_heartbeats();
    driver.fire(Timer::Subscribe);
    assert!(!driver.learner.history.index().covers(Revision::ZERO), "one step has built the whole index");

    for _ in 0..10 {
        driver.run(|learner, effects| learner.on_timer(Timer::HistoryIndex, effects));
    }
    assert!(driver.learner.history.index().covers(Revision::ZERO), "the index isn't built");
}

#[test]
fn a8_many_resumed_watches_are_served_in_short_steps_and_a_list_need_not_wait_for_them() {
    let mut driver = restarted_after_heartbeats();
    assert_eq!(driver.learner.history.index().fill_gaps(Slot(driver.applied()), u64::MAX), Ok(true));
    let watch = |id| {
        let keys = KeyRange::prefix(format!("/{id:03}/config"));
        let after = WatchCursor { revision: Revision(1), more: 0 };
        ToLearner::Watch(WatchRequest { id, keys, after, at_once: true })
    };

    let mut waiting = Vec::from_iter(0..600);
    let mut steps = 0;
    while !waiting.is_empty() {
        let list = ToLearner::Look(list_at(1_000, KeyRange::one("/none"), Revision(200)));
        let (mut results, work_bytes) =
            step(&mut driver, waiting.iter().copied().map(watch).chain([list]).collect());
        assert!(work_bytes < 2 * MAX_STEP_BYTES, "A8: one step has done {work_bytes} bytes of work");
        // One more step ends the round, and the list has its turn in the next.
        (0..2).for_each(|_| results.extend(step(&mut driver, Vec::new()).0));
        assert!(matches!(results.pop(), Some((1_000, QueryResult::Part(_)))), "A8: the list waits");

        assert_eq!(results.len(), waiting.len(), "D18: the list has overtaken a watch");
        results.retain(|(_, result)| matches!(result, QueryResult::Busy { .. }));
        assert!(results.len() < waiting.len(), "no watch is served");
        waiting = results.into_iter().map(|(id, _)| id).collect();
        steps += 1;
    }
    assert!((2..30).contains(&steps), "{steps} steps");
}

#[test]
fn a8_many_small_reads_at_an_old_revision_are_served_in_short_steps() {
    let mut driver = restarted_after_heartbeats();
    assert_eq!(driver.learner.history.index().fill_gaps(Slot(driver.applied()), u64::MAX), Ok(true));
    let list = |id| ToLearner::Look(list_at(id, KeyRange::prefix(format!("/{id:03}/config")), Revision(1)));

    let mut requests = Vec::from_iter((0..600).map(list));
    let mut served = 0;
    for _ in 0..100 {
        let (results, work_bytes) = step(&mut driver, std::mem::take(&mut requests));
        assert!(work_bytes < 2 * MAX_STEP_BYTES, "A8: one step has done {work_bytes} bytes of work");
        served += results.iter().filter(|(_, result)| matches!(result, QueryResult::Part(_))).count();
    }
    assert_eq!(served, 600);
}

#[test]
fn the_pages_of_an_old_list_do_not_look_up_all_later_changes_again() {
    let mut driver = Driver::tuned(|tuning| tuning.chunk_bytes = 20_000);
    driver.open(1);
    let write_all = |driver: &mut Driver| {
        (0..20).for_each(|part| write(driver, (0..100).map(|key| format!("{part:02}/{key:02}")), 1_000));
    };
    write_all(&mut driver);
    let old = driver.learner.machine().revision();
    write_all(&mut driver);
    assert_eq!(driver.learner.history.index().fill_gaps(Slot(driver.applied()), u64::MAX), Ok(true));

    let mut query = list_at(1, KeyRange::all(), old);
    let mut keys = 0;
    let mut total_bytes = 0;
    loop {
        let (results, work_bytes) = step(&mut driver, vec![ToLearner::Look(query.clone())]);
        let [(_, QueryResult::Part(page))] = &results[..] else { panic!("{results:?}") };
        assert!(page.found.iter().all(|found| found.record.stamp.modified <= old), "D14: a later change");
        keys += page.found.len();
        total_bytes += work_bytes;
        if !query.next_page(page) {
            break;
        }
    }
    assert_eq!(keys, 2_000);
    assert!(total_bytes < 5_000 * 2_000, "{total_bytes} bytes of work for 2,000 changes");
}

#[test]
fn the_history_is_kept_for_a_query_while_its_client_repeats_it() {
    let mut driver = restarted_after_heartbeats();
    let list = ToLearner::Look(list_at(1, KeyRange::all(), Revision(1)));
    assert_eq!(step(&mut driver, vec![list]).0, [(1, QueryResult::RETRY_AT_ONCE)]);

    for expected in [Some(Revision(1)), None] {
        driver.fire(Timer::Look);
        assert_eq!(driver.learner.range_queries.oldest_listed(), expected);
    }
}
