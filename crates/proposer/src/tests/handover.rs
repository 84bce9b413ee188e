//! Handovers: their steps, and when a leader gives way by itself.

use synod_protocol::transport::timeouts::RoundTrips;
use synod_protocol::{Fitness, Location, MoveReply};
use synod_protocol::{Pace, Placement};

use super::*;
use crate::election::pre_vote::Precedence;

mod lasting;

const P2: ProposerId = ProposerId(2);
const P3: ProposerId = ProposerId(3);
/// The ballot of another leader.
const THEIRS: Ballot = Ballot { round: 5, proposer: P2, life: 1 };

/// The messages of a step, its notes through a1, and its replies to the operator.
#[derive(Debug, Default)]
struct Output(Sent, Vec<(ProposerId, HandoverNote)>, Vec<MoveReply>);

fn three_proposers() -> World {
    let mut first = roster(3, 1);
    first.addresses.extend([P2, P3].map(|id| (id.into(), format!("{id}:1"))));
    proposer_of(tuning(), first)
}

/// A candidate that reaches all three acceptors and the learner.
fn fitness(priority: u32, delay_ms: u64) -> Fitness {
    let mut fitness = Fitness::default();
    (fitness.priority, fitness.peers, fitness.delay_ms) = (priority, 4, delay_ms);
    fitness
}

fn terminate(proposer: &mut Proposer, effects: &mut Out) {
    proposer.on_event(Event::Stop, effects);
}

impl World {
    fn run(&mut self, event: impl FnOnce(&mut Proposer, &mut Out)) -> Output {
        let mut effects = Out::default();
        event(&mut self.proposer, &mut effects);
        self.proposer.end_of_batch(&mut effects);
        let Ok(released) = effects.release(&mut NothingToPersist);
        let mut output = Output(released.messages, Vec::new(), Vec::new());
        for (to, control) in released.controls {
            match control {
                Control::Relay(peer, note) if to == acceptor(1) => output.1.push((peer, note)),
                Control::LeaderMoved(reply) => output.2.push(reply),
                _ => {}
            }
        }
        output
    }

    fn note(&mut self, from: ProposerId, note: HandoverNote) -> Output {
        self.run(|it, effects| it.on_control(acceptor(1), Control::Relay(from, note), effects).unwrap())
    }

    fn request(&mut self, to: Option<ProposerId>) -> Output {
        self.run(|it, effects| it.on_control(C7, Control::MoveLeader(to), effects).unwrap())
    }

    fn fire(&mut self, timer: Timer) -> Output {
        self.run(|it, effects| it.on_timer(timer, effects))
    }

    /// Follows p2, and reaches everybody.
    fn following(mut self) -> World {
        self.message(L1, subscribe(1));
        self.timer(Timer::Probe);
        for id in 1..=3 {
            self.message(acceptor(id), reply(self.proposer.election.last_probe(), THEIRS, false));
        }
        self
    }

    /// Leads with this lag beside the candidate p2, for up to 1,000 ticks. Returns after how many
    /// it offers the lead. p2 then refuses.
    fn ticks_until_offer(&mut self, lag_ms: u64, candidate: impl Fn(u64) -> Fitness) -> Option<u64> {
        let ticks = (1..=1_000).find(|tick| {
            self.note(P2, HandoverNote::Candidate(candidate(*tick)));
            self.proposer.on_event(Event::Pace(Pace::new(lag_ms, 0)), &mut Out::default());
            !self.fire(Timer::Succession).1.is_empty()
        });
        self.note(P2, HandoverNote::Withdraw);
        ticks
    }
}

fn leader() -> (World, Ballot) {
    let (mut world, ballot) = three_proposers().leading_with(&[]);
    (1..=3).for_each(|id| drop(world.message(acceptor(id), accepted(ballot, &[], 0))));
    (world, ballot)
}

fn redirect(tag: u64, to: ProposerId) -> Vec<(u64, ProposeRefusal)> {
    vec![(tag, ProposeRefusal::NotLeader { leader: Some(to) })]
}

