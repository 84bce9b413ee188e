//! M2 to M10: the leader's steps in a reconfiguration.

use std::sync::Arc;

use synod_protocol::message::{ReconfigProgress, ReconfigReply};

use super::*;

/// With the default election timeout, a reconfiguration's timeouts outlast this many checks.
const TIMEOUT_CHECKS: u64 = 5;

const A4: AcceptorId = AcceptorId(4);

/// a4 takes a3's place.
fn next_roster() -> Roster {
    let mut next = Roster { number: 2, ..roster(4, 1) };
    next.disks.remove(&AcceptorId(3));
    next.addresses.remove(&acceptor(3));
    next.quorums = QuorumSystem::majority(next.disks.keys().copied()).unwrap();
    next
}

fn ask_for(world: &mut World, next: Roster) -> ReconfigReply {
    let sent = world.message(C7, ToProposer::Change { request: 4, wish: Box::new(request_for(next)) });
    let answer = sent.into_iter().find_map(|(_, message)| match message {
        Message::Client(ToClient::Change { request: 4, change }) => Some(change),
        _ => None,
    });
    answer.expect("it is answered")
}

fn ask(world: &mut World) -> ReconfigReply {
    ask_for(world, next_roster())
}

/// An acceptor reports its held prefix, and which rosters it has recorded.
fn knows(ballot: Ballot, held: u64, number: u64, vote: Ballot) -> ToProposer {
    let ToProposer::Accepted(base) = accepted(ballot, &[], held) else { unreachable!() };
    ToProposer::Accepted(Accepted { known: (number, vote), ..base })
}

/// The receiver and the number of each roster in `sent`, and whether it asks for a vote.
fn rosters_sent(sent: &Sent) -> Vec<(NodeId, u64, bool)> {
    let rosters = |(to, message): &(NodeId, Message)| match message {
        Message::Acceptor(ToAcceptor::Rosters(rosters)) => {
            Some((*to, rosters.now.number, rosters.next.is_some()))
        }
        _ => None,
    };
    sent.iter().filter_map(rosters).collect()
}

/// A leader that counts in both: slot 1 is chosen, and a4 holds it.
fn in_joint_step() -> (World, Ballot) {
    let (mut world, ballot) = World::leading();
    world.message(C7, propose(1, 1));
    (1..=3).for_each(|id| drop(world.message(acceptor(id), accepted(ballot, &[1], 0))));
    assert_eq!(
        ask(&mut world),
        ReconfigReply::UnderWay(ReconfigProgress { silent: vec![A4], ..ReconfigProgress::default() })
    );
    assert!(world.proposer.rosters().next.is_none(), "M3: nothing counts in it yet");
    world.message(acceptor(4), accepted(ballot, &[1], 0));
    assert_eq!(world.proposer.rosters().next, Some((ballot, Arc::new(next_roster()))));
    (world, ballot)
}

#[test]
fn m4_a_slot_needs_a_quorum_of_both_until_the_next_roster_is_in_force() {
    let (mut world, ballot) = in_joint_step();
    world.message(C7, propose(2, 1));
    world.message(acceptor(1), accepted(ballot, &[2], 0));
    world.message(acceptor(3), accepted(ballot, &[2], 0));
    assert_eq!(world.chosen(), 1, "a quorum of the old members alone");
    world.message(acceptor(4), accepted(ballot, &[2], 1));
    assert_eq!(world.chosen(), 2);
    world.message(C7, propose(3, 1));
    world.message(acceptor(1), accepted(ballot, &[3], 0));
    world.message(acceptor(4), accepted(ballot, &[3], 1));
    assert_eq!(world.chosen(), 2, "a quorum of the next roster alone");
}

#[test]
fn m4_a_slot_is_resent_to_a_new_acceptor_whose_vote_it_needs() {
    let (mut world, ballot) = in_joint_step();
    world.message(C7, propose(2, 1));
    world.message(acceptor(1), accepted(ballot, &[2], 0));
    world.message(acceptor(3), accepted(ballot, &[2], 0));

    // A slot is due once it has waited for a whole round.
    world.timer(Timer::Resend);
    let sent = world.timer(Timer::Resend);
    assert_eq!(accepts(&sent, acceptor(4)), [2], "M4: the new acceptor isn't asked again");
    assert!(accepts(&sent, acceptor(1)).is_empty(), "a1 has voted already");
}

