//! [`VirtualCluster`]: a cluster for tests that runs in virtual time on the test's own thread.
//! Members and clients run on simulated hosts, which an in-memory network connects.

mod link;
mod machine;

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, SystemTime};

use parking_lot::{Mutex, MutexGuard};
use synod_admin::{bootstrap, certificates};
use synod_client::{Client, Options};
use synod_daemon::Setup;
use synod_daemon::host::{self, Host};
use synod_protocol::cluster::{Protection, tables};
use synod_protocol::{ClientId, Cluster, LearnerId, NodeId};
use tokio::task::JoinHandle;
use tokio::time::sleep;

pub use link::Link;
use machine::{Disks, Machine};

/// The host of the test's own code.
const OWN_HOST: NodeId = NodeId::Client(ClientId(0));
/// How long a start may take, in virtual time.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(60);
/// The time between two checks for a member's exit.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Configures a [`VirtualCluster`]. By default the cluster has 3 acceptors, 2 proposers and 2
/// learners, with memory in place of their disks, and the seed 0.
#[derive(Clone, Debug)]
#[must_use]
pub struct Builder {
    members: (u16, u16, u16),
    seed: u64,
    settings: String,
    disks: Disks,
    keys: Option<PathBuf>,
}

impl Builder {
    /// Sets the numbers of members. The ids of each kind begin at 1.
    pub fn members(self, acceptors: u16, proposers: u16, learners: u16) -> Builder {
        Builder { members: (acceptors, proposers, learners), ..self }
    }

    /// Sets the seed for all random choices of Synod and of the network. All clusters in one
    /// runtime share a network, and use the seed of the first cluster. To try several seeds, give
    /// each seed its own runtime, and run those one after the other.
    ///
    /// The seed doesn't control the keys for [TLS](Builder::tls), salts or tokens. Nor does it
    /// control tokio's random choices in the test's own code: which branch a `select!` without
    /// `biased;` takes, and the order in which a `watch` channel wakes its receivers.
    pub fn seed(self, seed: u64) -> Builder {
        Builder { seed, ..self }
    }

    /// Adds lines to the cluster file, such as a table `[tuning]` or `[limits]`. As in any TOML
    /// file, a table may appear only once.
    pub fn settings(self, lines: &str) -> Builder {
        Builder { settings: format!("{}{lines}\n", self.settings), ..self }
    }

    /// Gives each member a real data directory below `directory`, with the same files as a
    /// daemon's: journal, checkpoints and history.
    ///
    /// The directories remain when the cluster is dropped, and the next cluster with the same
    /// `directory` resumes from them. So reproducing a run takes the same initial files, as well as
    /// the same seed.
    ///
    /// If an acceptor's directory was [wiped](VirtualCluster::wipe), the next cluster can't use
    /// `Builder::start`. That method runs the formation again, which fails if an acceptor of a
    /// formed cluster has an empty disk. In that case, call [`Builder::build`] and start the
    /// members yourself.
    pub fn directory(mut self, directory: impl Into<PathBuf>) -> Builder {
        self.disks.directory = Some(directory.into());
        self
    }

    /// Makes a learner keep its keys on disk, as `--engine disk` does. This also works for a
    /// learner that joins later. It requires a [directory](Builder::directory).
    pub fn disk_engine(mut self, learner: LearnerId) -> Builder {
        self.disks.disk_engines.insert(learner);
        self
    }

    /// Encrypts all connections, with certificates that are generated in the directory `keys`.
    pub fn tls(self, keys: impl Into<PathBuf>) -> Builder {
        Builder { keys: Some(keys.into()), ..self }
    }

    /// Starts all members, and forms the cluster. Returns when the cluster serves requests.
    pub async fn start(self) -> VirtualCluster {
        let cluster = self.build();
        cluster.form().await;
        cluster
    }

