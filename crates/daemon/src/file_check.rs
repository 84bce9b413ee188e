//! Checks the files that a process would need at its next start: its cluster file and certificates.
//!
//! A running process doesn't depend on these files, because it has learned the members and holds
//! open connections. Without this check, a broken file could go unnoticed until a restart fails.

use std::sync::OnceLock;
use std::time::Duration;

use synod_console::cluster::ClusterFlags;
use synod_link::{CertificateFault, gateway_certificate_fault, peer_certificate_fault};
use synod_process::Network;
use synod_protocol::advice::Deployment;
use synod_protocol::cluster::Override;
use synod_protocol::{Cluster, FileReport, NodeId, RoleProblem};

/// How long the result of a check is reused. Monitors may request it several times a second.
const MAX_AGE: Duration = Duration::from_secs(2);

static CLUSTER_FILE: OnceLock<TrackedFile> = OnceLock::new();

/// How this process loaded its cluster file at startup, and the cluster that the file described.
struct TrackedFile {
    flags: ClusterFlags,
    overrides: Vec<Override>,
    at_start: Cluster,
}

/// Registers this process's cluster file, so that health reports reflect later changes to the file.
pub fn track_cluster_file(flags: &ClusterFlags, overrides: Vec<Override>, loaded: &Cluster) {
    // Track only a regular file. The path may be a pipe, and reading a pipe again could block.
    if flags.cluster.as_ref().is_some_and(|path| path.is_file()) {
        CLUSTER_FILE.get_or_init(|| TrackedFile {
            flags: flags.clone(),
            overrides,
            at_start: loaded.clone(),
        });
    }
}

impl TrackedFile {
    /// Loads the file as a restart would. Fails if `node` couldn't rejoin its cluster with it.
    fn reload(&self, node: NodeId) -> Result<Cluster, String> {
        let (file, _) = self.flags.load_with_settings(&self.overrides).map_err(|error| error.to_string())?;
        if file.limits_hash() != self.at_start.limits_hash() {
            return Err("its [limits] have changed, so the other members would refuse this process".into());
        }

        // Complain only if the process was listed at startup. A process that has joined with
        // `--listen` may never have been in its file.
        if file.address(node).is_none() && self.at_start.address(node).is_some() {
            return Err("it no longer lists this process".into());
        }

        // Check that the certificates still load. The cluster file determines their directory, and
        // the names that they must contain.
        synod_link::certificate_expiry(&file, node).map_err(|error| error.to_string())?;
        Ok(file)
    }
}

/// The latest check of one role's files.
#[derive(Debug, Default)]
pub(crate) struct FileCheck {
    valid_until: Duration,
    /// The result of reloading the cluster file. `None` if no file is tracked.
    cluster: Option<Result<Cluster, String>>,
    peer: Option<CertificateFault>,
    gateway: Option<CertificateFault>,
    /// Whether this role's certificate has ever passed the checks that the role applies to its
    /// peers' certificates.
    has_passed_own_rules: bool,
}

impl FileCheck {
    pub(crate) fn refresh(&mut self, now: Duration, network: &Network) {
        if now < self.valid_until {
            return;
        }

        // To predict whether peers would accept this role's certificate, check it as if it were a
        // peer's. A failure alone proves nothing, because peers may be configured with other CAs or
        // allowed names. So report a fault only if an earlier certificate passed the check.
        let refusal = synod_link::refusal_by_own_rules(network.cluster(), network.node);
        let has_passed_own_rules = self.has_passed_own_rules || refusal.is_none();
        let has_peers = network.cluster().addresses().len() > 1;
        let bad_renewal =
            if has_passed_own_rules && has_peers { refusal.map(CertificateFault::Refused) } else { None };

        *self = FileCheck {
            has_passed_own_rules,
            valid_until: now + MAX_AGE,
            cluster: CLUSTER_FILE.get().map(|file| file.reload(network.node)),
            peer: peer_certificate_fault(network.cluster(), network.node).or(bad_renewal),
            gateway: gateway_certificate_fault(network.cluster()),
        };
    }

    /// Runs the first check, even if no report is requested. This records whether the original
    /// certificate passes, so that a bad renewal can be detected later.
    pub(crate) fn begin(&mut self, now: Duration, network: &Network) {
        if self.valid_until.is_zero() {
            self.refresh(now, network);
        }
    }

    /// The reason why peers would refuse a new connection from this role. `None` if all roles share
    /// one address, because there are no remote peers then.
    pub(crate) fn lockout(&self, network: &Network) -> Option<RoleProblem> {
        let problem = match self.peer.as_ref()? {
            CertificateFault::Expired(_) => RoleProblem::ExpiredCertificate,
            CertificateFault::Refused(_) => RoleProblem::RefusedCertificate,
            // The process still uses its old, working credentials, so it isn't locked out. If this
            // counted as a problem, copying one bad file to all members would take them all out of
            // a load balancer.
            CertificateFault::Unloadable(_) | CertificateFault::DeferredTrust => return None,
        };
        (network.cluster().addresses().len() > 1).then_some(problem)
    }

    /// The warning about a cluster file that has become unusable.
    pub(crate) fn warning(&self) -> Option<String> {
        let error = self.cluster.as_ref()?.as_ref().err()?;
        Some(format!("fix the cluster file before the next restart: {error}"))
    }

    pub(crate) fn report(&self, network: &Network) -> FileReport {
        // Find the members that the cluster file lacks. That doesn't matter to an acceptor, which
        // is dialed by the others, or in etcd mode, where the member updates its own file.
        let needs_file = !matches!(network.node, NodeId::Acceptor(_))
            && Deployment::of(&network.cluster().name) != Deployment::LikeEtcd;
        let unlisted = match self.cluster.as_ref().map(Result::as_ref).transpose() {
            Ok(on_disk) if needs_file => network.unlisted_members(on_disk),
            Ok(_) | Err(_) => Vec::new(),
        };

        // If the gateway's certificates can't be loaded, the server would start none of its roles.
        // So this fault is also reported as a fault of the role's own certificate.
        let of_gateway = self.gateway.as_ref().filter(|it| matches!(it, CertificateFault::Unloadable(_)));
        let of_gateway = of_gateway.map(|fault| format!("in its gateway, {fault}"));

        FileReport {
            is_unusable: matches!(self.cluster, Some(Err(_))),
            unlisted,
            peer_certificate: self.peer.as_ref().map(ToString::to_string).or(of_gateway),
            gateway_certificate: self.gateway.as_ref().map(ToString::to_string),
        }
    }
}
