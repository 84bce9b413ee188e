//! A server: a host's roles and its gateway in one process, made of the daemons' own code.
//!
//! `synod-server` runs it from a cluster file ([`serve`]), and [`like_etcd`](crate::like_etcd) from
//! etcd's flags. It lies in this crate because `synod-gateway --like-etcd` must need no other
//! program.

mod formation;
mod program;
mod twin;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};

use anyhow::{Context, Result};
use futures::future::{BoxFuture, OptionFuture};
use synod_console::log;
use synod_daemon::{Failure, READY, RolePort, RoleSet};
pub use synod_learner::daemon::Engine;
use synod_link::{Affiliation, host};
use synod_proposer::{Config, Proposer};
use synod_protocol::cluster::Settings;
use synod_protocol::role::NothingToPersist;
use synod_protocol::{Cluster, NodeId};
use tracing::info;

use crate::member_list::Registry;
use crate::server::{ListenConfig, Server, bind_tcp};
pub(crate) use formation::{Waiting, form_new_cluster};
pub use program::{Stop, is_own_address, run_program, stop_request};
pub(crate) use twin::{Calls, listening_time};

/// One role of a server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RolePlan {
    /// The role.
    pub node: NodeId,
    /// Where it listens, perhaps with others.
    pub listen: String,
    /// Its data directory. A proposer makes none.
    pub directory: PathBuf,
}

/// What a server runs.
#[derive(Debug)]
pub struct ServerPlan {
    /// The cluster file.
    pub cluster: Cluster,
    /// Its table `[settings]`.
    pub settings: Settings,
    /// The roles.
    pub roles: Vec<RolePlan>,
    /// Where its learner keeps the keys.
    pub engine: Engine,
    /// Where its gateway listens, if it has one.
    pub gateway: Option<String>,
    /// The gateway's settings.
    pub gateway_settings: crate::settings::Settings,
    /// Whether it forms the cluster, if that is new.
    pub is_new_cluster: bool,
}

/// Runs a server until `stop` completes, or it can't go on.
///
/// # Errors
/// With a [`Failure`] if a role has ended it.
pub fn serve(plan: ServerPlan, stop: Stop) -> BoxFuture<'static, Result<()>> {
    // Boxed, so that it is compiled once and not in each caller.
    Box::pin(run_plan(plan, stop))
}

async fn run_plan(plan: ServerPlan, stop: Stop) -> Result<()> {
    let ServerPlan { cluster, settings, roles, .. } = &plan;
    let mut by_address: BTreeMap<&str, BTreeMap<_, _>> = BTreeMap::new();
    for role in roles {
        let address = cluster.address(role.node).unwrap_or(&role.listen);
        by_address.entry(&role.listen).or_default().insert(role.node, Some(address.to_string()));
    }
    let mut ports = Vec::new();
    for (address, roles) in by_address {
        ports.push(open_port(address, roles, "the cluster file or --listen").await?);
    }
    let has_data = roles.iter().any(|role| !matches!(role.node, NodeId::Proposer(_)));
    let own_cluster =
        if has_data { Affiliation::of_server(cluster, None).attached_to(cluster) } else { cluster.clone() };
    let server =
        Composition::new(&own_cluster, settings, ports, &plan.gateway_settings.host_whitelist, plan.engine);
    roles.iter().for_each(|role| server.start(role.node, role.directory.clone()));
    let calls = Calls::listen(&server);
    let work = async {
        let mut gateway = None;
        if let Some(address) = &plan.gateway {
            let ports = vec![ListenConfig::new(cluster, address)];
            gateway = Some(server.open_gateway(ports, plan.gateway_settings.clone(), None).await?);
        }
        let start = async {
            server.roles().loaded().await;
            announce(gateway);
            if plan.is_new_cluster {
                form_new_cluster(cluster, settings, calls).await;
            }
        };
        tokio::join!(biased; start, OptionFuture::from(gateway.map(Server::serve)));
        std::future::pending::<Result<Infallible>>().await
    };
    let remedy = "start it with an empty one, and run `synod admin change --replace` for its acceptor";
    let twin = Calls::listen(&server).until_twin(|own| formation::is_unattended(cluster, own), remedy);
    let work = async {
        tokio::select! {
            biased;
            failure = twin => Err(failure.into()),
            failed = work => failed,
        }
    };
    let ended = server.run(work, stop).await;
    server.finish(ended).await.map(drop)
}

