//! Runs a gateway inside `synod-server`, together with the host's other roles. [`synod_member`]
//! starts and stops the server, and controls the gateway through the traits `ClientPorts` and
//! `Gateway`. This module implements those traits.

use std::convert::Infallible;

use anyhow::{Context, Result};
use futures::future::BoxFuture;
use synod_link::MissingHosts;
pub use synod_member::composition::{Engine, Stop, check_port, is_own_address, run_program, stop_request};
use synod_member::from_file;
pub use synod_member::from_file::{
    Directories, HostRoles, RoleFinder, RolePlan, Selection, ServerFlags, check_roles, plaintext_address,
};
use synod_member::gateway::{Beside, ClientPorts, Gateway};
use synod_member::member_list::Entry;
use synod_protocol::Cluster;
use synod_protocol::cluster::Protection;

use crate::authentication::TokenConfig;
use crate::membership::entry_of;
use crate::server::{ListenConfig, Server};

/// The roles and the gateway that a server runs, with their settings.
#[derive(Debug)]
pub struct ServerPlan {
    /// The cluster file.
    pub cluster: Cluster,
    /// The roles to run.
    pub roles: Vec<RolePlan>,
    /// The storage engine of the server's learner.
    pub engine: Engine,
    /// The address on which the server's gateway listens, if the server has a gateway. With
    /// `http://` in front, the gateway's clients connect without TLS, even if the cluster uses it.
    pub gateway: Option<String>,
    /// The gateway's settings.
    pub gateway_settings: crate::settings::Settings,
    /// Whether the server forms the cluster if the cluster is new.
    pub is_new_cluster: bool,
}

impl ServerPlan {
    /// Checks for `--check-config` that the gateway's certificate names the advertised hosts.
    ///
    /// # Errors
    /// If it names none of them, or isn't meant for a server.
    pub fn check_advertised_hosts(&self) -> Result<()> {
        let Some(gateway) = &self.gateway else { return Ok(()) };
        if !gateway.starts_with("http://") {
            synod_link::gateway_usage_defect(&self.cluster).map_or(Ok(()), refuse_usage)?;
        }

        let mut urls = self.gateway_settings.advertise_client_urls.clone();
        if urls.is_empty() && self.cluster.gateways.contains(gateway) {
            urls.push(format!("https://{gateway}"));
        }
        MissingHosts::of_gateway(&self.cluster, &urls).map_or(Ok(()), judge_missing_hosts)
    }
}

/// Fails with the `defect` of a gateway's certificate that isn't meant for a server.
pub(crate) fn refuse_usage(defect: String) -> Result<()> {
    anyhow::bail!(defect + ", so clients would refuse it\nhint: issue it again with serverAuth")
}

/// Fails if clients would refuse the gateway's certificate at every advertised URL. If only some
/// hosts are missing, logs a warning, because a load balancer may answer for those.
pub(crate) fn judge_missing_hosts(missing: MissingHosts) -> Result<()> {
    anyhow::ensure!(
        !missing.are_all_missing,
        "{missing}, so clients would refuse it\nhint: add the host to the certificate, or correct --advertise-client-urls"
    );
    tracing::warn!(error = %missing, "clients would refuse the certificate at some advertised URLs");
    Ok(())
}

/// Runs a server until `stop` completes, or until the server fails.
///
/// # Errors
/// Returns a [`synod_daemon::Failure`] if a role has stopped the server.
pub fn serve(plan: ServerPlan, stop: Stop) -> BoxFuture<'static, Result<()>> {
    synod_member::driver::run_from_file(with_ports(plan), stop)
}

/// Like [`serve`], but `finder` determines this host's roles, by resolving the host names in the
/// cluster file. `plan` turns those roles into a `ServerPlan`. Failed DNS lookups are repeated. If
/// that finds another role, the server calls `plan` again and restarts.
///
/// # Errors
/// As for `serve`. Also fails if this host has no role, or if `plan` fails.
pub fn serve_found_roles(
    finder: RoleFinder,
    plan: impl Fn(HostRoles) -> Result<ServerPlan> + Send + 'static,
    stop: Stop,
) -> BoxFuture<'static, Result<()>> {
    synod_member::driver::run_found_roles(finder, Box::new(move |found| plan(found).map(with_ports)), stop)
}

fn with_ports(plan: ServerPlan) -> from_file::ServerPlan {
    let ServerPlan { cluster, roles, engine, gateway, gateway_settings, is_new_cluster } = plan;
    let host_whitelist = gateway_settings.host_whitelist.clone();
    let clients = gateway.map(|address| Box::new(OnePort { address, settings: gateway_settings }) as _);
    from_file::ServerPlan { cluster, roles, engine, clients, host_whitelist, is_new_cluster }
}

/// The single client port of a server. It has the TLS settings of the cluster file, unless its
/// address begins with `http://`.
struct OnePort {
    address: String,
    settings: crate::settings::Settings,
}

impl ClientPorts for OnePort {
    fn open(&self, beside: Beside) -> BoxFuture<'_, Result<Box<dyn Gateway>>> {
        let mut port = ListenConfig::new(&beside.cluster, &self.address);
        if let Some(address) = plaintext_address(&self.address) {
            port.address = address.into();
            port.cluster.protection = Protection::Insecure;
            port.cluster.gateway_tls = None;
        }

        Box::pin(open(vec![port], &self.settings, TokenConfig::default(), beside))
    }
}

/// Opens the ports of a gateway that runs inside a server.
pub(crate) async fn open(
    ports: Vec<ListenConfig>,
    settings: &crate::settings::Settings,
    tokens: TokenConfig,
    beside: Beside,
) -> Result<Box<dyn Gateway>> {
    let all = Vec::from_iter(ports.iter().map(|port| port.address.as_str())).join(", ");
    let server = Server::bind_beside(
        &beside.cluster,
        ports,
        settings.clone(),
        tokens,
        Some(beside.probes),
        beside.registry,
    )
    .await;
    let server = server.with_context(|| format!("cannot listen for etcd clients on {all}"))?;
    Ok(Box::new(Embedded(server)))
}

/// A gateway that runs inside a server.
struct Embedded(Server);

impl Gateway for Embedded {
    fn serve(&self) -> BoxFuture<'_, Infallible> {
        Box::pin(self.0.serve())
    }

    fn card(&self) -> Entry {
        entry_of(self.0.membership().card().clone())
    }

    fn invitation(&self) -> String {
        self.0.invitation()
    }

    fn has_leader(&self) -> bool {
        self.0.has_leader()
    }

    fn is_leader(&self) -> bool {
        self.0.membership().is_leader()
    }

    fn drain(self: Box<Self>) -> BoxFuture<'static, ()> {
        Box::pin(self.0.drain())
    }
}
