//! The three ways in which a call ends, and what causes each.

use super::*;
use synod_protocol::command::Refusal;
use synod_protocol::message::AttachState;
use synod_protocol::txn::Txn;
use synod_protocol::{LearnerId, NodeId};

#[test]
fn a_call_fails_for_certain_if_no_node_can_be_reached() {
    let mut bench = Bench::new();
    bench.dead = cluster().nodes().map(|(node, _)| node).collect();
    bench.put(1, "a");
    bench.pass(ms(4_990));
    assert_eq!(bench.ended(), vec![]);
    bench.pass(ms(20));
    assert!(is_no_quorum(&bench.ended(), 1));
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
        let mut bench = Bench::new();
        bench.mismatched = mismatched.into_iter().map(learner).collect();
        bench.dead = dead.into_iter().map(learner).collect();
        for _ in 0..2 {
            bench.put(1, "a");
            bench.get(2);
            bench.pass(ms(1_500));
            let ended = bench.ended();
            let says = |(_, ended): &(u32, Ended)| {
                *ended == Err(Failure::Mismatch { why: "another file".into() }.into())
            };
            assert_eq!(ended.len(), if is_wrong { 2 } else { 0 }, "{:?}: {ended:?}", bench.mismatched);
            assert!(ended.iter().all(says), "{ended:?}");
        }
        // Each call asks again: the processes may have been restarted with this file.
        bench.mismatched.clear();
        bench.get(3);
        bench.pass(ms(1_900));
        assert!(!bench.sent.is_empty() && bench.ended().is_empty(), "{:?}", bench.dead);
    }
}

#[test]
fn a_call_whose_session_never_opened_was_never_sent() {
    let mut bench = Bench::new();
    bench.put(1, "a");
    bench.pass(ms(5_001));
    assert!(bench.proposals().iter().all(|(.., told)| told == &[call(0, 0, "open")]));
    assert!(is_no_quorum(&bench.ended(), 1));
}

#[test]
fn a_call_that_everybody_refused_failed_for_certain() {
    let mut bench = Bench::open();
    bench.put(1, "a");
    let end = bench.now + ms(5_001);
    let mut asked = BTreeSet::new();
    while bench.now < end {
        bench.pass(ms(5));
        for (to, tag, _) in bench.proposals() {
            asked.insert(to);
            bench.not_leader(to, tag, None);
        }
    }
    let proposers = asked.iter().filter(|node| matches!(node, NodeId::Proposer(_)));
    assert_eq!(proposers.count(), 3, "every proposer was asked");
    assert!(is_no_quorum(&bench.ended(), 1));
}

#[test]
fn a_call_that_was_sent_and_not_answered_is_unknown_and_fenced_at_once() {
    let mut bench = Bench::open();
    bench.put(1, "a");
    bench.pass(ms(4_900));
    let sent = bench.proposals();
    assert!(sent.len() > 2 && sent.iter().all(|(.., told)| told == &[call(2, 2, "a")]));
    bench.pass(ms(101));
    assert_eq!(bench.ended(), vec![(1, Err(CallError::Unknown))]);
    let fences = bench.proposals();
    assert_eq!(fences[0].2, vec![call(3, 3, "keep alive")], "the mark has passed 2");
    bench.reply(2, PUT);
    assert_eq!(bench.ended(), vec![], "too late");
}

#[test]
fn one_refusal_of_two_copies_leaves_a_call_unknown() {
    let mut bench = Bench::open();
    bench.put(1, "a");
    bench.pass(ms(150));
    let sent = bench.proposals();
    assert_eq!(sent.len(), 2);
    for (to, tag, _) in sent.into_iter().skip(1) {
        bench.not_leader(to, tag, None);
    }
    let end = bench.now + ms(5_000);
    while bench.now < end {
        bench.pass(ms(5));
        for (to, tag, _) in bench.proposals() {
            bench.not_leader(to, tag, None);
            bench.not_leader(to, tag, None);
        }
    }
    assert_eq!(bench.ended(), vec![(1, Err(CallError::Unknown))]);
}

