//! A process in the sandbox: a shipped role, its timers and its disk.
//!
//! Its clock stands still until somebody lets time pass for this process. In an asynchronous system
//! that is allowed: nobody can tell a slow clock from a slow process.

use std::convert::Infallible;
use std::time::Duration;

use synod_acceptor::{Acceptor, Durable, Record};
use synod_learner::Learner;
use synod_process::{Batch, Timers};
use synod_proposer::Proposer;
use synod_protocol::message::{Message, ProposerStatus, Status, ToClient, ToLearner, ToProposer};
use synod_protocol::role::{Event, NothingToPersist, Persist, Role, TimerCommand, step};
use synod_protocol::{AcceptorId, ClientId, ClusterId, NodeId, Rosters, Slot, Value};

use super::two_phase::{Coordinator, Participant};

/// Messages that a process sends in one step.
pub(crate) type Sent = Vec<(NodeId, Message)>;

/// The client id of status requests.
const STATUS_CLIENT: ClientId = ClientId(u64::MAX);

/// An acceptor's disk: what survives when the process is killed.
#[derive(Clone, Debug)]
pub(crate) struct Disk(pub(crate) Durable);

impl Disk {
    pub(crate) fn empty(id: AcceptorId) -> Disk {
        Disk(Durable::empty(id))
    }
}

impl Persist<Record> for Disk {
    type Error = Infallible;

    fn persist(&mut self, records: Vec<Record>) -> Result<(), Infallible> {
        records.iter().for_each(|record| self.0.apply(record));
        Ok(())
    }
}

/// A role that runs.
pub(crate) struct Running<R: Role<Timer: 'static>, P> {
    pub(crate) role: R,
    pub(crate) disk: P,
    timers: Timers<R::Timer>,
    /// The timers that never fire. They serve handovers, relays, checkpoints and disk space, which
    /// no lesson is about, and their ticks would bury the timers of Paxos.
    ignored_timers: &'static [R::Timer],
    clock_ms: u64,
}

impl<R: Role<Timer: 'static>, P: Persist<R::Record, Error = Infallible>> Running<R, P> {
    /// Starts a process. Returns what it sends.
    fn start(
        role: R,
        disk: P,
        cluster: ClusterId,
        ignored_timers: &'static [R::Timer],
    ) -> (Running<R, P>, Sent) {
        let mut running = Running { role, disk, timers: Timers::default(), ignored_timers, clock_ms: 0 };
        let sent = running.step(|role, effects| {
            role.on_start(effects);
            role.on_event(Event::Cluster(cluster), effects);
        });
        (running, sent)
    }

    /// Runs one step of the role. Its records are persisted before its messages are released.
    fn step(&mut self, happens: impl FnOnce(&mut R, &mut Batch<R>)) -> Sent {
        // Control messages are left out. They serve handovers and leases, which no lesson is about.
        let Ok(released) = step(&mut self.role, &mut self.disk, happens);
        for order in released.timers {
            if matches!(order, TimerCommand::Set(timer, _) if self.ignored_timers.contains(&timer)) {
                continue;
            }
            self.timers.apply(order, |delay| Duration::from_millis(self.clock_ms + delay.least_ms));
        }
        released.messages
    }

    fn receive(&mut self, from: NodeId, message: R::Message) -> Sent {
        self.step(|role, effects| {
            let delivered = role.on_message(from, message, effects);
            delivered.expect("the sandbox delivers only what roles may send each other");
        })
    }

    /// Its next timer fires. Returns its clock, and what it sends.
    fn fire(&mut self) -> Option<(u64, Sent)> {
        let (due, timer) = self.timers.all().min()?;
        self.timers.apply(TimerCommand::Cancel(timer), |_| due);
        self.clock_ms = self.clock_ms.max(due.as_millis() as u64);
        let sent = self.step(|role, effects| role.on_timer(timer, effects));
        Some((self.clock_ms, sent))
    }
}

/// Any process but a client.
pub(crate) enum Actor {
    Acceptor(Box<Running<Acceptor, Disk>>),
    Proposer(Box<Running<Proposer, NothingToPersist>>),
    Learner(Box<Running<Learner, NothingToPersist>>),
    Coordinator(Running<Coordinator, Disk>),
    Participant(Running<Participant, Disk>),
}

/// Does the same with every kind of process.
macro_rules! each {
    ($actor:expr, $running:ident => $does:expr) => {
        match $actor {
            Actor::Acceptor($running) => $does,
            Actor::Proposer($running) => $does,
            Actor::Learner($running) => $does,
            Actor::Coordinator($running) => $does,
            Actor::Participant($running) => $does,
        }
    };
}

