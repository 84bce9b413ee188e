//! The daemon's TCP transport. It opens and closes connections as commanded by the `Process`, which
//! holds the protocol logic and does no I/O. It queues messages in one outbox per peer, and flushes
//! each outbox once per step of the event loop.
//!
//! The protocol tolerates lost messages. A message is therefore dropped if its peer has no
//! connection, or reads so slowly that `peer_queue_bytes` are already queued. This keeps a slow
//! peer from exhausting memory (invariant I14 of the specification). See [`backpressure`].

mod backpressure;
pub(crate) mod connection;
pub(crate) mod listener;
pub(crate) mod reception;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

use synod_link::host;
use synod_link::{Link, Outbox, PendingLink, with_timeout};
use synod_process::{ConnectionId, HostCommand, HostEvent, RateLimitedCounter};
use synod_protocol::message::Message;
use synod_protocol::transport::handshake::{Greeting, Hello};
use synod_protocol::wire::Payload;
use synod_protocol::{ClientId, Cluster, ClusterVersion, Control, Introduction, NodeId};
use tokio::time::{Duration, Instant, timeout_at};
use tracing::{debug, warn};

use crate::inbox::{Chore, InboxSender, Input, Peer};
use crate::transport::connection::AbortOnDrop;

/// An established connection. Dropping it closes it.
struct Socket {
    connection: ConnectionId,
    outbox: Outbox,
    /// The newest version of the protocol that the peer speaks.
    protocol: u32,
    /// Whether the peer is listed in [`Transport::dirty`].
    is_dirty: bool,
    /// Whether the peer runs in this process.
    is_in_process: bool,
    _reader: AbortOnDrop,
}

/// A connection that the role can't use yet. The `Process` makes it usable with
/// `HostCommand::Open`, after the handshake.
enum Pending {
    /// An outbound connection that waits for the reply to its greeting (its first frame).
    Dialing { _task: AbortOnDrop },
    /// An inbound connection that waits for this side to reply to its greeting. The greeting is
    /// either a `Hello`, which asks for a lasting connection and is kept here, or a one-off
    /// request.
    AwaitingReply(Box<PendingLink>, Option<Hello>),
    /// The hellos are exchanged, and the connection is being read.
    Established(Socket),
}

/// All connections of a daemon.
pub(crate) struct Transport<M> {
    node: NodeId,
    cluster: Arc<Cluster>,
    inputs: InboxSender<M>,
    open: BTreeMap<NodeId, Socket>,
    pending: BTreeMap<ConnectionId, Pending>,
    /// The nodes whose outboxes have received messages since the last flush.
    dirty: Vec<NodeId>,
    /// The result of the last flush. It is a field so that its allocation is reused.
    local_queues: Vec<(ClientId, u64)>,
    /// Bytes written to sockets.
    sent_bytes: u64,
    /// Messages dropped because the peer reads too slowly.
    dropped: RateLimitedCounter,
    /// Clients whose outboxes were recently long.
    slow_clients: BTreeSet<NodeId>,
    /// The cluster version that peers must support. Older releases are refused, so that a slot
    /// never reaches a learner that can't apply it (rule S7 of the specification).
    required_version: ClusterVersion,
}

