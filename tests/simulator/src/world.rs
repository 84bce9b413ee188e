//! The world of one run: processes, network, disks and time. It handles one event after the other.
//!
//! Everything that happens is an event in one queue, ordered by virtual time and then by when it
//! was planned. So a run is the same whenever it is repeated. After every event, the ledger has
//! checked what became durable, what was said and what was applied. Absent on purpose: real time,
//! threads, and state shared between runs.

use std::cmp::Reverse;
use std::collections::binary_heap::PeekMut;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};

use slab::Slab;
use synod_checker::History;
use synod_journal::memory::MemoryDisk;
use synod_process::ConnectionId;
use synod_protocol::message::Message;
use synod_protocol::transport::handshake::Greeting;
use synod_protocol::{AcceptorId, Ballot, ClientId, Cluster, Control, NodeId, Slot};

use crate::bandwidth::Queues;
use crate::coverage::{Coverage, Happening};
use crate::fault::Ambush;
use crate::history::Histories;
use crate::ledger::Ledger;
use crate::network::Network;
use crate::node::{Input, Node, Running, Timer};
use crate::node_indexes::NodeIndexes;
use crate::operator::Edit;
use crate::plan::{Bandwidth, CLIENT_POSITIONS, Plan, Us, Weather, stream};
use crate::random::Random;
use crate::restored::DiskCopy;
use crate::steps::Steps;
use crate::story::Tracer;
use crate::transfers::Transfers;
use crate::violation::{Check, Violation, check};

/// Maximum number of events that are planned at once (I14). Usual runs stay below 6,000. A
/// reader's reports of progress don't count: they follow from a link's rate, not from messages.
const MAX_PLANNED: usize = 100_000;

/// Something that happens at its time.
#[derive(Clone, Debug)]
pub(crate) enum Event {
    /// A message arrives, if its receiver still has that connection. A message that `outlives` its
    /// connection always arrives.
    Arrive { from: NodeId, to: NodeId, message: Box<Message>, connection: u64, outlives: bool },
    /// A control message that takes its time arrives, if its receiver still has that connection.
    Note { from: NodeId, index: usize, connection: u64, control: Box<Control> },
    /// A timer fires, unless it was set again or cancelled.
    Timer { index: usize, timer: Timer },
    /// A process runs an event-loop step.
    Wake { index: usize },
    /// A client's attempt to connect arrives, or is given up as lost.
    Dial { dialer: usize, incarnation: u64, peer: usize, is_lost: bool },
    /// A server's call arrives: for whom, at which address, and with which greeting.
    Call { index: usize, connection: u64, call: Box<(NodeId, String, Box<Greeting>)> },
    /// The reply to a call arrives.
    Reply { index: usize, peer: usize, connection: u64, greeting: Box<Greeting> },
    /// One end of a connection is notified that the connection is gone.
    Down { index: usize, peer: usize, connection: u64 },
    /// One end still has a connection whose other end lost power.
    KeepAlive { index: usize, peer: usize, connection: u64 },
    /// A ping arrives after a delay.
    Question { index: usize, peer: usize, connection: u64 },
    /// A peer has answered a ping.
    Answer { index: usize, connection: u64 },
    /// Bytes keep arriving on a narrow link.
    Progress { index: usize, connection: u64 },
    /// A process starts, unless it was started meanwhile.
    Start { index: usize, incarnation: u64 },
    /// A planned fault.
    Fault(usize),
    /// A partition ends.
    Heal(Vec<(usize, usize)>),
    /// A full disk has free space again.
    FreeSpace { index: usize },
    /// The operator goes on with its reconfiguration.
    Operate,
    /// An acceptor's old disk is put in instead of its new one, or the other way round.
    SwapDisk { index: usize, number: u64, old: bool },
    /// A disk that can't be used any more is replaced.
    Replace { acceptor: AcceptorId },
    /// An acceptor's disk is restored from a copy, if that is old enough.
    Restore { acceptor: AcceptorId, copy: Box<DiskCopy> },
    /// A learner's checkpoint thread does one step.
    Checkpoint { index: usize, incarnation: u64 },
    /// A client has closed its session, and ends.
    Left { index: usize },
    /// A process crashes.
    Crash { node: NodeId, down_us: Us },
    /// A slow disk has its usual speed again.
    Speed { index: usize },
    /// Disks turn slow for good.
    SlowDown,
    /// The operator asks a process for its status.
    Ask,
}

