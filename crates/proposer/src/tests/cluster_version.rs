//! The cluster version that a leader writes into each batch header.

use synod_protocol::ClusterVersion;
use synod_protocol::command::{BatchHeader, BatchVersion};

use super::*;

const OLD: BatchVersion = BatchVersion::V1;
const NEW: BatchVersion = BatchVersion::V2;

#[test]
fn s7_version_2_begins_only_once_every_learner_allows_it_and_never_falls() {
    // l2 is silent, then old, then upgraded, then put back. l9 is an observer.
    let steps = [(1, NEW, OLD), (2, OLD, OLD), (9, OLD, OLD), (2, NEW, OLD), (9, NEW, NEW), (2, OLD, NEW)];
    play(None, OLD, &steps);
}

#[test]
fn s7_a_new_leader_keeps_the_version_that_a_member_has_met() {
    play(None, NEW, &[(9, NEW, OLD), (1, NEW, NEW), (2, OLD, NEW)]);
}

#[test]
fn s7_a_known_version_rises_only_by_an_upgrade() {
    play(Some(ClusterVersion::V1), OLD, &[(1, BatchVersion::NEWEST, OLD), (2, BatchVersion::NEWEST, OLD)]);
    play(
        Some(ClusterVersion::V2),
        BatchVersion::NEWEST,
        &[(1, BatchVersion::NEWEST, NEW), (2, BatchVersion::NEWEST, NEW)],
    );
    play(Some(ClusterVersion::V3), OLD, &[(1, OLD, BatchVersion::V3), (2, OLD, BatchVersion::V3)]);
}

#[test]
fn s7_lease_owners_are_cleared_only_if_no_learner_has_them() {
    play(Some(ClusterVersion::V2), OLD, &[(1, OLD, NEW), (2, OLD, OLD), (1, NEW, NEW)]);
}

/// Each step has a learner, the version that it allows, and the version of the next batch.
fn play(known: Option<ClusterVersion>, used: BatchVersion, steps: &[(u16, BatchVersion, BatchVersion)]) {
    let (mut world, _) = proposer_of(Tuning { window_slots: 9, ..tuning() }, roster(3, 2)).leading_with(&[]);
    known
        .into_iter()
        .for_each(|version| world.proposer.on_event(Event::ClusterVersion(version), &mut Out::default()));
    let ToProposer::Subscribe(base) = subscribe(1) else { unreachable!() };
    for (time_us, &(learner, knows, rules)) in (1..).zip(steps) {
        world.message(
            LearnerId(learner).into(),
            ToProposer::Subscribe(Subscribe { rules: knows, used, ..base }),
        );
        world.proposer.on_event(Event::Clock(&|| time_us), &mut Out::default());
        let sent = world.message(C7, propose(time_us, 1));
        let [accept] = accepts_in_full(&sent, acceptor(1)).try_into().unwrap();
        assert_eq!(BatchHeader::parse(accept.entries[0].value.bytes()), Some(BatchHeader { time_us, rules }));
    }
}
