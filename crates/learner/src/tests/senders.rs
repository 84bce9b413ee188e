//! Every message from every kind of sender. Only the right senders are accepted, and a refused
//! message changes nothing.

use super::*;
use bytes::Bytes;
use synod_protocol::message::{
    Attach, Fetch, NoSnapshot, Propose, ProposeRefusal, SnapshotChunk, SnapshotFetch, StateHashes,
};

#[test]
fn messages_of_other_roles_and_data_from_unknown_observers_are_refused_and_change_nothing() {
    let (a, p, l, c) = (AcceptorId(1).into(), ProposerId(2).into(), LearnerId(2).into(), C7.into());
    let (observer, itself) = (LearnerId(9).into(), LearnerId(1).into());
    let chunk =
        SnapshotChunk { slot: Slot(1), cursor: Bytes::new(), bytes: Bytes::new(), next: None, checksum: 1 };
    let messages: [(ToLearner, &[NodeId]); 13] = [
        (chosen(5, 2, 1, 1, &[filler(1)]), &[p]),
        (fetched(1, &[filler(1)], 1), &[a, l]),
        (quorum_reads::reply(1, INCARNATION + 1, 0), &[a]),
        (ToLearner::Refused { tag: 1, reason: ProposeRefusal::Malformed }, &[p, l]),
        (ToLearner::Fetch(Fetch { first: Slot(1), last: Slot(1) }), &[l, observer]),
        (
            ToLearner::SnapshotFetch(SnapshotFetch { slot: None, least: Slot(1), cursor: Bytes::new() }),
            &[l, observer, c],
        ),
        (ToLearner::SnapshotChunk(chunk), &[l]),
        (ToLearner::NoSnapshot(NoSnapshot { slot: None, applied: Slot(1) }), &[l]),
        (ToLearner::Chains(StateHashes { told: vec![(Slot(1), 1)], asked: vec![] }), &[l, observer]),
        (ToLearner::Attach(Attach::Nonce(1)), &[c]),
        (ToLearner::Read([read(1, Consistency::Stale)].into_iter().collect()), &[c]),
        (ToLearner::Forward(Propose { tag: 1, commands: filler(1) }), &[c, l, observer]),
        (ToLearner::Status { request: 1 }, &[c]),
    ];
    for (message, senders) in messages {
        for from in [a, p, l, c, observer, itself] {
            let mut driver = Driver::new();
            let (before, mut effects) = (driver.learner.clone(), Effects::default());
            let result = driver.learner.on_message(from, message.clone(), &mut effects);
            assert_eq!(result.is_ok(), senders.contains(&from), "{message:?} from {from}");
            if result.is_err() {
                assert!(driver.learner == before && effects.is_empty(), "{message:?} from {from}");
            }
        }
    }
}

#[test]
fn s5_a_proposer_streams_in_its_own_ballot_only_and_slots_count_from_1() {
    let mut driver = Driver::new();
    let before = driver.learner.clone();
    let none = ToLearner::Chosen(Chosen {
        ballot: Ballot::NONE,
        prefix: Slot(1),
        first: Slot(1),
        values: vec![],
        withheld_bytes: 0,
        room_bytes: u64::MAX,
    });
    for (from, message) in [
        (NodeId::from(ProposerId(1)), chosen(5, 2, 1, 1, &[filler(1)])),
        (ProposerId(1).into(), none),
        (AcceptorId(1).into(), fetched(0, &[filler(1)], 0)),
    ] {
        assert!(driver.learner.on_message(from, message, &mut Effects::default()).is_err());
    }
    assert_eq!(driver.learner, before);
}

#[test]
fn a_late_message_of_a_removed_learner_is_ignored_and_not_refused() {
    let mut driver = Driver::new();
    let late = || fetched(1, &[filler(1)], 1);
    let mut without = roster();
    without.number += 1;
    without.addresses.remove(&LearnerId(2).into());
    driver.run(|learner, effects| learner.on_rosters(&Rosters::formed(without), effects));
    let before = driver.learner.clone();
    let mut report =
        |from: u16| driver.learner.on_message(LearnerId(from).into(), late(), &mut Effects::default());
    assert!(report(2).is_ok());
    assert!(report(9).is_err(), "it never was a member");
    assert_eq!(driver.learner, before);
}
