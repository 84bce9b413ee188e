//! A8: per-user quotas of sessions and leases, lease ownership, and the size quota.

use std::ops::{Bound, ControlFlow};

use bytes::{Bytes, BytesMut};
use synod_protocol::cluster::Limits;
use synod_protocol::command::{
    BatchBuilder, BatchHeader, BatchVersion, Call, Command, Operation, Outcome, Refusal, SessionId,
    encode_lease_ids,
};
use synod_protocol::message::KeyRange;
use synod_protocol::rights::{Access, Actor, ROOT, RightsChange};
use synod_protocol::txn::{Action, Comparison, Predicate, Step, Txn};
use synod_protocol::{LeaseId, Slot, wire};
use synod_store::{ApplyResult, Cursor, MemoryStorage, Snapshot, SnapshotLoader, StateMachine, Storage};

use crate::support::{Random, seeds};

const OPERATOR: SessionId = SessionId { slot: Slot(1), position: 1 };
const DENIED: Outcome = Outcome::Refused(Refusal::Denied);

/// Users a and b may write keys that begin with their names, c nothing, and root everything.
struct World(StateMachine<MemoryStorage>, BatchVersion);

impl World {
    fn new(rules: BatchVersion) -> World {
        let limits = Limits { sessions: 21, ..Limits::default() };
        let mut world = World(StateMachine::new(limits, MemoryStorage::default()), rules);
        world.apply(&Command::Open { nonce: 0 }, None);
        let users =
            ["a", "b", "c", ROOT].map(|user| RightsChange::AddUser { user: user.into(), password: None });
        let roles = ["a", "b", ROOT].map(|name| {
            let (user, role) = (name.into(), || name.into());
            let grant =
                RightsChange::Grant { role: role(), keys: KeyRange::prefix(name), access: Access::Write };
            [RightsChange::AddRole { role: role() }, grant, RightsChange::Give { user, role: role() }]
        });
        for change in users.iter().chain(roles.as_flattened()) {
            world.call(OPERATOR, Operation::Rights { change: wire::encode_opaque(change) });
        }
        world
    }

    fn apply(&mut self, command: &Command<'_>, user: Option<&str>) -> ApplyResult {
        let mut batch = BatchBuilder::default();
        match user {
            Some(user) => batch.push_signed(command, Actor::User(user)),
            None => batch.push(command),
        }
        let value =
            BatchHeader { time_us: 0, rules: self.1 }.prepend_to(&[batch.finish().0], &mut BytesMut::new());
        self.0.apply(self.0.applied().next(), &value)
    }

    fn open(&mut self, user: &str) -> Option<SessionId> {
        self.apply(&Command::Open { nonce: self.0.applied().0.into() }, Some(user)).opened[0].session
    }

    fn call(&mut self, session: SessionId, operation: Operation<Bytes>) -> Outcome {
        let (sequence, operation) = (self.0.applied().0, operation.borrowed());
        self.apply(&Command::Call(Call { session, sequence, lowest: sequence, operation }), None).replies[0]
            .outcome
    }

    /// Goes on from a snapshot, in chunks of one item.
    fn restart(&mut self) {
        let mut loader = SnapshotLoader::new(*self.0.limits(), MemoryStorage::default());
        let (snapshot, mut at) = (self.0.snapshot(), Some(Cursor::start()));
        while let Some(chunk) = at.map(|at| snapshot.chunk(&at, 1)) {
            loader.push_chunk(&chunk.bytes).unwrap();
            at = chunk.next;
        }
        self.0 = loader.finish().unwrap();
    }
}

fn lease(number: u64) -> LeaseId {
    LeaseId(number.try_into().unwrap())
}

fn txn(actions: impl IntoIterator<Item = Action<Bytes>>) -> Operation<Bytes> {
    Operation::Txn { body: actions.into_iter().fold(Txn::new(), Txn::then).encode() }
}

#[test]
fn a8_a_user_leaves_sessions_for_others() {
    for (rules, expected) in [(BatchVersion::V1, [20, 0, 0, 0]), (BatchVersion::V2, [14, 3, 1, 2])] {
        let mut world = World::new(rules);
        for _ in 0..2 {
            let opened = ["a", "b", "c", ROOT].map(|user| {
                let open = |_| world.open(user).inspect(|_| world.restart());
                (0..30).filter_map(open).collect::<Vec<_>>()
            });
            assert_eq!(opened.each_ref().map(Vec::len), expected, "A8: sessions under {rules:?}");
            opened.concat().into_iter().for_each(|session| _ = world.call(session, Operation::Close));
        }
    }
}

