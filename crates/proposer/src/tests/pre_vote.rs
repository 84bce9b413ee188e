//! The pre-vote: when a proposer campaigns, and how long it backs off before.

use synod_protocol::transport::timeouts::RoundTrips;

use super::*;

#[test]
fn a_campaign_needs_a_quorum_that_calls_the_leader_silent_and_a_learner() {
    let mut world = proposer_with(tuning(), 3);
    let reply = |probe, silent| reply(probe, Ballot::NONE, silent);
    world.timer(Timer::Probe);
    world.message(acceptor(1), reply(1, true));
    world.message(acceptor(2), reply(1, true));
    assert!(!world.timers.contains(&Timer::Stand), "must not campaign: no learner is subscribed");
    world.message(L1, subscribe(1));
    world.message(acceptor(2), reply(1, false));
    world.message(acceptor(1), reply(1, true));
    world.message(acceptor(1), reply(1, true));
    world.message(acceptor(3), reply(0, true));
    assert!(!world.timers.contains(&Timer::Stand), "duplicate, stale and alive don't make a quorum");
    world.message(acceptor(3), reply(1, true));
    assert!(world.timers.contains(&Timer::Stand));
    world.timer(Timer::Probe);
    assert!(world.timers.contains(&Timer::Stand), "the quorum still calls the leader silent");
    world.message(acceptor(3), reply(1, false));
    world.timer(Timer::Probe);
    assert!(!world.timers.contains(&Timer::Stand), "the leader was heard again meanwhile");
    assert!(world.timer(Timer::Stand).is_empty(), "a timer that had fired already changes nothing");
}

#[test]
fn the_backoff_restarts_when_acceptors_prove_to_be_near() {
    let mut world = proposer_with(tuning(), 3);
    world.message(L1, subscribe(1));
    let times = |trip| Timeouts::new(250, RoundTrips { quorum_ms: trip, farthest_ms: trip });
    world.proposer.on_times(times(2_000));
    world.timer(Timer::Probe);
    for id in 1..=2 {
        let probe = world.proposer.election.last_probe();
        world.message(acceptor(id), reply(probe, Ballot::NONE, true));
    }
    // So often it was set.
    let waits = |world: &World| world.timers.iter().filter(|timer| **timer == Timer::Stand).count();
    world.timer(Timer::Probe);
    assert_eq!(waits(&world), 1);
    world.proposer.on_times(times(1));
    world.timer(Timer::Probe);
    world.timer(Timer::Probe);
    assert_eq!(waits(&world), 2, "it waits on for an acceptor that was only paused, or never stops waiting");
}

#[test]
fn no_campaign_begins_against_one_that_began_during_the_backoff() {
    let mut world = proposer_with(tuning(), 3);
    world.message(L1, subscribe(1));
    world.timer(Timer::Probe);
    let reply = |probe, silent| reply(probe, Ballot::NONE, silent);
    for id in [1, 2] {
        world.message(acceptor(id), reply(1, true));
    }
    world.timer(Timer::Stand);
    assert_eq!(
        world.message(acceptor(3), reply(1, true)),
        Sent::new(),
        "an answer from before the wait was over"
    );
    for (id, silent) in [(1, true), (2, false), (3, false)] {
        assert_eq!(world.message(acceptor(id), reply(2, silent)), Sent::new());
    }
    world.timer(Timer::Stand);
    for id in [1, 2] {
        assert_eq!(
            world.message(acceptor(id), reply(2, true)),
            Sent::new(),
            "it waits again before it campaigns"
        );
    }
    assert!(world.timers.contains(&Timer::Stand));
}

/// Found in use: a proposer that dropped the answers to all probes but the last never campaigned,
/// when answers took longer than the time between two probes.
#[test]
fn an_answer_counts_however_many_probes_were_sent_meanwhile() {
    let (mut world, reply) = (proposer_with(tuning(), 3), |probe| reply(probe, Ballot::NONE, true));
    world.message(L1, subscribe(1));
    let mut phase1 = Sent::new();
    for (probe, then) in [(1, Timer::Stand), (2, Timer::Resend)] {
        let numbers: BTreeSet<u64> = (0..9).flat_map(|_| probes(&world.timer(Timer::Probe))).collect();
        assert_eq!(numbers, [probe].into(), "a repeated probe has a new number");
        world.message(acceptor(1), reply(probe));
        phase1 = world.message(acceptor(2), reply(probe));
        assert!(world.timers.contains(&then), "probe {probe} is answered late");
        if then == Timer::Stand {
            world.timer(then);
        }
    }
    assert!(matches!(phase1[..], [(_, Message::Acceptor(ToAcceptor::Prepare { .. })), ..]), "{phase1:?}");
    let gone =
        |world: &mut World| world.step(|proposer, effects| proposer.on_link(acceptor(1), false, effects));
    let mut world = proposer_with(tuning(), 3);
    world.message(L1, subscribe(1));
    world.timer(Timer::Probe);
    world.message(acceptor(1), reply(1));
    gone(&mut world);
    world.message(acceptor(2), reply(1));
    assert!(!world.timers.contains(&Timer::Stand), "what a1 said before it was gone doesn't count");
}

