//! Floors: who may set them, what they drop and raise, and what is reported of slots below them.
//! And space for votes.

use super::*;

fn accept_with_floor(
    round: u64,
    proposer: u16,
    chosen: u64,
    floor: u64,
    entries: &[(u64, &str)],
) -> ToAcceptor {
    let ToAcceptor::Accept(accept) = accept(round, proposer, chosen, entries) else { unreachable!() };
    ToAcceptor::Accept(Accept { floor: Slot(floor), ..accept })
}

fn full_answer(message: Option<Message>) -> Accepted {
    match message {
        Some(Message::Proposer(ToProposer::Accepted(accepted))) => accepted,
        other => panic!("not an accepted: {other:?}"),
    }
}

/// Votes for slots 1 to 4 at round 1; the first two are held.
fn voted() -> World {
    let mut world = World::open();
    world.one(P1, accept(1, 1, 2, &[(1, "a"), (2, "b"), (3, "c"), (4, "d")]));
    world
}

#[test]
fn s11_a_higher_floor_drops_what_lies_below_and_raises_held_and_highest() {
    let mut world = voted();
    let reported = full_answer(world.one(P1, accept_with_floor(1, 1, 3, 4, &[])));
    assert_eq!((reported.floor, reported.held), (Slot(4), Slot(3)));
    let slots = |world: &World| -> Vec<u64> {
        world.acceptor.durable().votes_above(Slot::ZERO).map(|(slot, _)| slot.0).collect()
    };
    assert_eq!(slots(&world), [4]);
    // An acceptor that missed slots needs nothing below the floor.
    let reported = full_answer(world.one(P1, accept_with_floor(1, 1, 8, 9, &[])));
    assert_eq!((reported.floor, reported.held), (Slot(9), Slot(8)));
    assert_eq!((slots(&world), world.acceptor.durable().head().highest), (vec![], Slot(8)));
    // Votes go on from there, and a restart gives back the same state.
    assert_eq!(accepted(world.one(P1, accept_with_floor(1, 1, 9, 9, &[(9, "i"), (10, "j")]))).2, 9);
    let before = world.acceptor.durable().clone();
    world.restart();
    assert_eq!(world.acceptor.durable(), &before);
}

#[test]
fn s11_a_floor_never_falls_and_is_recorded_once() {
    let mut world = voted();
    world.one(P1, accept_with_floor(1, 1, 3, 4, &[]));
    let records = world.durable.len();
    for floor in [4, 2, 1] {
        world.one(P1, accept_with_floor(1, 1, 3, floor, &[]));
        assert_eq!((world.acceptor.durable().head().floor, world.durable.len()), (Slot(4), records));
    }
}

#[test]
fn s11_the_floor_of_a_refused_accept_is_not_taken() {
    let mut world = voted();
    world.one(P2, prepare(5, 2, 0));
    assert!(is_nack(world.one(P1, accept_with_floor(1, 1, 3, 4, &[])), ballot(5, 2)));
    assert_eq!(world.acceptor.durable().head().floor, Slot(1));
}

#[test]
fn s2_a_floor_is_durable_before_it_is_reported() {
    let mut world = voted();
    let mut effects = Effects::default();
    world.acceptor.on_message(P1, accept_with_floor(1, 1, 3, 4, &[]), &mut effects).unwrap();
    world.acceptor.end_of_batch(&mut effects);
    let released = effects.release(&mut Memory(&mut world.durable)).unwrap();
    assert_eq!(released.messages.len(), 1);
    assert!(world.durable.contains(&Record::Truncated { floor: Slot(4) }));
}

#[test]
fn s4_below_the_floor_is_never_a_vote() {
    let mut world = voted();
    world.one(P1, accept_with_floor(1, 1, 3, 4, &[]));
    // A slot below the floor is neither voted on nor reported as voted on.
    let reported = full_answer(world.one(P1, accept_with_floor(1, 1, 3, 4, &[(2, "b"), (3, "c"), (5, "e")])));
    assert_eq!(format!("{:?}", reported.slots), "[5]");
    assert_eq!(world.acceptor.durable().vote(Slot(2)), None);
    // It isn't reported as free either: a promise says where it begins.
    let reported = promise(world.one(P2, prepare(7, 2, 0)));
    assert_eq!((reported.floor, reported.held, reported.after), (Slot(4), Slot(3), Slot(3)));
    assert_eq!(reported.votes.iter().map(|vote| vote.slot.0).collect::<Vec<_>>(), [4, 5]);
    // Fetch gets nothing from below the floor.
    let fetch = ToAcceptor::Fetch(Fetch { first: Slot(2), last: Slot(9) });
    let Some(Message::Proposer(ToProposer::Fetched(fetched))) = world.one(P1, fetch) else { panic!() };
    assert!(fetched.values.is_empty() && fetched.floor == Slot(4) && fetched.held == Slot(3));
}

