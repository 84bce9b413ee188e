//! The roles of a server: several in one process, behind ports that they may share.
//!
//! Each role has a thread and a runtime of its own, with a daemon's event loop. So one that is busy
//! or stuck on its disk delays no other. A role whose data can't be used, or that was removed,
//! stops alone. Any other failure is the whole server's, which upholds S3, and so is an
//! acceptor's giving way to another cluster (S13).

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::{fmt, io, thread};

use futures::future::join_all;
use synod_journal::directory::replace_file;
use synod_link::{Affiliation, Listener as Port, LocalPort, host};
use synod_protocol::cluster::Settings;
use synod_protocol::transport::handshake::Hello;
use synod_protocol::{Cluster, DISPLACED, Introduction, NodeId, advice};
use tokio::sync::{Mutex, Notify, broadcast, mpsc};
use tokio::time::{Duration, timeout};
use tracing::{Instrument, error, info};

use crate::failure::Failure;
use crate::gate::Gate;
use crate::inbox::{Chore, InboxHandle, Route};
use crate::logging;
use crate::probes::Probes;
use crate::server_cluster::ServerCluster;
use crate::service::Service;
use crate::setup::Setup;
use crate::transport::connection::AbortOnDrop;
use crate::transport::listener::{Listener, MAX_HANDSHAKES, fit_connections_to_fd_limit, listen};
use crate::transport::reception::Reception;

/// The file that says why its cluster has stopped an acceptor (S12). A daemon stays down then, but
/// a server goes on, and its next start may come while no peer that knows the reason is up.
const VERDICT_FILE: &str = "stopped-for-good";
/// The rule by which a removed role halts.
const REMOVED: &str = "M10: ";
/// The stack of a role's thread: that of a daemon's main thread.
const STACK_BYTES: usize = 8 << 20;
/// Time between two notifications of the service manager, while roles load.
const NOTIFY_INTERVAL: Duration = Duration::from_millis(500);

/// An open port, and the roles behind it.
#[derive(Debug)]
pub struct RolePort {
    /// The listening sockets.
    pub port: Port,
    /// At least one role, each with the address at which this process means it; `None` for any.
    pub roles: BTreeMap<NodeId, Option<String>>,
}

struct Slot {
    inbox: InboxHandle,
    address: SocketAddr,
    stop: Arc<Notify>,
}

/// The roles of a server. Dropping it closes their ports.
pub struct RoleSet {
    cluster: Cluster,
    settings: Settings,
    slots: BTreeMap<NodeId, Slot>,
    reception: Arc<Reception>,
    report_failure: mpsc::UnboundedSender<(NodeId, Failure)>,
    failures: Mutex<mpsc::UnboundedReceiver<(NodeId, Failure)>>,
    listeners: Vec<AbortOnDrop>,
    /// Absent if no role has data.
    own_cluster: Option<Arc<ServerCluster>>,
    acceptor_directory: OnceLock<PathBuf>,
}

impl fmt::Debug for RoleSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.slots.keys()).finish()
    }
}

