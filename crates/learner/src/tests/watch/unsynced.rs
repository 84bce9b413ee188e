//! The batched catch-up of many unsynced watches.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex};

use synod_protocol::message::{QueryKind, RangeQuery};
use synod_store::history::{HistoryPosition, HistoryReadError, HistoryStore, Page, ResumeState, SeekTarget};

use super::*;

/// Keeps all pages, and counts the reads.
#[derive(Debug, Default)]
struct Counting(Mutex<Vec<Page>>, AtomicUsize);

impl HistoryStore for Counting {
    fn put(&self, page: Page) {
        self.0.lock().unwrap().push(page);
    }

    fn clear(&self) {}

    fn first(&self) -> Option<HistoryPosition> {
        self.0.lock().unwrap().first().map(|page| page.head.from)
    }

    fn find(&self, start: SeekTarget) -> Result<Page, HistoryReadError> {
        self.1.fetch_add(1, Relaxed);
        self.0
            .lock()
            .unwrap()
            .iter()
            .find(|page| !start.is_at_or_after(page.head.to))
            .cloned()
            .ok_or(HistoryReadError::Forgotten)
    }

    fn hold(&self, _archive: u64, _slot: Slot) {}
}

fn ask(driver: &mut Driver, messages: impl IntoIterator<Item = ToLearner>) -> Vec<(u64, QueryResult)> {
    let receive = |learner: &mut Learner, effects: &mut Out| {
        messages.into_iter().for_each(|message| learner.on_message(C7.into(), message, effects).unwrap());
    };
    results(&driver.run(receive), C7)
}

#[test]
fn a_batched_catch_up_reads_each_page_of_the_history_once() {
    let (mut driver, store) =
        (Driver::tuned(|tuning| tuning.history_bytes = 800), Arc::<Counting>::default());
    driver.learner.keep_history_on(store.clone(), ResumeState::default());
    let session = driver.open(1);
    (1..=200).for_each(|number| drop(put_next(&mut driver, session, number, &format!("{number:03}"))));
    let watches = (1..=200).rev().map(|id| watch(id, KeyRange::prefix(format!("{id:03}")), cursor(id / 2)));
    assert_eq!(
        ask(&mut driver, watches).iter().filter(|(_, result)| changes(result).0.len() == 1).count(),
        200
    );
    let (reads, pages) = (store.1.load(Relaxed), store.0.lock().unwrap().len());
    assert!((1..=pages).contains(&reads), "{reads} reads of {pages} pages");
}

#[test]
fn a_batched_catch_up_decodes_each_recent_change_once() {
    let mut driver = Driver::new();
    let session = driver.open(1);
    put_next(&mut driver, session, 1, "a");

    let received = ask(&mut driver, (1..=20).map(|id| watch(id, KeyRange::all(), cursor(0))));
    let mut copies = Vec::from_iter(received.iter().map(|(_, result)| match result {
        QueryResult::Changes { events, .. } => events[0].key.as_ptr(),
        other => panic!("{other:?}"),
    }));
    copies.dedup();
    assert_eq!((received.len(), copies.len()), (20, 1), "the watches share one scan");
}

#[test]
fn d18_each_watch_of_a_batched_catch_up_gets_its_changes_once_from_any_cursor() {
    for seed in 0..30 {
        let mut random = Random::new(seed);
        let mut driver = Driver::tuned(|tuning| tuning.chunk_bytes = 1 + random.below(400));
        let (session, mut all) = (driver.open(1), Vec::new());
        for sequence in 1..=30 {
            let first = random.below(30);
            let keys: Vec<_> =
                (first..=first + random.below(4).pow(2)).map(|key| format!("{key:02}")).collect();
            let body = &keys
                .iter()
                .fold(Txn::new(), |txn, key| txn.then(Action::put(key.clone(), "v")))
                .encode()[..];
            let call = Call { session, sequence, lowest: 1, operation: Operation::Txn { body } };
            driver.choose(sequence + 1, &[batch(&[Command::Call(call)])]);
            all.extend(keys.into_iter().map(|key| (key, sequence)));
        }
        let watcher = |_| {
            let (name, revision) = (format!("{:02}", random.below(40)), random.below(30));
            let keys = if random.below(2) == 0 {
                KeyRange::one(name)
            } else {
                KeyRange::prefix(name[..1].to_string())
            };
            let is_its = |(key, at): &&(String, u64)| keys.contains(key.as_bytes()) && *at > revision;
            let mut lacking: Vec<_> = all.iter().filter(is_its).cloned().collect();
            let more = random.below(1 + lacking.iter().filter(|(_, at)| *at == revision + 1).count() as u64);
            (keys, WatchCursor { more, ..cursor(revision) }, lacking.split_off(more as usize))
        };
        let mut watchers: Vec<_> = (0..60).map(watcher).collect();
        let mut asking: Vec<usize> = (0..watchers.len()).collect();
        while !asking.is_empty() {
            let watches = asking.drain(..).map(|id| watch(id as u64, watchers[id].0.clone(), watchers[id].1));
            for (id, result) in ask(&mut driver, watches.collect::<Vec<_>>()) {
                let ((received, upto), (_, after, lacking)) = (changes(&result), &mut watchers[id as usize]);
                assert!(
                    lacking.starts_with(&received) && upto > *after,
                    "D18: seed {seed}: {result:?} after {after:?}"
                );
                (*after, *lacking) = (upto, lacking.split_off(received.len()));
                asking.push(id as usize);
            }
        }
        assert!(watchers.iter().all(|(_, _, lacking)| lacking.is_empty()), "D18: seed {seed}");
    }
}

#[test]
fn d18_no_range_query_overtakes_a_watch() {
    let mut driver = Driver::new();
    let session = driver.open(1);
    put_next(&mut driver, session, 1, "a");
    let (consistency, revision, keys) = (Consistency::Stale, None, KeyRange::none());
    let query =
        ToLearner::Look(RangeQuery { id: 2, consistency, revision, keys, limit: 0, want: QueryKind::Count });
    let received = ask(&mut driver, [watch(1, KeyRange::one("a"), cursor(0)), query]);
    assert!(matches!(received[..], [(1, _), (2, _)]), "D18: {received:?}");
}
