//! Tests of the daemon around fake roles, over real sockets on loopback ports that the kernel
//! picks.
//!
//! Each fake role reports what it sees, so tests wait for events, never for time.

mod admission;
mod adoption;
mod backpressure;
mod batches;
mod callback;
mod configuration;
mod disk_rollback;
mod flight_recorder;

use std::sync::{Arc, Mutex};
use std::time::Duration;

use synod_link::Scope;
use synod_link::{Link, LinkError, PendingLink};
use synod_process::{ConnectionId, Maintenance, Network, RateLimitedCounter};
use synod_protocol::membership::disk_positions::DiskPositions;
use synod_protocol::message::{Message, ProposeRefusal, ToAcceptor, ToClient, ToLearner};
use synod_protocol::role::{Delay, Effects, Persist, ProtocolViolation, Role};
use synod_protocol::trace::summary::Summarize;
use synod_protocol::transport::handshake;
use synod_protocol::transport::handshake::{
    Greeting, HandshakeRefusal, Hello, Members, NodeIdentity, StopOrder,
};
use synod_protocol::wire::{self, Payload};
use synod_protocol::{
    AcceptorId, Ballot, ClientId, Cluster, ClusterId, DiskId, LearnerId, NodeId, Roster, Rosters, Slot,
};
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

use crate::event_loop::EventLoop;
use crate::failure::Failure;
use crate::inbox::{Chore, InboxSender, Input};
use crate::transport::listener::{Listener, MAX_HANDSHAKES};

/// Longer than any step takes: ends a test that hangs.
const TEST_TIMEOUT: Duration = Duration::from_secs(60);

/// What a fake role sees.
#[derive(Debug, PartialEq)]
enum Seen<M> {
    Link(NodeId, bool),
    Message(NodeId, M),
    Timer(u8),
}

type ToyEffects = Effects<u64, u8>;
type OnMessage<M> = Box<dyn FnMut(NodeId, &M, &mut ToyEffects) -> Result<(), ProtocolViolation> + Send>;

/// A role that reports what it sees, and does what the test says.
struct FakeRole<M> {
    seen: mpsc::UnboundedSender<Seen<M>>,
    standing: Arc<Mutex<NodeIdentity>>,
    start: Vec<(u8, Delay)>,
    on_message: OnMessage<M>,
    end_of_batch: Box<dyn FnMut(&mut ToyEffects) + Send>,
    rosters: Rosters,
    gives_way: bool,
}

impl<M> Role for FakeRole<M> {
    type Message = M;
    type Record = u64;
    type Timer = u8;

    fn on_start(&mut self, effects: &mut ToyEffects) {
        self.start.iter().for_each(|(timer, delay)| effects.set_timer(*timer, *delay));
    }
    fn on_message(
        &mut self,
        from: NodeId,
        message: M,
        effects: &mut ToyEffects,
    ) -> Result<(), ProtocolViolation> {
        let result = (self.on_message)(from, &message, effects);
        let _test_over = self.seen.send(Seen::Message(from, message));
        result
    }
    fn on_timer(&mut self, timer: u8, _effects: &mut ToyEffects) {
        let _test_over = self.seen.send(Seen::Timer(timer));
    }
    fn on_link(&mut self, peer: NodeId, up: bool, _effects: &mut ToyEffects) {
        let _test_over = self.seen.send(Seen::Link(peer, up));
    }
    fn end_of_batch(&mut self, effects: &mut ToyEffects) {
        (self.end_of_batch)(effects);
    }
    fn identity(&self) -> NodeIdentity {
        *self.standing.lock().unwrap()
    }
    fn on_rosters(&mut self, reported: &Rosters, _effects: &mut ToyEffects) {
        self.rosters.merge(reported);
    }
    fn rosters(&self) -> &Rosters {
        &self.rosters
    }
    fn gives_way(&self) -> bool {
        self.gives_way
    }
}