    /// Creates the hosts and the configuration, but starts no member. Call this within a
    /// single-threaded tokio runtime. From then on, all of Synod's code in that runtime uses the
    /// in-memory network.
    pub fn build(self) -> VirtualCluster {
        assert!(
            self.disks.disk_engines.is_empty() || self.disks.directory.is_some(),
            "the disk engine needs a directory"
        );

        host::virtualize(self.seed);
        // If an earlier cluster has used this directory, vary the random numbers. Otherwise the new
        // clients would draw the same ids as the earlier clients, and their writes would be
        // mistaken for retries.
        if let Some(earlier @ 1..) = self.disks.directory.as_deref().map(count_start) {
            host::salt_chance(earlier);
        }

        let mut machines = BTreeMap::from([(OWN_HOST, Machine::new(Host::current(), None))]);
        let members =
            tables(self.members, |node| machines.entry(node).or_insert(self.disks.machine(node)).address());
        let text = format!("name = 'test'\n{}{members}", self.settings);
        let mut cluster = Cluster::parse(&text, &[]).unwrap_or_else(|error| panic!("{error}"));
        if let Some(keys) = self.keys {
            certificates::make(&cluster, &keys, SystemTime::now()).unwrap_or_else(|error| panic!("{error}"));
            cluster.protection = Protection::Tls(keys);
        }

        VirtualCluster {
            cluster,
            disks: self.disks,
            machines: Mutex::new(machines),
            isolates_own_host: AtomicBool::new(false),
        }
    }
}

/// Records that a cluster uses this directory. Returns how many clusters have used it before.
fn count_start(directory: &Path) -> u64 {
    let file = directory.join("starts");
    let earlier = fs::read_to_string(&file).ok().and_then(|text| text.parse().ok()).unwrap_or(0_u64);
    let written = fs::create_dir_all(directory).and_then(|()| fs::write(&file, (earlier + 1).to_string()));
    written.unwrap_or_else(|error| panic!("{} can't be written: {error}", file.display()));
    earlier
}

/// A cluster in virtual time, for a test with `#[tokio::test(start_paused = true)]`. Dropping it
/// crashes all its hosts.
///
/// Each member has its own host, which is identified by the member's id. Any [`ClientId`]
/// identifies an additional host for clients, and `ClientId(0)` is the host on which the test
/// itself runs. Only Synod's own async code in this runtime can reach these hosts. Blocking
/// clients, other threads and other programs can't. The wall clock starts at 2026-01-01 00:00 UTC.
/// Computation and disk I/O take no virtual time.
///
/// Its methods panic if something fails, as a test would.
#[derive(Debug)]
#[must_use = "dropping a cluster stops it"]
pub struct VirtualCluster {
    cluster: Cluster,
    disks: Disks,
    machines: Mutex<BTreeMap<NodeId, Machine>>,
    /// Whether `isolate` was called for the test's own host. All clusters in a runtime share that
    /// host, so only the cluster that isolated it may reconnect it.
    isolates_own_host: AtomicBool,
}

impl VirtualCluster {
    /// Starts the [default](Builder) cluster. Returns when the cluster serves requests.
    pub async fn new() -> VirtualCluster {
        VirtualCluster::builder().start().await
    }

    /// Returns a builder for a cluster with a custom configuration.
    pub fn builder() -> Builder {
        Builder { members: (3, 2, 2), seed: 0, settings: String::new(), disks: Disks::default(), keys: None }
    }

    /// Starts all members of the cluster file, forms the cluster, and waits until it serves.
    pub async fn form(&self) {
        self.cluster.acceptors.keys().for_each(|id| self.start(*id));
        let formed = bootstrap::form(&self.cluster, STARTUP_TIMEOUT, |_, _| {}).await;
        self.check_started(formed);
        self.members().for_each(|node| self.start(node));
        let client = self.client().with_deadline(STARTUP_TIMEOUT);
        // This sends a command through the log without changing any key.
        self.check_started(client.settle().await);
        self.check_started(client.close().await);
    }

    /// Panics if a startup step has failed. The message includes the errors of the members that
    /// have exited.
    fn check_started<T>(&self, result: Result<T, impl std::fmt::Display>) {
        if let Err(error) = result {
            let failure = |node| {
                Some(format!(
                    "; {node} has exited: {}",
                    self.with_machine(node, |machine| machine.failure())?
                ))
            };
            panic!(
                "the cluster failed to start: {error}{}",
                String::from_iter(self.members().filter_map(failure))
            );
        }
    }

    /// The cluster's configuration, as a cluster file would give it, for [`Client::connect`].
    pub fn config(&self) -> &Cluster {
        &self.cluster
    }

    /// Gives mutable access to the configuration. Changes affect only the members and clients that
    /// start afterwards.
    pub fn config_mut(&mut self) -> &mut Cluster {
        &mut self.cluster
    }

    /// The learners' addresses with commas between them, for [`Client::connect_to`].
    pub fn endpoints(&self) -> String {
        Vec::from_iter(self.cluster.learners.values().map(String::as_str)).join(",")
    }

    /// The ids of the members in the cluster file, whether they run or not.
    pub fn members(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.cluster.nodes().map(|(node, _)| node)
    }

