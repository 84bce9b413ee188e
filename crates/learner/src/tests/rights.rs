//! A7: a client that acts for a user gets only what that user may read at the time of the reply.

use bytes::Bytes;
use synod_protocol::command::{Refusal, sign_batch};
use synod_protocol::message::{
    Attach, AttachState, KeyRange, QueryKind, QueryReply, QueryResult, RangeQuery, WatchCursor, WatchRequest,
};
use synod_protocol::rights::{Access, Actor, RightsChange};
use synod_protocol::{LeaseId, wire};

use super::*;

const LEASE: LeaseId = LeaseId(std::num::NonZeroU64::MIN);

fn actor() -> Actor {
    Actor::User("u".into())
}

/// A cluster with keys a, b and c. User u may read a and write b.
struct Fixture {
    driver: Driver,
    session: SessionId,
    sequence: u64,
}

impl Fixture {
    fn new() -> Fixture {
        let mut driver = Driver::new();
        let session = driver.open(1);
        let mut fixture = Fixture { driver, session, sequence: 0 };
        for key in ["a", "b", "c"] {
            fixture.call(Operation::Put { key: key.as_bytes(), value: b"v" });
        }
        let (user, role) = (|| "u".to_string(), || "r".to_string());
        fixture.change(&RightsChange::AddUser { user: user(), password: None });
        fixture.change(&RightsChange::AddRole { role: role() });
        fixture.change(&RightsChange::Grant { role: role(), keys: KeyRange::one("a"), access: Access::Read });
        fixture.change(&RightsChange::Grant {
            role: role(),
            keys: KeyRange::one("b"),
            access: Access::Write,
        });
        fixture.change(&RightsChange::Give { user: user(), role: role() });
        fixture.driver.receive(C7, ToLearner::ActsFor(actor()));
        fixture
    }

    fn call(&mut self, operation: Operation<&[u8]>) -> Sent {
        self.sequence += 1;
        let (session, sequence) = (self.session, self.sequence);
        let call = Command::Call(Call { session, sequence, lowest: sequence, operation });
        self.driver.choose(self.driver.applied() + 1, &[batch(&[call])])
    }

    fn change(&mut self, change: &RightsChange) -> Sent {
        self.call(Operation::Rights { change: &wire::encode_opaque(change) })
    }

    /// What client 7 sees of these keys.
    fn query(&mut self, keys: KeyRange, want: QueryKind) -> QueryResult {
        let (consistency, revision) = (Consistency::Stale, None);
        let query = RangeQuery { id: 1, consistency, revision, keys, limit: u64::MAX, want };
        result(&self.driver.receive(C7, ToLearner::Look(query))).expect("stale queries are answered at once")
    }
}

fn result(sent: &Sent) -> Option<QueryResult> {
    to_client(sent, C7).into_iter().find_map(|message| match message {
        ToClient::Seen(QueryReply { sight: result, .. }) => Some(result),
        _ => None,
    })
}

#[test]
fn a7_users_read_list_and_count_only_what_they_may() {
    let mut fixture = Fixture::new();
    let reads = ["a", "b", "c", "nothing"];
    let reads = reads.iter().enumerate().map(|(id, key)| Read {
        id: id as u64,
        key: key.as_bytes(),
        consistency: Consistency::Stale,
    });
    let sent = fixture.driver.receive(C7, ToLearner::Read(reads.collect()));
    let [ToClient::ReadReplies(replies)] = &to_client(&sent, C7)[..] else { panic!("{sent:?}") };
    let received: Vec<bool> =
        replies.iter().map(|reply| matches!(reply.outcome, ReadOutcome::Value(Some(_)))).collect();
    let refused = replies.iter().filter(|reply| reply.outcome == ReadOutcome::Refused(Refusal::Denied));
    assert_eq!((received, refused.count()), (vec![true, false, false, false], 3));
    for want in [QueryKind::Records, QueryKind::Keys, QueryKind::Count] {
        assert!(
            matches!(fixture.query(KeyRange::one("a"), want), QueryResult::Part(part) if part.count == 1)
        );
        for keys in [KeyRange::all(), KeyRange::prefix("a"), KeyRange::one("b"), KeyRange::range("a", "b")] {
            assert_eq!(
                fixture.query(keys.clone(), want),
                QueryResult::Refused(Refusal::Denied),
                "{keys:?} {want:?}"
            );
        }
    }
    assert!(
        matches!(fixture.query(KeyRange::none(), QueryKind::Count), QueryResult::Part(_)),
        "nothing is for everybody"
    );
    let QueryResult::Rights(rights) = fixture.query(KeyRange::none(), QueryKind::Rights) else {
        panic!("users know themselves")
    };
    assert_eq!((rights.users.len(), rights.roles.len()), (1, 1));
}