#[test]
fn m2_a_quorum_of_the_old_members_puts_the_next_roster_in_force_and_it_is_announced() {
    let (mut world, ballot) = in_joint_step();
    assert_eq!(
        rosters_sent(&world.message(acceptor(4), accepted(ballot, &[], 1))),
        [],
        "M3: a4 alone holds slot 1"
    );
    let sent = world.message(acceptor(1), accepted(ballot, &[], 1));
    assert_eq!(rosters_sent(&sent), [1, 2, 3, 4].map(|id| (acceptor(id), 1, true)));
    world.message(acceptor(4), knows(ballot, 1, 1, ballot));
    world.message(acceptor(1), knows(ballot, 1, 1, ballot));
    assert_eq!(world.proposer.rosters().now.number, 1, "a4 has no say in who succeeds");
    let again = rosters_sent(&world.timer(Timer::Resend));
    assert_eq!(again, [2, 3].map(|id| (acceptor(id), 1, true)), "a message may be lost");
    let sent = world.message(acceptor(2), knows(ballot, 1, 1, ballot));
    assert_eq!(
        rosters_sent(&sent),
        [1, 2, 4].map(|id| (acceptor(id), 2, false)),
        "M10: a3 is notified later"
    );
    assert_eq!(world.proposer.rosters().since, ballot, "M7: no lower ballot counts in them");
    let ReconfigReply::Done { untold } = ask(&mut world) else { panic!("it is in force") };
    assert_eq!(untold.len(), 4);
    (1..=4).for_each(|id| drop(world.message(acceptor(id), knows(ballot, 1, 2, Ballot::NONE))));
    assert_eq!(ask(&mut world), ReconfigReply::Done { untold: Vec::new() });
    world.message(C7, propose(2, 1));
    world.message(acceptor(3), accepted(ballot, &[2], 0));
    world.message(acceptor(1), accepted(ballot, &[2], 0));
    assert_eq!(world.chosen(), 1, "a3 counts no more");
    world.message(acceptor(4), accepted(ballot, &[2], 0));
    assert_eq!(world.chosen(), 2);
}

/// A leader that lacks only the roll call, and the number of its probe.
fn calling_the_roll() -> (World, Ballot, u64) {
    let (mut world, ballot) = in_joint_step();
    world.deliver(acceptor(4), accepted(ballot, &[], 1));
    let sent = world.deliver(acceptor(1), accepted(ballot, &[], 1));
    assert_eq!(rosters_sent(&sent), [], "votes begin without a roll call");
    assert_eq!(probes_in(&world.timer(Timer::Heartbeat)), probes_in(&sent), "a probe may be lost");
    (world, ballot, probes_in(&sent)[0].1)
}

#[test]
fn the_vote_begins_only_when_a_quorum_of_both_rosters_has_answered_afresh() {
    for (present, begins) in [(&[1, 1, 4][..], false), (&[1, 3], false), (&[1, 2], true), (&[1, 3, 4], true)]
    {
        let (mut world, ballot, probe) = calling_the_roll();
        let sent = present.iter().flat_map(|id| world.deliver(acceptor(*id), reply(probe, ballot, false)));
        assert_eq!(!rosters_sent(&sent.collect()).is_empty(), begins, "{present:?}");
    }
}