/// The streams that a run draws from.
pub(crate) struct Streams {
    pub(crate) network: Random,
    pub(crate) nodes: Random,
    pub(crate) workload: Random,
    pub(crate) disks: Random,
    pub(crate) stores: Random,
    pub(crate) raises: Random,
}

/// A run with its present state.
pub(crate) struct World<T> {
    pub(crate) plan: Plan,
    pub(crate) node_indexes: NodeIndexes,
    pub(crate) now: Us,
    /// What is planned: when, its number, and where it is in `planned`.
    queue: BinaryHeap<Reverse<(Us, u64, usize)>>,
    planned: Slab<Event>,
    numbered: u64,
    ticks: u64,
    pub(crate) events: u64,
    pub(crate) nodes: Vec<Node>,
    pub(crate) network: Network,
    pub(crate) queues: Queues,
    /// The cluster file, with the addresses of this moment.
    pub(crate) file: Cluster,
    /// Former addresses at which calls get no answer at all.
    pub(crate) silent_addresses: BTreeSet<String>,
    /// Connections of callers that only claim a member's id.
    pub(crate) namesakes: BTreeSet<ConnectionId>,
    /// Learners that the operator has removed at some time.
    pub(crate) removed_learners: BTreeSet<NodeId>,
    /// Events that partitions hold back, and since when, by directed pair.
    pub(crate) held: BTreeMap<(usize, usize), (Us, Vec<Event>)>,
    /// The control messages that they hold back, with their connections.
    pub(crate) held_controls: BTreeMap<(usize, usize), Vec<(u64, Control)>>,
    /// The directed pairs whose link is choked.
    pub(crate) choked: BTreeMap<(usize, usize), Bandwidth>,
    /// When the last event that they held back will have arrived, and the last attempt to connect
    /// that they swallowed is repeated.
    pub(crate) held_until: Us,
    pub(crate) weather: Weather,
    pub(crate) random: Streams,
    pub(crate) ledger: Ledger,
    pub(crate) steps: Steps,
    /// Faults that wait for their moment.
    pub(crate) ambushes: Vec<Ambush>,
    /// The reconfiguration that the operator wants.
    pub(crate) edit: Option<Edit>,
    /// The member that this reconfiguration moves, and its new address.
    pub(crate) moving: Option<(NodeId, String)>,
    pub(crate) transfers: Transfers,
    pub(crate) histories: Histories,
    pub(crate) history: History,
    pub(crate) coverage: Coverage,
    /// Ballots at which something was proposed.
    pub(crate) ballots: BTreeSet<Ballot>,
    /// Whether callers still begin new calls.
    pub(crate) is_calling: bool,
    /// Whether the faults have ended.
    pub(crate) is_calm: bool,
    pub(crate) story: T,
}

impl<T: Tracer> World<T> {
    /// A world before its first event: all processes are about to start.
    pub(crate) fn new(plan: Plan, story: T) -> World<T> {
        let node_indexes = NodeIndexes::new(&plan);
        let draw = |stream| Random::new(plan.seed, stream);
        let random = Streams {
            network: draw(stream::NETWORK),
            nodes: draw(stream::NODES),
            workload: draw(stream::WORKLOAD),
            disks: draw(stream::DISKS),
            stores: draw(stream::CHECKPOINTS),
            raises: draw(stream::RAISES),
        };
        let mut nodes: Vec<NodeId> =
            plan.nodes().chain([plan.latecomer().into(), node_indexes.probe()]).collect();
        nodes.sort_by_key(|node| node_indexes.index_of(*node));
        let mut world = World {
            node_indexes,
            now: 0,
            queue: BinaryHeap::new(),
            planned: Slab::new(),
            numbered: 0,
            ticks: 0,
            events: 0,
            nodes: nodes.iter().map(|node| Node::new(*node, plan.disks.small.get(node).copied())).collect(),
            network: Network::new(node_indexes.count()),
            queues: Queues::default(),
            file: plan.cluster.clone(),
            silent_addresses: BTreeSet::new(),
            namesakes: BTreeSet::new(),
            removed_learners: BTreeSet::new(),
            held: BTreeMap::new(),
            held_controls: BTreeMap::new(),
            choked: BTreeMap::new(),
            held_until: 0,
            weather: plan.weather.clone(),
            random,
            ledger: Ledger::new(&plan.cluster, plan.first()),
            steps: Steps::new(plan.first()),
            ambushes: Vec::new(),
            edit: None,
            moving: None,
            transfers: Transfers::default(),
            histories: Histories::new(plan.seed),
            history: History::new(),
            coverage: Coverage::default(),
            ballots: BTreeSet::new(),
            is_calling: true,
            is_calm: false,
            story,
            plan,
        };
        for node in nodes {
            let joins_later = matches!(node, NodeId::Learner(id) if world.plan.cluster.is_observer(id));
            if joins_later || node == node_indexes.probe() {
                continue;
            }
            let us = world.random.nodes.between(0, 20_000);
            world.after(us, Event::Start { index: node_indexes.index_of(node), incarnation: 0 });
        }
        for fault in 0..world.plan.faults.len() {
            let at = world.plan.faults[fault].0;
            world.after(at, Event::Fault(fault));
        }
        if let Some(at) = world.plan.hosts.slow_disks.as_ref().and_then(|disks| disks.onset) {
            world.after(at, Event::SlowDown);
        }
        world.after(100_000, Event::Ask);
        let latecomer = world.index_of(world.plan.latecomer().into());
        world.nodes[latecomer].gone = true;
        for spare in world.plan.cluster.acceptors.keys().copied().collect::<Vec<_>>() {
            if !world.plan.cluster.quorums.contains(spare) {
                let index = world.index_of(spare.into());
                world.nodes[index].disk = Some(MemoryDisk::default());
                world.nodes[index].free_space();
            }
        }
        world
    }

