//! A leader whose acceptors were all silent.

use super::*;

/// It has proposed one slot, and stepped down.
fn suspended() -> (World, Ballot) {
    let (mut world, ballot) = World::leading();
    world.message(C7, propose(1, 1));
    world.timer(Timer::Check);
    assert_eq!(refusals(&world.message(C7, propose(2, 1))).len(), 1);
    (world, ballot)
}

#[test]
fn i15_a_leader_resumes_its_ballot_with_the_votes_of_slow_acceptors() {
    let (mut world, ballot) = suspended();
    for _ in 0..2 {
        assert_eq!(world.message(acceptor(1), accepted(ballot, &[1], 0)), [], "one acceptor is no quorum");
    }

    let sent = world.message(acceptor(2), accepted(ballot, &[1], 0));
    assert_eq!(streamed(&sent), [(1, 1)], "I15: slow disks have ended a ballot");
    assert_eq!(accepts(&world.message(C7, propose(3, 1)), acceptor(1)), [2]);
    assert!([Timer::Heartbeat, Timer::Check, Timer::Resend].iter().all(|it| world.timers.contains(it)));
}

/// The simulator's seed 99901612.
#[test]
fn i15_a_leader_that_resumes_retransmits_overdue_accepts() {
    let (mut world, ballot) = World::leading();
    world.message(C7, propose(1, 1));
    world.timer(Timer::Resend);
    world.timer(Timer::Check);

    world.message(acceptor(1), accepted(ballot, &[1], 0));
    let probe = world.proposer.election.last_probe();
    let sent = world.message(acceptor(2), reply(probe, ballot, true));
    assert_eq!(accepts(&sent, acceptor(2)), [1], "I15: a suspension has put off a retransmission");
}

#[test]
fn a_ballot_resumes_neither_after_a_higher_one_nor_after_a_broken_connection() {
    for (rise, breaks, resumes) in [(0, false, true), (1, false, false), (0, true, false)] {
        let (mut world, ballot) = suspended();
        if breaks {
            world.step(|proposer, effects| proposer.on_link(acceptor(3), false, effects));
        }

        let probe = world.proposer.election.last_probe();
        world.message(acceptor(1), reply(probe, Ballot { round: ballot.round + rise, ..ballot }, false));
        world.message(acceptor(2), reply(probe, ballot, true));
        assert_eq!(world.proposer.leadership().is_some(), resumes);
    }
}
