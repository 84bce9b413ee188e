//! The driver: the task that gives the session's state machine its sockets, clock and randomness.
//!
//! In each step of its event loop, the driver takes in everything that has arrived, steps the
//! session once, and writes once to each peer. One timer serves all calls. Each connection has a
//! task that dials and then reads. The queue from these tasks to the driver is bounded: when it is
//! full, the tasks stop reading, and TCP's backpressure slows the peer down. All decisions about
//! calls are the session's.
//!
//! Upholds S13: all connections that the session sees lead to the cluster of the [`Affiliation`].

mod backpressure;
mod connection;
mod crowd;
mod handle;
mod hints;
mod slow_writes;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use synod_link::host;
use synod_link::{Affiliation, Outbox, Scope};
use synod_protocol::Receipt;
use synod_protocol::message::{KeyRange, Message, QueryReply, QueryResult, ToClient};
use synod_protocol::metamorphic::Cap;
use synod_protocol::rights::Actor;
use synod_protocol::wire::CAP_CLIENT;
use synod_protocol::{ClientId, Cluster, ClusterId, Control, LearnerId, NodeId, Profile};
use tokio::sync::{mpsc, oneshot};
use tokio::task::{AbortHandle, JoinHandle};
use tokio::time::Instant;
use tracing::debug;

use crate::clock::FOREVER;
use crate::session::{DownReason, Effect, QueryRequest, Randomness, Session};
use backpressure::WriteCredit;
use connection::{Event, EventSender};
pub use crowd::Crowd;
use crowd::DISCOVERY_INTERVAL;
pub(crate) use handle::{DEFAULT_DEADLINE, DriverHandle, ReplyReceiver, WeakDriverHandle, lease_key};
use handle::{ReplySender, Request, Shared};
use hints::Hints;
use slow_writes::SlowWrites;

/// The most events that may wait for the driver.
const MAX_QUEUED_EVENTS: Cap<usize> = Cap::size(1_024, 1..=4);
/// How long a send queue may exceed its limit before its connection is closed. A burst of reads can
/// exceed the limit at once. Without this time, the client would resend that burst on each new
/// connection, and never get a reply.
const OVERFULL_GRACE: Duration = Duration::from_secs(1);
/// How long the driver tries to end the session in the cluster after all handles were dropped.
pub(crate) const IMPLICIT_CLOSE_DEADLINE: Duration = Duration::from_secs(1);

/// A connection, or a dial in progress.
#[derive(Debug)]
struct Connection {
    /// Unique among this client's connections. Events of an earlier connection to the same node are
    /// ignored.
    id: u64,
    task: AbortHandle,
    /// The peer's cluster, once it has named one.
    cluster: Option<ClusterId>,
    /// `None` until the connection is up.
    outbox: Option<Outbox>,
    /// Since when the outbox has exceeded its limit without a break.
    overfull_since: Option<Duration>,
    hints: Hints,
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.task.abort();
    }
}

#[derive(Debug)]
pub(crate) struct Driver {
    /// The cluster as its file describes it. The members may have changed since.
    configured: Arc<Cluster>,
    /// The cluster with the newest members that this client knows.
    cluster: Arc<Cluster>,
    /// The member discovery in progress.
    discovery: Option<JoinHandle<()>>,
    /// When the latest member discovery began.
    last_discovery_at: Option<Instant>,
    /// Which cluster is meant. Other clients may share it.
    affiliation: Arc<Affiliation>,
    /// Its version, when the driver has last followed it.
    followed: u64,
    /// The cluster of the session.
    cluster_id: Option<ClusterId>,
    session: Session<ReplySender>,
    /// Whether the client acts for the callers of a gateway.
    is_gateway: bool,
    /// Whether range queries outlast their deadlines while they make progress.
    waits_for_progress: bool,
    /// Whether the program has chosen a learner. If so, a learner in this process isn't preferred.
    has_chosen_learner: bool,
    /// Only a frugal client has one.
    crowd: Option<Arc<Crowd>>,
    start: Instant,
    connections: BTreeMap<NodeId, Connection>,
    /// The id of the latest connection.
    last_connection_id: u64,
    event_sender: EventSender,
    events: mpsc::Receiver<(NodeId, u64, Event)>,
    requests: mpsc::UnboundedReceiver<Request>,
    shared: Arc<Shared>,
    /// How many writes the driver has taken from `requests` so far.
    writes_received: u64,
    slow_writes: SlowWrites,
    /// Where the receipts of writes go, by the session's numbers for them. Some have ended.
    receipts: BTreeMap<u64, oneshot::Sender<Receipt>>,
    /// Whether a watch was dropped since the last step.
    has_dropped_watches: bool,
    /// The keys whose watches should return soon, even without changes.
    progress_requests: BTreeSet<KeyRange>,
}

