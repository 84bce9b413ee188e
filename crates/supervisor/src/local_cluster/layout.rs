//! The layout of a local cluster: where its files are, and how each process is started.
//!
//! | path in the data directory | content |
//! |---|---|
//! | `a1/`, `l1/` | an acceptor's journal; a learner's state |
//! | `logs/a1.log` | a process's output |
//! | `logs/supervisor.log` | the output of a detached supervisor |
//! | `timeline.jsonl` | the supervisor's events |
//! | `supervisor.sock` | the control socket, for commands such as `ps` and `kill` |
//! | `forming` | present until formation has finished |

use std::fmt::Write as _;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;

use synod_admin::launch;
use synod_protocol::cluster::is_loopback;
use synod_protocol::{AcceptorId, Cluster, NodeId};

use super::ports::Ports;
use super::program::{GATEWAY_PROGRAM, Program, add_lifeline_and_log};

/// The name of a marker file in the data directory. It exists from the creation of a new cluster
/// until the cluster's formation has finished.
const FORMING_MARKER: &str = "forming";

/// A cluster on this host, and the paths of its files.
#[derive(Clone, Debug)]
pub struct LocalCluster {
    /// The content of the cluster file.
    pub cluster: Cluster,
    /// Absolute path of the cluster file.
    pub cluster_file: PathBuf,
    /// Directory of the executables.
    pub bin_dir: PathBuf,
    /// Absolute path of the directory for data, logs and the timeline.
    pub data_dir: PathBuf,
    /// If set, only the acceptor, proposer and learner with this id run on this host.
    pub only: Option<u16>,
}

/// The addresses of the gateways that run on this host. Without `only`, all gateways do. With
/// `only`, a gateway runs here if it has a loopback address, or the same host as the acceptor whose
/// id is `only`.
pub(super) fn gateways(cluster: &Cluster, only: Option<u16>) -> impl Iterator<Item = &str> {
    let host = |address: &str| address.rsplit_once(':').map(|(host, _)| host.to_string());
    let own_host =
        only.and_then(|id| cluster.acceptors.get(&AcceptorId(id))).and_then(|address| host(address));
    let runs_here = move |address: &&str| only.is_none() || is_loopback(address) || host(address) == own_host;
    cluster.gateways.iter().map(String::as_str).filter(runs_here)
}

/// Whether `node` runs on this host. Without `only`, all daemons do. If `only` is 2, for example,
/// just a2, p2 and l2 do.
pub(super) fn runs_here(node: NodeId, only: Option<u16>) -> bool {
    let id = match node {
        NodeId::Acceptor(id) => id.0,
        NodeId::Proposer(id) => id.0,
        NodeId::Learner(id) => id.0,
        NodeId::Client(_) => return false,
    };
    only.is_none_or(|only| only == id)
}

impl LocalCluster {
    /// The addresses of the gateways that run on this host.
    pub fn gateways(&self) -> Vec<String> {
        gateways(&self.cluster, self.only).map(String::from).collect()
    }

    /// Directory of the logs.
    pub fn log_dir(&self) -> PathBuf {
        self.data_dir.join("logs")
    }

    /// Rotates each log that is longer than `bytes`, like logrotate's `copytruncate`. One older
    /// file is kept.
    ///
    /// # Errors
    /// If a log can't be read or written.
    pub(crate) fn rotate_logs(&self, bytes: u64) -> io::Result<()> {
        for program in self.programs() {
            if program.log.metadata()?.len() > bytes {
                std::fs::copy(&program.log, program.log.with_extension("older"))?;
                // The process has opened the file for appending, so its next line is written at the
                // start of the truncated file.
                std::fs::File::options().write(true).open(&program.log)?.set_len(0)?;
            }
        }
        Ok(())
    }

    /// Directory of an acceptor's votes, or of a learner's state.
    pub fn data_dir_of(&self, node: NodeId) -> PathBuf {
        self.data_dir.join(node.to_string())
    }

