//! Stage and lineage, from cluster version 4 on.

use std::num::NonZeroU64;

use synod_protocol::command::AdminCommand;
use synod_protocol::rights::RightsChange;
use synod_protocol::{ClusterId, LeaseId, first_value, wire};

use super::*;
use crate::{Cursor, SnapshotLoader};

const RESTORING: Outcome = Outcome::Refused(Refusal::Restoring);
const LEASE: LeaseId = LeaseId(NonZeroU64::MIN);

/// A state with a session, whose slots have one cluster version.
struct Log(Machine, SessionId, BatchVersion);

impl Log {
    fn new(first: &Value, version: BatchVersion) -> Log {
        let mut machine = machine();
        machine.apply(Slot::FIRST, first);
        let session = open(&mut machine, 1).unwrap();
        Log(machine, session, version)
    }

    fn run(&mut self, operation: Operation<&[u8]>) -> Outcome {
        let slot = self.0.applied().next();
        let commands = [batch(&[call(self.1, slot.0, slot.0, operation)])];
        let value = BatchHeader { time_us: 1, rules: self.2 }.prepend_to(&commands, &mut Default::default());
        self.0.apply(slot, &value).replies[0].outcome
    }

    fn begin(&mut self, checksum: u64, skip: u64) -> Outcome {
        let mut lineage = Lineage::new(checksum, Revision(3));
        (lineage.source, lineage.skip) = (Some(ClusterId(u128::MAX - 1)), skip);
        self.run(AdminCommand::BeginLoad(lineage).operation().borrowed())
    }
}

#[test]
fn a_cluster_that_is_formed_to_be_loaded_changes_nothing_until_a_restore_has_ended() {
    let mut log = Log::new(&first_value(), BatchVersion::V4);
    let add_role = wire::encode_opaque(&RightsChange::AddRole { role: "r".into() });
    for stage in [Stage::AwaitingLoad, Stage::Loading(7)] {
        assert_eq!(log.0.stage(), stage);
        for operation in [
            Operation::Put { key: b"k".as_slice(), value: b"v" },
            Operation::Grant { lease: LEASE, ttl_ms: 9 },
            Operation::Renew { leases: &[1, 0, 0, 0, 0, 0, 0, 0] },
            Operation::Revoke { lease: LEASE },
            Operation::Rights { change: &add_role },
        ] {
            assert_eq!(log.run(operation), RESTORING, "{operation:?} at {stage:?}");
        }
        assert_eq!(log.run(Operation::Limit { total_bytes: 0 }), Outcome::LIMIT_SET);
        assert_eq!(log.begin(7, 0), Outcome::RightsChanged);
    }
    assert_eq!(log.begin(8, 0), Outcome::Refused(Refusal::OtherBackup { backup: 7 }));
    log.run(Operation::RestoreEnd { revision: Revision(3), backup: 7 });
    assert_eq!(
        (log.0.stage(), log.run(Operation::Put { key: b"k", value: b"v" })),
        (Stage::Serving, put_at(4))
    );
}

#[test]
fn i10_the_skip_of_a_lineage_never_falls_and_outlasts_a_snapshot() {
    let mut log = Log::new(&Value::NOOP, BatchVersion::V4);
    assert_eq!(log.0.stage(), Stage::New);
    [100, 5].into_iter().for_each(|skip| _ = log.begin(7, skip));
    let mut loader = SnapshotLoader::new(LIMITS, MemoryStorage::default());
    loader.push_chunk(&log.0.snapshot().chunk(&Cursor::start(), u64::MAX).bytes).unwrap();
    let loaded = loader.finish().unwrap();
    assert_eq!(loaded.lineage(), log.0.lineage());
    log.0 = loaded;
    // Release 0.1.1 ends a restore at the backup's own revision.
    log.run(Operation::RestoreEnd { revision: Revision(3), backup: 7 });
    assert_eq!(log.0.revision(), Revision(103), "the skip was lost");
    assert_eq!(log.begin(7, 0), Outcome::Refused(Refusal::NotEmpty { revision: Revision(103) }));
}

#[test]
fn s7_below_cluster_version_4_a_restore_has_no_lineage_and_leases_are_granted_meanwhile() {
    let mut log = Log::new(&Value::NOOP, BatchVersion::V3);
    assert_eq!(log.begin(7, 0), Outcome::Refused(Refusal::Unsound));
    log.run(Operation::RestoreLease { lease: LeaseId(NonZeroU64::MAX), ttl_ms: 9, backup: 7 });
    assert_eq!(log.run(Operation::Grant { lease: LEASE, ttl_ms: 9 }), Outcome::Granted);
    log.run(Operation::RestoreEnd { revision: Revision(3), backup: 7 });
    assert_eq!((log.0.stage(), log.0.lineage()), (Stage::Serving, None));
}
