//! Range queries and watches. A watch resumes at its cursor, whichever connection a reply comes
//! from.

use synod_protocol::LearnerId;
use synod_protocol::message::{
    KeyRange, QueryKind, QueryReply, QueryResult, RangePage, RangeQuery, WatchCursor, WatchRequest,
};
use synod_protocol::rights::Actor;

use super::*;
use crate::session::{QueryOptions, QueryRequest};

/// Takes the watches that were sent, and the ids of the range queries.
fn sent_queries(harness: &mut Harness) -> (Vec<WatchRequest>, Vec<u64>) {
    let (mut watches, mut query_ids) = (Vec::new(), Vec::new());
    for (_, message) in harness.sent.drain(..) {
        match message {
            Message::Learner(ToLearner::Watch(watch)) => watches.push(watch),
            Message::Learner(ToLearner::Look(query)) => query_ids.push(query.id),
            _ => {}
        }
    }
    (watches, query_ids)
}

/// The learner replies to a progress probe over a new connection, before the watch arrives there.
#[test]
fn a_late_reply_does_not_advance_the_cursor_of_a_resent_watch() {
    let mut harness = Harness::new();
    let after = WatchCursor { revision: Revision(5), more: 0 };
    harness.session.query(
        1,
        QueryRequest::Watch(WatchRequest { id: 0, keys: KeyRange::all(), after, at_once: false }),
        Default::default(),
        ms(0),
    );
    harness.advance(ms(1_010));
    let (learner, (_, query_ids)) = (harness.learner(), sent_queries(&mut harness));
    harness.dead = (1..=3).map(|id| LearnerId(id).into()).filter(|other| *other != learner).collect();
    let mut watches = Vec::new();
    // While only watches are pending, the client reconnects for the next progress probe.
    for pause in [250, 900] {
        harness.session.on_link_down(learner, "reset".into(), harness.now);
        harness.advance(ms(pause));
        assert_eq!(harness.learner(), learner);
        watches.extend(sent_queries(&mut harness).0);
        let part = RangePage { revision: Revision(9), count: 0, found: Vec::new(), next: None };
        harness.deliver(
            learner,
            ToClient::Seen(QueryReply { id: query_ids[0], slot: Slot(9), sight: QueryResult::Part(part) }),
        );
    }
    assert!(watches.len() > 1 && watches.iter().all(|watch| watch.after == after), "{watches:?}");
}

/// Thousands of watches begin, or fail over to another learner, at once.
#[test]
fn i14_more_watches_are_sent_only_when_the_earlier_ones_have_arrived() {
    let mut harness = Harness::new();
    let after = WatchCursor { revision: Revision(5), more: 0 };
    for request in 0..20_000 {
        let watch = WatchRequest { id: 0, keys: KeyRange::all(), after, at_once: false };
        harness.session.query(request, QueryRequest::Watch(watch), Default::default(), ms(0));
    }
    harness.advance(ms(100));
    let (learner, mut sent) = (harness.learner(), 0);
    loop {
        let (watches, query_ids) = sent_queries(&mut harness);
        assert!(watches.len() < 5_000, "{} at once", watches.len());
        sent += watches.len();
        let Some(id) = query_ids.last().copied() else { break };
        let part = RangePage { revision: Revision(9), count: 0, found: Vec::new(), next: None };
        harness.deliver(
            learner,
            ToClient::Seen(QueryReply { id, slot: Slot(9), sight: QueryResult::Part(part) }),
        );
        harness.advance(ms(1));
    }
    assert_eq!(sent, 20_000);
}

/// While replies are slow, range queries and progress probes are always in flight.
#[test]
fn i20_a_watch_does_not_wait_for_range_queries_without_a_reply() {
    let mut harness = Harness::new();
    for request in 0..5_000 {
        harness.session.query(
            request,
            QueryRequest::Look(RangeQuery::read_barrier(0)),
            Default::default(),
            ms(60_000),
        );
    }
    let after = WatchCursor { revision: Revision(5), more: 0 };
    let watch = WatchRequest { id: 0, keys: KeyRange::all(), after, at_once: false };
    harness.session.query(5_000, QueryRequest::Watch(watch), Default::default(), ms(0));
    harness.advance(ms(100));
    assert_eq!(sent_queries(&mut harness).0.len(), 1);
}