#[test]
fn a_roll_call_counts_no_old_reply_no_other_disk_and_nobody_who_has_left() {
    let (mut world, ballot, probe) = calling_the_roll();
    world.deliver(acceptor(2), reply(probe, ballot, false));
    world.step(|proposer, effects| proposer.on_link(acceptor(2), false, effects));
    let other_disk =
        ToProposer::ProbeReply { probe, promised: ballot, silent: false, disk: DiskId(99), news: None };
    for (id, message) in [
        (1, reply(probe, ballot, false)),
        (2, accepted(ballot, &[], 1)),
        (2, reply(world.proposer.election.last_probe(), ballot, false)),
        (2, reply(probe, Ballot { round: ballot.round + 1, ..ballot }, false)),
        (2, other_disk),
    ] {
        assert_eq!(rosters_sent(&world.deliver(acceptor(id), message.clone())), [], "{message:?}");
    }
    assert_ne!(rosters_sent(&world.deliver(acceptor(2), reply(probe, ballot, false))), []);
}

/// A removed acceptor ends when it is notified. If the leader were lost then, with its other
/// messages, the next leader would know only the old roster, and might never find a quorum of it.
#[test]
fn m10_a_removal_is_announced_only_once_a_quorum_of_the_new_roster_has_recorded_it() {
    let (mut world, ballot) = in_joint_step();
    [4, 1].into_iter().for_each(|id| drop(world.message(acceptor(id), accepted(ballot, &[], 1))));
    (1..=2).for_each(|id| drop(world.message(acceptor(id), knows(ballot, 1, 1, ballot))));
    assert_eq!(world.proposer.rosters().now.number, 2);
    for (recorder, at_once, untold) in [(4, None, [1, 2]), (1, Some(3), [2, 3])] {
        let sent = world.message(acceptor(recorder), knows(ballot, 1, 2, Ballot::NONE));
        assert_eq!(rosters_sent(&sent), Vec::from_iter(at_once.map(|id| (acceptor(id), 2, false))));
        assert_eq!(rosters_sent(&world.timer(Timer::Resend)), untold.map(|id| (acceptor(id), 2, false)));
    }
}

/// Otherwise a leader that was removed would never make way.
#[test]
fn m10_nobody_waits_for_ever_for_an_acceptor_that_does_not_record_its_removal() {
    let (mut world, ballot) = in_joint_step();
    [4, 1].into_iter().for_each(|id| drop(world.message(acceptor(id), accepted(ballot, &[], 1))));
    (1..=2).for_each(|id| drop(world.message(acceptor(id), knows(ballot, 1, 1, ballot))));
    for _ in 0..=TIMEOUT_CHECKS {
        for (id, number) in [(1, 2), (2, 2), (3, 1), (4, 2)] {
            world.message(acceptor(id), knows(ballot, 1, number, Ballot::NONE));
        }
        assert!(
            world.proposer.extra_roster().is_some_and(|previous| previous.contains(AcceptorId(3))),
            "a3 must be notified"
        );
        world.timer(Timer::Check);
    }
    assert_eq!(world.proposer.extra_roster(), None);
}

#[test]
fn m3_new_members_must_hold_all_that_was_under_way_before_they_counted() {
    let (mut world, ballot) = World::leading();
    (1..=2).for_each(|tag| drop(world.message(C7, propose(tag, 1))));
    ask(&mut world);
    (1..=4).for_each(|id| drop(world.message(acceptor(id), accepted(ballot, &[], 0))));
    assert!(world.proposer.rosters().next.is_some());
    (1..=4).for_each(|id| drop(world.message(acceptor(id), accepted(ballot, &[1, 2], 0))));
    for (held, asks) in [(1, false), (2, true)] {
        world.message(acceptor(1), accepted(ballot, &[], held));
        let sent = world.message(acceptor(4), accepted(ballot, &[], held));
        assert_eq!(!rosters_sent(&sent).is_empty(), asks, "they hold {held} of two slots");
    }
}

#[test]
fn an_abandoned_reconfiguration_is_aborted_only_before_the_vote() {
    let check = |world: &mut World, ballot| {
        for _ in 0..=TIMEOUT_CHECKS {
            (1..=4).for_each(|id| drop(world.message(acceptor(id), accepted(ballot, &[], 0))));
            world.timer(Timer::Check);
        }
    };
    let (mut world, ballot) = in_joint_step();
    check(&mut world, ballot);
    assert_eq!(world.proposer.rosters(), &Rosters::formed(roster(3, 1)));
    let (mut world, ballot) = in_joint_step();
    world.message(acceptor(4), accepted(ballot, &[], 1));
    assert_ne!(rosters_sent(&world.message(acceptor(1), accepted(ballot, &[], 1))), []);
    check(&mut world, ballot);
    assert!(world.proposer.rosters().next.is_some(), "some acceptor may have voted for it");
}

