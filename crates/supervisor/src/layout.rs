//! Checks everything before the start, and says where everything is: cluster file, executables,
//! ports, data directory.
//!
//! Every error says what is wrong, that nothing was started, and what to do.

use std::fmt::Write as _;
use std::io;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use synod_console::cluster::{self, ClusterFileError};
use synod_operator::launch;
use synod_protocol::cluster::{Protection, is_own_host};
use synod_protocol::{AcceptorId, Cluster, NodeId};

use crate::policy::Kind;
use crate::process::Program;

/// File that marks a data directory whose acceptors are new, and perhaps not formed yet.
const FORMING: &str = "forming";

/// Why the supervisor started nothing.
#[derive(Debug, thiserror::Error)]
pub enum LayoutError {
    /// The cluster file can't be read or is wrong.
    #[error("{0}")]
    Cluster(#[from] ClusterFileError),
    /// The cluster file has addresses of other hosts.
    #[error(
        "cluster file {}: {nodes} not on this host; nothing was started; on several hosts, `synod-supervisor up --only ID` starts the \
         processes of one; their connections must be encrypted: `synod admin certificates` makes what that needs",
        path.display()
    )]
    Remote {
        /// The file.
        path: PathBuf,
        /// The nodes on other hosts.
        nodes: String,
    },
    /// Executables are missing.
    #[error(
        "{missing} not in {}; nothing was started; build with scripts/supervisor.sh (or cargo build --release), or name their \
         directory with --bin-dir", bin_dir.display()
    )]
    Binaries {
        /// The missing executables.
        missing: String,
        /// The directory that should have them.
        bin_dir: PathBuf,
    },
    /// Other processes use the cluster's ports.
    #[error(
        "addresses of cluster file {} can't be listened on:\n{taken}nothing was started; if that is an earlier cluster, stop its supervisor \
         (Ctrl-C there); `ss -ltnp` names the process behind a port; or copy the cluster file and give it other ports (--cluster)",
        path.display()
    )]
    Ports {
        /// The file.
        path: PathBuf,
        /// A line for each port.
        taken: String,
    },
    /// The data directory can't be made.
    #[error("data directory {}: {error}; nothing was started; make it writable, or name another with --data-dir", path.display())]
    Data {
        /// The directory.
        path: PathBuf,
        /// The operating system's error.
        error: io::Error,
    },
}

/// How long the processes of a supervisor that was killed may take to leave their ports.
const LEAVING: Duration = Duration::from_secs(2);

/// A cluster on this host, and the places of its files.
#[derive(Clone, Debug)]
pub struct Layout {
    /// The cluster.
    pub cluster: Cluster,
    /// Absolute path of its cluster file.
    pub cluster_file: PathBuf,
    /// Directory of the executables.
    pub bin_dir: PathBuf,
    /// Absolute path of the directory for data, logs and the timeline.
    pub data_dir: PathBuf,
    /// The id of the processes that run here, if not all do.
    pub only: Option<u16>,
}

/// The processes of `cluster`, all of them or those with one id, and its gateways; each with its
/// address.
fn listeners(cluster: &Cluster, only: Option<u16>) -> impl Iterator<Item = (String, &str)> {
    let nodes = cluster.nodes().filter(move |(node, _)| runs_here(*node, only));
    let gateways = gateways(cluster, only).map(|address| ("the gateway".to_string(), address));
    nodes.map(|(node, address)| (node.to_string(), address)).chain(gateways)
}

/// The addresses of the gateways that run here: those on the host of the acceptor that does.
fn gateways(cluster: &Cluster, only: Option<u16>) -> impl Iterator<Item = &str> {
    let host = |address: &str| address.rsplit_once(':').map(|(host, _)| host.to_string());
    let here = only.and_then(|id| cluster.acceptors.get(&AcceptorId(id))).and_then(|address| host(address));
    let runs_here = move |address: &&str| only.is_none() || is_own_host(address) || host(address) == here;
    cluster.gateways.iter().map(String::as_str).filter(runs_here)
}

fn runs_here(node: NodeId, only: Option<u16>) -> bool {
    let id = match node {
        NodeId::Acceptor(id) => id.0,
        NodeId::Proposer(id) => id.0,
        NodeId::Learner(id) => id.0,
        NodeId::Client(_) => return false,
    };
    only.is_none_or(|only| only == id)
}

