//! The gateway's server: listens on the ports for etcd clients, runs the worker threads, and shuts
//! them down gracefully.
//!
//! One thread accepts connections, and distributes them round-robin to a few workers (see
//! [`worker_count`]). Each worker has its own runtime and its own [`client_pool`], so workers share
//! no Synod client. A request passes through [`connection`], [`http2`] if it uses HTTP/2, the
//! browser checks in [`origin`], [`json`] if it is a JSON request, and finally the [`router`].

pub(crate) mod authority;
pub(crate) mod bare;
mod client_pool;
mod connection;
mod connection_memory;
mod health;
mod http;
mod http1;
pub(crate) mod http2;
mod inbox;
mod json;
mod origin;
mod port;
mod read_turn;
mod router;
pub(crate) mod rules;
mod stalled_reader;
pub(crate) mod starting;
mod unread;
mod worker_count;
mod write_buffer;

use std::convert::Infallible;
use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use futures::future::{BoxFuture, join, select_all};
use synod_admin::ScopedCluster;
use synod_client::Options;
use synod_console::file_limit;
use synod_console::memory::MemoryGauge;
use synod_link::{AdvertisedHosts, host};
use synod_protocol::Cluster;
use tokio::sync::{Mutex, mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;
use tracing::{debug, warn};

use crate::authentication::{Logins, TokenConfig};
use crate::limits::Limiters;
use crate::local_roles::LocalRoles;
use crate::member_list::{Entry, Registry};
use crate::membership::{FirstPort, Membership, entry_of, scheme};
use crate::metrics::{self, Exporter};
use crate::server::client_pool::ClientPool;
use crate::server::connection_memory::{ConnectionMemory, OpenConnection};
use crate::server::port::{Port, Socket};
pub use crate::server::rules::ListenConfig;
use crate::server::write_buffer::Unsent;
use crate::settings::{REQUEST_TIMEOUT, Settings};

/// The pause after a failed `accept`.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);
/// Minimum time between two log lines about refused connections.
const LOG_INTERVAL: Duration = Duration::from_secs(10);
/// Minimum time between two readings of the memory limit.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);

/// During a shutdown, the gateway closes its connections once no request has been in progress for
/// this long. Streams, `Lock` and `Campaign` don't count. The gateway doesn't close the connections
/// at once, because a client may keep sending requests until it has read the GOAWAY frame.
const DRAIN_QUIET: Duration = Duration::from_millis(200);

/// How long a `synod-server` that is shutting down waits for the cluster to close the gateway's
/// sessions. The wait is limited because the last member to stop has no quorum for closing them.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns the log line that announces the addresses for clients. It begins with the same words as
/// etcd's line, because programs that start an etcd wait for those words.
pub fn ready_message(addresses: &[String]) -> String {
    format!("ready to serve client requests: etcdctl --endpoints {} put hello world", addresses.join(","))
}

/// An accepted connection and the configuration of its port, as sent to a worker.
type Accepted = (Socket, Arc<ListenConfig>, Option<OpenConnection>);

/// The other parts of a server that has a gateway. The default is for a gateway that runs alone.
#[derive(Default)]
pub struct Beside {
    /// The server's roles.
    pub roles: Option<Arc<dyn LocalRoles>>,
    /// The member list. Present only in etcd mode.
    pub registry: Option<Arc<Registry>>,
    /// How tokens are issued.
    pub tokens: TokenConfig,
}

/// A running gateway: the ports to which etcd clients connect, and the threads that serve them.
#[derive(Debug)]
pub struct Server {
    /// The address of the first port.
    pub address: String,
    /// The addresses of all ports, except those that serve only health checks and metrics.
    pub addresses: Vec<String>,
    /// Whether any port in `addresses` uses TLS.
    has_tls: bool,
    /// While this exists, the certificate is checked against the advertised URLs.
    _advertised_hosts: Option<Arc<AdvertisedHosts>>,
    listeners: Mutex<Vec<(Port, Arc<ListenConfig>)>>,
    membership: Arc<Membership>,
    memory: MemoryGauge,
    /// The tasks that poll the cluster and the memory.
    poller: JoinSet<()>,
    workers: Vec<mpsc::UnboundedSender<Accepted>>,
    threads: Vec<thread::JoinHandle<()>>,
    /// Signals the end of a shutdown: this channel closes when all workers have dropped their
    /// receivers. A worker drops its receiver when it has finished its requests and closed its
    /// sessions, or has tried to close them for `CLOSE_TIMEOUT`.
    draining: watch::Sender<()>,
}

impl Server {
    /// Listens on one or more ports, with the given settings.
    ///
    /// # Errors
    /// If an address is in use, or a thread can't be started.
    pub async fn bind(cluster: &Cluster, ports: Vec<ListenConfig>, settings: Settings) -> io::Result<Server> {
        Server::bind_beside(&ScopedCluster::of(cluster), ports, settings, Beside::default()).await
    }

    /// Like [`Server::bind`], for a gateway inside a server. The future is boxed, so that it is
    /// compiled and optimized in this crate.
    ///
    /// # Errors
    /// As for `bind`.
    pub fn bind_beside(
        cluster: &ScopedCluster,
        ports: Vec<ListenConfig>,
        settings: Settings,
        beside: Beside,
    ) -> BoxFuture<'_, io::Result<Server>> {
        Box::pin(Server::start(cluster, ports, settings, beside))
    }

    async fn start(
        cluster: &ScopedCluster,
        ports: Vec<ListenConfig>,
        mut settings: Settings,
        Beside { roles, registry, tokens }: Beside,
    ) -> io::Result<Server> {
        let cluster = &cluster.affiliated();
        file_limit::raise_limit();

        let mut listeners = Vec::new();
        for port in ports {
            settings.host_whitelist.push(port.address.clone());
            listeners.push((Port::bind(&port).await?, Arc::new(port)));
        }

        // The first port provides the address under which the gateway advertises itself.
        let (first, port) =
            listeners.first().ok_or_else(|| io::Error::other("no client address to listen on"))?;
        let announced = |listener: &Port, port: &ListenConfig| {
            listener.bound().map_or_else(|| port.address.clone(), |bound| bound.to_string())
        };
        let address = announced(first, port);
        if first.bound().is_none() && settings.advertise_client_urls.is_empty() {
            settings.advertise_client_urls.push(address.clone());
        }
        let bound = first.bound().unwrap_or((Ipv4Addr::LOCALHOST, 0).into());

        let port = FirstPort { scheme: scheme(&port.cluster), typed: &port.address, bound };
        let memory = match cluster.settings.memory_bytes {
            given if host::is_virtual() => MemoryGauge::unmeasured(given),
            Some(given) => MemoryGauge::new(Some(given)),
            None => MemoryGauge::of_tool(),
        };
        let memory_bytes = memory.usage().limit_bytes;
        let has_own_urls = !settings.advertise_client_urls.is_empty();
        let membership =
            Arc::new(Membership::new(cluster, port, memory.clone(), settings, roles, registry).await);
        if let Some(key) = tokens.lasting_key {
            membership.poller().key_ring().add(key);
        }
        let logins = Arc::new(Logins::new(tokens.policy));
        let exporter = Exporter::new(Arc::clone(&membership));

        let urls = &membership.card().client_ur_ls;
        let is_listed =
            |url: &String| cluster.gateways.iter().any(|entry| *url == format!("https://{entry}"));
        let is_configured = has_own_urls || urls.iter().any(is_listed);
        let register = |(_, port): &(Port, Arc<ListenConfig>)| {
            AdvertisedHosts::register(&port.cluster, urls, is_configured)
        };
        let advertised_hosts = listeners.iter().find_map(register);

        let (poller, workers, threads) = Default::default();
        let open = listeners.iter().filter(|(_, port)| !port.only_health);
        let has_tls = open.clone().any(|(_, port)| scheme(&port.cluster) == "https");
        let addresses = open.map(|(listener, port)| announced(listener, port)).collect();
        let mut server = Server {
            address,
            addresses,
            has_tls,
            _advertised_hosts: advertised_hosts,
            listeners: Mutex::new(listeners),
            membership: Arc::clone(&membership),
            memory,
            poller,
            workers,
            threads,
            draining: watch::Sender::new(()),
        };

        for number in 0..worker_count::choose(memory_bytes) {
            server.spawn_worker(number, Arc::clone(&logins), Arc::clone(&exporter))?;
        }
        server.poller.spawn(host::inherit(async move { membership.run_poller().await }));
        server.poller.spawn(server.memory.clone().release_freed_memory());
        Ok(server)
    }

    /// Returns this server's [`ready_message`]. If a port uses TLS, the message also names the
    /// flags that etcdctl needs.
    pub fn invitation(&self) -> String {
        let hint =
            if self.has_tls { "   # for TLS, add --cacert, and a client's --cert and --key" } else { "" };
        ready_message(&self.addresses) + hint
    }

    fn spawn_worker(
        &mut self,
        number: usize,
        logins: Arc<Logins>,
        exporter: Arc<Exporter>,
    ) -> io::Result<()> {
        let membership = Arc::clone(&self.membership);
        let (worker, connections) = mpsc::unbounded_channel();
        let work = run_worker(membership, logins, exporter, connections, self.draining.subscribe());
        if host::is_virtual() {
            host::spawn(work);
        } else {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
            let run = move || runtime.block_on(work);
            self.threads.push(thread::Builder::new().name(format!("calls {number}")).spawn(run)?);
        }
        self.workers.push(worker);
        Ok(())
    }

    /// Accepts connections until the future is dropped. A new connection is closed at once if
    /// keeping it would leave too few file descriptors for the gateway's connections to the
    /// cluster. It is also closed if it would leave too little memory.
    pub async fn serve(&self) -> Infallible {
        self.membership.poller().wait_for_term().await;

        // Connections wait for memory here, because the kernel resets them if its queue overflows.
        let (queue, waiting) = mpsc::unbounded_channel();
        join(self.accept_all(queue), self.admit_all(waiting)).await.0
    }

    async fn accept_all(&self, queue: mpsc::UnboundedSender<(Socket, Arc<ListenConfig>)>) -> Infallible {
        let mut next_log_at = Instant::now();
        loop {
            // The sends can't fail, because the receivers outlive this loop.
            let (accepted, port) = self.accept().await;
            match accepted {
                Ok(socket) if !socket.is_admitted() => log_refusal(file_limit::TOO_MANY, &mut next_log_at),
                // A member that refused its probes would be restarted, although it serves.
                Ok(socket) if port.only_health => _ = self.workers[0].send((socket, port, None)),
                Ok(socket) => _ = queue.send((socket, port)),
                Err(error) => {
                    log_refusal(&error.to_string(), &mut next_log_at);
                    tokio::time::sleep(ACCEPT_BACKOFF).await;
                }
            }
        }
    }

    /// Distributes the waiting connections to the workers, as far as the memory allows.
    async fn admit_all(&self, mut waiting: mpsc::UnboundedReceiver<(Socket, Arc<ListenConfig>)>) {
        let mut memory = ConnectionMemory::new(self.memory.usage().limit_bytes);
        let mut next_log_at = Instant::now();

        // A container can be resized while it runs.
        let mut gauge = self.memory.clone();
        let mut refreshed_at = Instant::now();
        let mut measure = || {
            if refreshed_at.elapsed() >= REFRESH_INTERVAL {
                refreshed_at = Instant::now();
                gauge.refresh();
            }
            gauge.usage()
        };

        for worker in self.workers.iter().cycle() {
            let Some((socket, port)) = waiting.recv().await else { return };
            match memory.admit(&mut measure).await {
                Some(open) => _ = worker.send((socket, port, Some(open))),
                None => log_refusal(connection_memory::TOO_MANY, &mut next_log_at),
            }
        }
    }

    /// Whether the cluster has a leader. Becomes false only after some seconds without a leader.
    pub fn has_leader(&self) -> bool {
        self.membership.poller().has_leader()
    }

    /// Whether etcd's clients are told that this gateway's member is the leader.
    pub fn is_leader(&self) -> bool {
        self.membership.is_leader()
    }

    /// The member ID, name and URLs that the gateway reports to clients as its own.
    pub fn card(&self) -> Entry {
        entry_of(self.membership.card().clone())
    }

    /// Like [`Server::close`], but asynchronous. In a `synod-server`, the calling thread can thus
    /// keep running the server's roles while the gateway shuts down.
    pub async fn drain(self) {
        drop((self.listeners, self.workers));
        self.draining.closed().await;
    }

    async fn accept(&self) -> (io::Result<Socket>, Arc<ListenConfig>) {
        let mut listeners = self.listeners.lock().await;
        let (accepted, index, _) =
            select_all(listeners.iter_mut().map(|(listener, _)| Box::pin(listener.accept()))).await;
        (accepted, Arc::clone(&listeners[index].1))
    }

    /// Shuts down gracefully. Tells clients to reconnect elsewhere, and finishes the requests that
    /// were already accepted. Then closes all sessions in the cluster, and joins the worker
    /// threads.
    pub fn close(self) {
        // Release the ports before joining the threads. If the cluster is unreachable, the threads
        // block until their requests to close the sessions time out.
        drop((self.listeners, self.poller, self.workers));
        self.threads.into_iter().for_each(|thread| drop(thread.join()));
    }
}

