//! Accepts connections, and passes those that greet within `hello_timeout_ms` to the event loop.
//!
//! The number of concurrent handshakes is limited (I14). At the limit the oldest is closed, so that
//! many slow peers can't keep a fast one out.

use std::collections::VecDeque;
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::sync::Arc;

use synod_console::file_limit;
use synod_link::{Accepted, LinkError, Listener as Port, Socket, with_timeout};
use synod_process::{ConnectionId, RateLimitedCounter};
use synod_protocol::transport::handshake::Greeting;
use synod_protocol::{Cluster, NodeId};
use tokio::sync::watch;
use tokio::time::{Duration, Instant, sleep};
use tracing::{debug, info, warn};

use crate::data_dir::open::disk_wait;
use crate::failure::Failure;
use crate::http;
use crate::inbox::{Chore, Inbound, InboxHandle, InboxSender, Input, Route};
use crate::transport::connection::AbortOnDrop;

/// Maximum number of concurrent handshakes.
pub(crate) const MAX_HANDSHAKES: usize = 1_024;
/// The pause after a failed `accept`, as when file descriptors or memory have run out.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);

/// Where a daemon listens, and as which node.
pub(crate) struct Endpoint {
    node: NodeId,
    cluster: Cluster,
    /// Host and port.
    listen: String,
    /// The names of `--host-whitelist`.
    hosts: Arc<[String]>,
}

impl Endpoint {
    pub(crate) fn new(node: NodeId, cluster: Cluster, listen: String, hosts: &[String]) -> Endpoint {
        Endpoint { node, cluster, listen, hosts: hosts.into() }
    }

    /// Opens the port. An error says what to check.
    pub(crate) async fn bind(&self) -> Result<Listener, Failure> {
        let Endpoint { node, listen, .. } = self;
        let hosts = Arc::clone(&self.hosts);
        let start = |port| Listener::start(*node, self.cluster.clone(), hosts, port, MAX_HANDSHAKES);
        Port::bind(listen).await.map(start).map_err(|error| {
            let advice = match error.kind() {
                ErrorKind::AddrInUse => format!(
                    "another process listens there; find it with `ss -ltnp`; if it is an \
                     older {node}, stop it, else give one of them another address"
                ),
                ErrorKind::AddrNotAvailable => format!(
                    "this host doesn't have that address: start {node} on the host that the cluster file names, or set \
                     --listen (SYNOD_LISTEN) to an address of this one"
                ),
                ErrorKind::NotFound => "is the name right, and does the name server answer? With --listen (SYNOD_LISTEN) and an address, none is needed".into(),
                ErrorKind::PermissionDenied => "this user may not use that port: take one above 1023".into(),
                _ => "correct the address in the cluster file, or set --listen (SYNOD_LISTEN) to HOST:PORT".into(),
            };
            Failure::fatal(format!("{node} cannot listen on {listen}: {error}; nothing was changed; {advice}"))
        })
    }
}

/// An open port. Dropping it closes it.
pub(crate) struct Listener {
    address: SocketAddr,
    route: watch::Sender<Route>,
    _task: AbortOnDrop,
}

impl Listener {
    /// Starts accepting, with at most `max` concurrent handshakes. `hosts` are the names of
    /// `--host-whitelist`.
    pub(crate) fn start(
        node: NodeId,
        cluster: Cluster,
        hosts: Arc<[String]>,
        port: Port,
        max: usize,
    ) -> Listener {
        let (address, (route, receiver)) = (port.address(), watch::channel(None));
        Listener {
            address,
            route,
            _task: AbortOnDrop::spawn(listen(
                node,
                cluster.into(),
                hosts,
                port,
                InboxHandle::new(receiver),
                max,
            )),
        }
    }

    pub(crate) fn address(&self) -> SocketAddr {
        self.address
    }

