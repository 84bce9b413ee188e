//! Checkpoints as the learner sees them: when they are due, which slots are reported as synced, and
//! a full disk.

use super::small_storage::SmallStorage;
use super::*;

/// What the next subscription reports: next, synced, pinned.
pub(super) fn subscription(driver: &mut Driver) -> (u64, u64, Option<u64>) {
    let sent = driver.fire(Timer::Subscribe);
    match sent_to(&sent, ProposerId(1)).first() {
        Some(Message::Proposer(ToProposer::Subscribe(Subscribe { next, synced, pinned, .. }))) => {
            (next.0, synced.0, pinned.map(|slot| slot.0))
        }
        other => panic!("{other:?}"),
    }
}

#[test]
fn s11_a_slot_is_synced_when_its_checkpoint_is_and_not_before() {
    let mut driver = Driver::tuned(|tuning| tuning.checkpoint_bytes = 3 * 4_096);
    driver.choose(1, &fillers(1..=2));
    assert!(!is_due(&driver.learner));
    driver.choose(3, &[filler(3)]);
    assert!(is_due(&driver.learner), "each slot counts as a block at least");
    let image = driver.learner.next_checkpoint().unwrap().image;
    driver.choose(4, &fillers(4..=9));
    assert_eq!((image.applied(), is_due(&driver.learner)), (Slot(3), false), "one at a time");
    assert_eq!(subscription(&mut driver), (10, 0, None));
    driver.learner.on_checkpoint(Some(Slot(3)));
    assert_eq!(subscription(&mut driver), (10, 3, None));
    assert!(is_due(&driver.learner));
}

#[test]
fn a_checkpoint_that_finds_the_disk_full_is_retried_with_backoff() {
    let mut driver = Driver::tuned(|tuning| tuning.checkpoint_bytes = 1);
    driver.choose(1, &fillers(1..=2));
    for wait_ms in [1_000, 2_000, 4_000] {
        assert!(is_due(&driver.learner));
        driver.learner.next_checkpoint().unwrap();
        driver.learner.on_checkpoint(None);
        assert!(driver.learner.status().full && !is_due(&driver.learner));
        driver.run(|_, _| {});
        assert_eq!(driver.timers[&Timer::Room], Delay::exactly(wait_ms));
        let sent = driver.receive(C7, ToLearner::Read([read(1, Consistency::Stale)].into_iter().collect()));
        assert_eq!(to_client(&sent, C7).len(), 1, "it goes on serving");
        driver.fire(Timer::Room);
    }
    driver.learner.next_checkpoint().unwrap();
    driver.learner.on_checkpoint(Some(Slot(2)));
    assert!(!driver.learner.status().full);
    assert_eq!(subscription(&mut driver), (3, 2, None));
}

#[test]
fn a_restarted_learner_goes_on_from_its_checkpoint() {
    let mut driver = Driver::new();
    let session = driver.open(5);
    driver.choose(2, &[batch(&[put(session, 1, b"k", b"v")])]);
    let state = driver.learner.state.machine.clone();
    let config = driver.learner.state.config.clone();
    let mut again = Driver::start(Learner::recovered(config, state, None));
    assert_eq!(subscription(&mut again), (3, 2, None));
    for driver in [&mut driver, &mut again] {
        driver.choose(1, &fillers(1..=1)[..0]);
        driver.choose(3, &[batch(&[put(session, 1, b"k", b"twice"), put(session, 2, b"k", b"w")])]);
    }
    assert_eq!(driver.learner.state.machine, again.learner.state.machine, "S9: the reply table came with it");
}

#[test]
fn s12_a_state_is_continued_only_in_its_own_cluster() {
    for (cluster, halts) in [(7, false), (8, true)] {
        let mut learner = Driver::new().learner;
        let mut effects = Effects::default();
        learner.on_cluster(ClusterId(cluster), &mut effects);
        let halt = effects.release(&mut NothingToPersist).unwrap().halt;
        assert_eq!(halt.is_some_and(|halt| halt.fact.contains("S12")), halts, "{cluster}");
    }
}

#[test]
fn the_longer_the_log_since_a_checkpoint_the_quicker_it_is_written() {
    let mut driver = Driver::tuned(|tuning| {
        (tuning.checkpoint_bytes, tuning.checkpoint_bytes_per_s) = (4 * 4_096, 1_000);
    });
    driver.choose(1, &fillers(1..=4));
    assert_eq!(driver.learner.next_checkpoint().unwrap().image.applied(), Slot(4));
    let mut rates = Vec::new();
    for slot in 5..=16 {
        driver.choose(slot, &[filler(slot)]);
        rates.push(driver.learner.checkpoint_bytes_per_s());
    }
    let expected: Vec<u64> = (1..=12_u64).map(|ahead| 1_000 + 250 * ahead.saturating_sub(4)).collect();
    assert_eq!(rates, expected, "a block for each slot; four of them make another checkpoint due");
}

