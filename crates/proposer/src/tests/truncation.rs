//! Log truncation: what raises the floor, who is sent it, and which slots become unneeded. Also
//! acceptors that have dropped more slots, or have no space.

use super::*;

pub(super) fn subscribe(next: u64, synced: u64) -> ToProposer {
    ToProposer::Subscribe(Subscribe {
        next: Slot(next),
        synced: Slot(synced),
        pinned: None,
        wants: StreamMode::AtOnce,
        known: (1, Ballot::NONE),
        rules: synod_protocol::command::BatchVersion::NEWEST,
        is_full: false,
        used: Default::default(),
    })
}

pub(super) fn floors(sent: &Sent) -> Vec<u64> {
    let floor = |(_, message): &(NodeId, Message)| match message {
        Message::Acceptor(ToAcceptor::Accept(accept)) => Some(accept.floor.0),
        _ => None,
    };
    sent.iter().filter_map(floor).collect()
}

/// Two slots are chosen; a3 has missed them.
fn two_chosen() -> (World, Ballot) {
    let (mut world, ballot) = World::leading();
    for slot in [1, 2] {
        world.message(C7, propose(slot, 1));
        world.message(acceptor(1), accepted(ballot, &[slot], slot));
        world.message(acceptor(2), accepted(ballot, &[slot], slot));
    }
    assert_eq!(world.chosen(), 2);
    (world, ballot)
}

fn dropped(ballot: Ballot, floor: u64, held: u64) -> ToProposer {
    let ToProposer::Accepted(base) = accepted(ballot, &[], held) else { unreachable!() };
    ToProposer::Accepted(Accepted { floor: Slot(floor), ..base })
}

/// The acceptors' free space, as it is sent to learners.
pub(super) fn reported_space(sent: Sent) -> Option<u64> {
    sent.iter().find_map(|(_, message)| match message {
        Message::Learner(ToLearner::Chosen(chosen)) => Some(chosen.room_bytes),
        _ => None,
    })
}

pub(super) fn free_space(ballot: Ballot, room_bytes: u64) -> ToProposer {
    let ToProposer::Accepted(base) = accepted(ballot, &[], 0) else { unreachable!() };
    ToProposer::Accepted(Accepted { room_bytes, ..base })
}

#[test]
fn s11_the_floor_travels_with_every_accept_and_never_passes_the_chosen_prefix() {
    let (mut world, _) = two_chosen();
    assert_eq!(floors(&world.timer(Timer::Heartbeat)), [1, 1, 1]);
    world.message(L1, subscribe(2, 1));
    assert_eq!(floors(&world.timer(Timer::Heartbeat)), [2, 2, 2]);
    world.message(L1, subscribe(9, 8));
    assert_eq!(floors(&world.timer(Timer::Heartbeat)), [3, 3, 3], "synced under another leader");
    world.message(L1, subscribe(1, 0));
    assert_eq!(floors(&world.timer(Timer::Heartbeat)), [3, 3, 3], "a disk was lost, the floor stays");
}

#[test]
fn s11_a_learner_that_is_gone_pins_nothing() {
    let (mut world, _) = two_chosen();
    let ToProposer::Subscribe(base) = subscribe(3, 2) else { unreachable!() };
    world.message(L1, ToProposer::Subscribe(Subscribe { pinned: Some(Slot(1)), ..base }));
    assert_eq!(floors(&world.timer(Timer::Heartbeat)), [2, 2, 2]);
    world.step(|proposer, effects| proposer.on_link(L1, false, effects));
    assert_eq!(floors(&world.timer(Timer::Heartbeat)), [3, 3, 3]);
}

#[test]
fn s11_a_new_leader_starts_from_the_highest_floor_in_the_promises() {
    let (mut world, ballot) = proposer_with(tuning(), 3).preparing(Ballot::NONE);
    let ToProposer::Promise(base) = promise(ballot, 9, &[]) else { unreachable!() };
    world.message(acceptor(1), ToProposer::Promise(Promise { floor: Slot(10), ..base }));
    let sent = world.message(acceptor(2), promise(ballot, 4, &[]));
    assert_eq!(floors(&sent), [10, 10, 10]);
    let sent = world.message(C7, propose(1, 1));
    assert_eq!(accepts(&sent, acceptor(1)), [10], "S4: new slots start at the floor");
}