/// A fake disk, which logs its calls.
#[derive(Clone, Debug, Default)]
struct Disk {
    log: Arc<Mutex<Vec<String>>>,
    broken: bool,
    /// Steps left to do when idle.
    steps: u32,
    idle: Option<mpsc::UnboundedSender<bool>>,
}

impl Persist<u64> for Disk {
    type Error = String;
    fn persist(&mut self, records: Vec<u64>) -> Result<(), String> {
        if self.broken {
            return Err("no more blocks".into());
        }
        self.log.lock().unwrap().push(format!("{records:?}"));
        Ok(())
    }
}

impl<R: Role<Record = u64>> Maintenance<R> for Disk {
    fn on_idle(&mut self, _role: &mut R) -> Result<bool, String> {
        self.steps = self.steps.saturating_sub(1);
        if let Some(idle) = &self.idle {
            let _test_over = idle.send(self.steps > 0);
        }
        Ok(self.steps > 0)
    }
    fn on_shutdown(&mut self, _role: &mut R) -> Result<(), String> {
        self.log.lock().unwrap().push("shut down".into());
        Ok(())
    }
}

/// A listener for each node, and the cluster file that names their ports.
struct TestCluster {
    cluster: Cluster,
    listeners: Vec<Option<TcpListener>>,
    /// The rosters that fake roles start with.
    rosters: Rosters,
}

impl TestCluster {
    /// One or more acceptors, one proposer, two learners, with extra lines for `[tuning]`.
    async fn new(acceptors: usize, tuning: &str) -> TestCluster {
        let mut text = String::from("name = \"test\"\n");
        let mut listeners = Vec::new();
        for (table, count) in [("acceptors", acceptors), ("proposers", 1), ("learners", 2)] {
            for id in 1..=count {
                let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
                let address = listener.local_addr().unwrap();
                text += &format!("[[{table}]]\nid = {id}\naddress = \"{address}\"\n");
                listeners.push(Some(listener));
            }
        }
        text += &format!("[tuning]\nreconnect_max_ms = 20\n{tuning}\n");
        let cluster = Cluster::parse(&text, &[]).unwrap();
        let disks = cluster.acceptors.keys().map(|id| (*id, DiskId(id.0.into()))).collect();
        let rosters = Rosters::formed(Roster::first(&cluster, disks));
        TestCluster { cluster, listeners, rosters }
    }

    fn listener(&mut self, node: NodeId) -> TcpListener {
        let index = self.cluster.nodes().position(|(other, _)| other == node).unwrap();
        self.listeners[index].take().unwrap()
    }

    fn listen(&mut self, node: NodeId, max: usize) -> Listener {
        let port = synod_link::Listener::from_listener(self.listener(node)).unwrap();
        Listener::start(node, self.cluster.clone(), [].into(), port, max)
    }

    /// From now on, the test listens at the address of `node`, and says that the node made every
    /// call.
    fn confirm_callbacks(&mut self, node: impl Into<NodeId>) {
        let (cluster, listener) = (self.cluster.clone(), self.listener(node.into()));
        tokio::spawn(async move { confirm_callbacks(&cluster, &listener).await });
    }

    fn address(&self, node: impl Into<NodeId>) -> String {
        self.cluster.address(node.into()).unwrap().to_string()
    }

    /// The hello of `node`, with the right parameters and `cluster`.
    fn hello_of(&self, node: impl Into<NodeId>, cluster: Option<u128>) -> Hello {
        let node = node.into();
        let standing = NodeIdentity { cluster: cluster.map(ClusterId), ..NodeIdentity::default() };
        Hello { standing, known: self.rosters.version(), ..Hello::new(node, node, &self.cluster) }
    }

    /// Calls `to`. If no process listens at the caller's own address, the test confirms the call
    /// there.
    async fn call(&self, own: Hello, to: impl Into<NodeId>) -> Result<Link, LinkError> {
        let hello = Hello { to: to.into(), call: rand::random(), ..own };
        let index = self.cluster.nodes().position(|(other, _)| other == hello.from);
        let dialed = Scope::AnyCluster.dial(&self.cluster, &hello, TEST_TIMEOUT);
        match index.and_then(|index| self.listeners[index].as_ref()) {
            None => dialed.await,
            Some(listener) => tokio::select! {
                link = dialed => link,
                () = confirm_callbacks(&self.cluster, listener) => panic!("a listener of the test broke"),
            },
        }
    }

