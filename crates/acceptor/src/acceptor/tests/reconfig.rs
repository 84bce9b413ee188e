//! M1, M2, M10: joining, votes for a next roster, news of members; fresh, stale, duplicate,
//! reordered and misdirected messages.

use synod_protocol::Rosters;

use super::*;

const DISK: DiskId = DiskId(44);

fn next_roster(number: u64) -> Roster {
    roster(number, &[(1, 11), (3, 33), (4, 44)])
}

/// Asks for a vote for `next` at a ballot of p1.
fn vote(round: u64, next: Roster) -> ToAcceptor {
    let next_roster = Some((ballot(round, 1), next.into()));
    ToAcceptor::Rosters(Box::new(Rosters { next: next_roster, ..Rosters::formed(first()) }))
}

fn in_force(roster: Roster) -> ToAcceptor {
    ToAcceptor::Rosters(Box::new(Rosters { since: ballot(5, 1), ..Rosters::formed(roster) }))
}

fn known(world: &World) -> RosterVersion {
    world.acceptor.durable().head().rosters.version()
}

#[test]
fn m2_a_vote_for_a_next_roster_follows_the_rules_of_a_vote() {
    let mut world = World::open();
    world.one(P1, prepare(3, 1, 0));
    assert!(is_nack(world.one(P1, vote(2, next_roster(2))), ballot(3, 1)), "below the promise");
    assert_eq!(known(&world), (1, Ballot::NONE));
    let records = world.durable.len();
    for _ in 0..2 {
        assert_eq!(world.one(P1, vote(4, next_roster(2))), None);
        assert_eq!(known(&world), (1, ballot(4, 1)));
        assert_eq!(world.durable.len(), records + 1, "recorded once");
    }
    world.one(P1, vote(4, roster(2, &[(1, 11)])));
    assert_eq!(world.durable.len(), records + 1, "a second next roster at one ballot");
    world.restart();
    assert!(is_nack(world.one(P2, prepare(3, 2, 0)), ballot(4, 1)), "it raised the promise");
    // The leader sees the vote in the next answer, and a candidate in the promise.
    let Some(Message::Proposer(ToProposer::Accepted(reported))) = world.one(P1, accept(4, 1, 0, &[])) else {
        panic!("no answer")
    };
    assert_eq!(reported.known, (1, ballot(4, 1)));
    let reported = promise(world.one(P2, prepare(5, 2, 0)));
    assert_eq!(reported.rosters.next.map(|(_, next)| (*next).clone()), Some(next_roster(2)));
}

#[test]
fn m5_m8_a_newer_roster_is_sent_to_a_peer_with_an_older_one() {
    let mut world = World::open();
    world.one(P1, vote(4, next_roster(2)));
    for (known, is_news) in
        [((1, Ballot::NONE), true), ((1, ballot(4, 1)), false), ((2, Ballot::NONE), false)]
    {
        let read = world.one(L1, ToAcceptor::QuorumRead { round: 1, known });
        let Some(Message::Learner(ToLearner::QuorumReadReply { news, disk, .. })) = read else {
            panic!("{read:?}")
        };
        assert_eq!((news.is_some(), disk.id), (is_news, DiskId(11)), "{known:?}");
        let probe = world.one(P1, ToAcceptor::Probe { probe: 1, known });
        let Some(Message::Proposer(ToProposer::ProbeReply { news, .. })) = probe else { panic!("{probe:?}") };
        assert_eq!(news.is_some(), is_news, "{known:?}");
    }
}

#[test]
fn m2_a_roster_in_force_replaces_older_ones_from_any_sender() {
    let mut world = World::open();
    world.one(P1, vote(4, next_roster(2)));
    world.one(P2, in_force(next_roster(2)));
    assert_eq!(known(&world), (2, Ballot::NONE));
    let records = world.durable.len();
    world.one(P2, in_force(next_roster(2)));
    world.one(P2, in_force(first()));
    world.one(P1, vote(9, next_roster(2)));
    assert_eq!((known(&world), world.durable.len()), ((2, Ballot::NONE), records), "older news");
    world.restart();
    assert_eq!(known(&world), (2, Ballot::NONE));
}

#[test]
fn m1_an_empty_disk_joins_as_a_member_of_no_roster() {
    let mut world = World::empty();
    let (cluster, rosters) = (first().cluster(5, &Limits::default()), Rosters::formed(first()));
    let join = |cluster| FormStep::Join { disk: DISK, cluster, rosters: rosters.clone().into() };
    assert_eq!(world.form(join(cluster)), None);
    assert_eq!(world.form(join(cluster)), None, "repeated");
    assert!(world.form(join(synod_protocol::ClusterId(9))).is_some(), "another cluster");
    world.restart();
    assert_eq!(world.acceptor.identity().disk, Some(DISK));
    assert_eq!(promise(world.one(P1, prepare(3, 1, 0))).votes, []);
    assert_eq!(accepted(world.one(P1, accept(3, 1, 0, &[(1, "a")]))).1, "[1]");
    assert!(World::open().form(join(cluster)).is_none(), "it is open there already");
    let mut prepared = World::empty();
    prepared.form(FormStep::Prepare { formation: 5, disk: DiskId(11) });
    assert!(prepared.form(join(cluster)).is_some(), "its disk isn't empty");
}