#[test]
fn what_went_to_a_leader_that_is_none_any_more_is_sent_to_another_at_once() {
    let mut bench = Bench::open();
    bench.put(1, "a");
    bench.step();
    bench.put(2, "b");
    bench.step();
    let sent = bench.proposals();
    let [(to, tag, _), (same, ..)] = &sent[..] else { panic!("{sent:?}") };
    assert_eq!(to, same);
    let next = (1..=3).find(|id| p(*id) != *to);
    bench.not_leader(*to, *tag, next);
    let again = bench.proposals();
    let calls: usize = again.iter().map(|(whom, _, calls)| if whom == to { 0 } else { calls.len() }).sum();
    assert_eq!(calls, 2, "{again:?}");
}

#[test]
fn s9_a_refusal_that_another_copy_may_escape_leaves_a_call_unknown() {
    for (refusal, copies, is_certain) in
        [(Refusal::OutsideWindow, 1, true), (Refusal::OutsideWindow, 2, false), (Refusal::Denied, 2, true)]
    {
        let mut bench = Bench::open();
        bench.put(1, "a");
        bench.pass(ms(if copies == 2 { 150 } else { 1 }));
        assert_eq!(bench.proposals().len(), copies);
        bench.reply(2, Outcome::Refused(refusal));
        let certain = Err(Failure::Refused(refusal).into());
        let right = if is_certain { certain } else { Err(CallError::Unknown) };
        assert_eq!(bench.ended(), [(1, right)], "{refusal:?} of {copies}");
    }
}

#[test]
fn a_late_refusal_of_every_copy_makes_it_a_failure() {
    let mut bench = Bench::open();
    bench.put(1, "a");
    bench.pass(ms(4_000));
    let end = bench.now + ms(1_500);
    while bench.now < end {
        for (to, tag, _) in bench.proposals() {
            bench.not_leader(to, tag, None);
        }
        bench.pass(ms(5));
    }
    assert!(is_no_quorum(&bench.ended(), 1));
}

#[test]
fn a_busy_client_pauses_and_says_busy_at_the_deadline() {
    let mut bench = Bench::open();
    bench.put(1, "a");
    bench.step();
    let (to, tag, _) = bench.proposals().remove(0);
    bench.refuse(to, tag, NotTaken::Busy { retry_ms: 600 });
    bench.put(2, "b");
    bench.pass(ms(599));
    assert_eq!(bench.proposals(), Vec::new());
    let (again, tag, calls) = loop {
        bench.pass(ms(1));
        if let Some(proposal) = bench.proposals().pop() {
            break proposal;
        }
    };
    assert_eq!((again, calls), (to, vec![call(2, 2, "a"), call(3, 2, "b")]));
    bench.refuse(to, tag, NotTaken::Busy { retry_ms: 100_000 });
    bench.pass(ms(5_000));
    let busy = || Err(Failure::Busy.into());
    assert_eq!(bench.ended(), vec![(1, busy()), (2, busy())]);
}

#[test]
fn a_value_that_is_too_long_is_refused_by_client_and_cluster() {
    let mut bench = Bench::open();
    let limit = Refusal::ValueTooLong { limit: 1_000 };
    bench.put(1, &"x".repeat(1_001));
    bench.put(2, &"x".repeat(1_000));
    bench.step();
    assert_eq!(bench.ended(), vec![(1, Err(Failure::Refused(limit).into()))]);
    bench.reply(2, Outcome::Refused(limit));
    assert_eq!(bench.ended(), vec![(2, Err(Failure::Refused(limit).into()))]);
}

#[test]
fn if_the_cluster_holds_too_many_sessions_the_call_fails_unsent() {
    let mut bench = Bench::new();
    bench.put(1, "a");
    let end = bench.now + ms(5_001);
    let mut asked = 0;
    while bench.now < end {
        bench.pass(ms(20));
        if !bench.proposals().is_empty() {
            asked += 1;
            let full = Opened { nonce: 50, session: None };
            bench.tell(bench.home(), ToClient::Opened(full));
        }
    }
    assert_eq!(bench.ended(), vec![(1, Err(Failure::TooManySessions.into()))]);
    assert!((2..=11).contains(&asked), "it asked {asked} times in 5 s");
}