    /// Takes the next call at a listener of the test, and answers it as `own`. Fails with what the
    /// caller says, or is refused with.
    async fn answer(&self, listener: &TcpListener, own: Hello) -> Result<Link, Greeting> {
        let (theirs, caller) = loop {
            let (stream, _) = with_timeout(listener.accept()).await.unwrap();
            match with_timeout(PendingLink::accept(&self.cluster, own.from, stream)).await.unwrap() {
                (Greeting::Hello(theirs), caller) => break (theirs, caller),
                (Greeting::AskRosters { .. }, caller) => {
                    let reported = Members { cluster: own.standing.cluster, rosters: self.rosters.clone() };
                    caller.reply(&Greeting::Rosters(reported)).await.unwrap();
                }
                (greeting, _) => return Err(greeting),
            }
        };
        let own = Hello { to: theirs.from, ..own };
        if let Err(refused) = handshake::check(&own, &theirs) {
            let refused = Greeting::Refused(refused);
            caller.reply(&refused).await.unwrap();
            return Err(refused);
        }
        Ok(caller.accept_hello(theirs, own).await.unwrap())
    }

    /// Runs a fake role as `node`.
    fn run<M: Payload + Summarize + Send + 'static>(
        &mut self,
        node: impl Into<NodeId>,
        fake: FakeRoleConfig<M>,
        disk: Disk,
    ) -> Running<M> {
        let node = node.into();
        let (seen, events) = mpsc::unbounded_channel();
        let standing = Arc::new(Mutex::new(fake.standing));
        let role = FakeRole {
            seen,
            standing: Arc::clone(&standing),
            start: fake.start,
            on_message: fake.on_message,
            end_of_batch: fake.end_of_batch,
            rosters: if matches!(node, NodeId::Acceptor(_)) {
                self.rosters.clone()
            } else {
                Rosters::default()
            },
            gives_way: false,
        };
        let mut event_loop = EventLoop::new(node, self.cluster.clone(), role, disk);
        event_loop.set_drain_timeout(TEST_TIMEOUT);
        let inputs = event_loop.inputs().clone();
        for cluster in [7, 8] {
            event_loop.process_mut().network.learn_members(
                Duration::ZERO,
                &Members { cluster: Some(ClusterId(cluster)), rosters: self.rosters.clone() },
            );
        }
        let run = event_loop.run(self.listen(node, MAX_HANDSHAKES));
        let task = tokio::spawn(async { run.await.map_err(Failure::from) });
        Running { inputs, events, standing, task }
    }

    /// An acceptor of cluster 7 that answers ([`answers`]).
    fn acceptor(&mut self, id: u16, disk: Disk) -> Running<ToAcceptor> {
        let standing =
            NodeIdentity { cluster: Some(ClusterId(7)), disk: Some(DiskId(id.into())), position: 1 };
        self.run(
            AcceptorId(id),
            FakeRoleConfig { standing, on_message: Box::new(answers), ..FakeRoleConfig::default() },
            disk,
        )
    }
}

/// How a fake role behaves.
struct FakeRoleConfig<M> {
    standing: NodeIdentity,
    start: Vec<(u8, Delay)>,
    on_message: OnMessage<M>,
    end_of_batch: Box<dyn FnMut(&mut ToyEffects) + Send>,
}

impl<M> Default for FakeRoleConfig<M> {
    fn default() -> Self {
        FakeRoleConfig {
            standing: NodeIdentity::default(),
            start: Vec::new(),
            on_message: Box::new(|_, _, _| Ok(())),
            end_of_batch: Box::new(|_| {}),
        }
    }
}

