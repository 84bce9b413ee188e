//! A server: a host's roles and its gateway in one process, made of the daemons' own code.

mod formation;
mod program;
mod twin;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};

use anyhow::{Context, Result, bail};
use futures::future::OptionFuture;
use synod_console::log;
use synod_daemon::{Failure, READY, RolePort, RoleSet};
pub use synod_learner::daemon::Engine;
use synod_link::host;
use synod_operator::ScopedCluster;
use synod_proposer::{Config, Proposer};
use synod_protocol::NodeId;
use synod_protocol::cluster::Settings;
use synod_protocol::role::NothingToPersist;
use tracing::info;

use crate::gateway::{Beside, ClientPorts, Gateway};
use crate::member_list::Registry;
use crate::port::bind_tcp;
pub(crate) use formation::{Founder, Founding, is_unattended};
pub(crate) use program::is_own_ip;
pub use program::{Stop, is_own_address, run_program, stop_request};
pub(crate) use twin::{Calls, Claim, REPLY_TIMEOUT, Twin, listening_time};

/// Listens for these roles. `source` is what has named the address.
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
            "cannot listen at {address}, because that name doesn't resolve ({why}); start it again once it does"
        );
    }

    let port = port.with_context(|| {
        format!("cannot listen at {address}; {source} must name an address of this host, with a port that is free (`ss -ltnp`)")
    })?;
    Ok(RolePort { port, roles })
}

/// Checks that a server could listen at the address that `flag` names.
///
/// # Errors
/// If it is in use, or not this host's.
pub async fn check_port(address: &str, flag: &str) -> Result<()> {
    open_port(address, BTreeMap::new(), flag).await.map(drop)
}

/// Says that the server is ready: in its log, on standard output, and to the service manager.
pub(crate) fn announce(gateway: Option<&dyn Gateway>) {
    info!(version = %env!("CARGO_PKG_VERSION"), "{READY}");
    if !host::is_virtual() {
        gateway.inspect(|gateway| log::announce(gateway.invitation()));
        synod_console::ready();
    }
}

/// The parts of a running server.
pub(crate) struct Composition {
    own_cluster: ScopedCluster,
    roles: RoleSet,
    engine: Engine,
    gateway: OnceLock<Box<dyn Gateway>>,
}

impl Composition {
    pub(crate) fn new(
        cluster: &ScopedCluster,
        settings: &Settings,
        ports: Vec<RolePort>,
        hosts: &[String],
        engine: Engine,
    ) -> Self {
        Composition {
            own_cluster: cluster.clone(),
            roles: RoleSet::new(
                cluster.to_cluster(),
                cluster.scope().clone(),
                settings.clone(),
                ports,
                hosts,
            ),
            engine,
            gateway: OnceLock::new(),
        }
    }

    /// The cluster file, for callers that must keep to the cluster of this server's data (S13).
    pub(crate) fn own_cluster(&self) -> &ScopedCluster {
        &self.own_cluster
    }

    pub(crate) fn roles(&self) -> &RoleSet {
        &self.roles
    }

    /// Starts a role with its data in `directory`.
    pub(crate) fn start(&self, node: NodeId, directory: PathBuf) {
        let engine = self.engine;
        self.roles.start(node, directory, move |setup, directory| match node {
            NodeId::Acceptor(_) => synod_acceptor::daemon::recover(setup, directory),
            NodeId::Learner(_) => Ok(synod_learner::daemon::open(setup, directory, engine)?),
            NodeId::Proposer(id) => {
                // S5: a new random incarnation for each start, so that no ballot is used twice.
                let proposer = Proposer::new(Config::new(id, synod_daemon::random_u64(), &setup.cluster));
                Ok(setup.service(proposer, NothingToPersist))
            }
            NodeId::Client(_) => unreachable!("a client is no role"),
        });
    }

    /// Opens the gateway's ports. The caller lets it serve.
    pub(crate) async fn open_gateway(
        &self,
        ports: &dyn ClientPorts,
        registry: Option<Arc<Registry>>,
    ) -> Result<&dyn Gateway> {
        let beside =
            Beside { cluster: self.own_cluster.clone(), probes: self.roles.probes().clone(), registry };
        let gateway = ports.open(beside).await?;
        Ok(&**self.gateway.get_or_init(|| gateway))
    }

    pub(crate) fn gateway(&self) -> Option<&dyn Gateway> {
        self.gateway.get().map(|gateway| &**gateway)
    }

    /// Drains the gateway while the roles still serve it, and then stops them. After a failed write
    /// or sync it does neither, so that the process ends at once (S3).
    pub(crate) async fn finish(self, ended: Result<()>) -> Result<()> {
        if ended.as_ref().is_err_and(|error| matches!(error.downcast_ref(), Some(Failure::Fatal(_)))) {
            return ended;
        }

        OptionFuture::from(self.gateway.into_inner().map(Gateway::drain)).await;
        let stopped = self.roles.stop().await;
        ended.and_then(|()| Ok(stopped?))
    }
}