    /// Passes connections to this event loop, beginning with those that have waited for it.
    pub(crate) fn attach<M: Send + 'static>(&self, inputs: InboxSender<M>) {
        self.route.send_replace(Some(Box::new(move |visit| match visit {
            Inbound::Greeted(connection, from, greeting, caller) => {
                inputs.send(Input::Greeted(connection, Some(from), greeting, caller))
            }
            Inbound::Chore(chore) => inputs.chore(chore),
        })));
    }
}

/// Raises the limit of open files, and lowers `connections` to what it allows. Members and
/// handshakes must find file descriptors however many clients there are.
pub(crate) fn fit_connections_to_fd_limit(cluster: &mut Cluster) {
    file_limit::raise_limit();
    let files = file_limit::connection_limit();
    let max = files.saturating_sub(32 + (files / 4).min(2 * MAX_HANDSHAKES as u64)).max(files / 4);
    if max < cluster.tuning.connections {
        info!(max, "the limit of open files (ulimit -Hn) allows fewer clients than `connections`");
        cluster.tuning.connections = max;
    }
}

async fn listen(
    node: NodeId,
    cluster: Arc<Cluster>,
    hosts: Arc<[String]>,
    mut listener: Port,
    inputs: InboxHandle,
    max: usize,
) {
    let (mut handshakes, mut failed, start) =
        (VecDeque::<AbortOnDrop>::new(), RateLimitedCounter::default(), Instant::now());
    let max = max.min(file_limit::connection_limit().div_ceil(8) as usize);
    for connection in (0..).map(ConnectionId::inbound) {
        let caller = match listener.accept_socket().await {
            Ok(caller) => caller,
            Err(error) => {
                if let Some(total) = failed.record(start.elapsed()) {
                    warn!(%error, total, "cannot accept a connection; is the limit of open files (ulimit -n) too low?");
                }
                sleep(ACCEPT_BACKOFF).await;
                continue;
            }
        };
        if matches!(&caller.0, Socket::Tcp(stream) if !file_limit::admits(stream)) {
            inputs.chore(Chore::Refused(file_limit::TOO_MANY.into()));
            continue;
        }
        if handshakes.len() >= max {
            // Let handshakes finish whose hello has already arrived.
            tokio::task::yield_now().await;
        }
        handshakes.retain(|task| !task.is_finished());
        if handshakes.len() >= max {
            handshakes.pop_front();
            inputs.chore(Chore::Refused("too many pending handshakes: closed the oldest".into()));
        }
        let task =
            handshake(node, Arc::clone(&cluster), Arc::clone(&hosts), connection, caller, inputs.clone());
        handshakes.push_back(AbortOnDrop::spawn(task));
    }
}

async fn handshake(
    node: NodeId,
    cluster: Arc<Cluster>,
    hosts: Arc<[String]>,
    connection: ConnectionId,
    (stream, address): (Socket, SocketAddr),
    mut inputs: InboxHandle,
) {
    let exchange = async {
        match synod_link::accept_socket(&cluster, node, stream).await? {
            Accepted::Greeted(greeting, caller) => {
                let waiting = disk_wait().clone();
                if let Some(why) = waiting {
                    return caller.reply(&Greeting::Refused(why)).await;
                }
                if inputs.wait_until_attached().await {
                    inputs.send(Inbound::Greeted(connection, address, greeting.into(), caller));
                }
            }
            Accepted::Web(stream) => http::serve(&cluster, &hosts, stream, address, &inputs).await,
        }
        Ok(())
    };
    match with_timeout(Duration::from_millis(cluster.tuning.hello_timeout_ms), exchange).await {
        Ok(()) => {}
        // The peer only checked whether the port is open, as a health check does.
        Err(LinkError::ClosedEarly) => debug!("a peer disconnected during the handshake"),
        // A short-lived client exits while it still connects to processes that it didn't need.
        Err(LinkError::Io(error))
            if matches!(
                error.kind(),
                ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset | ErrorKind::BrokenPipe
            ) =>
        {
            debug!(%error, "a peer disconnected during the handshake");
        }
        Err(error) => inputs.chore(Chore::Refused(error.to_string())),
    }
}
