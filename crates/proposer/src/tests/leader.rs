//! Past Phase 1: votes, batches, limits, resending, catch-up, learners, stepping down.

use super::*;

#[test]
fn s6_a_slot_is_chosen_by_distinct_votes_of_this_ballot_alone() {
    let (mut world, ballot) = World::leading();
    world.message(C7, propose(1, 1));
    let other = Ballot { round: ballot.round + 1, ..ballot };
    world.message(acceptor(1), accepted(ballot, &[1], 0));
    world.message(acceptor(1), accepted(ballot, &[1], 0));
    world.message(acceptor(2), accepted(other, &[1], 0));
    assert_eq!(world.chosen(), 0);
    let sent = world.message(acceptor(2), accepted(ballot, &[1], 0));
    assert_eq!((world.chosen(), streamed(&sent)), (1, vec![(1, 1)]));
    let sent = world.message(acceptor(3), accepted(ballot, &[1], 0));
    assert_eq!(streamed(&sent), Vec::new(), "a quorum is reached once");
}

#[test]
fn s7_slots_are_streamed_in_order_whatever_the_order_of_votes() {
    let (mut world, ballot) = World::leading();
    world.message(C7, propose(1, 1));
    world.message(C7, propose(2, 1));
    for id in [1, 2] {
        assert_eq!(streamed(&world.message(acceptor(id), accepted(ballot, &[2], 0))), Vec::new());
    }
    world.message(acceptor(3), accepted(ballot, &[1], 0));
    assert_eq!(streamed(&world.message(acceptor(2), accepted(ballot, &[1], 0))), vec![(1, 2)]);
}

#[test]
fn batches_form_while_the_window_is_full() {
    let by_bytes = Tuning { batch_commands: 99, batch_bytes: batch(4).len() as u64, ..tuning() };
    for tuning in [tuning(), by_bytes] {
        let (mut world, ballot) = proposer_with(tuning, 3).leading_with(&[]);
        for tag in 1..=7 {
            let sent = world.message(C7, propose(tag, 1));
            let expected: Vec<u64> = if tag <= 2 { vec![tag] } else { Vec::new() };
            assert_eq!(accepts(&sent, acceptor(1)), expected, "two slots fit the window");
        }
        world.message(acceptor(1), accepted(ballot, &[1], 0));
        let sent = world.message(acceptor(2), accepted(ballot, &[1], 0));
        let [accept] = accepts_in_full(&sent, acceptor(1)).try_into().unwrap();
        assert_eq!((accept.chosen, accept.entries.len()), (Slot(1), 1));
        assert_eq!(synod_protocol::command::count(&accept.entries[0].value), Some(4), "at most a batch");
    }
}

#[test]
fn a_large_proposal_is_cut_into_batches() {
    let (mut world, ballot) = World::leading();
    let sent = world.message(C7, propose(1, 9));
    let counts: Vec<_> = accepts_in_full(&sent, acceptor(1))
        .iter()
        .flat_map(|accept| accept.entries.iter().map(|entry| synod_protocol::command::count(&entry.value)))
        .collect();
    assert_eq!(counts, vec![Some(4), Some(4)]);
    world.message(C7, propose(2, 1));
    let promised = Ballot { round: ballot.round + 1, ..ballot };
    let refused = refusals(&world.message(acceptor(1), ToProposer::Nack { ballot, promised }));
    let tags: Vec<u64> = refused.iter().map(|(tag, _)| *tag).collect();
    assert_eq!(tags, [2], "S9: a part of the first proposal has slots, and may be chosen");
}

#[test]
fn a_full_queue_is_busy_and_a_malformed_proposal_is_refused() {
    let tuning = Tuning { queue_bytes: batch(3).len() as u64, ..tuning() };
    let (mut world, _) = proposer_with(tuning, 3).leading_with(&[]);
    (1..=2).for_each(|tag| assert_eq!(refusals(&world.message(C7, propose(tag, 1))), Vec::new()));
    assert_eq!(refusals(&world.message(C7, propose(3, 3))), Vec::new());
    let busy = ProposeRefusal::Busy { retry_ms: Tuning::default().times.busy_retry_ms };
    assert_eq!(refusals(&world.message(C7, propose(4, 1))), vec![(4, busy)]);
    let malformed = ToProposer::Propose(Propose { tag: 5, commands: Value::new(vec![9, 0, 0].into()) });
    assert_eq!(refusals(&world.message(C7, malformed)), vec![(5, ProposeRefusal::Malformed)]);
}

