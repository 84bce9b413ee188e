//! The three ways in which a call ends, and what causes each.

use super::*;
use synod_protocol::command::Refusal;
use synod_protocol::message::AttachState;
use synod_protocol::txn::Txn;
use synod_protocol::{LearnerId, NodeId};

#[test]
fn a_call_fails_for_certain_if_no_node_can_be_reached() {
    let mut harness = Harness::new();
    harness.dead = cluster().nodes().map(|(node, _)| node).collect();
    harness.put(1, "a");
    harness.advance(ms(4_990));
    assert_eq!(harness.ended(), vec![]);
    harness.advance(ms(20));
    assert!(is_no_quorum(&harness.ended(), 1));
}

#[test]
fn a_wrong_cluster_file_fails_every_call_at_once_but_one_learner_with_a_wrong_file_fails_none() {
    let learner = |id| NodeId::from(LearnerId(id));
    for (mismatched, dead, is_wrong) in [
        (vec![1, 2, 3], vec![], true),
        (vec![1, 3], vec![2], true),
        (vec![1, 3], vec![], false),
        (vec![2], vec![1, 3], false),
    ] {
        let mut harness = Harness::new();
        harness.mismatched = mismatched.into_iter().map(learner).collect();
        harness.dead = dead.into_iter().map(learner).collect();
        for _ in 0..2 {
            harness.put(1, "a");
            harness.get(2);
            harness.advance(ms(1_500));
            let ended = harness.ended();
            let says = |(_, ended): &(u32, CallResult)| {
                *ended == Err(Failure::Mismatch { why: "another file".into() }.into())
            };
            assert_eq!(ended.len(), if is_wrong { 2 } else { 0 }, "{:?}: {ended:?}", harness.mismatched);
            assert!(ended.iter().all(says), "{ended:?}");
        }
        // Each call asks again: the processes may have been restarted with this file.
        harness.mismatched.clear();
        harness.get(3);
        harness.advance(ms(1_900));
        assert!(!harness.sent.is_empty() && harness.ended().is_empty(), "{:?}", harness.dead);
    }
}

#[test]
fn a_call_whose_session_never_opened_was_never_sent() {
    let mut harness = Harness::new();
    harness.put(1, "a");
    harness.advance(ms(5_001));
    assert!(harness.proposals().iter().all(|(.., proposed)| proposed == &[call(0, 0, "open")]));
    assert!(is_no_quorum(&harness.ended(), 1));
}

#[test]
fn a_call_that_everybody_refused_failed_for_certain() {
    let mut harness = Harness::open();
    harness.put(1, "a");
    let end = harness.now + ms(5_001);
    let mut asked = BTreeSet::new();
    while harness.now < end {
        harness.advance(ms(5));
        for (to, tag, _) in harness.proposals() {
            asked.insert(to);
            harness.not_leader(to, tag, None);
        }
    }
    let proposers = asked.iter().filter(|node| matches!(node, NodeId::Proposer(_)));
    assert_eq!(proposers.count(), 3, "every proposer was asked");
    assert!(is_no_quorum(&harness.ended(), 1));
}

#[test]
fn a_call_that_was_sent_and_not_answered_is_unknown_and_fenced_at_once() {
    let mut harness = Harness::open();
    harness.put(1, "a");
    harness.advance(ms(4_900));
    let sent = harness.proposals();
    assert!(sent.len() > 2 && sent.iter().all(|(.., proposed)| proposed == &[call(2, 2, "a")]));
    harness.advance(ms(101));
    assert_eq!(harness.ended(), vec![(1, Err(CallError::Unknown))]);
    let fences = harness.proposals();
    assert_eq!(fences[0].2, vec![call(3, 3, "keep alive")], "the mark has passed 2");
    harness.reply(2, PUT);
    assert_eq!(harness.ended(), vec![], "too late");
}

#[test]
fn s9_an_idle_session_is_left_only_once_its_unknown_write_is_fenced() {
    for is_fenced in [false, true] {
        let mut harness = Harness::open();
        harness.session.leave_idle_sessions();
        harness.put(1, "a");
        harness.advance(ms(5_001));
        assert_eq!(harness.ended(), vec![(1, Err(CallError::Unknown))]);
        if is_fenced {
            harness.reply(3, Outcome::Renewed);
        }
        harness.advance(ms(cluster().tuning.session_ttl_ms / 2));
        assert_eq!(harness.session.lifecycle.session().is_none(), is_fenced);
    }
}

