//! When a proposer probes seldom, and what a leader tells learners that subscribe seldom.

use super::*;

const RIVAL: Ballot = Ballot { round: 1, proposer: ProposerId(2), life: 1 };

/// The delay to which an event sets the timer of the next probe.
fn probe_delay(world: &mut World, event: impl FnOnce(&mut Proposer, &mut Out)) -> Option<u64> {
    // Control messages are left out: they don't move a probe.
    let Ok(released) = role::step(&mut world.proposer, &mut NothingToPersist, event);
    let delay =
        |order| if let TimerCommand::Set(Timer::Probe, delay) = order { Some(delay.least_ms) } else { None };
    Vec::from_iter(released.timers.into_iter().filter_map(delay)).pop()
}

fn probe(world: &mut World) -> Option<u64> {
    probe_delay(world, |proposer, effects| proposer.on_timer(Timer::Probe, effects))
}

/// A proposer whose three acceptors hear `leader`. So many of them allow quiescence.
fn standby(leader: Ballot, allowing: u16) -> World {
    let mut world = proposer_with(tuning(), 3);
    probe(&mut world);
    for id in 1..=3 {
        world.proposer.on_event(
            Event::Quiescence { peer: acceptor(id), is_allowed: id <= allowing },
            &mut Out::default(),
        );
        world.message(acceptor(id), reply(1, leader, false));
    }
    world
}

#[test]
fn probes_are_seldom_only_if_every_acceptor_reports_changes() {
    assert_eq!(probe(&mut standby(RIVAL, 3)), Some(500));
    assert_eq!(probe(&mut standby(RIVAL, 2)), Some(50), "one runs an older release");
    let own = Ballot { proposer: ProposerId(1), ..RIVAL };
    assert_eq!(probe(&mut standby(own, 3)), Some(50), "nothing is reported to the promised proposer");
}

#[test]
fn any_trouble_brings_the_next_probe_forward() {
    let troubles: [fn(&mut Proposer, &mut Out); 3] = [
        |it, effects| it.on_probe_reply((AcceptorId(1), disk(1)), 1, RIVAL, true, effects),
        |it, effects| it.on_link(acceptor(1), false, effects),
        |it, effects| it.on_control(acceptor(1), Control::Delayed, effects).unwrap(),
    ];
    for trouble in troubles {
        let mut world = standby(RIVAL, 3);
        probe(&mut world);
        assert_eq!(probe_delay(&mut world, trouble), Some(50));
        assert_eq!(probe(&mut world), Some(50));
    }
}

#[test]
fn a_heartbeat_brings_a_quiescent_learner_the_rosters_that_it_lacks() {
    let (mut world, _) = World::leading();
    world.proposer.on_event(Event::Quiescence { peer: L1, is_allowed: true }, &mut Out::default());
    let ToProposer::Subscribe(current) = subscribe(9) else { unreachable!() };
    for (known, is_sent) in [((0, Ballot::NONE), true), (current.known, false)] {
        world.message(L1, ToProposer::Subscribe(Subscribe { known, ..current }));
        let sent = world.timer(Timer::Heartbeat);
        assert_eq!(
            sent.iter().any(|it| matches!(it, (L1, Message::Learner(ToLearner::Rosters(_))))),
            is_sent
        );
    }
}
