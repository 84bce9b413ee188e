//! Runs the roles of a server in one process, behind ports that the roles may share.
//!
//! Each role has its own thread and runtime, and runs the same event loop as a daemon. A role that
//! is busy or blocked on its disk therefore doesn't delay the others. The set reports each role
//! that stops, and the server decides how to react.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::{fmt, io, thread};

use futures::future::join_all;
use synod_link::{Listener as Port, LocalPort, Scope, host};
use synod_protocol::advice::Deployment;
use synod_protocol::transport::handshake::Hello;
use synod_protocol::{Cluster, Halt, HaltCause, Introduction, NodeId};
use tokio::sync::{Mutex, Notify, broadcast, mpsc};
use tokio::time::{Duration, timeout};
use tracing::{Instrument, error, info};

use crate::condition::Closed;
use crate::failure::Failure;
use crate::gate::Gate;
use crate::inbox::{Chore, InboxHandle, Route};
use crate::probes::Probes;
use crate::scrubber::ScrubHistory;
use crate::server_cluster::ServerCluster;
use crate::service::Service;
use crate::setup::Setup;
use crate::transport::connection::AbortOnDrop;
use crate::transport::listener::{Listener, MAX_HANDSHAKES, fit_connections_to_fd_limit, listen};
use crate::transport::reception::Reception;
use crate::{logging, verdict};

/// How long a shutdown waits for the repair of a journal.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(20);
/// The stack size of a role's thread, which equals that of a daemon's main thread.
const STACK_BYTES: usize = 8 << 20;
/// While roles are loading, the service manager (systemd) is told at this interval that the server
/// is still starting.
const NOTIFY_INTERVAL: Duration = Duration::from_millis(500);

/// An open port, and the roles behind it.
#[derive(Debug)]
pub struct RolePort {
    /// The listening sockets.
    pub port: Port,
    /// The roles behind the port, each with its address. There must be at least one role.
    ///
    /// When this process dials one of these roles at its address, the connection uses memory
    /// instead of a socket. If the address is `None`, every connection from this process to the
    /// role uses memory.
    pub roles: BTreeMap<NodeId, Option<String>>,
}

/// The report of a role that has stopped without being asked to.
#[derive(Clone, Debug)]
pub struct RoleStop {
    /// The role.
    pub node: NodeId,
    /// The reason why the role stopped.
    pub halt: Halt,
    /// Whether no other role runs.
    pub is_last: bool,
}

struct RoleHandle {
    inbox: InboxHandle,
    address: SocketAddr,
    stop: Arc<Notify>,
    /// The corruption that was found so far. It is kept when the role starts again.
    scrubs: ScrubHistory,
}

/// The roles of a server. Dropping it closes their ports.
pub struct RoleSet {
    cluster: Cluster,
    scope: Scope,
    handles: BTreeMap<NodeId, RoleHandle>,
    reception: Arc<Reception>,
    report_failure: mpsc::UnboundedSender<(NodeId, Halt)>,
    failures: Mutex<mpsc::UnboundedReceiver<(NodeId, Halt)>>,
    listeners: Vec<AbortOnDrop>,
    /// Determines which cluster the server belongs to. `None` if no role stores data.
    own_cluster: Option<Arc<ServerCluster>>,
    acceptor_directory: OnceLock<PathBuf>,
}

impl fmt::Debug for RoleSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.handles.keys()).finish()
    }
}

impl RoleSet {
    /// Starts accepting connections at `ports`, without starting any role. `hosts` are the names
    /// from `--host-whitelist`. If any role stores data, `scope` must contain the server's
    /// `Affiliation`: the shared record of which cluster the server belongs to.
    pub fn new(mut cluster: Cluster, scope: Scope, ports: Vec<RolePort>, hosts: &[String]) -> RoleSet {
        let mut handles = BTreeMap::new();
        let mut local_ports = Vec::new();
        for RolePort { port, roles } in &ports {
            for (node, address) in roles {
                handles.entry(*node).or_insert_with(|| {
                    let inbox = InboxHandle::new(*node, Route::Closed(Closed::NotStarted));
                    local_ports.push((inbox.clone(), LocalPort::open(*node, address.clone())));
                    RoleHandle {
                        inbox,
                        address: port.address(),
                        stop: Arc::default(),
                        scrubs: ScrubHistory::default(),
                    }
                });
            }
        }

        fit_connections_to_fd_limit(&mut cluster, handles.len().max(1));
        let probes = Probes::of_server(handles.values().map(|handle| handle.inbox.clone()).collect());
        let reception = Reception::new(cluster.clone(), hosts.into(), probes);

        let remote = ports.into_iter().map(|RolePort { port, roles }| {
            let roles = roles.keys().map(|node| handles[node].inbox.clone()).collect();
            AbortOnDrop::spawn(listen(Arc::clone(&reception), roles, port, MAX_HANDSHAKES))
        });
        let local = local_ports
            .into_iter()
            .map(|(role, port)| AbortOnDrop::spawn(Arc::clone(&reception).receive_local(role, port)));
        let listeners = remote.chain(local).collect();

        let (report_failure, failures) = mpsc::unbounded_channel();
        let directories = handles.keys().filter(|node| !matches!(node, NodeId::Proposer(_))).count();
        let own_cluster = scope.affiliation().cloned().map(|it| ServerCluster::new(it, directories).into());

        RoleSet {
            own_cluster,
            acceptor_directory: OnceLock::new(),
            cluster,
            scope,
            handles,
            reception,
            report_failure,
            failures: failures.into(),
            listeners,
        }
    }

