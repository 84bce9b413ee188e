//! Connections to roles that run in the same process. They use an in-process pipe, without TLS.
//!
//! This lets the roles of a server reach each other even if their host's name doesn't resolve yet,
//! or if the advertised address doesn't lead back to the host.
//!
//! Tests with virtual hosts (simulated machines) don't use these pipes. All such hosts share one
//! process, so a pipe would bypass the simulated network.

use std::io;

use parking_lot::{Mutex, MutexGuard};
use synod_protocol::{Cluster, LearnerId, NodeId};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

use crate::host;
use crate::pipe::Pipe;
use crate::socket::Detached;
use crate::stream::{self, Outgoing, Reader};

tokio::task_local! {
    /// Set within [`over_network`]. This is a task-local and not a parameter, because it
    /// applies to every dial of a whole procedure.
    static USES_NETWORK: ();
}

/// Runs `dials` with in-process connections disabled. Each dial then goes over the network to
/// whichever process listens at the address, even if the dialed role also runs in this process.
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
    let mut routes = ROUTES.lock();
    routes.retain(|route| !route.connections.is_closed());
    routes
}

/// A role's listener for connections from its own process. Dropping it closes the listener.
#[derive(Debug)]
pub struct LocalPort(UnboundedReceiver<Detached>);

impl LocalPort {
    /// Starts accepting this process's connections to `node` at `address`. If `address` is `None`,
    /// any address matches.
    pub fn open(node: NodeId, address: Option<String>) -> LocalPort {
        let (connections, port) = unbounded_channel();
        if !host::is_virtual() {
            routes().push(Route { node, address, connections });
        }
        LocalPort(port)
    }

    /// The next connection, or `None` if no connection can ever arrive. Cancel-safe.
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

/// Connects to `node` at `address` through a pipe. Returns `None` if the node doesn't run in this
/// process, or within `over_network`.
pub(crate) fn connect(node: NodeId, address: &str) -> io::Result<Option<(Reader, Outgoing)>> {
    if USES_NETWORK.try_with(|()| ()).is_ok() {
        return Ok(None);
    }

    let Some(port) = port_of(node, address) else { return Ok(None) };
    let (own, other) = Pipe::pair();
    port.send(Detached::Pipe(other)).map_err(|_| io::ErrorKind::ConnectionRefused)?;
    Ok(Some(stream::piped(own)))
}