#[test]
fn m3_new_members_are_brought_up_to_date_before_anything_counts_in_them() {
    let (mut world, ballot) = World::leading();
    world.message(C7, propose(1, 1));
    (1..=3).for_each(|id| drop(world.message(acceptor(id), accepted(ballot, &[1], 1))));
    ask(&mut world);
    // Acceptors are expected to hold a slot some time after it was announced as chosen.
    world.timer(Timer::Heartbeat);
    (0..4).for_each(|_| drop(world.timer(Timer::Heal)));
    world.message(acceptor(4), accepted(ballot, &[], 0));
    assert_eq!(
        ask(&mut world),
        ReconfigReply::UnderWay(ReconfigProgress { slots: 1, ..ReconfigProgress::default() })
    );
    assert!(world.proposer.rosters().next.is_none());
    world.message(acceptor(4), accepted(ballot, &[1], 1));
    assert!(world.proposer.rosters().next.is_some());
}

/// A new leader whose Phase 1 finds a vote for a next roster.
fn inheriting() -> (World, Ballot) {
    let (mut world, ballot) = proposer_with(tuning(), 3).preparing(Ballot::NONE);
    let vote = (Ballot { round: 0, ..ballot }, Arc::new(next_roster()));
    let rosters = Rosters { next: Some(vote), ..Rosters::formed(roster(3, 1)) };
    let ToProposer::Promise(base) = promise(ballot, 2, &[]) else { unreachable!() };
    let base = ToProposer::Promise(Promise { rosters: Box::new(rosters), ..base });
    let sent = world.message(acceptor(1), base);
    let is_asked = |(to, message): &(NodeId, Message)| {
        *to == acceptor(4) && matches!(message, Message::Acceptor(ToAcceptor::Prepare { .. }))
    };
    assert!(sent.iter().any(is_asked), "M5: the next roster's acceptors must promise too");
    world.message(acceptor(3), promise(ballot, 0, &[]));
    assert!(matches!(world.proposer.phase, Phase::Preparing(_)), "M5: the next roster has no quorum");
    world.message(acceptor(4), promise(ballot, 0, &[]));
    assert!(matches!(world.proposer.phase, Phase::Leading(_)));
    (world, ballot)
}

#[test]
fn m6_an_inherited_reconfiguration_is_finished_unasked_and_no_other_begins() {
    let (mut world, ballot) = inheriting();
    let other = Roster { number: 2, ..roster(3, 1) };
    assert!(matches!(ask_for(&mut world, other), ReconfigReply::Other(rosters) if rosters.next.is_some()));
    for _ in 0..=TIMEOUT_CHECKS {
        [1, 3, 4].into_iter().for_each(|id| drop(world.message(acceptor(id), accepted(ballot, &[], 0))));
        world.timer(Timer::Check);
    }
    assert!(world.proposer.rosters().next.is_some(), "it may be in force already, however slow it is");
    world.message(acceptor(1), accepted(ballot, &[], 2));
    assert_eq!(rosters_sent(&world.message(acceptor(4), accepted(ballot, &[], 1))), [], "it lacks slot 2");
    assert_ne!(rosters_sent(&world.message(acceptor(4), accepted(ballot, &[], 2))), []);
    for (vote, number) in [(Ballot { round: 0, ..ballot }, 1), (ballot, 2)] {
        (1..=2).for_each(|id| drop(world.message(acceptor(id), knows(ballot, 2, 1, vote))));
        assert_eq!(world.proposer.rosters().now.number, number, "M2: only votes at its own ballot count");
    }
}