/// Processes and gateways that other hosts could reach. Gateways with certificates of their own may
/// be anywhere.
fn remote(cluster: &Cluster) -> Vec<String> {
    let is_sure =
        |address| cluster.gateway_tls.is_some() && cluster.gateways.iter().any(|gateway| gateway == address);
    let remote = listeners(cluster, None).filter(|(_, address)| !is_own_host(address) && !is_sure(*address));
    remote.map(|(whose, address)| format!("{whose} ({address})")).collect()
}

/// The addresses that can't be listened on, each with whose it is and the reason.
pub fn taken(cluster: &Cluster, only: Option<u16>) -> Vec<(String, String, io::Error)> {
    let refused = |(whose, address): (String, &str)| {
        TcpListener::bind(address).err().map(|error| (whose, address.to_string(), error))
    };
    listeners(cluster, only).filter_map(refused).collect()
}

impl Layout {
    /// Checks the cluster in `cluster_file`, and makes its directories.
    ///
    /// # Errors
    /// If anything would keep the cluster from starting.
    pub fn check(
        cluster_file: &Path,
        bin_dir: PathBuf,
        data_dir: &Path,
        only: Option<u16>,
    ) -> Result<Layout, LayoutError> {
        let (cluster, _) = cluster::read(cluster_file, &[])?;
        let path = cluster_file.to_path_buf();
        let nodes = remote(&cluster);
        if !nodes.is_empty() && (only.is_none() || cluster.protection == Protection::OwnHost) {
            let verb = if nodes.len() == 1 { "is" } else { "are" };
            return Err(LayoutError::Remote { path, nodes: format!("{} {verb}", nodes.join(", ")) });
        }
        let (cluster_file, data_dir) = (absolute(cluster_file), absolute(data_dir));
        let layout = Layout { cluster, cluster_file, bin_dir, data_dir, only };
        layout.check_binaries()?;
        let begun = Instant::now();
        let taken = loop {
            let taken = taken(&layout.cluster, only);
            if taken.is_empty() || begun.elapsed() >= LEAVING {
                break taken;
            }
            std::thread::sleep(Duration::from_millis(10));
        };
        if !taken.is_empty() {
            let mut lines = String::new();
            for (whose, address, error) in taken {
                writeln!(lines, "  {address} ({whose}): {error}").expect("writing to a string can't fail");
            }
            return Err(LayoutError::Ports { path, taken: lines });
        }
        std::fs::create_dir_all(layout.logs())
            .map_err(|error| LayoutError::Data { path: layout.data_dir.clone(), error })?;
        Ok(layout)
    }

    fn check_binaries(&self) -> Result<(), LayoutError> {
        let kinds = [Kind::Acceptor, Kind::Proposer, Kind::Learner];
        let missing: Vec<_> = kinds.into_iter().filter(|kind| !self.binary(*kind).is_file()).collect();
        if missing.is_empty() {
            return Ok(());
        }
        let names: Vec<_> = missing.iter().map(|kind| format!("synod-{}", kind.name())).collect();
        let verb = if names.len() == 1 { "is" } else { "are" };
        let missing = format!("{} {verb}", names.join(", "));
        Err(LayoutError::Binaries { missing, bin_dir: self.bin_dir.clone() })
    }

    fn binary(&self, kind: Kind) -> PathBuf {
        self.bin_dir.join(format!("synod-{}{}", kind.name(), std::env::consts::EXE_SUFFIX))
    }

    /// The addresses of the gateways that run here.
    pub fn gateways(&self) -> Vec<String> {
        gateways(&self.cluster, self.only).map(String::from).collect()
    }

    /// Directory of the logs.
    pub fn logs(&self) -> PathBuf {
        self.data_dir.join("logs")
    }

    /// Cuts each log that is longer than `bytes`. Its last part is kept in a file beside it, which
    /// replaces the part kept before.
    ///
    /// # Errors
    /// If a log can't be read or written.
    pub fn cut_logs(&self, bytes: u64) -> io::Result<()> {
        for program in self.programs() {
            if program.log.metadata()?.len() > bytes {
                std::fs::copy(&program.log, program.log.with_extension("older"))?;
                // The process appends to the file, so its next line comes at the start.
                std::fs::File::options().write(true).open(&program.log)?.set_len(0)?;
            }
        }
        Ok(())
    }