impl Actor {
    pub(crate) fn acceptor(role: Acceptor, disk: Disk, cluster: ClusterId) -> (Actor, Sent) {
        let (running, sent) = Running::start(role, disk, cluster, &[synod_acceptor::Timer::Preallocated]);
        (Actor::Acceptor(Box::new(running)), sent)
    }

    pub(crate) fn proposer(role: Proposer, cluster: ClusterId) -> (Actor, Sent) {
        use synod_proposer::Timer::{Handover, Succession};

        let (running, sent) = Running::start(role, NothingToPersist, cluster, &[Succession, Handover]);
        (Actor::Proposer(Box::new(running)), sent)
    }

    pub(crate) fn learner(role: Learner, cluster: ClusterId) -> (Actor, Sent) {
        use synod_learner::Timer::{Backfill, Checkpoint, HistoryIndex, QueuedQueries, Relay};

        let ignored = &[Relay, Checkpoint, QueuedQueries, Backfill, HistoryIndex];
        let (running, sent) = Running::start(role, NothingToPersist, cluster, ignored);
        (Actor::Learner(Box::new(running)), sent)
    }

    pub(crate) fn coordinator(role: Coordinator, disk: Disk, cluster: ClusterId) -> (Actor, Sent) {
        let (running, sent) = Running::start(role, disk, cluster, &[]);
        (Actor::Coordinator(running), sent)
    }

    pub(crate) fn participant(role: Participant, disk: Disk, cluster: ClusterId) -> (Actor, Sent) {
        let (running, sent) = Running::start(role, disk, cluster, &[]);
        (Actor::Participant(running), sent)
    }

    /// A message arrives.
    pub(crate) fn receive(&mut self, from: NodeId, message: Message) -> Sent {
        match (self, message) {
            (Actor::Acceptor(running), Message::Acceptor(message)) => running.receive(from, message),
            (Actor::Participant(running), Message::Acceptor(message)) => running.receive(from, message),
            (Actor::Proposer(running), Message::Proposer(message)) => running.receive(from, message),
            (Actor::Coordinator(running), Message::Proposer(message)) => running.receive(from, message),
            (Actor::Learner(running), Message::Learner(message)) => running.receive(from, message),
            (_, message) => unreachable!("{from} sent {message:?} to another role"),
        }
    }

    /// A connection is up or gone.
    pub(crate) fn link(&mut self, peer: NodeId, up: bool) -> Sent {
        each!(self, running => running.step(|role, effects| role.on_link(peer, up, effects)))
    }

    /// Gives the role the current rosters.
    pub(crate) fn learn(&mut self, rosters: &Rosters) -> Sent {
        each!(self, running => running.step(|role, effects| role.on_rosters(rosters, effects)))
    }

    /// Time passes until its next timer. Returns its clock in milliseconds, and what it sends.
    pub(crate) fn fire(&mut self) -> Option<(u64, Sent)> {
        each!(self, running => running.fire())
    }

    pub(crate) fn clock_ms(&self) -> u64 {
        each!(self, running => running.clock_ms)
    }

    /// Its disk, if it has one.
    pub(crate) fn disk(&self) -> Option<&Disk> {
        match self {
            Actor::Acceptor(running) => Some(&running.disk),
            Actor::Participant(running) => Some(&running.disk),
            Actor::Coordinator(running) => Some(&running.disk),
            Actor::Proposer(_) | Actor::Learner(_) => None,
        }
    }

    /// What a learner has applied.
    pub(crate) fn applied(&self) -> Slot {
        match self {
            Actor::Learner(running) => running.role.machine().applied(),
            Actor::Acceptor(_) | Actor::Proposer(_) | Actor::Coordinator(_) | Actor::Participant(_) => {
                Slot::ZERO
            }
        }
    }

    /// Asks a proposer for its status.
    pub(crate) fn proposer_status(&mut self) -> Option<ProposerStatus> {
        let request = || Message::Proposer(ToProposer::Status { request: 0 });
        if !matches!(self, Actor::Proposer(_) | Actor::Coordinator(_)) {
            return None;
        }
        self.receive(STATUS_CLIENT.into(), request()).into_iter().find_map(|(_, answer)| match answer {
            Message::Client(ToClient::Status { status: Status::Proposer(status), .. }) => Some(status),
            _ => None,
        })
    }
}

/// The values that a message carries.
pub(crate) fn values(message: &Message) -> Vec<Value> {
    let mut values = Vec::new();
    if !matches!(message, Message::Learner(ToLearner::Read(_)) | Message::Client(_)) {
        synod_protocol::wire::values(message, &mut |value| values.push(value.clone()));
    }
    values
}