#[test]
fn s9_when_a_session_ends_its_sent_calls_are_unknown_and_the_others_move_on() {
    let mut bench = Bench::open();
    (1..=5).for_each(|ticket| bench.put(ticket, &ticket.to_string()));
    bench.step();
    assert_eq!(bench.proposals()[0].2.len(), 4, "the fifth lies outside the window");
    let ended = ToClient::Attached { session: Some(SESSION), state: AttachState::Ended };
    bench.tell(bench.home(), ended.clone());
    let unknown = |ticket| (ticket, Err(CallError::Unknown));
    assert_eq!(bench.ended(), vec![unknown(1), unknown(2), unknown(3), unknown(4)]);
    assert_eq!(bench.proposals()[0].2, vec![call(0, 0, "open")]);
    bench.tell(bench.home(), ended);
    bench.opened();
    assert_eq!(bench.proposals()[0].2, vec![call(1, 1, "5")]);
}

#[test]
fn before_sending_in_a_session_that_may_have_expired_a_learner_is_asked() {
    let mut bench = Bench::open();
    bench.dead = cluster().nodes().map(|(node, _)| node).collect();
    for node in bench.dead.clone() {
        bench.session.on_link_down(node, "closed".into(), bench.now);
    }
    bench.pass(ms(70_000));
    bench.dead.clear();
    bench.sent.clear();
    bench.put(1, "a");
    bench.pass(ms(600));
    assert_eq!(bench.proposals(), Vec::new());
    let (home, attach) = bench.attachments().pop().unwrap();
    assert_eq!(attach, Attach::Session { session: SESSION, pending: vec![] });
    bench.tell(home, ToClient::Attached { session: Some(SESSION), state: AttachState::Ended });
    assert_eq!(bench.proposals()[0].2, vec![call(0, 0, "open")]);
    bench.opened();
    assert_eq!(bench.proposals()[0].2, vec![call(1, 1, "a")]);
    assert_eq!(bench.ended(), vec![]);
}

#[test]
fn s9_a_call_sent_once_that_found_no_session_goes_into_a_new_one() {
    let mut bench = Bench::open();
    bench.put(1, "a");
    bench.put(2, "b");
    bench.step();
    let refused = |sequence| {
        let outcome = Outcome::Refused(Refusal::NoSession);
        Reply { session: SESSION, sequence, slot: Slot(9), outcome }
    };
    bench.tell(bench.home(), ToClient::Replies(vec![refused(2), refused(3)]));
    assert_eq!(bench.ended(), vec![]);
    bench.proposals();
    bench.opened();
    assert_eq!(bench.proposals()[0].2, vec![call(1, 1, "a"), call(2, 1, "b")]);
    // With a second copy under way, nobody can tell whether it happened.
    bench.pass(ms(150));
    bench.tell(bench.home(), ToClient::Replies(vec![refused(1)]));
    assert_eq!(bench.ended(), vec![(1, Err(CallError::Unknown)), (2, Err(CallError::Unknown))]);
}

#[test]
fn reads_fail_for_certain_and_are_never_unknown() {
    let mut bench = Bench::new();
    bench.get(1);
    bench.pass(ms(5_001));
    assert!(is_no_quorum(&bench.ended(), 1));
}

/// It may have been under way since the session before.
#[test]
fn news_that_another_session_has_ended_ends_nothing() {
    let mut bench = Bench::open();
    bench.put(1, "a");
    bench.step();
    let other = Some(SessionId { slot: Slot(1), position: 9 });
    bench.tell(bench.home(), ToClient::Attached { session: other, state: AttachState::Ended });
    bench.step();
    bench.reply(2, PUT);
    assert_eq!(bench.ended(), [(1, ok(PUT))]);
}

