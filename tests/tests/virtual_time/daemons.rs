//! A cluster on virtual hosts, with real data directories. Most of its calls are shared
//! with the process tests' cluster.

#[path = "../shared/daemons.rs"]
mod shared;

use std::cell::Cell;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::SystemTime;

use synod_admin::membership::MemberAddress;
use synod_backup::backup::{self, Target};
use synod_client::Protection;
use synod_protocol::{ClientId, Cluster, LearnerId, NodeId};
use synod_server::composition::Engine;
use synod_test_cluster::{Builder, VirtualCluster};
use synod_tests::{DEADLINE, status};
use tokio::time::timeout;

use crate::parameters::Engines;
use crate::seeds;

pub(crate) struct Daemons {
    /// The members as the test knows them. Those that start read the cluster file.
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

/// Replaces the directory `to` with a copy of `from`.
pub(crate) fn copy(from: &Path, to: &Path) {
    let _may_be_absent = std::fs::remove_dir_all(to);
    assert!(std::process::Command::new("cp").arg("-a").args([from, to]).status().unwrap().success());
}

/// Sets the engines of all learners, including those that a test adds later.
pub(crate) fn set_engines(builder: Builder, engines: Engines) -> Builder {
    let on_disk = (1..100).filter(|id| engines.of(*id) == Engine::Disk);
    on_disk.map(LearnerId).fold(builder, Builder::disk_engine)
}

impl Daemons {
    /// Lays out so many acceptors, proposers and learners, with `rest` in their cluster file. The
    /// test runs once with each engine. Starts nothing.
    pub(crate) fn prepare(name: &str, sizes: (u16, u16, u16), rest: &str) -> Daemons {
        Daemons::prepare_with(name, sizes, rest, |builder| set_engines(builder, Engines::in_turn()))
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

    /// Makes certificates in the directory `keys`, and encrypts all connections.
    pub(crate) fn encrypt(&mut self) {
        let keys = self.folder.join("keys");
        synod_admin::certificates::make(&self.cluster, &keys, SystemTime::now()).unwrap();
        self.cluster.protection = Protection::Tls(keys);
        self.rewrite(self.cluster.clone());
    }

    /// Adds an observer to the cluster file. Running members needn't know of it.
    pub(crate) fn add_observer(&mut self, id: u16) {
        self.cluster.observers.insert(LearnerId(id), self.hosts.address(LearnerId(id)));
        self.rewrite(self.cluster.clone());
    }

    /// Replaces the cluster file, for the members that start from now on.
    pub(crate) fn rewrite(&mut self, file: Cluster) {
        *Rc::get_mut(&mut self.hosts).expect("no gateway runs yet").config_mut() = file;
    }

    pub(crate) async fn form(&self) {
        synod_admin::bootstrap::form(&self.cluster, DEADLINE, |_, _| {}).await.unwrap();
    }

    /// Makes a backup, like `synod backup`.
    pub(crate) async fn back_up(&self, file: &Path) {
        let client = self.client();
        let slot = backup::linearizable_slot(&client).await.unwrap();
        client.close().await.unwrap();
        backup::back_up(&self.cluster, Target::file(file, false).unwrap(), slot, |_| {}).await.unwrap();
    }

    /// Restores a backup, like `synod restore --bump-revision 0`.
    pub(crate) async fn restore(&self, file: &Path) {
        let (client, file) = (self.client(), File::open(file).unwrap());
        let plan = synod_backup::restore::Plan { bump: Some(0), ..Default::default() };
        synod_backup::restore::load(&client, file, plan, |_: &str| {}).await.unwrap();
        client.close().await.unwrap();
    }

    fn is_running(&self, node: NodeId) -> bool {
        self.hosts.is_running(node)
    }

    pub(crate) fn start(&mut self, node: impl Into<NodeId>) {
        self.hosts.start(node);
    }

    /// Starts a node that isn't a member.
    pub(crate) fn start_new(&mut self, node: impl Into<NodeId>) -> MemberAddress {
        let node = node.into();
        self.start(node);
        MemberAddress { node, address: self.hosts.address(node) }
    }

    /// Where `node` listens from its next start on: at an address that nobody else has.
    pub(crate) fn move_to(&mut self, node: NodeId) -> MemberAddress {
        MemberAddress { node, address: self.hosts.relocate(node) }
    }

    /// Waits until a node has ended by itself. Returns its exit code, and its log with its error.
    pub(crate) async fn ended(&mut self, node: impl Into<NodeId>) -> (Option<i32>, String) {
        let node = node.into();
        let ended = timeout(DEADLINE, self.hosts.ended(node)).await;
        let (code, error) = ended.unwrap_or_else(|_| panic!("{node} goes on"));
        (Some(code.into()), self.log(node) + &error)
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
}
