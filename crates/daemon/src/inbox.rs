//! The event loop's inbox: the single queue through which sockets, HTTP requests and signals reach
//! the loop.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use synod_link::host::Spawner;
use synod_link::{LinkError, PendingLink};
use synod_process::{ConnectionId, HostEvent};
use synod_protocol::message::Message;
use synod_protocol::rights::Actor;
use synod_protocol::trace::events::TraceRequest;
use synod_protocol::transport::handshake::Greeting;
use synod_protocol::wire::{self, Payload};
use synod_protocol::{Control, NodeId, Slot};
use tokio::sync::mpsc::UnboundedSender;
use tokio::sync::{OwnedSemaphorePermit, oneshot, watch};

use crate::condition::Closed;
use crate::health::watchdog::Tick;
use crate::metrics::MetricsSnapshot;

/// The node at the other end of an established connection, and that connection.
pub(crate) type Peer = (NodeId, ConnectionId);

/// An input for the event loop. Inputs are handled in the order of arrival.
pub(crate) enum Input<M> {
    /// A message and its size. `credit` is the message's share of the connection's flow-control
    /// window. Dropping it lets the connection's reader read more.
    Message {
        from: Peer,
        message: M,
        bytes: u32,
        credit: OwnedSemaphorePermit,
    },
    /// A control message, with its flow-control credit.
    Control(Peer, Box<Control>, OwnedSemaphorePermit),
    /// An event that is passed to the `Process` unchanged.
    Event(Box<HostEvent<M>>),
    /// A greeting (the first frame of a handshake) has arrived. On an inbound connection, the
    /// address is the peer's. On an outbound connection, the greeting is the peer's reply, and the
    /// address is `None`.
    Greeted(ConnectionId, Option<SocketAddr>, Box<Greeting>, Box<PendingLink>),
    /// A peer's keepalive ping.
    Ping(Peer),
    /// A peer's reply to a keepalive ping.
    Pong(ConnectionId),
    /// Another part of a slowly arriving frame was received, which shows that the peer is alive.
    Progress(ConnectionId),
    /// A full socket has become writable.
    Writable(Peer),
    Chore(Box<Chore>),
    /// The process should shut down, for this reason.
    Stop(&'static str),
}

/// Work for the daemon rather than its role. It runs at the end of an event-loop step.
pub(crate) enum Chore {
    /// A peer asks for the flight recorder's trace. Here and below, the permit is the request's
    /// flow-control credit.
    ReportTrace(Peer, TraceRequest, OwnedSemaphorePermit),
    /// A peer asks for the release and the cluster version.
    ReportVersions(Peer, OwnedSemaphorePermit),
    /// A client without a cluster file asks for the settings that it needs.
    ReportSettings(Peer, OwnedSemaphorePermit),
    /// A peer asks for the health report, which also includes the sites and leader priorities.
    ReportHealth(Peer, OwnedSemaphorePermit),
    /// Serves a [`Control::Defragment`].
    Defragment(Peer, Slot, OwnedSemaphorePermit),
    /// A peer asks for the control messages in the flight recorder.
    ReportControls(Peer, OwnedSemaphorePermit),
    /// The watchdog measures how promptly the loop runs.
    Tick(Tick),
    /// A health probe asks for the role's health.
    Examine(oneshot::Sender<crate::condition::RoleReport>),
    /// Checks the role's files for corruption, and replies whether they are intact. The check is
    /// skipped while a repair is already in progress.
    Verify(oneshot::Sender<bool>),
    /// A scrape needs a snapshot of the metrics.
    Scrape(oneshot::Sender<MetricsSnapshot>),
    /// A readiness probe asks whether a linearizable read succeeds.
    TryRead(oneshot::Sender<crate::readiness::Readiness>),
    /// An inbound connection was closed during its handshake, for this reason.
    Refused(String),
    /// A user has sent a request that is allowed only with the cluster's own client certificate.
    Forbidden(Actor),
    /// Makes the role ask all known addresses for their rosters. The server sends this if it
    /// suspects that the role's roster is stale, for example because another role has found a
    /// successor of the cluster.
    LookAround,
    /// A peer has sent a malformed frame.
    Garbage(NodeId, LinkError),
    #[cfg(test)]
    Inspect(crate::tests::Inspect),
}

/// Converts a request into the role's own message type, by encoding and decoding it. The request
/// must contain no slot values, because their bytes aren't copied.
pub(crate) fn as_received<M: Payload>(message: &Message) -> M {
    let mut frame = Vec::new();
    wire::encode_frame(message, &mut frame, &mut |_| {});
    // The first four bytes are the frame's length.
    wire::decode_frame(Bytes::from(frame).slice(4..)).expect("these bytes are a message")
}

/// The sending side of the event loop's inbox.
pub(crate) struct InboxSender<M>(UnboundedSender<Input<M>>);

impl<M> Clone for InboxSender<M> {
    fn clone(&self) -> Self {
        InboxSender(self.0.clone())
    }
}

impl<M> InboxSender<M> {
    pub(crate) fn new(sender: UnboundedSender<Input<M>>) -> Self {
        InboxSender(sender)
    }

