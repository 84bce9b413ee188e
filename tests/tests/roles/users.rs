//! A7: a learner shows a user only what the user may read.

use synod_learner::{Config, Learner};
use synod_protocol::command::{BatchBuilder, Call, Command, Operation, Refusal, SessionId};
use synod_protocol::message::{
    Chosen, Consistency, KeyRange, Message, QueryReply, QueryResult, Read, ReadOutcome, ToClient, ToLearner,
    WatchCursor, WatchRequest,
};
use synod_protocol::rights::{Access, Actor, RightsChange};
use synod_protocol::role::{Effects, Event, NothingToPersist, Role};
use synod_protocol::{Ballot, ClientId, ClusterId, LearnerId, NodeId, ProposerId, Slot, wire};
use synod_store::MemoryStorage;

use super::learners::cluster;

use crate::host;

const USER: ClientId = ClientId(5);

/// A learner with one client, which acts for a user who may read key `a`.
struct Asked {
    learner: Learner,
    slot: Slot,
}

impl Asked {
    fn new() -> Asked {
        let learner = Learner::new(Config::new(LearnerId(1), 1, &cluster()), MemoryStorage::default());
        let mut asked = Asked { learner, slot: Slot::ZERO };
        let mut effects = Effects::default();
        asked.learner.on_start(&mut effects);
        asked.learner.on_event(Event::Cluster(ClusterId(1)), &mut effects);
        asked.choose(&Command::Open { nonce: 1 });
        let (user, role) = (|| "u".to_string(), || "r".to_string());
        asked.change(&RightsChange::AddUser { user: user(), password: None });
        asked.change(&RightsChange::AddRole { role: role() });
        asked.change(&RightsChange::Grant { role: role(), keys: KeyRange::one("a"), access: Access::Read });
        asked.change(&RightsChange::Give { user: user(), role: role() });
        asked.hear(USER, ToLearner::ActsFor(Actor::User(user())));
        asked
    }

    fn hear(&mut self, from: impl Into<NodeId>, message: ToLearner) -> Vec<ToClient> {
        let sent = host::step(&mut self.learner, &mut NothingToPersist, |role, effects| {
            role.on_message(from.into(), message, effects).unwrap()
        })
        .messages;
        let replies = sent.into_iter().filter_map(|(to, message)| match message {
            Message::Client(message) if to == USER.into() => Some(message),
            _ => None,
        });
        replies.collect()
    }

    fn choose(&mut self, command: &Command<'_>) -> Vec<ToClient> {
        self.slot = self.slot.next();
        let mut batch = BatchBuilder::default();
        batch.push(command);
        let chosen = Chosen {
            ballot: Ballot { round: 1, proposer: ProposerId(1), life: 9 },
            prefix: self.slot,
            first: self.slot,
            values: vec![batch.finish().0],
            withheld_bytes: 0,
            room_bytes: u64::MAX,
        };
        self.hear(ProposerId(1), ToLearner::Chosen(chosen))
    }

    fn call(&mut self, operation: Operation<&[u8]>) -> Vec<ToClient> {
        let (session, sequence) = (SessionId { slot: Slot(1), position: 0 }, self.slot.0);
        self.choose(&Command::Call(Call { session, sequence, lowest: sequence, operation }))
    }

    fn change(&mut self, change: &RightsChange) {
        self.call(Operation::Rights { change: &wire::encode_opaque(change) });
    }
}

#[test]
fn a7_a_read_without_a_right_is_refused() {
    let mut asked = Asked::new();
    let read = Read { id: 1, key: b"b", consistency: Consistency::Stale };
    let sent = asked.hear(USER, ToLearner::Read([read].into_iter().collect()));
    let [ToClient::ReadReplies(replies)] = &sent[..] else { panic!("{sent:?}") };
    let denied = ReadOutcome::Refused(Refusal::Denied);
    assert!(replies.iter().all(|reply| reply.outcome == denied), "A7: a read without a right: {replies:?}");
}

#[test]
fn a7_a_watch_ends_with_its_right() {
    let mut asked = Asked::new();
    let after = WatchCursor { revision: asked.learner.machine().revision(), more: 0 };
    asked.hear(
        USER,
        ToLearner::Watch(WatchRequest { id: 1, keys: KeyRange::one("a"), after, at_once: false }),
    );
    let take = wire::encode_opaque(&RightsChange::Take { user: "u".into(), role: "r".into() });
    let mut replies = asked.call(Operation::Rights { change: &take });
    replies.extend(asked.call(Operation::Put { key: b"a", value: b"secret" }));
    let is_over = |message: &ToClient| {
        matches!(message, ToClient::Seen(QueryReply { sight: QueryResult::Refused(Refusal::Denied), .. }))
    };
    assert!(
        replies.iter().all(is_over) && !replies.is_empty(),
        "A7: a watch outlives its right: {replies:?}"
    );
}