#[test]
fn clients_are_redirected_only_to_a_live_leader() {
    for (id, silent, leader) in [(2, false, Some(ProposerId(2))), (2, true, None), (1, false, None)] {
        let promised = Ballot { round: 3, proposer: ProposerId(id), life: 1 };
        let mut world = proposer_with(tuning(), 3);
        world.timer(Timer::Probe);
        for id in 1..=3 {
            world.message(acceptor(id), reply(1, promised, silent));
        }
        let refused = refusals(&world.message(C7, propose(1, 1)));
        assert_eq!(refused, [(1, ProposeRefusal::NotLeader { leader })], "p{id}, silent: {silent}");
    }
}

/// Found by the simulator: after one acceptor was paused, a leader that was cut off went on taking
/// commands for seconds.
#[test]
fn a_leader_notices_soon_that_it_is_cut_off_though_others_seemed_far_away() {
    let times = |quorum_ms, farthest_ms| Timeouts::new(250, RoundTrips { quorum_ms, farthest_ms });
    let (near, far, one_far) = (times(0, 0), times(2_000, 2_000), times(0, 2_000));
    let mut world = proposer_with(tuning(), 3);
    world.proposer.on_times(one_far);
    let (mut world, ballot) = world.leading_with(&[]);
    let answer = |world: &mut World| {
        (1..=2).for_each(|id| drop(world.message(acceptor(id), accepted(ballot, &[], 0))))
    };
    // The time until its next check, if the timer sets it.
    let check_after = |world: &mut World, times, timer| {
        world.proposer.on_times(times);
        let mut effects = Out::default();
        world.proposer.on_timer(timer, &mut effects);
        let Ok(released) = effects.release(&mut NothingToPersist);
        released.timers.iter().find_map(|order| match order {
            TimerCommand::Set(Timer::Check, delay) => Some(*delay),
            _ => None,
        })
    };
    let first = check_after(&mut world, near, Timer::Heartbeat);
    assert_eq!(first, Some(Delay::exactly(250)), "a new leader's quorum may include the far one");
    answer(&mut world);
    assert_eq!(check_after(&mut world, far, Timer::Check), Some(Delay::exactly(473)), "a ninth of 4,250 ms");
    assert_eq!(check_after(&mut world, far, Timer::Heartbeat), None);
    assert_eq!(check_after(&mut world, one_far, Timer::Heartbeat), Some(Delay::exactly(250)));
    assert_eq!(check_after(&mut world, one_far, Timer::Heartbeat), None, "every heartbeat would put it off");
    answer(&mut world);
    assert_eq!(check_after(&mut world, one_far, Timer::Check), Some(Delay::exactly(250)), "a quorum is near");
}

/// Acceptors that hold many votes report them in many parts.
#[test]
fn each_part_of_a_promise_gives_the_rest_a_whole_election_timeout() {
    let (mut world, ballot) = proposer_with(tuning(), 3).preparing(Ballot::NONE);
    let ToProposer::Promise(part) = promise(ballot, 0, &[]) else { unreachable!() };
    world.timers.clear();
    world.message(acceptor(1), ToProposer::Promise(Promise { complete: false, ..part }));
    assert!(world.timers.contains(&Timer::PrepareTimeout));
}

/// Otherwise a rival near those acceptors would depose it during each of its campaigns.
#[test]
fn i26_a_candidate_with_a_far_quorum_is_heard_by_the_acceptors_that_have_promised() {
    let mut world = proposer_with(tuning(), 3);
    world.proposer.on_times(Timeouts::new(250, RoundTrips { quorum_ms: 500, farthest_ms: 500 }));
    let (mut world, ballot) = world.preparing(Ballot::NONE);
    world.message(acceptor(1), promise(ballot, 0, &[]));
    for _ in 0..2 {
        assert!(world.timers.contains(&Timer::Heartbeat), "I26: a1 will call it silent");
        let prepare = Message::Acceptor(ToAcceptor::Prepare { ballot, after: Slot::ZERO });
        assert_eq!(world.timer(Timer::Heartbeat), [(acceptor(1), prepare)]);
    }
    world.timers.clear();
    world.message(acceptor(1), promise(ballot, 0, &[]));
    assert!(!world.timers.contains(&Timer::PrepareTimeout), "without a quorum it must still give up");
    world.message(acceptor(2), promise(ballot, 0, &[]));
    assert!(world.proposer.leadership().is_some());
}
