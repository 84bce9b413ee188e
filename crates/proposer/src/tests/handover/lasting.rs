//! I26: handicaps, and a leader whose links are the bottleneck.

use synod_protocol::Handicap;

use super::*;

impl World {
    fn control(&mut self, from: NodeId, control: Control) -> Vec<(NodeId, Control)> {
        self.controls(|it, effects| it.on_control(from, control, effects).unwrap())
    }

    fn controls(&mut self, event: impl FnOnce(&mut Proposer, &mut Out)) -> Vec<(NodeId, Control)> {
        let Ok(released) = role::step(&mut self.proposer, &mut NothingToPersist, event);
        released.controls
    }

    /// After how many ticks it offers the lead, if p2 has this handicap and priority.
    fn ticks_until_offer_to(&mut self, handicap: Handicap, priority: u32) -> Option<u64> {
        (1..=200).find(|_| {
            self.note(P2, HandoverNote::Fallback(handicap, fitness(priority, 0)));
            !self.fire(Timer::Succession).1.is_empty()
        })
    }
}

fn leader_with(handicap: Handicap) -> World {
    let (mut world, _) = leader();
    world.control(L1, Control::Handicap(handicap));
    world
}

#[test]
fn i26_a_leader_gives_way_to_a_lesser_handicap_and_never_to_a_greater() {
    use Handicap::{LearnerBehind, NarrowLinks, NoLearner};
    assert_eq!(leader_with(NoLearner).ticks_until_offer_to(LearnerBehind, 0), Some(10));
    assert_eq!(leader_with(LearnerBehind).ticks_until_offer_to(Handicap::None, 0), Some(20));
    assert_eq!(leader_with(LearnerBehind).ticks_until_offer_to(LearnerBehind, 0), None);
    assert_eq!(leader_with(LearnerBehind).ticks_until_offer_to(LearnerBehind, 1), Some(50));
    for handicap in [NarrowLinks, LearnerBehind] {
        let mut world = leader_with(Handicap::None);
        assert_eq!(world.ticks_until_offer_to(handicap, 1), None);
        assert_eq!(world.request(Some(P2)).2, [MoveReply::NoSuccessor]);
        assert!(!world.run(terminate).1.is_empty(), "a leader that stops takes any successor");
    }
}

#[test]
fn i26_a_candidate_reports_the_handicap_of_its_best_learner() {
    let report = |handicap| {
        let mut world = three_proposers().following();
        world.control(L1, Control::Handicap(handicap));
        world.fire(Timer::Succession).1.pop().map(|(_, note)| note)
    };
    assert_eq!(report(Handicap::None), Some(HandoverNote::Candidate(fitness(0, 0))));
    let behind = HandoverNote::Fallback(Handicap::LearnerBehind, fitness(0, 0));
    assert_eq!(report(Handicap::LearnerBehind), Some(behind));
    assert_eq!(report(Handicap::NoLearner), None, "I26: a learner that is stuck makes it a candidate");
}

#[test]
fn i26_the_greater_its_handicap_the_later_a_proposer_campaigns() {
    let ticks = [Handicap::None, Handicap::LearnerBehind, Handicap::NoLearner].map(|handicap| {
        let mut world = three_proposers().following();
        world.control(L1, Control::Handicap(handicap));
        (0..99).find(|_| {
            for id in 1..=2 {
                world.message(acceptor(id), reply(world.proposer.election.last_probe(), THEIRS, true));
            }
            world.fire(Timer::Succession);
            world.timers.contains(&Timer::Stand)
        })
    });
    assert_eq!(ticks, [Some(0), Some(5), Some(7)]);
}

/// A leader with 2,000 commands in flight, which trickle out to these acceptors.
fn choked(acceptors: &[u16]) -> World {
    let (mut world, _) = leader();
    world.proposer.config.tuning.batch_commands = 10_000;
    world.message(C7, propose(1, 2_000));
    for id in acceptors {
        world.step(|proposer, effects| proposer.on_transfer(acceptor(*id), true, effects));
    }
    world
}

/// After how many ticks it steps down, if p2 measures this bandwidth.
fn ticks_until_step_down(world: &mut World, bytes_per_s: u64) -> Option<u64> {
    (1..=100).find(|_| {
        world.note(P2, HandoverNote::Candidate(fitness(0, 0)));
        world.note(P2, HandoverNote::Bandwidth(bytes_per_s));
        world.fire(Timer::Succession);
        world.proposer.leadership().is_none()
    })
}

#[test]
fn i26_a_leader_steps_down_only_if_it_is_the_bottleneck_and_another_is_far_wider() {
    assert_eq!(ticks_until_step_down(&mut choked(&[2, 3]), 1_000_000), Some(23));
    assert_eq!(ticks_until_step_down(&mut choked(&[2, 3]), 20_000), None, "all links are narrow");
    assert_eq!(ticks_until_step_down(&mut choked(&[3]), 1_000_000), None, "a quorum is quick");
    assert_eq!(ticks_until_step_down(&mut choked(&[]), 1_000_000), None, "the disks are slow");
}

/// One tick of a follower. The acceptors confirm padding up to `max_bytes`. Returns its notes.
fn tick_with_links(world: &mut World, max_bytes: usize) -> Vec<HandoverNote> {
    for id in 1..=3 {
        let ballot = Ballot { round: 99, ..THEIRS };
        world.message(acceptor(id), reply(world.proposer.election.last_probe(), ballot, false));
    }
    let (mut sent, mut notes) =
        (world.controls(|it, effects| it.on_timer(Timer::Succession, effects)), Vec::new());
    while let Some((to, control)) = sent.pop() {
        match control {
            Control::LinkProbe(number, padding) if padding.len() <= max_bytes => {
                sent.extend(world.control(to, Control::LinkProbed(number, padding.len() as u64)));
            }
            Control::Relay(_, note) if to == acceptor(1) => notes.push(note),
            _ => {}
        }
    }
    notes
}