    /// The node index of a process.
    pub(crate) fn index_of(&self, node: NodeId) -> usize {
        self.node_indexes.index_of(node)
    }

    /// Plans an event. Returns its number.
    pub(crate) fn after(&mut self, us: Us, event: Event) -> u64 {
        self.numbered += 1;
        self.queue.push(Reverse((self.now + us, self.numbered, self.planned.insert(event))));
        self.numbered
    }

    /// A time for the history. No other event there has the same.
    pub(crate) fn tick(&mut self) -> u64 {
        self.ticks += 1;
        self.ticks
    }

    /// Handles events until `done`, or until `end`. True if `done` came first.
    pub(crate) fn run(
        &mut self,
        end: Us,
        mut done: impl FnMut(&World<T>) -> bool,
    ) -> Result<bool, Violation> {
        while !done(self) {
            let next = self.queue.peek_mut().filter(|next| next.0.0 <= end);
            let Some(Reverse((at, number, index))) = next.map(PeekMut::pop) else {
                self.now = end;
                return Ok(false);
            };
            let event = self.planned.remove(index);
            self.now = at;
            self.events += 1;
            check(self.planned.len() <= MAX_PLANNED + self.queues.planned_reports(), "I14", || {
                "there are ever more messages: some answer leads to more than one question".to_string()
            })?;
            self.on_event(number, event)?;
        }
        Ok(true)
    }

    fn on_event(&mut self, number: u64, event: Event) -> Check {
        match event {
            Event::Wake { index } => return self.on_wake(index),
            Event::Checkpoint { index, incarnation } => return self.on_checkpoint_step(index, incarnation),
            Event::Ask => return self.ask(),
            Event::Start { index, incarnation } => {
                let node = &self.nodes[index];
                if node.incarnation == incarnation && !node.is_up() && !node.gone {
                    return self.start(index);
                }
            }
            Event::Fault(fault) if !self.is_calm => return self.inject(self.plan.faults[fault].1.clone()),
            Event::Fault(_) => {}
            Event::Arrive { from, to, message, connection, outlives } => {
                self.on_arrive(from, to, *message, connection, outlives);
            }
            Event::Note { from, index, connection, control } => {
                if let Some(on) = self.network.socket(index, connection).map(|socket| socket.id) {
                    self.put_in(index, Input::Control { from, on, control });
                }
            }
            Event::Timer { index, timer } => {
                if self.nodes[index].timers.get(&timer).is_some_and(|(running, _)| *running == number) {
                    self.wake_when_ready(index);
                }
            }
            Event::Dial { dialer, incarnation, peer, is_lost } => {
                self.on_dial(dialer, incarnation, peer, is_lost)
            }
            Event::Call { index, connection, call } => self.on_call(index, connection, call),
            Event::Reply { index, peer, connection, greeting } => {
                self.on_reply(index, peer, connection, greeting)
            }
            Event::Down { index, peer, connection } => self.on_down(index, peer, connection),
            Event::KeepAlive { index, peer, connection } => self.keep_alive(index, peer, connection),
            Event::Question { index, peer, connection } => {
                if self.network.has(index, peer, connection) {
                    self.ask_whether_there(index, peer);
                }
            }
            Event::Answer { index, connection } => self.on_answer(index, connection),
            Event::Progress { index, connection } => self.on_progress(index, connection),
            Event::Heal(pairs) => {
                if !self.is_calm {
                    self.story.note(self.now, || "a partition ends".to_string());
                    self.network.cut(&pairs, false);
                    self.let_through();
                }
            }
            Event::FreeSpace { index } => self.nodes[index].free_space(),
            Event::Speed { index } => self.nodes[index].slowness = 1,
            Event::SlowDown => self.slow_down(),
            Event::Operate => self.operate(),
            Event::SwapDisk { index, number, old } => {
                if !self.is_calm && self.nodes[index].replacements == number {
                    self.swap_disk(index, old);
                }
            }
            Event::Replace { acceptor } => self.replace_disk(acceptor, 1_000, None),
            Event::Restore { acceptor, copy } => self.restore_disk(acceptor, copy),
            Event::Left { index } => {
                self.end(index, false);
                self.start_later(index, 0, 100_000);
            }
            Event::Crash { node, down_us } => self.crash(node, false, down_us, None),
        }
        Ok(())
    }

