//! Latency probes: a client moves to a learner that is clearly quicker, and to no other.

use synod_protocol::LearnerId;
use synod_protocol::message::{QueryReply, QueryResult, RangePage, RangeQuery};

use super::*;
use crate::session::QueryRequest;

/// Makes one query after the other for `seconds`. `latency_ms` says how long a learner takes, given
/// the attached one. Returns the learners that were attached in turn, and the number of hang-ups.
pub(super) fn run(
    harness: &mut Harness,
    seconds: u64,
    latency_ms: impl Fn(NodeId, NodeId) -> u64,
) -> (Vec<NodeId>, usize) {
    let (mut replies, mut attached, mut is_idle) = (Vec::new(), vec![harness.learner()], true);
    harness.hung_up.clear();
    for _ in 0..seconds * 1_000 {
        if is_idle {
            let query = QueryRequest::Look(RangeQuery::read_barrier(0));
            harness.session.query(1, query, Default::default(), harness.now + ms(5_000));
        }
        harness.step();
        for (to, message) in std::mem::take(&mut harness.sent) {
            let Message::Learner(ToLearner::Look(query)) = message else { panic!("{message:?}") };
            replies.push((harness.now + ms(latency_ms(to, harness.learner())), to, query.id));
        }
        harness.now += ms(1);
        for (_, from, id) in Vec::from_iter(replies.extract_if(.., |(at, ..)| *at <= harness.now)) {
            let page = RangePage { revision: Revision(1), count: 0, found: Vec::new(), next: None };
            let reply = QueryReply { id, slot: Slot(9), sight: QueryResult::Part(page) };
            harness.session.on_message(from, ToClient::Seen(reply), harness.now);
        }
        harness.step();
        let ended = harness.ended();
        assert!(ended.iter().all(|(_, result)| result.is_ok()), "{ended:?}");
        is_idle = !ended.is_empty();
        attached.push(harness.learner());
        attached.dedup();
    }
    (attached, harness.hung_up.len())
}

#[test]
fn a_client_leaves_a_slow_learner_and_comes_back() {
    let mut harness = Harness::new();
    let near = harness.learner();
    let [far, farther] =
        Vec::from_iter((1..=3).map(|id| NodeId::from(LearnerId(id))).filter(|it| *it != near))[..]
    else {
        unreachable!("there are three")
    };
    let latencies =
        |near_ms| move |to, _| if to == near { near_ms } else { 30 + 40 * u64::from(to == farther) };
    assert_eq!(run(&mut harness, 10, latencies(1)), (vec![near], 0), "a quick learner has no rivals");
    assert_eq!(run(&mut harness, 10, latencies(35)).0, [near], "no other is clearly quicker");
    assert_eq!(run(&mut harness, 15, latencies(90)).0, [near, far]);
    assert_eq!(run(&mut harness, 15, latencies(1)).0, [far, near]);
}

#[test]
fn a_client_that_slows_each_learner_down_moves_ever_more_rarely() {
    let (attached, _) = run(&mut Harness::new(), 100, |to, attached| if to == attached { 50 } else { 1 });
    assert!((3..=7).contains(&attached.len()), "{attached:?}");
}
