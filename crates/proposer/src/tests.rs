//! Each handler with fresh, stale, duplicate, reordered and misdirected messages.

use std::collections::{BTreeMap, BTreeSet};

use synod_protocol::command::{BatchBuilder, Command};
use synod_protocol::message::{
    Accept, Message, Promise, Propose, ReconfigRequest, StreamMode, Subscribe, ToAcceptor, ToClient,
    ToLearner, Vote,
};
use synod_protocol::role::{NothingToPersist, TimerCommand};
use synod_protocol::tuning::Tuning;
use synod_protocol::{ClientId, DiskId, LearnerId, ProposerId, QuorumSystem, Slot, SlotRange, Value, role};

use super::*;

mod chosen_stream;
mod cluster_version;
mod corruption;
mod fair_queue;
mod flexible_quorums;
mod grace;
mod handover;
mod leader;
mod positions;
mod pre_vote;
mod quiescence;
mod reconfig;
mod suspension;
mod thrifty;
mod truncation;

/// In a message of an acceptor: its own disk.
const DISK: DiskId = DiskId(0);
const L1: NodeId = NodeId::Learner(LearnerId(1));
const C7: NodeId = NodeId::Client(ClientId(7));

fn acceptor(id: u16) -> NodeId {
    NodeId::Acceptor(AcceptorId(id))
}

fn disk(id: u16) -> DiskId {
    DiskId(10 * u64::from(id))
}

/// The first members: so many acceptors and learners, and p1.
pub(crate) fn roster(acceptors: u16, learners: u16) -> Roster {
    let disks: BTreeMap<_, _> = (1..=acceptors).map(|id| (AcceptorId(id), disk(id))).collect();
    let nodes = disks.keys().copied().map(NodeId::from).chain([ProposerId(1).into()]);
    let nodes = nodes.chain((1..=learners).map(|id| LearnerId(id).into()));
    let addresses = nodes.map(|node| (node, format!("{node}:1"))).collect();
    Roster { number: 1, quorums: QuorumSystem::majority(disks.keys().copied()).unwrap(), disks, addresses }
}

fn tuning() -> Tuning {
    Tuning { window_slots: 2, batch_commands: 4, thrifty_ms: 0, ..Tuning::default() }
}

fn proposer_with(tuning: Tuning, acceptors: u16) -> World {
    proposer_of(tuning, roster(acceptors, 1))
}

fn proposer_of(tuning: Tuning, first: Roster) -> World {
    let proposer = Proposer::new(Config { id: ProposerId(1), life: 42, tuning });
    let mut world = World { proposer, timers: Vec::new() };
    let rosters = Rosters::formed(first);
    world.step(|proposer, effects| proposer.on_rosters(&rosters, effects));
    world
}

struct World {
    proposer: Proposer,
    timers: Vec<Timer>,
}

type Sent = Vec<(NodeId, Message)>;

/// The receiver and the number of each probe.
fn probes_in(sent: &Sent) -> Vec<(NodeId, u64)> {
    let probe = |(to, message): &(NodeId, Message)| match message {
        Message::Acceptor(ToAcceptor::Probe { probe, .. }) => Some((*to, *probe)),
        _ => None,
    };
    sent.iter().filter_map(probe).collect()
}

impl World {
    fn step(&mut self, event: impl FnOnce(&mut Proposer, &mut Out)) -> Sent {
        // Control messages are left out here; the tests of handovers drive them.
        let Ok(released) = role::step(&mut self.proposer, &mut NothingToPersist, event);
        for order in released.timers {
            match order {
                TimerCommand::Set(timer, _) => self.timers.push(timer),
                TimerCommand::Cancel(timer) => self.timers.retain(|set| *set != timer),
            }
        }
        released.messages
    }

    /// Delivers a message. If that opens a roll call, all acceptors answer it.
    fn message(&mut self, from: NodeId, message: ToProposer) -> Sent {
        let mut sent = self.deliver(from, message);
        if let Some((ballot, _)) = self.proposer.leadership() {
            for (to, probe) in probes_in(&sent) {
                sent.extend(self.deliver(to, reply(probe, ballot, false)));
            }
        }
        sent
    }

    fn deliver(&mut self, from: NodeId, mut message: ToProposer) -> Sent {
        let reported = match &mut message {
            ToProposer::Promise(promise) => Some(&mut promise.disk.id),
            ToProposer::Accepted(accepted) => Some(&mut accepted.disk.id),
            ToProposer::ProbeReply { disk, .. } => Some(disk),
            _ => None,
        };
        if let (Some(reported), NodeId::Acceptor(AcceptorId(id))) =
            (reported.filter(|disk| **disk == DISK), from)
        {
            *reported = disk(id);
        }
        self.step(|proposer, effects| proposer.on_message(from, message, effects).unwrap())
    }