    /// The nodes that have a disk: the acceptors and the learners.
    pub fn disks(&self) -> impl Iterator<Item = NodeId> + '_ {
        let acceptors = self.cluster.acceptors.keys().copied().map(NodeId::from);
        acceptors.chain(self.cluster.learners.keys().copied().map(NodeId::from))
    }

    /// Sets the disk faults that a node simulates, in a debug build. `faults` has the syntax of the
    /// journal's `DiskFaults`, such as `full` or `slow=20`.
    ///
    /// This writes `faults` to a file. A process enables fault injection only if that file exists
    /// at its start. So call this once before starting the process, even if `faults` is empty.
    /// Later calls then affect the running process.
    ///
    /// # Errors
    /// If the configuration file can't be written.
    pub fn set_disk_faults(&self, node: NodeId, faults: &str) -> io::Result<()> {
        std::fs::write(self.data_dir_of(node).with_extension("harsh"), faults)
    }

    /// The file that holds the timeline (the supervisor's event log), as JSON lines.
    pub fn timeline(&self) -> PathBuf {
        self.data_dir.join("timeline.jsonl")
    }

    /// The file to which a node's output is appended.
    pub fn log_of(&self, node: NodeId) -> PathBuf {
        self.log_dir().join(format!("{node}.log"))
    }

    /// The program of each process that runs on this host.
    pub fn programs(&self) -> Vec<Program> {
        let nodes = self.cluster.nodes().map(|(node, _)| node).filter(|node| runs_here(*node, self.only));
        nodes.map(|node| self.program(node, &self.data_dir_of(node))).collect()
    }

    /// The program that runs `node` with its data in `data_dir`. A proposer has no data, so it
    /// ignores `data_dir`. If the node isn't in the cluster file, the program's address is empty.
    ///
    /// # Panics
    /// If `node` is a client.
    pub fn program(&self, node: NodeId, data_dir: &Path) -> Program {
        let (name, arguments) = launch::daemon(&self.cluster, node, data_dir);
        Program {
            node,
            address: self.cluster.address(node).unwrap_or_default().to_string(),
            binary: self.bin_dir.join(name),
            cluster_file: self.cluster_file.clone(),
            arguments,
            log: self.log_of(node),
        }
    }

    /// The command that starts `node` with its default data directory. The node listens at its
    /// address in the cluster file, unless `Ports::relocate` has assigned it another address in
    /// `ports`.
    ///
    /// # Errors
    /// If the node's log can't be opened.
    pub fn command(&self, node: NodeId, ports: &Ports) -> io::Result<Command> {
        let mut command = self.program(node, &self.data_dir_of(node)).command()?;
        if let Some(address) = ports.relocated(node) {
            command.args(["--listen", address]);
        }
        Ok(command)
    }

    /// The file to which the gateways' output is appended.
    pub(crate) fn gateway_log(&self) -> PathBuf {
        self.log_dir().join("gateway.log")
    }

    /// The command that starts a gateway at `address`. Like a daemon, the gateway gets a pipe as
    /// its standard input (the *lifeline*), and stops when that pipe is closed.
    ///
    /// # Errors
    /// If the gateway's log can't be opened.
    pub fn gateway_command(&self, address: &str) -> io::Result<Command> {
        let mut command = Command::new(self.bin_dir.join(GATEWAY_PROGRAM));
        command.arg("--cluster").arg(&self.cluster_file).args(["--listen", address, "--lifeline"]);
        add_lifeline_and_log(command, &self.gateway_log())
    }

    /// Whether this host must form (bootstrap) the cluster. That is so in two cases:
    ///
    /// - The cluster is new: no acceptor has a data directory, and no learner has data.
    /// - An earlier formation didn't finish.
    ///
    /// If the acceptors run on several hosts, only the first acceptor's host forms the cluster.
    ///
    /// For a new cluster, this writes a marker file, so that formation is resumed if this process
    /// is killed.
    ///
    /// # Errors
    /// If the marker can't be written.
    pub(crate) fn needs_formation(&self) -> io::Result<bool> {
        if self.data_dir.join(FORMING_MARKER).exists() {
            return Ok(true);
        }

        let first = self.cluster.acceptors.keys().next().copied();
        if first.is_some_and(|first| !runs_here(first.into(), self.only)) {
            return Ok(false);
        }

        let has_files = |id: &synod_protocol::LearnerId| {
            self.data_dir.join(id.to_string()).read_dir().is_ok_and(|mut all| all.next().is_some())
        };
        let new = self.cluster.acceptors.keys().all(|id| !self.data_dir.join(id.to_string()).exists())
            && !self.cluster.learners.keys().any(has_files);
        if new {
            std::fs::write(
                self.data_dir.join(FORMING_MARKER),
                "the acceptors here are new; formation hasn't finished\n",
            )?;
        }
        Ok(new)
    }

    /// Records that formation has finished, by removing the marker file.
    ///
    /// # Errors
    /// If the marker can't be removed.
    pub(crate) fn mark_formed(&self) -> io::Result<()> {
        match std::fs::remove_file(self.data_dir.join(FORMING_MARKER)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed,
        }
    }

    /// Removes the data of the acceptors and learners. The logs and the timeline are kept.
    ///
    /// # Errors
    /// If a directory can't be removed.
    pub(crate) fn remove_data(&self) -> io::Result<()> {
        self.disks().try_for_each(|node| std::fs::remove_dir_all(self.data_dir_of(node)))
    }

    /// Formats the path of the data directory, followed by a table with the id, pid, address and
    /// log of each process.
    pub fn table(&self, pids: impl Fn(NodeId) -> Option<u32>) -> String {
        let mut table = format!("  data and logs in {}\n\n", self.data_dir.display());
        let mut row = |id: &str, pid: &str, address: &str, log: &str| {
            writeln!(table, "  {id:<4} {pid:<8} {address:<22} {log}")
                .expect("writing to a string can't fail");
        };
        row("id", "pid", "address", "log");
        for program in self.programs() {
            let pid = pids(program.node).map_or_else(|| "-".to_string(), |pid| pid.to_string());
            let log = program.log.strip_prefix(&self.data_dir).unwrap_or(&program.log);
            row(&program.node.to_string(), &pid, &program.address, &log.display().to_string());
        }
        table
    }
}

pub(super) fn absolute(path: &Path) -> PathBuf {
    std::path::absolute(path).unwrap_or_else(|_| path.to_path_buf())
}
