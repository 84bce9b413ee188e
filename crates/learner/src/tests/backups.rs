//! What a learner does for backups, archives and restores: each transfer keeps its snapshot, a slow
//! history writer slows the apply loop, and a restore is replicated state.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use synod_protocol::Revision;
use synod_protocol::command::{BatchHeader, BatchVersion};
use synod_protocol::message::{
    HistoryReply, HistoryRequest, KeyRange, QueryReply, QueryResult, SnapshotChunk, SnapshotFetch,
    WatchCursor, WatchRequest,
};
use synod_protocol::txn::{Action, Txn};
use synod_store::history::{HistoryPosition, HistoryReadError, Page, SeekTarget};
use synod_store::history::{HistoryStore, ResumeState};
use synod_store::{Cursor, SnapshotLoader};

use super::*;

const SESSION: SessionId = SessionId { slot: Slot(1), position: 0 };
const START: SnapshotFetch = SnapshotFetch { slot: None, least: Slot::FIRST, cursor: Bytes::new() };

/// Chooses a call at the next slot, whose number is also its time.
fn call(driver: &mut Driver, operation: Operation<&[u8]>) {
    let slot = driver.learner.replication.log().known().0 + 1;
    let call = batch(&[Command::Call(Call { session: SESSION, sequence: slot, lowest: slot, operation })]);
    let header = BatchHeader { time_us: slot, rules: BatchVersion::V3 };
    driver.choose(slot, &[header.prepend_to(&[call], &mut Default::default())]);
}

fn write(driver: &mut Driver, key: &str) {
    call(driver, Operation::Put { key: key.as_bytes(), value: &[7; 200] });
}

/// A state of about 20 chunks, at slot 21.
fn filled() -> Driver {
    let mut driver = Driver::tuned(|tuning| (tuning.chunk_bytes, tuning.pin_bytes) = (300, 10_000));
    driver.open(1);
    (0..20).for_each(|number| write(&mut driver, &format!("k{number}")));
    driver
}

fn fetch(driver: &mut Driver, client: u64, fetch: SnapshotFetch) -> Option<SnapshotChunk> {
    let client = ClientId(client);
    match to_client(&driver.receive(client, ToLearner::SnapshotFetch(fetch)), client).pop() {
        Some(ToClient::SnapshotChunk(chunk)) => Some(chunk),
        _ => None,
    }
}

fn next(driver: &mut Driver, client: u64, slot: u64) -> Option<SnapshotChunk> {
    fetch(driver, client, SnapshotFetch::next_chunk(Slot(slot)))
}

fn notice(driver: &Driver) -> Option<&str> {
    driver
        .controls
        .iter()
        .find_map(|(_, it)| if let Control::Stall(it) = it { Some(&*it.name) } else { None })
}

#[test]
fn i14_each_backup_keeps_its_snapshot_within_bounds() {
    let mut driver = filled();
    let mut last = fetch(&mut driver, 1, START).unwrap();
    for client in 2..=8 {
        write(&mut driver, "k0");
        assert_eq!(fetch(&mut driver, client, START).unwrap().slot, Slot(20 + client), "the newest state");
    }
    write(&mut driver, "k0");
    assert_eq!((fetch(&mut driver, 9, START), notice(&driver)), (None, Some("snapshots")));
    driver.link(ClientId(8), false);
    (0..10).for_each(|_| drop(driver.fire(Timer::Give)));
    assert_eq!(driver.learner.status().serving, Some(Slot(27)), "only the one without a client has gone");
    assert!(fetch(&mut driver, 9, START).is_some());
    while let Some(cursor) = last.next {
        last = next(&mut driver, 1, 21).expect("I10: other backups and a pause have ended a transfer");
        assert_eq!(last.cursor, cursor);
    }
    assert_eq!(next(&mut driver, 1, 21), None);

    (0..=720).for_each(|_| drop(driver.fire(Timer::Give)));
    assert_eq!(driver.learner.status().serving, None, "after an hour");
    let first = fetch(&mut driver, 1, START).unwrap();
    (0..50).for_each(|_| write(&mut driver, "k0"));
    assert_eq!(next(&mut driver, 1, first.slot.0), None, "the log has outgrown pin_bytes");
}

#[test]
fn a_backup_pins_no_log_and_a_quiet_peer_can_continue_it() {
    let (mut driver, mut other) = (filled(), filled());
    let first = fetch(&mut driver, 1, START).unwrap();
    driver.receive(LearnerId(2), ToLearner::SnapshotFetch(START));
    assert_eq!(driver.learner.pinned(), Some(Slot(21)));
    (0..2).for_each(|_| drop(driver.fire(Timer::Give)));
    assert_eq!((driver.learner.pinned(), driver.learner.status().serving), (None, Some(Slot(21))));
    let rest = SnapshotFetch { slot: Some(first.slot), cursor: first.next.unwrap(), ..START };
    assert_eq!(fetch(&mut other, 1, rest).unwrap(), next(&mut driver, 1, 21).unwrap());
}

