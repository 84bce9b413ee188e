//! S10: quorum rounds, unsettled slots, limits.

use synod_protocol::membership::disk_positions::{DiskPosition, DiskPositions};
use synod_protocol::transport::timeouts::{RoundTrips, Timeouts};

use super::*;

fn rounds(sent: &Sent) -> Vec<(NodeId, u64)> {
    let round = |message: &Message| match message {
        Message::Acceptor(ToAcceptor::QuorumRead { round, .. }) => Some(*round),
        Message::Acceptor(_) | Message::Learner(_) | Message::Proposer(_) | Message::Client(_) => None,
    };
    sent.iter().filter_map(|(to, message)| Some((*to, round(message)?))).collect()
}

fn to_acceptors(acceptors: &[u16], round: u64) -> Vec<(NodeId, u64)> {
    acceptors.iter().map(|acceptor| (AcceptorId(*acceptor).into(), round)).collect()
}

fn reads(ids: &[u64]) -> ToLearner {
    ToLearner::Read(ids.iter().map(|id| read(*id, Consistency::Linearizable)).collect())
}

pub(super) fn answer(driver: &mut Driver, acceptor: u16, round: u64, highest: u64) -> Sent {
    driver.receive(AcceptorId(acceptor), reply(acceptor, round, highest))
}

pub(super) fn reply(acceptor: u16, round: u64, highest: u64) -> ToLearner {
    let (disk, positions) = (DiskId(acceptor.into()).into(), DiskPositions::default());
    ToLearner::QuorumReadReply { round, highest: Slot(highest), disk, positions, news: None }
}

/// Answers to `client`, as (id, slot, value or none when busy).
fn answers(sent: &Sent, client: ClientId) -> Vec<(u64, u64, Option<String>)> {
    let replies = to_client(sent, client).into_iter().flat_map(|message| match message {
        ToClient::ReadReplies(replies) => replies.iter().collect::<Vec<_>>(),
        other => panic!("{other:?}"),
    });
    replies
        .map(|ReadReply { id, as_of: AsOf { slot, .. }, outcome }| match outcome {
            ReadOutcome::Value(record) => {
                let value = record.map(|record| record.value).unwrap_or_default();
                (id, slot.0, Some(String::from_utf8(value.to_vec()).unwrap()))
            }
            ReadOutcome::Busy { retry_ms } => {
                assert_eq!(retry_ms, 20);
                (id, slot.0, None)
            }
            ReadOutcome::Refused(refusal) => panic!("no user here: {refusal}"),
        })
        .collect()
}

fn some(value: &str) -> Option<String> {
    Some(value.into())
}

/// A driver whose key `k` is "old" at slot 2.
fn with_old() -> (Driver, SessionId) {
    let mut driver = Driver::new();
    let session = driver.open(1);
    driver.choose(2, &[batch(&[put(session, 1, b"k", b"old")])]);
    (driver, session)
}

#[test]
fn s10_a_read_waits_for_the_highest_slot_that_a_phase1_quorum_voted_on() {
    let (mut driver, session) = with_old();
    let sent = driver.receive(C7, reads(&[1]));
    // The other messages tell the proposers that somebody reads.
    assert_eq!((rounds(&sent), sent.len()), (to_acceptors(&[1, 2, 3, 4, 5], INCARNATION + 1), 8));
    assert_eq!(answer(&mut driver, 4, INCARNATION + 1, 3), []);
    assert_eq!(answer(&mut driver, 4, INCARNATION + 1, 3), []);
    assert_eq!(answer(&mut driver, 4, INCARNATION + 1, 3), []);
    assert_eq!(answer(&mut driver, 1, INCARNATION + 1, 2), []);
    assert_eq!(answer(&mut driver, 2, INCARNATION + 1, 1), []);
    assert_eq!(driver.learner.status().waiting_reads, 1);
    let sent = driver.choose(3, &[batch(&[put(session, 2, b"k", b"new")])]);
    assert_eq!(answers(&sent, C7), [(1, 3, some("new"))]);
    assert_eq!(
        (answer(&mut driver, 5, INCARNATION + 1, 9), driver.learner.status().waiting_reads),
        (vec![], 0)
    );
}

