//! Range deletes: every learner can report their count, and their bytes leave the quota at once.

use bytes::Bytes;
use synod_protocol::Revision;
use synod_protocol::command::{BatchHeader, BatchVersion, Outcome, Refusal};
use synod_protocol::message::{Attach, KeyRange, QueryKind, QueryReply, QueryResult, RangeQuery};
use synod_protocol::rights::Actor;
use synod_protocol::txn::{Action, StepResult, Txn};

use super::*;

const SESSION: SessionId = SessionId { slot: Slot(1), position: 0 };

/// The call's sequence is its slot.
fn call(driver: &mut Driver, operation: &Operation<Bytes>) -> Outcome {
    let (sequence, operation) = (driver.applied() + 1, operation.borrowed());
    let call = batch(&[Command::Call(Call { session: SESSION, sequence, lowest: 1, operation })]);
    driver.choose(
        sequence,
        &[BatchHeader { time_us: 1, rules: BatchVersion::V2 }.prepend_to(&[call], &mut Default::default())],
    );
    driver.learner.machine().cached_replies(SESSION, &[sequence]).next().unwrap().outcome
}

fn txn(steps: impl IntoIterator<Item = Action<Bytes>>) -> Operation<Bytes> {
    Operation::Txn { body: steps.into_iter().fold(Txn::new(), Txn::then).encode() }
}

/// 2,000 keys have filled the cluster. Call 4 has removed them at revision 2. Nobody is attached.
fn emptied() -> Driver {
    let mut driver = Driver::new();
    driver.open(1);
    call(&mut driver, &Operation::Limit { total_bytes: 10_000 });
    call(&mut driver, &txn((0..2_000).map(|number| Action::put(format!("{number:04}"), "v"))));
    let deletes = [KeyRange::range("0", "0700"), KeyRange::all()].map(Action::Delete);
    call(&mut driver, &txn([Action::Read(KeyRange::one("0007"))].into_iter().chain(deletes)));
    driver
}

fn ask(driver: &mut Driver, client: ClientId) -> ToClient {
    let (consistency, revision) = (Consistency::Linearizable, Some(Revision(2)));
    let query =
        RangeQuery { id: 1, consistency, revision, keys: KeyRange::none(), limit: 0, want: QueryKind::Steps };
    to_client(
        &driver.run(|learner, effects| {
            learner.tombstones.results().answer(
                client,
                &query,
                &mut learner.admission,
                &learner.state,
                effects,
            )
        }),
        client,
    )
    .remove(0)
}

fn collect_and_check(driver: &mut Driver) {
    while driver.timers.contains_key(&Timer::Removed) {
        driver.fire(Timer::Removed);
    }
    let ToClient::Done { sequence: 4, steps, .. } = ask(driver, C7) else { panic!("not told") };
    assert!(
        matches!(&steps[..], [StepResult::Read(one), StepResult::Deleted(700), StepResult::Deleted(1_300)] if one.len() == 1)
    );
}

#[test]
fn the_count_of_a_range_delete_is_sent_to_a_caller_that_attaches_later() {
    let mut driver = emptied();
    call(&mut driver, &txn([Action::Delete(KeyRange::all())]));
    assert!(matches!(
        ask(&mut driver, C7),
        ToClient::Seen(QueryReply { sight: QueryResult::Busy { .. }, .. })
    ));
    collect_and_check(&mut driver);
    let sent = driver.receive(C7, ToLearner::Attach(Attach::Session { session: SESSION, pending: vec![4] }));
    assert!(matches!(to_client(&sent, C7)[..], [_, ToClient::Counting(_)]), "{sent:?}");
    driver.receive(C8, ToLearner::ActsFor(Actor::User("other".into())));
    assert!(matches!(
        ask(&mut driver, C8),
        ToClient::Seen(QueryReply { sight: QueryResult::Elsewhere { .. }, .. })
    ));
}

