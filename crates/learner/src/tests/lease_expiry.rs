//! Leases that aren't renewed in time.

use std::num::NonZeroU64;

use synod_protocol::command::encode_lease_ids;
use synod_protocol::message::{KeyRange, QueryKind, QueryReply, QueryResult, RangeQuery};
use synod_protocol::transport::timeouts::{RoundTrips, Timeouts};
use synod_protocol::txn::{Action, Txn};
use synod_protocol::{Control, LeaseId, Revision};

use super::*;

const LEASE: LeaseId = LeaseId(NonZeroU64::MIN);

fn call(session: SessionId, sequence: u64, operation: Operation<&[u8]>) -> Value {
    batch(&[Command::Call(Call { session, sequence, lowest: 1, operation })])
}

/// The commands that were proposed.
fn proposed(sent: &Sent) -> Vec<Value> {
    let propose = |(_, message): &(NodeId, Message)| match message {
        Message::Proposer(ToProposer::Propose(propose)) => Some(propose.commands.clone()),
        _ => None,
    };
    sent.iter().filter_map(propose).collect()
}

/// A learner with a lease of a second, granted at slot 2, and a key of it.
fn granted() -> (Driver, SessionId) {
    let mut driver = Driver::new();
    let session = driver.open(1);
    assert!(!driver.timers.contains_key(&Timer::Lapse), "without leases nothing is counted");
    driver.choose(2, &[call(session, 1, Operation::Grant { lease: LEASE, ttl_ms: 1_000 })]);
    let put = Action::Put { key: "k".into(), value: "v".into(), lease: Some(LEASE) };
    driver.choose(3, &[call(session, 2, Operation::Txn { body: &Txn::new().then(put).encode() })]);
    (driver, session)
}

fn expiry(slot: u64) -> Value {
    batch(&[Command::Lapse { lease: LEASE, renewed: Slot(slot) }])
}

#[test]
fn d24_a_lease_is_proposed_to_expire_after_its_whole_time_and_a_sixteenth() {
    let (mut driver, _) = granted();
    // 1,063 ms take five ticks after the one that has seen it first.
    for tick in 0..5 {
        assert_eq!(driver.timers[&Timer::Lapse], Delay::exactly(250));
        assert_eq!(driver.fire(Timer::Lapse), [], "D24: proposed early, at tick {tick}");
    }
    assert_eq!(proposed(&driver.fire(Timer::Lapse)), [expiry(2)]);
    assert_eq!(proposed(&driver.fire(Timer::Lapse)), [expiry(2)], "proposed again until it is gone");
    driver.choose(4, &[expiry(2)]);
    assert_eq!(driver.learner.machine().get(b"k"), None, "its key is gone with it");
    driver.fire(Timer::Lapse);
    assert!(!driver.timers.contains_key(&Timer::Lapse), "nothing is left to be counted");
}

#[test]
fn d24_a_renewal_restarts_the_count_and_wins_over_an_expiry_in_flight() {
    let (mut driver, session) = granted();
    (0..5).for_each(|_| drop(driver.fire(Timer::Lapse)));
    assert_eq!(proposed(&driver.fire(Timer::Lapse)), [expiry(2)]);
    // The renewal is chosen before that.
    let renew = call(session, 3, Operation::Renew { leases: &encode_lease_ids(&[LEASE]) });
    driver.choose(4, &[renew, expiry(2)]);
    assert!(driver.learner.machine().get(b"k").is_some(), "D24: expired though it was renewed");
    for tick in 0..5 {
        assert_eq!(proposed(&driver.fire(Timer::Lapse)), [], "tick {tick}");
    }
    assert_eq!(proposed(&driver.fire(Timer::Lapse)), [expiry(4)]);
}

#[test]
fn d24_under_load_the_count_goes_on() {
    let (mut driver, _) = granted();
    driver.timers.remove(&Timer::Lapse).unwrap();
    driver.choose(4, &[filler(4)]);
    assert!(!driver.timers.contains_key(&Timer::Lapse), "set anew at each slot, it would never fire");
}

#[test]
fn d14_a_range_query_at_an_older_revision_shows_the_leases_of_that_revision() {
    let (mut driver, session) = granted();
    driver.choose(4, &[batch(&[put(session, 3, b"k", b"without")])]);
    for (revision, lease) in [(1, Some(LEASE)), (2, None)] {
        let (consistency, keys, want) = (Consistency::Stale, KeyRange::all(), QueryKind::Records);
        let query =
            RangeQuery { id: 1, consistency, revision: Some(Revision(revision)), keys, limit: 9, want };
        let sent = to_client(&driver.receive(C7, ToLearner::Look(query)), C7);
        let [ToClient::Seen(QueryReply { sight: QueryResult::Part(part), .. })] = &sent[..] else {
            panic!("{sent:?}")
        };
        assert_eq!(part.found[0].record.lease, lease, "at revision {revision}");
    }
}