    /// The server's readiness and metrics.
    pub fn probes(&self) -> &Probes {
        self.reception.probes()
    }

    /// Subscribes to the hellos (the first messages of handshakes) that this server receives from
    /// now on. This includes hellos that are refused, and those from other clusters. It excludes
    /// those from clients, and from processes that belong to no cluster yet.
    pub fn hellos(&self) -> broadcast::Receiver<(Hello, Option<Introduction>)> {
        self.reception.hellos()
    }

    /// Allows connections from the hosts of `cluster`'s members. This is needed if the server's
    /// certificates were configured with etcd's flags, such as `--peer-cert-file`. A peer's
    /// certificate is then checked against its host in `cluster`. Roles that start later may also
    /// learn the roster from `cluster`'s acceptors.
    pub fn admit_hosts_of(&self, cluster: Cluster) {
        self.reception.set_cluster(cluster);
    }

    /// Installs `gate` to authorize inbound connections. Call this once, before any role starts.
    pub fn set_gate(&self, gate: Arc<dyn Gate>) {
        self.reception.set_gate(gate);
    }

    /// Starts `node`, which must be one of the ports' roles. `open` loads the role from
    /// `directory`, and runs on the role's own thread.
    pub fn start(
        &self,
        node: NodeId,
        directory: PathBuf,
        open: impl FnOnce(Setup, &Path) -> Result<Service, Halt> + Send + 'static,
    ) {
        let RoleHandle { inbox, address, stop, scrubs } = &self.handles[&node];
        inbox.set_route(Route::Loading);

        let mut cluster = self.cluster.clone();
        // A proposer may start long after its server, and a learner may return after a long
        // downtime. All acceptors that the role knows may have left by then. So add the acceptors
        // that were last passed to `admit_hosts_of`, from which the role can learn the current
        // roster.
        if matches!(node, NodeId::Proposer(_)) || matches!(node, NodeId::Learner(_)) && directory.exists() {
            for (id, address) in &self.reception.cluster().acceptors {
                cluster.acceptors.entry(*id).or_insert_with(|| address.clone());
            }
        }

        let mut setup = Setup::embedded(node, cluster, address.to_string());
        setup.server = self.scope.affiliation().cloned();
        setup.scrubs = scrubs.clone();
        let listener = Listener::of_server(*address, inbox.clone());
        let stop = Arc::clone(stop);
        let own_cluster = self.own_cluster.clone();
        let is_acceptor = matches!(node, NodeId::Acceptor(_));
        if is_acceptor {
            self.acceptor_directory.get_or_init(|| directory.clone());
        }

        let run = async move {
            let service = match verdict::read(&directory) {
                Some(halt) if is_acceptor => Err(halt),
                Some(_) | None => open(setup, &directory),
            };

            // The other roles wait until every directory has reported its cluster, so report even
            // if opening this directory failed.
            let stored = service.as_ref().ok().and_then(|service| service.stored.clone());
            own_cluster.iter().for_each(|own| own.report(node, stored.clone()));
            let service = service?;
            if let Some(own) = own_cluster {
                own.admit(node, stored).await?;
            }

            info!(address = %listener.address(), "this role is running");
            match service.serve_on(listener, stop.notified()).await {
                Err(halt) if is_acceptor && halt.cause.is_of_data() => Err(verdict::record(&directory, halt)),
                result => result,
            }
        };

        let end = self.on_end(inbox.clone());
        if host::is_virtual() {
            host::spawn(async move { end(run.await) }.instrument(logging::span(node)));
        } else if let Err(error) = spawn_thread(node, run, end) {
            self.on_end(inbox.clone())(Err(
                HaltCause::Failed.because(format!("cannot start {node}: {error}"))
            ));
        }
    }

