//! A8: fair scheduling. Client 7 acts for a noisy neighbour, client 8 for a modest user.

use synod_protocol::command::{BatchHeader, BatchVersion, Refusal, sign_batch};
use synod_protocol::fair_scheduling::CallerId;
use synod_protocol::message::{
    Attach, KeyRange, QueryKind, QueryResult, RangeQuery, WatchCursor, WatchRequest,
};
use synod_protocol::rights::{Actor, ROOT, RightsChange};
use synod_protocol::txn::{Action, StepResult, Txn};
use synod_protocol::wire;
use synod_store::{Cursor, SnapshotLoader};

use super::*;

const NOISY: Actor<&str> = Actor::User("noisy");
const OPERATORS: SessionId = SessionId { slot: Slot(1), position: 0 };
/// Two of them use up a quantum.
static VALUE: [u8; 30_000] = [0; 30_000];

/// Key k has that value. The answers of a batch have room for 20.
fn fixture() -> Driver {
    let mut driver = Driver::tuned(|it| {
        (it.batch_bytes, it.peer_queue_bytes, it.held_bytes, it.connections) = (1_900, 1_200_000, 52_000, 20);
    });
    driver.open(1);
    call(&mut driver, OPERATORS, Operation::Put { key: b"k", value: &VALUE }, 1);
    for (client, name) in [(C7, "noisy"), (C8, "modest")] {
        let add = RightsChange::AddUser { user: name.into(), password: None };
        for change in [add, RightsChange::Give { user: name.into(), role: ROOT.into() }] {
            call(&mut driver, OPERATORS, Operation::Rights { change: &wire::encode_opaque(&change) }, 1);
        }
        driver.receive(client, ToLearner::ActsFor(Actor::User(name.into())));
    }
    driver
}

/// Runs the steps that the learner asks for, which must follow without a pause.
fn next_rounds(driver: &mut Driver) -> Vec<Sent> {
    let next = || {
        assert_eq!(*driver.timers.get(&Timer::Share)?, Delay::exactly(0), "A8: requests wait for a timer");
        Some(driver.fire(Timer::Share))
    };
    std::iter::from_fn(next).collect()
}

fn call(driver: &mut Driver, session: SessionId, operation: Operation<&[u8]>, times: u64) -> Sent {
    let lowest = 1_000 * driver.applied();
    let calls =
        (lowest..lowest + times).map(|sequence| Command::Call(Call { session, sequence, lowest, operation }));
    driver.choose(driver.applied() + 1, &[batch(&calls.collect::<Vec<_>>())])
}

/// Sends so many stale gets.
fn gets(driver: &mut Driver, client: ClientId, count: u64) -> Sent {
    driver.receive(client, ToLearner::Read((0..count).map(|id| read(id, Consistency::Stale)).collect()))
}

/// The gets that are answered with a value.
fn answered(sent: &Sent, client: ClientId) -> Vec<u64> {
    let mut ids = Vec::new();
    for message in to_client(sent, client) {
        let ToClient::ReadReplies(replies) = message else { continue };
        let found = replies.iter().filter(|reply| matches!(reply.outcome, ReadOutcome::Value(Some(_))));
        ids.extend(found.map(|reply| reply.id));
    }
    ids
}

fn list(id: u64) -> ToLearner {
    let (consistency, want) = (Consistency::Stale, QueryKind::Records);
    ToLearner::Look(RangeQuery { id, consistency, revision: None, keys: KeyRange::all(), limit: 9, want })
}

fn results(sent: &Sent, client: ClientId) -> Vec<QueryResult> {
    let all = to_client(sent, client).into_iter();
    all.filter_map(|message| if let ToClient::Seen(it) = message { Some(it.sight) } else { None }).collect()
}

fn watch(driver: &mut Driver, client: ClientId, id: u64) -> Vec<QueryResult> {
    let after = WatchCursor { revision: driver.learner.machine().revision(), more: 0 };
    results(
        &driver.receive(
            client,
            ToLearner::Watch(WatchRequest { id, keys: KeyRange::one("k"), after, at_once: false }),
        ),
        client,
    )
}