#[test]
fn one_refusal_of_two_copies_leaves_a_call_unknown() {
    let mut harness = Harness::open();
    harness.put(1, "a");
    harness.advance(ms(150));
    let sent = harness.proposals();
    assert_eq!(sent.len(), 2);
    for (to, tag, _) in sent.into_iter().skip(1) {
        harness.not_leader(to, tag, None);
    }
    let end = harness.now + ms(5_000);
    while harness.now < end {
        harness.advance(ms(5));
        for (to, tag, _) in harness.proposals() {
            harness.not_leader(to, tag, None);
            harness.not_leader(to, tag, None);
        }
    }
    assert_eq!(harness.ended(), vec![(1, Err(CallError::Unknown))]);
}

#[test]
fn proposals_to_a_deposed_leader_are_resent_to_another_proposer_at_once() {
    let mut harness = Harness::open();
    harness.put(1, "a");
    harness.step();
    harness.put(2, "b");
    harness.step();
    let sent = harness.proposals();
    let [(to, tag, _), (same, ..)] = &sent[..] else { panic!("{sent:?}") };
    assert_eq!(to, same);
    let next = (1..=3).find(|id| p(*id) != *to);
    harness.not_leader(*to, *tag, next);
    let again = harness.proposals();
    let calls: usize =
        again.iter().map(|(receiver, _, calls)| if receiver == to { 0 } else { calls.len() }).sum();
    assert_eq!(calls, 2, "{again:?}");
}

#[test]
fn s9_a_refusal_that_another_copy_may_escape_leaves_a_call_unknown() {
    for (refusal, copies, is_certain) in
        [(Refusal::OutsideWindow, 1, true), (Refusal::OutsideWindow, 2, false), (Refusal::Denied, 2, true)]
    {
        let mut harness = Harness::open();
        harness.put(1, "a");
        harness.advance(ms(if copies == 2 { 150 } else { 1 }));
        assert_eq!(harness.proposals().len(), copies);
        harness.reply(2, Outcome::Refused(refusal));
        let certain = Err(Failure::Refused(refusal).into());
        let right = if is_certain { certain } else { Err(CallError::Unknown) };
        assert_eq!(harness.ended(), [(1, right)], "{refusal:?} of {copies}");
    }
}

#[test]
fn a_late_refusal_of_every_copy_fails_a_call_for_certain() {
    let mut harness = Harness::open();
    harness.put(1, "a");
    harness.advance(ms(4_000));
    let end = harness.now + ms(1_500);
    while harness.now < end {
        for (to, tag, _) in harness.proposals() {
            harness.not_leader(to, tag, None);
        }
        harness.advance(ms(5));
    }
    assert!(is_no_quorum(&harness.ended(), 1));
}

#[test]
fn a_busy_client_pauses_and_says_busy_at_the_deadline() {
    let mut harness = Harness::open();
    harness.put(1, "a");
    harness.step();
    let (to, tag, _) = harness.proposals().remove(0);
    harness.refuse(to, tag, ProposeRefusal::Busy { retry_ms: 600 });
    harness.put(2, "b");
    harness.advance(ms(599));
    assert_eq!(harness.proposals(), Vec::new());
    let (again, tag, calls) = loop {
        harness.advance(ms(1));
        if let Some(proposal) = harness.proposals().pop() {
            break proposal;
        }
    };
    assert_eq!((again, calls), (to, vec![call(2, 2, "a"), call(3, 2, "b")]));
    harness.refuse(to, tag, ProposeRefusal::Busy { retry_ms: 100_000 });
    harness.advance(ms(5_000));
    let busy = || Err(Failure::Busy.into());
    assert_eq!(harness.ended(), vec![(1, busy()), (2, busy())]);
}

#[test]
fn a_value_that_is_too_long_is_refused_by_client_and_cluster() {
    let mut harness = Harness::open();
    let limit = Refusal::ValueTooLong { limit: 1_000 };
    harness.put(1, &"x".repeat(1_001));
    harness.put(2, &"x".repeat(1_000));
    harness.step();
    assert_eq!(harness.ended(), vec![(1, Err(Failure::Refused(limit).into()))]);
    harness.reply(2, Outcome::Refused(limit));
    assert_eq!(harness.ended(), vec![(2, Err(Failure::Refused(limit).into()))]);
}