#[test]
fn m10_a_removed_disk_ends_itself_and_one_that_is_to_join_does_not() {
    let mut world = World::open();
    assert_eq!(world.batch([(P1, in_force(next_roster(2)))]).halt, None, "a member of both");
    let without = roster(3, &[(3, 33), (4, 44)]);
    let why = world.batch([(P1, in_force(without.clone()))]).halt.expect("it was removed").fact;
    assert!(why.contains("M10") && why.contains("may be deleted"), "{why}");
    world.restart();
    let mut effects = Effects::default();
    world.acceptor.on_start(&mut effects);
    let Ok(released) = effects.release(&mut Memory(&mut Vec::new()));
    assert!(released.halt.is_some(), "started again");
    // Its disk was replaced by another one under the same name.
    let mut world = World::open();
    assert!(world.batch([(P1, in_force(roster(2, &[(1, 12), (2, 22), (3, 33)])))]).halt.is_some());
    let mut joins = World::empty();
    let (cluster, rosters) = (first().cluster(5, &Limits::default()), Rosters::formed(without));
    joins.form(FormStep::Join { disk: DISK, cluster, rosters: rosters.into() });
    let mut effects = Effects::default();
    joins.acceptor.on_start(&mut effects);
    let Ok(released) = effects.release(&mut Memory(&mut Vec::new()));
    assert_eq!(released.halt, None, "it waits to become a member");
    // Another reconfiguration comes first, then its own, then its removal.
    for (number, disk, ends) in [(4, 12, false), (5, 44, false), (6, 13, true)] {
        let reported = in_force(roster(number, &[(1, disk), (3, 33)]));
        assert_eq!(joins.batch([(P1, reported)]).halt.is_some(), ends, "members number {number}");
        joins.restart();
    }
}

#[test]
fn m10_a_new_disk_that_votes_for_its_admission_keeps_running_however_many_rosters_it_has_missed() {
    for (proposed, ends) in [(DISK.0, false), (13, true)] {
        let mut joins = World::empty();
        let without = |number| Rosters::formed(roster(number, &[(1, 12), (3, 33)]));
        let cluster = first().cluster(5, &Limits::default());
        joins.form(FormStep::Join { disk: DISK, cluster, rosters: without(3).into() });

        let next = Some((ballot(5, 1), roster(7, &[(1, proposed), (3, 33)]).into()));
        let request = ToAcceptor::Rosters(Box::new(Rosters { next, ..without(6) }));
        assert_eq!(joins.batch([(P1, request)]).halt.is_some(), ends, "M10: disk {proposed} is proposed");
    }
}

#[test]
fn m10_an_announced_acceptor_waits_through_any_rosters() {
    let mut joins = World::empty();
    let rosters = Rosters::formed(roster(3, &[(3, 33)])).into();
    joins.form(FormStep::Join { disk: DISK, cluster: first().cluster(5, &Limits::default()), rosters });
    for (number, announced, ends) in [(6, 1, false), (9, 1, false), (12, 2, true)] {
        let mut reported = roster(number, &[(3, 33)]);
        reported.annotate(String::new(), [AcceptorId(announced)]);
        assert_eq!(
            joins.batch([(P1, in_force(reported))]).halt.is_some(),
            ends,
            "M10: members number {number}"
        );
        joins.restart();
    }
}

#[test]
fn a_repeated_join_tells_an_announced_acceptor_the_members() {
    let mut joins = World::empty();
    let ours = first().cluster(5, &Limits::default());
    let other = synod_protocol::ClusterId(9);
    for (cluster, number, announced, expected) in
        [(ours, 3, 1, 3), (ours, 6, 1, 6), (ours, 9, 2, 6), (other, 9, 1, 6)]
    {
        let mut members = roster(number, &[(3, 33)]);
        members.annotate(String::new(), [AcceptorId(announced)]);
        joins.form(FormStep::Join { disk: DISK, cluster, rosters: Rosters::formed(members).into() });
        assert_eq!(known(&joins).0, expected, "the known roster");
    }
}

#[test]
fn m2_only_its_own_leader_asks_for_a_vote() {
    let mut world = World::open();
    for from in [P2, L1, ADMIN] {
        assert_eq!(world.refuses(from, vote(4, next_roster(2))).from, from);
    }
}