    fn timer(&mut self, timer: Timer) -> Sent {
        self.timers.retain(|set| *set != timer);
        self.step(|proposer, effects| proposer.on_timer(timer, effects))
    }

    /// Subscribes a learner, and has a quorum call the leader silent until Phase 1 begins.
    fn preparing(mut self, promised: Ballot) -> (World, Ballot) {
        let quorums = &self.proposer.rosters().now.quorums;
        let quorum = quorums.phase1().max(quorums.phase2()) as u16;
        self.message(L1, subscribe(1));
        self.timer(Timer::Probe);
        for id in 1..=quorum {
            let probe = self.proposer.election.last_probe();
            self.message(acceptor(id), reply(probe, promised, true));
        }
        assert!(self.timers.contains(&Timer::Stand));
        self.timer(Timer::Stand);
        let probe = self.proposer.election.last_probe();
        let mut sent = Sent::new();
        for id in 1..=quorum {
            sent.extend(self.message(acceptor(id), reply(probe, promised, true)));
        }
        let ballot = sent.iter().find_map(|(_, message)| match message {
            Message::Acceptor(ToAcceptor::Prepare { ballot, .. }) => Some(*ballot),
            _ => None,
        });
        (self, ballot.expect("Phase 1 begins"))
    }

    fn leading_with(self, votes: &[Vote]) -> (World, Ballot) {
        let (mut world, ballot) = self.preparing(Ballot::NONE);
        world.message(acceptor(1), promise(ballot, 0, votes));
        world.message(acceptor(2), promise(ballot, 0, &[]));
        assert!(matches!(world.proposer.phase, Phase::Leading(_)));
        (world, ballot)
    }

    fn leading() -> (World, Ballot) {
        proposer_with(tuning(), 3).leading_with(&[])
    }

    fn chosen(&self) -> u64 {
        match &self.proposer.phase {
            Phase::Leading(leader) => leader.pipeline.chosen().0,
            Phase::PreVote(_) | Phase::Preparing(_) => panic!("not leading"),
        }
    }
}

fn reply(probe: u64, promised: Ballot, silent: bool) -> ToProposer {
    ToProposer::ProbeReply { probe, promised, silent, disk: DISK, news: None }
}

fn promise(ballot: Ballot, held: u64, votes: &[Vote]) -> ToProposer {
    ToProposer::Promise(Promise {
        ballot,
        disk: DISK.into(),
        positions: DiskPositions::default(),
        rosters: Box::default(),
        floor: Slot(1),
        held: Slot(held),
        after: Slot(held),
        upto: votes.last().map_or(Slot(held), |vote| vote.slot),
        complete: true,
        votes: votes.to_vec(),
    })
}

fn accepted(ballot: Ballot, slots: &[u64], held: u64) -> ToProposer {
    let mut ranges = Vec::new();
    slots.iter().for_each(|slot| SlotRange::push(&mut ranges, Slot(*slot)));
    ToProposer::Accepted(Accepted {
        ballot,
        disk: DISK.into(),
        slots: ranges,
        held: Slot(held),
        floor: Slot::FIRST,
        room_bytes: u64::MAX,
        known: (1, Ballot::NONE),
    })
}

fn request_for(next: Roster) -> ReconfigRequest {
    ReconfigRequest { next, without: BTreeSet::new() }
}

fn batch(commands: u32) -> Value {
    let mut builder = BatchBuilder::default();
    (0..commands).for_each(|nonce| builder.push(&Command::Open { nonce: nonce.into() }));
    builder.finish().0
}

fn propose(tag: u64, commands: u32) -> ToProposer {
    ToProposer::Propose(Propose { tag, commands: batch(commands) })
}

fn subscribe(next: u64) -> ToProposer {
    let next = Slot(next);
    ToProposer::Subscribe(Subscribe {
        next,
        synced: Slot::ZERO,
        pinned: None,
        wants: StreamMode::AtOnce,
        known: (1, Ballot::NONE),
        rules: synod_protocol::command::BatchVersion::NEWEST,
        is_full: false,
        used: Default::default(),
    })
}

/// Slots of the Accepts sent to one acceptor.
fn accepts(sent: &Sent, to: NodeId) -> Vec<u64> {
    accepts_in_full(sent, to)
        .iter()
        .flat_map(|accept| accept.entries.iter().map(|entry| entry.slot.0))
        .collect()
}

fn accepts_in_full(sent: &Sent, to: NodeId) -> Vec<Accept> {
    let accept = |(receiver, message): &(NodeId, Message)| match message {
        Message::Acceptor(ToAcceptor::Accept(accept)) if *receiver == to => Some(accept.clone()),
        _ => None,
    };
    sent.iter().filter_map(accept).collect()
}