#[test]
fn s11_what_lies_below_the_floor_is_neither_kept_nor_caught_up() {
    let (mut world, ballot) = two_chosen();
    world.message(acceptor(3), accepted(ballot, &[], 0));
    world.message(L1, subscribe(3, 2));
    world.message(acceptor(1), accepted(ballot, &[], 2));
    let Phase::Leading(leader) = &world.proposer.phase else { panic!() };
    assert_eq!(leader.pipeline.retained_bytes(), 0);
    for _ in 0..40 {
        let sent = world.timer(Timer::Heal);
        assert!(sent.is_empty(), "nothing is missing, nothing fetched: {sent:?}");
    }
}

#[test]
fn s11_what_an_acceptor_has_dropped_is_not_missing() {
    let (mut world, ballot) = proposer_with(tuning(), 3).preparing(Ballot::NONE);
    world.message(acceptor(1), promise(ballot, 6, &[]));
    world.message(acceptor(2), promise(ballot, 0, &[]));
    world.message(acceptor(2), accepted(ballot, &[], 0));
    world.message(acceptor(3), dropped(ballot, 7, 6));
    assert_eq!(floors(&world.timer(Timer::Heartbeat)), [7, 7, 7]);
    for _ in 0..40 {
        assert!(world.timer(Timer::Heal).is_empty());
    }
}

/// a2 votes for all that is new but lacks the first slot, and a3 is gone: both can catch up with
/// what a1 holds, so a leader whose memory is full needn't keep it for them.
#[test]
fn a_leader_with_little_memory_goes_on_while_most_acceptors_are_far_behind() {
    let little = Tuning { retained_bytes: 100, ..tuning() };
    let (mut world, ballot) = proposer_with(little, 3).leading_with(&[]);
    for slot in 1..=100 {
        world.message(C7, propose(slot, 1));
        world.message(acceptor(2), accepted(ballot, &[slot], 0));
        world.message(acceptor(1), accepted(ballot, &[slot], slot));
        assert_eq!(world.chosen(), slot);
    }
}

/// Nobody else could send it to the others.
#[test]
fn a_leader_with_little_memory_keeps_what_only_a_silent_acceptor_holds() {
    let little = Tuning { retained_bytes: 100, ..tuning() };
    let (mut world, ballot) = proposer_with(little, 3).leading_with(&[]);
    let choose = |world: &mut World, slot, ids: [(u16, u64); 2]| {
        world.message(C7, propose(slot, 1));
        for (id, held) in ids {
            world.message(acceptor(id), accepted(ballot, &[slot], held));
        }
        assert_eq!(world.chosen(), slot);
    };
    (1..=2).for_each(|slot| choose(&mut world, slot, [(2, 0), (1, slot)]));
    for _ in 0..2 {
        world.timer(Timer::Check);
        world.message(acceptor(2), accepted(ballot, &[], 0));
        world.message(acceptor(3), accepted(ballot, &[], 0));
    }
    (3..=4).for_each(|slot| choose(&mut world, slot, [(2, 0), (3, 0)]));
    let Phase::Leading(leader) = &world.proposer.phase else { panic!("it steps down") };
    assert!(leader.pipeline.retained(Slot(1)).is_some());
}

/// a3 has dropped slots for which this ballot still needs votes, and a2 is gone: no Phase-2 quorum
/// is left for these slots.
#[test]
fn s11_a_leader_behind_an_acceptors_floor_prepares_again() {
    let (mut world, ballot) = proposer_with(tuning(), 3).preparing(Ballot::NONE);
    let vote = Vote { slot: Slot(1), ballot: Ballot { round: 0, ..ballot }, value: batch(1) };
    world.message(acceptor(1), promise(ballot, 0, &[vote]));
    world.message(acceptor(2), promise(ballot, 0, &[]));
    world.message(acceptor(1), accepted(ballot, &[1], 0));
    world.message(acceptor(3), dropped(ballot, 7, 6));
    assert_eq!(floors(&world.timer(Timer::Heartbeat)), [1, 1, 1], "its own prefix isn't that far");
    let max_ticks = tuning().times.election_timeout_ms / tuning().times.heal_ms + 4;
    let prepares = |sent: Sent| {
        sent.iter().find_map(|(_, message)| match message {
            Message::Acceptor(ToAcceptor::Prepare { ballot, .. }) => Some(*ballot),
            _ => None,
        })
    };
    let again = (0..max_ticks).find_map(|_| prepares(world.timer(Timer::Heal)));
    let again = again.expect("it prepares");
    assert!(again.round > ballot.round);
    // Those that answer first haven't heard of a3's floor.
    world.message(acceptor(1), promise(again, 0, &[]));
    assert_eq!(floors(&world.message(acceptor(2), promise(again, 0, &[]))), [7, 7, 7]);
}

