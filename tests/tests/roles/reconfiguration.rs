//! Rules of reconfiguration that a role must keep by itself. Each trial is about one moment.

use synod_acceptor::{Acceptor, Durable, Record};
use synod_learner::Learner;
use synod_proposer::{LearnerReports, Phase1, Phase1Step, Proposer};
use synod_protocol::cluster::Limits;
use synod_protocol::command::{BatchBuilder, Command};
use synod_protocol::membership::disk_positions::DiskPositions;
use synod_protocol::message::{
    Accepted, Consistency, Message, Promise, Propose, Read, ReconfigRequest, ToAcceptor, ToClient, ToLearner,
    ToProposer,
};
use synod_protocol::role::{Effects, NothingToPersist, Persist, Role};
use synod_protocol::tuning::Tuning;
use synod_protocol::{
    AcceptorId, Ballot, Cluster, ClusterId, DiskId, LearnerId, NodeId, ProposerId, QuorumSystem, Roster,
    Rosters, Slot, SlotRange, Voter,
};
use synod_store::MemoryStorage;

use super::proposer::{ADMIN, Sent, campaigning, disk, hear, promise, roster};

use crate::host;

const FIRST: [u16; 3] = [1, 2, 3];
/// a4 replaces a3.
const NEXT_ROSTER: [u16; 3] = [1, 2, 4];

fn members(number: u64, ids: [u16; 3]) -> Roster {
    roster(number, QuorumSystem::majority(ids.map(AcceptorId)).unwrap(), 1)
}

fn voters(ids: &[u16]) -> Vec<Voter> {
    ids.iter().map(|id| (AcceptorId(*id), disk(AcceptorId(*id)))).collect()
}

fn at(round: u64) -> Ballot {
    Ballot { round, proposer: ProposerId(1), life: 7 }
}

/// What is known after a vote for a next roster with these acceptors.
fn voted(round: u64, ids: [u16; 3]) -> Rosters {
    Rosters { next: Some((at(round), members(2, ids).into())), ..Rosters::formed(members(1, FIRST)) }
}

#[test]
fn m1_m4_quorums_count_the_disks_of_both_rosters() {
    let (first, both) = (Rosters::formed(members(1, FIRST)), voted(5, NEXT_ROSTER));
    let renewed = [voters(&[1]), vec![(AcceptorId(3), DiskId(99))]].concat();
    assert!(!first.is_phase2(&renewed), "M1: another disk counts under an old name");
    assert!(!both.is_phase2(&voters(&[1, 4])), "M4: a quorum of the next roster alone chooses");
    assert!(!both.is_phase2(&voters(&[1, 3])), "M4: a quorum of the old members alone chooses");
    assert!(both.is_phase2(&voters(&[1, 2])));
}

fn promise_with(from: u16, rosters: &Rosters) -> (AcceptorId, Promise) {
    let promise = Promise {
        ballot: at(9),
        disk: disk(AcceptorId(from)).into(),
        positions: DiskPositions::default(),
        rosters: Box::new(rosters.clone()),
        floor: Slot::FIRST,
        held: Slot::ZERO,
        after: Slot::ZERO,
        upto: Slot::ZERO,
        complete: true,
        votes: Vec::new(),
    };
    (AcceptorId(from), promise)
}

#[test]
fn m5_m6_m7_phase_1_heeds_the_latest_next_roster() {
    let first = Rosters::formed(members(1, FIRST));
    let begin = || Phase1::new(at(9), &first, DiskPositions::default(), Slot::FIRST);
    let take = |preparing: &mut Phase1, (from, promise)| preparing.on_promise(from, promise);
    let mut preparing = begin();
    take(&mut preparing, promise_with(1, &voted(5, NEXT_ROSTER)));
    let step = take(&mut preparing, promise_with(3, &first));
    assert!(step == Phase1Step::Waiting, "M5: no quorum of a next roster was asked");
    let Phase1Step::Done(found) = take(&mut preparing, promise_with(4, &first)) else {
        panic!("both have a quorum")
    };
    assert!(found.rosters.next.is_some(), "M6: a next roster with one vote is taken as in force");

    let mut preparing = begin();
    take(&mut preparing, promise_with(1, &voted(5, NEXT_ROSTER)));
    take(&mut preparing, promise_with(3, &voted(6, [1, 2, 5])));
    let next_roster = preparing.rosters.next.as_ref().map(|(ballot, _)| *ballot);
    assert!(next_roster == Some(at(6)), "M5: an earlier vote for a next roster hides a later one");

    let mut preparing = begin();
    let later = Rosters { now: members(2, FIRST).into(), since: at(10), next: None };
    take(&mut preparing, promise_with(1, &later));
    let step = take(&mut preparing, promise_with(2, &later));
    assert!(step == Phase1Step::Overtaken, "M7: counts in members that came in force at a higher ballot");
}

