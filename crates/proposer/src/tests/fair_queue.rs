//! A8: the leader fills its window by deficit round robin over callers.

use synod_protocol::LeaseId;
use synod_protocol::command::{Call, Operation, SessionId, commands, count, encode_lease_ids, sign_batch};
use synod_protocol::rights::Actor;
use synod_protocol::transport::timeouts::RoundTrips;

use super::*;

/// A client's number, and for whom it signs. Clients 10 to 19 have one address.
type Caller = (u64, Option<Actor<&'static str>>);
const NOISY: Caller = (10, Some(Actor::User("noisy")));
const MODEST: Caller = (11, Some(Actor::User("modest")));
const DELETE: Operation<&[u8]> = Operation::Delete { key: b"k" };
const TXN: Operation<&[u8]> = Operation::Txn { body: b"" };

/// A leader whose window has so many slots of 4 commands.
fn leader(window_slots: u64) -> (World, Ballot) {
    proposer_with(Tuning { window_slots, ..tuning() }, 3).leading_with(&[])
}

/// Proposes so many calls. Their sequence numbers are the client's number, and the tag is `number`.
fn calls(world: &mut World, (client, actor): Caller, operation: Operation<&[u8]>, number: u64) -> Sent {
    let (mut batch, session) = (BatchBuilder::default(), SessionId { slot: Slot(1), position: 0 });
    for _ in 0..number {
        batch.push(&Command::Call(Call { session, sequence: client, lowest: 0, operation }));
    }
    let commands =
        actor.into_iter().fold(batch.finish().0, |batch, actor| sign_batch(&batch, actor).unwrap());
    world.proposer.intake.fair_queue.on_caller(ClientId(client), CallerId::Address((client / 10).into()));
    world.message(ClientId(client).into(), ToProposer::Propose(Propose { tag: number, commands }))
}

/// The values that got a slot.
fn values(sent: &Sent) -> impl Iterator<Item = Value> {
    accepts_in_full(sent, acceptor(1)).into_iter().flat_map(|accept| accept.entries).map(|entry| entry.value)
}

/// How many commands got a slot.
fn taken(sent: Sent) -> u32 {
    values(&sent).map(|value| count(&value).unwrap()).sum()
}

/// Gets these slots chosen, one by one. Returns the calls that get a slot meanwhile.
fn choose<T>(world: &mut World, ballot: Ballot, slots: u64, of: impl Fn(Call<'_>) -> T) -> Vec<T> {
    let mut found = Vec::new();
    for (slot, id) in (1..=slots).flat_map(|slot| [(slot, 1), (slot, 2)]) {
        for value in values(&world.message(acceptor(id), accepted(ballot, &[slot], 0))) {
            for command in commands(value.bytes()) {
                let Command::Call(call) = command.unwrap().unsigned().unwrap().1 else { panic!("no call") };
                found.push(of(call));
            }
        }
    }
    found
}

#[test]
fn i15_a_proposal_beyond_the_window_gets_its_turn_in_the_smallest_queue() {
    let tuning = Tuning { window_slots: 1, queue_bytes: 500, batch_bytes: 64, ..tuning() };
    let world = &mut proposer_with(tuning, 3).leading_with(&[]).0;
    assert!(taken(calls(world, MODEST, DELETE, 6)) > 0, "I15");
}

#[test]
fn a8_nobody_waits_while_the_window_has_space() {
    let world = &mut leader(999).0;
    for _ in 0..3 {
        assert_eq!(taken(calls(world, MODEST, DELETE, 1)), 1);
        assert_eq!(taken(calls(world, NOISY, DELETE, 1_000)), 1_000, "A8: the window has space");
    }
}

#[test]
fn a8_a_modest_user_address_or_gateway_overtakes_a_backlog() {
    let gateways = ((10, Some(Actor::Nobody)), (11, Some(Actor::Nobody)));
    for (noisy, modest) in [(NOISY, MODEST), ((10, None), MODEST), ((10, None), (20, None)), gateways] {
        let (mut world, ballot) = leader(1);
        assert_eq!(taken(calls(&mut world, modest, DELETE, 1)), 1);
        calls(&mut world, noisy, DELETE, 400);
        calls(&mut world, modest, DELETE, 1);
        let order = choose(&mut world, ballot, 101, |call| call.sequence);
        assert_eq!((order[0], order.len()), (modest.0, 401), "A8: it goes first, and no slot stays empty");
    }
}

#[test]
fn a8_two_backlogs_take_turns_and_a_keepalive_goes_first() {
    let (mut world, ballot) = leader(1);
    calls(&mut world, MODEST, DELETE, 1);
    calls(&mut world, NOISY, DELETE, 400);
    calls(&mut world, MODEST, DELETE, 100);
    calls(&mut world, NOISY, Operation::KeepAlive, 1);
    let order = choose(&mut world, ballot, 21, |call| (call.sequence, call.operation == DELETE));
    let noisy = Vec::from_iter(order.iter().filter(|(client, _)| *client == NOISY.0));
    assert!((36..=48).contains(&noisy.len()) && order.len() > 76, "A8: {order:?}");
    assert!(!noisy[0].1, "A8: the keepalive waits");
}

#[test]
fn a8_the_keepalives_of_a_lone_caller_go_first_too() {
    let (mut world, ballot) = leader(1);
    calls(&mut world, (10, None), DELETE, 100);
    calls(&mut world, (11, None), Operation::KeepAlive, 2);
    let order = choose(&mut world, ballot, 2, |call| call.sequence);
    assert_eq!(order[..2], [11, 11], "A8: the keepalives wait");
}

#[test]
fn a8_expensive_transactions_follow_the_learners_reports() {
    let world = &mut leader(999).0;
    let report = |world: &mut World, applied, cost| {
        let costs = Control::TxnCosts(Slot(applied), vec![(CallerId::of_actor(NOISY.1.unwrap()), cost)]);
        taken(world.step(|proposer, effects| proposer.on_control(L1, costs, effects).unwrap()))
    };
    assert_eq!(taken(calls(world, NOISY, TXN, 4)), 4);
    report(world, 0, u64::MAX);
    assert_eq!(taken(calls(world, NOISY, DELETE, 4)), 4, "A8: only transactions are limited");
    assert_eq!(taken(calls(world, NOISY, TXN, 20)), 2, "A8: two are in flight");
    assert_eq!(report(world, 2, u64::MAX), 0, "A8: their slot isn't applied");
    assert_eq!(report(world, 3, u64::MAX), 2);
    assert_eq!(taken(calls(world, MODEST, TXN, 3)), 3);
    assert_eq!(report(world, 4, 1), 16, "A8: they have become cheap");

    report(world, 4, u64::MAX);
    assert_eq!(taken(calls(world, NOISY, TXN, 9)), 2);
    (0..3).for_each(|_| drop(world.timer(Timer::Resend)));
    assert_eq!(world.proposer.intake.fair_queue.queued_bytes(), 0, "A8: the learner is gone");
}

#[test]
fn i14_only_the_caller_whose_queue_is_full_or_stale_gets_busy() {
    let is_busy = |sent: Sent| matches!(refusals(&sent)[..], [(_, ProposeRefusal::Busy { .. })]);
    let tuning = Tuning { window_slots: 1, queue_bytes: 100 << 10, ..tuning() };
    let world = &mut proposer_with(tuning, 3).leading_with(&[]).0;
    let queued = (0..999).take_while(|_| !is_busy(calls(world, NOISY, DELETE, 5))).count();
    assert!((60..80).contains(&queued), "I14: {queued} proposals wait");
    assert!(!is_busy(calls(world, MODEST, DELETE, 5)));
    (0..3).for_each(|_| drop(world.timer(Timer::Resend)));
    assert!(is_busy(calls(world, MODEST, DELETE, 5)) && !is_busy(calls(world, (20, None), DELETE, 5)));
}

#[test]
fn s9_a_proposal_that_has_begun_is_not_refused_when_its_leader_is_deposed() {
    let (mut world, ballot) = leader(1);
    assert_eq!(taken(calls(&mut world, NOISY, DELETE, 400)), 4);
    calls(&mut world, NOISY, DELETE, 2);
    let promised = Ballot { round: ballot.round + 1, proposer: ProposerId(2), ..ballot };
    let sent = world.message(acceptor(1), ToProposer::Nack { ballot, promised });
    assert!(
        matches!(refusals(&sent)[..], [(2, ProposeRefusal::NotLeader { .. })]),
        "S9: {:?}",
        refusals(&sent)
    );
}

/// The queue passes a proposal whole while the window has space, so the pipeline splits it.
#[test]
fn s9_a_drained_pipeline_names_only_proposals_without_a_slot() {
    let tuning = Tuning { batch_commands: 1, window_slots: 1, ..tuning() };
    let inheritance = safe_value::Inheritance {
        chosen: Slot::ZERO,
        entries: Vec::new(),
        next: Slot::FIRST,
        floor: Slot::FIRST,
    };
    let mut pipeline = Pipeline::new(Ballot::NONE, inheritance);
    for tag in 1..=2 {
        let ToProposer::Propose(Propose { commands, .. }) = propose(tag, 2) else { unreachable!() };
        pipeline.enqueue(C7, tag, &commands, count(&commands).unwrap(), &tuning).unwrap();
    }
    assert_eq!(pipeline.open_slots(&tuning, u64::MAX).len(), 1);
    assert_eq!(pipeline.drain_queue(), [(C7, 2)], "S9: proposal 1 is begun");
}

#[test]
fn d24_an_expiry_overtakes_no_renewal_and_other_leases_end() {
    let (mut world, ballot) = leader(1);
    let [held, dead] = [1, 2].map(|id| LeaseId(id.try_into().unwrap()));
    let expire = |world: &mut World| {
        let mut batch = BatchBuilder::default();
        [held, dead].into_iter().for_each(|lease| batch.push(&Command::Lapse { lease, renewed: Slot(1) }));
        world.message(L1, ToProposer::Propose(Propose { tag: 1, commands: batch.finish().0 }))
    };
    let expired = |sent: Sent| {
        let lease =
            |it: Option<Command<'_>>| if let Command::Lapse { lease, .. } = it? { Some(lease) } else { None };
        Vec::from_iter(values(&sent).flat_map(|it| Vec::from_iter(commands(it.bytes()).filter_map(lease))))
    };

    calls(&mut world, NOISY, DELETE, 20);
    calls(&mut world, NOISY, Operation::Renew { leases: &encode_lease_ids(&[held]) }, 1);
    let mut sent = expire(&mut world);
    for (slot, id) in (1..=9).flat_map(|slot| [(slot, 1), (slot, 2)]) {
        sent.extend(world.message(acceptor(id), accepted(ballot, &[slot], 0)));
    }
    assert_eq!(expired(sent), [dead], "D24: a lease ends while its renewal waits");

    world.timer(Timer::Resend);
    assert_eq!(expired(expire(&mut world)), [held, dead]);
}

#[test]
fn d24_on_slow_disks_a_new_leader_lets_retried_renewals_precede_expiries() {
    let (mut world, ballot) = leader(4);
    let syncs = RoundTrips { quorum_ms: 2_000, farthest_ms: 2_000 };
    world.proposer.on_times(Timeouts::on_disks(250, RoundTrips::default(), syncs));
    let expire = |world: &mut World| {
        let mut batch = BatchBuilder::default();
        batch.push(&Command::Lapse { lease: LeaseId(1.try_into().unwrap()), renewed: Slot(1) });
        taken(world.message(L1, ToProposer::Propose(Propose { tag: 1, commands: batch.finish().0 })))
    };
    assert_eq!(expire(&mut world), 0, "D24: an expiry overtakes the retry of a renewal");

    for _ in 0..4 {
        world.message(acceptor(1), accepted(ballot, &[], 0));
        world.message(acceptor(2), accepted(ballot, &[], 0));
        world.timer(Timer::Check);
    }
    assert_eq!(expire(&mut world), 1, "abandoned leases never expire");
}

#[test]
fn i27_on_slow_disks_expiries_wait_until_a_renewal_that_the_election_lost_is_resent() {
    let all_at = |ms| RoundTrips { quorum_ms: ms, farthest_ms: ms };
    let first_expiry_ms = |trip_ms, sync_ms| {
        let (mut world, ballot) = proposer_with(tuning(), 3).preparing(Ballot::NONE);
        world.proposer.on_times(Timeouts::on_disks(250, all_at(trip_ms), all_at(sync_ms)));
        world.message(acceptor(1), promise(ballot, 0, &[]));
        world.message(acceptor(2), promise(ballot, 0, &[]));

        // The disks recover, which doesn't shorten a timeout that a client has already started.
        world.proposer.on_times(Timeouts::new(250, all_at(trip_ms)));
        let mut led_ms = 0;
        loop {
            let mut batch = BatchBuilder::default();
            batch.push(&Command::Lapse { lease: LeaseId(1.try_into().unwrap()), renewed: Slot(1) });
            let expiry = ToProposer::Propose(Propose { tag: 1, commands: batch.finish().0 });
            if taken(world.message(L1, expiry)) > 0 {
                return led_ms;
            }
            assert!(led_ms < 20_000, "abandoned leases never expire");

            world.message(acceptor(1), accepted(ballot, &[], 0));
            world.message(acceptor(2), accepted(ballot, &[], 0));
            let Phase::Leading(leader) = &world.proposer.phase else { panic!("not leading") };
            led_ms += leader.check_ms();
            world.timer(Timer::Check);
        }
    };

    assert_eq!(first_expiry_ms(0, 0), 0, "quick disks delay no expiry");
    for (trip_ms, sync_ms) in [(0, 200), (0, 2_000), (900, 2_000)] {
        let client_timeout_ms = (1_000 + 4 * trip_ms) * 5 / 4 + 2 * sync_ms;
        let waited_ms = first_expiry_ms(trip_ms, sync_ms);
        assert!(waited_ms > client_timeout_ms + trip_ms, "I27: an expiry is accepted after {waited_ms} ms");
    }
}

#[test]
fn i27_a_successful_retry_shortens_the_wait_for_a_refused_renewal() {
    let lease = LeaseId(1.try_into().unwrap());
    let leases = encode_lease_ids(&[lease]);
    let rounds_until_expiry = |is_retried| {
        let tuning = Tuning { window_slots: 9, queue_bytes: 500, ..tuning() };
        let world = &mut proposer_with(tuning, 3).leading_with(&[]).0;
        assert_eq!(refusals(&calls(world, NOISY, Operation::Renew { leases: &leases }, 100)).len(), 1);
        if is_retried {
            assert_eq!(taken(calls(world, NOISY, Operation::Renew { leases: &leases }, 1)), 1);
        }

        (1..20).find(|_| {
            world.timer(Timer::Resend);
            let mut batch = BatchBuilder::default();
            batch.push(&Command::Lapse { lease, renewed: Slot(1) });
            taken(world.message(L1, ToProposer::Propose(Propose { tag: 1, commands: batch.finish().0 }))) > 0
        })
    };
    assert_eq!(rounds_until_expiry(false), Some(10), "D24: an expiry overtakes a retry");
    assert_eq!(rounds_until_expiry(true), Some(2), "I27: an abandoned lease lives on");
}
