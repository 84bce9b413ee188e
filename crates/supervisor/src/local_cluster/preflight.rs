//! The checks that run before a local cluster is started from an existing cluster file. They cover
//! the hosts in the file, the certificates, the executables, the ports and the data directory.
//!
//! Every error says what is wrong, that nothing was started, and what to do.

use std::fmt::Write as _;
use std::io;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use synod_admin::certificates;
use synod_console::cluster::{self, ClusterFileError};
use synod_protocol::Cluster;
use synod_protocol::cluster::{Protection, is_loopback};

use super::layout::{LocalCluster, absolute, gateways, runs_here};
use super::program::gateway_dir;
use super::role::RoleKind;

/// The reason why a preflight check failed. No process was started.
#[derive(Debug, thiserror::Error)]
pub enum LayoutError {
    /// The cluster file can't be read or is invalid.
    #[error("{0}")]
    Cluster(#[from] ClusterFileError),
    /// The cluster file has addresses of other hosts.
    #[error(
        "cluster file {}: {nodes} not on this host; nothing was started\n\
         hint: for a cluster on several hosts, create certificates with `synod admin certificates`, and \
         run `synod-supervisor up --only ID` on each host",
        path.display()
    )]
    Remote {
        /// The path of the cluster file.
        path: PathBuf,
        /// The nodes on other hosts, followed by "is" or "are".
        nodes: String,
    },
    /// A certificate is missing or unusable.
    #[error("nothing was started: {0}")]
    Certificate(String),
    /// Executables are missing.
    #[error(
        "{missing} not in {}; nothing was started\n\
         hint: build the daemons with `scripts/supervisor.sh` or `cargo build --release`, or pass their \
         directory with --bin-dir", bin_dir.display()
    )]
    Binaries {
        /// The names of the missing executables, followed by "is" or "are".
        missing: String,
        /// The directory in which they were expected.
        bin_dir: PathBuf,
    },
    /// Other processes use the cluster's ports.
    #[error(
        "cannot listen on these addresses of cluster file {}:\n{taken}nothing was started\n\
         hint: stop the program that uses the port (`ss -ltnp` shows it, and `synod-supervisor ps` finds \
         a running cluster), or change the port in that file and run this command again, which keeps the \
         data",
        path.display()
    )]
    Ports {
        /// The path of the cluster file.
        path: PathBuf,
        /// One line for each unavailable address.
        taken: String,
    },
    /// The data directory can't be created.
    #[error("cannot create the data directory {}: {error}; nothing was started\n\
         hint: make it writable, or choose another with --data-dir", path.display())]
    Data {
        /// The directory.
        path: PathBuf,
        /// The operating system's error.
        error: io::Error,
    },
}

/// How long to wait for ports that are in use. The daemons of a killed supervisor need some time to
/// exit.
const PORT_RELEASE_TIMEOUT: Duration = Duration::from_secs(2);

impl LocalCluster {
    /// Runs the preflight checks for the cluster in `cluster_file`, and creates its data and log
    /// directories.
    ///
    /// # Errors
    /// If anything would keep the cluster from starting.
    pub fn check(
        cluster_file: &Path,
        bin_dir: PathBuf,
        data_dir: &Path,
        only: Option<u16>,
    ) -> Result<LocalCluster, LayoutError> {
        let (cluster, _) = cluster::read(cluster_file, &[])?;
        let path = cluster_file.to_path_buf();
        let nodes = remote_listeners(&cluster);
        if !nodes.is_empty() && (only.is_none() || cluster.protection == Protection::OwnHost) {
            let verb = if nodes.len() == 1 { "is" } else { "are" };
            return Err(LayoutError::Remote { path, nodes: format!("{} {verb}", nodes.join(", ")) });
        }

        // With `only`, this host needn't have the other hosts' certificates.
        if only.is_none() {
            certificates::check_all(&cluster).map_err(|error| LayoutError::Certificate(error.to_string()))?;
        }

        let (cluster_file, data_dir) = (absolute(cluster_file), absolute(data_dir));
        let local = LocalCluster { cluster, cluster_file, bin_dir, data_dir, only };
        local.check_binaries()?;

        // Retry for a while, because the daemons of a killed supervisor may still be exiting.
        let listening = without_unbuilt_gateways(&local.cluster, &local.bin_dir);
        let started_at = Instant::now();
        let taken = loop {
            let taken = unavailable_addresses(&listening, only);
            if taken.is_empty() || started_at.elapsed() >= PORT_RELEASE_TIMEOUT {
                break taken;
            }
            std::thread::sleep(Duration::from_millis(10));
        };
        if !taken.is_empty() {
            let mut lines = String::new();
            for (owner, address, error) in taken {
                writeln!(lines, "  {address} ({owner}): {error}").expect("writing to a string can't fail");
            }
            return Err(LayoutError::Ports { path, taken: lines });
        }

        std::fs::create_dir_all(local.log_dir())
            .map_err(|error| LayoutError::Data { path: local.data_dir.clone(), error })?;
        Ok(local)
    }

