//! Range queries that wait for a quorum read, and the snapshots that are kept for their next pages.

use synod_protocol::Revision;
use synod_protocol::message::{KeyRange, QueryKind, QueryReply, QueryResult, RangeQuery};

use super::quorum_reads::answer;
use super::*;

fn query(id: u64, consistency: Consistency, revision: Option<Revision>) -> ToLearner {
    ToLearner::Look(RangeQuery {
        id,
        consistency,
        revision,
        keys: KeyRange::all(),
        limit: 9,
        want: QueryKind::Records,
    })
}

fn seen(sent: &Sent, client: ClientId) -> Vec<(u64, QueryResult)> {
    let seen = |message| match message {
        ToClient::Seen(QueryReply { id, sight: result, .. }) => Some((id, result)),
        _ => None,
    };
    to_client(sent, client).into_iter().filter_map(seen).collect()
}

#[test]
fn a_range_query_waits_for_a_quorum_and_is_busy_only_over_the_limit() {
    let mut driver = Driver::tuned(|tuning| tuning.waiting_reads = 1);
    assert_eq!(seen(&driver.receive(C7, query(1, Consistency::Linearizable, None)), C7), []);
    let sent = driver.receive(C8, query(2, Consistency::Linearizable, None));
    assert!(matches!(seen(&sent, C8)[..], [(2, QueryResult::Busy { .. })]), "{sent:?}");
    let answers = (1..=3).flat_map(|acceptor| answer(&mut driver, acceptor, INCARNATION + 1, 0)).collect();
    assert!(matches!(seen(&answers, C7)[..], [(1, QueryResult::Part(_))]), "{answers:?}");
}

#[test]
fn d14_the_snapshot_of_a_range_is_kept_while_it_is_paged() {
    let mut driver = Driver::tuned(|tuning| tuning.chunk_bytes = 10);
    let session = driver.open(1);
    driver.choose(2, &[batch(&[put(session, 1, b"a", b"1"), put(session, 2, b"b", b"1")])]);
    let sent = driver.receive(C7, query(1, Consistency::Stale, None));
    let [(_, QueryResult::Part(part))] = &seen(&sent, C7)[..] else { panic!("{sent:?}") };
    let (revision, next) = (part.revision, part.next.is_some());
    assert!(next, "the second key is in another part");
    for _ in 0..3 {
        driver.receive(C7, query(2, Consistency::Stale, Some(revision)));
        driver.fire(Timer::Look);
    }
    driver.fire(Timer::Look);
    assert!(!driver.timers.contains_key(&Timer::Look), "nobody has asked since, so it is dropped");
}

#[test]
fn d14_a_long_list_outlives_other_lists_and_a_compaction() {
    let mut driver = Driver::tuned(|tuning| tuning.chunk_bytes = 10);
    let session = driver.open(1);
    driver.choose(2, &[batch(&[put(session, 1, b"a", b"1"), put(session, 2, b"b", b"1")])]);
    let sent = driver.receive(C7, query(1, Consistency::Stale, None));
    let [(_, QueryResult::Part(first))] = &seen(&sent, C7)[..] else { panic!("{sent:?}") };
    for slot in 3..12 {
        driver.choose(slot, &[batch(&[put(session, slot, b"b", b"2")])]);
        driver.receive(C8, query(slot, Consistency::Stale, None));
    }
    let operation = Operation::Compact { revision: first.revision.next().next() };
    driver.choose(12, &[batch(&[Command::Call(Call { session, sequence: 12, lowest: 1, operation })])]);
    let ToLearner::Look(mut rest) = query(2, Consistency::Stale, None) else { unreachable!() };
    assert!(rest.next_page(first));
    // The others have displaced its snapshot, and each request undoes a slice of the history.
    let mut results =
        (0..20).map(|_| seen(&driver.receive(C7, ToLearner::Look(rest.clone())), C7).remove(0).1);
    let last = results.find(|result| *result != QueryResult::RETRY_AT_ONCE);
    let Some(QueryResult::Part(last)) = last else { panic!("D14: {last:?}") };
    assert_eq!(last.found[0].record.value, "1");
}