impl Driver {
    /// Creates a driver and its first handle. `deadline` is the default timeout of a call.
    pub(crate) fn new(cluster: Cluster, deadline: Duration, actor: Option<Actor>) -> (Driver, DriverHandle) {
        let affiliation = Affiliation::of_or_new(&cluster);
        let configured = Arc::new(affiliation.attached_to(&cluster));
        let cluster =
            configured.with_rosters(&affiliation.own().map(|own| own.rosters).unwrap_or_default(), None);
        let randomness = Randomness { seed: host::random(), nonce: host::random() };
        let (event_sender, events) = mpsc::channel(MAX_QUEUED_EVENTS.get());
        // The session's own renewals take this deadline, and must have a chance.
        let renewal_deadline = deadline.clamp(IMPLICIT_CLOSE_DEADLINE, FOREVER);
        let is_gateway = actor.is_some();
        let mut session =
            Session::new(&cluster, renewal_deadline, randomness).acting_for(actor).following_value_limit();
        if let Some(learner) = synod_link::local_learner(&cluster) {
            session.attach_to(learner, Duration::ZERO);
        }
        let (sender, requests) = mpsc::unbounded_channel();
        let write_credit = WriteCredit::new(session.write_credit());
        let shared = Arc::new(Shared { write_credit, cluster_generation: AtomicU64::new(0) });
        let cluster = Arc::new(cluster);
        let driver = Driver {
            session,
            is_gateway,
            waits_for_progress: false,
            has_chosen_learner: false,
            crowd: None,
            configured,
            cluster,
            cluster_id: None,
            affiliation,
            followed: 0,
            discovery: None,
            last_discovery_at: None,
            start: Instant::now(),
            connections: BTreeMap::new(),
            last_connection_id: 0,
            event_sender,
            events,
            requests,
            shared: Arc::clone(&shared),
            writes_received: 0,
            slow_writes: SlowWrites::default(),
            receipts: BTreeMap::new(),
            has_dropped_watches: false,
            progress_requests: BTreeSet::new(),
        };
        (driver, DriverHandle::new(sender, shared, deadline))
    }

    /// Runs the event loop until all handles are dropped and the session has ended.
    pub(crate) async fn run(mut self) {
        let mut implicit_close: Option<ReplyReceiver> = None;
        let timer = tokio::time::sleep(Duration::ZERO);
        tokio::pin!(timer);
        let mut timer_at = Duration::MAX;
        let mut now = self.now();
        loop {
            self.step(now);
            if implicit_close
                .as_mut()
                .is_some_and(|result| result.try_recv() != Err(oneshot::error::TryRecvError::Empty))
            {
                return;
            }
            let wake = self.session.next_wake(now);
            // A timer that fires early enough is kept, because setting an earlier one wakes the
            // runtime.
            if let Some(wake) = wake.filter(|wake| *wake < timer_at || timer.is_elapsed()) {
                timer_at = wake;
                timer.as_mut().reset(self.start + wake);
            }
            tokio::select! {
                biased;
                event = self.events.recv() => {
                    self.on_event(event.expect("the driver holds a sender itself"), self.now());
                }
                request = self.requests.recv(), if implicit_close.is_none() => {
                    // The queue ends when all handles are dropped.
                    let request = request.unwrap_or_else(|| {
                        let (reply_to, result) = oneshot::channel();
                        implicit_close = Some(result);
                        Request::Close(reply_to, IMPLICIT_CLOSE_DEADLINE)
                    });
                    self.on_request(request, self.now());
                }
                _ = async { self.discovery.as_mut()?.await.ok() }, if self.discovery.is_some() => self.on_discovered(),
                () = &mut timer, if wake.is_some() => {}
            }
            now = self.now();
            while let Ok(event) = self.events.try_recv() {
                self.on_event(event, now);
            }
            while let Ok(request) = self.requests.try_recv() {
                self.on_request(request, now);
            }
        }
    }

    fn now(&self) -> Duration {
        self.start.elapsed()
    }