#[test]
fn s10_the_answer_that_completes_the_quorum_counts_too() {
    let (mut driver, _) = with_old();
    driver.receive(C7, reads(&[1]));
    for (acceptor, highest) in [(1, 0), (2, 2), (3, 7)] {
        assert_eq!(answers(&answer(&mut driver, acceptor, INCARNATION + 1, highest), C7), []);
    }
    let sent = driver.choose(3, &fillers(3..=6));
    assert_eq!(answers(&sent, C7), []);
    assert_eq!(answers(&driver.choose(7, &[filler(7)]), C7), [(1, 7, some("old"))]);
}

#[test]
fn s10_the_quorum_of_a_read_is_a_phase1_quorum() {
    let (mut driver, _) = with_old();
    let quorums = QuorumSystem::flexible((1..=5).map(AcceptorId), 4, 2).unwrap();
    let rosters = Rosters::formed(Roster { number: 2, quorums, ..roster() });
    driver.run(|learner, effects| learner.on_rosters(&rosters, effects));
    driver.receive(C7, reads(&[1]));
    for acceptor in 1..=3 {
        assert_eq!(
            answer(&mut driver, acceptor, INCARNATION + 1, 2),
            [],
            "two of them could have missed a vote"
        );
    }
    assert_eq!(answers(&answer(&mut driver, 5, INCARNATION + 1, 2), C7), [(1, 2, some("old"))]);
}

#[test]
fn s10_a_read_never_joins_a_round_that_began_before_it_arrived() {
    let (mut driver, session) = with_old();
    driver.receive(C7, reads(&[1]));
    answer(&mut driver, 1, INCARNATION + 1, 2);
    answer(&mut driver, 2, INCARNATION + 1, 2);
    // A write at slot 3 is acknowledged elsewhere; then a read arrives. The round in flight may not
    // have seen that write.
    assert_eq!(driver.receive(C8, reads(&[5])), []);
    let sent = answer(&mut driver, 3, INCARNATION + 1, 2);
    assert_eq!((answers(&sent, C7), answers(&sent, C8)), (vec![(1, 2, some("old"))], vec![]));
    assert_eq!(rounds(&sent), to_acceptors(&[1, 2, 3, 4, 5], INCARNATION + 2));
    // Late answers to the old round don't count for the new one.
    for acceptor in [4, 5, 1] {
        assert_eq!(answer(&mut driver, acceptor, INCARNATION + 1, 2), []);
    }
    for acceptor in [3, 4, 5] {
        assert_eq!(answer(&mut driver, acceptor, INCARNATION + 2, 3), []);
    }
    let sent = driver.choose(3, &[batch(&[put(session, 2, b"k", b"new")])]);
    assert_eq!(answers(&sent, C8), [(5, 3, some("new"))]);
}

#[test]
fn s10_a_reply_to_an_earlier_incarnation_does_not_count() {
    let (mut driver, _) = with_old();
    driver.receive(C7, reads(&[1]));
    for acceptor in 1..=5 {
        assert_eq!(answer(&mut driver, acceptor, 1, 0), []);
        assert_eq!(answer(&mut driver, acceptor, INCARNATION, 0), []);
        assert_eq!(answer(&mut driver, acceptor, INCARNATION + 2, 0), []);
    }
    assert_eq!(driver.learner.status().waiting_reads, 1);
}