#[test]
fn a7_a_lease_shows_no_keys_that_its_user_may_not_read() {
    use synod_protocol::txn::{Action, Txn};
    let mut fixture = Fixture::new();
    fixture.call(Operation::Grant { lease: LEASE, ttl_ms: 9 });
    let put = |key: &'static str| Action::Put { key: key.into(), value: "v".into(), lease: Some(LEASE) };
    fixture.call(Operation::Txn { body: &Txn::new().then(put("a")).encode() });
    assert!(
        matches!(fixture.query(KeyRange::all(), QueryKind::Attached(LEASE)), QueryResult::Part(part) if part.count == 1)
    );
    assert!(
        matches!(fixture.query(KeyRange::all(), QueryKind::Leases), QueryResult::Leases(all) if all.len() == 1)
    );
    fixture.call(Operation::Txn { body: &Txn::new().then(put("c")).encode() });
    assert_eq!(
        fixture.query(KeyRange::all(), QueryKind::Attached(LEASE)),
        QueryResult::Refused(Refusal::Denied)
    );
    assert_eq!(fixture.query(KeyRange::all(), QueryKind::Leases), QueryResult::Refused(Refusal::Denied));
    let known = KeyRange::one(LEASE.0.get().to_be_bytes().to_vec());
    let QueryResult::Leases(leases) = fixture.query(known, QueryKind::Leases) else {
        panic!("a known lease is for everybody")
    };
    assert_eq!((leases.len(), leases[0].keys), (1, 0), "how many keys it has is not");
}

#[test]
fn a7_a_right_that_is_taken_away_ends_its_watch_before_the_next_change() {
    let mut fixture = Fixture::new();
    let now = fixture.driver.learner.state.machine.revision();
    let watch = |id, keys| {
        ToLearner::Watch(WatchRequest {
            id,
            keys,
            after: WatchCursor { revision: now, more: 0 },
            at_once: false,
        })
    };
    assert_eq!(
        result(&fixture.driver.receive(C7, watch(1, KeyRange::all()))),
        Some(QueryResult::Refused(Refusal::Denied))
    );
    assert_eq!(result(&fixture.driver.receive(C7, watch(2, KeyRange::one("a")))), None);
    let sent = fixture.change(&RightsChange::Revoke { role: "r".into(), keys: KeyRange::one("b") });
    assert_eq!(result(&sent), None, "the watch doesn't need that permission");

    let sent = fixture.change(&RightsChange::Take { user: "u".into(), role: "r".into() });
    assert_eq!(result(&sent), Some(QueryResult::Refused(Refusal::Denied)));
    assert_eq!(result(&fixture.call(Operation::Put { key: b"a", value: b"secret" })), None);
}

