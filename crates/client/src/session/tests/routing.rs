//! Routing to the leader and a learner: hints, broken links, silence, and forwarding through a
//! learner.

use synod_protocol::LearnerId;
use synod_protocol::message::{AsOf, ReadOutcome, ReadReply};

use super::*;

use crate::outcome::ReadResult;

/// Makes a put, and returns the receiver and the tag of its proposal.
fn target(harness: &mut Harness, request: u32) -> (NodeId, u64) {
    harness.put(request, "a");
    harness.step();
    let (to, tag, _) = harness.proposals().remove(0);
    (to, tag)
}

fn another(than: NodeId) -> u16 {
    (1..=3).find(|id| p(*id) != than).unwrap()
}

#[test]
fn a_hint_is_followed_at_once_and_remembered() {
    let mut harness = Harness::open();
    let (first, tag) = target(&mut harness, 1);
    let leader = another(first);
    harness.not_leader(first, tag, Some(leader));
    let sent = harness.proposals();
    assert_eq!(sent.len(), 1);
    assert_eq!((sent[0].0, &sent[0].2), (p(leader), &vec![call(2, 2, "a")]));
    harness.reply(2, PUT);
    assert_eq!(target(&mut harness, 2).0, p(leader));
}

#[test]
fn without_a_hint_the_next_proposer_is_tried_after_a_short_pause() {
    let mut harness = Harness::open();
    let (first, tag) = target(&mut harness, 1);
    harness.not_leader(first, tag, None);
    assert_eq!(harness.proposals(), Vec::new());
    harness.advance(ms(30));
    assert_ne!(harness.proposals()[0].0, first);
}

#[test]
fn proposers_that_name_each_other_do_not_make_the_client_spin() {
    let mut harness = Harness::open();
    let (mut at, mut tag) = target(&mut harness, 1);
    let mut sent = 0;
    for _ in 0..1_000 {
        let hint = another(at);
        harness.not_leader(at, tag, Some(hint));
        if let Some((to, next, _)) = harness.proposals().pop() {
            (at, tag) = (to, next);
            sent += 1;
        } else {
            harness.advance(ms(1));
        }
    }
    assert!((10..200).contains(&sent), "{sent} proposals in a second");
}

/// Found by the simulator: two proposers that were cut off named an old leader and each other, and
/// the client never asked the third, which led.
#[test]
fn proposers_that_name_each_other_do_not_hide_the_third() {
    let mut harness = Harness::open();
    let (mut at, mut tag) = target(&mut harness, 1);
    let other = another(at);
    let pair = [at, p(other)];
    let first = (1..=3).find(|id| p(*id) == at).unwrap();
    for _ in 0..1_000 {
        let hint = pair.into_iter().find(|proposer| *proposer != at).unwrap();
        harness.not_leader(at, tag, Some(if hint == pair[1] { other } else { first }));
        match harness.proposals().pop() {
            Some((to, _, _)) if matches!(to, NodeId::Proposer(_)) && !pair.contains(&to) => return,
            Some((to, next, _)) => (at, tag) = (to, next),
            None => harness.advance(ms(1)),
        }
    }
    panic!("the third proposer was never asked");
}

/// Found by counting a client's system calls while three of five acceptors were dead: the client
/// took a refused opening for an unanswered one, so it skipped the pause after each refusal.
#[test]
fn an_opening_that_all_proposers_refuse_does_not_make_the_client_spin() {
    let mut harness = Harness::new();
    harness.put(1, "a");
    harness.step();
    let mut sent = harness.proposals();
    let mut count = sent.len();
    for _ in 0..1_000 {
        match sent.pop() {
            Some((to, tag, _)) => harness.not_leader(to, tag, None),
            None => harness.advance(ms(1)),
        }
        sent.extend(harness.proposals());
        count += sent.len();
    }
    assert!((10..200).contains(&count), "{count} proposals in a second");
}

#[test]
fn while_nobody_leads_the_client_asks_for_a_session_only_now_and_then() {
    let mut harness = Harness::new();
    harness.put(1, "a");
    let mut sent = Vec::new();
    for _ in 0..2_000 {
        harness.advance(Duration::from_micros(500));
        for (to, tag, _) in harness.proposals() {
            sent.push(to);
            harness.not_leader(to, tag, None);
        }
    }
    assert!((10..100).contains(&sent.len()), "{} proposals in a second", sent.len());
    assert!((1..=3).all(|id| sent.contains(&p(id))), "every proposer was asked");
}