#[test]
fn one_round_serves_all_reads_of_a_batch_and_the_next_begins_while_they_wait_for_their_slot() {
    let (mut driver, _) = with_old();
    let sent = driver.run(|learner, effects| {
        learner.on_message(C7.into(), reads(&[1, 2]), effects).unwrap();
        learner.on_message(C8.into(), reads(&[3]), effects).unwrap();
    });
    assert_eq!(rounds(&sent).len(), 5);
    (1..=3).for_each(|acceptor| drop(answer(&mut driver, acceptor, INCARNATION + 1, 4)));
    assert_eq!(rounds(&driver.receive(C7, reads(&[4]))), to_acceptors(&[1, 2, 3, 4, 5], INCARNATION + 2));
    (1..=3).for_each(|acceptor| drop(answer(&mut driver, acceptor, INCARNATION + 2, 3)));
    assert_eq!(answers(&driver.choose(3, &[filler(3)]), C7), [(4, 3, some("old"))]);
    let sent = driver.choose(4, &[filler(4)]);
    assert_eq!(answers(&sent, C7), [(1, 4, some("old")), (2, 4, some("old"))]);
    assert_eq!(answers(&sent, C8), [(3, 4, some("old"))]);
    assert_eq!(to_client(&sent, C7).len(), 1, "grouped");
}

#[test]
fn a_round_is_asked_again_where_no_answer_came() {
    let (mut driver, _) = with_old();
    driver.receive(C7, reads(&[1]));
    answer(&mut driver, 2, INCARNATION + 1, 2);
    assert_eq!(rounds(&driver.fire(Timer::Round)), to_acceptors(&[1, 3, 4, 5], INCARNATION + 1));
    assert_eq!(rounds(&driver.link(AcceptorId(3), true)), to_acceptors(&[3], INCARNATION + 1));
    assert_eq!(rounds(&driver.link(AcceptorId(2), true)), []);
    answer(&mut driver, 1, INCARNATION + 1, 2);
    answer(&mut driver, 3, INCARNATION + 1, 2);
    driver.receive(C7, reads(&[2]));
    // The timer was set for the first round. It doesn't ask again for the second, but is set anew.
    assert_eq!(driver.fire(Timer::Round), []);
    assert_eq!(rounds(&driver.fire(Timer::Round)).len(), 5);
    (1..=3).for_each(|acceptor| drop(answer(&mut driver, acceptor, INCARNATION + 2, 2)));
    assert_eq!((driver.fire(Timer::Round), driver.timers.contains_key(&Timer::Round)), (vec![], false));
}

#[test]
fn s10_an_unsettled_slot_is_sent_to_be_settled_again_and_again() {
    let (mut driver, _) = with_old();
    driver.link(ProposerId(1), false);
    driver.receive(C7, reads(&[1]));
    (1..=3).for_each(|acceptor| drop(answer(&mut driver, acceptor, INCARNATION + 1, 4)));
    driver.receive(C7, reads(&[2]));
    (1..=3).for_each(|acceptor| drop(answer(&mut driver, acceptor, INCARNATION + 2, 9)));
    assert_eq!(driver.learner.status().known, Slot(2), "a vote isn't a choice");
    let settle = |slot| {
        let message = Message::Proposer(ToProposer::Settle { slot: Slot(slot) });
        vec![(ProposerId(2).into(), message.clone()), (ProposerId(3).into(), message)]
    };
    // The read of slot 9 came after the timer was set.
    assert_eq!(driver.fire(Timer::Settle), settle(4));
    assert_eq!(driver.fire(Timer::Settle), settle(9));
    assert_eq!(driver.fire(Timer::Settle), settle(9));
    assert_eq!(answers(&driver.choose(3, &fillers(3..=8)), C7), [(1, 8, some("old"))]);
    // A slot that is known to be chosen needn't be settled: the learner only has to catch up.
    driver.receive(ProposerId(2), chosen(5, 2, 9, 10, &[]));
    assert_eq!(driver.fire(Timer::Settle), []);
    assert_eq!(answers(&driver.choose(9, &[filler(9)]), C7), [(2, 9, some("old"))]);
    assert_eq!((driver.fire(Timer::Settle), driver.timers.contains_key(&Timer::Settle)), (vec![], false));
}

