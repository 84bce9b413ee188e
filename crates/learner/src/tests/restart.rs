//! Timed checkpoints, and the stale reads of a learner that has crashed.

use super::checkpoints::subscription;
use super::quorum_reads::answer;
use super::*;

fn resumed(was_clean: bool) -> Driver {
    let mut config = Config::new(LearnerId(1), INCARNATION, &cluster());
    config.tuning.checkpoint_bytes = 1 << 20;
    let mut learner = Learner::new(config, MemoryStorage::default());
    learner.resume(Restart { was_clean, ..Restart::default() });
    Driver::start(learner)
}

fn end_interval(driver: &mut Driver) -> Option<Slot> {
    driver.run(|learner, effects| learner.on_timer(Timer::Checkpoint, effects));
    driver.learner.next_checkpoint().map(|checkpoint| checkpoint.image.applied())
}

#[test]
fn s11_a_timed_checkpoint_lets_acceptors_drop_nothing_until_one_is_needed() {
    let mut driver = resumed(true);
    assert_eq!(end_interval(&mut driver), None, "nothing has changed");
    driver.choose(1, &fillers(1..=2));
    assert!(driver.learner.next_checkpoint().is_none());
    assert_eq!(end_interval(&mut driver), Some(Slot(2)));
    driver.learner.on_checkpoint(Some(Slot(2)));
    assert_eq!((driver.learner.status().synced, subscription(&mut driver)), (Slot(2), (3, 0, None)));
    assert_eq!(end_interval(&mut driver), None);

    let ToLearner::Chosen(mut request) = chosen(5, 2, 2, 3, &[]) else { unreachable!() };
    request.request_checkpoint();
    driver.receive(ProposerId(2), ToLearner::Chosen(request));
    assert!(driver.learner.next_checkpoint().is_none(), "the timed one has everything");
    assert_eq!(subscription(&mut driver), (3, 2, None));
}

#[test]
fn after_a_crash_only_the_stale_reads_of_gateways_wait_until_the_learner_has_caught_up() {
    let stale = || ToLearner::Read([read(1, Consistency::Stale)].into_iter().collect());
    for was_clean in [true, false] {
        let mut driver = resumed(was_clean);
        driver.run(|learner, effects| {
            learner.on_control(C7.into(), Control::SerializableReads, effects).unwrap()
        });
        assert_eq!(to_client(&driver.receive(C8, stale()), C8).len(), 1);
        assert_eq!(to_client(&driver.receive(C7, stale()), C7).len(), usize::from(was_clean));
        assert_eq!(driver.learner.is_saved(), was_clean);
        (1..=3).for_each(|acceptor| drop(answer(&mut driver, acceptor, INCARNATION + 1, 2)));
        assert_eq!(to_client(&driver.receive(C7, stale()), C7).len(), usize::from(was_clean));
        driver.choose(1, &fillers(1..=2));
        assert_eq!(to_client(&driver.receive(C7, stale()), C7).len(), 1, "it has caught up");
    }
}