/// Persists each QuorumRead of a learner, and answers it. Answers Status of clients. Refuses
/// anything else.
fn answers(from: NodeId, message: &ToAcceptor, effects: &mut ToyEffects) -> Result<(), ProtocolViolation> {
    match (message, from) {
        (ToAcceptor::QuorumRead { round, .. }, NodeId::Learner(from)) => {
            effects.persist(*round);
            effects.send(from, quorum_read_reply(*round));
            Ok(())
        }
        (ToAcceptor::Status { request }, NodeId::Client(from)) => {
            effects.send(from, ToClient::Refused { tag: *request, reason: ProposeRefusal::Malformed });
            Ok(())
        }
        (_, from) => Err(ProtocolViolation::new(from, "this toy doesn't take that")),
    }
}

/// A running fake role.
struct Running<M> {
    inputs: InboxSender<M>,
    events: mpsc::UnboundedReceiver<Seen<M>>,
    standing: Arc<Mutex<NodeIdentity>>,
    task: JoinHandle<Result<(), Failure>>,
}

/// Inspects a running daemon's network, and its count of dropped messages.
pub(crate) type Inspect = Box<dyn FnOnce(&mut Network, &RateLimitedCounter) + Send>;

impl<M> Running<M> {
    async fn inspect<T: Send + 'static>(
        &self,
        inspect: impl FnOnce(&mut Network, &RateLimitedCounter) -> T + Send + 'static,
    ) -> T {
        let (sender, reported) = tokio::sync::oneshot::channel();
        self.inputs
            .chore(Chore::Inspect(Box::new(|network, dropped| drop(sender.send(inspect(network, dropped))))));
        with_timeout(reported).await.unwrap()
    }

    async fn next_event(&mut self) -> Seen<M> {
        with_timeout(self.events.recv()).await.expect("the role runs")
    }
}

/// Confirms every call, as long as the listener works.
async fn confirm_callbacks(cluster: &Cluster, listener: &TcpListener) {
    while let Ok((stream, _)) = listener.accept().await {
        if let Ok((Greeting::AskBack(question), caller)) =
            PendingLink::accept(cluster, A1.into(), stream).await
        {
            let made = question.calls.iter().map(|call| call.number).collect();
            caller.reply(&Greeting::Made(made)).await.unwrap();
        }
    }
}

async fn with_timeout<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(TEST_TIMEOUT, future).await.expect("nothing takes this long")
}

/// Sends `messages` in one write.
fn send(link: &mut Link, messages: impl IntoIterator<Item = Message>) {
    messages.into_iter().for_each(|message| link.outbox.push(&message));
    link.outbox.flush(|| async {}).unwrap();
    assert_eq!(link.outbox.queued_bytes(), 0);
}

async fn receive<M: Payload>(link: &mut Link) -> M {
    with_timeout(link.reader.message()).await.unwrap()
}

/// Whether the other side closes the connection without sending anything more.
async fn is_closed(link: &mut Link) -> bool {
    matches!(with_timeout(link.reader.message::<ToClient>()).await, Err(LinkError::Closed | LinkError::Io(_)))
}

fn status(request: u64) -> Message {
    Message::Acceptor(ToAcceptor::Status { request })
}

fn quorum_read(round: u64) -> Message {
    Message::Acceptor(ToAcceptor::QuorumRead { round, known: (1, Ballot::NONE) })
}

/// Whether the acceptor behind `link` answers a client's status.
async fn answers_status(link: &mut Link, request: u64) -> bool {
    send(link, [status(request)]);
    receive::<ToClient>(link).await == ToClient::Refused { tag: request, reason: ProposeRefusal::Malformed }
}

const CLIENT: ClientId = ClientId(11);
const A1: AcceptorId = AcceptorId(1);
const L1: LearnerId = LearnerId(1);

fn quorum_read_reply(round: u64) -> ToLearner {
    let (disk, positions) = (DiskId(1).into(), DiskPositions::default());
    ToLearner::QuorumReadReply { round, highest: Slot(round), disk, positions, news: None }
}