#[test]
fn backups_and_archivers_hear_of_a_large_delete_and_may_ask_ahead() {
    let mut driver = filled();
    let page =
        |driver: &mut Driver, request| match to_client(&driver.receive(C7, ToLearner::Recall(request)), C7)
            .pop()
        {
            Some(ToClient::Recalled(HistoryReply::Page(bytes))) => Page::read(&bytes).map(|page| page.head),
            _ => None,
        };
    assert_eq!(page(&mut driver, HistoryRequest::NEXT_PAGE), None);
    let first = page(&mut driver, HistoryRequest::Page { from: (Slot(1), 0) }).unwrap();
    assert_eq!(page(&mut driver, HistoryRequest::NEXT_PAGE).unwrap().from.spot, first.to.spot);

    let puts = (0..1_000).map(|number| Action::put(format!("{number}"), "v")).fold(Txn::new(), Txn::then);
    call(&mut driver, Operation::Txn { body: &puts.encode() });
    call(&mut driver, Operation::Txn { body: &Txn::new().then(Action::Delete(KeyRange::all())).encode() });
    assert_eq!((page(&mut driver, HistoryRequest::NEXT_PAGE), notice(&driver)), (None, Some("range_delete")));
    assert_eq!((fetch(&mut driver, 1, START), notice(&driver)), (None, Some("range_delete")));
    driver.link(ClientId(1), false);
    while driver.timers.contains_key(&Timer::Removed) {
        driver.fire(Timer::Removed);
    }
    assert_eq!(driver.learner.status().serving, None, "I14: a snapshot for a client that has left");
}

/// A history store that keeps nothing, and is congested on demand.
#[derive(Debug, Default)]
struct SlowStore(AtomicBool);

impl HistoryStore for SlowStore {
    fn put(&self, _: Page) {}
    fn is_congested(&self, _: u64) -> bool {
        self.0.load(Relaxed)
    }
    fn clear(&self) {}
    fn first(&self) -> Option<HistoryPosition> {
        None
    }
    fn find(&self, _: SeekTarget) -> Result<Page, HistoryReadError> {
        Err(HistoryReadError::Forgotten)
    }
    fn hold(&self, _: u64, _: Slot) {}
}

#[test]
fn i23_slots_wait_for_a_congested_history_store() {
    let (mut driver, store) =
        (Driver::tuned(|tuning| tuning.history_bytes = 800), Arc::new(SlowStore::default()));
    driver.learner.keep_history_on(store.clone(), ResumeState::default());
    driver.open(1);
    store.0.store(true, Relaxed);
    (0..5).for_each(|_| write(&mut driver, "k"));
    driver.fire(Timer::Removed);
    assert_eq!((driver.applied(), driver.learner.stall()), (2, Some(Stall::HistoryWriter)));
    store.0.store(false, Relaxed);
    driver.fire(Timer::Removed);
    assert_eq!((driver.applied(), driver.learner.stall()), (6, None));
}

#[test]
fn d18_a_snapshot_carries_the_restore_and_the_time() {
    let mut restored = Driver::of(2, |_| {});
    restored.open(1);
    call(&mut restored, Operation::RestoreEnd { revision: Revision(50), backup: 7 });
    let mut loader = SnapshotLoader::new(Limits::default(), MemoryStorage::default());
    loader
        .push_chunk(&restored.learner.machine().snapshot().chunk(&Cursor::start(), u64::MAX).bytes)
        .unwrap();

    let mut driver = Driver::new();
    let after = WatchCursor { revision: Revision(60), more: 0 };
    let watch = ToLearner::Watch(WatchRequest { id: 1, keys: KeyRange::all(), after, at_once: false });
    let result = |sent: &Sent| match to_client(sent, C7).pop() {
        Some(ToClient::Seen(QueryReply { sight, .. })) => Some(sight),
        _ => None,
    };
    assert_eq!(result(&driver.receive(C7, watch.clone())), None, "this learner may only lag");
    let sent = driver.run(|learner, effects| learner.apply_loop().install(loader.finish().unwrap(), effects));
    assert_eq!(result(&sent), Some(QueryResult::RETRY_AT_ONCE));
    driver.receive(C7, watch);
    let sent = (1..=3)
        .flat_map(|acceptor| quorum_reads::answer(&mut driver, acceptor, INCARNATION + 1, 0))
        .collect();
    assert_eq!(result(&sent), Some(QueryResult::OTHER_HISTORY), "D18");

    let time_of = |driver: &mut Driver, slot| {
        driver.run(|learner, effects| {
            learner.on_control(C7.into(), Control::AskSlotTime(Slot(slot)), effects).unwrap()
        });
        driver.controls.pop().unwrap().1
    };
    assert_eq!(time_of(&mut driver, 2), Control::SlotTime(Some(2)));
    (0..2).for_each(|_| write(&mut driver, "k"));
    let times = [2, 3, 4, 5].map(|slot| time_of(&mut driver, slot));
    assert_eq!(times, [None, Some(3), Some(4), None].map(Control::SlotTime));
}
