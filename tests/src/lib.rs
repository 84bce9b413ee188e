//! A cluster of real daemons for tests: real processes and sockets, with data on the real disk, in
//! cargo's target directory.
//!
//! The supervisor's [`LocalCluster`] lays the cluster out and starts it. Its ports are claimed
//! while it exists, so clusters of parallel tests never meet, and a port is still free when its
//! process starts again. No test sleeps and hopes: it waits until it sees what it needs, with one
//! deadline for everything, and otherwise says what it saw. If a test fails, its cluster's seed is
//! printed, and its logs stay.

#![allow(clippy::unwrap_used, reason = "helpers of tests fail as tests do")]

mod binaries;
#[path = "../tests/shared/daemons.rs"]
mod daemons;
mod overdue;
mod ports;
mod probe;
mod skip;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use synod_admin::membership::MemberAddress;
use synod_protocol::cluster::tables;
use synod_protocol::metamorphic::{SmallCaps, SmallCapsGuard};
use synod_protocol::{Cluster, NodeId};
use synod_supervisor::local_cluster::{LocalCluster, OwnedProcess, Ports};

pub use binaries::{bin_dir, binary, command, compile, isolate};
pub use ports::Block;
pub use probe::{connect, dial_as, raw_stream, status};
pub use skip::skip;

/// The longest that anything may take. Generous: it ends a test that hangs, not a slow one.
pub const DEADLINE: Duration = Duration::from_secs(30);
/// The variable that sets the seed of every random choice in these tests.
pub const SEED: &str = "SYNOD_PROCESS_SEED";

/// A cluster of daemons. They end when this is dropped.
#[derive(Debug)]
pub struct Daemons {
    /// The content of the cluster file.
    pub cluster: Cluster,
    /// The cluster file.
    pub file: PathBuf,
    /// Directory of logs and data.
    pub folder: PathBuf,
    /// The seed of every random choice in the test.
    pub seed: u64,
    running: BTreeMap<NodeId, OwnedProcess>,
    ports: Ports,
}

/// The seed of this test: from the environment, or drawn.
pub fn seed() -> u64 {
    thread_local!(static DRAWN: u64 = rand::random());
    match std::env::var(SEED) {
        Ok(seed) => seed.parse().unwrap_or_else(|error| panic!("{SEED}={seed}: {error}")),
        Err(_) => DRAWN.with(|seed| *seed),
    }
}

/// This thread, and the programs that it starts, draw their metamorphic constants small.
pub fn small_caps() -> SmallCapsGuard {
    SmallCaps { seed: seed(), with_rules: false }.in_thread()
}

/// A new empty directory on disk for the test `name`.
pub fn new_folder(name: &str) -> PathBuf {
    static NUMBER: AtomicU32 = AtomicU32::new(0);
    overdue::watch_this_test();
    let number = NUMBER.fetch_add(1, Ordering::Relaxed);
    let target = bin_dir().parent().expect("binaries lie in a folder of the target folder");
    let folder = target.join("process-tests").join(format!("{name}-{}-{number}", std::process::id()));
    std::fs::create_dir_all(&folder).unwrap();
    folder
}

/// A cluster file with so many acceptors, proposers and learners, on `ports`, and with `rest` at
/// its end.
pub fn cluster_text(ports: &Block, sizes: (u16, u16, u16), rest: &str) -> String {
    let mut next = ports.addresses();
    file_text(&tables(sizes, |_| next.next().expect("a block has ports for every test's cluster")), rest)
}

fn file_text(tables: &str, rest: &str) -> String {
    // Small segments: a new acceptor must fill one with zeros before it votes.
    let tuning = if rest.contains("[tuning]") { "" } else { "[tuning]\nsegment_bytes = 1048576\n" };
    format!("name = \"process-test\"\n{tables}{rest}\n{tuning}")
}

impl Daemons {
    /// Makes a directory and a cluster file with so many acceptors, proposers and learners, and
    /// with `rest` at its end. Starts nothing.
    pub fn prepare(name: &str, sizes: (u16, u16, u16), rest: &str) -> Daemons {
        let mut ports = Ports::default();
        let text = file_text(&ports.member_tables(sizes).unwrap(), rest);
        let LocalCluster { cluster, cluster_file: file, data_dir: folder, .. } =
            LocalCluster::create(&text, bin_dir(), &new_folder(name)).unwrap();
        Daemons { cluster, file, folder, seed: seed(), running: BTreeMap::new(), ports }
    }

    /// The cluster as the public fields describe it at this moment: tests may replace them.
    pub fn local(&self) -> LocalCluster {
        LocalCluster {
            cluster: self.cluster.clone(),
            cluster_file: self.file.clone(),
            bin_dir: bin_dir().into(),
            data_dir: self.folder.clone(),
            only: None,
        }
    }

    /// Makes certificates in the directory `keys`, and encrypts the connections of processes that
    /// are started from now on.
    pub fn encrypt(&mut self) {
        let mut local = self.local();
        local.enable_tls().unwrap();
        self.cluster = local.cluster;
    }

    /// Forms the cluster, like `synod admin form`.
    pub async fn form(&self) {
        self.local().form(DEADLINE).await.unwrap();
    }

