//! S12: a disk is restored from an old copy while every proposer and learner is down. New ones
//! notice it, because the other acceptors remember how far it had come. Sound disks are never
//! refused. The roles run alone, with all their messages, and restart from what they made durable.

use std::collections::{BTreeMap, VecDeque};

use synod_acceptor::{Acceptor, Durable, Record};
use synod_proposer::{Proposer, Timer};
use synod_protocol::advice::Deployment;
use synod_protocol::cluster::Limits;
use synod_protocol::command::{BatchBuilder, Command};
use synod_protocol::membership::disk_positions::{DiskPosition, DiskPositions, POSITION_STEP};
use synod_protocol::message::{
    Message, PhaseName, Promise, Propose, Status, StreamMode, Subscribe, ToAcceptor, ToClient, ToProposer,
};
use synod_protocol::role::{self, Effects, NothingToPersist, Persist, Role};
use synod_protocol::tuning::Tuning;
use synod_protocol::{
    AcceptorId, Ballot, ClientId, ClusterId, LearnerId, NodeId, ProposerId, QuorumSystem, Rosters, Slot,
};

use super::proposer::{disk, roster};

use crate::host;

const P1: ProposerId = ProposerId(1);
const L1: LearnerId = LearnerId(1);
const A1: AcceptorId = AcceptorId(1);
const A2: AcceptorId = AcceptorId(2);
const A3: AcceptorId = AcceptorId(3);

fn rosters() -> Rosters {
    Rosters::formed(roster(1, QuorumSystem::majority([A1, A2, A3]).unwrap(), 1))
}

/// The records that a role made durable.
#[derive(Clone, Default)]
struct Records(Vec<Record>);

impl Persist<Record> for Records {
    type Error = std::convert::Infallible;
    fn persist(&mut self, records: Vec<Record>) -> Result<(), Self::Error> {
        self.0.extend(records);
        Ok(())
    }
}

fn formed(acceptor: AcceptorId) -> Records {
    let (cluster, disk) = (ClusterId(5), disk(acceptor));
    Records(vec![Record::Joined { disk, cluster, limits: 1, rosters: rosters() }])
}

fn acceptor(id: AcceptorId, records: &Records) -> Acceptor {
    let config = synod_acceptor::Config {
        id,
        limits: Limits::default(),
        election_timeout_ms: 100,
        chunk_bytes: 1 << 20,
        cache_bytes: u64::MAX,
    };
    let mut durable = Durable::empty(id);
    records.0.iter().for_each(|record| durable.apply(record));
    Acceptor::new(config, durable)
}

/// Sends one message to an acceptor. Returns its answers, and why it ends itself, if it does.
fn deliver_to(
    role: &mut Acceptor,
    records: &mut Records,
    message: ToAcceptor,
) -> (Vec<(NodeId, Message)>, Option<String>) {
    let released =
        host::step(role, records, |role, effects| role.on_message(P1.into(), message, effects).unwrap());
    (released.messages, released.halt.map(|halt| halt.worded(Deployment::Daemons)))
}

/// One incarnation of a proposer, with the acceptors that run.
struct World {
    proposer: Proposer,
    acceptors: BTreeMap<AcceptorId, (Acceptor, Records)>,
    sent: VecDeque<(NodeId, NodeId, Message)>,
    /// Acceptors that ended themselves, and why.
    ended: BTreeMap<AcceptorId, String>,
}

impl World {
    /// All start from what is on their disks.
    fn start(incarnation: u64, disks: impl IntoIterator<Item = (AcceptorId, Records)>) -> World {
        let tuning = Tuning { window_slots: 1, thrifty_ms: 0, ..Tuning::default() };
        let config = synod_proposer::Config { id: P1, life: incarnation, tuning };
        let acceptors =
            disks.into_iter().map(|(id, records)| (id, (acceptor(id, &records), records))).collect();
        let proposer = Proposer::new(config);
        let mut world = World { proposer, acceptors, sent: VecDeque::new(), ended: BTreeMap::new() };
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
        world.propose(|proposer, effects| proposer.on_rosters(&rosters(), effects));
        world.propose(|proposer, effects| proposer.on_message(L1.into(), subscribe, effects).unwrap());
        world
    }

    fn propose(&mut self, event: impl FnOnce(&mut Proposer, &mut Effects<role::Never, Timer>)) {
        let released = host::step(&mut self.proposer, &mut NothingToPersist, event);
        self.sent.extend(released.messages.into_iter().map(|(to, message)| (P1.into(), to, message)));
    }

    /// Delivers messages until none are under way.
    fn deliver(&mut self) {
        while let Some((from, to, message)) = self.sent.pop_front() {
            match (to, message) {
                (NodeId::Acceptor(id), Message::Acceptor(message)) => {
                    let Some((role, records)) = self.acceptors.get_mut(&id) else { continue };
                    let (answers, halt) = deliver_to(role, records, message);
                    self.sent.extend(answers.into_iter().map(|(to, answer)| (id.into(), to, answer)));
                    if let Some(why) = halt {
                        self.ended.insert(id, why);
                        self.acceptors.remove(&id);
                    }
                }
                (NodeId::Proposer(_), Message::Proposer(message)) => {
                    self.propose(|proposer, effects| proposer.on_message(from, message, effects).unwrap());
                }
                // No process here takes this message.
                _ => {}
            }
        }
    }