    /// The address at which a member listens. This also works for a member that isn't in the
    /// cluster file. A test can start such a member, and then add it to the cluster with this
    /// address.
    pub fn address(&self, host: impl Into<NodeId>) -> String {
        self.with_machine(host.into(), |machine| machine.address())
    }

    /// Gives a member a new address from its next start on, and returns that address. The member
    /// keeps its host and disk. Other members learn the new address only through a reconfiguration,
    /// or from a [changed cluster file](Self::config_mut).
    #[doc(hidden)]
    #[track_caller]
    pub fn relocate(&self, member: impl Into<NodeId>) -> String {
        self.with_machine(self.existing_host(member), Machine::relocate)
    }

    /// A member's data directory, if the cluster has [directories](Builder::directory).
    pub fn data_dir(&self, member: impl Into<NodeId>) -> Option<PathBuf> {
        self.with_machine(member.into(), |machine| machine.directory.clone())
    }

    /// A new client with the default deadline, on the host of the calling code. That is the test's
    /// own host, except within [`run_on`](Self::run_on) and [`spawn_on`](Self::spawn_on).
    pub fn client(&self) -> Client {
        Client::connect(self.cluster.clone(), Options::default())
    }

    /// A new client with the default deadline, on this host.
    pub fn client_on(&self, host: impl Into<NodeId>) -> Client {
        self.host(host.into()).enter(|| self.client())
    }

    /// Runs a future on this host. Clients that the future connects are on this host too.
    pub fn run_on<H: Into<NodeId>, F: Future>(
        &self,
        host: H,
        future: F,
    ) -> impl Future<Output = F::Output> + use<H, F> {
        let (host, mut future) = (self.host(host.into()), Box::pin(future));
        std::future::poll_fn(move |context| host.enter(|| future.as_mut().poll(context)))
    }

    /// Spawns a task on this host. The task is paused and stopped with the host. In contrast, a
    /// task from `tokio::spawn` is never paused or stopped, and its clients are on the test's own
    /// host.
    pub fn spawn_on<F>(&self, host: impl Into<NodeId>, future: F) -> JoinHandle<F::Output>
    where
        F: Future<Output: Send> + Send + 'static,
    {
        self.host(host.into()).spawn(future)
    }

    /// The number of tasks that run on a host. Use it to detect leaked tasks.
    #[track_caller]
    pub fn tasks_on(&self, host: impl Into<NodeId>) -> usize {
        self.host(self.existing_host(host)).task_count()
    }

    /// Starts a member, unless it runs already. It catches up in the background.
    #[track_caller]
    pub fn start(&self, member: impl Into<NodeId>) {
        let node = member.into();
        assert!(
            !matches!(node, NodeId::Client(_)),
            "{node} is a client, so it can't be started\nhint: call client_on or spawn_on again"
        );
        self.with_machine(node, |machine| {
            if !machine.is_running() {
                machine.start(Setup::embedded(node, self.cluster.clone(), machine.address()));
            }
        });
    }

    /// Crashes everything that runs on a host, as `kill -9` does. An acceptor keeps its votes. A
    /// learner without a directory loses its state, and rebuilds it from the other members after a
    /// restart.
    #[track_caller]
    pub fn stop(&self, host: impl Into<NodeId>) {
        let host = self.with_machine(self.existing_host(host), |machine| {
            machine.run = None;
            machine.host.clone()
        });
        host.crash();
    }

    /// Shuts a running member down cleanly, as SIGTERM does, and waits until it has exited. A
    /// paused member is resumed first.
    pub async fn shut_down(&self, member: impl Into<NodeId>) {
        let node = member.into();
        self.resume(node);
        self.with_machine(node, |machine| machine.run.iter().for_each(|run| run.stop.notify_one()));
        if let (1.., why) = self.ended(node).await {
            panic!("{node} didn't shut down cleanly: {why}");
        }
    }

    /// Whether a member was started, and has neither crashed nor exited.
    pub fn is_running(&self, member: impl Into<NodeId>) -> bool {
        self.machines().get(&member.into()).is_some_and(Machine::is_running)
    }

    /// Waits until a member has exited by itself. Returns its daemon's exit code and error message,
    /// which is empty after a clean exit.
    pub async fn ended(&self, member: impl Into<NodeId>) -> (u8, String) {
        let node = member.into();
        let run = self.with_machine(node, |machine| machine.run.clone());
        let run = run.unwrap_or_else(|| panic!("{node} wasn't started, or was crashed"));
        let is_current = |machine: &mut Machine| machine.run.as_ref().is_some_and(|it| Arc::ptr_eq(it, &run));
        loop {
            match run.result.get() {
                Some(Ok(())) => return (0, String::new()),
                Some(Err(failure)) => return (failure.exit_code(), failure.to_string()),
                None if !self.with_machine(node, is_current) => {
                    panic!("{node} was crashed before it could exit")
                }
                None => sleep(POLL_INTERVAL).await,
            }
        }
    }