fn refusals(sent: &Sent) -> Vec<(u64, ProposeRefusal)> {
    let refusal = |(_, message): &(NodeId, Message)| match message {
        Message::Client(ToClient::Refused { tag, reason }) => Some((*tag, *reason)),
        _ => None,
    };
    sent.iter().filter_map(refusal).collect()
}

/// First slot and count of each Chosen with values.
fn streamed(sent: &Sent) -> Vec<(u64, usize)> {
    let run = |(_, message): &(NodeId, Message)| match message {
        Message::Learner(ToLearner::Chosen(chosen)) if !chosen.values.is_empty() => {
            Some((chosen.first.0, chosen.values.len()))
        }
        _ => None,
    };
    sent.iter().filter_map(run).collect()
}

fn probes(sent: &Sent) -> Vec<u64> {
    let probe = |(_, message): &(NodeId, Message)| match message {
        Message::Acceptor(ToAcceptor::Probe { probe, .. }) => Some(*probe),
        _ => None,
    };
    sent.iter().filter_map(probe).collect()
}

#[test]
fn s5_a_round_is_above_all_that_was_used_or_seen() {
    let seen = Ballot { round: 9, proposer: ProposerId(3), life: 1 };
    let (mut world, first) = proposer_with(tuning(), 3).preparing(seen);
    assert_eq!((first.round, first.proposer, first.life), (10, ProposerId(1), 42));
    let higher = Ballot { round: 15, proposer: ProposerId(2), life: 5 };
    world.message(acceptor(1), ToProposer::Nack { ballot: first, promised: higher });
    let (mut world, second) = world.preparing(Ballot::NONE);
    assert_eq!(second.round, 16);
    world.timer(Timer::PrepareTimeout);
    let (_, third) = world.preparing(Ballot::NONE);
    assert_eq!(third.round, 17, "a ballot whose Phase 1 failed isn't used again");
}

#[test]
fn s6_promises_of_another_ballot_do_not_make_a_leader() {
    let (mut world, ballot) = proposer_with(tuning(), 3).preparing(Ballot::NONE);
    let other = Ballot { round: ballot.round + 1, ..ballot };
    world.message(acceptor(1), promise(ballot, 0, &[]));
    world.message(acceptor(1), promise(ballot, 0, &[]));
    world.message(acceptor(2), promise(other, 0, &[]));
    assert!(matches!(world.proposer.phase, Phase::Preparing(_)));
}

#[test]
fn s4_the_leader_proposes_the_reported_vote_and_fills_the_gap() {
    let old = Ballot { round: 1, proposer: ProposerId(3), life: 1 };
    let reported = batch(1);
    let votes = [Vote { slot: Slot(2), ballot: old, value: reported.clone() }];
    let (mut world, ballot) = proposer_with(tuning(), 3).preparing(Ballot::NONE);
    world.message(acceptor(2), promise(ballot, 0, &[]));
    let sent = world.message(acceptor(1), promise(ballot, 0, &votes));
    let entries: Vec<_> =
        accepts_in_full(&sent, acceptor(3)).into_iter().flat_map(|accept| accept.entries).collect();
    assert_eq!(entries.len(), 2);
    assert!(entries[0].slot == Slot(1) && entries[0].value.is_noop());
    assert!(entries[1].slot == Slot(2) && entries[1].value == reported);
    let sent = world.message(acceptor(1), accepted(ballot, &[1, 2], 0));
    assert_eq!(accepts(&sent, acceptor(1)), Vec::<u64>::new());
    let sent = world.message(acceptor(2), accepted(ballot, &[1, 2], 0));
    assert_eq!(streamed(&sent), vec![(1, 2)]);
    assert_eq!(accepts(&world.message(C7, propose(1, 1)), acceptor(1)), vec![3]);
}

#[test]
fn misdirected_messages_are_refused() {
    let (mut world, ballot) = World::leading();
    for (from, message) in [
        (L1, accepted(ballot, &[1], 0)),
        (C7, promise(ballot, 0, &[])),
        (acceptor(1), propose(1, 1)),
        (C7, subscribe(1)),
        (C7, ToProposer::Settle { slot: Slot(1) }),
        (acceptor(1), ToProposer::Change { request: 1, wish: Box::new(request_for(roster(3, 1))) }),
        (L1, ToProposer::Status { request: 1 }),
        (NodeId::Proposer(ProposerId(2)), ToProposer::Nack { ballot, promised: ballot }),
    ] {
        let mut effects = Out::default();
        let refused = world.proposer.on_message(from, message, &mut effects).unwrap_err();
        assert!(refused.from == from && effects.is_empty());
    }
}