#[test]
fn without_a_learner_a_query_waits_for_its_deadline_and_nothing_spins() {
    let mut harness = Harness::new();
    harness.dead = (1..=3).map(|id| LearnerId(id).into()).collect();
    let (consistency, keys, want) = (Consistency::Linearizable, KeyRange::all(), QueryKind::Count);
    let query = RangeQuery { id: 0, consistency, revision: None, keys, limit: 1, want };
    harness.session.query(1, QueryRequest::Look(query), Default::default(), ms(2_000));
    harness.advance(ms(1_900));
    assert_eq!(harness.ended(), []);
    harness.advance(ms(200));
    assert!(is_no_quorum(&harness.ended(), 1));
}

#[test]
fn a_range_query_is_resent_at_once_when_its_learner_is_gone() {
    let mut harness = Harness::new();
    let (consistency, keys, want) = (Consistency::Linearizable, KeyRange::all(), QueryKind::Count);
    let query = RangeQuery { id: 0, consistency, revision: None, keys, limit: 1, want };
    harness.session.query(1, QueryRequest::Look(query), Default::default(), ms(60_000));
    harness.advance(ms(1));
    let (gone, (_, asked)) = (harness.learner(), sent_queries(&mut harness));
    harness.session.on_link_down(gone, "closed".into(), harness.now);
    harness.advance(ms(1));
    assert_ne!(harness.learner(), gone);
    assert_eq!((sent_queries(&mut harness).1, asked.len()), (asked, 1));
}

#[test]
fn a_read_is_resent_at_once_when_its_learner_is_gone() {
    let mut harness = Harness::new();
    harness.get(1);
    harness.step();
    harness.sent.clear();
    harness.session.on_link_down(harness.learner(), "closed".into(), harness.now);
    harness.step();
    let is_read = |message: &Message| matches!(message, Message::Learner(ToLearner::Read(_)));
    let asked = harness.sent.iter().filter(|(to, message)| *to == harness.learner() && is_read(message));
    assert_eq!(asked.count(), 1);
}

#[test]
fn a_client_that_only_watches_notices_that_its_learner_is_silent() {
    let mut harness = Harness::new();
    let after = WatchCursor { revision: Revision(5), more: 0 };
    harness.session.query(
        1,
        QueryRequest::Watch(WatchRequest { id: 0, keys: KeyRange::all(), after, at_once: false }),
        Default::default(),
        ms(0),
    );
    harness.advance(ms(10));
    let (silent, (_, query_ids)) = (harness.learner(), sent_queries(&mut harness));
    for id in query_ids {
        let part = RangePage { revision: Revision(9), count: 0, found: Vec::new(), next: None };
        harness.deliver(
            silent,
            ToClient::Seen(QueryReply { id, slot: Slot(9), sight: QueryResult::Part(part) }),
        );
    }
    harness.silent.insert(silent);
    harness.advance(ms(60_000));
    assert!(harness.hung_up.contains(&silent));
    assert_ne!(harness.learner(), silent);
}

#[test]
fn the_first_message_to_each_learner_names_the_actor() {
    let mut harness = Harness::new();
    let actor = Actor::User("ann".into());
    harness.session = harness.session.clone().acting_for(Some(actor.clone()));
    harness.get(1);
    for _ in 0..2 {
        harness.step();
        let learner = harness.learner();
        let first = harness.sent.drain(..).find(|(to, _)| *to == learner).map(|(_, message)| message);
        assert_eq!(first, Some(Message::Learner(ToLearner::ActsFor(actor.clone()))));
        harness.session.on_link_down(learner, "closed".into(), harness.now);
    }
}