    /// Sets a timer to fire after this much real time. It replaces the timer of the same name.
    pub(crate) fn set_timer(&mut self, index: usize, timer: Timer, us: Us) {
        let number = self.after(us, Event::Timer { index, timer });
        self.nodes[index].timers.insert(timer, (number, self.now + us));
    }

    /// The id of the next client at this node index.
    pub(crate) fn next_client(&self, index: usize) -> NodeId {
        match self.nodes[index].id {
            NodeId::Client(ClientId(id)) => NodeId::Client(ClientId(id + CLIENT_POSITIONS)),
            server => server,
        }
    }

    /// Ten election timeouts: within them, commands must be chosen after the faults (I15).
    pub(crate) fn timeout_us(&self) -> Us {
        // At least 150 ms: shorter timeouts don't make connections come back faster.
        let election_us = self.plan.times().election_timeout_ms.max(150) * 1000;
        // Each of the two phases takes a sync.
        let elections_us = 10 * (election_us + 2 * self.slow_sync_us());
        // On links that stay narrow, a value crosses four of them, and may wait behind another.
        let narrow = self.plan.hosts.bandwidth.filter(|bandwidth| bandwidth.is_lasting);
        elections_us
            + narrow.map_or(0, |it| 8 * self.plan.cluster.limits.value_bytes * 1_000_000 / it.bytes_per_s)
    }

    /// How long the learner that is furthest takes to learn the rest of the log, if the others are
    /// gone: until then no client is answered.
    pub(crate) fn learning_us(&self) -> Us {
        let applied = |process: &Running| match process {
            Running::Learner(process) => process.role.stored.applied(),
            Running::Acceptor(..) | Running::Proposer(_) | Running::Client(_) => Slot::ZERO,
        };
        let processes = self.nodes.iter().filter_map(|node| node.process.as_ref());
        let lacking_bytes = self.ledger.log_bytes(processes.map(applied).max().unwrap_or_default());
        let chunks = lacking_bytes.div_ceil(self.plan.cluster.tuning.chunk_bytes);
        chunks * (self.plan.longest_trip_us() + self.slow_sync_us())
    }

    /// How long acceptors whose small disks are full may have to wait: for the learners' next
    /// checkpoint but one.
    pub(crate) fn checkpoints_us(&self) -> Us {
        let Plan { disks, stores, .. } = &self.plan;
        if disks.small.is_empty() {
            return 0;
        }
        2 * self.ledger.steps_of_checkpoint(stores.chunk_bytes) * (stores.step_us.1 + disks.sync_us)
    }

    /// How long a client may wait for a session, where those are scarce and made to outlast slow
    /// disks: until one that a crashed client has left expires.
    pub(crate) fn sessions_us(&self) -> Us {
        let Plan { cluster, hosts, .. } = &self.plan;
        if hosts.slow_disks.is_none() || cluster.limits.sessions > CLIENT_POSITIONS {
            return 0;
        }
        2 * cluster.tuning.session_ttl_ms * 1_000
    }

    /// Counts something that was seen.
    pub(crate) fn see(&mut self, seen: Happening) {
        self.coverage.see(seen);
    }
}