#[test]
fn a8_a_modest_user_overtakes_a_backlog_and_no_step_is_idle() {
    let driver = &mut fixture();
    let mut steps = vec![gets(driver, C7, 15), gets(driver, C8, 1)];
    assert_eq!((answered(&steps[0], C7).len(), answered(&steps[1], C8).len()), (2, 1), "A8: one quantum");
    steps.extend(next_rounds(driver));
    let ids = Vec::from_iter(steps.iter().map(|sent| answered(sent, C7)));
    assert!(ids.iter().all(|ids| (1..=2).contains(&ids.len())), "A8: each step is a round: {ids:?}");
    assert_eq!(ids.concat(), Vec::from_iter(0..15));
}

#[test]
fn d18_the_requests_of_a_backlog_keep_their_order() {
    let driver = &mut fixture();
    gets(driver, C7, 15);
    let after = WatchCursor { revision: driver.learner.machine().revision(), more: 0 };
    assert_eq!((watch(driver, C7, 1), watch(driver, C7, 2)), (vec![], vec![]));
    driver.receive(C7, ToLearner::Unwatch { id: 2 });
    let mut sent = call(driver, OPERATORS, Operation::Put { key: b"other", value: b"" }, 1);
    let progress = WatchRequest { id: 3, keys: KeyRange::one("k"), after, at_once: true };
    sent.extend(driver.receive(C7, ToLearner::Watch(progress)));
    sent.extend(driver.receive(C7, list(4)));
    assert_eq!(results(&sent, C7), []);
    let found = results(&next_rounds(driver).concat(), C7);
    assert!(matches!(found[..], [QueryResult::Changes { .. }, QueryResult::Part(_)]), "D18: {found:?}");
    let sent = call(driver, OPERATORS, Operation::Put { key: b"k", value: b"" }, 1);
    assert_eq!(results(&sent, C7).len(), 1, "D18: one of the two watches is cancelled");
}

#[test]
fn i14_the_backlog_is_bounded_and_ends_with_its_connection() {
    let driver = &mut fixture();
    let sent = driver.run(|learner, effects| {
        (0..1_000).for_each(|id| learner.on_message(C7.into(), list(id), effects).unwrap());
    });
    assert!((400..450).contains(&results(&sent, C7).len()), "I14: 600 kB of requests may wait");
    driver.link(C7, false);
    assert!(!driver.learner.admission.has_backlog());
}

#[test]
fn a8_expensive_transactions_are_reported_to_the_leader_until_they_are_cheap() {
    let driver = &mut fixture();
    let session = SessionId { slot: Slot(driver.applied() + 1), position: 0 };
    driver.choose(session.slot.0, &[sign_batch(&batch(&[Command::Open { nonce: 2 }]), NOISY).unwrap()]);
    driver.receive(C7, ToLearner::Attach(Attach::Nonce(2)));
    let [expensive, cheap] =
        ["k", "none"].map(|key| Txn::new().then(Action::Read(KeyRange::one(key))).encode());
    let mut reported = |body: &[u8], times| {
        let sent = call(driver, session, Operation::Txn { body }, times);
        let received = to_client(&sent, C7).iter().filter(|it| matches!(it, ToClient::Done { .. })).count();
        let cost = driver.controls.pop().map(|(to, control)| {
            let Control::TxnCosts(slot, costs) = control else { panic!("{control:?}") };
            assert_eq!(
                (to, slot.0, costs[0].0),
                (ProposerId(2).into(), driver.applied(), CallerId::of_actor(NOISY))
            );
            costs[0].1
        });
        (received, cost)
    };
    assert_eq!(reported(&cheap, 1), (1, None));
    assert!(matches!(reported(&expensive, 100), (40, Some(_))), "I14: the answers of a batch have a limit");
    assert!(matches!(reported(&expensive, 1), (1, Some(30_000..))), "A8: what is read counts");
    assert!(matches!(reported(&cheap, 20), (20, Some(..=1_900))), "A8: the leader may lift its limit");
    assert_eq!(reported(&cheap, 1), (1, None));
}