#[test]
fn progress_probes_stop_when_all_watches_have_ended() {
    let mut harness = Harness::new();
    let after = WatchCursor { revision: Revision(5), more: 0 };
    harness.session.query(
        1,
        QueryRequest::Watch(WatchRequest { id: 0, keys: KeyRange::all(), after, at_once: false }),
        Default::default(),
        ms(0),
    );
    harness.advance(ms(10));
    let id = sent_queries(&mut harness).0[0].id;
    let result = QueryResult::Changes { events: Vec::new(), upto: after };
    harness.deliver(harness.learner(), ToClient::Seen(QueryReply { id, slot: Slot(9), sight: result }));
    assert_eq!(harness.ended().len(), 1);
    harness.advance(ms(2_000));
    sent_queries(&mut harness);
    harness.advance(ms(10_000));
    assert_eq!(sent_queries(&mut harness), (vec![], vec![]));
}

#[test]
fn a_range_query_that_only_got_busy_replies_fails_as_busy() {
    let mut harness = Harness::new();
    let (consistency, keys, want) = (Consistency::Linearizable, KeyRange::all(), QueryKind::Count);
    let query = RangeQuery { id: 0, consistency, revision: None, keys, limit: 1, want };
    harness.session.query(1, QueryRequest::Look(query), Default::default(), ms(2_000));
    harness.advance(ms(10));
    let id = sent_queries(&mut harness).1[0];
    harness.deliver(
        harness.learner(),
        ToClient::Seen(QueryReply { id, slot: Slot(9), sight: QueryResult::Busy { retry_ms: 50 } }),
    );
    harness.dead = (1..=3).map(|id| LearnerId(id).into()).collect();
    harness.advance(ms(2_000));
    assert_eq!(harness.ended(), [(1, Err(Failure::Busy.into()))]);
}

#[test]
fn i26_a_learner_that_answers_range_queries_only_with_busy_is_left() {
    let mut harness = Harness::new();
    harness.session.query(1, QueryRequest::Look(RangeQuery::read_barrier(0)), Default::default(), ms(9_000));
    harness.advance(ms(10));
    let first = harness.learner();
    let has_left = (0..50).any(|_| {
        for id in sent_queries(&mut harness).1 {
            let busy = QueryReply { id, slot: Slot(9), sight: QueryResult::Busy { retry_ms: 10 } };
            harness.deliver(first, ToClient::Seen(busy));
        }
        harness.advance(ms(25));
        harness.learner() != first
    });
    assert!(has_left);
}

/// Otherwise the learner would keep them for as long as the client is connected.
#[test]
fn abandoned_watches_are_cancelled_at_the_learner() {
    let mut harness = Harness::new();
    let after = WatchCursor { revision: Revision(5), more: 0 };
    for request in 1..=2 {
        let watch = WatchRequest { id: 0, keys: KeyRange::all(), after, at_once: false };
        harness.session.query(request, QueryRequest::Watch(watch), Default::default(), ms(0));
    }
    harness.advance(ms(10));
    let (watches, _) = sent_queries(&mut harness);
    harness.session.cancel_watches(|request| *request == 1);
    harness.step();
    let unwatched = |(to, message): &(NodeId, Message)| match message {
        Message::Learner(ToLearner::Unwatch { id }) => Some((*to, *id)),
        _ => None,
    };
    let cancelled: Vec<_> = harness.sent.iter().filter_map(unwatched).collect();
    assert_eq!(cancelled, [(harness.learner(), watches[0].id)]);
}

#[test]
fn close_ends_all_watches_as_closed() {
    let mut harness = Harness::new();
    let (keys, after) = (KeyRange::all(), WatchCursor::default());
    harness.session.query(
        1,
        QueryRequest::Watch(WatchRequest { id: 0, keys, after, at_once: false }),
        Default::default(),
        ms(0),
    );
    harness.step();
    harness.session.close(2, harness.now + ms(5_000));
    assert_eq!(harness.session.take_effects(), [Effect::Ended(1, Err(Failure::Closed.into()))]);
}

#[test]
fn a_learner_that_scans_its_history_step_by_step_is_kept() {
    let mut harness = Harness::new();
    harness.session.query(1, QueryRequest::Look(RangeQuery::read_barrier(0)), Default::default(), ms(9_000));
    harness.advance(ms(10));
    let first = harness.learner();
    for _ in 0..800 {
        for id in sent_queries(&mut harness).1 {
            let step = QueryReply { id, slot: Slot(9), sight: QueryResult::RETRY_AT_ONCE };
            harness.deliver(harness.learner(), ToClient::Seen(step));
        }
        harness.advance(ms(10));
    }
    assert!(!harness.hung_up.contains(&first));
}