#[test]
fn i14_nothing_is_applied_to_a_full_storage_until_a_checkpoint_is_durable() {
    let config = Config::new(LearnerId(1), INCARNATION, &cluster());
    let mut learner = Learner::new(config, SmallStorage::<2>::default());
    let session = SessionId { slot: Slot(1), position: 0 };
    let opening = batch(&[Command::Open { nonce: 5 }]);
    let puts = (1..=4).map(|sequence| batch(&[put(session, sequence, b"k", b"v")]));
    let values: Vec<Value> = std::iter::once(opening).chain(puts).collect();
    let mut effects = Effects::default();
    let link = NodeId::from(ProposerId(2));
    learner.on_cluster(ClusterId(7), &mut effects);
    learner.on_link(link, true, &mut effects);
    learner.on_message(link, chosen(5, 2, 5, 1, &values), &mut effects).unwrap();
    assert_eq!(learner.state.machine.applied(), Slot(3), "two puts, and the rest waits");
    assert_eq!(learner.stall(), Some(Stall::StorageFull));
    assert!(is_due(&learner), "however little was applied");
    learner.next_checkpoint().unwrap();
    learner.on_timer(Timer::Subscribe, &mut effects);
    learner.on_checkpoint(None);
    learner.on_timer(Timer::Subscribe, &mut effects);
    assert_eq!(learner.state.machine.applied(), Slot(3), "no checkpoint is durable");
    learner.on_timer(Timer::Room, &mut effects);
    let image = learner.next_checkpoint().unwrap().image;
    learner.on_checkpoint(Some(image.applied()));
    learner.on_timer(Timer::Subscribe, &mut effects);
    assert_eq!(learner.state.machine.applied(), Slot(5), "it goes on by itself");
}

/// The leader reports the acceptors' free space, before it is used up.
#[test]
fn s11_a_checkpoint_is_due_before_acceptors_run_out_of_space() {
    let mut driver = Driver::tuned(|tuning| tuning.checkpoint_bytes = 100 * 4_096);
    let report = |driver: &mut Driver, round, room_bytes| {
        let ToLearner::Chosen(heartbeat) = chosen(round, 2, 0, 1, &[]) else { unreachable!() };
        driver.receive(ProposerId(2), ToLearner::Chosen(Chosen { room_bytes, ..heartbeat }));
        is_due(&driver.learner)
    };
    driver.choose(1, &fillers(1..=10));
    assert!(!report(&mut driver, 5, 11 * 4_096) && report(&mut driver, 5, 10 * 4_096));
    assert!(report(&mut driver, 4, 11 * 4_096), "a deposed leader knows nothing of that");
    let image = driver.learner.next_checkpoint().unwrap().image;
    let slow = driver.learner.checkpoint_bytes_per_s();
    driver.choose(11, &fillers(11..=12));
    assert!(!report(&mut driver, 5, 4_096) && driver.learner.checkpoint_bytes_per_s() > slow, "it hurries");
    driver.learner.on_checkpoint(Some(image.applied()));
    assert!(report(&mut driver, 5, 0));
    let image = driver.learner.next_checkpoint().unwrap().image;
    driver.learner.on_checkpoint(Some(image.applied()));
    assert!(!report(&mut driver, 5, 0), "there is nothing to write down");
}

#[test]
fn s8_a_checkpoint_that_the_leader_asks_for_is_written_once_whatever_it_streams_next() {
    let mut driver = Driver::new();
    driver.choose(1, &fillers(1..=2));
    let ToLearner::Chosen(heartbeat) = chosen(5, 2, 2, 3, &[]) else { unreachable!() };
    let asks = ToLearner::Chosen(Chosen { room_bytes: 1, ..heartbeat });
    driver.receive(ProposerId(2), asks.clone());
    driver.choose(3, &[filler(3)]);
    assert_eq!(driver.learner.next_checkpoint().unwrap().image.applied(), Slot(3));
    driver.choose(4, &[filler(4)]);
    driver.receive(ProposerId(2), asks);
    driver.choose(5, &[filler(5)]);
    driver.learner.on_checkpoint(Some(Slot(3)));
    assert!(!is_due(&driver.learner), "it was asked again while it wrote");
}