struct Memory;

impl Persist<Record> for Memory {
    type Error = std::convert::Infallible;
    fn persist(&mut self, _records: Vec<Record>) -> Result<(), Self::Error> {
        Ok(())
    }
}

#[test]
fn m2_a_vote_for_a_next_roster_is_like_any_vote() {
    let id = AcceptorId(1);
    let (limits, cluster) = (Limits::default(), ClusterId(1));
    let config =
        synod_acceptor::Config { id, limits, election_timeout_ms: 100, chunk_bytes: 1 << 20, cache_bytes: 1 };
    let mut durable = Durable::empty(id);
    let rosters = Rosters::formed(members(1, FIRST));
    durable.apply(&Record::Joined { disk: disk(id), cluster, limits: 1, rosters });
    let mut role = Acceptor::new(config, durable);
    let mut deliver = |message| {
        let released = host::step(&mut role, &mut Memory, |role, effects| {
            role.on_message(ProposerId(1).into(), message, effects).unwrap()
        });
        let refuses =
            matches!(released.messages.first(), Some((_, Message::Proposer(ToProposer::Nack { .. }))));
        (refuses, role.durable().head().rosters.next.is_some())
    };
    let prepare = |round| ToAcceptor::Prepare { ballot: at(round), after: Slot::ZERO };
    deliver(prepare(5));
    assert!(
        deliver(ToAcceptor::Rosters(voted(4, NEXT_ROSTER).into())) == (true, false),
        "M2: votes below its promise"
    );
    assert!(deliver(ToAcceptor::Rosters(voted(7, NEXT_ROSTER).into())).1);
    assert!(deliver(prepare(6)).0, "M2: a vote for a next roster raised no promise");
}

/// A leader whose first slot is chosen, and which was asked for this next roster.
fn changing(next_roster: &Roster) -> (Proposer, Ballot) {
    let quorums = members(1, FIRST).quorums;
    let tuning = Tuning { thrifty_ms: 0, ..Tuning::default() };
    let (mut leader, ballot) = campaigning(quorums, tuning);
    promise(&mut leader, 1, ballot, 0);
    promise(&mut leader, 2, ballot, 0);
    let mut commands = BatchBuilder::default();
    commands.push(&Command::Open { nonce: 1 });
    hear(&mut leader, ADMIN, ToProposer::Propose(Propose { tag: 1, commands: commands.finish().0 }));
    (1..=3).for_each(|id| drop(accepted(&mut leader, ballot, id, 0, Ballot::NONE)));
    ask(&mut leader, next_roster);
    (leader, ballot)
}

fn ask(leader: &mut Proposer, next_roster: &Roster) {
    let reconfig = ReconfigRequest { next: next_roster.clone(), without: Default::default() };
    hear(leader, ADMIN, ToProposer::Change { request: 1, wish: Box::new(reconfig) });
}

/// An acceptor has voted for slot 1, and reports its held prefix and its latest vote for a next
/// roster.
fn accepted(leader: &mut Proposer, ballot: Ballot, from: u16, held: u64, vote: Ballot) -> Sent {
    let slots = vec![SlotRange { first: Slot(1), last: Slot(1) }];
    let (disk, held, floor) = (disk(AcceptorId(from)).into(), Slot(held), Slot::FIRST);
    let accepted = Accepted { ballot, disk, slots, held, floor, room_bytes: 1 << 30, known: (1, vote) };
    let sent = hear(leader, AcceptorId(from), ToProposer::Accepted(accepted));
    answer_roll_call(leader, ballot, sent)
}

/// Answers the probes among `sent`, and adds what follows.
fn answer_roll_call(leader: &mut Proposer, promised: Ballot, mut sent: Sent) -> Sent {
    for each in sent.clone() {
        if let (NodeId::Acceptor(id), Message::Acceptor(ToAcceptor::Probe { probe, .. })) = each {
            let reply = ToProposer::ProbeReply { probe, promised, silent: false, disk: disk(id), news: None };
            sent.extend(hear(leader, id, reply));
        }
    }
    sent
}

fn asks_for_votes(sent: &Sent) -> bool {
    sent.iter().any(|(_, message)| matches!(message, Message::Acceptor(ToAcceptor::Rosters(_))))
}