#[test]
fn a7_replies_of_a_session_go_only_to_whom_it_was_opened_for() {
    let mut fixture = Fixture::new();
    let attach = |session| ToLearner::Attach(Attach::Session { session, pending: vec![1, 2] });
    let found = |sent: &Sent| {
        to_client(sent, C7).into_iter().find_map(|message| match message {
            ToClient::Attached { state, .. } => Some(state),
            _ => None,
        })
    };
    let operators = fixture.session;
    let kept = ToLearner::Attach(Attach::Session { session: operators, pending: vec![fixture.sequence] });
    assert_eq!(fixture.driver.receive(C8, kept.clone()).iter().filter(|(to, _)| *to == C8.into()).count(), 2);
    let ended = ToClient::Attached { session: Some(operators), state: AttachState::Ended };
    assert_eq!(to_client(&fixture.driver.receive(C7, kept), C7), [ended], "A7: a kept reply is told");
    // One that may be opened next, by whomever.
    let next = SessionId { slot: Slot(fixture.driver.applied() + 1), position: 0 };
    assert_eq!(found(&fixture.driver.receive(C7, attach(next))), Some(AttachState::Behind));
    let sent = fixture.driver.choose(next.slot.0, &[batch(&[Command::Open { nonce: 9 }])]);
    assert_eq!(found(&sent), Some(AttachState::Ended));
    let own = SessionId { slot: next.slot.next(), position: 0 };
    let open = sign_batch(&batch(&[Command::Open { nonce: 10 }]), actor().borrowed()).unwrap();
    fixture.driver.choose(own.slot.0, &[open]);
    assert_eq!(found(&fixture.driver.receive(C7, attach(own))), Some(AttachState::Open));
    // Nobody can become somebody else later.
    fixture.driver.receive(C7, ToLearner::ActsFor(Actor::Nobody));
    assert_eq!(
        fixture.query(KeyRange::one(Bytes::from_static(b"c")), QueryKind::Count),
        QueryResult::Refused(Refusal::Denied)
    );
}

#[test]
fn a7_a_learner_that_lags_judges_a_watch_only_after_a_quorum_read() {
    for (granted, expected) in
        [("c", QueryResult::RETRY_AT_ONCE), ("d", QueryResult::Refused(Refusal::Denied))]
    {
        let mut fixture = Fixture::new();
        let after = WatchCursor { revision: synod_protocol::Revision(9), more: 0 };
        let watch = WatchRequest { id: 1, keys: KeyRange::one("c"), after, at_once: true };
        assert_eq!(result(&fixture.driver.receive(C7, ToLearner::Watch(watch))), None);
        fixture.change(&RightsChange::Grant {
            role: "r".into(),
            keys: KeyRange::one(granted),
            access: Access::Read,
        });
        let answer = |acceptor| quorum_reads::answer(&mut fixture.driver, acceptor, INCARNATION + 1, 0);
        assert_eq!(result(&(1..=3).flat_map(answer).collect()), Some(expected));
    }
}

#[test]
fn a7_a_learner_that_lags_ends_no_watch_for_a_revocation_that_may_be_undone() {
    let mut fixture = Fixture::new();
    let after = WatchCursor { revision: synod_protocol::Revision(9), more: 0 };
    let watch = WatchRequest { id: 1, keys: KeyRange::one("a"), after, at_once: false };
    assert_eq!(result(&fixture.driver.receive(C7, ToLearner::Watch(watch))), None);

    let sent = fixture.change(&RightsChange::Take { user: "u".into(), role: "r".into() });
    assert_eq!(result(&sent), Some(QueryResult::RETRY_AT_ONCE));
}

#[test]
fn a7_a_watch_gets_no_event_from_the_slot_that_revokes_its_right() {
    let mut fixture = Fixture::new();
    let after = WatchCursor { revision: fixture.driver.learner.state.machine.revision(), more: 0 };
    let watch = WatchRequest { id: 1, keys: KeyRange::one("a"), after, at_once: false };
    fixture.driver.receive(C7, ToLearner::Watch(watch));

    let take = wire::encode_opaque(&RightsChange::Take { user: "u".into(), role: "r".into() });
    let (session, lowest) = (fixture.session, fixture.sequence + 1);
    let call = |sequence, operation| Command::Call(Call { session, sequence, lowest, operation });
    let slot = batch(&[
        call(lowest, Operation::Rights { change: &take[..] }),
        call(lowest + 1, Operation::Put { key: b"a", value: b"secret" }),
    ]);
    let sent = fixture.driver.choose(fixture.driver.applied() + 1, &[slot]);
    assert_eq!(result(&sent), Some(QueryResult::Refused(Refusal::Denied)));
}
