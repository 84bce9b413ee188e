//! Congestion control and backpressure: how much a client sends to a busy cluster.

use synod_protocol::message::{AsOf, ReadOutcome, ReadReply};

use super::*;

#[test]
fn while_the_cluster_is_busy_writes_over_the_limit_are_refused_at_once() {
    let mut harness = Harness::open();
    let value = "x".repeat(1_000);
    harness.put(0, &value);
    harness.step();
    let (to, tag, _) = harness.proposals().remove(0);
    harness.refuse(to, tag, ProposeRefusal::Busy { retry_ms: 600 });
    let max = crate::session::writes::MIN_UNSENT_LIMIT as u32;
    (1..max).for_each(|request| harness.put(request, &value));
    harness.step();
    assert_eq!(harness.ended(), Vec::new());
    harness.put(max, &value);
    harness.step();
    let busy = |request| (request, Err(Failure::Busy.into()));
    assert_eq!(harness.ended(), vec![busy(max)]);
    // Calls that were never sent end as those that were refused.
    harness.advance(ms(599));
    assert_eq!(harness.proposals(), Vec::new());
    harness.advance(ms(601));
    let proposals = harness.proposals();
    assert!(!proposals.is_empty());
    for (to, tag, _) in proposals {
        harness.refuse(to, tag, ProposeRefusal::Busy { retry_ms: 100_000 });
    }
    harness.advance(ms(5_000));
    let mut ended = harness.ended();
    ended.sort_by_key(|(request, _)| *request);
    assert_eq!(ended, (0..max).map(busy).collect::<Vec<_>>());
}

/// Sends `calls` of 1,000 bytes in one proposal, and `more` in a second one. Returns the second
/// one's receiver and tag.
fn in_flight(calls: u32, more: u32) -> (Harness, NodeId, u64) {
    let mut harness = Harness::open_with(Limits { session_window: 5_000, ..cluster().limits });
    for (first, count) in [(1, calls), (1 + calls, more)] {
        (first..first + count).for_each(|request| harness.put(request, &"x".repeat(1_000)));
        harness.step();
    }
    let sent = harness.proposals();
    assert_eq!(sent.iter().map(|(.., proposed)| proposed.len() as u32).collect::<Vec<_>>(), [calls, more]);
    (harness, sent[1].0, sent[1].1)
}

fn sent(harness: &mut Harness) -> usize {
    harness.proposals().iter().map(|(.., proposed)| proposed.len()).sum()
}

#[test]
fn busy_halves_the_congestion_window_and_each_reply_grows_it() {
    let (mut harness, to, tag) = in_flight(400, 300);
    harness.refuse(to, tag, ProposeRefusal::Busy { retry_ms: 20 });
    harness.advance(ms(41));
    assert_eq!(sent(&mut harness), 0, "400 are in flight, and half of that are allowed");
    (2..=201).for_each(|sequence| harness.reply(sequence, PUT));
    let grown = sent(&mut harness);
    assert!(
        (1..100).contains(&grown),
        "half of them were answered: a little more than half is allowed, {grown} more"
    );
    (202..=251).for_each(|sequence| harness.reply(sequence, PUT));
    let next = sent(&mut harness);
    assert!((50..80).contains(&next), "one for each that is answered, and a little more: {next}");
}

#[test]
fn refusals_of_proposals_sent_before_a_halving_do_not_halve_the_window_again() {
    let (mut harness, to, tag) = in_flight(400, 300);
    harness.put(1_000, "last");
    harness.step();
    let (_, last, _) = harness.proposals().remove(0);
    harness.refuse(to, tag, ProposeRefusal::Busy { retry_ms: 20 });
    (2..=251).for_each(|sequence| harness.reply(sequence, PUT));
    harness.refuse(to, last, ProposeRefusal::Busy { retry_ms: 20 });
    harness.advance(ms(41));
    assert!(sent(&mut harness) > 50, "150 are in flight, and 200 allowed");
}

#[test]
fn repeated_halving_never_goes_below_the_minimum() {
    let (mut harness, mut to, mut tag) = in_flight(1, 300);
    for _ in 0..10 {
        harness.refuse(to, tag, ProposeRefusal::Busy { retry_ms: 20 });
        harness.advance(ms(41));
        let proposals = harness.proposals();
        let [(again, next, proposed)] = &proposals[..] else { panic!("{} proposals", proposals.len()) };
        assert!((50..70).contains(&proposed.len()), "64 KiB: {}", proposed.len());
        (to, tag) = (*again, *next);
    }
}

#[test]
fn once_the_cluster_is_no_longer_busy_everything_is_sent() {
    let (mut harness, to, tag) = in_flight(400, 300);
    harness.refuse(to, tag, ProposeRefusal::Busy { retry_ms: 20 });
    (2..=401).for_each(|sequence| harness.reply(sequence, PUT));
    harness.advance(ms(41));
    let some = sent(&mut harness);
    assert!((1..300).contains(&some), "{some}");
    // No call is answered in this time.
    let (_, all): (Vec<_>, Vec<_>) = (0..12).map(|_| (harness.advance(ms(100)), harness.proposals())).unzip();
    let sequences: BTreeSet<_> =
        all.iter().flatten().flat_map(|(.., proposed)| proposed).map(|(sequence, ..)| *sequence).collect();
    assert_eq!(sequences.len(), 300);
}

#[test]
fn a_learner_that_replies_stays_attached_under_any_load() {
    let mut harness = Harness::new();
    harness.get(0);
    harness.step();
    let learner = harness.learner();
    for id in 1..100 {
        harness.get(id);
        harness.advance(ms(50));
        let (as_of, outcome) = (AsOf { slot: Slot(9), revision: Revision(3) }, ReadOutcome::Value(None));
        let reply = ReadReply { id: id.into(), as_of, outcome };
        harness.deliver(learner, ToClient::ReadReplies([reply].into_iter().collect()));
        assert_eq!(harness.learner(), learner, "left after {id} answers");
    }
}

#[test]
fn i14_the_writes_in_flight_fit_into_the_send_queue() {
    let mut harness = Harness::open_with(Limits::default());
    let value = "x".repeat(1 << 20);
    (1..=40).for_each(|request| harness.put(request, &value));
    harness.step();
    assert_eq!(sent(&mut harness), 32, "I14");

    (2..=4).for_each(|sequence| harness.reply(sequence, PUT));
    assert_eq!(sent(&mut harness), 3);
}