#[test]
fn d24_after_an_outage_a_lease_has_its_whole_time_and_after_a_quick_election_what_was_left() {
    let silent: fn(&mut Driver) = |driver| (0..2).for_each(|_| drop(driver.fire(Timer::Subscribe)));
    let gone: fn(&mut Driver) = |driver| drop(driver.link(ProposerId(2), false));
    let full: fn(&mut Driver) = |driver| {
        for _ in 0..2 {
            driver.fire(Timer::Subscribe);
            let ToLearner::Chosen(heartbeat) = chosen(5, 2, 3, 4, &[]) else { unreachable!() };
            driver.receive(ProposerId(2), ToLearner::Chosen(Chosen { room_bytes: 0, ..heartbeat }));
        }
    };
    for (name, outage) in [("silent", silent), ("gone", gone), ("full", full)] {
        for (ticks, left) in [(2, 1), (3, 5), (300, 5)] {
            let (mut driver, _) = granted();
            (0..4).for_each(|_| drop(driver.fire(Timer::Lapse)));
            for _ in 0..ticks {
                outage(&mut driver);
                assert_eq!(proposed(&driver.fire(Timer::Lapse)), [], "D24: expires in an outage ({name})");
            }
            driver.receive(ProposerId(3), chosen(6, 3, 3, 4, &[]));
            let lived = (0..9).position(|_| proposed(&driver.fire(Timer::Lapse)) == [expiry(2)]);
            assert_eq!(lived, Some(left), "D24: after an outage of {ticks} ticks ({name})");
        }
    }
}

/// One batch. Returns its control messages to the learner l2.
fn controls(driver: &mut Driver, batch: impl FnOnce(&mut Learner, &mut Out)) -> Vec<Control> {
    let mut effects = Out::default();
    batch(&mut driver.learner, &mut effects);
    driver.learner.end_of_batch(&mut effects);
    let sent = effects.release(&mut NothingToPersist).unwrap().controls.into_iter();
    sent.filter(|(to, _)| *to == LearnerId(2).into()).map(|(_, control)| control).collect()
}

/// What a peer answers when a learner asks for the ages of leases.
fn ages_for(asker: &mut Driver, peer: &mut Driver) -> Option<Control> {
    let l2 = LearnerId(2).into();
    let question = controls(asker, |learner, effects| learner.on_link(l2, true, effects)).pop().unwrap();
    controls(peer, |learner, effects| learner.on_control(l2, question, effects).unwrap()).pop()
}

fn receive_ages(driver: &mut Driver, from: u16, ages: Control) {
    driver.run(|learner, effects| learner.on_control(LearnerId(from).into(), ages, effects).unwrap());
}

/// A learner that has counted so many ticks since the grant.
fn after_ticks(ticks: usize) -> Driver {
    let (mut driver, _) = granted();
    (0..ticks).for_each(|_| drop(driver.fire(Timer::Lapse)));
    driver
}

/// How many more ticks pass before the one that proposes to end the lease.
fn ticks_left(mut driver: Driver) -> Option<usize> {
    (0..9).position(|_| !proposed(&driver.fire(Timer::Lapse)).is_empty())
}

#[test]
fn d24_a_learner_takes_over_the_ticks_that_a_peer_has_counted_and_no_more() {
    assert_eq!(ticks_left(after_ticks(4)), Some(1));
    // A timer that runs already may fire at once, so its next tick adds nothing.
    for (own, left) in [(0, 1), (1, 2), (4, 1), (5, 0)] {
        let mut driver = after_ticks(own);
        let ages = ages_for(&mut driver, &mut after_ticks(4)).unwrap();
        if own == 0 {
            driver.timers.remove(&Timer::Lapse);
        }
        (0..2).for_each(|_| receive_ages(&mut driver, 2, ages.clone()));
        assert_eq!(ticks_left(driver), Some(left), "D24: after {own} ticks of its own");
    }
}

#[test]
fn d24_a_peers_ages_count_neither_for_a_later_renewal_nor_across_an_outage() {
    let (mut renewed, session) = granted();
    let ages = ages_for(&mut renewed, &mut after_ticks(4)).unwrap();
    renewed.choose(4, &[call(session, 3, Operation::Renew { leases: &encode_lease_ids(&[LEASE]) })]);
    receive_ages(&mut renewed, 2, ages.clone());
    assert_eq!(ticks_left(renewed), Some(5), "D24: a renewal is as old as the one before it");

    let mut stranger = after_ticks(0);
    receive_ages(&mut stranger, 9, ages.clone());
    assert_eq!(ticks_left(stranger), Some(5), "D24: ages from a learner that is no member");

    let mut late = after_ticks(4);
    late.link(ProposerId(2), false);
    assert_eq!(ages_for(&mut after_ticks(0), &mut late), None, "D24: ages from within an outage");
    (0..3).for_each(|_| drop(late.fire(Timer::Lapse)));
    late.link(ProposerId(2), true);
    receive_ages(&mut late, 2, ages);
    assert_eq!(ticks_left(late), Some(5), "D24: ages from before an outage");
}

#[test]
fn d24_a_pause_that_slow_disks_explain_stops_the_count_and_a_longer_one_restarts_it() {
    for (ticks, left) in [(8, 1), (19, 5)] {
        let mut driver = after_ticks(4);
        driver.link(ProposerId(2), false);
        (0..ticks).for_each(|_| drop(driver.fire(Timer::Lapse)));

        let syncs = RoundTrips { quorum_ms: 1_000, farthest_ms: 1_000 };
        driver.learner.on_event(
            Event::Timeouts(Timeouts::on_disks(250, RoundTrips::default(), syncs)),
            &mut Effects::default(),
        );
        driver.link(ProposerId(2), true);
        assert_eq!(ticks_left(driver), Some(left), "D24: after a pause of {ticks} ticks");
    }
}