#[test]
fn a_call_that_was_refused_moves_on_to_the_next_session_once() {
    let mut bench = Bench::open();
    bench.put(1, "a");
    bench.step();
    let (to, tag, _) = bench.proposals().remove(0);
    bench.not_leader(to, tag, None);
    bench.tell(bench.home(), ToClient::Attached { session: Some(SESSION), state: AttachState::Ended });
    assert_eq!((bench.ended(), bench.session.calls.unsent()), (vec![], 1));
}

#[test]
fn each_call_ends_at_its_own_deadline_whatever_the_order_in_which_they_began() {
    let mut bench = Bench::new();
    bench.dead = (1..=3).map(p).collect();
    for (ticket, deadline) in [(1, 3_000), (2, 1_000), (3, 2_000), (4, 1_500)] {
        let put = Operation::Put { key: Bytes::from("k"), value: Bytes::new() };
        bench.session.call(ticket, put, ms(deadline));
    }
    for (ticket, deadline) in [(2, 1_000), (4, 1_500), (3, 2_000), (1, 3_000)] {
        bench.pass(ms(deadline - 1) - bench.now);
        assert_eq!(bench.ended(), [], "before {deadline} ms");
        bench.pass(ms(1));
        let ended: Vec<u32> = bench.ended().iter().map(|(ticket, _)| *ticket).collect();
        assert_eq!(ended, [ticket], "at {deadline} ms");
    }
}

#[test]
fn what_a_call_of_another_session_has_seen_is_not_told() {
    let mut bench = Bench::open();
    for session in [SessionId { position: 9, ..SESSION }, SESSION] {
        let sequence = 2 + u64::from(session == SESSION);
        bench.session.call(1, Operation::Txn { body: Txn::new().body() }, bench.now + ms(5_000));
        bench.step();
        let done = ToClient::Done { session, sequence, revision: Revision(3), steps: Vec::new() };
        bench.tell(bench.home(), done);
        bench.reply(sequence, Outcome::Txn { held: true, revision: None });
        let ended = bench.ended();
        let [(1, Ok(At { value: Told::Committed(told), .. }))] = &ended[..] else { panic!("{ended:?}") };
        assert_eq!(told.seen.is_some(), session == SESSION);
    }
}

#[test]
fn a_transaction_whose_keys_are_being_counted_holds_up_no_other_call() {
    for is_counted in [true, false] {
        let mut bench = Bench::open();
        let (session, outcome) = (SESSION, Outcome::Txn { held: true, revision: Some(Revision(3)) });
        bench.session.wait_for_counts(ms(if is_counted { 1_000 } else { 0 }));
        // More than the window holds.
        for sequence in 2..9 {
            bench.session.call(
                sequence as u32,
                Operation::Txn { body: Txn::new().body() },
                bench.now + ms(5_000),
            );
            bench.step();
            let reply = Reply { session, sequence, slot: Slot(4), outcome };
            bench.tell(
                bench.home(),
                if sequence == 2 { ToClient::Counting(reply) } else { ToClient::Replies(vec![reply]) },
            );
            assert_eq!(bench.ended().len(), usize::from(sequence > 2));
        }
        bench.session.on_link_down(bench.home(), "killed".into(), bench.now);
        bench.sent.clear();
        bench.step();
        assert!(
            matches!(bench.sent.last(), Some((to, Message::Learner(ToLearner::Look(_)))) if *to == bench.home())
        );
        bench.pass(ms(5_000));
        if is_counted {
            bench.tell(
                bench.home(),
                ToClient::Done { session, sequence: 2, revision: Revision(3), steps: Vec::new() },
            );
        }
        let ended = bench.ended();
        let [(2, Ok(At { value: Told::Committed(told), .. }))] = &ended[..] else { panic!("{ended:?}") };
        assert_eq!((told.revision, told.seen.is_some()), (Some(Revision(3)), is_counted));
    }
}
