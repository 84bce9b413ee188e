//! Runs a host's roles (acceptor, proposer and learner) and its gateway in one process. The roles
//! use the same code as the separate daemons. Every server uses this module and its children,
//! whether it has a cluster file or runs in etcd mode.

mod formation;
mod gateway_certificate;
mod local_roles;
mod program;
mod twin;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};

use anyhow::{Context, Result, bail};
pub(crate) use formation::{Founder, Founding, is_unattended};
use futures::future::OptionFuture;
pub(crate) use gateway_certificate::{judge_missing_hosts, refuse_usage};
use local_roles::ProbedRoles;
pub(crate) use program::is_own_ip;
pub use program::{Stop, is_own_address, run_program, stop_request};
use synod_admin::ScopedCluster;
use synod_console::log;
use synod_daemon::{Failure, READY, RolePort, RoleSet};
use synod_gateway::local_roles::LocalRoles;
use synod_gateway::member_list::Registry;
use synod_gateway::settings::Settings;
use synod_gateway::{Beside, ListenConfig, Server as Gateway, TokenConfig};
pub use synod_learner::daemon::Engine;
use synod_link::bind_tcp;
use synod_link::host;
use synod_proposer::{Config, Proposer};
use synod_protocol::NodeId;
use synod_protocol::role::NothingToPersist;
use tracing::info;
pub(crate) use twin::{Calls, Claim, REPLY_TIMEOUT, Twin, listening_time};

/// Opens a port at `address` for `roles`. `source` is the flag or file that specified the address,
/// and appears in the error message.
pub(crate) async fn open_port(
    address: &str,
    roles: BTreeMap<NodeId, Option<String>>,
    source: &str,
) -> Result<RolePort> {
    let port = bind_tcp(address).await;
    if port.is_err()
        && !address.starts_with(':')
        && let Some(why) = synod_link::lookup_failure(address, REPLY_TIMEOUT).await
    {
        bail!(
            "cannot listen on {address}, because the name doesn't resolve: {why}\n\
             hint: check DNS and /etc/hosts, then start the server again"
        );
    }

    let port = port.with_context(|| {
        format!("cannot listen on {address} ({source} must give an address of this host with a free port; `ss -ltnp` lists the ports in use)")
    })?;
    Ok(RolePort { port, roles })
}

/// Checks that a server could listen at `address`, which the flag `flag` specified.
///
/// # Errors
/// If the address is in use, or doesn't belong to this host.
pub async fn check_port(address: &str, flag: &str) -> Result<()> {
    open_port(address, BTreeMap::new(), flag).await.map(drop)
}

/// Reports that the server is ready, in the log and to the service manager. A server with a gateway
/// also reports that on standard output.
pub(crate) fn announce(gateway: Option<&Gateway>) {
    info!(version = %env!("CARGO_PKG_VERSION"), "{READY}");
    if !host::is_virtual() {
        gateway.inspect(|gateway| log::announce(gateway.invitation()));
        synod_console::ready();
    }
}

/// The roles and the gateway of a running server.
pub(crate) struct Composition {
    own_cluster: ScopedCluster,
    roles: RoleSet,
    engine: Engine,
    gateway: OnceLock<Gateway>,
}

impl Composition {
    pub(crate) fn new(
        cluster: &ScopedCluster,
        ports: Vec<RolePort>,
        hosts: &[String],
        engine: Engine,
    ) -> Self {
        Composition {
            own_cluster: cluster.clone(),
            roles: RoleSet::new(cluster.to_cluster(), cluster.scope().clone(), ports, hosts),
            engine,
            gateway: OnceLock::new(),
        }
    }

    /// The addresses of the cluster file, restricted to the cluster to which this server's data
    /// belongs. A connection that is made with this value fails if another cluster answers at those
    /// addresses (rule S13: a process stays with the cluster of its data).
    pub(crate) fn own_cluster(&self) -> &ScopedCluster {
        &self.own_cluster
    }

    pub(crate) fn roles(&self) -> &RoleSet {
        &self.roles
    }

    /// The status of the roles, for the gateway and the member list.
    pub(crate) fn local_roles(&self) -> Arc<dyn LocalRoles> {
        Arc::new(ProbedRoles(self.roles.probes().clone()))
    }

    /// Starts a role with its data in `directory`.
    pub(crate) fn start(&self, node: NodeId, directory: PathBuf) {
        let engine = self.engine;
        self.roles.start(node, directory, move |setup, directory| match node {
            NodeId::Acceptor(_) => synod_acceptor::daemon::recover(setup, directory),
            NodeId::Learner(_) => Ok(synod_learner::daemon::open(setup, directory, engine)?),
            NodeId::Proposer(id) => {
                // Each start gets a new random incarnation, which is part of the proposer's
                // ballots. So no ballot is used twice, even if the proposer repeats a round (rule
                // S5).
                let proposer = Proposer::new(Config::new(id, synod_daemon::random_u64(), &setup.cluster));
                Ok(setup.service(proposer, NothingToPersist))
            }
            NodeId::Client(_) => unreachable!("a client is no role"),
        });
    }

    /// Opens the gateway's ports. The gateway accepts clients only once the caller runs
    /// `Gateway::serve`.
    pub(crate) async fn open_gateway(
        &self,
        ports: Vec<ListenConfig>,
        settings: &Settings,
        tokens: TokenConfig,
        registry: Option<Arc<Registry>>,
    ) -> Result<&Gateway> {
        let all = Vec::from_iter(ports.iter().map(|port| port.address.as_str())).join(", ");
        let beside = Beside { roles: Some(self.local_roles()), registry, tokens };
        let gateway = Gateway::bind_beside(&self.own_cluster, ports, settings.clone(), beside).await;
        let gateway = gateway.with_context(|| format!("cannot listen for etcd clients on {all}"))?;
        Ok(self.gateway.get_or_init(|| gateway))
    }

    pub(crate) fn gateway(&self) -> Option<&Gateway> {
        self.gateway.get()
    }

    /// Shuts the server down. First drains the gateway, while the roles can still answer its
    /// requests, and then stops the roles.
    ///
    /// `ended` is the result of the server's run. If it is a fatal error, both steps are skipped,
    /// so that the process exits immediately (rule S3: exit after a failed write or sync).
    pub(crate) async fn finish(self, ended: Result<()>) -> Result<()> {
        if ended.as_ref().is_err_and(|error| matches!(error.downcast_ref(), Some(Failure::Fatal(_)))) {
            return ended;
        }

        OptionFuture::from(self.gateway.into_inner().map(Gateway::drain)).await;
        let stopped = self.roles.stop().await;
        ended.and_then(|()| Ok(stopped?))
    }
}