#[test]
fn progress_extends_a_deadline_only_for_a_query_that_allows_it_and_is_awaited() {
    for (progress_timeout, is_awaited, end_ms) in
        [(Some(ms(500)), true, 2_500), (Some(ms(500)), false, 500), (None, true, 500)]
    {
        let mut harness = Harness::new();
        let start = harness.now;
        let options = QueryOptions { progress_timeout, ..QueryOptions::default() };
        harness.session.query(1, QueryRequest::Look(RangeQuery::read_barrier(0)), options, start + ms(500));
        while harness.session.query_options(1).is_some() {
            if harness.now <= start + ms(2_000) {
                harness.session.on_query_progress(1, harness.now, |_| is_awaited);
            }
            harness.advance(ms(100));
        }
        assert_eq!(harness.now, start + ms(end_ms));
    }
}

#[test]
fn i26_a_learner_that_answers_writes_but_no_linearizable_read_is_left() {
    for is_range in [false, true] {
        let mut harness = Harness::open();
        let first = harness.learner();
        if is_range {
            harness.session.query(
                1,
                QueryRequest::Look(RangeQuery::read_barrier(0)),
                Default::default(),
                ms(60_000),
            );
        } else {
            harness.session.read(1, "k".into(), Consistency::Linearizable, ms(60_000));
        }
        let has_left = (2..100).any(|sequence| {
            harness.put(sequence, "a");
            harness.step();
            harness.reply(sequence.into(), PUT);
            harness.advance(ms(100));
            harness.learner() != first
        });
        assert!(has_left, "I26: it stays");
    }
}

#[test]
fn d9_a_reported_compaction_refuses_first_pages_until_the_next_connection() {
    for (revision, reconnects, is_served) in [(4, false, false), (5, false, true), (4, true, true)] {
        let mut harness = Harness::open();
        let learner = harness.learner();
        harness.session.on_compacted(learner, Revision(5));
        if reconnects {
            harness.dead = (1..=3).map(|id| LearnerId(id).into()).filter(|node| *node != learner).collect();
            harness.session.on_link_down(learner, "closed".into(), harness.now);
        }
        let revision = Revision(revision);
        let query = RangeQuery { revision: Some(revision), ..RangeQuery::read_barrier(0) };
        harness.session.query(1, QueryRequest::Look(query), Default::default(), ms(60_000));
        harness.advance(ms(300));
        let id = sent_queries(&mut harness).1.pop().unwrap();
        let sight = QueryResult::Part(RangePage { revision, count: 0, found: Vec::new(), next: None });
        harness.deliver(learner, ToClient::Seen(QueryReply { id, slot: Slot(9), sight }));
        let refusal = (!is_served).then(|| Failure::Compacted { oldest: Revision(5) }.into());
        assert_eq!(harness.ended().remove(0).1.err(), refusal, "at {revision}, reconnects: {reconnects}");
    }
}

#[test]
fn a_query_is_neither_resent_nor_moved_for_as_long_as_its_learner_reports_it_as_queued() {
    let mut harness = Harness::new();
    harness.session.query(1, QueryRequest::Look(RangeQuery::read_barrier(0)), Default::default(), ms(60_000));
    harness.step();
    let learner = harness.learner();
    let id = sent_queries(&mut harness).1[0];

    for _ in 0..200 {
        harness.advance(ms(100));
        harness.session.on_queued(learner, &[id], harness.now);
        assert_eq!(harness.learner(), learner);
        assert!(!sent_queries(&mut harness).1.contains(&id));
    }

    // The learner is alive, but has dropped the query.
    for _ in 0..4 {
        harness.advance(ms(100));
        harness.session.on_queued(learner, &[id + 1], harness.now);
    }
    assert_ne!(harness.learner(), learner);
    assert!(sent_queries(&mut harness).1.contains(&id));
}
