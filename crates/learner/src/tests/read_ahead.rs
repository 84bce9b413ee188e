//! A storage on disk is offered the keys of all waiting slots and gets at once.

use std::cell::RefCell;

use synod_protocol::command::{KeyMetadata, Record};
use synod_store::{MemorySnapshot, RecordRef};

use super::*;

thread_local! {
    /// The keys that each call of `read_ahead` has taken, joined into one string.
    static TAKEN: RefCell<Vec<String>> = const { RefCell::new(Vec::new()) };
}

/// A storage that reads up to three keys ahead.
#[derive(Default)]
struct ColdStorage(MemoryStorage);

impl Storage for ColdStorage {
    type Snapshot = MemorySnapshot;

    const IS_SLOW: bool = true;

    fn read_ahead<'a>(&self, keys: impl Iterator<Item = &'a [u8]>) {
        let keys = keys.take(3).map(String::from_utf8_lossy).collect();
        TAKEN.with_borrow_mut(|taken| taken.push(keys));
    }

    fn get(&self, key: &[u8]) -> Option<Record> {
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
    effects.release_all(&mut NothingToPersist).unwrap().0.messages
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

#[test]
fn the_gets_of_several_clients_are_read_ahead_together() {
    let mut learner = cold_learner(1 << 20);
    let get = |client: ClientId, key| {
        let gets = [Read { id: 1, key, consistency: Consistency::Linearizable }];
        (client.into(), ToLearner::Read(gets.into_iter().collect()))
    };
    let sent = step(&mut learner, vec![get(C7, b"x"), get(C8, b"y")]);

    let replies = sent.into_iter().filter_map(|(to, message)| {
        let (NodeId::Acceptor(id), Message::Acceptor(ToAcceptor::QuorumRead { round, .. })) = (to, message)
        else {
            return None;
        };
        Some((to, quorum_reads::reply(id.0, round, 0)))
    });
    let sent = step(&mut learner, replies.collect());

    assert_eq!(TAKEN.take(), ["xy"]);
    assert_eq!([C7, C8].map(|client| to_client(&sent, client).len()), [1, 1]);
}