    /// Adds a corrupt file that the server has found to the status and the metrics of `node`.
    pub fn report_corruption(&self, node: NodeId, file: String) {
        if let Some(handle) = self.handles.get(&node) {
            handle.scrubs.record_corruption(file);
        }
    }

    /// Returns the callback that logs and reports the end of the role with this inbox.
    fn on_end(&self, inbox: InboxHandle) -> impl FnOnce(Result<(), Halt>) + Send + use<> {
        let report_failure = self.report_failure.clone();
        let deployment = self.deployment();

        move |result| {
            let Err(halt) = result else { return inbox.set_route(Route::Closed(Closed::Stopped)) };

            let text = halt.worded(deployment);
            if halt.cause == HaltCause::Removed {
                info!("has stopped: {text}");
            } else {
                error!("has stopped: {text}");
            }

            inbox.set_route(Route::Closed(Closed::Halted(halt.cause, text)));
            // The server may have ended already.
            let _ = report_failure.send((inbox.node(), halt));
        }
    }

    fn deployment(&self) -> Deployment {
        Deployment::of(&self.cluster.name).in_server()
    }

    /// Waits until each role that was started has loaded its data, or has stopped.
    pub async fn loaded(&self) {
        for handle in self.handles.values() {
            while timeout(NOTIFY_INTERVAL, handle.inbox.loaded()).await.is_err() {
                synod_console::still_starting();
            }
        }
    }

    /// Waits until a role stops by itself. Cancel-safe.
    pub async fn next_stop(&self) -> RoleStop {
        let mut failures = self.failures.lock().await;
        let (node, halt) = failures.recv().await.expect("this holds a sender");
        let is_last =
            self.handles.values().all(|handle| handle.inbox.why_closed().is_some()) && failures.is_empty();
        RoleStop { node, halt, is_last }
    }

    /// Makes each role ask all addresses that it knows for their rosters.
    pub fn look_around(&self) {
        self.handles.values().for_each(|handle| handle.inbox.chore(Chore::LookAround));
    }

    /// Records `halt` in the acceptor's directory, so that every later start of the acceptor fails
    /// for the same reason. Returns the halt with the text to show to the user.
    pub fn stop_for_good(&self, halt: Halt) -> Halt {
        match self.acceptor_directory.get() {
            Some(directory) => verdict::record(directory, halt),
            None => halt,
        }
    }

    /// Stops the roles cleanly, and closes the ports. Proposers stop first, because a leadership
    /// transfer needs the other roles. This doesn't wait for a role that is still loading, because
    /// recovery can safely be interrupted and repeated (invariant I16 of the specification).
    pub async fn stop(self) -> Result<(), Failure> {
        // If the repair doesn't finish in time, the acceptor logs the failure when it stops.
        let _ = timeout(REPAIR_TIMEOUT, self.probes().secure_journal()).await;

        let deployment = self.deployment();
        for are_proposers in [true, false] {
            let handles =
                self.handles.iter().filter(|(node, _)| matches!(node, NodeId::Proposer(_)) == are_proposers);
            let ended = handles.map(|(_, handle)| {
                handle.stop.notify_one();
                handle.inbox.ended()
            });
            join_all(ended).await;
        }
        join_all(self.listeners.into_iter().map(AbortOnDrop::end)).await;

        let mut failures = self.failures.into_inner();
        let mut all = std::iter::from_fn(|| failures.try_recv().ok())
            .map(|(_, halt)| Failure::of_halt(&halt, deployment));
        all.find(|failure| matches!(failure, Failure::Fatal(_))).map_or(Ok(()), Err)
    }
}

fn spawn_thread(
    node: NodeId,
    run: impl Future<Output = Result<(), Halt>> + Send + 'static,
    end: impl FnOnce(Result<(), Halt>) + Send + 'static,
) -> io::Result<()> {
    let work = move || {
        let _named = logging::span(node).entered();
        // Messages from the server's other roles wake their reader tasks from other threads, which
        // puts those tasks into the runtime's global queue. Check that queue before every task. All
        // those readers then run before the event loop, and their messages form one batch.
        let runtime =
            tokio::runtime::Builder::new_current_thread().global_queue_interval(1).enable_all().build();
        end(runtime.map_err(|error| HaltCause::Failed.because(error.to_string())).and_then(|runtime| {
            // The loop must run as a spawned task, or it wouldn't batch its inputs. `event_loop.rs`
            // explains why.
            let result = runtime.block_on(runtime.spawn(run));
            host::shut_down(runtime);
            result.map_err(Failure::fatal)?
        }));
    };
    thread::Builder::new().name(node.to_string()).stack_size(STACK_BYTES).spawn(work).map(drop)
}
