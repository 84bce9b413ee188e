//! The task behind a client: sockets, clock and randomness around the session's state machine.
//!
//! At each wake-up, the driver takes in everything that has arrived, runs the session once, and
//! writes once to each peer. One timer serves all calls. Each connection has a task that dials,
//! then reads. The queue between these tasks and the driver is bounded; when it is full, the tasks
//! stop reading and TCP slows the peer down. The session decides everything about calls.

mod connecting;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use synod_link::Outbox;
use synod_protocol::cap::Cap;
use synod_protocol::command::Operation;
use synod_protocol::hello::Members;
use synod_protocol::message::{Consistency, Keys, ToClient};
use synod_protocol::rights::Actor;
use synod_protocol::{ClientId, Cluster, ClusterId, NodeId};
use tokio::sync::{mpsc, oneshot};
use tokio::task::AbortHandle;
use tokio::time::Instant;
use tracing::debug;

use crate::admission::Admission;
use crate::outcome::Ended;
use crate::session::{Effect, Question, Randomness, Session};

/// Most events that wait for the driver.
const EVENTS: Cap<usize> = Cap::part(1_024, 1..=4);
/// When all handles are dropped: how long the driver tries to end the session in the cluster.
const FAREWELL: Duration = Duration::from_secs(1);
/// Least time between two questions who the members are.
const ASK_PAUSE: Duration = Duration::from_secs(1);

pub(crate) type Ticket = oneshot::Sender<Ended>;

/// What a handle asks of the driver. Each duration is a deadline, counted from when the driver
/// takes the request.
#[derive(Debug)]
pub(crate) enum Request {
    Call(Ticket, Operation<Bytes>, Duration),
    Read(Ticket, Bytes, Consistency, Duration),
    Ask(Ticket, Question, Duration),
    /// Some answers aren't waited for any more.
    Forget,
    /// Watches of these keys want an answer soon.
    Hurry(Keys),
    WaitForCounts(Duration),
    Close(Ticket, Duration),
}

#[derive(Debug)]
enum Event {
    /// The peer belongs to this cluster. Before `Up`, if the peer knows it by then.
    Cluster(ClusterId),
    Up(Outbox),
    Message(ToClient),
    /// The peer has answered [`Effect::Ask`].
    Answer,
    Writable,
    /// The cluster file or the certificate doesn't fit the peer. `Down` follows.
    Mismatch(String),
    Down(String),
    /// The peer knows newer members than this client, or can't be reached any more.
    OldMembers,
}

/// A connection, or the attempt at one.
#[derive(Debug)]
struct Connection {
    /// Each connection has another number. Events of an earlier connection to the same node are
    /// ignored.
    number: u64,
    task: AbortHandle,
    /// Absent until it is up.
    outbox: Option<Outbox>,
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.task.abort();
    }
}

type Events = mpsc::Sender<(NodeId, u64, Event)>;

#[derive(Debug)]
pub(crate) struct Driver {
    /// The cluster file, whose members may have changed since.
    file: Arc<Cluster>,
    /// The cluster with its members.
    cluster: Arc<Cluster>,
    /// The answer to the question who the members are, while it is awaited.
    asks: Option<oneshot::Receiver<Option<Members>>>,
    /// When that was last asked.
    asked_at: Option<Instant>,
    /// The cluster that has answered last.
    id: Option<ClusterId>,
    session: Session<Ticket>,
    start: Instant,
    connections: BTreeMap<NodeId, Connection>,
    /// Connections made so far.
    count: u64,
    events: Events,
    arriving: mpsc::Receiver<(NodeId, u64, Event)>,
    admission: Arc<Admission>,
    /// Writes taken in so far.
    writes: u64,
    /// Whether some answers aren't waited for any more.
    forget: bool,
    /// Keys whose watches want an answer soon.
    hurried: BTreeSet<Keys>,
}

