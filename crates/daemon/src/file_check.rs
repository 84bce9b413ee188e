//! Checks the files that a process would need at its next start: its cluster file and certificates.
//!
//! A running process has learned the members and holds open connections, so it can look healthy
//! long after these files have become useless.

use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::Duration;

use synod_link::{CertificateFault, gateway_certificate_fault, peer_certificate_fault};
use synod_process::Network;
use synod_protocol::advice::Deployment;
use synod_protocol::{Cluster, FileReport, NodeId};

/// How long a result is reused. Monitors ask several times a second.
const MAX_AGE: Duration = Duration::from_secs(2);

static CLUSTER_FILE: OnceLock<PathBuf> = OnceLock::new();

/// Names this process's cluster file, so that its health reports follow changes to that file.
pub fn track_cluster_file(path: &Path) {
    // Reading a pipe again could block.
    if path.is_file() {
        CLUSTER_FILE.get_or_init(|| path.into());
    }
}

/// The latest check of one role's files.
#[derive(Debug, Default)]
pub(crate) struct FileCheck {
    valid_until: Duration,
    /// The cluster file as it is on disk, if it is tracked.
    cluster: Option<Result<Cluster, String>>,
    peer: Option<CertificateFault>,
    gateway: Option<CertificateFault>,
}

impl FileCheck {
    pub(crate) fn refresh(&mut self, now: Duration, network: &Network) {
        if now < self.valid_until {
            return;
        }

        *self = FileCheck {
            valid_until: now + MAX_AGE,
            cluster: CLUSTER_FILE.get().map(|path| Cluster::read(path).map_err(|error| error.to_string())),
            peer: peer_certificate_fault(network.cluster(), network.node),
            gateway: gateway_certificate_fault(network.cluster()),
        };
    }

    /// Whether a peer would refuse a new connection. The roles of a lone server have no such peer.
    pub(crate) fn is_locked_out(&self, network: &Network) -> bool {
        matches!(self.peer, Some(CertificateFault::Expired(_))) && network.cluster().addresses().len() > 1
    }

    /// The warning about a cluster file that has become unreadable or invalid.
    pub(crate) fn warning(&self) -> Option<String> {
        let error = self.cluster.as_ref()?.as_ref().err()?;
        Some(format!("fix the cluster file before the next restart: {error}"))
    }

    pub(crate) fn report(&self, network: &Network) -> FileReport {
        // An acceptor dials nobody, and a member in etcd mode maintains its own file.
        let needs_file = !matches!(network.node, NodeId::Acceptor(_))
            && Deployment::of(&network.cluster().name) != Deployment::LikeEtcd;
        let on_disk = self.cluster.as_ref().and_then(|file| file.as_ref().ok());

        FileReport {
            unlisted: if needs_file { network.unlisted_members(on_disk) } else { Vec::new() },
            peer_certificate: self.peer.as_ref().map(ToString::to_string),
            gateway_certificate: self.gateway.as_ref().map(ToString::to_string),
        }
    }
}