    fn check_binaries(&self) -> Result<(), LayoutError> {
        let kinds = [RoleKind::Acceptor, RoleKind::Proposer, RoleKind::Learner];
        let missing: Vec<_> = kinds.into_iter().filter(|kind| !self.binary(*kind).is_file()).collect();
        if missing.is_empty() {
            return Ok(());
        }
        let names: Vec<_> = missing.iter().map(|kind| format!("synod-{}", kind.name())).collect();
        let verb = if names.len() == 1 { "is" } else { "are" };
        let missing = format!("{} {verb}", names.join(", "));
        Err(LayoutError::Binaries { missing, bin_dir: self.bin_dir.clone() })
    }

    fn binary(&self, kind: RoleKind) -> PathBuf {
        self.bin_dir.join(format!("synod-{}{}", kind.name(), std::env::consts::EXE_SUFFIX))
    }
}

/// Returns a copy of `cluster`. If the gateway's executable isn't built, the copy has no gateways,
/// because they won't run and so need no ports.
pub(super) fn without_unbuilt_gateways(cluster: &Cluster, bin_dir: &Path) -> Cluster {
    let mut cluster = cluster.clone();
    if gateway_dir(bin_dir).is_none() {
        cluster.gateways.clear();
    }
    cluster
}

/// The name and address of each daemon and gateway that runs on this host.
fn listeners(cluster: &Cluster, only: Option<u16>) -> impl Iterator<Item = (String, &str)> {
    let nodes = cluster.nodes().filter(move |(node, _)| runs_here(*node, only));
    let gateways = gateways(cluster, only).map(|address| ("the gateway".to_string(), address));
    nodes.map(|(node, address)| (node.to_string(), address)).chain(gateways)
}

/// The name and address of each daemon and gateway that listens on a non-loopback address. Gateways
/// are left out if they have their own TLS certificates (`gateway_tls`). Their clients' connections
/// are then encrypted, so they may listen on any address.
fn remote_listeners(cluster: &Cluster) -> Vec<String> {
    let has_own_tls =
        |address| cluster.gateway_tls.is_some() && cluster.gateways.iter().any(|gateway| gateway == address);
    let remote_listeners =
        listeners(cluster, None).filter(|(_, address)| !is_loopback(address) && !has_own_tls(*address));
    remote_listeners.map(|(owner, address)| format!("{owner} ({address})")).collect()
}

/// The addresses of this host's daemons and gateways that can't be bound. Each entry has the name
/// of the process, its address, and the error.
pub(crate) fn unavailable_addresses(
    cluster: &Cluster,
    only: Option<u16>,
) -> Vec<(String, String, io::Error)> {
    let refused = |(owner, address): (String, &str)| {
        TcpListener::bind(address).err().map(|error| (owner, address.to_string(), error))
    };
    listeners(cluster, only).filter_map(refused).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_port_in_use_is_reported_with_its_owner() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let text = format!(
            "name = \"t\"\n[[acceptors]]\nid = 1\naddress = \"{address}\"\n[[proposers]]\nid = 1\naddress = \"localhost:1\"\n\
             [[learners]]\nid = 1\naddress = \"127.0.0.1:2\"\n"
        );
        let cluster = Cluster::parse(&text, &[]).unwrap();
        let taken = unavailable_addresses(&cluster, None);
        assert!(taken.iter().any(|(owner, found, _)| owner == "a1" && *found == address), "{taken:?}");
    }

    #[test]
    fn a_gateway_that_others_can_reach_is_refused() {
        let text = "name = \"t\"\ngateways = [\"0.0.0.0:2379\"]\n[[acceptors]]\nid = 1\naddress = \"127.0.0.1:1\"\n\
                    [[proposers]]\nid = 1\naddress = \"localhost:2\"\n[[learners]]\nid = 1\naddress = \"[::1]:3\"\n";
        assert_eq!(remote_listeners(&Cluster::parse(text, &[]).unwrap()), ["the gateway (0.0.0.0:2379)"]);
    }
}
