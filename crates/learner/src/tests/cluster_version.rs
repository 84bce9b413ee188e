//! S7: the cluster version in a learner's state.

use synod_protocol::ClusterVersion;
use synod_protocol::command::{BatchHeader, BatchVersion};
use synod_store::{Cursor, SnapshotLoader};

use super::*;

fn at(rules: BatchVersion) -> Value {
    BatchHeader { time_us: 1, rules }.prepend_to(&[filler(1)], &mut Default::default())
}

#[test]
fn s7_the_cluster_version_never_falls_and_is_in_every_snapshot() {
    let mut driver = Driver::of(1, |_| {});
    for (slot, (header, version)) in (1..).zip([
        (BatchVersion::V1, None),
        (BatchVersion::V2, None),
        (BatchVersion::V3, Some(ClusterVersion::V3)),
        (BatchVersion::V1, Some(ClusterVersion::V3)),
        (BatchVersion::V4, Some(ClusterVersion::V4)),
        (BatchVersion::V3, Some(ClusterVersion::V4)),
    ]) {
        driver.choose(slot, &[at(header)]);
        let machine = driver.learner.machine();
        assert_eq!(machine.cluster_version(), version, "slot {slot}");
        assert_eq!(machine.version_of(&at(BatchVersion::V1)), version.unwrap_or(ClusterVersion::V1));
        let (mut builder, mut next) =
            (SnapshotLoader::new(*machine.limits(), MemoryStorage::default()), Some(Cursor::start()));
        while let Some(cursor) = next {
            let chunk = machine.snapshot().chunk(&cursor, 1);
            builder.push_chunk(&chunk.bytes).unwrap();
            next = chunk.next;
        }
        assert_eq!(builder.finish().unwrap().cluster_version(), version, "the snapshot of slot {slot}");
    }
}

#[test]
fn s7_a_slot_of_a_newer_cluster_version_is_not_applied() {
    let mut driver = Driver::of(1, |_| {});
    let values = vec![
        at(BatchVersion::NEWEST),
        at(BatchVersion(BatchVersion::NEWEST.0 + 1)),
        at(BatchVersion::NEWEST),
    ];
    let released = role::step(&mut driver.learner, &mut NothingToPersist, |learner, effects| {
        let fetched = Fetched { first: Slot(1), values, held: Slot(3), floor: Slot(1) };
        learner.on_message(AcceptorId(1).into(), ToLearner::Fetched(fetched), effects).unwrap();
    });
    let unsupported = format!("slot 2 has cluster version {}", ClusterVersion::NEWEST.number() + 1);
    assert!(released.unwrap().halt.unwrap().fact.contains(&unsupported));
    assert_eq!((driver.applied(), driver.learner.stall()), (1, Some(Stall::UnsupportedClusterVersion)));
    driver.learner.assert_invariants();
}

#[test]
fn s7_a_learner_lets_no_older_leader_raise_the_version() {
    for (known, allowed) in [
        (None, BatchVersion::V2),
        (Some(ClusterVersion::V1), BatchVersion::V1),
        (Some(ClusterVersion::V3), BatchVersion::V2),
    ] {
        let mut driver = Driver::of(1, |_| {});
        known.into_iter().for_each(|version| {
            driver.learner.on_event(Event::ClusterVersion(version), &mut Effects::default())
        });
        let sent = sent_to(&driver.link(ProposerId(2), true), ProposerId(2));
        let [Message::Proposer(ToProposer::Subscribe(subscribe))] = &sent[..] else { panic!("{sent:?}") };
        assert_eq!(subscribe.rules, allowed, "{known:?}");
    }
}

#[test]
fn only_a_stalled_learner_reports_a_stall() {
    let mut driver = Driver::of(1, |_| {});
    assert_eq!(driver.learner.report().stall, None);
    driver.learner.on_event(
        Event::ClusterVersion(ClusterVersion::new(ClusterVersion::NEWEST.number() + 1).unwrap()),
        &mut Effects::default(),
    );
    let report = driver.learner.report().stall.unwrap();
    assert_eq!(report.name, "unsupported_cluster_version");
    assert_eq!(report.reason, "this release doesn't support the cluster version");
}
