//! Acceptors keep slots for a learner that is away or behind, within a budget.

use synod_protocol::tuning::SLOT_BYTES;

use super::truncation::{floors, free_space, reported_space, subscribe};
use super::*;

const L2: NodeId = NodeId::Learner(LearnerId(2));

/// A budget of ten slots, and a checkpoint after a hundred.
fn proposer() -> World {
    let tuning = Tuning { pin_bytes: 10 * SLOT_BYTES, checkpoint_bytes: 100 * SLOT_BYTES, ..tuning() };
    proposer_of(tuning, roster(3, 2))
}

/// l1 has synced five slots, and l2 two.
fn behind() -> (World, Ballot) {
    let (mut world, ballot) = proposer().leading_with(&[]);
    choose(&mut world, ballot, 5);
    world.message(L1, subscribe(6, 5));
    world.message(L2, subscribe(6, 2));
    (world, ballot)
}

/// Chooses so many more slots. Returns the floor.
fn choose(world: &mut World, ballot: Ballot, slots: u64) -> u64 {
    for slot in world.chosen() + 1..=world.chosen() + slots {
        world.message(C7, propose(slot, 1));
        (1..=2).for_each(|id| drop(world.message(acceptor(id), accepted(ballot, &[slot], slot))));
    }
    floors(&world.timer(Timer::Heartbeat))[0]
}

#[test]
fn s11_a_slot_stays_for_the_last_learner_which_is_asked_halfway_through_the_budget() {
    let (mut world, ballot) = behind();
    for (slots, floor, free_bytes) in [(4, 3, u64::MAX), (1, 3, 1), (4, 3, 1), (1, 6, 1)] {
        assert_eq!(choose(&mut world, ballot, slots), floor);
        assert_eq!(reported_space(world.message(L2, subscribe(6, 2))), Some(free_bytes));
        assert_eq!(reported_space(world.message(L1, subscribe(6, 5))), Some(u64::MAX));
        assert_eq!(world.proposer.report().spare_disks.unwrap().learners, usize::from(floor == 3));
    }
}

#[test]
fn s8_the_last_learner_is_not_left_behind_for_one_that_may_have_lost_its_disk() {
    let (mut world, ballot) = behind();
    world.step(|proposer, effects| proposer.on_link(L1, false, effects));
    assert_eq!(choose(&mut world, ballot, 20), 3);
}

#[test]
fn i14_a_learner_that_is_away_fills_no_disk_and_one_that_is_behind_no_quorum() {
    for is_away in [false, true] {
        let (mut world, ballot) = behind();
        world.message(acceptor(3), free_space(ballot, 0));
        assert_eq!(choose(&mut world, ballot, 0), 3);
        match is_away {
            true => world.step(|proposer, effects| proposer.on_link(L2, false, effects)),
            false => world.message(acceptor(2), free_space(ballot, 0)),
        };
        assert_eq!(choose(&mut world, ballot, 0), 6);
    }
}

#[test]
fn i14_a_new_leader_does_not_begin_the_whole_wait_anew() {
    let (mut world, ballot) = proposer().preparing(Ballot::NONE);
    (1..=2).for_each(|id| drop(world.message(acceptor(id), promise(ballot, 500, &[]))));
    world.message(L1, subscribe(501, 500));
    assert_eq!(choose(&mut world, ballot, 0), 391);
}

/// Learners release their pins only when they hear that no quorum has space.
#[test]
fn i15_the_space_of_a_disk_that_does_not_vote_yet_hides_no_full_quorum() {
    let (mut world, ballot) = behind();
    world.message(acceptor(3), free_space(ballot, 0));
    assert_ne!(reported_space(world.message(L1, subscribe(6, 5))), Some(0));
    let ToProposer::Accepted(mut replaced) = free_space(ballot, u64::MAX) else { unreachable!() };
    replaced.disk.id = disk(9);
    world.message(acceptor(2), ToProposer::Accepted(replaced));
    assert_eq!(
        reported_space(world.message(L1, subscribe(6, 5))),
        Some(0),
        "I15: a quorum seems to have space"
    );
}