#[test]
fn s9_a_leader_serves_until_its_successor_is_ready_and_refuses_only_what_has_no_slot() {
    let (mut world, ballot) = leader();
    assert_eq!(world.request(Some(P2)).1, [(P2, HandoverNote::Offer(ballot))]);
    assert_eq!(world.request(Some(P3)).2, [MoveReply::Busy]);
    let opened = [1, 2, 3].map(|tag| accepts(&world.message(C7, propose(tag, 1)), acceptor(1)));
    assert_eq!(opened, [vec![1], vec![2], vec![]], "the window has two slots");
    assert!(world.note(P3, HandoverNote::Ready(ballot)).1.is_empty(), "p3 wasn't asked");
    let Output(sent, notes, _) = world.note(P2, HandoverNote::Ready(ballot));
    assert_eq!(notes, [(P2, HandoverNote::TakeOver { ballot, delay_ms: 0 })]);
    assert_eq!(refusals(&sent), redirect(3, P2));
    assert_eq!(refusals(&world.message(C7, propose(4, 1))), redirect(4, P2));
    world.message(acceptor(1), accepted(ballot, &[1, 2], 0));
    assert_eq!(streamed(&world.message(acceptor(2), accepted(ballot, &[1, 2], 0))), [(1, 2)]);
    let nack = ToProposer::Nack { ballot, promised: THEIRS };
    let replies = world.run(|it, effects| it.on_message(acceptor(1), nack, effects).unwrap()).2;
    assert_eq!(replies, [MoveReply::Moved(P2)]);
}

#[test]
fn a_leader_that_stops_asks_the_best_candidate_first_and_serves_again_if_none_takes_over() {
    let (mut world, ballot) = leader();
    world.note(P2, HandoverNote::Candidate(fitness(0, 0)));
    world.note(P3, HandoverNote::Candidate(fitness(1, 0)));
    assert_eq!(world.run(terminate).1, [(P3, HandoverNote::Offer(ballot))]);
    assert_eq!(world.fire(Timer::Handover).1, [(P2, HandoverNote::Offer(ballot))]);
    world.note(P2, HandoverNote::Ready(ballot));
    assert!(world.proposer.report().delays_stop);
    world.fire(Timer::Handover);
    assert!(!world.proposer.report().delays_stop);
    assert_eq!(accepts(&world.message(C7, propose(1, 1)), acceptor(1)), [1]);
}

#[test]
fn a_leader_that_stops_finds_a_successor_if_it_is_new_or_the_first_one_stops_too() {
    let (mut world, ballot) = leader();
    assert_eq!(world.run(terminate).1, [(P2, HandoverNote::Offer(ballot))]);
    world.note(P2, HandoverNote::Ready(ballot));
    assert_eq!(world.note(P2, HandoverNote::Withdraw).1, [(P3, HandoverNote::Offer(ballot))]);

    let (mut world, ballot) = leader();
    world.request(Some(P2));
    world.run(terminate);
    assert_eq!(world.fire(Timer::Handover).1, [(P3, HandoverNote::Offer(ballot))]);

    let (mut world, _) = leader();
    (0..10).for_each(|_| drop(world.fire(Timer::Succession)));
    world.run(terminate);
    assert!(!world.proposer.report().delays_stop, "the others have had time to report");
}

#[test]
fn only_a_proposer_with_the_links_of_the_leader_counts_for_the_loss_of_a_site() {
    let ((mut world, _), mut half_connected) = (leader(), fitness(0, 0));
    half_connected.peers -= 1;
    world.note(P2, HandoverNote::Candidate(half_connected));
    world.note(P3, HandoverNote::Candidate(fitness(0, 0)));
    let usable = world.proposer.report().usable_members.unwrap();
    assert_eq!([P2, P3].map(|id| usable.contains(&id.into())), [false, true]);
}

#[test]
fn a_successor_holds_proposals_through_phase_1_and_campaigns_once() {
    let mut world = three_proposers().following();
    assert_eq!(world.note(P2, HandoverNote::Offer(THEIRS)).1, [(P2, HandoverNote::Ready(THEIRS))]);
    assert_eq!(world.message(C7, propose(1, 1)), []);
    let take_over = HandoverNote::TakeOver { ballot: THEIRS, delay_ms: 0 };
    assert_eq!(world.note(P2, take_over).0.len(), 3, "Prepares");
    assert_eq!(world.note(P2, take_over).0, [], "a copy through another acceptor");
    let ballot = world.proposer.election.highest_ballot();
    world.message(acceptor(1), promise(ballot, 0, &[]));
    assert_eq!(accepts(&world.message(acceptor(2), promise(ballot, 0, &[])), acceptor(1)), [1]);
}

