//! A cluster on virtual hosts, with real data directories. Its calls are those of the process
//! tests' cluster, so that both programs can share a test.

use std::cell::Cell;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::{Duration, SystemTime};

use synod::backup::{self, Target};
use synod::membership::{self, Edit, MemberAddress};
use synod_client::{Client, Options, Protection};
use synod_protocol::message::{PhaseName, Status};
use synod_protocol::{Ballot, ClientId, Cluster, LearnerId, NodeId, ProposerId};
use synod_test_cluster::{Builder, VirtualCluster};
use synod_tests::DEADLINE;
use tokio::time::{Instant, sleep};

use crate::seeds;

/// Time between two checks of a condition.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

pub(crate) struct Daemons {
    /// The members as the test knows them. Those that start read the first cluster file.
    pub(crate) cluster: Cluster,
    pub(crate) folder: PathBuf,
    pub(crate) seed: u64,
    pub(crate) hosts: Rc<VirtualCluster>,
}

/// A number that no other call in this run gets.
fn next_number() -> u64 {
    thread_local!(static LAST: Cell<u64> = const { Cell::new(0) });
    LAST.set(LAST.get() + 1);
    LAST.get()
}

/// A host for clients that nobody else uses.
pub(crate) fn new_host() -> ClientId {
    ClientId(100 + next_number())
}

impl Daemons {
    /// Lays out so many acceptors, proposers and learners, with `rest` in their cluster file. With
    /// an even seed, the last learner has the disk engine. Starts nothing.
    pub(crate) fn prepare(name: &str, sizes: (u16, u16, u16), rest: &str) -> Daemons {
        let has_disk_engine = seeds::seed().is_multiple_of(2);
        Daemons::prepare_with(name, sizes, rest, |builder| {
            if has_disk_engine { builder.disk_engine(LearnerId(sizes.2)) } else { builder }
        })
    }

    /// The same, with the engines that `change` chooses.
    pub(crate) fn prepare_with(
        name: &str,
        (acceptors, proposers, learners): (u16, u16, u16),
        rest: &str,
        change: impl FnOnce(Builder) -> Builder,
    ) -> Daemons {
        let folder = seeds::folder().join(format!("{name}-{}", next_number()));
        std::fs::create_dir_all(&folder).unwrap();
        // Small segments: a new acceptor must fill one with zeros before it votes.
        let tuning = if rest.contains("[tuning]") { "" } else { "[tuning]\nsegment_bytes = 262144" };
        let builder = VirtualCluster::builder().members(acceptors, proposers, learners).directory(&folder);
        let hosts = change(builder.settings(rest).settings(tuning)).build();
        Daemons { cluster: hosts.config().clone(), folder, seed: seeds::seed(), hosts: hosts.into() }
    }

    /// A formed cluster with a leader, in which every member takes part.
    pub(crate) async fn formed(name: &str, sizes: (u16, u16, u16)) -> Daemons {
        Daemons::prepare(name, sizes, "").serving().await
    }

    /// Starts all members, forms the cluster, and waits until it serves.
    pub(crate) async fn serving(mut self) -> Daemons {
        self.start_all();
        self.form().await;
        self.wait_until_serving().await;
        self
    }

    /// Makes certificates in the directory `keys`, and encrypts all connections.
    pub(crate) fn encrypt(&mut self) {
        let keys = self.folder.join("keys");
        synod::certificates::make(&self.cluster, &keys, SystemTime::now()).unwrap();
        self.cluster.protection = Protection::Tls(keys);
        *Rc::get_mut(&mut self.hosts).expect("no gateway runs yet").config_mut() = self.cluster.clone();
    }

    pub(crate) async fn form(&self) {
        synod::bootstrap::form_with(&self.cluster, self.hosts.settings(), DEADLINE, |_, _| {}).await.unwrap();
    }

    /// A client with a long deadline, on the test's own host.
    pub(crate) fn client(&self) -> Client {
        Client::connect(self.cluster.clone(), Options { deadline: DEADLINE })
    }