/// Listens for these roles. `source` is what has named the address.
pub(crate) async fn open_port(
    address: &str,
    roles: BTreeMap<NodeId, Option<String>>,
    source: &str,
) -> Result<RolePort> {
    let port = bind_tcp(address).await.with_context(|| {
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
pub(crate) fn announce(gateway: Option<&Server>) {
    info!(version = %env!("CARGO_PKG_VERSION"), "{READY}");
    if !host::is_virtual() {
        gateway.inspect(|gateway| log::announce(gateway.invitation()));
        synod_console::ready();
    }
}

/// The parts of a running server.
pub(crate) struct Composition {
    own_cluster: Cluster,
    roles: RoleSet,
    engine: Engine,
    gateway: OnceLock<Server>,
}

impl Composition {
    pub(crate) fn new(
        cluster: &Cluster,
        settings: &Settings,
        ports: Vec<RolePort>,
        hosts: &[String],
        engine: Engine,
    ) -> Self {
        Composition {
            own_cluster: cluster.clone(),
            roles: RoleSet::new(cluster.clone(), settings.clone(), ports, hosts),
            engine,
            gateway: OnceLock::new(),
        }
    }

    /// The cluster file, for callers that must keep to the cluster of this server's data (S13).
    pub(crate) fn own_cluster(&self) -> &Cluster {
        &self.own_cluster
    }

    pub(crate) fn roles(&self) -> &RoleSet {
        &self.roles
    }

    pub(crate) fn gateway(&self) -> Option<&Server> {
        self.gateway.get()
    }

    /// Starts a role with its data in `directory`.
    pub(crate) fn start(&self, node: NodeId, directory: PathBuf) {
        let engine = self.engine;
        self.roles.start(node, directory, move |setup, directory| match node {
            NodeId::Acceptor(_) => synod_acceptor::daemon::open(setup, directory),
            NodeId::Learner(_) => synod_learner::daemon::open(setup, directory, engine),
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
        ports: Vec<ListenConfig>,
        settings: crate::settings::Settings,
        registry: Option<Arc<Registry>>,
    ) -> Result<&Server> {
        let all = Vec::from_iter(ports.iter().map(|port| port.address.as_str())).join(", ");
        let gateway = Server::bind_beside(
            &self.own_cluster,
            ports,
            settings,
            Some(self.roles.probes().clone()),
            registry,
        )
        .await;
        let gateway = gateway.with_context(|| format!("cannot listen for etcd's clients at {all}"))?;
        Ok(self.gateway.get_or_init(|| gateway))
    }

    /// Runs `work` until the server must end. Returns `None` after `stop`.
    pub(crate) async fn run<T>(
        &self,
        work: impl Future<Output = Result<T>>,
        stop: impl Future<Output = ()>,
    ) -> Result<Option<T>> {
        tokio::select! {
            biased;
            () = stop => Ok(None),
            // It may start more roles, so that one that has failed isn't the last.
            done = work => done.map(Some),
            failure = self.roles.failed() => Err(failure.into()),
        }
    }

    /// Drains the gateway while the roles still serve it, and then stops them. After a failed write
    /// or sync it does neither, so that the process ends at once (S3).
    pub(crate) async fn finish<T>(self, ended: Result<T>) -> Result<T> {
        if ended.as_ref().is_err_and(|error| matches!(error.downcast_ref(), Some(Failure::Fatal(_)))) {
            return ended;
        }
        OptionFuture::from(self.gateway.into_inner().map(Server::drain)).await;
        let stopped = self.roles.stop().await;
        ended.and_then(|value| Ok(stopped.map(|()| value)?))
    }
}
