//! S12: positions of other acceptors' disks, in fresh, stale, reordered and misdirected messages.

use synod_protocol::advice::Deployment;
use synod_protocol::membership::disk_positions::POSITION_STEP;

use super::*;

fn positions(all: &[(u64, u64)]) -> DiskPositions {
    let mut positions = DiskPositions::default();
    for (disk, position) in all {
        positions.record(DiskPosition::new(DiskId(*disk), *position));
    }
    positions
}

fn reached(round: u64, positions: DiskPositions) -> ToAcceptor {
    ToAcceptor::Reached { ballot: ballot(round, 1), positions }
}

fn known(world: &World) -> DiskPositions {
    world.acceptor.durable().head().positions.clone()
}

#[test]
fn s12_positions_of_others_are_recorded_at_the_promised_ballot() {
    let mut world = World::open();
    world.one(P1, prepare(3, 1, 0));
    let reported = positions(&[(22, 300), (33, 100)]);
    for round in [2, 4] {
        assert_eq!(world.one(P1, reached(round, reported.clone())), None);
        assert!(known(&world).is_empty(), "sent at another ballot: {round}");
    }
    let before = world.durable.len();
    for _ in 0..2 {
        assert_eq!(world.one(P1, reached(3, reported.clone())), None);
        assert_eq!(world.durable.len(), before + 1, "recorded once");
    }
    world.one(P1, reached(3, positions(&[(22, 200), (33, 400)])));
    let highest = positions(&[(22, 300), (33, 400)]);
    assert_eq!(known(&world), highest);
    world.restart();
    assert_eq!(known(&world), highest);
    assert_eq!(promise(world.one(P1, prepare(5, 1, 0))).positions, highest);
    let read = world.one(L1, ToAcceptor::QuorumRead { round: 1, known: RosterVersion::default() });
    let Some(Message::Learner(ToLearner::QuorumReadReply { positions: reported, .. })) = read else {
        panic!()
    };
    assert_eq!(reported, highest);
    // A full disk keeps its last space for promises and floors.
    world.acceptor.set_free_space(Space::DiskFull(1 << 20));
    world.one(P1, reached(5, positions(&[(22, 900)])));
    assert_eq!(known(&world), highest);
}

#[test]
fn s12_a_rolled_back_disk_stops_and_says_what_to_do() {
    let mut world = World::open();
    for slot in 1..POSITION_STEP {
        let Some(Message::Proposer(ToProposer::Accepted(reported))) =
            world.one(P1, accept(1, 1, 0, &[(slot, "v")]))
        else {
            panic!("no vote")
        };
        let records = world.durable.len() as u64;
        assert_eq!(world.acceptor.identity().position, records);
        assert_eq!(
            reported.disk,
            DiskPosition { id: DiskId(11), position: records / POSITION_STEP * POSITION_STEP }
        );
    }
    let mut report = |round, position| {
        world
            .batch([(P1, reached(round, positions(&[(11, position), (22, 100)])))])
            .halt
            .map(|halt| halt.worded(Deployment::Daemons))
    };
    assert_eq!(report(1, POSITION_STEP), None, "it is further on");
    for round in [1, 9] {
        let why = report(round, 2 * POSITION_STEP).expect("a rollback counts at any ballot");
        assert!(
            why.contains("S12") && why.contains("200 records") && why.contains("change --replace"),
            "{why}"
        );
    }
    let other = positions(&[(12, 900)]);
    assert_eq!(world.batch([(P1, reached(1, other))]).halt, None, "another disk's position");
}

#[test]
fn s12_an_exact_position_is_no_rollback_to_an_acceptor_that_forgot_the_cluster_version() {
    for lost_records in [0, 1] {
        let mut world = World::open();
        world.one(P1, accept(1, 1, 0, &[(1, "v")]));
        world.restart();
        let mut reported = DiskPositions::default();
        reported.record(DiskPosition { id: DiskId(11), position: world.durable.len() as u64 + lost_records });
        let halt = world.batch([(P1, reached(1, reported))]).halt;
        assert_eq!(halt.is_some(), lost_records > 0, "{halt:?}");
    }
}

#[test]
fn s12_when_members_change_the_positions_of_those_who_stay_are_kept() {
    let mut world = World::open();
    world.one(P1, prepare(3, 1, 0));
    world.one(P1, reached(3, positions(&[(22, 300), (33, 400)])));
    let next = roster(2, &[(1, 11), (3, 33), (4, 44)]);
    world.one(P1, ToAcceptor::Rosters(Box::new(Rosters::formed(next))));
    assert_eq!(known(&world), positions(&[(33, 400)]));
}
