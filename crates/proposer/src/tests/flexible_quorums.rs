//! Quorums of different sizes: each decision needs the right one.

use super::*;

/// Sizes of Phase-1 and Phase-2 quorums of four acceptors.
const SIZES: [(usize, usize); 2] = [(2, 3), (3, 2)];

fn of(ids: [u16; 4], number: u64, (phase1, phase2): (usize, usize)) -> Roster {
    let quorums = QuorumSystem::flexible(ids.map(AcceptorId), phase1, phase2).unwrap();
    let mut all = Roster { number, quorums, ..roster(5, 1) };
    all.disks.retain(|id, _| ids.contains(&id.0));
    all.addresses.retain(|node, _| !matches!(node, NodeId::Acceptor(id) if !ids.contains(&id.0)));
    all
}

fn leading(sizes: (usize, usize)) -> (World, Ballot) {
    let (mut world, ballot) = proposer_of(tuning(), of([1, 2, 3, 4], 1, sizes)).preparing(Ballot::NONE);
    for id in 1..=sizes.0 {
        assert!(matches!(world.proposer.phase, Phase::Preparing(_)), "S4: {id} of {sizes:?}");
        world.message(acceptor(id as u16), promise(ballot, 0, &[]));
    }
    assert!(matches!(world.proposer.phase, Phase::Leading(_)));
    (world, ballot)
}

#[test]
fn s6_a_slot_needs_a_phase2_quorum_and_so_does_the_quorum_check() {
    for sizes in SIZES {
        let (mut world, ballot) = leading(sizes);
        world.message(C7, propose(1, 1));
        for id in 1..=sizes.1 {
            assert_eq!(world.chosen(), 0, "{id} of {sizes:?}");
            world.message(acceptor(id as u16), accepted(ballot, &[1], 0));
        }
        assert_eq!(world.chosen(), 1);
        world.timer(Timer::Check);
        assert!(matches!(world.proposer.phase, Phase::Leading(_)), "{sizes:?}: enough answer");
        (1..sizes.1).for_each(|id| drop(world.message(acceptor(id as u16), accepted(ballot, &[], 0))));
        world.timer(Timer::Check);
        assert!(matches!(world.proposer.phase, Phase::PreVote(_)), "{sizes:?}: one too few answers");
    }
}

#[test]
fn m3_a_phase2_quorum_of_the_next_roster_must_hold_all_slots() {
    for sizes in SIZES {
        let (mut world, ballot) = leading(sizes);
        world.message(C7, propose(1, 1));
        (1..=4).for_each(|id| drop(world.message(acceptor(id), accepted(ballot, &[1], 0))));
        let wish = Box::new(request_for(of([1, 2, 3, 5], 2, sizes)));
        world.message(C7, ToProposer::Change { request: 4, wish });
        world.message(acceptor(5), accepted(ballot, &[1], 0));
        assert!(world.proposer.rosters().next.is_some(), "M4: votes count in both");
        let asks = [5, 1, 2, 3].map(|id| {
            let sent = world.message(acceptor(id), accepted(ballot, &[], 1));
            sent.iter().any(|(_, message)| matches!(message, Message::Acceptor(ToAcceptor::Rosters(_))))
        });
        assert_eq!(asks.iter().position(|asks| *asks), Some(sizes.1 - 1), "{sizes:?}");
    }
}

#[test]
fn s11_the_free_space_of_a_phase2_quorum_counts() {
    for sizes in SIZES {
        let (mut world, ballot) = leading(sizes);
        for (id, room_bytes) in [(1, 100), (2, 200), (3, 300), (4, 400)] {
            let ToProposer::Accepted(base) = accepted(ballot, &[], 0) else { unreachable!() };
            world.message(acceptor(id), ToProposer::Accepted(Accepted { room_bytes, ..base }));
        }
        let sent = world.timer(Timer::Heartbeat);
        let reported = sent.iter().find_map(|(_, message)| match message {
            Message::Learner(ToLearner::Chosen(chosen)) => Some(chosen.room_bytes),
            _ => None,
        });
        assert_eq!(reported, Some(500 - 100 * sizes.1 as u64), "{sizes:?}");
    }
}