#[test]
fn stale_reads_are_answered_at_once_with_the_applied_slot() {
    let (mut driver, _) = with_old();
    let absent = Read { id: 2, key: &[0; 5000], consistency: Consistency::Stale };
    let sent =
        driver.receive(C7, ToLearner::Read([read(1, Consistency::Stale), absent].into_iter().collect()));
    assert_eq!((answers(&sent, C7), sent.len()), (vec![(1, 2, some("old")), (2, 2, some(""))], 1));
}

#[test]
fn i14_a_message_without_reads_leaves_nothing_behind() {
    let (mut driver, _) = with_old();
    let before = driver.learner.clone();
    assert_eq!(driver.receive(C7, reads(&[])), []);
    assert!(driver.learner == before, "it began a round, or waits");
}

/// While such a read waits, only the start of its key is kept (I14).
#[test]
fn s10_a_read_of_a_key_that_is_too_long_waits_like_others_and_finds_nothing() {
    let (mut driver, session) = with_old();
    let linearizable = |id, key| Read { id, key, consistency: Consistency::Linearizable };
    let long = [b'k'; 5000];
    let longest = &long[..Limits::default().key_bytes as usize];
    driver.choose(3, &[batch(&[put(session, 2, longest, b"another key's")])]);
    let all = [linearizable(1, b"k"), linearizable(2, &long), read(3, Consistency::Stale)];
    let sent = driver.receive(C7, ToLearner::Read(all.into_iter().collect()));
    assert_eq!(answers(&sent, C7), [(3, 3, some("old"))]);
    let round = rounds(&sent)[0].1;
    (1..=2).for_each(|acceptor| assert_eq!(answer(&mut driver, acceptor, round, 2), []));
    let sent = answer(&mut driver, 3, round, 2);
    assert_eq!(answers(&sent, C7), [(1, 3, some("old")), (2, 3, some(""))]);
}

#[test]
fn over_the_limit_reads_are_busy_and_a_disconnect_frees_capacity() {
    let mut driver = Driver::tuned(|tuning| tuning.waiting_reads = 3);
    assert_eq!(answers(&driver.receive(C7, reads(&[1, 2])), C7), []);
    assert_eq!(answers(&driver.receive(C8, reads(&[3, 4])), C8), [(4, 0, None)]);
    driver.link(C7, false);
    assert_eq!(driver.learner.status().waiting_reads, 1);
    assert_eq!(driver.receive(C8, reads(&[5, 6])), []);
    assert_eq!(driver.learner.status().waiting_reads, 3);
    (1..=2).for_each(|acceptor| drop(answer(&mut driver, acceptor, INCARNATION + 1, 0)));
    // The first round was C7's alone.
    let sent = answer(&mut driver, 3, INCARNATION + 1, 0);
    assert_eq!((to_client(&sent, C7), to_client(&sent, C8)), (vec![], vec![]));
    (1..=2).for_each(|acceptor| drop(answer(&mut driver, acceptor, INCARNATION + 2, 0)));
    let ids: Vec<_> =
        answers(&answer(&mut driver, 3, INCARNATION + 2, 0), C8).iter().map(|(id, ..)| *id).collect();
    assert_eq!(ids, [3, 5, 6]);
    assert_eq!(driver.learner.status().waiting_reads, 0);
}