#[test]
fn s6_nothing_heard_raises_the_chosen_prefix() {
    let (mut world, ballot) = two_chosen();
    world.message(acceptor(3), dropped(ballot, 7, 6));
    world.message(L1, subscribe(9, 8));
    let fetched = Fetched { first: Slot(3), values: Vec::new(), held: Slot(6), floor: Slot(7) };
    world.message(acceptor(3), ToProposer::Fetched(fetched));
    assert_eq!(world.chosen(), 2);
}

#[test]
fn i14_clients_are_told_busy_while_too_few_acceptors_have_free_space() {
    let (mut world, ballot) = two_chosen();
    world.message(acceptor(1), free_space(ballot, 0));
    assert_eq!(accepts(&world.message(C7, propose(7, 1)), acceptor(1)), [3], "two of three have space");
    world.message(acceptor(2), free_space(ballot, 0));
    let sent = world.message(C7, propose(8, 1));
    assert!(matches!(refusals(&sent)[..], [(8, ProposeRefusal::Busy { .. })]), "{sent:?}");
    world.message(acceptor(1), free_space(ballot, 1_000));
    assert_eq!(refusals(&world.message(C7, propose(9, 1))), []);
}

#[test]
fn a_full_acceptor_is_not_caught_up_until_it_has_space() {
    let (mut world, ballot) = two_chosen();
    world.message(acceptor(3), free_space(ballot, 0));
    for _ in 0..20 {
        assert_eq!(accepts(&world.timer(Timer::Heal), acceptor(3)), Vec::<u64>::new());
    }
    world.message(acceptor(3), free_space(ballot, 1_000));
    assert_eq!(accepts(&world.timer(Timer::Heal), acceptor(3)), [1], "as far as it was stated");
}

/// Otherwise each acceptor might fill up with votes on other slots, and none would be chosen.
#[test]
fn i14_no_more_is_in_flight_than_acceptors_have_space_for() {
    let (mut world, ballot) = two_chosen();
    (1..=3).for_each(|id| drop(world.message(acceptor(id), free_space(ballot, 1))));
    assert_eq!(accepts(&world.message(C7, propose(7, 1)), acceptor(1)), [3]);
    assert_eq!(accepts(&world.message(C7, propose(8, 1)), acceptor(1)), Vec::<u64>::new());
    let ToProposer::Accepted(base) = accepted(ballot, &[3], 3) else { unreachable!() };
    let base = ToProposer::Accepted(Accepted { room_bytes: 1, ..base });
    world.message(acceptor(1), base.clone());
    assert_eq!(accepts(&world.message(acceptor(2), base), acceptor(1)), [4], "slot 3 is chosen");
}

/// If they heard of any free space, they would go on pinning the very slots that fill the disks.
#[test]
fn i14_learners_hear_that_no_quorum_has_free_space() {
    let (mut world, ballot) = two_chosen();
    let full = |acceptor_id: u16, world: &mut World| {
        let ToProposer::Accepted(base) = accepted(ballot, &[], 2) else { unreachable!() };
        world.message(acceptor(acceptor_id), ToProposer::Accepted(Accepted { room_bytes: 0, ..base }));
        reported_space(world.timer(Timer::Heartbeat))
    };
    assert_eq!(full(1, &mut world), Some(1), "two of three have space; a checkpoint would free a1's disk");
    assert_eq!(full(2, &mut world), Some(0));
}

#[test]
fn s11_learners_are_sent_the_free_space_of_an_active_quorum() {
    let (mut world, ballot) = World::leading();
    assert_eq!(reported_space(world.timer(Timer::Heartbeat)), Some(u64::MAX), "nobody has answered yet");
    for (id, bytes) in [(1, 700), (2, 50), (3, 300)] {
        world.message(acceptor(id), free_space(ballot, bytes));
    }
    assert_eq!(reported_space(world.timer(Timer::Heartbeat)), Some(300), "two of three have that");
    world.timer(Timer::Check);
    for (id, bytes) in [(2, 50), (3, 300)] {
        assert_eq!(
            reported_space(world.timer(Timer::Heartbeat)),
            Some(300),
            "a1 has answered a short time ago"
        );
        world.message(acceptor(id), free_space(ballot, bytes));
    }
    world.timer(Timer::Check);
    assert_eq!(reported_space(world.timer(Timer::Heartbeat)), Some(50), "a1 is silent: it takes both others");
    world.message(acceptor(2), free_space(ballot, 0));
    let sent = world.message(C7, propose(8, 1));
    assert!(matches!(refusals(&sent)[..], [(8, ProposeRefusal::Busy { .. })]), "{sent:?}");
}