/// Readers that hear of the vote wait for the acceptors of a next roster that never comes.
#[test]
fn an_orphaned_vote_for_a_next_roster_is_superseded() {
    let (mut world, ballot) = World::leading();
    let old = Ballot { round: 0, ..ballot };
    world.message(acceptor(3), knows(ballot, 0, 1, old));
    assert_eq!(world.proposer.rosters().now.number, 1);
    (1..=2).for_each(|id| drop(world.message(acceptor(id), accepted(ballot, &[], 0))));
    (1..=2).for_each(|id| drop(world.message(acceptor(id), knows(ballot, 0, 1, ballot))));
    assert_eq!(world.proposer.rosters().now, Arc::new(Roster { number: 2, ..roster(3, 1) }));
}

#[test]
fn m9_other_learners_must_have_synced_up_to_the_barrier() {
    let [more, mut others] = [2, 2].map(|learners| Roster { number: 2, ..roster(3, learners) });
    others.addresses.remove(&L1);
    for next in [more, others] {
        let (mut world, ballot) = World::leading();
        world.message(C7, propose(1, 1));
        (1..=3).for_each(|id| drop(world.message(acceptor(id), accepted(ballot, &[1], 1))));
        ask_for(&mut world, next.clone());
        assert_eq!(rosters_sent(&world.message(acceptor(1), accepted(ballot, &[], 1))), []);
        let lacking = ReconfigProgress { learners: next.learners().collect(), ..ReconfigProgress::default() };
        assert_eq!(ask_for(&mut world, next), ReconfigReply::UnderWay(lacking));
        let synced = |slot| {
            let ToProposer::Subscribe(base) = subscribe(slot + 1) else { unreachable!() };
            ToProposer::Subscribe(Subscribe { synced: Slot(slot), ..base })
        };
        world.message(NodeId::Learner(LearnerId(2)), synced(1));
        let sent = world.message(acceptor(1), accepted(ballot, &[], 1));
        assert_ne!(rosters_sent(&sent), [], "one of two may be lost");
    }
}

#[test]
fn m1_what_another_disk_of_that_name_has_voted_for_does_not_count() {
    let (mut world, ballot) = in_joint_step();
    [4, 1].into_iter().for_each(|id| drop(world.message(acceptor(id), accepted(ballot, &[], 1))));
    world.message(acceptor(1), knows(ballot, 1, 1, ballot));
    let ToProposer::Accepted(base) = knows(ballot, 1, 1, ballot) else { unreachable!() };
    world.message(acceptor(2), ToProposer::Accepted(Accepted { disk: DiskId(99).into(), ..base }));
    for (vote, number) in [(Ballot::NONE, 1), (ballot, 2)] {
        world.message(acceptor(2), knows(ballot, 1, 1, vote));
        assert_eq!(world.proposer.rosters().now.number, number);
    }
}

#[test]
fn m8_a_learner_with_an_older_roster_is_sent_the_one_in_force() {
    let mut world = proposer_of(tuning(), Roster { number: 2, ..roster(3, 1) });
    let ToProposer::Subscribe(base) = subscribe(1) else { unreachable!() };
    for (number, is_news) in [(1, true), (2, false)] {
        let base = Subscribe { known: (number, Ballot::NONE), ..base };
        let sent = world.message(L1, ToProposer::Subscribe(base));
        let news = sent.iter().any(|(_, message)| matches!(message, Message::Learner(ToLearner::Rosters(_))));
        assert_eq!(news, is_news, "{number}");
    }
}

/// The leader may be lost right after that, and removed acceptors end: then only learners know
/// where the new ones are.
#[test]
fn m8_subscribed_learners_are_sent_a_new_roster_at_once() {
    let (mut world, ballot) = in_joint_step();
    world.message(L1, subscribe(1));
    [4, 1].into_iter().for_each(|id| drop(world.message(acceptor(id), accepted(ballot, &[], 1))));
    world.message(acceptor(1), knows(ballot, 1, 1, ballot));
    let sent = world.message(acceptor(2), knows(ballot, 1, 1, ballot));
    assert_eq!(world.proposer.rosters().now.number, 2);
    let news = ToLearner::Rosters(Box::new(world.proposer.rosters().clone()));
    assert!(sent.contains(&(L1, Message::Learner(news))));
}