#[test]
fn the_reads_of_a_disconnected_client_are_dropped_wherever_they_wait() {
    let (mut driver, _) = with_old();
    driver.receive(C8, reads(&[1]));
    (1..=3).for_each(|acceptor| drop(answer(&mut driver, acceptor, INCARNATION + 1, 5)));
    driver.link(C7, false);
    assert_eq!(answers(&driver.choose(3, &fillers(3..=6)), C8).len(), 1, "another client's read stays");
    let (mut driver, _) = with_old();
    driver.receive(C7, reads(&[1]));
    (1..=3).for_each(|acceptor| drop(answer(&mut driver, acceptor, INCARNATION + 1, 5)));
    driver.receive(C7, reads(&[2]));
    driver.receive(C7, reads(&[3]));
    assert_eq!(driver.learner.status().waiting_reads, 3);
    driver.link(C7, false);
    assert_eq!(driver.learner.status().waiting_reads, 0);
    assert_eq!(answers(&driver.choose(3, &fillers(3..=6)), C7), []);
    // Its round goes on without reads, and does no harm.
    driver.receive(C8, reads(&[9]));
    (1..=3).for_each(|acceptor| drop(answer(&mut driver, acceptor, INCARNATION + 2, 5)));
    (1..=2).for_each(|acceptor| drop(answer(&mut driver, acceptor, INCARNATION + 3, 5)));
    assert_eq!(answers(&answer(&mut driver, 3, INCARNATION + 3, 5), C8), [(9, 6, some("old"))]);
}

#[test]
fn read_replies_are_split_to_fit_frames_and_bounded_for_each_client() {
    let mut driver = Driver::tuned(|tuning| tuning.peer_queue_bytes = 12 << 20);
    let session = driver.open(1);
    driver.choose(2, &[batch(&[put(session, 1, b"k", &vec![7; 1 << 20])])]);
    let stale = (1..=8).map(|id| read(id, Consistency::Stale)).collect();
    let sent = driver.receive(C7, ToLearner::Read(stale));
    let sizes: Vec<_> = to_client(&sent, C7)
        .into_iter()
        .map(|message| match message {
            ToClient::ReadReplies(replies) => replies.len(),
            other => panic!("{other:?}"),
        })
        .collect();
    assert_eq!(sizes, [3, 5], "a MiB each; after six of them the client gets Busy");
}

#[test]
fn s12_a_reply_of_a_rolled_back_disk_is_not_counted_whenever_that_is_known() {
    let received = |from: u16, round, records, known| {
        let disk = DiskPosition::new(DiskId(from.into()), records);
        let mut positions = DiskPositions::default();
        positions.record(DiskPosition::new(DiskId(1), known));
        ToLearner::QuorumReadReply { round, highest: Slot(0), disk, positions, news: None }
    };
    let mut driver = Driver::new();
    let round = rounds(&driver.receive(C7, reads(&[1])))[0].1;
    driver.receive(AcceptorId(1), received(1, round, 450, 0));
    driver.receive(AcceptorId(2), received(2, round, 0, 500));
    for (from, records) in [(3, 0), (1, 499)] {
        let counted = driver.receive(AcceptorId(from), received(from, round, records, 0));
        assert!(answers(&counted, C7).is_empty(), "three of five, but one of them went back");
    }
    let again = rounds(&driver.fire(Timer::Round));
    assert!(again.contains(&(AcceptorId(1).into(), round)), "it may only have been late: {again:?}");
    let read = driver.receive(AcceptorId(1), received(1, round, 501, 0));
    assert_eq!(answers(&read, C7).len(), 1);
    assert!(driver.learner.positions().is_some_and(|known| !known.is_empty()));
}

/// The two near acceptors reply at once, and the third that is left only after further writes.
#[test]
fn i15_a_round_with_a_distant_acceptor_ends_while_positions_keep_rising() {
    let received = |from: u16, round, records| {
        let at = |id: u16| DiskPosition::new(DiskId(id.into()), records);
        let mut positions = DiskPositions::default();
        (1..=3).for_each(|id| _ = positions.record(at(id)));
        ToLearner::QuorumReadReply { round, highest: Slot(0), disk: at(from), positions, news: None }
    };
    let mut driver = Driver::new();
    let round = rounds(&driver.receive(C7, reads(&[1])))[0].1;
    let (mut asked, mut records, mut answered) = (vec![1, 2, 3], 0, 0);
    for _ in 0..2 {
        for from in asked {
            records += 100;
            answered += answers(&driver.receive(AcceptorId(from), received(from, round, records)), C7).len();
        }
        let again = if answered == 0 { rounds(&driver.fire(Timer::Round)) } else { Vec::new() };
        asked = Vec::from_iter((1..=3).filter(|id| again.contains(&(AcceptorId(*id).into(), round))));
    }
    assert_eq!(answered, 1, "those that seemed rolled back were asked once more");
}

