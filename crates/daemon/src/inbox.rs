//! The event loop's inbox: the one queue through which sockets, HTTP requests and signals reach it.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use synod_link::host::Spawner;
use synod_link::{LinkError, PendingLink};
use synod_process::{ConnectionId, HostEvent};
use synod_protocol::rights::Actor;
use synod_protocol::trace::events::TraceRequest;
use synod_protocol::transport::handshake::Greeting;
use synod_protocol::{Control, NodeId, Slot};
use tokio::sync::mpsc::UnboundedSender;
use tokio::sync::{OwnedSemaphorePermit, oneshot, watch};

use crate::condition::Closed;
use crate::health::watchdog::Tick;
use crate::metrics::MetricsSnapshot;

/// The node at the other end of an established connection, and that connection.
pub(crate) type Peer = (NodeId, ConnectionId);

/// What the event loop handles, in the order of arrival.
pub(crate) enum Input<M> {
    /// A message and its size. Its credit returns to the connection once it is handled.
    Message {
        from: Peer,
        message: M,
        bytes: u32,
        credit: OwnedSemaphorePermit,
    },
    /// A control message, with its credit.
    Control(Peer, Box<Control>, OwnedSemaphorePermit),
    /// An event that goes to the process unchanged.
    Event(Box<HostEvent<M>>),
    /// A greeting has arrived: from this address on an inbound connection, or without one as the
    /// reply to a dial.
    Greeted(ConnectionId, Option<SocketAddr>, Box<Greeting>, Box<PendingLink>),
    /// A peer's keepalive ping.
    Ping(Peer),
    /// A peer's reply to a keepalive ping.
    Pong(ConnectionId),
    /// A frame is arriving slowly.
    Progress(ConnectionId),
    /// A full socket has become writable.
    Writable(Peer),
    Chore(Box<Chore>),
    /// The process should shut down, for this reason.
    Stop(&'static str),
}

/// Work for the daemon rather than its role. It runs at the end of an event-loop step.
pub(crate) enum Chore {
    /// A peer asks for the flight recorder's trace. The permit is the connection's credit.
    ReportTrace(Peer, TraceRequest, OwnedSemaphorePermit),
    /// A peer asks for the release and the cluster version.
    ReportVersions(Peer, OwnedSemaphorePermit),
    /// A client without a cluster file asks for the settings that it needs.
    ReportSettings(Peer, OwnedSemaphorePermit),
    /// A peer asks for the recent health and the placement.
    ReportHealth(Peer, OwnedSemaphorePermit),
    /// Serves a [`Control::Defragment`].
    Defragment(Peer, Slot, OwnedSemaphorePermit),
    /// Send the flight recorder's control messages to this peer.
    ReportControls(Peer, OwnedSemaphorePermit),
    /// The watchdog measures how promptly the loop runs.
    Tick(Tick),
    /// A probe asks for the role's condition.
    Examine(oneshot::Sender<crate::condition::RoleReport>),
    /// Verifies the files unless they are known to be corrupt, and replies whether they are intact.
    Verify(oneshot::Sender<bool>),
    /// A scrape needs a snapshot of the metrics.
    Scrape(oneshot::Sender<MetricsSnapshot>),
    /// A readiness probe asks whether a linearizable read succeeds.
    TryRead(oneshot::Sender<crate::readiness::Readiness>),
    /// An inbound connection was closed during its handshake, for this reason.
    Refused(String),
    /// A user has asked for what only the cluster's own certificate for clients allows.
    Forbidden(Actor),
    /// Another role of this server has met a successor of its cluster.
    LookAround,
    /// A peer has sent a malformed frame.
    Garbage(NodeId, LinkError),
    #[cfg(test)]
    Inspect(crate::tests::Inspect),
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
        // Without an event loop the process is about to exit, and nothing needs the input.
        let _ = self.0.send(input);
    }

    pub(crate) fn chore(&self, chore: Chore) {
        self.send(Input::Chore(chore.into()));
    }

    pub(crate) fn ended(&self, connection: ConnectionId, why: impl ToString) {
        self.send(Input::Event(HostEvent::Ended { connection, why: why.to_string() }.into()));
    }
}

/// What the listener passes to the event loop. Unlike [`Input`], it is the same for all roles.
pub(crate) enum Inbound {
    Greeted(ConnectionId, SocketAddr, Box<Greeting>, Box<PendingLink>),
    Chore(Chore),
}

/// The route to a role's event loop.
pub(crate) enum Route {
    /// The role loads its data.
    Loading,
    /// The loop runs, where this spawns tasks.
    Open(Box<dyn Fn(Inbound) + Send + Sync>, Spawner),
    /// The role doesn't run in its server, for this reason.
    Closed(Closed),
}

/// The listener's handle on an inbox that may not exist yet.
#[derive(Clone)]
pub(crate) struct InboxHandle {
    node: NodeId,
    route: watch::Sender<Route>,
    /// The inbound connections so far, at all ports.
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

    /// Waits while the role loads. Returns where its event loop runs, if it does.
    pub(crate) async fn loaded(&self) -> Option<Spawner> {
        let mut route = self.route.subscribe();
        let route = route.wait_for(|route| !matches!(route, Route::Loading)).await.ok()?;
        if let Route::Open(_, spawner) = &*route { Some(spawner.clone()) } else { None }
    }

    /// Waits while the event loop runs.
    pub(crate) async fn ended(&self) {
        // The wait can't fail, since this handle holds a sender.
        let _ = self.route.subscribe().wait_for(|route| !matches!(route, Route::Open(..))).await;
    }

    /// Queues a chore. Without an event loop, it is dropped.
    pub(crate) fn chore(&self, chore: Chore) {
        self.send(Inbound::Chore(chore));
    }

    pub(crate) fn send(&self, visit: Inbound) {
        if let Route::Open(route, _) = &*self.route.borrow() {
            route(visit);
        }
    }
}
