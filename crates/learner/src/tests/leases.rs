//! Leases that aren't renewed in time.

use std::num::NonZeroU64;

use synod_protocol::command::lease_bytes;
use synod_protocol::message::{Keys, Query, Shown, Sight, Want};
use synod_protocol::txn::{Action, Txn};
use synod_protocol::{LeaseId, Revision};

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
    driver.choose(3, &[call(session, 2, Operation::Txn { body: &Txn::new().then(put).body() })]);
    (driver, session)
}

fn lapse(slot: u64) -> Value {
    batch(&[Command::Lapse { lease: LEASE, renewed: Slot(slot) }])
}

#[test]
fn d24_a_lease_is_proposed_to_lapse_after_its_whole_time_and_a_sixteenth() {
    let (mut driver, _) = granted();
    // 1,063 ms take five sweeps after the one that has seen it first.
    for sweep in 0..5 {
        assert_eq!(driver.timers[&Timer::Lapse], Delay::exactly(250));
        assert_eq!(driver.fire(Timer::Lapse), [], "D24: proposed early, at sweep {sweep}");
    }
    assert_eq!(proposed(&driver.fire(Timer::Lapse)), [lapse(2)]);
    assert_eq!(proposed(&driver.fire(Timer::Lapse)), [lapse(2)], "proposed again until it is gone");
    driver.choose(4, &[lapse(2)]);
    assert_eq!(driver.learner.machine().get(b"k"), None, "its key is gone with it");
    driver.fire(Timer::Lapse);
    assert!(!driver.timers.contains_key(&Timer::Lapse), "nothing is left to be counted");
}

#[test]
fn d24_a_renewal_begins_the_count_anew_and_wins_over_a_lapse_on_its_way() {
    let (mut driver, session) = granted();
    (0..5).for_each(|_| drop(driver.fire(Timer::Lapse)));
    assert_eq!(proposed(&driver.fire(Timer::Lapse)), [lapse(2)]);
    // The renewal is chosen before that.
    let renew = call(session, 3, Operation::Renew { leases: &lease_bytes(&[LEASE]) });
    driver.choose(4, &[renew, lapse(2)]);
    assert!(driver.learner.machine().get(b"k").is_some(), "D24: lapsed though it was renewed");
    for sweep in 0..5 {
        assert_eq!(proposed(&driver.fire(Timer::Lapse)), [], "sweep {sweep}");
    }
    assert_eq!(proposed(&driver.fire(Timer::Lapse)), [lapse(4)]);
}

#[test]
fn d24_under_load_the_count_goes_on() {
    let (mut driver, _) = granted();
    driver.timers.remove(&Timer::Lapse).unwrap();
    driver.choose(4, &[filler(4)]);
    assert!(!driver.timers.contains_key(&Timer::Lapse), "set anew at each slot, it would never fire");
}

#[test]
fn d14_a_list_of_the_past_tells_the_leases_of_then() {
    let (mut driver, session) = granted();
    driver.choose(4, &[batch(&[put(session, 3, b"k", b"without")])]);
    for (revision, lease) in [(1, Some(LEASE)), (2, None)] {
        let (consistency, keys, want) = (Consistency::Stale, Keys::all(), Want::Records);
        let look = Query { id: 1, consistency, revision: Some(Revision(revision)), keys, limit: 9, want };
        let sent = to_client(&driver.hear(C7, ToLearner::Look(look)), C7);
        let [ToClient::Seen(Shown { sight: Sight::Part(part), .. })] = &sent[..] else { panic!("{sent:?}") };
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
            driver.hear(ProposerId(2), ToLearner::Chosen(Chosen { room_bytes: 0, ..heartbeat }));
        }
    };
    for (name, trouble) in [("silent", silent), ("gone", gone), ("full", full)] {
        for (sweeps, left) in [(2, 1), (3, 5), (300, 5)] {
            let (mut driver, _) = granted();
            (0..4).for_each(|_| drop(driver.fire(Timer::Lapse)));
            for _ in 0..sweeps {
                trouble(&mut driver);
                assert_eq!(proposed(&driver.fire(Timer::Lapse)), [], "D24: lapses in an outage ({name})");
            }
            driver.hear(ProposerId(3), chosen(6, 3, 3, 4, &[]));
            let lived = (0..9).position(|_| proposed(&driver.fire(Timer::Lapse)) == [lapse(2)]);
            assert_eq!(lived, Some(left), "D24: after an outage of {sweeps} sweeps ({name})");
        }
    }
}
