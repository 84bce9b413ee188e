//! Writes above the limit of the cluster file, which is 1,000 bytes.

use synod_protocol::command::Refusal;
use synod_protocol::message::Query;
use synod_protocol::message::{QueryReply, QueryResult, RangePage};

use super::*;

fn following() -> Harness {
    let harness = Harness::open();
    Harness { session: harness.session.following_value_limit(), ..harness }
}

/// Answers the oldest lookup.
fn answer(harness: &mut Harness, raised: u64) {
    let index = first_lookup(harness);
    let (_, Message::Learner(ToLearner::Look(query))) = harness.sent.remove(index) else { unreachable!() };
    let page = RangePage { revision: Revision(9), count: raised, found: Vec::new(), next: None };
    let reply = QueryReply { id: query.id, slot: Slot(9), sight: QueryResult::Part(page) };
    harness.deliver(harness.learner(), ToClient::Seen(reply));
}

fn first_lookup(harness: &Harness) -> usize {
    let is_lookup = |message: &Message| matches!(message, Message::Learner(ToLearner::Look(it)) if it.decode() == Query::ValueLimit);
    harness.sent.iter().position(|(_, message)| is_lookup(message)).unwrap()
}

/// The lengths of the values that were proposed.
fn proposed(harness: &mut Harness) -> Vec<usize> {
    harness.step();
    harness.proposals().into_iter().flat_map(|(.., calls)| calls).map(|(.., value)| value.len()).collect()
}

#[test]
fn each_long_write_is_judged_by_its_own_lookup_and_keeps_its_place() {
    let mut harness = following();
    for (request, bytes) in [(1, 1_000), (2, 1_001), (3, 2_000), (4, 1)] {
        harness.put(request, &"x".repeat(bytes));
    }
    assert_eq!(proposed(&mut harness), [1_000], "a write hasn't waited");

    answer(&mut harness, 0);
    let refused = Failure::Refused(Refusal::ValueTooLong { limit: 1_000 });
    assert_eq!(harness.ended(), vec![(2, Err(refused.into()))]);
    assert!(proposed(&mut harness).is_empty());

    answer(&mut harness, 2_000);
    assert_eq!(proposed(&mut harness), [2_000, 1]);
    harness.put(5, &"x".repeat(2_000));
    assert_eq!(proposed(&mut harness), [2_000], "the limit is known by now");
}

#[test]
fn an_unanswered_lookup_fails_its_write_unsent_and_frees_the_next() {
    let mut harness = following();
    harness.put(1, &"x".repeat(1_001));
    harness.advance(ms(4_990));
    harness.put(2, "x");
    harness.advance(ms(20));
    assert!(is_no_quorum(&harness.ended(), 1));
    assert_eq!(proposed(&mut harness), [1]);
}