    fn on_request(&mut self, request: Request, now: Duration) {
        match request {
            Request::Write(reply_to, operation, deadline) => {
                // A gateway times the requests of its callers itself.
                if !self.is_gateway {
                    self.slow_writes.on_write(self.session.next_write(), now);
                }
                self.writes_received += 1;
                self.session.call(reply_to, operation, now + deadline);
            }
            Request::WriteWithReceipt(reply_to, write, deadline) => {
                let (operation, receipt_to) = *write;
                self.await_receipt(receipt_to);
                self.writes_received += 1;
                self.session.call(reply_to, operation, now + deadline);
            }
            Request::Read(reply_to, key, consistency, deadline) => {
                self.session.read(reply_to, key, consistency, now + deadline);
            }
            Request::Query(reply_to, query, deadline) => {
                let (request, mut options) = *query;
                if self.waits_for_progress && matches!(request, QueryRequest::Look(_)) {
                    options.progress_timeout = Some(deadline);
                }
                self.session.query(reply_to, request, options, now + deadline);
            }
            // `Watch::after` has made the query needless.
            Request::StartWatch(reply_to, _) if reply_to.is_closed() => {}
            Request::StartWatch(reply_to, keys) => self.session.start_watch(reply_to, keys),
            Request::Settle(reply_to, deadline) => self.session.settle(reply_to, now + deadline),
            Request::Diagnose(reply_to) => self.session.diagnose(reply_to),
            Request::WaitForCounts(longer) => self.session.wait_for_counts(longer),
            Request::WaitForDisks => {
                self.waits_for_progress = true;
                self.session.wait_for_disks();
            }
            Request::LeaveIdleSessions => self.session.leave_idle_sessions(),
            Request::MakeFrugal(crowd) => {
                self.crowd = Some(crowd);
                self.session.make_frugal(synod_link::local_learner(&self.cluster));
            }
            Request::AttachTo(cluster, learner) => self.attach_to(*cluster, learner, now),
            Request::Attachment(reply_to) => {
                // The caller may have gone.
                let _ =
                    reply_to.send(self.session.attached_learner().map(|it| (Arc::clone(&self.cluster), it)));
            }
            Request::CancelDroppedWatches => self.has_dropped_watches = true,
            Request::WatchProgress(keys) => _ = self.progress_requests.insert(keys),
            Request::Close(reply_to, deadline) => self.session.close(reply_to, now + deadline),
        }
    }

    /// A query that nobody waits for gets no more time, so that it stops causing work.
    fn on_query_progress(&mut self, id: u64, now: Duration) {
        self.session.on_query_progress(id, now, |reply_to| !reply_to.is_closed());
    }

    fn on_event(&mut self, (node, id, event): (NodeId, u64, Event), now: Duration) {
        let Some(connection) = self.connections.get_mut(&node).filter(|connection| connection.id == id)
        else {
            return ignore_closed_connection(node);
        };
        match event {
            Event::Cluster(cluster) => {
                connection.cluster = Some(cluster);
                self.follow_affiliation(now);
            }
            Event::Up(..) if connection.cluster != self.cluster_id => {
                self.on_down(node, DownReason::NoCluster, now)
            }
            Event::Up(mut outbox) => {
                connection.hints = Hints::default();
                if self.is_gateway && matches!(node, NodeId::Learner(_)) {
                    outbox.push_control(&Control::SerializableReads);
                }
                connection.outbox = Some(outbox);
                self.session.set_cluster_unknown(self.cluster_id.is_none());
                self.session.set_refusal(None);
                self.session.on_link_up(node, now);
                self.update_home();
            }
            Event::Message(message) => {
                self.slow_writes.find_overdue(&self.session, now);
                if let ToClient::Seen(QueryReply { id, sight, .. }) = &message
                    && *sight == QueryResult::RETRY_AT_ONCE
                {
                    self.on_query_progress(*id, now);
                }
                self.session.on_message(node, message, now);
            }
            Event::Receipt(receipt) => self.on_receipt(*receipt),
            Event::Queued(ids) => {
                ids.iter().for_each(|id| self.on_query_progress(*id, now));
                self.session.on_queued(node, &ids, now);
            }
            Event::TryPeer => self.session.on_try_peer(node),
            Event::Compacted(revision) => self.session.on_compacted(node, revision),
            Event::KeepaliveReply => self.session.on_keepalive_reply(node, now),
            Event::Progress => {
                connection.outbox.iter_mut().for_each(|outbox| outbox.push_control(&Control::Receiving));
                self.session.on_transfer(node, now);
            }
            Event::PeerProgress => self.session.on_transfer(node, now),
            Event::Delayed => self.session.on_delayed(node, now),
            Event::DiskDelay(ms) => self.session.on_disk_delay(Duration::from_millis(ms), now),
            Event::Writable => connection.outbox.iter_mut().for_each(Outbox::unblock),
            Event::Mismatch(why) => self.session.on_mismatch(node, why),
            Event::Down(why) => self.on_down(node, why, now),
            Event::StaleRoster => self.discover_members(),
            Event::Members(members) => {
                Profile::of(&members).iter().for_each(|cluster| self.affiliation.learn(cluster))
            }
        }
    }