#[test]
fn a8_clients_without_a_user_count_by_their_address_and_gateways_by_their_connection() {
    let address = CallerId::Address;
    for (callers, expected) in
        [([address(1); 2], 0), ([address(1), address(2)], 1), ([CallerId::Several; 2], 1)]
    {
        let (driver, clients) = (&mut fixture(), [ClientId(20), ClientId(21)]);
        clients
            .into_iter()
            .zip(callers)
            .for_each(|(client, caller)| driver.learner.admission.on_connect(client, caller));
        let sent = driver.run(|learner, effects| {
            for (id, client) in [0, 0, 0, 1].into_iter().enumerate() {
                learner.on_message(clients[client].into(), list(id as u64), effects).unwrap();
            }
        });
        assert_eq!(clients.map(|client| results(&sent, client).len()), [1, expected], "A8: {callers:?}");
    }
}

/// Applies one call under these rules.
fn under(rules: BatchVersion, driver: &mut Driver, session: SessionId, operation: Operation<&[u8]>) -> Sent {
    let sequence = 1_000 * driver.applied();
    let call = batch(&[Command::Call(Call { session, sequence, lowest: sequence, operation })]);
    driver.choose(
        driver.applied() + 1,
        &[BatchHeader { time_us: 0, rules }.prepend_to(&[call], &mut Default::default())],
    )
}

#[test]
fn a8_a_large_delete_whose_answer_is_dropped_leaves_the_next_its_own_count() {
    let driver = &mut fixture();
    driver.receive(ClientId(9), ToLearner::Attach(Attach::Nonce(1)));
    let mut txn = |steps: &mut dyn Iterator<Item = Action<bytes::Bytes>>| {
        under(
            BatchVersion::V2,
            driver,
            OPERATORS,
            Operation::Txn { body: &steps.fold(Txn::new(), Txn::then).encode() },
        )
    };
    for (prefix, keys) in [("a", 600), ("b", 700)] {
        txn(&mut (0..keys).map(|number| Action::put(format!("{prefix}{number}"), "")));
    }
    let delete = |prefix: &'static str| std::iter::once(Action::Delete(KeyRange::prefix(prefix)));
    let mut sent = txn(&mut delete("a").chain((0..300).map(|_| Action::Read(KeyRange::one("k")))));
    sent.extend(txn(&mut delete("b")));
    while driver.timers.contains_key(&Timer::Removed) {
        sent.extend(driver.fire(Timer::Removed));
    }
    let steps = |it| if let ToClient::Done { steps, .. } = it { Some(steps) } else { None };
    assert_eq!(
        Vec::from_iter(to_client(&sent, ClientId(9)).into_iter().filter_map(steps)),
        [[StepResult::Deleted(700)]]
    );
}

#[test]
fn s7_a_state_without_lease_owners_stalls_at_a_users_lease_command() {
    let (stayed, lease) = (&mut fixture(), synod_protocol::LeaseId(std::num::NonZeroU64::MIN));
    let session = SessionId { slot: Slot(stayed.applied() + 1), position: 0 };
    stayed.choose(session.slot.0, &[sign_batch(&batch(&[Command::Open { nonce: 2 }]), NOISY).unwrap()]);
    under(BatchVersion::V2, stayed, OPERATORS, Operation::Grant { lease, ttl_ms: 9_000 });
    let rules = |driver: &mut Driver| {
        driver.fire(Timer::Subscribe).into_iter().find_map(|(_, it)| {
            if let Message::Proposer(ToProposer::Subscribe(it)) = it { Some(it.rules) } else { None }
        })
    };
    for (between, applies) in [(BatchVersion::V2, false), (BatchVersion::V1, true)] {
        let config = stayed.learner.state.config.clone();
        let mut builder = SnapshotLoader::new(config.limits, MemoryStorage::default());
        builder
            .push_chunk(
                &stayed
                    .learner
                    .machine()
                    .snapshot()
                    .without_lease_owners()
                    .chunk(&Cursor::start(), u64::MAX)
                    .bytes,
            )
            .unwrap();
        let back = &mut Driver::start(Learner::recovered(config, builder.finish().unwrap(), None));
        assert_eq!(rules(back), Some(BatchVersion::V1), "S7: it asks all to clear the lease owners");
        under(between, back, session, Operation::KeepAlive);
        assert_eq!(rules(back) == Some(BatchVersion::V2), applies);
        under(BatchVersion::V2, back, session, Operation::Revoke { lease });
        assert_eq!(back.applied(), stayed.applied() + 1 + u64::from(applies), "S7: after {between:?}");
        assert_eq!(back.learner.snapshot_receiver.needs_snapshot(), !applies, "S7: it takes a peer's state");
        assert_eq!(back.learner.stall(), (!applies).then_some(Stall::MissingLeaseOwners));
    }
}

