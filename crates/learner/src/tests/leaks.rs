//! Nothing only grows (I14). Users come, use all that a learner offers, and go. Then the entries of
//! all its tables are counted, also of tables that this test doesn't know.

use synod_protocol::command::{BatchHeader, BatchVersion, sign_batch};
use synod_protocol::message::{
    Attach, KeyRange, Propose, QueryKind, RangeQuery, SnapshotFetch, WatchCursor, WatchRequest,
};
use synod_protocol::metamorphic::SmallCaps;
use synod_protocol::rights::{Actor, ROOT, RightsChange};
use synod_protocol::txn::{Action, Txn};
use synod_protocol::{LeaseId, Revision, wire};

use super::*;

const ROUNDS: u64 = 40;
const OPERATORS: SessionId = SessionId { slot: Slot(1), position: 1 };

fn choose(driver: &mut Driver, user: Option<&str>, command: Command<'_>) {
    let plain = batch(&[command]);
    let value = user.map_or(plain.clone(), |user| sign_batch(&plain, Actor::User(user)).unwrap());
    let value =
        BatchHeader { time_us: 1, rules: BatchVersion::NEWEST }.prepend_to(&[value], &mut Default::default());
    let slot = driver.applied() + 1;
    driver.choose(slot, &[value]);
    while driver.applied() < slot {
        driver.fire(Timer::Removed);
    }
}

fn call(driver: &mut Driver, (user, session): (Option<&str>, SessionId), operation: Operation<&[u8]>) {
    let sequence = driver.applied();
    choose(driver, user, Command::Call(Call { session, sequence, lowest: sequence, operation }));
}

/// Each name and number is new in each round.
fn round(driver: &mut Driver, number: u64) {
    let (client, name, nonce) = (ClientId(number), format!("u{number:03}"), u128::from(number));
    let (lease, keys) = (LeaseId(number.try_into().unwrap()), KeyRange::prefix(name.clone()));
    let operate = |driver: &mut Driver, change: RightsChange| {
        call(driver, (None, OPERATORS), Operation::Rights { change: &wire::encode_opaque(&change) })
    };
    operate(driver, RightsChange::AddUser { user: name.clone(), password: None });
    operate(driver, RightsChange::Give { user: name.clone(), role: ROOT.into() });
    driver.link(client, true);
    driver.receive(client, ToLearner::ActsFor(Actor::User(name.clone())));
    driver.receive(client, ToLearner::Attach(Attach::Nonce(nonce)));
    choose(driver, Some(&name), Command::Open { nonce });
    let own = (Some(&name[..]), SessionId { slot: Slot(driver.applied()), position: 1 });
    call(driver, own, Operation::Grant { lease, ttl_ms: 60_000 });
    let put = |key| Action::Put { key: format!("{name}{key}").into(), value: "v".into(), lease: Some(lease) };
    let heap = (0..9).fold(Txn::new(), |txn, key| txn.then(put(key))).encode();
    for body in [&heap, &Txn::new().then(Action::Delete(keys.clone())).encode(), &heap] {
        call(driver, own, Operation::Txn { body });
    }
    rest(driver);
    assert_eq!(driver.learner.machine().storage().len(), 9);
    let now = driver.learner.machine().revision();
    for consistency in [Consistency::Stale, Consistency::Linearizable] {
        driver.receive(client, ToLearner::Read([read(1, consistency)].into_iter().collect()));
        for (want, revision) in [
            (QueryKind::Records, None),
            (QueryKind::Keys, Some(Revision(now.0 - 2))),
            (QueryKind::Gateways, None),
        ] {
            driver.receive(
                client,
                ToLearner::Look(RangeQuery {
                    id: 1,
                    consistency,
                    revision,
                    keys: keys.clone(),
                    limit: 99,
                    want,
                }),
            );
        }
    }
    for (id, keys) in (2..).zip([keys, KeyRange::one(name.clone()), KeyRange::prefix(format!("quiet{name}"))])
    {
        driver.receive(
            client,
            ToLearner::Watch(WatchRequest {
                id,
                keys,
                after: WatchCursor { revision: now, more: 0 },
                at_once: false,
            }),
        );
    }
    let after = WatchCursor { revision: Revision(now.0 + 1_000), more: 0 };
    driver.receive(
        client,
        ToLearner::Watch(WatchRequest { id: 9, keys: KeyRange::all(), after, at_once: false }),
    );
    driver.receive(client, ToLearner::Forward(Propose { tag: 1, commands: filler(1) }));
    call(driver, own, Operation::Revoke { lease });
    let renewed = Slot(driver.applied());
    let stranger = ClientId(1_000 + number);
    driver.receive(stranger, ToLearner::Attach(Attach::Nonce(1_000 + nonce)));
    driver.receive(
        stranger,
        ToLearner::SnapshotFetch(SnapshotFetch { slot: None, least: Slot::ZERO, cursor: Default::default() }),
    );
    driver.link(stranger, false);
    // The connection ends before the session, or after it.
    driver.link(client, number.is_multiple_of(2));
    choose(driver, None, Command::Expire { session: own.1, renewed });
    driver.link(client, false);
    operate(driver, RightsChange::RemoveUser { user: name.clone() });
    // A removed user's name is kept on purpose. Those names have a limit, and a test of it.
    operate(driver, RightsChange::ReuseName { user: name.clone() });
    rest(driver);
}

/// Timers fire, and acceptors answer.
fn rest(driver: &mut Driver) {
    for _ in 0..40 {
        for timer in Vec::from_iter(driver.timers.keys().copied()) {
            let sent = if driver.timers.contains_key(&timer) { driver.fire(timer) } else { Vec::new() };
            for (_, message) in sent {
                if let Message::Acceptor(ToAcceptor::QuorumRead { round, .. }) = message {
                    (1..=3).for_each(|acceptor| drop(quorum_reads::answer(driver, acceptor, round, 0)));
                }
            }
        }
    }
}

/// Counts the numbers and strings that a value consists of.
struct Count(u64);

impl std::hash::Hasher for Count {
    fn write(&mut self, _: &[u8]) {
        self.0 += 1;
    }

    fn finish(&self) -> u64 {
        self.0
    }
}

fn entries(value: &impl std::hash::Hash) -> u64 {
    let mut count = Count(0);
    value.hash(&mut count);
    count.0
}

#[test]
fn i14_no_table_keeps_anything_of_users_that_have_gone() {
    let _caps = SmallCaps { seed: 1, with_rules: false }.in_thread();
    let mut driver = Driver::tuned(|it| (it.history_bytes, it.learner_tail_bytes) = (10_000, 500));
    choose(&mut driver, None, Command::Open { nonce: 0 });
    let [before, after] = [0, ROUNDS].map(|done| {
        (1..=ROUNDS).for_each(|number| round(&mut driver, done + number));
        // Hash chains have a budget, and a test of it. So has the history, which isn't hashed.
        let learner = &driver.learner;
        entries(learner) - entries(&learner.divergence)
    });
    assert!(after <= before, "I14: from {before} to {after} entries: {:?}", driver.learner);
}
