//! Determines which roles a server runs, by checking which host names in its cluster file resolve
//! to this host.
//!
//! A name that doesn't resolve may still belong to this host. The server therefore runs the roles
//! that it has found so far, and keeps repeating the failed lookups. Each attempt looks up a name
//! only once, so roles that share a name are found together.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;

use futures::future::join_all;
use synod_console::host_check::{host, own_name};
use synod_daemon::{Failure, Probes};
use synod_protocol::{Cluster, NodeId};
use tokio::time::sleep;
use tracing::{info, warn};

use super::RolePlan;
use super::selection::{Selection, unresolved};
use crate::composition::is_own_ip;

/// The pause before failed lookups are repeated.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// Where a server keeps the data of its roles.
#[derive(Clone, Debug, Default)]
pub struct Directories {
    /// The parent of directories such as `a1` and `l1`.
    pub data: Option<PathBuf>,
    /// The acceptor's directory, if it is elsewhere.
    pub acceptor: Option<PathBuf>,
    /// The learner's directory, if it is elsewhere.
    pub learner: Option<PathBuf>,
}

impl Directories {
    fn of(&self, node: NodeId) -> Result<PathBuf, Failure> {
        let own = match node {
            NodeId::Acceptor(_) => &self.acceptor,
            NodeId::Learner(_) => &self.learner,
            NodeId::Proposer(_) | NodeId::Client(_) => return Ok(PathBuf::new()),
        };
        let directory = own.clone().or_else(|| Some(self.data.as_ref()?.join(node.to_string())));
        directory.ok_or_else(|| {
            Failure::configuration(format!(
                "{node} needs a data directory\nhint: pass --data-dir DIR, or set SYNOD_DATA_DIR"
            ))
        })
    }
}

/// The roles and the gateway that a host runs, according to the DNS lookups that have succeeded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostRoles {
    /// The roles.
    pub roles: Vec<RolePlan>,
    /// The address at which the gateway listens, if the host runs one.
    pub gateway: Option<String>,
}

/// Determines a server's roles from its flags, its cluster file and DNS lookups.
#[derive(Debug)]
pub struct RoleFinder {
    cluster: Cluster,
    selection: Selection,
    directories: Directories,
    /// The names that have resolved to this host.
    own: BTreeSet<String>,
    /// The names that haven't resolved yet. Each maps to a `host:port` address with that name.
    pending: BTreeMap<String, String>,
}

impl RoleFinder {
    /// Creates a finder, and makes the first attempt to resolve the host names. No lookup is needed
    /// for roles or a gateway that the flags specify.
    pub async fn new(cluster: Cluster, selection: Selection, directories: Directories) -> RoleFinder {
        let mut addresses = Vec::new();
        if !selection.names_gateway() {
            // A gateway that has a member's host name runs with that member, so only the other
            // gateways need a lookup.
            let is_separate =
                |gateway: &&str| cluster.nodes().all(|(_, member)| host(member) != host(gateway));
            addresses.extend(cluster.gateways.iter().map(String::as_str).filter(is_separate));
        }
        if !selection.names_roles() {
            addresses.extend(cluster.nodes().chain(cluster.observers()).map(|(_, address)| address));
        }
        let pending = addresses.into_iter().map(|address| (host(address).into(), address.into())).collect();

        let mut finder = RoleFinder { cluster, selection, directories, own: BTreeSet::new(), pending };
        finder.resolve_pending().await;
        finder
    }

    async fn resolve_pending(&mut self) {
        let lookups = Vec::from_iter(self.pending.values().cloned().map(synod_link::sockets_of));
        for (address, sockets) in join_all(lookups).await {
            if !sockets.is_empty() {
                self.pending.remove(host(&address));
            }
            if sockets.iter().any(|socket| is_own_ip(socket.ip())) {
                self.own.insert(host(&address).into());
            }
        }
    }

    fn is_resolved(&self, address: &str) -> bool {
        !self.pending.contains_key(host(address))
    }

    /// Returns the roles and the gateway that have been found so far. Logs a warning if the result
    /// may be incomplete.
    ///
    /// # Errors
    /// If nothing was found, or if the flags don't match the roles.
    pub fn roles(&self) -> Result<HostRoles, Failure> {
        let found = self.select()?;
        if let Some(fact) = unresolved(self.pending.values().map(String::as_str), |_| false) {
            warn!(
                reason = %fact,
                "cannot resolve all addresses in the cluster file; retrying, and starting any role or gateway that resolves to this host"
            );
        } else if found.gateway.is_none()
            && !self.cluster.gateways.is_empty()
            && !self.selection.names_gateway()
        {
            warn!(
                hint = "add this host to `gateways`, or pass --gateway none",
                "this server serves no etcd clients, because `gateways` in the cluster file doesn't list this host"
            );
        }
        Ok(found)
    }

    pub(super) fn select(&self) -> Result<HostRoles, Failure> {
        let is_own = |address: &str| self.own.contains(host(address));
        let (nodes, gateway) =
            self.selection.select(&self.cluster, is_own, |address| self.is_resolved(address))?;
        let plan = |(node, listen)| Ok(RolePlan { node, listen, directory: self.directories.of(node)? });
        Ok(HostRoles { roles: nodes.into_iter().map(plan).collect::<Result<_, Failure>>()?, gateway })
    }

    /// The roles that evidently belong to this server, although their host names don't resolve. The
    /// evidence is that the role's directory exists here, or that the role has the same host name
    /// as this machine or as this server's gateway.
    ///
    /// These roles make the server unhealthy. Other unresolved roles don't, because they may belong
    /// to a peer that is down.
    fn missing(&self, running: &HostRoles) -> Vec<NodeId> {
        if self.selection.names_roles() {
            return Vec::new();
        }

        let machine = own_name();
        let has_own_name = |name: &str| {
            let is_machine = [name, name.split('.').next().unwrap_or(name)]
                .iter()
                .any(|it| it.eq_ignore_ascii_case(&machine));
            is_machine || running.gateway.as_deref().map(host) == Some(name)
        };
        let has_directory = |node| {
            self.directories
                .of(node)
                .is_ok_and(|path| path.exists() && running.roles.iter().all(|role| role.directory != path))
        };

        let listed = self.cluster.nodes().chain(self.cluster.observers());
        let unresolved = listed.filter(|(_, address)| !self.is_resolved(address));
        unresolved
            .filter(|(node, address)| has_directory(*node) || has_own_name(host(address)))
            .map(|(node, _)| node)
            .collect()
    }

    /// Repeats the failed lookups, and returns when this host's roles or gateway differ from
    /// `running`. Meanwhile, reports the missing roles to the health checks in `probes`.
    pub(crate) async fn until_changed(&mut self, running: &HostRoles, probes: &Probes) {
        while self.select().is_ok_and(|found| found == *running) {
            probes.set_unresolved(self.missing(running));
            if self.pending.is_empty() {
                return std::future::pending().await;
            }

            sleep(RETRY_INTERVAL).await;
            self.resolve_pending().await;
        }
        info!(
            "restarting with additional roles, because another name in the cluster file now resolves to this host"
        );
    }
}