#[test]
fn a8_the_watches_of_a_user_end_at_a_limit() {
    let driver = &mut fixture();
    driver.receive(ClientId(9), ToLearner::Attach(Attach::Nonce(1)));
    for _ in 0..2 {
        let refused: Vec<_> = (0..101).flat_map(|id| watch(driver, C7, id)).collect();
        assert_eq!(
            refused,
            [QueryResult::Refused(Refusal::MEMORY_QUOTA_EXCEEDED)],
            "A8: a hundred have room"
        );
        assert_eq!(watch(driver, C8, 1), []);
        let sent = call(driver, OPERATORS, Operation::Put { key: b"k", value: &VALUE }, 1);
        let busy =
            results(&sent, C7).iter().filter(|result| matches!(result, QueryResult::Busy { .. })).count();
        assert_eq!((results(&sent, C7).len(), busy), (100, 90), "D18: each hears the change, or asks again");
        assert!(matches!(results(&sent, C8)[..], [QueryResult::Changes { .. }]));
    }
}

#[test]
fn a8_a_user_leaves_connections_for_others() {
    let mut driver = fixture();
    let mut connects = |id, user: &str| {
        driver
            .learner
            .admission
            .on_acts_for(ClientId(id), Actor::User(user.into()), &driver.learner.state)
            .is_ok()
    };
    assert_eq!((100..200).take_while(|id| connects(*id, "many")).count(), 12);
    assert!(connects(200, "other"));
}

#[test]
fn i14_the_connections_of_a_gateway_in_the_same_process_share_one_budget() {
    let driver = &mut fixture();
    let threads = [20, 21, 22, 23].map(ClientId);
    let budget = driver.learner.admission.reply_budget();
    budget.resize(1_600_000);
    budget.on_flushed(&threads.map(|client| (client, 0)));
    budget.on_flushed(&[(C8, 0)]);
    let served = |driver: &mut Driver, client, count| answered(&gets(driver, client, count), client).len();

    // One caller gets an eighth of that, however many connections it has.
    assert_eq!(threads.map(|client| served(driver, client, 4)), [4, 3, 0, 0], "I14: replies pile up");
    assert_eq!(served(driver, C8, 1), 1, "A8: another user is starved");

    // Queued replies count too, and hold back gets and lists.
    let [stalled, other, ..] = threads;
    driver.learner.admission.reply_budget().on_flushed(&[(stalled, 400_000)]);
    assert_eq!(served(driver, other, 2), 0);
    assert!(matches!(results(&driver.receive(other, list(1)), other)[..], [QueryResult::Busy { .. }]));
    assert!(driver.learner.admission.max_txn_result_bytes(other) < VALUE.len() as u64);
    assert!(driver.learner.admission.max_txn_result_bytes(other) > 8 << 10, "modest results are dropped");
    assert!(!matches!(watch(driver, other, 2)[..], [QueryResult::Busy { .. }]), "a watch waits for lists");
    assert_eq!(driver.learner.admission.admit_value(other, 100), Ok(()));
    assert_eq!(served(driver, C7, 1), 1, "a client in another process is limited");

    // Once the queue is gone, even a value that exceeds the whole budget is served.
    driver.learner.admission.on_disconnect(stalled);
    assert_eq!(driver.learner.admission.admit_value(other, 4 << 20), Ok(()));
    driver.learner.admission.reply_budget().on_flushed(&[(other, 0)]);
    assert_eq!(served(driver, other, 2), 2);
}