#[test]
fn m1_an_answer_of_a_disk_that_is_no_member_is_not_counted() {
    let (mut driver, _) = with_old();
    driver.receive(C7, reads(&[1]));
    (1..=2).for_each(|acceptor| assert_eq!(answer(&mut driver, acceptor, INCARNATION + 1, 2), []));
    assert_eq!(driver.receive(AcceptorId(3), reply(9, INCARNATION + 1, 2)), [], "a disk that a3 had before");
    assert_eq!(answers(&answer(&mut driver, 3, INCARNATION + 1, 2), C7), [(1, 2, some("old"))]);
}

#[test]
fn i15_an_acceptor_that_answered_with_another_disk_is_asked_again() {
    let (mut driver, _) = with_old();
    driver.receive(C7, reads(&[1]));
    (1..=2).for_each(|acceptor| assert_eq!(answer(&mut driver, acceptor, INCARNATION + 1, 2), []));
    driver.receive(AcceptorId(3), reply(9, INCARNATION + 1, 2));
    assert_eq!(rounds(&driver.fire(Timer::Round)), to_acceptors(&[3, 4, 5], INCARNATION + 1), "I15");
}

/// Members of which a round hasn't heard may have chosen values since.
#[test]
fn m8_a_reconfiguration_restarts_a_round_and_it_asks_the_next_roster_too() {
    let (mut driver, _) = with_old();
    driver.receive(C7, reads(&[1]));
    (1..=2).for_each(|acceptor| drop(answer(&mut driver, acceptor, INCARNATION + 1, 2)));
    // a6 to a9 may replace a1 to a4.
    let mut next_roster = Roster { number: 2, ..roster() };
    next_roster.disks = (5..=9).map(|id| (AcceptorId(id), DiskId(id.into()))).collect();
    next_roster.quorums = QuorumSystem::majority(next_roster.disks.keys().copied()).unwrap();
    let vote = Ballot { round: 1, proposer: ProposerId(1), life: 1 };
    let received = Rosters { next: Some((vote, next_roster.into())), ..Rosters::formed(roster()) };
    let ToLearner::QuorumReadReply { round, highest, disk, positions, .. } = reply(3, INCARNATION + 1, 2)
    else {
        unreachable!()
    };
    let news = Some(Box::new(received));
    let answer_of_3 = ToLearner::QuorumReadReply { round, highest, disk, positions, news };
    let sent = driver.receive(AcceptorId(3), answer_of_3);
    assert_eq!(rounds(&sent), to_acceptors(&[1, 2, 3, 4, 5, 6, 7, 8, 9], INCARNATION + 2));
    for acceptor in [1, 2, 3, 5, 6] {
        assert_eq!(answer(&mut driver, acceptor, INCARNATION + 2, 2), [], "two of the next roster's five");
    }
    assert_eq!(answers(&answer(&mut driver, 7, INCARNATION + 2, 2), C7), [(1, 2, some("old"))]);
}