#[test]
fn m7_a_leader_that_hears_of_newer_members_steps_down() {
    let (mut world, ballot) = World::leading();
    world.message(acceptor(2), knows(ballot, 0, 2, Ballot::NONE));
    assert!(matches!(world.proposer.phase, Phase::PreVote(_)));
}

/// Found by the simulator: a candidate disconnected from a distant acceptor of the next roster, and
/// had stepped down again by the time that it reconnected.
#[test]
fn m5_a_candidate_stays_connected_to_the_next_roster() {
    let mut world = proposer_with(tuning(), 3);
    world.message(L1, subscribe(1));
    let next = Arc::new(next_roster());
    let voted = Ballot { round: 1, proposer: ProposerId(2), life: 1 };
    let base = Rosters { next: Some((voted, Arc::clone(&next))), ..Rosters::formed(roster(3, 1)) };
    world.proposer.on_rosters(&base, &mut Out::default());
    world.proposer.campaign(Rerun::NONE, &mut Out::default());
    assert_eq!((world.proposer.rosters().next.as_ref(), world.proposer.extra_roster()), (None, Some(&next)));
}

#[test]
fn a_leader_that_steps_down_keeps_dialing_the_next_roster_until_it_is_not_needed() {
    let (mut world, ballot) = inheriting();
    world.proposer.step_down(&mut Out::default());
    let is_dialed = |proposer: &Proposer| proposer.extra_roster().is_some_and(|next| next.contains(A4));
    let rival = Ballot { round: ballot.round + 1, proposer: ProposerId(2), life: 1 };
    let same_members = Roster { number: 2, ..roster(3, 1) };
    let other_vote =
        Rosters { next: Some((rival, Arc::new(same_members.clone()))), ..Rosters::formed(roster(3, 1)) };
    world.proposer.on_rosters(&other_vote, &mut Out::default());
    assert!(is_dialed(&world.proposer), "the dial ends with the ballot");

    let mut candidate = world.proposer.clone();
    candidate.campaign(Rerun::NONE, &mut Out::default());
    assert!(is_dialed(&candidate));

    let mut outdated = world.proposer.clone();
    outdated.on_rosters(&Rosters::formed(same_members), &mut Out::default());
    assert!(!is_dialed(&outdated));

    let probe = world.proposer.election.last_probe();
    let voter = roster(3, 1).disks.pop_first().unwrap();
    world.proposer.on_probe_reply(voter, probe, rival, false, &mut Out::default());
    assert!(!is_dialed(&world.proposer));
}

/// Otherwise anybody could make up a disk, and the real one would lose its votes.
#[test]
fn m3_a_new_disk_must_be_there_even_if_nobody_waits_for_its_slots() {
    let (mut world, ballot) = World::leading();
    let mut next = Roster { number: 2, ..roster(3, 1) };
    next.disks.insert(AcceptorId(3), DiskId(99));
    let wish = ReconfigRequest { next, without: [AcceptorId(3)].into() };
    world.message(C7, ToProposer::Change { request: 4, wish: Box::new(wish) });
    (1..=3).for_each(|id| drop(world.message(acceptor(id), accepted(ballot, &[], 0))));
    assert!(world.proposer.rosters().next.is_none());
}

