//! A storage on disk is offered the keys of all waiting slots, gets and watches at once.

use std::cell::{Cell, RefCell};

use synod_protocol::Revision;
use synod_protocol::command::{KeyMetadata, Record};
use synod_protocol::fair_scheduling::CallerId;
use synod_protocol::message::{KeyRange, QueryReply, QueryResult, WatchCursor, WatchRequest};
use synod_store::{MemorySnapshot, RecordRef};

use super::*;

thread_local! {
    /// The keys that each call of `read_ahead` has taken, joined into one string.
    static TAKEN: RefCell<Vec<String>> = const { RefCell::new(Vec::new()) };
    /// The number of keys that one call of `read_ahead` takes at most.
    static MAX_KEYS: Cell<usize> = const { Cell::new(3) };
    /// The number of calls of `get`.
    static LOOKUPS: Cell<usize> = const { Cell::new(0) };
}

/// A storage that reads up to `MAX_KEYS` keys ahead.
#[derive(Default)]
struct ColdStorage(MemoryStorage);

impl Storage for ColdStorage {
    type Snapshot = MemorySnapshot;

    const IS_SLOW: bool = true;

    fn read_ahead<'a>(&self, keys: impl Iterator<Item = &'a [u8]>) {
        let keys = keys.take(MAX_KEYS.get()).map(String::from_utf8_lossy).collect();
        TAKEN.with_borrow_mut(|taken| taken.push(keys));
    }

    fn get(&self, key: &[u8]) -> Option<Record> {
        LOOKUPS.set(LOOKUPS.get() + 1);
        self.0.get(key)
    }

    fn put(
        &mut self,
        key: &[u8],
        value: &[u8],
        stamp: impl FnOnce(Option<RecordRef<'_>>) -> KeyMetadata,
    ) -> KeyMetadata {
        self.0.put(key, value, stamp)
    }

    fn delete(&mut self, key: &[u8], see: impl FnOnce(RecordRef<'_>)) -> bool {
        self.0.delete(key, see)
    }

    fn len(&self) -> u64 {
        self.0.len()
    }

    fn bytes(&self) -> u64 {
        self.0.bytes()
    }

    fn snapshot(&self) -> MemorySnapshot {
        self.0.snapshot()
    }
}

fn cold_learner(buffer_bytes: u64) -> Learner<ColdStorage> {
    let mut config = Config::new(LearnerId(1), INCARNATION, &cluster());
    config.tuning.learner_buffer_bytes = buffer_bytes;
    let mut learner = Learner::new(config, ColdStorage::default());
    learner.on_rosters(&Rosters::formed(roster()), &mut Out::default());
    learner
}

/// Handles one batch of messages, and returns what the learner sends.
fn step(learner: &mut Learner<ColdStorage>, messages: Vec<(NodeId, ToLearner)>) -> Sent {
    let mut effects = Out::default();
    for (from, message) in messages {
        learner.on_message(from, message, &mut effects).unwrap();
    }
    learner.end_of_batch(&mut effects);
    effects.release(&mut NothingToPersist).unwrap().messages
}

/// One message for each letter of `keys`, with one slot that puts this key.
fn slots(keys: &str) -> Vec<(NodeId, ToLearner)> {
    let session = SessionId { slot: Slot(1), position: 0 };
    let message = |(slot, key)| {
        let value = batch(&[put(session, slot, &[key], &[0; 100])]);
        (ProposerId(2).into(), chosen(5, 2, slot, slot, &[value]))
    };
    (1..).zip(keys.bytes()).map(message).collect()
}

#[test]
fn the_slots_of_several_messages_are_read_ahead_together_and_applied_in_the_same_batch() {
    let mut learner = cold_learner(1 << 20);
    let mut messages = slots("abcdefg");
    messages.remove(5);
    step(&mut learner, messages);

    assert_eq!(TAKEN.take(), ["abc", "de"], "slots behind a gap aren't read yet");
    assert_eq!(learner.machine().applied(), Slot(5));
}

#[test]
fn slots_that_wait_for_the_end_of_a_batch_do_not_overflow_the_buffer() {
    let mut learner = cold_learner(500);
    step(&mut learner, slots("abcdefghij"));

    assert_eq!(learner.machine().applied(), Slot(10));
    assert!(!learner.replication.log().is_far_behind());
}

/// Sends each client's linearizable gets, one for each letter. Returns the acceptors' replies.
fn begin_gets(learner: &mut Learner<ColdStorage>, gets: &[(ClientId, &str)]) -> Vec<(NodeId, ToLearner)> {
    let message = |&(client, keys): &(ClientId, &str)| {
        let get = |(id, key)| Read { id, key, consistency: Consistency::Linearizable };
        (client.into(), ToLearner::Read((1..).zip(keys.as_bytes().chunks(1)).map(get).collect()))
    };
    let sent = step(learner, gets.iter().map(message).collect());

    let replies = sent.into_iter().filter_map(|(to, message)| {
        let (NodeId::Acceptor(id), Message::Acceptor(ToAcceptor::QuorumRead { round, .. })) = (to, message)
        else {
            return None;
        };
        Some((to, quorum_reads::reply(id.0, round, 0)))
    });
    replies.collect()
}

#[test]
fn the_gets_of_several_clients_are_read_ahead_together() {
    let mut learner = cold_learner(1 << 20);
    let replies = begin_gets(&mut learner, &[(C7, "x"), (C8, "y")]);
    let sent = step(&mut learner, replies);

    assert_eq!(TAKEN.take(), ["xy"]);
    assert_eq!([C7, C8].map(|client| to_client(&sent, client).len()), [1, 1]);
}

#[test]
fn a8_gets_are_read_ahead_for_each_tenant_that_has_its_turn_up_to_a_limit() {
    MAX_KEYS.set(512);
    for (used_bytes, expected) in [(0, 128 + 1), (1 << 30, 1)] {
        let mut learner = cold_learner(1 << 20);
        learner.admission.on_connect(C7, CallerId::Address(7));
        learner.admission.on_connect(C8, CallerId::Address(8));
        let many = "x".repeat(100);
        let replies = begin_gets(&mut learner, &[(C7, &many), (C7, &many), (C8, "y")]);

        assert!(learner.admission.take_turn(C7, used_bytes));
        step(&mut learner, replies);
        assert_eq!(TAKEN.take().concat().len(), expected);
    }
}

#[test]
fn a8_many_resumed_watches_of_single_keys_read_the_disk_in_short_steps() {
    let mut learner = cold_learner(1 << 20);
    let session = SessionId { slot: Slot(1), position: 0 };
    let keys = Vec::from_iter((0..1_000).map(|key| format!("{key:03}")));
    let quiet =
        Vec::from_iter((1..).zip(&keys).map(|(sequence, key)| put(session, sequence, key.as_bytes(), b"")));
    let busy = (1_001..1_100).map(|sequence| batch(&[put(session, sequence, b"busy", &[0; 30_000])]));
    for (slot, value) in
        (1..).zip([batch(&[Command::Open { nonce: 1 }]), batch(&quiet)].into_iter().chain(busy))
    {
        step(&mut learner, vec![(ProposerId(2).into(), chosen(5, 2, slot, slot, &[value]))]);
    }
    let after = WatchCursor { revision: Revision(1_000), more: 0 };
    assert!(!learner.history.index().is_recent(after.revision));

    let watch = |id: u64| {
        let keys = KeyRange::one(keys[id as usize].clone());
        (C7.into(), ToLearner::Watch(WatchRequest { id, keys, after, at_once: true }))
    };
    let mut waiting = Vec::from_iter(0..1_000);
    let mut served = 0;
    for _ in 0..20 {
        LOOKUPS.set(0);
        let sent = step(&mut learner, waiting.drain(..).map(watch).collect());
        assert!(LOOKUPS.get() <= 256, "A8: one step has looked up {} keys", LOOKUPS.get());
        for message in to_client(&sent, C7) {
            match message {
                ToClient::Seen(QueryReply { id, sight: QueryResult::Busy { .. }, .. }) => waiting.push(id),
                ToClient::Seen(QueryReply { sight: QueryResult::Changes { .. }, .. }) => served += 1,
                other => panic!("{other:?}"),
            }
        }
    }
    assert_eq!(served, 1_000);
}
