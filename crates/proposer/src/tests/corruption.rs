//! Chosen values that their holders can't read.

use super::*;

/// A new leader of five acceptors. Only a1 and a2 know that slot 1 is chosen.
fn with_two_holders(corrupt: &[u16]) -> (World, Ballot) {
    let (mut world, ballot) = proposer_with(tuning(), 5).preparing(Ballot::NONE);
    for id in 1..=3 {
        world.message(acceptor(id), promise(ballot, u64::from(id <= 2), &[]));
    }
    for id in corrupt {
        let report = Control::AskTruncation(Slot(1));
        world.step(|proposer, effects| proposer.on_control(acceptor(*id), report, effects).unwrap());
    }
    (world, ballot)
}

/// Leaves every Fetch unanswered, and returns the ballot of a new Phase 1.
fn next_campaign(world: &mut World, ballot: Ballot, running: u16) -> Option<Ballot> {
    for id in 1..=running {
        world.message(acceptor(id), accepted(ballot, &[], u64::from(id <= 2)));
    }
    (0..200).flat_map(|_| world.timer(Timer::Heal)).find_map(|(_, message)| match message {
        Message::Acceptor(ToAcceptor::Prepare { ballot, .. }) => Some(ballot),
        _ => None,
    })
}

fn prepared(sent: &Sent) -> Vec<NodeId> {
    let prepares = sent.iter().filter(|(_, it)| matches!(it, Message::Acceptor(ToAcceptor::Prepare { .. })));
    prepares.map(|(to, _)| *to).collect()
}

#[test]
fn i15_a_recovery_that_loses_its_quorum_gives_way_to_an_ordinary_election() {
    let (mut world, first) = with_two_holders(&[1, 2]);
    let second = next_campaign(&mut world, first, 5).unwrap();
    for id in 3..=4 {
        world.message(acceptor(id), promise(second, 0, &[]));
    }

    // Only a reply that is still needed restarts the timeout.
    let Phase::Preparing(phase1) = &world.proposer.phase else { panic!("two promises are no quorum") };
    assert_eq!(Vec::from_iter((1..=5).filter(|id| phase1.next_chunk_after(AcceptorId(*id)).is_some())), [5]);
    world.timer(Timer::PrepareTimeout);
    assert!(matches!(world.proposer.phase, Phase::PreVote(_)));
}

#[test]
fn i15_a_value_that_no_holder_can_read_is_recovered_from_the_other_votes() {
    let (mut world, first) = with_two_holders(&[1, 2]);
    let second = next_campaign(&mut world, first, 5).expect("I15: the leader waits for corrupt holders");

    assert_eq!(prepared(&world.timer(Timer::Resend)), [3, 4, 5].map(acceptor));

    for id in 1..=4 {
        let sent = world.message(acceptor(id), promise(second, u64::from(id <= 2), &[]));
        assert_eq!(accepts_in_full(&sent, acceptor(3)), [], "S4: a corrupt holder counted");
    }

    let heartbeats = prepared(&world.timer(Timer::Heartbeat));
    assert_eq!(heartbeats, [1, 2, 3, 4].map(acceptor), "a rival can preempt a slow recovery");

    let vote = Vote { slot: Slot(1), ballot: first, value: batch(3) };
    let sent = world.message(acceptor(5), promise(second, 0, &[vote]));
    let proposed = accepts_in_full(&sent, acceptor(3)).into_iter().flat_map(|accept| accept.entries);
    assert_eq!(Vec::from_iter(proposed.map(|entry| (entry.slot, entry.value))), [(Slot(1), batch(3))]);
}

#[test]
fn a_leader_waits_for_a_slow_holder_that_is_intact() {
    let (mut world, ballot) = with_two_holders(&[1]);
    assert_eq!(next_campaign(&mut world, ballot, 5), None);
}

#[test]
fn a_leader_stays_until_the_intact_acceptors_are_a_quorum() {
    let (mut world, ballot) = with_two_holders(&[1, 2]);
    assert_eq!(next_campaign(&mut world, ballot, 4), None);
    assert!(next_campaign(&mut world, ballot, 5).is_some());
}
