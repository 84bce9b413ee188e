//! The connection to a role in this very process: a pipe, without TLS.
//!
//! So the roles of a server reach each other although their host's name doesn't resolve yet, or its
//! advertised address doesn't lead back to it. Virtual hosts share a process, and use their
//! network.

use std::io;
use std::sync::{Mutex, MutexGuard, PoisonError};

use synod_protocol::{Cluster, LearnerId, NodeId};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

use crate::host;
use crate::pipe::Pipe;
use crate::socket::Detached;
use crate::stream::{self, Outgoing, Reader};

tokio::task_local! {
    /// Present within [`over_network`]. A dial passes through released signatures, which have no
    /// parameter for it.
    static USES_NETWORK: ();
}

/// Runs `dials`, which reach whatever has their addresses, even if their roles run in this process.
pub fn over_network<F: Future>(dials: F) -> impl Future<Output = F::Output> {
    USES_NETWORK.scope((), dials)
}

struct Route {
    node: NodeId,
    address: Option<String>,
    connections: UnboundedSender<Detached>,
}

fn routes() -> MutexGuard<'static, Vec<Route>> {
    static ROUTES: Mutex<Vec<Route>> = Mutex::new(Vec::new());
    let mut routes = ROUTES.lock().unwrap_or_else(PoisonError::into_inner);
    routes.retain(|route| !route.connections.is_closed());
    routes
}

/// Where a role takes the connections from its own process. Dropping it closes it.
#[derive(Debug)]
pub struct LocalPort(UnboundedReceiver<Detached>);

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
        self.0.recv().await
    }
}

fn port_of(node: NodeId, address: &str) -> Option<UnboundedSender<Detached>> {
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
pub(crate) fn connect(node: NodeId, address: &str) -> io::Result<Option<(Reader, Outgoing)>> {
    if USES_NETWORK.try_with(|()| ()).is_ok() {
        return Ok(None);
    }

    let Some(port) = port_of(node, address) else { return Ok(None) };
    let (own, other) = Pipe::pair();
    port.send(Detached::Pipe(other)).map_err(|_| io::ErrorKind::ConnectionRefused)?;
    Ok(Some(stream::piped(own)))
}