#[test]
fn i27_a_successor_on_slow_disks_does_not_wait_for_lost_renewals() {
    let mut world = three_proposers().following();
    let syncs = RoundTrips { quorum_ms: 2_000, farthest_ms: 2_000 };
    world.proposer.on_times(Timeouts::on_disks(250, RoundTrips::default(), syncs));
    world.note(P2, HandoverNote::TakeOver { ballot: THEIRS, delay_ms: 0 });

    // The successor stops holding proposals before the slow disks have promised.
    world.fire(Timer::Handover);
    let ballot = world.proposer.election.highest_ballot();
    (1..=2).for_each(|id| drop(world.message(acceptor(id), promise(ballot, 0, &[]))));
    assert!(matches!(world.proposer.phase, Phase::Leading(_)));

    for _ in 0..3 {
        (1..=2).for_each(|id| drop(world.message(acceptor(id), accepted(ballot, &[], 0))));
        world.timer(Timer::Check);
    }
    let waits = world.proposer.intake.write_stall.awaits_retries(world.proposer.config.tuning.times);
    assert!(!waits, "I27: frequent handovers would keep an abandoned lease alive");
}

/// Found by the simulator, with seed 99902862.
#[test]
fn i24_a_proposer_whose_prepares_were_lost_succeeds_the_leader_of_a_lower_ballot() {
    let mut world = three_proposers().following();
    let take_over = HandoverNote::TakeOver { ballot: THEIRS, delay_ms: 0 };
    world.note(P2, take_over);
    let lost = world.proposer.election.highest_ballot();
    world.run(|it, effects| it.on_timer(Timer::PrepareTimeout, effects));

    let mut world = world.following();
    assert_eq!(world.fire(Timer::Succession).1, [(P2, HandoverNote::Candidate(fitness(0, 0)))]);
    world.note(P2, take_over);
    assert!(world.proposer.election.highest_ballot() > lost, "S5");
}

/// Found by the simulator, with seed 20272003163. The leader can't reach a1, so it never learns
/// that a1 has promised a higher ballot.
#[test]
fn i26_a_candidate_reports_to_the_leader_although_an_acceptor_has_promised_a_lost_ballot() {
    let lost = Ballot { round: THEIRS.round + 1, proposer: P3, life: 1 };
    let reports = |replies: &[(Ballot, bool)]| {
        let mut world = three_proposers();
        world.message(L1, subscribe(1));
        world.timer(Timer::Probe);
        for (id, (promised, silent)) in (1..).zip(replies) {
            world.message(acceptor(id), reply(world.proposer.election.last_probe(), *promised, *silent));
        }
        Vec::from_iter(world.fire(Timer::Succession).1.into_iter().map(|(to, _)| to))
    };

    assert_eq!(reports(&[(lost, true), (THEIRS, false), (THEIRS, false)]), [P2], "I26");
    assert_eq!(reports(&[(lost, true), (THEIRS, false)]), [P2], "I26: a3 is out of reach");

    // If the higher ballot may have won, the acceptor that still hears p2 is the one that lags.
    assert_eq!(reports(&[(lost, false), (THEIRS, false), (THEIRS, false)]), [P3]);
    assert_eq!(reports(&[(lost, true), (lost, true), (THEIRS, false)]), [P3]);
}

#[test]
fn a_successor_releases_what_it_holds_and_refuses_the_lead_without_a_quorum() {
    let mut world = three_proposers().following();
    world.note(P2, HandoverNote::Offer(THEIRS));
    world.message(C7, propose(1, 1));
    assert_eq!(refusals(&world.fire(Timer::Handover).0), redirect(1, P2));
    let notes: Vec<_> = (0..20).flat_map(|_| world.fire(Timer::Succession).1).map(|(_, note)| note).collect();
    let candidacy = HandoverNote::Candidate(fitness(0, 0));
    assert_eq!(notes, [candidacy, candidacy, HandoverNote::Withdraw], "the acceptors have fallen silent");
    assert_eq!(world.note(P2, HandoverNote::Offer(THEIRS)).1, [(P2, HandoverNote::Withdraw)]);
    assert_eq!(world.note(P2, HandoverNote::TakeOver { ballot: THEIRS, delay_ms: 0 }).0, []);
}

#[test]
fn a_higher_priority_gets_the_lead_only_while_healthy_and_waits_longer_each_time() {
    let (mut world, _) = leader();
    assert_eq!(world.ticks_until_offer(0, |_| fitness(0, 0)), None);
    assert_eq!(world.ticks_until_offer(0, |tick| fitness(1, if tick % 40 == 0 { 90 } else { 0 })), None);
    let mut half_connected = fitness(1, 0);
    half_connected.peers -= 1;
    assert_eq!(world.ticks_until_offer(0, |_| half_connected), None);
    let waits = [(); 3].map(|()| world.ticks_until_offer(0, |_| fitness(1, 0)));
    assert_eq!(waits, [Some(50), Some(100), Some(200)]);
    (0..3).for_each(|_| _ = world.ticks_until_offer(0, |_| fitness(0, 0)));
    assert_eq!(world.ticks_until_offer(0, |_| fitness(1, 0)), Some(50), "calm has reset the wait");
}