#[test]
fn i14_the_events_for_many_users_of_a_gateway_share_one_budget() {
    let driver = &mut fixture();
    let users = Vec::from_iter((20..30).map(ClientId));
    let flush = |driver: &mut Driver, clients: &[ClientId], queued_bytes| {
        let queues = Vec::from_iter(clients.iter().map(|client| (*client, queued_bytes)));
        driver.learner.admission.reply_budget().on_flushed(&queues);
    };
    let is_served = |sent: &Sent, client| match results(sent, client)[..] {
        [QueryResult::Changes { ref events, .. }] => !events.is_empty(),
        [QueryResult::Busy { .. }] => false,
        ref other => panic!("D18: {other:?}"),
    };
    driver.learner.admission.reply_budget().resize(200_000);
    driver.learner.admission.reply_budget().on_free_memory(800_000);
    flush(driver, &users, 0);

    // Each event has two values of 30,000 bytes. C7 runs in another process.
    let after = WatchCursor { revision: driver.learner.machine().revision(), more: 0 };
    users.iter().chain([&C7]).for_each(|user| assert_eq!(watch(driver, *user, 1), []));
    let sent = call(driver, OPERATORS, Operation::Put { key: b"k", value: &VALUE }, 1);
    assert_eq!(users.iter().filter(|user| is_served(&sent, **user)).count(), 4, "I14: events pile up");
    assert!(is_served(&sent, C7), "A8: a client in another process is limited");

    // A throttled watch gets its event once the queues have drained, and a small event at once.
    flush(driver, &users[..4], 60_000);
    assert_eq!(answered(&gets(driver, users[0], 1), users[0]).len(), 1, "A8: a get waits behind events");
    call(driver, OPERATORS, Operation::Put { key: b"small", value: b"v" }, 1);
    let retry = |driver: &mut Driver, key| {
        let watch = WatchRequest { id: 2, keys: KeyRange::one(key), after, at_once: false };
        let mut sent = driver.receive(users[9], ToLearner::Watch(watch));
        sent.extend(next_rounds(driver).concat());
        is_served(&sent, users[9])
    };
    assert!(!retry(driver, "k"), "I14: retries pile up");
    assert!(retry(driver, "small"), "A8: a small event waits");
    flush(driver, &users, 0);
    assert!(retry(driver, "k"), "A8: the watch starves");
}

#[test]
fn a_busy_learner_takes_short_steps_and_reports_the_queries_that_only_wait_for_their_turn() {
    for callers in [1, 20] {
        let driver = &mut Driver::new();
        driver.open(1);
        call(driver, OPERATORS, Operation::Put { key: b"k", value: &vec![0; 1_000_000] }, 1);
        let client = |id| ClientId(7 + id % callers);
        let first = driver.run(|learner, effects| {
            for id in 0..callers {
                learner.admission.on_connect(client(id), CallerId::Address(id.into()));
            }
            for id in 0..40 {
                learner.on_message(client(id).into(), list(id), effects).unwrap();
            }
            // This one gets no quorum.
            learner.on_message(C7.into(), ToLearner::Look(RangeQuery::read_barrier(99)), effects).unwrap();
        });

        let mut steps =
            vec![first, driver.run(|learner, effects| learner.on_timer(Timer::QueuedQueries, effects))];
        let waiting = Control::Queued((5..40).filter(|id| client(*id) == C7).collect());
        assert!(driver.controls.contains(&(C7.into(), waiting)), "{:?}", driver.controls);

        steps.extend(next_rounds(driver));
        let pages = |sent| {
            let all = (0..callers).flat_map(|id| results(sent, client(id)));
            all.filter(|result| matches!(result, QueryResult::Part(_))).count()
        };
        let pages = Vec::from_iter(steps.iter().map(pages));
        assert!(pages.iter().all(|pages| *pages <= 5) && pages.iter().sum::<usize>() == 40, "{pages:?}");

        driver.run(|learner, effects| learner.on_timer(Timer::QueuedQueries, effects));
        assert_eq!(driver.controls, []);
        assert_eq!(driver.learner.admission.is_scheduling(), callers > 1);
    }
}