/// The simulator's seed 20271706799.
#[test]
fn i15_an_overloaded_queue_stays_busy_between_slow_slots() {
    let (mut world, ballot) = World::leading();
    let mut tag = 0;
    let mut is_refused = |world: &mut World| {
        tag += 1;
        !refusals(&world.message(ClientId(tag).into(), propose(tag, 1))).is_empty()
    };
    let choose = |world: &mut World, slot: u64| {
        [1, 2].into_iter().for_each(|id| drop(world.message(acceptor(id), accepted(ballot, &[slot], 0))));
    };
    let wait = |world: &mut World, rounds: u64| (0..rounds).for_each(|_| drop(world.timer(Timer::Resend)));

    (0..40).for_each(|_| assert!(!is_refused(&mut world)));
    wait(&mut world, 1_000_u64.div_ceil(Tuning::default().times.resend_ms));
    assert!(!is_refused(&mut world), "a stall is taken for an overload");

    choose(&mut world, 1);
    wait(&mut world, 1);
    assert!(is_refused(&mut world));
    wait(&mut world, 1);
    assert!(is_refused(&mut world), "I15: the queue grows while no slot opens");

    (2..=11).for_each(|slot| choose(&mut world, slot));
    assert!(!is_refused(&mut world), "the overload outlasts the queue");
}

#[test]
fn a_queue_that_needs_more_than_two_resend_rounds_is_busy() {
    let (mut world, ballot) = World::leading();
    let mut tag = 0;
    let mut offer = |world: &mut World| {
        tag += 1;
        // Each caller stays within its share of the fair queue.
        refusals(&world.message(ClientId(tag).into(), propose(tag, 1))).len()
    };
    let choose = |world: &mut World, slots: &[u64]| {
        [1, 2].into_iter().for_each(|id| drop(world.message(acceptor(id), accepted(ballot, slots, 0))));
    };
    // Two slots take a command each; the rest waits. No slot gets free, so the queue isn't called
    // too long.
    (0..40).for_each(|_| assert_eq!(offer(&mut world), 0));
    (0..3).for_each(|_| drop(world.timer(Timer::Resend)));
    assert_eq!(offer(&mut world), 0);
    // One slot of four commands is chosen in a round, while far more than eight commands wait.
    choose(&mut world, &[1]);
    world.timer(Timer::Resend);
    assert_eq!(offer(&mut world), 1);
    // At sixteen commands a round, the waiting ones are soon through.
    (2..=5).for_each(|slot| choose(&mut world, &[slot]));
    world.timer(Timer::Resend);
    assert_eq!(offer(&mut world), 0);
}

#[test]
fn stepping_down_refuses_queued_proposals_but_none_in_flight() {
    let (mut world, ballot) = World::leading();
    (1..=4).for_each(|tag| drop(world.message(C7, propose(tag, 1))));
    let higher = Ballot { round: ballot.round + 3, proposer: ProposerId(2), life: 1 };
    let sent = world.message(acceptor(1), ToProposer::Nack { ballot, promised: higher });
    let reason = ProposeRefusal::NotLeader { leader: Some(ProposerId(2)) };
    assert_eq!(refusals(&sent), vec![(3, reason), (4, reason)]);
    assert_eq!(refusals(&world.message(C7, propose(5, 1))), vec![(5, reason)]);
}

#[test]
fn a_refusal_of_an_earlier_ballot_is_stale() {
    let (mut world, ballot) = World::leading();
    let earlier = Ballot { round: 0, ..ballot };
    let higher = Ballot { round: ballot.round + 3, ..ballot };
    world.message(acceptor(1), ToProposer::Nack { ballot: earlier, promised: higher });
    world.message(acceptor(1), ToProposer::Nack { ballot, promised: ballot });
    assert!(matches!(world.proposer.phase, Phase::Leading(_)));
}

#[test]
fn unanswered_accepts_are_retransmitted_in_the_same_ballot() {
    let (mut world, ballot) = World::leading();
    world.message(C7, propose(1, 1));
    world.message(acceptor(1), accepted(ballot, &[1], 0));
    assert_eq!(accepts(&world.timer(Timer::Resend), acceptor(2)), Vec::<u64>::new(), "just sent");
    let sent = world.timer(Timer::Resend);
    assert_eq!(accepts(&sent, acceptor(1)), Vec::<u64>::new());
    assert_eq!(accepts(&sent, acceptor(2)), vec![1]);
    assert!(accepts_in_full(&sent, acceptor(3)).iter().all(|accept| accept.ballot == ballot));
}