impl RoleSet {
    /// Accepts at `ports`, and starts no role yet. `hosts` are the names of `--host-whitelist`.
    pub fn new(mut cluster: Cluster, settings: Settings, ports: Vec<RolePort>, hosts: &[String]) -> RoleSet {
        let mut slots = BTreeMap::new();
        let mut local_ports = Vec::new();
        for RolePort { port, roles } in &ports {
            for (node, address) in roles {
                slots.entry(*node).or_insert_with(|| {
                    let inbox =
                        InboxHandle::new(*node, Route::Closed("it waits to be admitted to a cluster".into()));
                    local_ports.push((inbox.clone(), LocalPort::open(*node, address.clone())));
                    Slot { inbox, address: port.address(), stop: Arc::default() }
                });
            }
        }
        fit_connections_to_fd_limit(&mut cluster, slots.len().max(1));
        let probes = Probes::of_server(slots.values().map(|slot| slot.inbox.clone()).collect());
        let reception = Reception::new(cluster.clone(), hosts.into(), probes);
        let remote = ports.into_iter().map(|RolePort { port, roles }| {
            let roles = roles.keys().map(|node| slots[node].inbox.clone()).collect();
            AbortOnDrop::spawn(listen(Arc::clone(&reception), roles, port, MAX_HANDSHAKES))
        });
        let local = local_ports
            .into_iter()
            .map(|(role, port)| AbortOnDrop::spawn(Arc::clone(&reception).receive_local(role, port)));
        let listeners = remote.chain(local).collect();
        let (report_failure, failures) = mpsc::unbounded_channel();
        let directories = slots.keys().filter(|node| !matches!(node, NodeId::Proposer(_))).count();
        let own_cluster = Affiliation::of(&cluster)
            .filter(|it| it.is_of_server())
            .map(|it| ServerCluster::new(it, directories).into());
        RoleSet {
            own_cluster,
            acceptor_directory: OnceLock::new(),
            cluster,
            settings,
            slots,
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

    /// From here on, the hellos with which proposers and learners of any cluster call, whether they
    /// are let in or not.
    pub fn hellos(&self) -> broadcast::Receiver<(Hello, Option<Introduction>)> {
        self.reception.hellos()
    }

    /// Lets the hosts of this cluster's nodes connect, if certificates are external.
    pub fn admit_hosts_of(&self, cluster: Cluster) {
        self.reception.set_cluster(cluster);
    }

    /// Lets `gate` decide on callers. Call it once, before any role starts.
    pub fn set_gate(&self, gate: Arc<dyn Gate>) {
        self.reception.set_gate(gate);
    }

    /// Starts `node`, which must be one of the ports' roles. `open` loads it from `directory`, on
    /// its own thread.
    pub fn start(
        &self,
        node: NodeId,
        directory: PathBuf,
        open: impl FnOnce(Setup, &Path) -> Result<Service, Failure> + Send + 'static,
    ) {
        let Slot { inbox, address, stop } = &self.slots[&node];
        inbox.set_route(Route::Loading);
        let mut cluster = self.cluster.clone();
        // A proposer may start long after its server, and a learner after a long stop. If all known
        // members have left by then, an announced acceptor can name the new ones.
        if matches!(node, NodeId::Proposer(_)) || matches!(node, NodeId::Learner(_)) && directory.exists() {
            for (id, address) in &self.reception.cluster().acceptors {
                cluster.acceptors.entry(*id).or_insert_with(|| address.clone());
            }
        }
        let setup = Setup::embedded(node, cluster, self.settings.clone(), address.to_string());
        let listener = Listener::of_server(*address, inbox.clone());
        let stop = Arc::clone(stop);
        let own_cluster = self.own_cluster.clone();
        let is_acceptor = matches!(node, NodeId::Acceptor(_));
        if is_acceptor {
            self.acceptor_directory.get_or_init(|| directory.clone());
        }
        let run = async move {
            let service = match fs::read_to_string(directory.join(VERDICT_FILE)) {
                Ok(why) if is_acceptor && why.starts_with(DISPLACED) => Err(verdict(&directory, why)),
                Ok(why) if is_acceptor => {
                    Err(Failure::data(format!("{} says: {why}", directory.join(VERDICT_FILE).display())))
                }
                Ok(_) | Err(_) => open(setup, &directory),
            };
            let stored = service.as_ref().ok().and_then(|service| service.stored.clone());
            own_cluster.iter().for_each(|own| own.report(node, stored.clone()));
            let service = service?;
            if let Some(own) = own_cluster {
                own.admit(node, stored).await?;
            }
            info!(address = %listener.address(), "runs");
            match service.serve_on(listener, stop.notified()).await {
                Err(Failure::Data(why)) if is_acceptor => Err(record_verdict(&directory, why)),
                result => result,
            }
        };
        let inbox = inbox.clone();
        let report_failure = self.report_failure.clone();
        let name = self.cluster.name.clone();
        let end = move |result: Result<(), Failure>| {
            let Err(mut failure) = result else {
                return inbox.set_route(Route::Closed("it has stopped".into()));
            };
            let (Failure::Configuration(text) | Failure::Data(text) | Failure::Fatal(text)) = &mut failure;
            text.truncate(advice::fitted(text, &name).len());
            error!("has stopped: {failure}");
            let why = format!("it has stopped: {failure}");
            inbox.set_route(Route::Closed(why));
            let _server_may_have_ended = report_failure.send((node, failure));
        };
        if host::is_virtual() {
            host::spawn(async move { end(run.await) }.instrument(logging::span(node)));
        } else if let Err(error) = spawn_thread(node, run, end) {
            let _is_received =
                self.report_failure.send((node, Failure::fatal(format!("cannot start {node}: {error}"))));
        }
    }

    /// Waits until each role that was started has loaded its data, or has stopped.
    pub async fn loaded(&self) {
        for slot in self.slots.values() {
            while timeout(NOTIFY_INTERVAL, slot.inbox.loaded()).await.is_err() {
                synod_console::still_starting();
            }
        }
    }

    /// Waits until the server must end: a role has failed, one that `is_vital` has unusable data,
    /// or none is left. Cancel-safe.
    pub async fn failed(&self, is_vital: fn(NodeId) -> bool) -> Failure {
        let mut failures = self.failures.lock().await;
        loop {
            let (node, failure) = failures.recv().await.expect("this holds a sender");
            if matches!(&failure, Failure::Data(why) if why.starts_with(DISPLACED)) {
                if matches!(node, NodeId::Acceptor(_)) {
                    return failure;
                }
                // An acceptor dials nobody, so it would never meet the other cluster by itself.
                self.slots.values().for_each(|slot| slot.inbox.chore(Chore::LookAround));
            }
            let is_last =
                self.slots.values().all(|slot| slot.inbox.why_closed().is_some()) && failures.is_empty();
            let stops_alone =
                matches!(&failure, Failure::Data(why) if !is_vital(node) || why.contains(REMOVED));
            if is_last || !stops_alone {
                return failure;
            }
        }
    }

    /// The failure with which this server gives way to another cluster, also at later starts.
    pub fn give_way(&self, why: &str) -> Failure {
        let why = format!("{DISPLACED}{why}");
        match self.acceptor_directory.get() {
            Some(directory) => record_verdict(directory, why),
            None => Failure::data(why),
        }
    }

    /// Stops the roles cleanly, and closes the ports. Proposers go first, because their handover
    /// needs the others. A role that still loads isn't waited for: recovery may be interrupted
    /// anywhere (I16).
    pub async fn stop(self) -> Result<(), Failure> {
        for are_proposers in [true, false] {
            let slots =
                self.slots.iter().filter(|(node, _)| matches!(node, NodeId::Proposer(_)) == are_proposers);
            let ended = slots.map(|(_, slot)| {
                slot.stop.notify_one();
                slot.inbox.ended()
            });
            join_all(ended).await;
        }
        join_all(self.listeners.into_iter().map(AbortOnDrop::end)).await;
        let mut failures = self.failures.into_inner();
        let mut all = std::iter::from_fn(|| failures.try_recv().ok()).map(|(_, failure)| failure);
        all.find(|failure| matches!(failure, Failure::Fatal(_))).map_or(Ok(()), Err)
    }
}

fn record_verdict(directory: &Path, why: String) -> Failure {
    // The directory of a removed acceptor may be gone already.
    let _ = replace_file(directory, VERDICT_FILE, why.as_bytes())
        // A full disk may still take an empty file.
        .or_else(|_| File::create(directory.join(VERDICT_FILE))?.sync_all());
    verdict(directory, why)
}

/// Only an acceptor that has given way has a way back: any other has lost its vote.
fn verdict(directory: &Path, mut why: String) -> Failure {
    if why.starts_with(DISPLACED) {
        why += &format!(
            "; a server starts with this data only after you delete {}",
            directory.join(VERDICT_FILE).display()
        );
    }
    Failure::data(why)
}

fn spawn_thread(
    node: NodeId,
    run: impl Future<Output = Result<(), Failure>> + Send + 'static,
    end: impl FnOnce(Result<(), Failure>) + Send + 'static,
) -> io::Result<()> {
    let work = move || {
        let _named = logging::span(node).entered();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        end(runtime.map_err(Failure::fatal).and_then(|runtime| {
            // The loop is a task for the sake of its batching; see `event_loop`.
            let result = runtime.block_on(runtime.spawn(run));
            host::shut_down(runtime);
            result.map_err(Failure::fatal)?
        }));
    };
    thread::Builder::new().name(node.to_string()).stack_size(STACK_BYTES).spawn(work).map(drop)
}
