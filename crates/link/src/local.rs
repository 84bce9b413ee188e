//! The connection to a role in this very process: a pair of Unix sockets, without TLS.
//!
//! So the roles of a server reach each other although their host's name doesn't resolve yet, or its
//! advertised address doesn't lead back to it. Virtual hosts share a process, and use their
//! network.

use std::io;
use std::os::unix::net::UnixStream;
use std::sync::{Mutex, MutexGuard, PoisonError};

use synod_protocol::{Cluster, LearnerId, NodeId};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

use crate::host;
use crate::socket::{Detached, Socket};

struct Route {
    node: NodeId,
    address: Option<String>,
    connections: UnboundedSender<UnixStream>,
}

fn routes() -> MutexGuard<'static, Vec<Route>> {
    static ROUTES: Mutex<Vec<Route>> = Mutex::new(Vec::new());
    let mut routes = ROUTES.lock().unwrap_or_else(PoisonError::into_inner);
    routes.retain(|route| !route.connections.is_closed());
    routes
}

/// Where a role takes the connections from its own process. Dropping it closes it.
#[derive(Debug)]
pub struct LocalPort(UnboundedReceiver<UnixStream>);

impl LocalPort {
    /// Takes this process's connections to `node` at `address`, or without one at any address.
    pub fn open(node: NodeId, address: Option<String>) -> LocalPort {
        let (connections, port) = unbounded_channel();
        if !host::is_virtual() {
            routes().push(Route { node, address, connections });
        }
        LocalPort(port)
    }

    /// The next connection, or `None` if none can come. Cancel-safe.
    pub async fn accept(&mut self) -> Option<Detached> {
        self.0.recv().await.map(Detached::Local)
    }
}

fn port_of(node: NodeId, address: &str) -> Option<UnboundedSender<UnixStream>> {
    let leads_there =
        |route: &&Route| route.node == node && route.address.as_ref().is_none_or(|it| it == address);
    routes().iter().rev().find(leads_there).map(|route| route.connections.clone())
}

/// The learner of `cluster` that is in this process, if there is one.
pub fn local_learner(cluster: &Cluster) -> Option<LearnerId> {
    let mut learners = cluster.learners.iter().chain(&cluster.observers);
    learners.find(|(id, address)| port_of((**id).into(), address).is_some()).map(|(id, _)| *id)
}

/// Connects to `node` at `address`, if that is in this process.
pub(crate) fn connect(node: NodeId, address: &str) -> io::Result<Option<Socket>> {
    let Some(port) = port_of(node, address) else { return Ok(None) };

    let (own, other) = UnixStream::pair()?;
    own.set_nonblocking(true)?;
    other.set_nonblocking(true)?;
    port.send(other).map_err(|_| io::ErrorKind::ConnectionRefused)?;
    Socket::from_unix(own).map(Some)
}