#[test]
fn if_the_cluster_holds_too_many_sessions_the_call_fails_unsent() {
    let mut harness = Harness::new();
    harness.put(1, "a");
    let end = harness.now + ms(5_001);
    let mut asked = 0;
    while harness.now < end {
        harness.advance(ms(20));
        if !harness.proposals().is_empty() {
            asked += 1;
            let full = Opened { nonce: 50, session: None };
            harness.deliver(harness.learner(), ToClient::Opened(full));
        }
    }
    assert_eq!(harness.ended(), vec![(1, Err(Failure::TooManySessions.into()))]);
    assert!((2..=11).contains(&asked), "it asked {asked} times in 5 s");
}

#[test]
fn s9_when_a_session_ends_its_sent_calls_are_unknown_and_the_others_move_on() {
    let mut harness = Harness::open();
    (1..=5).for_each(|request| harness.put(request, &request.to_string()));
    harness.step();
    assert_eq!(harness.proposals()[0].2.len(), 4, "the fifth lies outside the window");
    let ended = ToClient::Attached { session: Some(SESSION), state: AttachState::Ended };
    harness.deliver(harness.learner(), ended.clone());
    let unknown = |request| (request, Err(CallError::Unknown));
    assert_eq!(harness.ended(), vec![unknown(1), unknown(2), unknown(3), unknown(4)]);
    assert_eq!(harness.proposals()[0].2, vec![call(0, 0, "open")]);
    harness.deliver(harness.learner(), ended);
    harness.opened();
    assert_eq!(harness.proposals()[0].2, vec![call(1, 1, "5")]);
}

#[test]
fn before_sending_in_a_session_that_may_have_expired_a_learner_is_asked() {
    let mut harness = Harness::open();
    harness.dead = cluster().nodes().map(|(node, _)| node).collect();
    for node in harness.dead.clone() {
        harness.session.on_link_down(node, "closed".into(), harness.now);
    }
    harness.advance(ms(70_000));
    harness.dead.clear();
    harness.sent.clear();
    harness.put(1, "a");
    harness.advance(ms(600));
    assert_eq!(harness.proposals(), Vec::new());
    let (learner, attach) = harness.attachments().pop().unwrap();
    assert_eq!(attach, Attach::Session { session: SESSION, pending: vec![] });
    harness.deliver(learner, ToClient::Attached { session: Some(SESSION), state: AttachState::Ended });
    assert_eq!(harness.proposals()[0].2, vec![call(0, 0, "open")]);
    harness.opened();
    assert_eq!(harness.proposals()[0].2, vec![call(1, 1, "a")]);
    assert_eq!(harness.ended(), vec![]);
}

#[test]
fn i15_a_learner_that_answers_reads_is_asked_again_whether_the_session_is_open() {
    let mut harness = Harness::open();
    let learner = harness.learner();
    // No write gets through for most of the session's time to live.
    harness.now += ms(45_000);
    harness.put(1, "a");
    for attempt in 0..2 {
        let is_asked = (0..25).any(|_| {
            harness.session.router.on_read_reply(learner, harness.now);
            harness.advance(ms(100));
            !harness.attachments().is_empty()
        });
        assert!(is_asked, "I15: the write waits for an answer that nobody owes, attempt {attempt}");
        harness.advance(ms(100));
        assert_eq!((harness.attachments(), harness.proposals()), (vec![], vec![]));
    }
    harness.deliver(learner, ToClient::Attached { session: Some(SESSION), state: AttachState::Open });
    assert_eq!(harness.proposals()[0].2[0], call(2, 2, "a"));
}

#[test]
fn s9_a_call_sent_once_that_found_no_session_goes_into_a_new_one() {
    let mut harness = Harness::open();
    harness.put(1, "a");
    harness.put(2, "b");
    harness.step();
    let refused = |sequence| {
        let outcome = Outcome::Refused(Refusal::NoSession);
        Reply { session: SESSION, sequence, slot: Slot(9), outcome }
    };
    harness.deliver(harness.learner(), ToClient::Replies(vec![refused(2), refused(3)]));
    assert_eq!(harness.ended(), vec![]);
    harness.proposals();
    harness.opened();
    assert_eq!(harness.proposals()[0].2, vec![call(1, 1, "a"), call(2, 1, "b")]);
    // With a second copy in flight, the client can't know whether the write took effect.
    harness.advance(ms(150));
    harness.deliver(harness.learner(), ToClient::Replies(vec![refused(1)]));
    assert_eq!(harness.ended(), vec![(1, Err(CallError::Unknown)), (2, Err(CallError::Unknown))]);
}

#[test]
fn reads_fail_for_certain_and_are_never_unknown() {
    let mut harness = Harness::new();
    harness.get(1);
    harness.advance(ms(5_001));
    assert!(is_no_quorum(&harness.ended(), 1));
}

