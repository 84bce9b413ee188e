//! The commands of an import.

use synod_protocol::command::{AdminCommand, FollowStep, prolonged_at};
use synod_protocol::message::KeyRange;
use synod_protocol::txn::Action;
use synod_protocol::{LeaseId, command::encode_lease_ids};

use super::*;

const LEASE: LeaseId = LeaseId(std::num::NonZeroU64::MIN);

struct Log(Machine, SessionId, u64);

impl Log {
    fn new() -> Log {
        let mut machine = machine();
        let session = open(&mut machine, 1).unwrap();
        Log(machine, session, 0)
    }

    /// Applies these operations in one slot. Returns the outcome of the first.
    fn slot(&mut self, operations: &[Operation<Bytes>]) -> Outcome {
        let first = self.2 + 1;
        self.2 += operations.len() as u64;
        let calls = Vec::from_iter(
            (first..).zip(operations).map(|(number, it)| call(self.1, number, first, it.borrowed())),
        );
        let value = BatchHeader { time_us: 1, rules: BatchVersion::V4 }
            .prepend_to(&[batch(&calls)], &mut Default::default());
        self.0.apply(self.0.applied().next(), &value).replies[0].outcome
    }

    fn run(&mut self, command: AdminCommand) -> Outcome {
        self.slot(&[command.operation()])
    }

    fn follow(&mut self, after: u64, steps: &[FollowStep]) -> Outcome {
        self.run(AdminCommand::Follow { after: Some(Revision(after)), steps: steps.into() })
    }
}

fn sets(key: &'static str, value: &'static str) -> FollowStep {
    FollowStep::Change(vec![Action::put(key, value)])
}

#[test]
fn each_followed_revision_is_one_and_only_after_the_named_one() {
    let mut log = Log::new();
    let both = FollowStep::Change(vec![Action::Delete(KeyRange::range("a", "c")), Action::put("c", "1")]);
    assert_eq!(log.follow(0, &[sets("a", "1"), sets("b", "1"), both]), Outcome::number(3));
    assert_eq!((log.0.revision(), log.0.storage().len()), (Revision(3), 1));
    assert_eq!(
        log.follow(2, &[sets("a", "1")]),
        Outcome::Refused(Refusal::NotEmpty { revision: Revision(3) })
    );
    let steps = [sets("c", "2"), sets("c", "far too long"), sets("c", "3")];
    assert_eq!(log.follow(3, &steps), Outcome::number(1));
    assert_eq!(log.follow(4, &steps[1..]), Outcome::Refused(Refusal::ValueTooLong { limit: 8 }));
    let twice = FollowStep::Change(vec![Action::put("d", "1"), Action::put("d", "2")]);
    assert_eq!(log.follow(4, &[twice]), Outcome::Refused(Refusal::DuplicateKey));
    assert_eq!(
        log.0.get(b"c").unwrap().stamp,
        KeyMetadata { created: Revision(3), modified: Revision(4), version: 2 }
    );
}

#[test]
fn d24_a_prolongation_hides_no_renewal_not_even_one_in_its_own_slot() {
    let renew = || Operation::Renew { leases: encode_lease_ids(&[LEASE]) };
    let prolong = |mark| AdminCommand::Prolong(vec![(LEASE, mark)]);
    for renewal in ["none", "earlier in the slot", "later in the slot", "in the next slot"] {
        let mut log = Log::new();
        log.slot(&[Operation::Grant { lease: LEASE, ttl_ms: 9 }]);
        let own = prolong(log.0.applied()).operation();
        log.slot(&match renewal {
            "earlier in the slot" => vec![renew(), own],
            "later in the slot" => vec![own, renew()],
            _ => vec![own],
        });
        let mark = prolonged_at(log.0.applied());
        if renewal == "in the next slot" {
            log.slot(&[renew()]);
        }
        let end = log.follow(0, &[FollowStep::End { lease: LEASE, unless_renewed_since: Some(mark) }]);
        let expected =
            if renewal == "none" { Outcome::number(1) } else { Outcome::Refused(Refusal::LeaseExists) };
        assert_eq!(end, expected, "D24: with a renewal {renewal}");
        assert_eq!(log.run(prolong(mark)), Outcome::number(1), "it was renewed, or has ended");
    }
}

#[test]
fn an_import_starts_over_with_nothing_and_takes_over_from_no_restore() {
    let lineage = |checksum, is_import| {
        let mut lineage = Lineage::of_etcd(checksum, Revision(5), 2);
        lineage.is_import = is_import;
        lineage
    };
    let stamp = KeyMetadata { created: Revision(1), modified: Revision(1), version: 1 };
    let load = |backup| {
        [
            Operation::RestoreLease { lease: LEASE, ttl_ms: 9, backup },
            Operation::Restore { key: "k".into(), value: "v".into(), stamp, backup },
            Operation::RestoreAttached { key: "k".into(), lease: LEASE, backup },
        ]
    };
    let mut log = Log::new();
    assert_eq!(log.run(AdminCommand::BeginImport(lineage(7, true))), Outcome::number(0));
    log.slot(&load(7));
    let removed = [(); 3].map(|()| log.run(AdminCommand::BeginImport(lineage(8, true))));
    assert_eq!(removed, [1, 1, 0].map(Outcome::number));
    assert_eq!(log.slot(&load(7)), Outcome::Refused(Refusal::OtherBackup { backup: 8 }));
    assert!(log.0.storage().is_empty() && log.0.leases().is_empty() && log.0.is_restoring());

    let mut log = Log::new();
    log.run(AdminCommand::BeginLoad(lineage(7, false)));
    log.slot(&load(7));
    let refused = log.run(AdminCommand::BeginImport(lineage(8, true)));
    assert_eq!((refused, log.0.storage().len()), (Outcome::Refused(Refusal::OtherBackup { backup: 7 }), 1));
}
