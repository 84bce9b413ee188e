//! [`TestCluster`]: a cluster for tests that runs in real time on loopback ports. It allocates the
//! ports, forms the cluster, and stops and starts members.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, TcpListener};
use std::os::fd::AsRawFd;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use synod_admin::bootstrap;
use synod_client::{BlockingClient, Client, Options};
use synod_console::file_limit;
use synod_daemon::host;
use synod_protocol::cluster::tables;
use synod_protocol::{Cluster, NodeId};

use crate::member::Member;

/// How long a start may take on an overloaded machine.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(60);
/// The approximate number of files that a member opens besides its port, for its runtime and its
/// connections.
const FILES_PER_MEMBER: u64 = 10;

/// A running cluster for tests, which starts without keys. Dropping it stops all members.
///
/// Its methods block only briefly, so they suit both synchronous and asynchronous tests. They panic
/// if something fails, as a test would. The members run in real time, so a test with a paused clock
/// needs a [`VirtualCluster`](crate::VirtualCluster).
#[derive(Debug)]
#[must_use = "dropping a cluster stops it"]
pub struct TestCluster {
    cluster: Cluster,
    members: BTreeMap<NodeId, Mutex<Member>>,
}

impl TestCluster {
    /// Starts 3 acceptors, 2 proposers and 2 learners, so that any one of each kind may be stopped.
    /// Returns when the cluster serves.
    pub fn new() -> TestCluster {
        TestCluster::with_members(3, 2, 2)
    }

    /// Starts a cluster with these numbers of members. The ids of each kind begin at 1.
    pub fn with_members(acceptors: u16, proposers: u16, learners: u16) -> TestCluster {
        TestCluster::with_settings((acceptors, proposers, learners), "")
    }

    /// Starts a cluster with `settings` added to its cluster file. `members` holds the numbers of
    /// acceptors, proposers and learners.
    pub(crate) fn with_settings(members: (u16, u16, u16), settings: &str) -> TestCluster {
        if is_clock_paused() {
            eprintln!(
                "WARNING: tokio's clock is paused, so calls to a TestCluster time out: use a VirtualCluster"
            );
        }

        file_limit::raise_limit();
        let mut ports = BTreeMap::new();
        let members = tables(members, |node| {
            let port = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).expect("a loopback port is free");
            let address = port.local_addr().expect("an open port has an address");
            ports.insert(node, port);
            address.to_string()
        });

        // The kernel hands out the lowest free file descriptor. So the highest descriptor of the
        // new ports is an estimate of how many files are open.
        let open = ports.values().map(|port| port.as_raw_fd().unsigned_abs()).max().unwrap_or(0);
        assert!(
            u64::from(open) + FILES_PER_MEMBER * ports.len() as u64 <= file_limit::connection_limit(),
            "too many open files for another test cluster\nhint: raise the hard limit (ulimit -Hn), run fewer tests at once \
             (--test-threads), or use a VirtualCluster, which needs none"
        );

        let cluster = Cluster::parse(&format!("name = 'test'\n{settings}\n{members}"), &[])
            .unwrap_or_else(|error| panic!("{error}"));
        let member = |(node, port)| (node, Mutex::new(Member::new(node, cluster.clone(), port)));
        let members = ports.into_iter().map(member).collect();
        let started = TestCluster { cluster, members };

        // Form the cluster on a new thread. `form` starts a tokio runtime, which would panic if the
        // caller's thread were already inside one.
        let formed = std::thread::scope(|scope| scope.spawn(|| started.form()).join());
        formed.unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        started
    }

    /// Starts the acceptors and forms the cluster. The other members start only afterwards, because
    /// they would otherwise find an unformed cluster, and lose time backing off.
    fn form(&self) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime.expect("a tokio runtime starts").block_on(async {
            self.cluster.acceptors.keys().for_each(|id| self.start(*id));
            bootstrap::form(&self.cluster, STARTUP_TIMEOUT, |_, _| {}).await.expect("the cluster is formed");
            self.members().for_each(|node| self.start(node));
            let client = self.client().with_deadline(STARTUP_TIMEOUT);
            // This sends a command through the log without changing any key.
            client.settle().await.expect("the cluster serves");
            client.close().await.expect("the cluster serves");
        });
    }

    /// A new client with the default deadline. Call this within a tokio runtime.
    pub fn client(&self) -> Client {
        assert!(
            !host::is_virtual(),
            "a TestCluster can't be used together with a VirtualCluster, which \
            replaces the real network\nhint: move it into a separate test"
        );
        Client::connect(self.cluster.clone(), Options::default())
    }

    /// A new blocking client with the default deadline.
    pub fn blocking_client(&self) -> BlockingClient {
        BlockingClient::connect(self.cluster.clone(), Options::default())
    }

    /// The learners' addresses with commas between them, for [`Client::connect_to`] or
    /// `SYNOD_ENDPOINTS`.
    pub fn endpoints(&self) -> String {
        Vec::from_iter(self.cluster.learners.values().map(String::as_str)).join(",")
    }

    /// The cluster's configuration, as a cluster file would give it, for [`Client::connect`].
    pub fn config(&self) -> &Cluster {
        &self.cluster
    }

    /// The ids of all members, whether they run or not.
    pub fn members(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.members.keys().copied()
    }

    /// Crashes a member, such as `AcceptorId(1)`, unless it is stopped already. An acceptor keeps
    /// its votes, as if on a disk. A proposer or a learner loses its state, and rebuilds it from
    /// the other members after a restart.
    #[track_caller]
    pub fn stop(&self, member: impl Into<NodeId>) {
        self.member(member.into()).stop();
    }

    /// Starts a member again at its address, unless it runs already. It catches up in the
    /// background.
    #[track_caller]
    pub fn start(&self, member: impl Into<NodeId>) {
        self.member(member.into()).start();
    }

    #[track_caller]
    fn member(&self, node: NodeId) -> MutexGuard<'_, Member> {
        let Some(member) = self.members.get(&node) else {
            let all = Vec::from_iter(self.members().map(|member| member.to_string())).join(", ");
            panic!("the test cluster has no member {node}, only {all}");
        };
        member.lock()
    }
}

/// Whether tokio's clock is paused in the caller's runtime.
pub(crate) fn is_clock_paused() -> bool {
    let before = tokio::time::Instant::now();
    std::thread::sleep(Duration::from_micros(10));
    before.elapsed().is_zero()
}

impl Default for TestCluster {
    fn default() -> Self {
        TestCluster::new()
    }
}
