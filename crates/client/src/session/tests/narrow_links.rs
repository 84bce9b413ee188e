//! Narrow links: nothing is sent again, and no peer is given up, while bytes keep moving.

use synod_protocol::message::RangeQuery;

use super::*;
use crate::session::QueryRequest;

/// Lets 4.5 s pass, in which `report` is called every 100 ms. Returns how many requests were sent
/// again.
fn repeats(harness: &mut Harness, report: impl Fn(&mut Session<u32>, Duration)) -> usize {
    harness.step();
    harness.sent.clear();
    for _ in 0..45 {
        report(&mut harness.session, harness.now);
        harness.advance(ms(100));
    }
    let is_barrier = |message: &Message| matches!(message, Message::Learner(ToLearner::Look(query)) if query.is_read_barrier());
    harness.sent.iter().filter(|(_, message)| !is_barrier(message)).count()
}

fn with_large_put() -> (Harness, NodeId) {
    let mut harness = Harness::open_with(Limits::default());
    harness.put(1, &"v".repeat(100_000));
    harness.step();
    let leader = harness.proposals()[0].0;
    (harness, leader)
}

#[test]
fn a_large_reply_is_awaited_while_it_arrives_and_no_longer() {
    let mut harness = Harness::open();
    let learner = harness.learner();
    harness.silent.insert(learner);
    harness.session.read(1, "k".into(), Consistency::Linearizable, ms(60_000));
    harness.session.query(
        2,
        QueryRequest::Look(RangeQuery::rights(Consistency::Stale)),
        Default::default(),
        ms(60_000),
    );
    assert_eq!(repeats(&mut harness, |session, now| session.on_transfer(learner, now)), 0);
    assert!(!harness.hung_up.contains(&learner));
    harness.advance(ms(1_500));
    assert!(harness.hung_up.contains(&learner));
}

#[test]
fn a_large_put_is_sent_once_whichever_link_is_narrow() {
    let (mut harness, leader) = with_large_put();
    harness.silent.insert(leader);
    repeats(&mut harness, |session, now| session.on_transfer(leader, now));
    assert!(harness.proposals().is_empty() && !harness.hung_up.contains(&leader));

    let (mut harness, leader) = with_large_put();
    repeats(&mut harness, |session, now| session.on_delayed(leader, now));
    assert_eq!(harness.proposals(), []);

    let (mut harness, _) = with_large_put();
    repeats(&mut harness, |_, _| {});
    assert!(!harness.proposals().is_empty(), "without a sign of life it is retried");
}