    /// Directory of an acceptor's votes, or of a learner's state.
    pub fn data_of(&self, node: NodeId) -> PathBuf {
        self.data_dir.join(node.to_string())
    }

    /// The nodes that have a disk.
    pub fn disks(&self) -> impl Iterator<Item = NodeId> + '_ {
        let acceptors = self.cluster.acceptors.keys().copied().map(NodeId::from);
        acceptors.chain(self.cluster.learners.keys().copied().map(NodeId::from))
    }

    /// Sets how a node's disk behaves; see `synod_journal::harsh`. Works only if it was set at
    /// least once before the process started.
    ///
    /// # Errors
    /// If it can't be written.
    pub fn set_manners(&self, node: NodeId, manners: &str) -> io::Result<()> {
        std::fs::write(self.data_of(node).with_extension("harsh"), manners)
    }

    /// File of the timeline's JSON lines.
    pub fn timeline(&self) -> PathBuf {
        self.data_dir.join("timeline.jsonl")
    }

    /// The program for each process of the cluster.
    pub fn programs(&self) -> Vec<Program> {
        let program = |(node, address): (NodeId, &str)| {
            let (name, arguments) = launch::daemon(&self.cluster, node, &self.data_of(node));
            Program {
                node,
                address: address.to_string(),
                binary: self.bin_dir.join(name),
                cluster_file: self.cluster_file.clone(),
                arguments,
                log: self.logs().join(format!("{node}.log")),
            }
        };
        self.cluster.nodes().filter(|(node, _)| runs_here(*node, self.only)).map(program).collect()
    }

    /// Whether the acceptors must be formed into a new cluster: all their directories are new, or
    /// an earlier formation wasn't finished. If they don't all run here, that is done where the
    /// first one runs. Noted on disk, so that it isn't forgotten if this
    /// process is killed.
    ///
    /// # Errors
    /// If the note can't be written.
    pub fn needs_formation(&self) -> io::Result<bool> {
        if self.data_dir.join(FORMING).exists() {
            return Ok(true);
        }
        let first = self.cluster.acceptors.keys().next().copied();
        if first.is_some_and(|first| !runs_here(first.into(), self.only)) {
            return Ok(false);
        }
        let new = self.cluster.acceptors.keys().all(|id| !self.data_dir.join(id.to_string()).exists());
        if new {
            std::fs::write(
                self.data_dir.join(FORMING),
                "the acceptors here are new; formation hasn't finished\n",
            )?;
        }
        Ok(new)
    }

    /// Notes that the acceptors are formed.
    ///
    /// # Errors
    /// If the note can't be removed.
    pub fn formed(&self) -> io::Result<()> {
        match std::fs::remove_file(self.data_dir.join(FORMING)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed,
        }
    }

    /// Removes the data of acceptors and learners. Logs and timeline stay.
    ///
    /// # Errors
    /// If it can't be removed.
    pub fn remove_data(&self) -> io::Result<()> {
        self.disks().try_for_each(|node| std::fs::remove_dir_all(self.data_of(node)))
    }

    /// A table of all processes: id, pid, address and log; above it, the data directory.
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

fn absolute(path: &Path) -> PathBuf {
    std::path::absolute(path).unwrap_or_else(|_| path.to_path_buf())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn taken_ports_are_named() {
        let holder = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = holder.local_addr().unwrap().to_string();
        let text = format!(
            "name = \"t\"\n[[acceptors]]\nid = 1\naddress = \"{address}\"\n[[proposers]]\nid = 1\naddress = \"localhost:1\"\n\
             [[learners]]\nid = 1\naddress = \"127.0.0.1:2\"\n"
        );
        let cluster = Cluster::parse(&text, &[]).unwrap();
        let taken = taken(&cluster, None);
        assert!(taken.iter().any(|(whose, found, _)| whose == "a1" && *found == address), "{taken:?}");
    }

    #[test]
    fn a_gateway_that_others_can_reach_is_refused() {
        let text = "name = \"t\"\ngateways = [\"0.0.0.0:2379\"]\n[[acceptors]]\nid = 1\naddress = \"127.0.0.1:1\"\n\
                    [[proposers]]\nid = 1\naddress = \"localhost:2\"\n[[learners]]\nid = 1\naddress = \"[::1]:3\"\n";
        assert_eq!(remote(&Cluster::parse(text, &[]).unwrap()), ["the gateway (0.0.0.0:2379)"]);
    }
}