#[test]
fn a_leader_steps_down_without_a_quorum_but_not_for_want_of_learners() {
    let (mut world, ballot) = World::leading();
    world.message(acceptor(1), accepted(ballot, &[], 0));
    world.message(acceptor(2), accepted(ballot, &[], 0));
    world.timer(Timer::Check);
    assert!(matches!(world.proposer.phase, Phase::Leading(_)));
    world.message(acceptor(1), accepted(ballot, &[], 0));
    world.timer(Timer::Check);
    assert!(matches!(world.proposer.phase, Phase::PreVote(_)), "one of three isn't a quorum");

    let (mut world, ballot) = World::leading();
    world.step(|proposer, effects| proposer.on_link(L1, false, effects));
    for check in 1..=9 {
        assert!(matches!(world.proposer.phase, Phase::Leading(_)), "check {check}");
        world.message(acceptor(1), accepted(ballot, &[], 0));
        world.message(acceptor(2), accepted(ballot, &[], 0));
        world.timer(Timer::Check);
    }
}

/// a1 and a2 have voted for slots 1 and 2, and hold them; a3 has voted on nothing.
fn with_a_laggard() -> (World, Ballot) {
    let (mut world, ballot) = World::leading();
    for tag in 1..=2 {
        world.message(C7, propose(tag, 1));
    }
    for id in [1, 2] {
        world.message(acceptor(id), accepted(ballot, &[1, 2], 0));
    }
    world.timer(Timer::Heartbeat);
    for (id, held) in [(1, 2), (2, 2), (3, 0)] {
        world.message(acceptor(id), accepted(ballot, &[], held));
    }
    (world, ballot)
}

#[test]
fn an_acceptor_that_missed_slots_is_caught_up_from_memory() {
    let (mut world, ballot) = with_a_laggard();
    world.timer(Timer::Heal);
    assert_eq!(
        accepts(&world.timer(Timer::Heal), acceptor(3)),
        Vec::<u64>::new(),
        "its answer may be on the way"
    );
    let sent = world.timer(Timer::Heal);
    assert_eq!((accepts(&sent, acceptor(3)), accepts(&sent, acceptor(1))), (vec![1, 2], Vec::new()));
    assert!(accepts_in_full(&sent, acceptor(3)).iter().all(|accept| accept.ballot == ballot));
    assert_eq!(accepts(&world.timer(Timer::Heal), acceptor(3)), Vec::<u64>::new(), "one batch is under way");
    world.message(acceptor(3), accepted(ballot, &[1, 2], 2));
    (0..9).for_each(|_| assert_eq!(accepts(&world.timer(Timer::Heal), acceptor(3)), Vec::<u64>::new()));
}

#[test]
fn i27_an_acceptor_is_caught_up_while_a_slow_sync_explains_its_silence() {
    use synod_protocol::transport::timeouts::RoundTrips;

    for (sync_ms, periods, is_caught_up) in [(0, 4, false), (1_000, 4, true), (1_000, 20, false)] {
        let (mut world, ballot) = with_a_laggard();
        let syncs = RoundTrips { quorum_ms: 0, farthest_ms: sync_ms };
        world.proposer.on_times(Timeouts::on_disks(250, RoundTrips::default(), syncs));
        for _ in 0..periods {
            world.message(acceptor(1), accepted(ballot, &[], 2));
            world.message(acceptor(2), accepted(ballot, &[], 2));
            world.timer(Timer::Check);
        }

        let resends = (0..3).any(|_| !accepts(&world.timer(Timer::Heal), acceptor(3)).is_empty());
        assert_eq!(resends, is_caught_up, "I27: syncs of {sync_ms} ms, silent for {periods} periods");
    }
}