impl Driver {
    /// A new client's driver, and the admission that its handles share. `deadline` is the default
    /// for calls.
    pub(crate) fn new(
        cluster: Cluster,
        deadline: Duration,
        actor: Option<Actor>,
    ) -> (Driver, Arc<Admission>) {
        let drawn = Randomness { seed: rand::random(), nonce: rand::random() };
        let (events, arriving) = mpsc::channel(EVENTS.get());
        let session = Session::new(&cluster, deadline, drawn).acting_for(actor);
        let admission = Arc::new(Admission::new(session.room()));
        let cluster = Arc::new(cluster);
        let driver = Driver {
            session,
            file: Arc::clone(&cluster),
            cluster,
            id: None,
            asks: None,
            asked_at: None,
            start: Instant::now(),
            connections: BTreeMap::new(),
            count: 0,
            events,
            arriving,
            admission: Arc::clone(&admission),
            writes: 0,
            forget: false,
            hurried: BTreeSet::new(),
        };
        (driver, admission)
    }

    /// Runs a client until all its handles are gone.
    pub(crate) async fn run(mut self, mut requests: mpsc::UnboundedReceiver<Request>) {
        let mut farewell: Option<oneshot::Receiver<Ended>> = None;
        let sleep = tokio::time::sleep(Duration::ZERO);
        tokio::pin!(sleep);
        let mut rings_at = Duration::MAX;
        let mut now = self.now();
        loop {
            self.work(now);
            if farewell
                .as_mut()
                .is_some_and(|said| said.try_recv() != Err(oneshot::error::TryRecvError::Empty))
            {
                return;
            }
            let wake = self.session.next_wake(now);
            // Keep an alarm that rings early enough: to set an earlier one wakes the runtime.
            if let Some(wake) = wake.filter(|wake| *wake < rings_at || sleep.is_elapsed()) {
                rings_at = wake;
                sleep.as_mut().reset(self.start + wake);
            }
            tokio::select! {
                biased;
                event = self.arriving.recv() => {
                    self.on_event(event.expect("the driver holds a sender itself"), self.now());
                }
                request = requests.recv(), if farewell.is_none() => {
                    // None: all handles are gone.
                    let request = request.unwrap_or_else(|| {
                        let (ticket, said) = oneshot::channel();
                        farewell = Some(said);
                        Request::Close(ticket, FAREWELL)
                    });
                    self.on_request(request, self.now());
                }
                told = async { self.asks.as_mut()?.await.ok()? }, if self.asks.is_some() => {
                    self.asks = None;
                    self.on_members(told);
                }
                () = &mut sleep, if wake.is_some() => {}
            }
            now = self.now();
            while let Ok(event) = self.arriving.try_recv() {
                self.on_event(event, now);
            }
            while let Ok(request) = requests.try_recv() {
                self.on_request(request, now);
            }
        }
    }

    fn now(&self) -> Duration {
        self.start.elapsed()
    }

    fn on_request(&mut self, request: Request, now: Duration) {
        match request {
            Request::Call(ticket, operation, deadline) => {
                self.writes += 1;
                self.session.call(ticket, operation, now + deadline);
            }
            Request::Read(ticket, key, consistency, deadline) => {
                self.session.read(ticket, key, consistency, now + deadline);
            }
            Request::Ask(ticket, question, deadline) => self.session.ask(ticket, question, now + deadline),
            Request::WaitForCounts(longer) => self.session.wait_for_counts(longer),
            Request::Forget => self.forget = true,
            Request::Hurry(keys) => _ = self.hurried.insert(keys),
            Request::Close(ticket, deadline) => self.session.close(ticket, now + deadline),
        }
    }

    fn on_event(&mut self, (node, number, event): (NodeId, u64, Event), now: Duration) {
        let Some(connection) = self.connections.get_mut(&node).filter(|known| known.number == number) else {
            return ignore_closed_connection(node);
        };
        match event {
            Event::Cluster(id) => {
                if self.id.replace(id).is_some_and(|known| known != id) {
                    self.admission.begin_history();
                    self.session.on_other_cluster(now);
                }
            }
            Event::Up(outbox) => {
                connection.outbox = Some(outbox);
                self.session.on_link_up(node, now);
            }
            Event::Message(message) => self.session.on_message(node, message, now),
            Event::Answer => self.session.on_answer(node, now),
            Event::Writable => connection.outbox.iter_mut().for_each(Outbox::unblock),
            Event::Mismatch(why) => self.session.on_mismatch(node, why),
            Event::Down(why) => self.lose(node, why, now),
            Event::OldMembers => self.ask_for_members(),
        }
    }