    /// Adds an observer to the cluster file. Running processes needn't know of it.
    pub fn add_observer(&mut self, id: u16) {
        let address = self.ports.claim_address().unwrap();
        let text = std::fs::read_to_string(&self.file).unwrap();
        self.rewrite(&format!("{text}\n[[observers]]\nid = {id}\naddress = \"{address}\"\n"));
    }

    /// Replaces the cluster file.
    pub fn rewrite(&mut self, text: &str) {
        std::fs::write(&self.file, text).unwrap();
        self.cluster = Cluster::parse(text, &[]).unwrap();
    }

    /// Where `node` listens from its next start on: at an address that nobody else has.
    pub fn move_to(&mut self, node: impl Into<NodeId>) -> MemberAddress {
        let node = node.into();
        MemberAddress { node, address: self.ports.relocate(node).unwrap() }
    }

    /// Starts a node that isn't in the cluster file.
    pub fn start_new(&mut self, node: impl Into<NodeId>) -> MemberAddress {
        let address = self.move_to(node);
        self.start(address.node);
        address
    }

    /// Stops a running node cleanly, and waits until it has ended.
    pub async fn stop(&mut self, node: impl Into<NodeId>) {
        let node = node.into();
        self.running.get_mut(&node).unwrap_or_else(|| panic!("{node} doesn't run")).close_lifeline();
        let (code, log) = self.ended(node).await;
        assert_eq!(code, Some(0), "{node} didn't stop well:\n{log}");
    }

    fn is_running(&self, node: NodeId) -> bool {
        self.running.contains_key(&node)
    }

    /// Starts a node.
    pub fn start(&mut self, node: impl Into<NodeId>) {
        self.start_with(node, &[]);
    }

    /// Starts a node with more flags.
    pub fn start_with(&mut self, node: impl Into<NodeId>, flags: &[&str]) {
        self.start_as(node, |command| _ = command.args(flags));
    }

    /// Starts a node with a changed command.
    pub fn start_as(&mut self, node: impl Into<NodeId>, change: impl FnOnce(&mut Command)) {
        let node = node.into();
        let mut command = for_test(self.local().command(node, &self.ports).unwrap());
        change(&mut command);
        let before = self.running.insert(node, OwnedProcess::spawn(&mut command).unwrap());
        assert!(before.is_none(), "{node} was started twice");
    }

    /// The command that starts a node with this cluster file and data directory (proposers have
    /// none). Its output goes to its log.
    pub fn daemon(&self, node: NodeId, file: &Path, data_dir: &Path) -> Command {
        let local = LocalCluster { cluster_file: file.into(), ..self.local() };
        for_test(local.program(node, data_dir).command().unwrap())
    }

    /// Directory of an acceptor's journal or a learner's store.
    pub fn data_dir(&self, node: impl Into<NodeId>) -> PathBuf {
        self.local().data_dir_of(node.into())
    }

    /// Everything a node has logged.
    pub fn log(&self, node: impl Into<NodeId>) -> String {
        String::from_utf8_lossy(&std::fs::read(self.local().log_of(node.into())).unwrap_or_default())
            .into_owned()
    }

    /// Kills a node (SIGKILL), and waits until it has ended.
    pub fn kill(&mut self, node: impl Into<NodeId>) {
        drop(self.take_process(node.into()));
    }

    fn take_process(&mut self, node: NodeId) -> OwnedProcess {
        self.running.remove(&node).unwrap_or_else(|| panic!("{node} doesn't run"))
    }

    /// Kills every node at once.
    pub fn kill_all(&mut self) {
        self.running.values().for_each(OwnedProcess::kill);
        self.running.clear();
    }

    /// The process id of every running node.
    pub fn pids(&self) -> BTreeMap<NodeId, u32> {
        self.running.iter().map(|(node, process)| (*node, process.pid())).collect()
    }

    /// Waits until a node has ended by itself. Returns its exit code and its log.
    pub async fn ended(&mut self, node: impl Into<NodeId>) -> (Option<i32>, String) {
        let node = node.into();
        let status = self.take_process(node).wait(DEADLINE).await.unwrap();
        let status = status.unwrap_or_else(|| panic!("{node} goes on; it logged:\n{}", self.log(node)));
        (status.code(), self.log(node))
    }
}

/// Checks that a text contains all of `parts`.
#[track_caller]
pub fn says(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "no {part:?} in:\n{text}");
    }
}

/// Signals a child that nobody has waited for.
pub fn signal(pid: u32, signal: Signal) {
    kill_process(Pid::from_raw(pid as i32).unwrap(), signal).unwrap();
}

/// A daemon's command with the tests' environment and log level.
fn for_test(mut command: Command) -> Command {
    command.args(["--log", "info"]);
    isolate(command)
}

impl Drop for Daemons {
    fn drop(&mut self) {
        self.kill_all();
        if std::thread::panicking() {
            eprintln!("logs and data: {}; replay with {SEED}={}", self.folder.display(), self.seed);
        } else {
            let _removed = std::fs::remove_dir_all(&self.folder);
        }
    }
}