    /// Notes where the receipt of the next write goes, and forgets writes that ended without one.
    #[cold]
    fn await_receipt(&mut self, receipt_to: oneshot::Sender<Receipt>) {
        while let Some(oldest) = self.receipts.first_entry().filter(|oldest| oldest.get().is_closed()) {
            oldest.remove();
        }
        self.receipts.insert(self.session.next_write(), receipt_to);
    }

    #[cold]
    fn on_receipt(&mut self, receipt: Receipt) {
        let write = self.session.awaiting_call(receipt.session, receipt.sequence);
        if let Some(receipt_to) = write.and_then(|write| self.receipts.remove(&write)) {
            // The user may have dropped the call's future.
            drop(receipt_to.send(receipt));
        }
    }

    /// Asks the cluster for its current members, unless that was done a moment ago.
    fn discover_members(&mut self) {
        if self.discovery.is_some()
            || self.last_discovery_at.is_some_and(|at| at.elapsed() < DISCOVERY_INTERVAL)
        {
            return;
        }
        self.last_discovery_at = Some(Instant::now());
        let cluster = Arc::clone(&self.cluster);
        let scope = Scope::Own(Arc::clone(&self.affiliation));
        let discovery = async move {
            let timeout = Duration::from_millis(cluster.tuning.hello_timeout_ms);
            scope.discover_members(&cluster, ClientId(host::random()).into(), timeout).await;
        };
        self.discovery = Some(match self.crowd.clone() {
            Some(crowd) => host::spawn(async move { crowd.discover(discovery).await }),
            None => host::spawn(discovery),
        });
    }

    /// Without a deadline, a watch or a waiter for a lock would never tell of a refused cluster.
    #[cold]
    fn on_discovered(&mut self) {
        self.discovery = None;
        self.report_refusal();
        if let Some(why) = self.affiliation.lasting_refusal() {
            self.session.interrupt_watches(why);
        }
    }

    /// Tells the session why members that answer aren't used, so that its errors can say so.
    fn report_refusal(&mut self) {
        self.session.set_refusal(self.affiliation.refusal().or_else(|| self.affiliation.pending_choice()));
    }

    /// Takes over the affiliation's cluster and roster, and closes all connections to others.
    #[cold]
    fn follow_affiliation(&mut self, now: Duration) {
        let version = self.affiliation.version();
        if self.cluster_id.is_none() {
            self.report_refusal();
        }

        let Some(own) = self.affiliation.own() else { return };
        self.session.set_cluster_unknown(false);
        if self.cluster_id.replace(own.id).is_some_and(|known| known != own.id) {
            self.shared.cluster_generation.fetch_add(1, Ordering::Relaxed);
            self.session.on_cluster_replaced(now);
        }
        let others = self
            .connections
            .iter()
            .filter(|(_, it)| it.cluster.map_or(it.outbox.is_some(), |id| id != own.id));
        for node in Vec::from_iter(others.map(|(node, _)| *node)) {
            self.on_down(node, DownReason::Other(format!("not a member of cluster {own}")), now);
        }
        if self.followed != version {
            self.followed = version;
            let cluster = self.configured.with_rosters(&own.rosters, None);
            if cluster != *self.cluster {
                debug!(number = cluster.members, "switched to a new member list");
                self.cluster = Arc::new(cluster);
                self.session.on_members(&self.cluster, now);
                self.update_home();
            }
        }
    }

    /// Tells the session which learner runs in this process. That may change after the client was
    /// created, for example while a server joins its cluster.
    fn update_home(&mut self) {
        let home = if self.has_chosen_learner { None } else { synod_link::local_learner(&self.cluster) };
        self.session.set_home(home);
    }

    #[cold]
    fn attach_to(&mut self, cluster: Cluster, learner: LearnerId, now: Duration) {
        self.follow_affiliation(now);
        if cluster.members >= self.cluster.members {
            self.cluster = Arc::new(self.affiliation.attached_to(&cluster));
            self.session.on_members(&self.cluster, now);
        }
        self.has_chosen_learner = true;
        self.update_home();
        self.session.attach_to(learner, now);
    }