/// The message may have been in flight since the previous session.
#[test]
fn the_end_of_another_session_ends_no_call() {
    let mut harness = Harness::open();
    harness.put(1, "a");
    harness.step();
    let other = Some(SessionId { slot: Slot(1), position: 9 });
    harness.deliver(harness.learner(), ToClient::Attached { session: other, state: AttachState::Ended });
    harness.step();
    harness.reply(2, PUT);
    assert_eq!(harness.ended(), [(1, ok(PUT))]);
}

#[test]
fn a_call_that_was_refused_moves_on_to_the_next_session_once() {
    let mut harness = Harness::open();
    harness.put(1, "a");
    harness.step();
    let (to, tag, _) = harness.proposals().remove(0);
    harness.not_leader(to, tag, None);
    harness
        .deliver(harness.learner(), ToClient::Attached { session: Some(SESSION), state: AttachState::Ended });
    assert_eq!((harness.ended(), harness.session.writes.unsent()), (vec![], 1));
}

#[test]
fn each_call_ends_at_its_own_deadline_whatever_the_order_in_which_they_began() {
    let mut harness = Harness::new();
    harness.dead = (1..=3).map(p).collect();
    for (request, deadline) in [(1, 3_000), (2, 1_000), (3, 2_000), (4, 1_500)] {
        let put = Operation::Put { key: Bytes::from("k"), value: Bytes::new() };
        harness.session.call(request, put, ms(deadline));
    }
    for (request, deadline) in [(2, 1_000), (4, 1_500), (3, 2_000), (1, 3_000)] {
        harness.advance(ms(deadline - 1) - harness.now);
        assert_eq!(harness.ended(), [], "before {deadline} ms");
        harness.advance(ms(1));
        let ended: Vec<u32> = harness.ended().iter().map(|(request, _)| *request).collect();
        assert_eq!(ended, [request], "at {deadline} ms");
    }
}

#[test]
fn transaction_results_of_another_session_are_ignored() {
    let mut harness = Harness::open();
    for session in [SessionId { position: 9, ..SESSION }, SESSION] {
        let sequence = 2 + u64::from(session == SESSION);
        harness.session.call(1, Operation::Txn { body: Txn::new().encode() }, harness.now + ms(5_000));
        harness.step();
        let done = ToClient::Done { session, sequence, revision: Revision(3), steps: Vec::new() };
        harness.deliver(harness.learner(), done);
        harness.reply(sequence, Outcome::Txn { held: true, revision: None });
        let ended = harness.ended();
        let [(1, Ok(At { value: Response::Committed(committed), .. }))] = &ended[..] else {
            panic!("{ended:?}")
        };
        assert_eq!(committed.seen.is_some(), session == SESSION);
    }
}

#[test]
fn a_transaction_whose_keys_are_being_counted_holds_up_no_other_call() {
    for is_counted in [true, false] {
        let mut harness = Harness::open();
        let (session, outcome) = (SESSION, Outcome::Txn { held: true, revision: Some(Revision(3)) });
        harness.session.wait_for_counts(ms(if is_counted { 1_000 } else { 0 }));
        // More than the window holds.
        for sequence in 2..9 {
            harness.session.call(
                sequence as u32,
                Operation::Txn { body: Txn::new().encode() },
                harness.now + ms(5_000),
            );
            harness.step();
            let reply = Reply { session, sequence, slot: Slot(4), outcome };
            harness.deliver(
                harness.learner(),
                if sequence == 2 { ToClient::Counting(reply) } else { ToClient::Replies(vec![reply]) },
            );
            assert_eq!(harness.ended().len(), usize::from(sequence > 2));
        }
        harness.session.on_link_down(harness.learner(), "killed".into(), harness.now);
        harness.sent.clear();
        harness.step();
        assert!(
            matches!(harness.sent.last(), Some((to, Message::Learner(ToLearner::Look(_)))) if *to == harness.learner())
        );
        harness.advance(ms(5_000));
        if is_counted {
            harness.deliver(
                harness.learner(),
                ToClient::Done { session, sequence: 2, revision: Revision(3), steps: Vec::new() },
            );
        }
        let ended = harness.ended();
        let [(2, Ok(At { value: Response::Committed(committed), .. }))] = &ended[..] else {
            panic!("{ended:?}")
        };
        assert_eq!((committed.revision, committed.seen.is_some()), (Some(Revision(3)), is_counted));
    }
}