    pub(crate) fn send(&self, input: Input<M>) {
        // If the event loop has ended, the input isn't needed.
        let _ = self.0.send(input);
    }

    pub(crate) fn chore(&self, chore: Chore) {
        self.send(Input::Chore(chore.into()));
    }

    pub(crate) fn ended(&self, connection: ConnectionId, why: impl ToString) {
        self.send(Input::Event(HostEvent::Ended { connection, why: why.to_string() }.into()));
    }
}

/// An input from the listener to the event loop. Unlike [`Input`], its type doesn't depend on the
/// role.
pub(crate) enum Inbound {
    Greeted(ConnectionId, SocketAddr, Box<Greeting>, Box<PendingLink>),
    Chore(Chore),
}

/// How the listener reaches a role's event loop, or why it can't.
pub(crate) enum Route {
    /// The role is loading its data.
    Loading,
    /// The loop is running. The function sends it an input, and the spawner starts tasks on its
    /// runtime.
    Open(Box<dyn Fn(Inbound) + Send + Sync>, Spawner),
    /// The role doesn't run in its server, for this reason.
    Closed(Closed),
}

/// The listener's handle on an inbox that may not exist yet.
#[derive(Clone)]
pub(crate) struct InboxHandle {
    node: NodeId,
    route: watch::Sender<Route>,
    /// The number of inbound connections to this role so far, across all ports.
    connections: Arc<AtomicU64>,
}

impl InboxHandle {
    pub(crate) fn new(node: NodeId, route: Route) -> InboxHandle {
        InboxHandle { node, route: watch::Sender::new(route), connections: Arc::default() }
    }

    pub(crate) fn node(&self) -> NodeId {
        self.node
    }

    pub(crate) fn set_route(&self, route: Route) {
        self.route.send_replace(route);
    }

    pub(crate) fn next_connection(&self) -> ConnectionId {
        ConnectionId::inbound(self.connections.fetch_add(1, Ordering::Relaxed))
    }

    pub(crate) fn is_open(&self) -> bool {
        matches!(*self.route.borrow(), Route::Open(..))
    }

    /// Why the role doesn't run in its server, if it doesn't.
    pub(crate) fn why_closed(&self) -> Option<Closed> {
        if let Route::Closed(why) = &*self.route.borrow() { Some(why.clone()) } else { None }
    }

    /// Waits until the role is no longer loading. Returns the spawner for its event loop's runtime,
    /// or `None` if the role isn't running.
    pub(crate) async fn loaded(&self) -> Option<Spawner> {
        let mut route = self.route.subscribe();
        let route = route.wait_for(|route| !matches!(route, Route::Loading)).await.ok()?;
        if let Route::Open(_, spawner) = &*route { Some(spawner.clone()) } else { None }
    }

    /// Waits until the event loop isn't running.
    pub(crate) async fn ended(&self) {
        // The wait can't fail, since this handle holds a sender.
        let _ = self.route.subscribe().wait_for(|route| !matches!(route, Route::Open(..))).await;
    }

    /// Queues a chore. The chore is dropped if the event loop isn't running.
    pub(crate) fn chore(&self, chore: Chore) {
        self.send(Inbound::Chore(chore));
    }

    pub(crate) fn send(&self, visit: Inbound) {
        if let Route::Open(route, _) = &*self.route.borrow() {
            route(visit);
        }
    }
}