    fn timer(&mut self, timer: Timer) {
        self.propose(|proposer, effects| proposer.on_timer(timer, effects));
        self.deliver();
    }

    /// Every acceptor calls the leader silent. True if the proposer then leads.
    fn campaigns(&mut self) -> bool {
        for (role, _) in self.acceptors.values_mut() {
            role.on_timer(synod_acceptor::Timer::LeaderSilent, &mut Effects::default());
        }
        for timer in [Timer::Probe, Timer::Stand, Timer::Resend] {
            self.timer(timer);
        }
        // Only a leader has heartbeats. By then, a disk that went back has been ordered to stop.
        self.timer(Timer::Heartbeat);
        self.leads()
    }

    fn leads(&mut self) -> bool {
        let ask = ToProposer::Status { request: 1 };
        let released = host::step(&mut self.proposer, &mut NothingToPersist, |proposer, effects| {
            proposer.on_message(ClientId(1).into(), ask, effects).unwrap()
        });
        let [(_, Message::Client(ToClient::Status { status: Status::Proposer(status), .. }))] =
            &released.messages[..]
        else {
            panic!("no status: {released:?}")
        };
        status.phase == PhaseName::Leading
    }

    /// Chooses one slot per command.
    fn choose(&mut self, commands: u64) {
        for tag in 0..commands {
            let mut batch = BatchBuilder::default();
            batch.push(&Command::Open { nonce: tag.into() });
            let commands = batch.finish().0;
            let propose = ToProposer::Propose(Propose { tag, commands });
            self.propose(|proposer, effects| proposer.on_message(L1.into(), propose, effects).unwrap());
            self.deliver();
        }
        self.timer(Timer::Heartbeat);
    }

    fn disks(&self) -> BTreeMap<AcceptorId, Records> {
        self.acceptors.iter().map(|(id, (_, records))| (*id, records.clone())).collect()
    }
}

/// The disks of a cluster with over two steps of records, and a3's disk when it had one.
fn written() -> (BTreeMap<AcceptorId, Records>, Records) {
    let mut world = World::start(1, [A1, A2, A3].map(|id| (id, formed(id))));
    assert!(world.campaigns(), "a new cluster has a leader");
    world.choose(POSITION_STEP);
    assert!(world.ended.is_empty(), "a sound disk is refused: {:?}", world.ended);
    let copy = world.disks()[&A3].clone();
    world.choose(2 * POSITION_STEP);
    assert!(world.ended.is_empty(), "a sound disk is refused: {:?}", world.ended);
    (world.disks(), copy)
}

#[test]
fn s12_a_disk_that_went_back_is_noticed_though_everyone_restarted() {
    let (disks, copy) = written();
    for other in [A1, A2] {
        let mut world = World::start(2, [(other, disks[&other].clone()), (A3, copy.clone())]);
        assert!(!world.campaigns(), "S12: a leader by the promise of a disk that went back");
        let why = world.ended.get(&A3).expect("S12: a disk that went back isn't ordered to stop");
        assert!(why.contains("S12") && why.contains("change --replace"), "{why}");
    }
    let with_all = [(A1, disks[&A1].clone()), (A2, disks[&A2].clone()), (A3, copy)];
    let mut world = World::start(2, with_all);
    assert!(world.campaigns(), "the others make a quorum");
    assert_eq!(world.ended.keys().collect::<Vec<_>>(), [&A3]);
    // A disk that has all its records, or more, is never refused.
    let mut world = World::start(2, disks);
    assert!(world.campaigns());
    world.choose(POSITION_STEP);
    assert!(world.ended.is_empty(), "a sound disk is refused: {:?}", world.ended);
}

fn at(round: u64) -> Ballot {
    Ballot { round, proposer: P1, life: 1 }
}

fn promise(role: &mut Acceptor, records: &mut Records, round: u64) -> Promise {
    let prepare = ToAcceptor::Prepare { ballot: at(round), after: Slot::ZERO };
    match deliver_to(role, records, prepare).0.pop() {
        Some((_, Message::Proposer(ToProposer::Promise(promise)))) => promise,
        other => panic!("no promise: {other:?}"),
    }
}

#[test]
fn s12_only_positions_of_the_promised_ballot_are_recorded() {
    let mut records = formed(A1);
    let mut role = acceptor(A1, &records);
    let mut positions = DiskPositions::default();
    positions.record(DiskPosition::new(disk(A3), 3 * POSITION_STEP));
    promise(&mut role, &mut records, 2);
    deliver_to(&mut role, &mut records, ToAcceptor::Reached { ballot: at(3), positions });
    // a3's promise at ballot 2 may arrive late: it was made before a3 reached that position.
    let reported = promise(&mut role, &mut records, 2).positions;
    assert!(reported.is_empty(), "S12: ballot 2 gets a position reached at ballot 3");
}