    /// Makes a backup, like `synod backup`.
    pub(crate) async fn back_up(&self, file: &Path) {
        let client = self.client();
        let slot = backup::linearizable_slot(&client).await.unwrap();
        client.close().await.unwrap();
        backup::back_up(&self.cluster, Target::file(file, false).unwrap(), slot, |_| {}).await.unwrap();
    }

    /// Restores a backup, like `synod restore`.
    pub(crate) async fn restore(&self, file: &Path) {
        let (client, file) = (self.client(), File::open(file).unwrap());
        synod::restore::restore(&client, &self.cluster.limits, file, |_| {}).await.unwrap();
        client.close().await.unwrap();
    }

    pub(crate) fn nodes(&self) -> Vec<NodeId> {
        self.cluster.nodes().map(|(node, _)| node).collect()
    }

    pub(crate) fn start(&mut self, node: impl Into<NodeId>) {
        self.hosts.start(node);
    }

    pub(crate) fn start_all(&mut self) {
        self.nodes().into_iter().for_each(|node| self.start(node));
    }

    /// Starts a node that isn't a member.
    pub(crate) fn start_new(&mut self, node: impl Into<NodeId>) -> MemberAddress {
        let node = node.into();
        self.start(node);
        MemberAddress { node, address: self.hosts.address(node) }
    }

    /// Changes the members, like `synod admin change`.
    pub(crate) async fn change(&mut self, edit: &Edit) {
        let (rosters, _) = membership::reconfigure(&self.cluster, edit, DEADLINE, |_| {}).await.unwrap();
        self.cluster = self.cluster.with_rosters(&rosters, None);
    }

    pub(crate) fn kill(&mut self, node: impl Into<NodeId>) {
        self.hosts.stop(node);
    }

    pub(crate) fn kill_all(&mut self) {
        self.nodes().into_iter().for_each(|node| self.kill(node));
    }

    /// Stops a running node cleanly, and waits until it has ended.
    pub(crate) async fn stop(&mut self, node: impl Into<NodeId>) {
        self.hosts.shut_down(node).await;
    }

    pub(crate) fn data_dir(&self, node: impl Into<NodeId>) -> PathBuf {
        self.hosts.data_dir(node).unwrap()
    }

    /// Everything that a node has logged.
    pub(crate) fn log(&self, node: impl Into<NodeId>) -> String {
        seeds::log_of(self.hosts.address(node).parse::<std::net::SocketAddr>().unwrap().ip())
    }

    /// A node's status; `None` if it doesn't answer.
    pub(crate) async fn status(&self, node: impl Into<NodeId>) -> Option<Status> {
        synod_tests::status(&self.cluster, node.into()).await
    }

    /// The leader and its ballot, if a proposer says that it leads.
    pub(crate) async fn leader(&self) -> Option<(ProposerId, Ballot)> {
        let ask = async |id: &ProposerId| match self.status(*id).await? {
            Status::Proposer(status) if status.phase == PhaseName::Leading => Some((*id, status.ballot)),
            _ => None,
        };
        let leaders = futures::future::join_all(self.cluster.proposers.keys().map(ask)).await;
        leaders.into_iter().flatten().max_by_key(|(_, ballot)| *ballot)
    }

    pub(crate) async fn wait_for_leader(&self) -> (ProposerId, Ballot) {
        self.wait_for("a leader", Daemons::leader).await
    }

    /// Waits until a proposer leads and every running member answers.
    pub(crate) async fn wait_until_serving(&self) {
        self.wait_for_leader().await;
        for node in self.nodes().into_iter().filter(|node| self.hosts.is_running(*node)) {
            self.wait_for(&format!("{node} to answer"), async |daemons| daemons.status(node).await).await;
        }
    }

    /// Polls until `ask` returns a value. Panics if that takes longer than [`DEADLINE`].
    pub(crate) async fn wait_for<T>(&self, what: &str, ask: impl AsyncFn(&Daemons) -> Option<T>) -> T {
        let began = Instant::now();
        loop {
            if let Some(answer) = ask(self).await {
                return answer;
            }
            assert!(began.elapsed() < DEADLINE, "waited {DEADLINE:?} for {what}");
            sleep(POLL_INTERVAL).await;
        }
    }
}