#[test]
fn a_broken_link_sends_everything_unanswered_elsewhere_at_once() {
    let mut harness = Harness::open();
    let (first, _) = target(&mut harness, 1);
    harness.put(2, "b");
    harness.step();
    harness.proposals();
    harness.dead.insert(first);
    harness.session.on_link_down(first, "reset".into(), harness.now);
    harness.step();
    let sent = harness.proposals();
    assert_eq!((sent.len(), &sent[0].2), (1, &vec![call(2, 2, "a"), call(3, 2, "b")]));
    assert_ne!(sent[0].0, first);
}

#[test]
fn a_silent_leader_is_suspected_and_hints_to_it_are_not_followed() {
    let mut harness = Harness::open();
    let (first, _) = target(&mut harness, 1);
    let silent = (1..=3).find(|id| p(*id) == first);
    let (second, tag, _) = loop {
        harness.advance(ms(1));
        if let Some(sent) = harness.proposals().into_iter().find(|(to, ..)| *to != first) {
            break sent;
        }
    };
    harness.not_leader(second, tag, silent);
    harness.advance(ms(30));
    let sent: Vec<_> = harness.proposals().into_iter().map(|(to, ..)| to).collect();
    assert!(sent.len() == 1 && sent[0] != first && sent[0] != second, "{sent:?}");
}

#[test]
fn while_others_are_answered_a_slow_call_is_not_sent_again() {
    let mut harness = Harness::open();
    target(&mut harness, 1);
    for sequence in 3..=10 {
        harness.put(100, "b");
        harness.step();
        harness.reply(sequence.min(5), PUT);
        harness.advance(ms(20));
    }
    let again =
        harness.proposals().iter().filter(|(.., proposed)| proposed.contains(&call(2, 2, "a"))).count();
    assert_eq!(again, 0);
}

/// Calls that are sent twice make a long queue longer. So while replies take long, calls are sent
/// again later; once replies are quick again, as early as before.
#[test]
fn while_replies_take_long_nothing_is_sent_again_earlier() {
    let mut harness = Harness::open();
    let mut sequence = 1;
    let mut sent_within = |harness: &mut Harness, time| {
        sequence += 1;
        harness.put(100, "a");
        harness.advance(time);
        let sent = harness.proposals().iter().filter(|(.., proposed)| proposed[0].0 == sequence).count();
        harness.reply(sequence, PUT);
        sent
    };
    assert_eq!(sent_within(&mut harness, ms(160)), 2);
    let again = (0..40).filter(|_| sent_within(&mut harness, ms(160)) > 1).count();
    assert!(again < 10, "{again} of 40 were sent again");
    assert_eq!((0..10).map(|_| sent_within(&mut harness, ms(160))).max(), Some(1));
    (0..40).for_each(|_| assert_eq!(sent_within(&mut harness, ms(1)), 1));
    assert_eq!(sent_within(&mut harness, ms(130)), 2, "not later than ever");
}

#[test]
fn an_unreachable_leader_is_reached_through_the_learner() {
    let mut harness = Harness::open();
    let (first, tag) = target(&mut harness, 1);
    let leader = another(first);
    harness.dead.insert(p(leader));
    harness.not_leader(first, tag, Some(leader));
    let sent = harness.proposals();
    assert_eq!((sent[0].0, &sent[0].2), (harness.learner(), &vec![call(2, 2, "a")]));
    let (learner, tag, _) = sent[0].clone();
    harness.not_leader(learner, tag, None);
    harness.advance(ms(31));
    assert_eq!(harness.proposals()[0].2, vec![call(2, 2, "a")]);
}

#[test]
fn a_silent_learner_is_replaced_and_the_next_gets_the_pending_calls() {
    let mut harness = Harness::open();
    harness.put(1, "a");
    harness.get(2);
    harness.step();
    let silent = harness.learner();
    harness.sent.clear();
    harness.advance(ms(310));
    let attached = harness.attachments();
    let pending = Attach::Session { session: SESSION, pending: vec![2] };
    assert_eq!(attached.last(), Some(&(harness.learner(), pending)));
    assert_ne!(harness.learner(), silent);
    let reads = harness.sent.iter().filter(|(to, message)| {
        *to != silent && matches!(message, Message::Learner(ToLearner::Read(reads)) if reads.iter().next().is_some_and(|read| read.id == 1))
    });
    assert_eq!(reads.count(), 1);
    let reply = ReadReply {
        id: 1,
        as_of: AsOf { slot: Slot(9), revision: Revision(3) },
        outcome: ReadOutcome::Value(None),
    };
    harness.deliver(silent, ToClient::ReadReplies([reply.clone()].into_iter().collect()));
    harness.deliver(harness.learner(), ToClient::ReadReplies([reply].into_iter().collect()));
    let known = ReadResult { record: None, revision: Revision(3) };
    assert_eq!(harness.ended(), vec![(2, Ok(At { value: Response::Known(known), slot: Slot(9) }))]);
}