#[test]
fn s7_a_range_delete_frees_its_quota_before_it_is_collected() {
    let put = |bytes: usize| Operation::Put { key: "k".into(), value: vec![0; bytes - 1].into() };
    let total = |driver: &Driver| driver.learner.machine().authorizer().quota_usage().unwrap().bytes;
    let [mut early, mut late, mut anew] = [(); 3].map(|()| emptied());
    collect_and_check(&mut early);
    for bytes in [10, 6_500, 10_001, 10_000] {
        for driver in [&mut early, &mut late] {
            assert_eq!(call(driver, &put(bytes)) == Outcome::Refused(Refusal::FULL), bytes > 10_000);
        }
        assert_eq!(total(&late) > total(&early), bytes < 10_000, "a put collects no more than it needs");
    }
    assert_eq!(early.learner.machine().state_hash(), late.learner.machine().state_hash());
    collect_and_check(&mut late);
    for operation in [Operation::Limit { total_bytes: 0 }, Operation::Limit { total_bytes: 99 }, put(10)] {
        call(&mut anew, &operation);
    }
    collect_and_check(&mut anew);
    assert_eq!(total(&anew), 10, "a new count never had those keys");
}

#[test]
fn i14_during_a_collection_writers_are_rate_limited_before_memory_stops_them() {
    let mut driver = emptied();
    let slot = batch(&[put(SESSION, 1 << 40, b"refused", &[0; 30_000])]);
    driver.choose(5, &vec![slot; 400]);
    assert_eq!(driver.learner.stall(), Some(Stall::TombstoneCollection));
    let before = driver.applied();
    driver.fire(Timer::Removed);
    assert!((before + 1..before + 3).contains(&driver.applied()), "a part lets a slot or two in");
    collect_and_check(&mut driver);
    assert_eq!((driver.applied(), driver.learner.stall()), (404, None));
}

#[test]
fn i14_while_memory_is_scarce_slots_are_applied_one_by_one() {
    let mut learner = Learner::new(
        Config::new(LearnerId(1), INCARNATION, &cluster()),
        small_storage::SmallStorage::<99>::default(),
    );
    let slots = vec![batch(&[Command::Open { nonce: 1 }, put(SESSION, 1, b"k", &[0; 30_000])]); 30];
    let (mut message, mut ticks) = (Some(chosen(5, 2, 30, 1, &slots)), 0);
    while learner.machine().applied() < Slot(30) {
        let Ok(released) =
            role::step(&mut learner, &mut NothingToPersist, |learner, effects| match message.take() {
                Some(message) => learner.on_message(ProposerId(2).into(), message, effects).unwrap(),
                None => learner.on_timer(Timer::Removed, effects),
            });
        assert!(released.timers.iter().any(|order| matches!(order, TimerCommand::Set(Timer::Removed, _))));
        ticks += 1;
        assert!(ticks > 1 || learner.stall() == Some(Stall::StorageScarce));
        assert!(ticks < 60, "it stands still");
    }
    assert!(ticks > 20, "all came at once");
}

#[test]
fn i15_a_catch_up_goes_on_as_soon_as_a_stall_ends() {
    let fetches = |sent: Sent| {
        Vec::from_iter(sent.into_iter().filter_map(|(to, message)| match message {
            Message::Acceptor(ToAcceptor::Fetch(fetch)) => Some((to, fetch.first.0)),
            _ => None,
        }))
    };
    let mut driver = emptied();
    driver.receive(ProposerId(2), chosen(5, 2, 1_000, 1_001, &[]));
    let [(source, 5)] = fetches(driver.fire(Timer::CatchUp))[..] else { panic!("slot 5 is missing") };
    let slot = batch(&[put(SESSION, 1 << 40, b"refused", &[0; 30_000])]);
    assert_eq!(fetches(driver.receive(source, fetched(5, &vec![slot; 400], 1_000))), []);
    assert_eq!(driver.learner.stall(), Some(Stall::TombstoneCollection));
    let mut sent = Vec::new();
    while driver.applied() < 404 {
        sent.extend(fetches(driver.fire(Timer::Removed)));
    }
    assert_eq!(sent, [(source, 405)], "no timeout lies between two fetches");
}