    fn on_down(&mut self, node: NodeId, why: DownReason, now: Duration) {
        debug!(peer = %node, %why, "lost the connection to a member, or failed to connect");
        self.connections.remove(&node);
        self.report_refusal();
        self.session.on_down(node, why, now);
    }

    /// Steps the session and carries out its effects. If that breaks a connection, steps again.
    fn step(&mut self, now: Duration) {
        if self.followed != self.affiliation.version() {
            self.follow_affiliation(now);
        }
        if std::mem::take(&mut self.has_dropped_watches) {
            self.session.cancel_watches(ReplySender::is_closed);
        }
        if !self.progress_requests.is_empty() {
            self.session.request_progress(&std::mem::take(&mut self.progress_requests));
        }
        self.slow_writes.find_overdue(&self.session, now);
        loop {
            self.session.step(now);
            if !self.slow_writes.is_empty() {
                self.report_slow_writes(now);
            }
            for effect in self.session.take_effects() {
                match effect {
                    Effect::Dial(node) => self.dial(node),
                    Effect::HangUp(node) => drop(self.connections.remove(&node)),
                    Effect::Send(node, message) => self.send(node, &message),
                    Effect::Ask(node) => self.outbox(node).into_iter().for_each(Outbox::push_ping),
                    // The user may have dropped the call's future.
                    Effect::Ended(reply_to, result) => drop(reply_to.send(result)),
                }
            }
            let broken = self.flush(now);
            if broken.is_empty() {
                return self.shared.write_credit.grant(self.writes_received, self.session.write_credit());
            }
            broken.into_iter().for_each(|(node, why)| self.on_down(node, DownReason::Other(why), now));
        }
    }

    #[cold]
    fn report_slow_writes(&mut self, now: Duration) {
        self.slow_writes.find_ended(&self.session, now);

        let learner = self.session.attached_learner().and_then(|it| self.connections.get_mut(&it.into()));
        let Some(Connection { outbox: Some(outbox), .. }) = learner else { return };
        for report in self.slow_writes.take_reports() {
            outbox.push_control(&Control::SlowWrite(report.into()));
        }
    }

    fn dial(&mut self, node: NodeId) {
        self.last_connection_id += 1;
        let clusters = [&self.configured, &self.cluster].map(Arc::clone);
        // A client without a learner in its process has nothing to fall back on, so it never waits.
        let leaves_home =
            || synod_link::local_learner(&self.cluster).is_some_and(|home| node != NodeId::from(home));
        let crowd = if self.crowd.is_some() && leaves_home() { self.crowd.clone() } else { None };
        let connect = connection::connect(
            Arc::clone(&self.affiliation),
            clusters,
            node,
            self.last_connection_id,
            self.event_sender.clone(),
            crowd,
        );
        let task = host::spawn(connect);
        let connection = Connection {
            id: self.last_connection_id,
            task: task.abort_handle(),
            cluster: None,
            outbox: None,
            overfull_since: None,
            hints: Hints::default(),
        };
        self.connections.insert(node, connection);
    }

    fn send(&mut self, node: NodeId, message: &Message) {
        let Some(Connection { outbox: Some(outbox), hints, .. }) = self.connections.get_mut(&node) else {
            return;
        };
        if let Some(hint) = hints.announce(message, &self.session) {
            outbox.push_control(&hint);
        }
        outbox.push(message);
    }

    fn outbox(&mut self, node: NodeId) -> Option<&mut Outbox> {
        self.connections.get_mut(&node)?.outbox.as_mut()
    }

    /// Writes once to each peer. Returns the connections that broke, with the reasons.
    fn flush(&mut self, now: Duration) -> Vec<(NodeId, String)> {
        let mut broken = Vec::new();
        for (node, connection) in &mut self.connections {
            let Some(outbox) = connection.outbox.as_mut() else { continue };
            // The largest request fits, however small the queue is.
            let max_bytes = self.cluster.tuning.peer_queue_bytes + CAP_CLIENT as u64;
            let is_overfull = outbox.queued_bytes() as u64 > max_bytes;
            connection.overfull_since = is_overfull.then(|| connection.overfull_since.unwrap_or(now));
            if connection.overfull_since.is_some_and(|since| now >= since + OVERFULL_GRACE) {
                broken.push((*node, "the member reads too slowly, so the send queue is full".into()));
                continue;
            }
            let flushed = outbox.flush(|| {
                let (event_sender, event) =
                    (self.event_sender.clone(), (*node, connection.id, Event::Writable));
                async move { drop(event_sender.send(event).await) }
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
    debug!(peer = %node, "ignored an event from a closed connection");
}