#[test]
fn returns_to_a_higher_priority_delay_neither_an_operator_nor_a_slow_leader() {
    let (mut world, _) = leader();
    (0..3).for_each(|_| _ = world.ticks_until_offer(0, |_| fitness(1, 0)));
    assert!(world.ticks_until_offer(45, |_| fitness(0, 0)).is_some_and(|ticks| ticks < 30));
    world.proposer.on_event(Event::Placement(&Placement::default()), &mut Out::default());
    assert_eq!(world.ticks_until_offer(0, |_| fitness(1, 0)), Some(50));
}

#[test]
fn a_leader_whose_priority_falls_waits_for_the_new_priorities_of_the_others() {
    let (mut world, _) = leader();
    world.proposer.on_event(
        Event::Placement(&[(ProposerId(1).into(), Location::new(None, Some(1)))].into_iter().collect()),
        &mut Out::default(),
    );
    for _ in 0..100 {
        world.note(P2, HandoverNote::Candidate(fitness(1, 0)));
        world.fire(Timer::Succession);
    }
    world.proposer.on_event(Event::Placement(&Placement::default()), &mut Out::default());
    assert_eq!(world.ticks_until_offer(0, |tick| fitness(u32::from(tick < 5), 0)), None);
}

#[test]
fn a_slow_leader_gives_way_unless_all_are_slow_or_its_own_traffic_fills_the_link() {
    let with_round_trip = |round_trip_ms| {
        let (mut world, _) = leader();
        world.proposer.on_times(Timeouts { round_trip_ms, ..Timeouts::default() });
        world
    };
    assert_eq!(leader().0.ticks_until_offer(45, |_| fitness(0, 1)), Some(20));
    assert_eq!(leader().0.ticks_until_offer(45, |_| fitness(0, 30)), None);
    assert_eq!(leader().0.ticks_until_offer(10, |_| fitness(0, 0)), None);
    assert_eq!(with_round_trip(200).ticks_until_offer(0, |_| fitness(0, 1)), Some(20));
    let mut far = fitness(0, 0);
    far.usual_ms = 180;
    assert_eq!(with_round_trip(200).ticks_until_offer(0, |_| far), None);
    let mut busy = with_round_trip(200);
    busy.proposer.config.tuning.batch_commands = 10_000;
    busy.message(C7, propose(1, 2_000));
    assert_eq!(busy.ticks_until_offer(0, |_| fitness(0, 1)), None);
}

#[test]
fn the_successor_of_a_slow_leader_keeps_the_lead_if_it_is_slow_too() {
    let successor = || {
        let mut world = three_proposers().following();
        world.note(P2, HandoverNote::TakeOver { ballot: THEIRS, delay_ms: 90 });
        let ballot = world.proposer.election.highest_ballot();
        (1..=2).for_each(|id| drop(world.message(acceptor(id), promise(ballot, 0, &[]))));
        world
    };
    assert_eq!(successor().ticks_until_offer(45, |_| fitness(1, 0)), None);
    assert_eq!(successor().ticks_until_offer(0, |_| fitness(1, 0)), Some(100));
    let mut quick_at_first = successor();
    (0..20).for_each(|_| drop(quick_at_first.fire(Timer::Succession)));
    assert!(quick_at_first.ticks_until_offer(45, |_| fitness(0, 0)).is_some());
}

#[test]
fn the_best_of_the_remaining_proposers_campaigns_first() {
    let precedence = |priorities: [u32; 3]| {
        let mut proposer = three_proposers().proposer;
        let location = |(id, priority)| (ProposerId(id).into(), Location::new(None, Some(priority)));
        proposer
            .on_event(Event::Placement(&(1..).zip(priorities).map(location).collect()), &mut Out::default());
        proposer.handover.precedence(ProposerId(1), THEIRS, &proposer.rosters)
    };
    let expected = [Precedence::Equal, Precedence::First, Precedence::Equal, Precedence::Last];
    assert_eq!([[0, 0, 0], [1, 2, 0], [0, 1, 0], [0, 0, 1]].map(precedence), expected);
}
