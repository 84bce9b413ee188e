//! Accepts connections, and passes them to the event loop. A connection must send its greeting (its
//! first frame) within `hello_timeout_ms`.
//!
//! The number of concurrent handshakes is limited, which bounds the memory use (invariant I14 of
//! the specification). At the limit, the oldest handshake is closed, so that many slow peers can't
//! lock out a fast one.

use std::collections::VecDeque;
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::sync::Arc;

use synod_console::file_limit;
use synod_link::host::Spawner;
use synod_link::{Listener as Port, Socket};
use synod_process::RateLimitedCounter;
use synod_protocol::{Cluster, NodeId};
use tokio::time::{Duration, Instant, sleep};
use tracing::{info, warn};

use crate::failure::Failure;
use crate::inbox::{Chore, Inbound, InboxHandle, InboxSender, Input, Route};
use crate::probes::Probes;
use crate::transport::connection::AbortOnDrop;
use crate::transport::reception::Reception;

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

    /// Opens the port. An error includes advice for the operator.
    pub(crate) async fn bind(&self) -> Result<Listener, Failure> {
        let Endpoint { node, listen, .. } = self;
        let hosts = Arc::clone(&self.hosts);
        let start = |port| Listener::start(*node, self.cluster.clone(), hosts, port, MAX_HANDSHAKES);
        Port::bind(listen).await.map(start).map_err(|error| {
            let shares = self.cluster.nodes().any(|(other, address)| other != *node && address == listen);
            let advice = match error.kind() {
                ErrorKind::AddrInUse if shares => {
                    "Roles that share an address must run in one synod-server".into()
                }
                ErrorKind::AddrInUse => format!(
                    "Find the process that listens there with `ss -ltnp`. If it is an older {node}, stop \
                     it. Otherwise give one of the two another address"
                ),
                ErrorKind::AddrNotAvailable => format!(
                    "This host doesn't have that address. Start {node} on the host that the cluster file \
                     names, or set --listen (SYNOD_LISTEN) to an address of this host"
                ),
                ErrorKind::NotFound => {
                    "Check the host name and DNS, or set --listen (SYNOD_LISTEN) to an IP address and port"
                        .into()
                }
                ErrorKind::PermissionDenied => {
                    "This user isn't allowed to use that port. Choose a port above 1023".into()
                }
                _ => "Correct the address in the cluster file, or set --listen (SYNOD_LISTEN) to HOST:PORT"
                    .into(),
            };
            Failure::fatal(format!("{node} cannot listen on {listen}: {error}. {advice}"))
        })
    }
}

/// An open port. Dropping it closes it.
pub(crate) struct Listener {
    address: SocketAddr,
    inbox: InboxHandle,
    /// The task that accepts connections. `None` if a server accepts them on the role's behalf.
    _task: Option<AbortOnDrop>,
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
        let inbox = InboxHandle::new(node, Route::Loading);
        let reception = Reception::new(cluster, hosts, Probes::of_daemon(inbox.clone()));
        let address = port.address();
        let task = AbortOnDrop::spawn(listen(reception, [inbox.clone()].into(), port, max));
        Listener { address, inbox, _task: Some(task) }
    }

    /// Creates the listener of a role that runs in a server. The server owns the port at `address`.
    pub(crate) fn of_server(address: SocketAddr, inbox: InboxHandle) -> Listener {
        Listener { address, inbox, _task: None }
    }

    pub(crate) fn address(&self) -> SocketAddr {
        self.address
    }

    /// Passes connections to the event loop behind `inputs`, including those that are already
    /// waiting.
    pub(crate) fn attach<M: Send + 'static>(&self, inputs: InboxSender<M>) {
        let send = move |inbound| match inbound {
            Inbound::Greeted(connection, from, greeting, caller) => {
                inputs.send(Input::Greeted(connection, Some(from), greeting, caller))
            }
            Inbound::Chore(chore) => inputs.chore(chore),
        };
        self.inbox.set_route(Route::Open(Box::new(send), Spawner::current()));
    }

    /// Makes new connections wait until the next event loop is attached.
    pub(crate) fn detach(&self) {
        self.inbox.set_route(Route::Loading);
    }
}

/// Raises the limit of open files. Then lowers the `connections` setting, if necessary, to fit that
/// limit. The setting is the number of clients per role, and `roles` is the number of roles in this
/// process. Even if every role has that many clients, file descriptors must remain for members and
/// handshakes.
pub(crate) fn fit_connections_to_fd_limit(cluster: &mut Cluster, roles: usize) {
    file_limit::raise_limit();
    let files = file_limit::connection_limit();
    let max =
        files.saturating_sub(32 + (files / 4).min(2 * MAX_HANDSHAKES as u64)).max(files / 4) / roles as u64;
    if max < cluster.tuning.connections {
        info!(max, "lowered the `connections` setting to fit the limit on open files (ulimit -Hn)");
        cluster.tuning.connections = max;
    }
}

/// Accepts connections for `roles`, which must not be empty, until the future is dropped.
pub(crate) async fn listen(
    reception: Arc<Reception>,
    roles: Arc<[InboxHandle]>,
    mut listener: Port,
    max: usize,
) {
    let inputs = &roles[0];
    let admits = if reception.is_server() { file_limit::admits_beside_gateway } else { file_limit::admits };
    let mut handshakes = VecDeque::<AbortOnDrop>::new();
    let mut failed = RateLimitedCounter::default();
    let start = Instant::now();
    let max = max.min(file_limit::connection_limit().div_ceil(8) as usize);

    loop {
        let caller = match listener.accept_socket().await {
            Ok(caller) => caller,
            Err(error) => {
                if let Some(total) = failed.record(start.elapsed()) {
                    warn!(
                        %error, total,
                        hint = "check the limit on open files (ulimit -n)",
                        "cannot accept a connection"
                    );
                }
                sleep(ACCEPT_BACKOFF).await;
                continue;
            }
        };
        if matches!(&caller.0, Socket::Tcp(stream) if !admits(stream)) {
            inputs.chore(Chore::Refused(file_limit::TOO_MANY.into()));
            continue;
        }

        if handshakes.len() >= max {
            // Before closing a handshake to make space, yield, so that handshakes whose greetings
            // have already arrived can finish.
            tokio::task::yield_now().await;
        }
        handshakes.retain(|task| !task.is_finished());
        if handshakes.len() >= max {
            handshakes.pop_front();
            inputs.chore(Chore::Refused("too many pending handshakes: closed the oldest".into()));
        }

        handshakes.push_back(AbortOnDrop::spawn(Arc::clone(&reception).receive(Arc::clone(&roles), caller)));
    }
}