#[test]
fn a_learner_that_is_gone_is_replaced_at_once() {
    let mut harness = Harness::open();
    harness.put(1, "a");
    harness.step();
    let gone = harness.learner();
    harness.session.on_link_down(gone, "closed".into(), harness.now);
    harness.step();
    assert_ne!(harness.learner(), gone);
    let pending = Attach::Session { session: SESSION, pending: vec![2] };
    assert_eq!(harness.attachments(), vec![(harness.learner(), pending)]);
}

#[test]
fn a_session_that_is_moved_to_a_learner_gets_its_pending_replies_there() {
    let mut harness = Harness::open();
    harness.put(1, "a");
    harness.step();
    let other = (1..).map(LearnerId).find(|id| NodeId::from(*id) != harness.learner()).unwrap();
    for learner in [other, other, LearnerId(99)] {
        harness.session.attach_to(learner, harness.now);
        harness.step();
    }
    let pending = Attach::Session { session: SESSION, pending: vec![2] };
    assert_eq!(harness.attachments(), vec![(other.into(), pending)]);
}

#[test]
fn a_busy_learner_is_asked_again_later() {
    let mut harness = Harness::new();
    harness.get(1);
    harness.step();
    harness.sent.clear();
    let busy = ReadReply {
        id: 1,
        as_of: AsOf { slot: Slot(9), revision: Revision(3) },
        outcome: ReadOutcome::Busy { retry_ms: 50 },
    };
    harness.deliver(harness.learner(), ToClient::ReadReplies([busy].into_iter().collect()));
    harness.advance(ms(49));
    assert!(harness.sent.is_empty());
    harness.advance(ms(52));
    assert_eq!(harness.sent.len(), 1);
    harness.dead = (1..=3).map(|id| LearnerId(id).into()).collect();
    harness.advance(ms(60_000));
    assert_eq!(harness.ended(), [(1, Err(Failure::Busy.into()))], "why it was never answered");
}

#[test]
fn a_learner_that_is_always_busy_is_replaced() {
    let mut harness = Harness::open();
    harness.put(1, "a");
    harness.get(2);
    harness.step();
    let behind = harness.learner();
    // The learner always answers Busy, and never has the put's reply: it may be fetching a peer's
    // state.
    for _ in 0..20 {
        let busy = ReadReply {
            id: 1,
            as_of: AsOf { slot: Slot(9), revision: Revision(3) },
            outcome: ReadOutcome::Busy { retry_ms: 20 },
        };
        harness.deliver(behind, ToClient::ReadReplies([busy].into_iter().collect()));
        harness.advance(ms(20));
    }
    assert_ne!(harness.learner(), behind);
    let pending = Attach::Session { session: SESSION, pending: vec![2] };
    assert_eq!(harness.attachments().last(), Some(&(harness.learner(), pending)));
}

#[test]
fn an_idle_client_dials_nobody() {
    let mut harness = Harness::open();
    for (node, _) in cluster().nodes() {
        harness.session.on_link_down(node, "closed".into(), harness.now);
    }
    harness.dead = cluster().nodes().map(|(node, _)| node).collect();
    harness.advance(ms(2_000));
    assert_eq!(harness.session.router.next_link_change(harness.now), None, "nobody was dialed");
    assert!(harness.session.next_wake(harness.now).unwrap() > harness.now + ms(10_000));
}

/// Found by the simulator: the leader couldn't be dialed, and the client asked two proposers for
/// ever that were cut off from the acceptors.
#[test]
fn a_leader_that_no_hint_names_and_no_dial_reaches_is_reached_through_the_learner() {
    let mut harness = Harness::open();
    let (mut at, mut tag) = target(&mut harness, 1);
    harness.dead.insert(p(another(at)));
    for _ in 0..1_000 {
        harness.not_leader(at, tag, None);
        match harness.proposals().pop() {
            Some((to, _, proposed)) if to == harness.learner() => return assert_eq!(proposed.len(), 1),
            Some((to, next, _)) => (at, tag) = (to, next),
            None => harness.advance(ms(1)),
        }
    }
    panic!("the learner was never asked");
}