    /// Asks who the members are, unless that was asked a moment ago.
    fn ask_for_members(&mut self) {
        if self.asks.is_some() || self.asked_at.is_some_and(|at| at.elapsed() < ASK_PAUSE) {
            return;
        }
        self.asked_at = Some(Instant::now());
        let (answer, asks) = oneshot::channel();
        self.asks = Some(asks);
        let [file, cluster] = [&self.file, &self.cluster].map(Arc::clone);
        tokio::spawn(async move {
            let timeout = Duration::from_millis(cluster.tuning.hello_timeout_ms);
            let own = ClientId(rand::random()).into();
            let mut told = synod_link::present(&cluster, own, timeout).await;
            if told.is_none() && file != cluster {
                // All members may have new addresses, which only the file tells.
                told = synod_link::present(&file, own, timeout).await;
            }
            // The client may be gone.
            drop(answer.send(told));
        });
    }

    fn on_members(&mut self, told: Option<Members>) {
        let Some(Members { rosters, .. }) =
            told.filter(|told| told.rosters.now.number > self.cluster.members)
        else {
            return;
        };
        debug!(number = rosters.now.number, "knows these members");
        self.cluster = Arc::new(self.file.with(&rosters, None));
        let now = self.now();
        self.session.on_members(&self.cluster, now);
    }

    fn lose(&mut self, node: NodeId, why: String, now: Duration) {
        debug!(peer = %node, %why, "connection is down");
        self.connections.remove(&node);
        self.session.on_link_down(node, why, now);
    }

    /// Runs the session and carries out its effects, until no connection breaks over them.
    fn work(&mut self, now: Duration) {
        if std::mem::take(&mut self.forget) {
            self.session.forget(Ticket::is_closed);
        }
        if !self.hurried.is_empty() {
            self.session.hurry(&std::mem::take(&mut self.hurried));
        }
        loop {
            self.session.step(now);
            for effect in self.session.take_effects() {
                match effect {
                    Effect::Dial(node) => self.dial(node),
                    Effect::HangUp(node) => drop(self.connections.remove(&node)),
                    Effect::Send(node, message) => {
                        self.outbox(node).into_iter().for_each(|outbox| outbox.push(&message));
                    }
                    Effect::Ask(node) => self.outbox(node).into_iter().for_each(Outbox::ask),
                    // The caller may have dropped its future.
                    Effect::Ended(ticket, ended) => drop(ticket.send(ended)),
                }
            }
            let broken = self.flush();
            if broken.is_empty() {
                return self.admission.allow(self.writes, self.session.room());
            }
            broken.into_iter().for_each(|(node, why)| self.lose(node, why, now));
        }
    }

    fn dial(&mut self, node: NodeId) {
        self.count += 1;
        let clusters = [&self.file, &self.cluster].map(Arc::clone);
        let task = tokio::spawn(connecting::connect(clusters, node, self.count, self.events.clone()));
        let connection = Connection { number: self.count, task: task.abort_handle(), outbox: None };
        self.connections.insert(node, connection);
    }

    fn outbox(&mut self, node: NodeId) -> Option<&mut Outbox> {
        self.connections.get_mut(&node)?.outbox.as_mut()
    }

    /// Writes once to each peer; tells which connections broke.
    fn flush(&mut self) -> Vec<(NodeId, String)> {
        let mut broken = Vec::new();
        for (node, connection) in &mut self.connections {
            let Some(outbox) = connection.outbox.as_mut() else { continue };
            if outbox.queued_bytes() as u64 > self.cluster.tuning.peer_queue_bytes {
                broken.push((*node, "it reads more slowly than this client sends".into()));
                continue;
            }
            let flushed = outbox.flush(|| {
                let (events, event) = (self.events.clone(), (*node, connection.number, Event::Writable));
                async move { drop(events.send(event).await) }
            });
            if let Err(error) = flushed {
                broken.push((*node, error.to_string()));
            }
        }
        broken
    }
}

/// The connection was closed, but its last events were still in the queue.
fn ignore_closed_connection(node: NodeId) {
    debug!(peer = %node, "ignores what comes from a connection that was closed");
}