#[test]
fn m2_m3_m6_a_leader_finishes_one_reconfiguration_step_by_step() {
    let next_roster = members(2, NEXT_ROSTER);
    let (mut leader, ballot) = changing(&next_roster);
    accepted(&mut leader, ballot, 4, 0, Ballot::NONE);
    let sent = accepted(&mut leader, ballot, 1, 1, Ballot::NONE);
    assert!(!asks_for_votes(&sent), "M3: asks for votes for a next roster that lacks slot 1");
    assert!(asks_for_votes(&accepted(&mut leader, ballot, 4, 1, Ballot::NONE)));
    accepted(&mut leader, ballot, 1, 1, ballot);
    let rosters = |leader: &Proposer| leader.leadership().expect("it leads").1.clone();
    assert!(rosters(&leader).now.number == 1, "M2: one vote puts a next roster in force");
    ask(&mut leader, &members(2, [1, 2, 5]));
    let kept = rosters(&leader).next.is_some_and(|(_, kept)| *kept == next_roster);
    assert!(kept, "M6: offers another next roster after acceptors were asked");
    accepted(&mut leader, ballot, 2, 1, ballot);
    assert!(rosters(&leader).now.number == 2);
}

#[test]
fn m9_old_and_new_learners_must_have_synced() {
    let next_roster = Roster { number: 2, ..roster(2, members(1, FIRST).quorums, 2) };
    let (mut leader, ballot) = changing(&next_roster);
    for id in FIRST {
        let sent = accepted(&mut leader, ballot, id, 1, Ballot::NONE);
        assert!(!asks_for_votes(&sent), "M9: no learner of the next roster has synced slot 1");
    }
    let mut reports = LearnerReports::default();
    reports.record(LearnerId(1), Slot(9), None);
    let next_roster = roster(2, members(1, FIRST).quorums, 3);
    let both = Rosters { next: Some((at(5), next_roster.into())), ..Rosters::formed(members(1, FIRST)) };
    let floor = reports.max_floor(Slot::FIRST, Slot(9), &both);
    assert!(floor == Slot::FIRST, "M9: the floor follows the old learners alone");
}

/// A read that hears of a vote for a next roster.
#[test]
fn m8_a_read_begins_anew_with_other_members() {
    let nodes = [("acceptors", 1), ("acceptors", 2), ("acceptors", 3), ("proposers", 1), ("learners", 1)];
    let table = |(table, id)| format!("[[{table}]]\nid = {id}\naddress = \"{table}:{id}\"\n");
    let cluster = Cluster::parse(&format!("name = \"x\"\n{}", nodes.map(table).concat()), &[]).unwrap();
    let config = synod_learner::Config::new(LearnerId(1), 100, &cluster);
    let mut learner = Learner::new(config, MemoryStorage::default());
    let mut step = |event: &dyn Fn(&mut Learner, &mut Effects<_, _>)| -> Sent {
        let released = host::step(&mut learner, &mut NothingToPersist, event);
        released.messages
    };
    step(&|learner, effects| learner.on_rosters(&Rosters::formed(members(1, FIRST)), effects));
    let sent = step(&|learner, effects| {
        let read = Read { id: 1, key: b"k", consistency: Consistency::Linearizable };
        learner.on_message(ADMIN.into(), ToLearner::Read([read].into_iter().collect()), effects).unwrap();
    });
    let round_of = |sent: &Sent| {
        sent.iter().find_map(|(_, message)| match message {
            Message::Acceptor(ToAcceptor::QuorumRead { round, .. }) => Some(*round),
            _ => None,
        })
    };
    let mut answer = |from: u16, round, news: Option<Rosters>| {
        let (disk, positions) = (disk(AcceptorId(from)).into(), DiskPositions::default());
        let news = news.map(Box::new);
        let reply = ToLearner::QuorumReadReply { round, highest: Slot::ZERO, disk, positions, news };
        step(&|learner, effects| {
            learner.on_message(AcceptorId(from).into(), reply.clone(), effects).unwrap();
        })
    };
    let is_answered = |sent: &Sent| {
        sent.iter().any(|(_, message)| matches!(message, Message::Client(ToClient::ReadReplies(_))))
    };
    let first = round_of(&sent).expect("it asks");
    answer(1, first, None);
    let sent = answer(4, first, Some(voted(5, NEXT_ROSTER)));
    let second = round_of(&sent);
    assert!(second.is_some(), "M8: keeps answers from before it heard of a next roster");
    answer(1, second.unwrap(), None);
    let sent = answer(3, second.unwrap(), None);
    assert!(!is_answered(&sent), "M8: asks no quorum of the next roster");
    assert!(is_answered(&answer(2, second.unwrap(), None)));
}