/// Logs why a connection was refused, unless it is too early for another such line.
fn log_refusal(reason: &str, next_log_at: &mut Instant) {
    if Instant::now() >= *next_log_at {
        *next_log_at = Instant::now() + LOG_INTERVAL;
        warn!("can't accept a connection: {reason}");
    }
}

/// Serves connections until the channel `connections` closes. Then waits for the requests in
/// progress, and closes the worker's sessions.
async fn run_worker(
    membership: Arc<Membership>,
    logins: Arc<Logins>,
    exporter: Arc<Exporter>,
    mut connections: mpsc::UnboundedReceiver<Accepted>,
    draining: watch::Receiver<()>,
) {
    let cluster = membership.cluster().clone();
    let stopping = watch::Sender::new(());
    let limiters = Arc::clone(membership.limiters());
    let unsent = Unsent::default();
    let pool = Arc::new(ClientPool::new(cluster, Options { deadline: REQUEST_TIMEOUT }, membership, logins));

    while let Some((socket, port, open)) = connections.recv().await {
        let (pool, exporter, stopping) = (Arc::clone(&pool), Arc::clone(&exporter), stopping.subscribe());
        let unsent = unsent.clone();
        host::spawn(async move {
            if let Err(error) = connection::serve(pool, exporter, port, socket, stopping, unsent).await {
                debug!(%error, "a connection has ended");
            }
            drop(open);
        });
    }

    // Tell the clients to reconnect elsewhere, and give their requests time to finish.
    stopping.send_replace(());
    tokio::select! {
        biased;
        () = stopping.closed() => {}
        // A connection with a watch never closes by itself. So also stop waiting when the remaining
        // RPCs are all long-lived, or when the timeout expires.
        _or_timed_out = tokio::time::timeout(REQUEST_TIMEOUT + 2 * DRAIN_QUIET, until_quiet(&limiters, &unsent)) => {}
    }

    // Close the worker's sessions. If that takes long, drop `draining` so that the shutdown can
    // continue, and keep trying.
    let mut closed = std::pin::pin!(pool.close());
    if tokio::time::timeout(CLOSE_TIMEOUT, &mut closed).await.is_err() {
        drop(draining);
        closed.await;
    }
}

/// Completes once no short RPC has been in progress for [`DRAIN_QUIET`], and all responses that
/// have begun are sent. All RPCs are short except streams, `Lock` and `Campaign`.
async fn until_quiet(limiters: &Limiters, unsent: &Unsent) {
    let mut linger_until = Instant::now();
    loop {
        let before = metrics::short_calls();
        let is_sending = || limiters.has_large_responses() || unsent.is_marked();
        let was_sending = is_sending();
        tokio::time::sleep(DRAIN_QUIET).await;

        // A response counts as sent once the kernel has it, so its client needs some more time.
        if was_sending || is_sending() {
            linger_until = Instant::now() + connection::LINGER;
        }
        if before.open == 0 && before == metrics::short_calls() && Instant::now() >= linger_until {
            return;
        }
    }
}
