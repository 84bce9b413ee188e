//! The permissions that cluster version 7 changes, and that earlier slots keep.

use synod_protocol::message::KeyRange;
use synod_protocol::rights::{Access, ROOT, RightsChange};
use synod_protocol::wire;

use super::*;
use crate::snapshot::{Cursor, SnapshotLoader};

const DENIED: Outcome = Outcome::Refused(Refusal::Denied);
const PUT: Operation<&[u8]> = Operation::Put { key: b"k", value: b"v" };

/// A state machine whose slots all have one version. It has the operator's session, and one of the
/// certificate for `app`.
struct World {
    machine: Machine,
    rules: BatchVersion,
}

impl World {
    fn new(rules: BatchVersion) -> World {
        let mut world =
            World { machine: StateMachine::new(Limits::default(), MemoryStorage::default()), rules };
        world.apply(None, Command::Open { nonce: 1 });
        world.apply(Some(Actor::User("app")), Command::Open { nonce: 2 });
        world.change(RightsChange::AddRole { role: "r".into() });
        world.change(RightsChange::Grant { role: "r".into(), keys: KeyRange::all(), access: Access::Write });
        world.add_app("r");
        world
    }

    fn apply(&mut self, actor: Option<Actor<&str>>, command: Command<'_>) -> ApplyResult {
        let mut commands = batch(&[command]);
        if let Some(actor) = actor {
            commands = synod_protocol::command::sign_batch(&commands, actor).unwrap();
        }
        let value =
            BatchHeader { time_us: 1, rules: self.rules }.prepend_to(&[commands], &mut Default::default());
        self.machine.apply(self.machine.applied().next(), &value)
    }

    fn run(&mut self, nonce: u128, operation: Operation<&[u8]>) -> Outcome {
        let (session, sequence) = (self.machine.session_of(nonce).unwrap(), self.machine.applied().0);
        self.apply(None, call(session, sequence, sequence, operation)).replies[0].outcome
    }

    fn change(&mut self, change: RightsChange) -> Outcome {
        self.run(1, Operation::Rights { change: &wire::encode_opaque(&change) })
    }

    fn add_app(&mut self, role: &str) {
        self.change(RightsChange::AddUser { user: "app".into(), password: None });
        let given = self.change(RightsChange::Give { user: "app".into(), role: role.into() });
        assert_eq!(given, Outcome::RightsChanged);
    }
}

#[test]
fn a7_from_version_7_on_only_root_compacts() {
    for (rules, expected) in [(BatchVersion::V6, Outcome::Compacted), (BatchVersion::V7, DENIED)] {
        let mut world = World::new(rules);
        let compact = Operation::Compact { revision: Revision(1) };
        assert_eq!(world.run(2, PUT), put_at(1));
        assert_eq!(world.run(2, compact), expected);

        world.add_app(ROOT);
        assert_eq!(world.run(2, compact), Outcome::Compacted);
    }
}

#[test]
fn a7_from_version_7_on_a_removed_users_certificate_stays_invalid_until_its_name_is_reused() {
    for (rules, put, reuse) in [
        (BatchVersion::V6, put_at(1), Outcome::Refused(Refusal::Unsound)),
        (BatchVersion::V7, DENIED, Outcome::RightsChanged),
    ] {
        let mut world = World::new(rules);
        world.change(RightsChange::RemoveUser { user: "app".into() });
        world.add_app(ROOT);
        assert_eq!(world.run(2, PUT), put);

        let mut loader = SnapshotLoader::new(Limits::default(), MemoryStorage::default());
        let (snapshot, mut at) = (world.machine.snapshot(), Some(Cursor::start()));
        while let Some(cursor) = at {
            let chunk = snapshot.chunk(&cursor, 1);
            loader.push_chunk(&chunk.bytes).unwrap();
            at = chunk.next;
        }
        assert!(loader.finish().unwrap() == world.machine, "I10: a snapshot has other retired names");

        assert_eq!(world.change(RightsChange::ReuseName { user: "app".into() }), reuse);
        assert!(matches!(world.run(2, PUT), Outcome::Put { .. }));
    }
}