#[test]
fn a8_a_lease_is_cached_and_ended_only_by_its_owner_and_the_writers_of_its_keys() {
    let mut world = World::new(BatchVersion::V2);
    let users @ [a, b, c, _] = ["a", "b", "c", ROOT].map(|user| world.open(user).unwrap());
    for (number, owner) in (1..).zip([a, c, OPERATOR, OPERATOR, a]) {
        world.call(owner, Operation::Grant { lease: lease(number), ttl_ms: 9 });
    }
    let attach = |key: &'static str, to| {
        txn([Action::Put { key: key.into(), value: "".into(), lease: Some(lease(to)) }])
    };
    assert_eq!(world.call(b, attach("b1", 1)), DENIED, "A8: a key makes another's lease one's own");
    world.call(b, attach("b4", 4));
    world.call(OPERATOR, attach("b5", 5));
    world.restart();
    let permitted_users = |world: &World, operation: &dyn Fn(LeaseId) -> Operation<Bytes>| {
        [1, 2, 3, 4, 5].map(|number| {
            let may = |user| World(world.0.clone(), world.1).call(user, operation(lease(number))) != DENIED;
            users
                .into_iter()
                .zip("abcr".chars())
                .filter_map(|(user, name)| may(user).then_some(name))
                .collect::<String>()
        })
    };
    let renew = |id| Operation::Renew { leases: encode_lease_ids(&[lease(9), id]) };
    assert_eq!(permitted_users(&world, &renew), ["ar", "cr", "r", "br", "abr"], "A8: who renews");
    assert_eq!(
        permitted_users(&world, &|lease| Operation::Revoke { lease }),
        ["ar", "cr", "r", "br", "br"],
        "A8: who revokes"
    );
    world.1 = BatchVersion::V1;
    assert_eq!(permitted_users(&world, &renew), ["abcr"; 5], "S7: cluster version 1 stays as it was");
    world.call(a, Operation::KeepAlive);
    world.1 = BatchVersion::V2;
    assert_eq!(
        permitted_users(&world, &renew),
        ["abr", "abr", "abr", "br", "br"],
        "S7: the first release has no lease owners"
    );
}

#[test]
fn a8_a_new_user_does_not_get_the_leases_of_a_removed_one() {
    let mut world = World::new(BatchVersion::V2);
    let users = ["b", "c"].map(|user| (world.open(user).unwrap(), lease(world.0.applied().0)));
    for (session, lease) in users {
        world.call(session, Operation::Grant { lease, ttl_ms: 9 });
    }
    for change in [
        RightsChange::RemoveUser { user: "b".into() },
        RightsChange::SetPassword { user: "c".into(), password: None },
        RightsChange::AddUser { user: "b".into(), password: None },
    ] {
        world.call(OPERATOR, Operation::Rights { change: wire::encode_opaque(&change) });
        world.restart();
        assert_eq!(
            world.0.max_applicable_version(),
            BatchVersion::NEWEST,
            "S7: a snapshot has all lease owners"
        );
    }
    let denied = users.map(|(session, lease)| world.call(session, Operation::Revoke { lease }) == DENIED);
    assert_eq!(denied, [true, false], "A8: whose the leases are");
}

#[test]
fn a8_all_bytes_are_counted_while_they_change_and_puts_end_at_the_limit() {
    let seed = *seeds(1).first().unwrap();
    let (mut world, mut random) = (World::new(BatchVersion::V2), Random::new(seed));
    let key = |number: u64| Bytes::from(format!("{number:05}"));
    world.call(OPERATOR, txn((0..10_000).map(|number| Action::put(key(number), "value"))));
    let user = world.open("a").unwrap();
    let limit = |total_bytes| Operation::Limit { total_bytes };
    assert_eq!([user, OPERATOR].map(|who| world.call(who, limit(u64::MAX))), [DENIED, Outcome::Renewed]);
    world.restart();
    world.call(OPERATOR, txn([Action::Delete(KeyRange::range(key(100), key(8_300)))]));
    while !world.0.authorizer().quota_usage().unwrap().is_counted {
        let (at, value) = (8_000 + random.below(2_100), Bytes::from(vec![0; random.below(20) as usize]));
        let operation = match random.below(3) {
            0 => Operation::Put { key: key(at), value },
            1 => Operation::Delete { key: key(at) },
            _ => {
                txn([Action::put(key(at), value), Action::Delete(KeyRange::range(key(at + 1), key(at + 5)))])
            }
        };
        world.call(OPERATOR, operation);
    }
    let mut bytes = 0;
    world.0.storage().snapshot().scan(Bound::Unbounded, |key, record| {
        bytes += (key.len() + record.value.len()) as u64;
        ControlFlow::Continue(())
    });
    assert_eq!(world.0.authorizer().quota_usage().unwrap().bytes, bytes, "A8: the count, with seed {seed}");
    let put = |value: &'static str| Operation::Put { key: "k".into(), value: value.into() };
    let change = wire::encode_opaque(&RightsChange::RemoveUser { user: "c".into() });
    for (operation, is_refused) in [
        (limit(bytes + 3), false),
        (put("12"), false),
        (put("34"), false),
        (Operation::Rights { change }, false),
        (put("123"), true),
        (txn([Action::put("l", "")]), true),
        (limit(1), false),
        (txn([Action::Delete(KeyRange::one("k"))]), false),
        (put(""), true),
        (limit(0), false),
        (put("1234"), false),
    ] {
        let outcome = world.call(OPERATOR, operation.clone());
        assert_eq!(outcome == Outcome::Refused(Refusal::FULL), is_refused, "A8: {operation:?}");
    }
}

