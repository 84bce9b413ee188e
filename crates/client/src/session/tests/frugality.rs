//! A frugal client has one connection, except while it needs more.

use super::latency_probe::run;
use super::*;

fn frugal(mut harness: Harness) -> Harness {
    harness.session.make_frugal(harness.session.attached_learner());
    harness
}

fn is_direct(harness: &mut Harness) -> bool {
    matches!(harness.proposals().last().unwrap().0, NodeId::Proposer(_))
}

#[test]
fn a8_only_a_backlog_takes_its_own_connection_and_gives_it_back() {
    for (count, bytes, is_backlog) in [(16, 1, false), (17, 1, true), (1, 60_000, false), (1, 70_000, true)] {
        let mut harness = frugal(Harness::with(Limits::default()));
        harness.session.leave_idle_sessions();
        (1..=count).for_each(|request| harness.put(request, &"v".repeat(bytes)));
        harness.step();
        harness.opened();
        assert_eq!(is_direct(&mut harness), is_backlog, "{count} of {bytes} bytes");

        (1..=count).for_each(|sequence| harness.reply(sequence.into(), PUT));
        harness.now += ms(31_000);
        harness.step();
        assert_eq!(matches!(harness.hung_up[..], [NodeId::Proposer(_)]), is_backlog);
        harness.put(99, "one");
        harness.step();
        assert!(!is_direct(&mut harness));
    }
}

#[test]
fn i15_proposers_are_dialed_if_the_learners_reach_none() {
    let mut harness = frugal(Harness::new());
    harness.put(1, "a");
    harness.advance(ms(1_900));
    assert!(!is_direct(&mut harness));
    harness.advance(ms(3_000));
    assert!(harness.proposals().iter().any(|(to, ..)| matches!(to, NodeId::Proposer(_))));
}

#[test]
fn a_frugal_client_leaves_its_home_late_and_returns_when_that_serves() {
    let mut harness = frugal(Harness::new());
    let home = harness.learner();
    let latencies = |home_ms| move |to, _| if to == home { home_ms } else { 1 };
    assert_eq!(run(&mut harness, 8, latencies(800)), (vec![home], 0));

    let (attached, _) = run(&mut harness, 15, latencies(1_000_000));
    assert_eq!(attached.len(), 2, "{attached:?}");
    assert_eq!(run(&mut harness, 15, latencies(5)).0, [attached[1], home]);
}