/// Found by the simulator: the only proposer within reach still took itself for the leader.
#[test]
fn when_all_proposers_are_silent_a_learner_is_asked() {
    let mut harness = Harness::open();
    harness.put(1, "a");
    harness.advance(ms(3_000));
    let asked = harness.proposals();
    assert!(asked.iter().any(|(to, ..)| matches!(to, NodeId::Learner(_))), "{asked:?}");
}

/// A deposed leader that is cut off from the acceptors accepts proposals, and never answers them.
#[test]
fn a_suspected_proposer_is_bypassed_for_a_while_once_a_learner_has_forwarded_a_write() {
    let mut harness = Harness::open();
    let (deposed, _) = target(&mut harness, 1);
    let learner = (0..1_000).find_map(|_| {
        harness.advance(ms(1));
        let (to, tag, _) = harness.proposals().pop().filter(|(to, ..)| *to != deposed)?;
        if matches!(to, NodeId::Learner(_)) {
            return Some(to);
        }
        harness.not_leader(to, tag, None);
        None
    });
    harness.reply(2, PUT);

    assert_eq!(Some(target(&mut harness, 2).0), learner, "the route that has just worked");
    harness.reply(3, PUT);

    harness.advance(ms(1_000));
    assert_eq!(target(&mut harness, 3).0, deposed, "it may lead again by now");
}

/// Packets vanish but TCP doesn't break: the client reaches the leader through a learner until the
/// connection works again.
#[test]
fn a_leader_whose_connection_is_silent_is_reached_through_a_learner() {
    let mut harness = Harness::open();
    harness.put(1, "a");
    harness.step();
    let (leader, ..) = harness.proposals()[0];
    harness.reply(2, PUT);
    harness.silent.insert(leader);
    harness.slow.insert(leader);
    harness.put(2, "b");
    harness.advance(ms(900));
    assert!(harness.hung_up.contains(&leader), "{:?}", harness.hung_up);
    let (other, tag, _) = harness.proposals().pop().unwrap();
    harness.refuse(
        other,
        tag,
        ProposeRefusal::NotLeader { leader: (1..=3).map(ProposerId).find(|id| leader == (*id).into()) },
    );
    harness.advance(ms(50));
    let (to, _, proposed) = harness.proposals().pop().unwrap();
    assert!(
        matches!(to, NodeId::Learner(_)) && proposed == vec![call(3, 3, "b")],
        "{proposed:?} went to {to}"
    );
    harness.reply(3, PUT);
    harness.put(3, "c");
    harness.step();
    assert_eq!(
        harness.proposals()[0].0,
        harness.learner(),
        "at once, though the leader is being dialed again"
    );
}

#[test]
fn a_learner_far_away_has_time_to_answer_once_it_is_reached() {
    let mut harness = Harness::new();
    harness.slow.extend([1, 2, 3].map(|id| NodeId::from(LearnerId(id))));
    harness.get(1);
    harness.advance(ms(290));
    let learner = harness.learner();
    harness.session.on_link_up(learner, harness.now);
    harness.advance(ms(290));
    assert_eq!((harness.learner(), &harness.hung_up[..]), (learner, &[][..]));
}

#[test]
fn the_nearest_learner_is_abandoned_for_the_others_if_it_does_not_reply() {
    let mut harness = Harness::new();
    let learners = [1, 2, 3].map(|id| NodeId::from(LearnerId(id)));
    harness.get(1);
    harness.step();
    let nearest = harness.learner();
    harness.slow.extend(learners.into_iter().filter(|learner| *learner != nearest));
    harness.advance(ms(900));
    assert_eq!(harness.hung_up, [nearest], "it isn't dialed again while others may come");
    let other = learners.into_iter().find(|learner| *learner != nearest).unwrap();
    harness.session.on_link_up(other, harness.now);
    harness.step();
    assert_eq!(harness.learner(), other);
}

#[test]
fn the_client_attaches_to_the_learner_that_connects_first() {
    let mut harness = Harness::new();
    let learners = [1, 2, 3].map(|id| NodeId::from(LearnerId(id)));
    harness.slow.extend(learners);
    harness.get(1);
    harness.advance(ms(20));
    assert_eq!(harness.sent, Vec::new());
    let (near, far) = (learners[1], learners[2]);
    harness.session.on_link_up(near, harness.now);
    harness.step();
    assert!(matches!(&harness.sent[..], [(to, Message::Learner(ToLearner::Read(_)))] if *to == near));
    harness.session.on_link_up(far, harness.now);
    harness.step();
    assert_eq!((harness.learner(), &harness.hung_up[..]), (near, &[far][..]));
}