#[test]
fn an_acceptor_is_caught_up_with_values_fetched_from_another() {
    let votes = [];
    let (mut world, ballot) = proposer_with(tuning(), 3).preparing(Ballot::NONE);
    world.message(acceptor(1), promise(ballot, 2, &votes));
    world.message(acceptor(2), promise(ballot, 0, &votes));
    world.message(acceptor(1), accepted(ballot, &[], 2));
    world.message(acceptor(2), accepted(ballot, &[], 0));
    let fetches = |sent: &Sent| -> Vec<(NodeId, u64)> {
        let fetch = |(to, message): &(NodeId, Message)| match message {
            Message::Acceptor(ToAcceptor::Fetch(fetch)) => Some((*to, fetch.first.0)),
            _ => None,
        };
        sent.iter().filter_map(fetch).collect()
    };
    let asked = (0..3).map(|_| world.timer(Timer::Heal)).flat_map(|sent| fetches(&sent)).collect::<Vec<_>>();
    assert_eq!(asked, vec![(acceptor(1), 1)], "asked once, of the one that holds it");
    let fetched = |first: u64| {
        ToProposer::Fetched(Fetched {
            first: Slot(first),
            values: vec![batch(1), batch(2)],
            held: Slot(2),
            floor: Slot(1),
        })
    };
    world.message(acceptor(2), fetched(1));
    assert_eq!(
        accepts(&world.timer(Timer::Heal), acceptor(2)),
        Vec::<u64>::new(),
        "not from whom it was asked"
    );
    world.message(acceptor(1), fetched(1));
    assert_eq!(accepts(&world.timer(Timer::Heal), acceptor(2)), vec![1, 2]);
}

#[test]
fn phase_1_runs_again_when_no_active_acceptor_holds_a_chosen_value() {
    let (mut world, ballot) = proposer_with(tuning(), 3).preparing(Ballot::NONE);
    world.message(acceptor(1), promise(ballot, 2, &[]));
    world.message(acceptor(2), promise(ballot, 0, &[]));
    let max_ticks = tuning().times.election_timeout_ms / tuning().times.heal_ms + 8;
    let mut prepared = None;
    for _ in 0..max_ticks {
        world.message(acceptor(2), accepted(ballot, &[], 0));
        world.message(acceptor(3), accepted(ballot, &[], 0));
        let sent = world.timer(Timer::Heal);
        prepared = sent.iter().find_map(|(_, message)| match message {
            Message::Acceptor(ToAcceptor::Prepare { ballot, .. }) => Some(*ballot),
            _ => None,
        });
        if prepared.is_some() {
            break;
        }
    }
    assert!(prepared.is_some_and(|again| again.round > ballot.round), "S5: {prepared:?} after {ballot:?}");
}

#[test]
fn settle_fills_with_noops_a_window_at_a_time() {
    let (mut world, ballot) = World::leading();
    let beyond = || ToProposer::Settle { slot: Slot(1 + tuning().window_slots) };
    let sent = world.message(L1, beyond());
    let entries: Vec<_> =
        accepts_in_full(&sent, acceptor(1)).into_iter().flat_map(|accept| accept.entries).collect();
    assert!(entries.len() == 2 && entries.iter().all(|entry| entry.value.is_noop()));
    for settled in [beyond(), ToProposer::Settle { slot: Slot(2) }] {
        assert_eq!(accepts(&world.message(L1, settled), acceptor(1)), Vec::<u64>::new());
    }
    (1..=3).for_each(|id| drop(world.message(acceptor(id), accepted(ballot, &[1, 2], 0))));
    assert_eq!(accepts(&world.message(L1, beyond()), acceptor(1)), [3]);
}

#[test]
fn a_subscriber_gets_the_retained_values_from_its_next_slot_on() {
    let (mut world, _) = with_a_laggard();
    assert_eq!(streamed(&world.message(L1, subscribe(2))), vec![(2, 1)]);
    assert_eq!(streamed(&world.message(L1, subscribe(3))), Vec::new());
}

#[test]
fn i14_a_learner_that_is_far_behind_gets_as_much_at_once_as_one_message_may_hold() {
    let chunk_bytes = 2 * batch(1).len() as u64;
    let (mut world, ballot) = proposer_with(Tuning { chunk_bytes, ..tuning() }, 3).leading_with(&[]);
    for slot in 1..=6 {
        world.message(C7, propose(slot, 1));
        (1..=2).for_each(|id| drop(world.message(acceptor(id), accepted(ballot, &[slot], 0))));
    }
    assert_eq!(streamed(&world.message(NodeId::Learner(LearnerId(2)), subscribe(1))), [(1, 2)]);
}