#[test]
fn i26_a_proposer_that_was_the_bottleneck_has_a_handicap_until_its_links_are_wide() {
    let mut world = choked(&[2, 3]);
    ticks_until_step_down(&mut world, 1_000_000).unwrap();
    let mut last_report = |max_bytes| {
        let notes = Vec::from_iter((0..500).flat_map(|_| tick_with_links(&mut world, max_bytes)));
        notes.into_iter().rfind(|note| !matches!(note, HandoverNote::Bandwidth(_))).unwrap()
    };
    assert_eq!(last_report(8 << 10), HandoverNote::Fallback(Handicap::NarrowLinks, fitness(0, 0)));
    assert_eq!(last_report(usize::MAX), HandoverNote::Candidate(fitness(0, 0)));
}

#[test]
fn a_follower_measures_its_links_only_while_every_quorum_waits_for_the_leader() {
    let probes = |delayed: &[u16], max_bytes| {
        let mut world = three_proposers().following();
        let notes = (0..400).flat_map(|_| {
            delayed.iter().for_each(|id| drop(world.control(acceptor(*id), Control::Delayed)));
            tick_with_links(&mut world, max_bytes)
        });
        notes.filter(|note| matches!(note, HandoverNote::Bandwidth(_))).count()
    };
    assert_eq!([probes(&[], usize::MAX), probes(&[3], usize::MAX)], [0, 0]);
    assert_eq!([probes(&[2, 3], usize::MAX), probes(&[2, 3], 8 << 10)], [8, 4], "narrow links back off");
}

#[test]
fn i26_an_acceptor_that_hears_no_leader_is_in_no_quorum_of_that_leader() {
    let mut world = three_proposers().following();
    let is_probed = (0..20).any(|_| {
        for id in 1..=3 {
            world.message(acceptor(id), reply(world.proposer.election.last_probe(), THEIRS, id == 3));
        }
        world.control(acceptor(2), Control::Delayed);
        let sent = world.controls(|it, effects| it.on_timer(Timer::Succession, effects));
        sent.iter().any(|(_, control)| matches!(control, Control::LinkProbe(..)))
    });
    assert!(is_probed);
}

/// Found by the simulator: each new leader stepped down before that reply came.
#[test]
fn i26_a_new_leader_waits_for_an_acceptor_whose_promise_still_trickles_in() {
    let (mut world, ballot) = three_proposers().leading_with(&[]);
    for is_under_way in [true, true, false] {
        world.step(|proposer, effects| proposer.on_transfer(acceptor(3), is_under_way, effects));
        world.message(acceptor(1), accepted(ballot, &[], 0));
        world.timer(Timer::Check);
        assert_eq!(world.proposer.leadership().is_some(), is_under_way);
    }
}

#[test]
fn i26_round_trips_count_between_occasional_large_writes() {
    let (mut world, ballot) = leader();
    world.proposer.config.tuning.batch_commands = 10_000;
    world.proposer.on_times(Timeouts { round_trip_ms: 200, ..Timeouts::default() });
    let gives_way = (0..100).any(|tick| {
        match tick % 20 {
            0 => drop(world.message(C7, propose(1, 2_000))),
            4 => (1..=2)
                .for_each(|id| drop(world.message(acceptor(id), accepted(ballot, &[1 + tick / 20], 0)))),
            _ => {}
        }
        world.note(P2, HandoverNote::Candidate(fitness(0, 1)));
        !world.fire(Timer::Succession).1.is_empty()
    });
    assert!(gives_way);
}

#[test]
fn i26_the_window_follows_the_round_trip_unless_the_quorum_waits_for_a_transfer() {
    for (narrow_links, grows) in [(0, true), (1, true), (2, false)] {
        let (mut world, ballot) = World::leading();
        (1..=3).for_each(|id| drop(world.message(acceptor(id), accepted(ballot, &[], 0))));
        let Phase::Leading(leader) = &mut world.proposer.phase else { panic!("it leads") };
        (1..=narrow_links).for_each(|id| leader.on_transfer(AcceptorId(id), true));

        world.proposer.on_times(Timeouts { round_trip_ms: 200, ..Timeouts::default() });
        let has_grown = world.proposer.config.tuning.times.round_trip_ms == 200;
        assert_eq!(has_grown, grows, "I26: the window with {narrow_links} narrow links");
    }
}

/// The simulator's seed 20271600942.
#[test]
fn i26_accepts_that_were_lost_with_a_connection_are_repeated_once_during_a_transfer() {
    let (mut world, ballot) = World::leading();
    let resent = |world: &mut World| accepts(&world.timer(Timer::Resend), acceptor(1));
    world.message(C7, propose(1, 1));
    world.step(|proposer, effects| proposer.on_transfer(acceptor(1), true, effects));
    assert!((0..3).all(|_| resent(&mut world).is_empty()), "an Accept in transit is repeated");

    world.step(|proposer, effects| proposer.on_link(acceptor(1), false, effects));
    world.message(C7, propose(2, 1));
    world.step(|proposer, effects| proposer.on_link(acceptor(1), true, effects));
    world.step(|proposer, effects| proposer.on_transfer(acceptor(1), true, effects));
    world.message(C7, propose(3, 1));

    // Slot 2 isn't due in the first round. Then it waits for the vote on the first batch.
    assert_eq!([(); 2].map(|()| resent(&mut world)), [vec![1], vec![]], "I26: the first batch");
    world.message(acceptor(1), accepted(ballot, &[1], 0));
    assert_eq!([(); 2].map(|()| resent(&mut world)), [vec![2], vec![]], "I26: the second batch");
}
