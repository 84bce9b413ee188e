//! Timeouts: a session waits no longer than it must, and doesn't give up on peers that are only
//! slow.

use synod_protocol::LearnerId;
use synod_protocol::message::{KeyRange, QueryReply, QueryResult, RangePage, WatchCursor, WatchRequest};

use super::*;
use crate::session::QueryRequest;

/// Two harnesses with a put in flight: one whose session is opening, and one whose session is open.
fn with_put_in_flight() -> [Harness; 2] {
    [Harness::new(), Harness::open()].map(|mut harness| {
        harness.put(1, "a");
        harness.step();
        harness
    })
}

#[test]
fn a_failing_proposer_is_replaced_by_another() {
    for fault in ["loses commands", "is gone", "doesn't understand"] {
        for mut harness in with_put_in_flight() {
            let (to, tag, _) = harness.proposals().remove(0);
            match fault {
                "loses commands" => harness.advance(ms(1_000)),
                "is gone" => harness.session.on_link_down(to, "closed".into(), harness.now),
                _ => harness.refuse(to, tag, ProposeRefusal::Malformed),
            }
            harness.advance(ms(35));
            assert!(harness.proposals().iter().any(|(next, ..)| *next != to), "{to} {fault}");
        }
    }
}

#[test]
fn each_new_leader_is_followed_as_quickly_as_the_first() {
    let mut harness = Harness::open();
    for sequence in 2..12 {
        harness.put(1, "a");
        harness.step();
        let (to, tag, _) = harness.proposals().remove(0);
        let next = if to == p(1) { 2 } else { 1 };
        harness.not_leader(to, tag, Some(next));
        assert_eq!(harness.proposals()[0].0, p(next));
        harness.reply(sequence, PUT);
    }
}

#[test]
fn a_read_is_retried_for_as_long_as_all_learners_are_silent() {
    let mut harness = Harness::new();
    harness.session.read(1, "k".into(), Consistency::Linearizable, ms(60_000));
    for _ in 0..10 {
        harness.advance(ms(3_000));
        assert!(harness.sent.drain(..).count() > 0, "at {:?}", harness.now);
    }
}

#[test]
fn a_learner_does_not_time_out_while_replies_are_as_slow_as_usual() {
    let mut harness = Harness::open();
    let learner = harness.learner();
    for sequence in 2..60 {
        harness.put(1, "a");
        harness.advance(ms(10 * sequence));
        harness.reply(sequence, PUT);
    }
    assert!(!harness.hung_up.contains(&learner));
}

#[test]
fn a_connection_that_broke_while_idle_delays_no_call() {
    let mut harness = Harness::open();
    harness.session.on_link_down(harness.learner(), "closed".into(), harness.now);
    harness.advance(ms(2_000));
    harness.put(1, "a");
    harness.step();
    assert_eq!(harness.attachments().len(), 1);
}

#[test]
fn the_session_wakes_for_all_its_work_and_not_while_idle() {
    for mut harness in with_put_in_flight() {
        while harness.ended.is_empty() {
            let (wake, mut early) =
                (harness.session.next_wake(harness.now).unwrap(), harness.session.clone());
            early.step(harness.now.max(wake - Duration::from_nanos(1)));
            assert_eq!(early.take_effects(), [], "it sleeps from {:?} until {wake:?}", harness.now);
            harness.advance(wake - harness.now);
        }
    }
    let [mut harness, _] = with_put_in_flight();
    harness.dead = (1..=3).flat_map(|id| [p(id), LearnerId(id).into()]).collect();
    harness.advance(ms(20_000));
    assert_eq!(harness.session.next_wake(harness.now), None);
}

#[test]
fn a_quiet_watch_makes_progress_in_a_restored_cluster_with_lower_revisions() {
    let mut harness = Harness::new();
    for revision in [900, 9].map(Revision) {
        harness.session.on_cluster_replaced(harness.now);
        let watch =
            WatchRequest { id: 0, keys: KeyRange::all(), after: WatchCursor::default(), at_once: false };
        harness.session.query(1, QueryRequest::Watch(watch), Default::default(), ms(0));
        for _ in 0..25 {
            harness.advance(ms(100));
            for (from, message) in std::mem::take(&mut harness.sent) {
                let Message::Learner(ToLearner::Look(query)) = message else { continue };
                let result =
                    QueryResult::Part(RangePage { revision, count: 0, found: Vec::new(), next: None });
                harness
                    .deliver(from, ToClient::Seen(QueryReply { id: query.id, slot: Slot(9), sight: result }));
            }
        }
        harness.session.on_link_down(harness.learner(), "closed".into(), harness.now);
        harness.step();
        let resumes = |message: &Message| matches!(message, Message::Learner(ToLearner::Watch(watch)) if watch.after.revision == revision);
        assert!(harness.sent.iter().any(|(_, message)| resumes(message)), "{:?}", harness.sent);
    }
}

#[test]
fn a_joining_learner_times_out_early_and_the_next_gets_the_full_timeout() {
    let mut harness = Harness::open();
    let joining = harness.learner();
    harness.get(1);
    harness.deliver(joining, ToClient::Joining);
    harness.advance(ms(20));
    harness.deliver(joining, ToClient::Joining);
    harness.advance(ms(200));
    assert_eq!(harness.hung_up, [joining]);
}