#[test]
fn s10_a_quorum_read_counts_what_was_dropped() {
    let mut world = World::open();
    world.one(P1, accept_with_floor(1, 1, 8, 9, &[]));
    let reply = world.one(L1, ToAcceptor::QuorumRead { round: 1, known: RosterVersion::default() });
    assert!(
        matches!(reply, Some(Message::Learner(ToLearner::QuorumReadReply { highest: Slot(8), .. }))),
        "{reply:?}"
    );
}

#[test]
#[should_panic(expected = "S11")]
fn s11_a_falling_floor_is_never_applied() {
    let mut durable = Durable::empty(AcceptorId(1));
    durable.apply(&Record::Truncated { floor: Slot(4) });
    durable.apply(&Record::Truncated { floor: Slot(3) });
}

#[test]
fn s11_a_floor_and_votes_of_one_accept_are_taken_together() {
    let mut world = voted();
    let reported = full_answer(world.one(P2, accept_with_floor(3, 2, 6, 7, &[(7, "g"), (8, "h")])));
    assert_eq!((reported.held, reported.floor), (Slot(6), Slot(7)));
    assert_eq!(world.acceptor.durable().head().promised, ballot(3, 2));
    assert_eq!(accepted(world.one(P2, accept_with_floor(3, 2, 8, 7, &[]))).2, 8);
}

#[test]
fn s2_without_space_nothing_is_voted_on_and_all_else_goes_on() {
    let mut world = voted();
    world.acceptor.set_free_space(Space::DiskFull(300));
    let reported = full_answer(world.one(P1, accept(1, 1, 2, &[(5, "e"), (6, "f"), (7, "g")])));
    assert_eq!(
        (format!("{:?}", reported.slots), reported.is_full()),
        ("[5-6]".into(), true),
        "a third doesn't fit"
    );
    let reported = full_answer(world.one(P1, accept(1, 1, 2, &[(7, ""), (4, "d")])));
    assert_eq!(
        (format!("{:?}", reported.slots), reported.is_full()),
        ("[4]".into(), true),
        "it reports the votes that it has"
    );
    // A newly chosen prefix alone isn't worth the last space.
    let records = world.durable.len();
    assert!(full_answer(world.one(P1, accept(1, 1, 4, &[]))).is_full());
    assert_eq!(world.durable.len(), records);
    // Promises and floors have their own reserve.
    assert_eq!(promise(world.one(P2, prepare(5, 2, 0))).ballot, ballot(5, 2));
    assert_eq!(full_answer(world.one(P2, accept_with_floor(5, 2, 4, 5, &[]))).floor, Slot(5));
    world.acceptor.set_free_space(Space::Unlimited);
    let reported = full_answer(world.one(P2, accept(5, 2, 4, &[(7, "g")])));
    assert_eq!((format!("{:?}", reported.slots), reported.is_full()), ("[7]".into(), false));
}

#[test]
fn votes_that_do_not_fit_are_cast_after_preallocation_without_a_retry() {
    let free = |bytes| Space::Free { bytes, more_bytes: 1 << 20 };
    for is_overtaken in [false, true] {
        let mut world = voted();
        world.acceptor.set_free_space(free(200));
        let reported = full_answer(world.one(P1, accept(1, 1, 2, &[(5, "e"), (6, "f"), (7, "g")])));
        assert_eq!(format!("{:?}", reported.slots), "[5]");
        if is_overtaken {
            world.one(P2, prepare(5, 2, 0));
        }
        for slot in [6, 7] {
            world.acceptor.set_free_space(free(200));
            world.acceptor.on_timer(Timer::Preallocated, &mut Effects::default());
            assert_eq!(world.acceptor.durable().vote(Slot(slot)).is_some(), !is_overtaken, "S1: {slot}");
        }
    }
}

#[test]
fn i14_what_is_left_to_the_disk_is_the_lowest_and_the_same_vote() {
    let mut world = voted();
    let before = world.acceptor.durable().clone();
    world.acceptor.voting.evict(2);
    assert_eq!(world.acceptor.durable(), &before, "it is about what was voted, not where it is");
    let in_memory = |world: &World| -> Vec<u64> {
        let votes = world.acceptor.durable().votes_above(Slot::ZERO);
        votes.filter(|(_, vote)| vote.value.in_memory().is_some()).map(|(slot, _)| slot.0).collect()
    };
    assert_eq!((in_memory(&world), world.acceptor.durable().memory_bytes()), (vec![3, 4], 2));
    // A vote that was on disk only is cast again: it is in memory, and the first to leave it.
    world.one(P2, accept(3, 2, 0, &[(1, "a")]));
    assert_eq!((in_memory(&world), world.acceptor.durable().memory_bytes()), (vec![1, 3, 4], 3));
    world.acceptor.voting.evict(2);
    assert_eq!(in_memory(&world), [3, 4]);
    world.one(P2, accept_with_floor(3, 2, 0, 4, &[]));
    assert_eq!((in_memory(&world), world.acceptor.durable().memory_bytes()), (vec![4], 1));
}