    /// Crashes a member, and empties its disk.
    #[track_caller]
    pub fn wipe(&self, member: impl Into<NodeId>) {
        let node = member.into();
        self.stop(node);
        self.with_machine(node, |machine| {
            machine.votes = None;
            if let Some(directory) = machine.directory.as_ref().filter(|directory| directory.exists()) {
                fs::remove_dir_all(directory).expect("a member's directory can be removed");
            }
        });
    }

    /// Freezes a host, as SIGSTOP does. Its connections stay open, and its clock keeps running.
    /// Requests of clients on that host may wait beyond their deadlines, until
    /// [`resume`](Self::resume) is called.
    #[track_caller]
    pub fn pause(&self, host: impl Into<NodeId>) {
        self.host(self.existing_host(host)).set_paused(true);
    }

    /// Resumes a paused host.
    #[track_caller]
    pub fn resume(&self, host: impl Into<NodeId>) {
        self.host(self.existing_host(host)).set_paused(false);
    }

    /// The network link from one host to another, for injecting a partition, a delay or a bandwidth
    /// limit.
    #[track_caller]
    pub fn link(&self, from: impl Into<NodeId>, to: impl Into<NodeId>) -> Link {
        Link::new(self.host(self.existing_host(from)), self.host(self.existing_host(to)))
    }

    /// Partitions a host from all other hosts, in both directions. That includes hosts that are
    /// created later.
    #[track_caller]
    pub fn isolate(&self, host: impl Into<NodeId>) {
        let node = self.existing_host(host);
        self.isolates_own_host.fetch_or(node == OWN_HOST, Relaxed);
        self.host(node).isolate();
    }

    /// Repairs every link of this cluster's hosts. If this cluster has isolated the test's own
    /// host, that host's links to other clusters are repaired too.
    pub fn heal(&self) {
        for (node, machine) in self.machines().iter() {
            // The test's own host is shared with other clusters. Don't repair all of its links
            // unless this cluster isolated it, because another cluster may have injected faults
            // there.
            if *node != OWN_HOST || self.isolates_own_host.swap(false, Relaxed) {
                machine.host.mend_routes();
            }
        }
    }

    /// A hash of the time and size of every packet so far, for checking that a run is reproducible.
    /// Two identical runs have the same hash, except with [TLS](Builder::tls), whose signatures
    /// vary in length.
    ///
    /// The hash omits the packets' contents, because those include data that varies between runs,
    /// such as secrets and the real disk's free space. So equal hashes don't prove equal data, and
    /// a test should compare its results too.
    pub fn traffic_digest(&self) -> u64 {
        self.host(OWN_HOST).network_digest()
    }

    fn machines(&self) -> MutexGuard<'_, BTreeMap<NodeId, Machine>> {
        self.machines.lock()
    }

    fn with_machine<T>(&self, node: NodeId, work: impl FnOnce(&mut Machine) -> T) -> T {
        work(self.machines().entry(node).or_insert_with(|| self.disks.machine(node)))
    }

    /// Converts `host` to a `NodeId`. Panics if that is a member without a host, because the test
    /// has probably mistyped the id. Any client id is accepted, because hosts for clients are
    /// created on first use.
    #[track_caller]
    fn existing_host(&self, host: impl Into<NodeId>) -> NodeId {
        let node = host.into();
        let is_known = matches!(node, NodeId::Client(_)) || self.machines().contains_key(&node);
        assert!(is_known, "the cluster has no {node}");
        node
    }

    fn host(&self, node: NodeId) -> Host {
        self.with_machine(node, |machine| machine.host.clone())
    }
}

impl Drop for VirtualCluster {
    fn drop(&mut self) {
        self.resume(OWN_HOST);
        if self.isolates_own_host.load(Relaxed) {
            self.host(OWN_HOST).mend_routes();
        }

        let machines = std::mem::take(&mut *self.machines());
        machines.iter().filter(|(node, _)| **node != OWN_HOST).for_each(|(_, machine)| machine.host.crash());
        let panicked = machines.iter().find(|(_, machine)| machine.host.has_panicked());
        if let Some((node, _)) = panicked.filter(|_| !std::thread::panicking()) {
            panic!("a task on {node} of the virtual cluster has panicked");
        }
    }
}