/// What the old disk voted for, the new one still needs.
#[test]
fn m1_a_new_disk_is_sent_the_slots_on_which_the_one_before_has_voted() {
    let (mut world, ballot) = World::leading();
    world.message(C7, propose(1, 1));
    world.message(acceptor(2), accepted(ballot, &[1], 0));
    let new = DiskId(99);
    let mut next = Roster { number: 2, ..roster(3, 1) };
    next.disks.insert(AcceptorId(2), new);
    ask_for(&mut world, next);
    [1, 3].into_iter().for_each(|id| drop(world.message(acceptor(id), accepted(ballot, &[], 0))));
    let ToProposer::Accepted(answer) = accepted(ballot, &[], 0) else { unreachable!() };
    let sent = world.message(acceptor(2), ToProposer::Accepted(Accepted { disk: new.into(), ..answer }));
    assert_eq!(accepts(&sent, acceptor(2)), [1]);
    // The old disk is back, and holds what the new one lacks.
    assert!(world.proposer.rosters().next.is_some());
    (1..=3).for_each(|id| drop(world.message(acceptor(id), accepted(ballot, &[1], 0))));
    [2, 1].into_iter().for_each(|id| {
        assert_eq!(
            rosters_sent(&world.message(acceptor(id), accepted(ballot, &[], 1))),
            [],
            "M3: only a1 holds it"
        );
    });
}

#[test]
fn an_operator_may_exempt_an_acceptor_later() {
    let (mut world, ballot) = World::leading();
    ask(&mut world);
    [1, 4].into_iter().for_each(|id| drop(world.message(acceptor(id), accepted(ballot, &[], 0))));
    let silent = vec![AcceptorId(2)];
    assert_eq!(
        ask(&mut world),
        ReconfigReply::UnderWay(ReconfigProgress { silent, ..ReconfigProgress::default() })
    );
    let wish = ReconfigRequest { without: [AcceptorId(2)].into(), ..request_for(next_roster()) };
    world.message(C7, ToProposer::Change { request: 5, wish: Box::new(wish) });
    world.message(acceptor(1), accepted(ballot, &[], 0));
    assert_eq!(world.proposer.rosters().next, Some((ballot, Arc::new(next_roster()))));
}

#[test]
fn members_that_cannot_work_are_refused_and_only_a_leader_changes_them() {
    let (mut world, _) = World::leading();
    let broken = Roster { disks: BTreeMap::new(), ..next_roster() };
    assert!(matches!(ask_for(&mut world, broken), ReconfigReply::Refused { .. }));
    let late = Roster { number: 3, ..next_roster() };
    assert!(matches!(ask_for(&mut world, late), ReconfigReply::Other(rosters) if rosters.now.number == 1));
    assert_eq!(ask(&mut proposer_with(tuning(), 3)), ReconfigReply::NotLeading { leader: None });
}

#[test]
fn new_members_that_do_not_keep_up_hold_up_writes_only_for_a_while() {
    let (mut world, ballot) = in_joint_step();
    world.message(C7, propose(2, 1));
    for (checks, chosen) in [(1, 1), (2, 2)] {
        for _ in 0..checks {
            let votes: [(u16, &[u64]); 4] = [(1, &[2]), (2, &[]), (3, &[2]), (4, &[])];
            votes.into_iter().for_each(|(id, on)| drop(world.message(acceptor(id), accepted(ballot, on, 0))));
            world.timer(Timer::Check);
        }
        assert_eq!((world.chosen(), world.proposer.rosters().next.is_none()), (chosen, chosen == 2));
    }
}

#[test]
fn the_pre_vote_learns_of_a_new_roster_from_acceptors() {
    let mut world = proposer_with(tuning(), 3);
    let news = Some(Box::new(Rosters::formed(next_roster())));
    let ToProposer::ProbeReply { probe, promised, silent, disk, .. } = reply(1, Ballot::NONE, false) else {
        unreachable!()
    };
    world.message(acceptor(1), ToProposer::ProbeReply { probe, promised, silent, disk, news });
    assert_eq!(world.proposer.rosters().now.number, 2);
}

#[test]
fn a_change_that_nobody_requests_ends_as_soon_at_a_long_election_timeout() {
    let times = Timeouts::new(10_000, Default::default());
    let (mut world, _) = proposer_with(Tuning { times, ..tuning() }, 3).leading_with(&[]);
    ask(&mut world);

    let half_seconds = (1..=6).find(|_| {
        world.timer(Timer::Check);
        world.proposer.extra_roster().is_none()
    });
    assert_eq!(half_seconds, Some(3));
    assert!(world.proposer.leadership().is_some(), "its quorum has the whole timeout to reply");
}