#[test]
fn a7_from_version_3_on_no_change_of_rights_revives_a_login() {
    for rules in [BatchVersion::V2, BatchVersion::NEWEST] {
        let mut world = World::new(rules);
        let mut apply = |change: RightsChange| {
            world.call(OPERATOR, Operation::Rights { change: wire::encode_opaque(&change) });
            world.0.authorizer().rights().clone()
        };
        let on =
            |seal: &str| RightsChange::RequireLogin { seal: synod_protocol::rights::Secret(seal.into()) };
        let first = apply(on("first"));
        let again = apply(on("again"));
        assert_eq!((&again.users, &again.seal), (&first.users, &first.seal), "logins were on already");
        apply(RightsChange::RequireNoLogin);
        let (second, restored) = (apply(on("second")), apply(RightsChange::Restore(first.clone())));
        let kept = [second.seal == first.seal, second.users == first.users, restored.users == first.users];
        assert_eq!(kept, [rules == BatchVersion::V2; 3], "A7: at {rules:?}");

        // A new cluster has no seal, and the backup's last change has set every password.
        let (mut world, mut backup) = (World::new(rules), first);
        backup.changes = 1_000;
        backup.users.values_mut().for_each(|user| user.since = 1_000);
        world.call(
            OPERATOR,
            Operation::Rights { change: wire::encode_opaque(&RightsChange::Restore(backup.clone())) },
        );
        let restored = world.0.authorizer().rights();
        assert_eq!(restored.seal, backup.seal);
        assert_eq!(restored.users == backup.users, rules == BatchVersion::V2, "A7: at {rules:?}");
    }
}

#[test]
fn a7_from_version_5_on_a_put_keeps_a_shared_lease_but_attaches_no_key_to_it() {
    for rules in [BatchVersion::V4, BatchVersion::V5] {
        let mut world = World::new(rules);
        let read = RightsChange::Grant { role: "a".into(), keys: KeyRange::prefix(""), access: Access::Read };
        world.call(OPERATOR, Operation::Rights { change: wire::encode_opaque(&read) });
        let a = world.open("a").unwrap();
        let put =
            |key: &'static str, to| Action::Put { key: key.into(), value: "".into(), lease: Some(lease(to)) };
        for number in [1, 2] {
            world.call(OPERATOR, Operation::Grant { lease: lease(number), ttl_ms: 9 });
        }
        world.call(OPERATOR, txn([put("a1", 1), put("b1", 1), put("b2", 2)]));
        let when = |keys, comparison| Txn::new().when(keys, Predicate::Lease(comparison, Some(lease(1))));
        let has = |key: &'static str| when(KeyRange::one(key), Comparison::Equal);
        let mut is_denied = |txn: Txn| world.call(a, Operation::Txn { body: txn.encode() }) == DENIED;
        assert_eq!(is_denied(has("a1").then(put("a1", 1))), rules == BatchVersion::V4, "S7: {rules:?}");
        for txn in [
            Txn::new().then(put("a1", 1)),
            has("a1").then(put("a1", 2)),
            has("a1").then(put("a2", 1)),
            has("b1").then(put("b1", 1)),
            has("a2").otherwise(put("a2", 1)),
            Txn { then: vec![Step::Txn(has("a2"))], ..Txn::new() }.then(put("a2", 1)),
            when(KeyRange::prefix("a"), Comparison::Equal).then(put("a", 1)),
            when(KeyRange::one("a2"), Comparison::Less).then(put("a2", 1)),
        ] {
            assert!(is_denied(txn.clone()), "A7: allowed {txn:?}");
        }
    }
}
