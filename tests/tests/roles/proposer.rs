//! A proposer driven by hand until it leads, for trials of what it does then.

use std::collections::BTreeMap;

use synod_proposer::{Config, Proposer, Timer};
use synod_protocol::membership::disk_positions::DiskPositions;
use synod_protocol::message::{
    Message, PhaseName, Promise, Status, StreamMode, Subscribe, ToAcceptor, ToClient, ToProposer,
};
use synod_protocol::role::{Effects, Never, NothingToPersist, Role};
use synod_protocol::tuning::Tuning;
use synod_protocol::{
    AcceptorId, Ballot, ClientId, DiskId, LearnerId, NodeId, ProposerId, QuorumSystem, Roster, Rosters, Slot,
};

use crate::host;

pub(crate) const ADMIN: ClientId = ClientId(1);

/// The disk of an acceptor.
pub(crate) fn disk(acceptor: AcceptorId) -> DiskId {
    DiskId(u64::from(acceptor.0) * 11)
}

/// Members with these acceptors, p1, and so many learners.
pub(crate) fn roster(number: u64, quorums: QuorumSystem, learners: u16) -> Roster {
    let disks: BTreeMap<_, _> = quorums.acceptors().map(|id| (id, disk(id))).collect();
    let nodes = disks.keys().copied().map(NodeId::from).chain([ProposerId(1).into()]);
    let nodes = nodes.chain((1..=learners).map(|id| LearnerId(id).into()));
    let addresses = nodes.map(|node| (node, format!("{node}:1"))).collect();
    Roster { number, quorums, disks, addresses }
}

pub(crate) type Sent = Vec<(NodeId, Message)>;

/// One event and the end of its batch. Returns what is sent.
pub(crate) fn propose(
    proposer: &mut Proposer,
    event: impl FnOnce(&mut Proposer, &mut Effects<Never, Timer>),
) -> Sent {
    let released = host::step(proposer, &mut NothingToPersist, event);
    released.messages
}

pub(crate) fn hear(proposer: &mut Proposer, from: impl Into<NodeId>, message: ToProposer) -> Sent {
    let from = from.into();
    propose(proposer, |proposer, effects| proposer.on_message(from, message, effects).unwrap())
}

/// Its phase and ballot.
pub(crate) fn phase(proposer: &mut Proposer) -> (PhaseName, Ballot) {
    let sent = hear(proposer, ADMIN, ToProposer::Status { request: 0 });
    let Some((_, Message::Client(ToClient::Status { status: Status::Proposer(status), .. }))) = sent.first()
    else {
        panic!("not a status: {sent:?}")
    };
    (status.phase, status.ballot)
}

/// A promise without votes, from an acceptor that holds the log up to `held`.
pub(crate) fn promise(proposer: &mut Proposer, from: u16, ballot: Ballot, held: u64) -> Sent {
    let held = Slot(held);
    let promise = Promise {
        ballot,
        disk: disk(AcceptorId(from)).into(),
        positions: DiskPositions::default(),
        rosters: Box::default(),
        floor: Slot::FIRST,
        held,
        after: held,
        upto: held,
        complete: true,
        votes: Vec::new(),
    };
    hear(proposer, AcceptorId(from), ToProposer::Promise(promise))
}

/// A proposer with a subscribed learner. The acceptors up to `last` answer each of its pre-votes,
/// and call the leader silent.
pub(crate) fn probed(quorums: QuorumSystem, tuning: Tuning, last: u16) -> Proposer {
    let mut proposer = Proposer::new(Config { id: ProposerId(1), life: 7, tuning });
    let rosters = Rosters::formed(roster(1, quorums, 1));
    propose(&mut proposer, |proposer, effects| proposer.on_rosters(&rosters, effects));
    let subscribe = ToProposer::Subscribe(Subscribe {
        next: Slot::FIRST,
        synced: Slot::ZERO,
        pinned: None,
        wants: StreamMode::AtOnce,
        known: (1, Ballot::NONE),
        rules: synod_protocol::command::BatchVersion::NEWEST,
        is_full: false,
        used: Default::default(),
    });
    hear(&mut proposer, LearnerId(1), subscribe);
    for timer in [Timer::Probe, Timer::Stand] {
        let sent = propose(&mut proposer, |proposer, effects| proposer.on_timer(timer, effects));
        let Some((_, Message::Acceptor(ToAcceptor::Probe { probe, .. }))) = sent.first() else { break };
        for from in (1..=last).map(AcceptorId) {
            let (promised, disk) = (Ballot::NONE, disk(from));
            let reply = ToProposer::ProbeReply { probe: *probe, promised, silent: true, disk, news: None };
            hear(&mut proposer, from, reply);
        }
    }
    proposer
}

/// A proposer in Phase 1 of its first ballot.
pub(crate) fn campaigning(quorums: QuorumSystem, tuning: Tuning) -> (Proposer, Ballot) {
    let last = quorums.count() as u16;
    let mut proposer = probed(quorums, tuning, last);
    let (phase, ballot) = phase(&mut proposer);
    assert_eq!(phase, PhaseName::Preparing, "nothing keeps it from standing");
    (proposer, ballot)
}