impl<M: Payload + Send + 'static> Transport<M> {
    pub(crate) fn new(node: NodeId, cluster: Arc<Cluster>, inputs: InboxSender<M>) -> Self {
        let (open, pending, dirty, dropped) = Default::default();
        Transport {
            node,
            cluster,
            inputs,
            open,
            pending,
            dirty,
            local_queues: Vec::new(),
            sent_bytes: 0,
            dropped,
            slow_clients: BTreeSet::new(),
            required_version: ClusterVersion::V1,
        }
    }

    pub(crate) fn cluster(&self) -> &Cluster {
        &self.cluster
    }

    pub(crate) fn inputs(&self) -> &InboxSender<M> {
        &self.inputs
    }

    pub(crate) fn sent_bytes(&self) -> u64 {
        self.sent_bytes
    }

    pub(crate) fn dropped(&self) -> &RateLimitedCounter {
        &self.dropped
    }

    /// Stores a connection on which a greeting has arrived, and returns the event for the process.
    /// `from` is the peer's address on an inbound connection, and `None` on an outbound one.
    pub(crate) fn on_greeted(
        &mut self,
        connection: ConnectionId,
        from: Option<SocketAddr>,
        greeting: Box<Greeting>,
        link: Box<PendingLink>,
    ) -> HostEvent<M> {
        let hello = if let Greeting::Hello(hello) = &*greeting { Some(hello.clone()) } else { None };
        if let Some(peer) = hello.as_ref().map(|hello| hello.from)
            && link.protocol() < self.required_version.min_protocol(peer)
        {
            return self.refuse_release((peer, connection), from.is_some().then_some(link));
        }

        if let Some(from) = from {
            self.pending.insert(connection, Pending::AwaitingReply(link, hello));
            return HostEvent::Called { connection, from, greeting };
        }

        if let (Some(_call), Some(hello)) = (self.pending.remove(&connection), hello) {
            self.start_reading(connection, link.establish(hello, self.node));
        }
        HostEvent::Replied { connection, greeting }
    }

    /// Disconnects the peers whose release doesn't support this cluster version, and refuses them
    /// from then on.
    pub(crate) fn raise_fence(&mut self, version: ClusterVersion) {
        self.required_version = version;
        let inputs = &self.inputs;
        let is_supported = |peer: NodeId, socket: &Socket| {
            let is_supported = socket.protocol >= version.min_protocol(peer);
            if !is_supported {
                warn!("{}", too_old(peer, version));
                inputs.ended(socket.connection, too_old(peer, version));
            }
            is_supported
        };

        self.open.retain(|peer, socket| is_supported(*peer, socket));
        // Pending connections are checked later, by `HostCommand::Open`.
    }

    /// Ends a connection with a peer of an older release. An inbound peer is sent the reason.
    fn refuse_release(&mut self, (peer, connection): Peer, caller: Option<Box<PendingLink>>) -> HostEvent<M> {
        let why = too_old(peer, self.required_version);
        if let Some(caller) = caller {
            let timeout = Duration::from_millis(self.cluster.tuning.hello_timeout_ms);
            host::spawn(with_timeout(
                timeout,
                caller.refuse_release(self.node, peer, self.required_version.min_protocol(peer)),
            ));
            self.inputs.chore(Chore::Refused(why.clone()));
        }
        HostEvent::Ended { connection, why }
    }

    /// Puts a control message into its peer's outbox. Returns false if the message was dropped,
    /// which can happen to any message.
    pub(crate) fn send_control(&mut self, to: NodeId, control: &Control) -> bool {
        let Some(socket) = self.open.get_mut(&to) else { return false };

        // Later messages rely on the peer knowing the cluster version. So `ClusterVersion` is
        // queued even if the outbox is full. That message is small and rare.
        let has_space = socket.outbox.queued_bytes() as u64 <= self.cluster.tuning.peer_queue_bytes;
        let is_sent = has_space || matches!(control, Control::ClusterVersion(_));
        if is_sent {
            socket.outbox.push_control(control);
            socket.mark_dirty(to, &mut self.dirty);
        }
        is_sent
    }

    /// Starts the task that reads from a connection.
    fn start_reading(&mut self, connection: ConnectionId, link: Link) {
        let user = link.actor();
        let Link { hello, reader, outbox, .. } = link;
        let from = (hello.from, connection);
        let budget_bytes = self.cluster.tuning.inbound_bytes;
        let protocol = reader.protocol();
        let is_in_process = outbox.is_in_process();

        let _reader =
            AbortOnDrop::spawn(connection::read(from, user, reader, budget_bytes, self.inputs.clone()));
        self.pending.insert(
            connection,
            Pending::Established(Socket {
                connection,
                outbox,
                protocol,
                is_dirty: false,
                is_in_process,
                _reader,
            }),
        );
    }

    /// Executes a connection command of the `Process`. `introduce` builds the description of this
    /// node's cluster that is sent along with a greeting. Its argument is the dialed address, or
    /// `None` if this side is replying.
    pub(crate) fn execute(&mut self, command: HostCommand, introduce: impl Fn(Option<&str>) -> Introduction) {
        match command {
            HostCommand::Call { connection, to, address, greeting } => {
                let cluster = Arc::clone(&self.cluster);
                let inputs = self.inputs.clone();
                let introduction = matches!(*greeting, Greeting::Hello(_)).then(|| introduce(Some(&address)));
                let _task = AbortOnDrop::spawn(connection::dial(
                    cluster,
                    (to, connection),
                    address,
                    (greeting, introduction),
                    inputs,
                ));
                self.pending.insert(connection, Pending::Dialing { _task });
            }
            HostCommand::Welcome { connection, greeting } => {
                if let Some(Pending::AwaitingReply(caller, Some(hello))) = self.pending.remove(&connection) {
                    let peer = (hello.from, connection);
                    self.start_reading(connection, caller.establish(hello, self.node));
                    self.write(peer, |outbox| outbox.push_introduced(&greeting, &introduce(None)));
                }
            }
            HostCommand::Reply { connection, greeting } => {
                if let Some(Pending::AwaitingReply(caller, _)) = self.pending.remove(&connection) {
                    let timeout = Duration::from_millis(self.cluster.tuning.hello_timeout_ms);
                    let introduction = introduce(None);
                    host::spawn(async move {
                        with_timeout(timeout, caller.reply_introduced(&greeting, &introduction)).await
                    });
                }
            }
            HostCommand::Close { connection } => drop(self.pending.remove(&connection)),
            HostCommand::Open { connection, node } => {
                let Some(Pending::Established(mut socket)) = self.pending.remove(&connection) else { return };
                if socket.protocol < self.required_version.min_protocol(node) {
                    return self.inputs.ended(connection, too_old(node, self.required_version));
                }
                if socket.is_in_process {
                    // The next flush then reports the connection's queue length to the role.
                    socket.mark_dirty(node, &mut self.dirty);
                }
                self.open.insert(node, socket);
            }
            HostCommand::Ask(node) => {
                if let Some(socket) = self.open.get(&node) {
                    self.write((node, socket.connection), Outbox::push_ping);
                }
            }
            HostCommand::HangUp(node) => drop(self.open.remove(&node)),
        }
    }

    /// Applies `change` to a connection's outbox, if the connection still exists. An open
    /// connection is flushed at the end of the step, and a pending one immediately.
    pub(crate) fn write(&mut self, (node, connection): Peer, change: impl FnOnce(&mut Outbox)) {
        if let Some(socket) = self.open.get_mut(&node).filter(|socket| socket.connection == connection) {
            change(&mut socket.outbox);
            socket.mark_dirty(node, &mut self.dirty);
        } else if let Some(Pending::Established(socket)) = self.pending.get_mut(&connection) {
            change(&mut socket.outbox);
            socket.flush(node, &self.inputs);
        }
    }

    /// Puts a message into its peer's outbox, or drops it. Returns whether it was queued.
    pub(crate) fn send(&mut self, now: Duration, to: NodeId, message: &Message) -> bool {
        let Some(socket) = self.open.get_mut(&to) else {
            debug!(%to, "dropped a message to a node without a connection");
            return false;
        };

        if socket.outbox.queued_bytes() as u64
            > self.cluster.tuning.peer_queue_bytes / backpressure::SLOW_DIVISOR
        {
            return self.send_to_slow(now, to, message);
        }

        socket.outbox.push(message);
        socket.mark_dirty(to, &mut self.dirty);
        true
    }

    /// Writes once to each peer that has queued messages and whose socket isn't full. Some of these
    /// peers may be clients inside this process. Returns how many bytes are still queued for each
    /// such client.
    pub(crate) fn flush(&mut self) -> &[(ClientId, u64)] {
        self.local_queues.clear();
        for node in self.dirty.drain(..) {
            let Some(socket) = self.open.get_mut(&node) else { continue };
            self.sent_bytes += socket.flush(node, &self.inputs);
            if let NodeId::Client(client) = node
                && socket.is_in_process
            {
                self.local_queues.push((client, socket.outbox.queued_bytes() as u64));
            }
        }
        &self.local_queues
    }

    /// Writes the remaining contents of the outboxes, until `deadline`.
    pub(crate) async fn drain(&mut self, deadline: Instant) {
        for socket in self.open.values_mut() {
            // Data that isn't written by the deadline, or before the connection breaks, is lost, as
            // any message may be.
            let _ended = timeout_at(deadline, socket.outbox.drain()).await;
        }
    }
}

fn too_old(peer: NodeId, version: ClusterVersion) -> String {
    format!(
        "{peer} runs a release that doesn't support cluster version {version}: upgrade {peer} to a newer \
         release"
    )
}

impl Socket {
    #[inline]
    fn mark_dirty(&mut self, node: NodeId, dirty: &mut Vec<NodeId>) {
        if !std::mem::replace(&mut self.is_dirty, true) {
            dirty.push(node);
        }
    }

    /// Writes as much of the outbox as the socket accepts, and returns the number of bytes written.
    fn flush<M: Send + 'static>(&mut self, node: NodeId, inputs: &InboxSender<M>) -> u64 {
        self.is_dirty = false;
        let (connection, queued_bytes) = (self.connection, self.outbox.queued_bytes());
        let flushed = self.outbox.flush(|| {
            let inputs = inputs.clone();
            async move { inputs.send(Input::Writable((node, connection))) }
        });
        if let Err(error) = flushed {
            // Report the error through the inbox, like any other disconnect, so that the messages
            // received earlier are handled first.
            inputs.ended(connection, error);
        }
        (queued_bytes - self.outbox.queued_bytes()) as u64
    }
}