#[test]
fn s10_where_round_trips_are_long_each_read_has_a_round_of_its_own_at_once() {
    let (mut driver, _) = with_old();
    driver.learner.on_event(
        Event::Timeouts(Timeouts::new(250, RoundTrips { quorum_ms: 100, farthest_ms: 100 })),
        &mut Effects::default(),
    );
    let asked = [1, 2].map(|read| rounds(&driver.receive(C7, reads(&[read]))));
    assert_eq!(asked, [1, 2].map(|round| to_acceptors(&[1, 2, 3, 4, 5], INCARNATION + round)));
    // The first round's answers are late. The second round's answers end only the second read.
    for acceptor in 1..=2 {
        assert_eq!(answer(&mut driver, acceptor, INCARNATION + 2, 2), []);
    }
    assert_eq!(answers(&answer(&mut driver, 3, INCARNATION + 2, 2), C7), [(2, 2, some("old"))]);
    let sent = driver.link(AcceptorId(4), true);
    assert_eq!(rounds(&sent), to_acceptors(&[4], INCARNATION + 1), "asked again for what it may have missed");
    for acceptor in 1..=2 {
        assert_eq!(answer(&mut driver, acceptor, INCARNATION + 1, 2), []);
    }
    assert_eq!(answers(&answer(&mut driver, 3, INCARNATION + 1, 2), C7), [(1, 2, some("old"))]);
}

#[test]
fn while_nobody_writes_a_round_asks_a_quorum_and_the_others_if_that_is_silent() {
    let (mut driver, _) = with_old();
    for round in 1..=2 {
        assert_eq!(rounds(&driver.receive(C7, reads(&[round]))).len(), 5);
        (2..=4).for_each(|acceptor| drop(answer(&mut driver, acceptor, INCARNATION + round, 2)));
    }
    assert_eq!(rounds(&driver.receive(C7, reads(&[3]))), to_acceptors(&[2, 3, 4], INCARNATION + 3));
    (2..=3).for_each(|acceptor| {
        assert!(answers(&answer(&mut driver, acceptor, INCARNATION + 3, 2), C7).is_empty())
    });
    assert_eq!(rounds(&driver.fire(Timer::Round)), to_acceptors(&[1, 4, 5], INCARNATION + 3));
    assert_eq!(answers(&answer(&mut driver, 5, INCARNATION + 3, 2), C7).len(), 1);
    assert_eq!(rounds(&driver.receive(C7, reads(&[4]))).len(), 5);
}

fn from_l2(driver: &mut Driver, control: Control) -> Sent {
    driver.run(|learner, effects| learner.on_control(LearnerId(2).into(), control, effects).unwrap())
}

#[test]
fn s10_a_peers_answer_ends_only_the_round_that_asked_for_it() {
    let (mut driver, _) = with_old();
    let ask = |peer, round| (LearnerId(peer).into(), Control::AskReadSlot(INCARNATION + round, 1));
    let reply = |round, slot| Control::ReadSlot(INCARNATION + round, Slot(slot), None);
    driver.receive(C7, reads(&[1]));
    driver.fire(Timer::Round);
    assert_eq!(driver.controls, [ask(2, 1), ask(3, 1)]);
    assert_eq!(answers(&from_l2(&mut driver, reply(1, 2)), C7), [(1, 2, some("old"))]);
    driver.receive(C7, reads(&[2]));
    assert_eq!(driver.controls, [ask(2, 2)], "its relay is asked at once");
    assert_eq!(answers(&from_l2(&mut driver, reply(1, 2)), C7), [], "S10: an old answer counts");
    assert_eq!(answers(&from_l2(&mut driver, reply(2, 3)), C7), [], "S10: the slot isn't applied");
    assert_eq!(answers(&driver.choose(3, &[filler(3)]), C7), [(2, 3, some("old"))]);
}

#[test]
fn s10_a_peer_gets_the_slot_of_a_round_that_began_after_it_asked() {
    let (mut driver, _) = with_old();
    driver.receive(C7, reads(&[1]));
    from_l2(&mut driver, Control::AskReadSlot(77, 1));
    (1..=3).for_each(|acceptor| _ = answer(&mut driver, acceptor, INCARNATION + 1, 2));
    assert_eq!(driver.controls, [], "S10");
    (1..=3).for_each(|acceptor| _ = answer(&mut driver, acceptor, INCARNATION + 2, 9));
    assert_eq!(driver.controls, [(LearnerId(2).into(), Control::ReadSlot(77, Slot(9), None))]);
}
