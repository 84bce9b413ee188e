//! The I/O of a server that is configured by a cluster file, as opposed to etcd's flags: opening
//! its ports, starting its roles and serving clients. The state machine in `machine` determines
//! when each of these tasks runs.

mod check;
mod role_finder;
mod selection;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::Result;
use futures::future::{OptionFuture, join_all};
use synod_admin::ScopedCluster;
use synod_gateway::settings::Settings;
use synod_gateway::{ListenConfig, Server as Gateway, TokenConfig};
use synod_link::{Affiliation, MissingHosts, Scope};
use synod_protocol::cluster::Protection;
use synod_protocol::{ClientId, Cluster, NodeId};
use tokio::time::sleep;
use tracing::{info, warn};

use crate::composition::{
    Composition, Engine, Founder, Founding, REPLY_TIMEOUT, announce, judge_missing_hosts, listening_time,
    open_port, refuse_usage,
};
use crate::like_etcd::Started;
use crate::self_replacement::Replacer;
pub use check::{ServerFlags, check_roles, plaintext_address};
pub use role_finder::{Directories, HostRoles, RoleFinder};
pub use selection::Selection;

/// The interval at which a server compares the rosters of its roles.
const ROSTER_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// One role of a server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RolePlan {
    /// The role.
    pub node: NodeId,
    /// The address at which the role listens. Several roles may share it.
    pub listen: String,
    /// The role's data directory. A proposer doesn't create one.
    pub directory: PathBuf,
}

/// The configuration of a server with a cluster file.
#[derive(Debug)]
pub struct ServerPlan {
    /// The cluster file.
    pub cluster: Cluster,
    /// The roles to run.
    pub roles: Vec<RolePlan>,
    /// The learner's storage engine.
    pub engine: Engine,
    /// The address on which the server's gateway listens, if the server has a gateway. With
    /// `http://` in front, the gateway's clients connect without TLS, even if the cluster uses it.
    pub gateway: Option<String>,
    /// The gateway's settings.
    pub gateway_settings: Settings,
    /// Whether the server forms the cluster if none exists yet (`--new-cluster`).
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

    /// Creates the `Replacer`, which automatically replaces the acceptor's disk if that disk is
    /// empty or corrupt. Returns `None` in three cases: the setting `heal_after` is off, the server
    /// has no acceptor, or the server lacks the client certificate that a replacement needs.
    fn replacer(&self) -> Option<Replacer> {
        self.cluster.settings.heal_after?;
        let (id, role) = self.roles.iter().find_map(|role| match role.node {
            NodeId::Acceptor(id) => Some((id, role)),
            _ => None,
        })?;

        if let Err(error) = synod_link::certificate_expiry(&self.cluster, ClientId(0).into()) {
            warn!(%error, "ignoring heal_after, because replacing a disk requires client.pem");
            return None;
        }
        let address = self.cluster.address(role.node).unwrap_or(&role.listen);
        Some(Replacer::new(id, role.directory.clone(), vec![address.into()]))
    }
}

/// The single client port of a server. It has the TLS settings of the cluster file, unless its
/// address begins with `http://`.
fn client_port(cluster: &Cluster, address: &str) -> ListenConfig {
    let mut port = ListenConfig::new(cluster, address);
    if let Some(address) = plaintext_address(address) {
        port.address = address.into();
        port.cluster.protection = Protection::Insecure;
        port.cluster.gateway_tls = None;
    }
    port
}

/// The tasks of a server with a cluster file.
pub(crate) struct FileServer {
    plan: ServerPlan,
    server: Composition,
    replacer: Option<Replacer>,
}

impl FileServer {
    /// Opens the roles' ports.
    pub(crate) async fn open(plan: ServerPlan) -> Result<FileServer> {
        let ServerPlan { cluster, roles, .. } = &plan;
        let mut by_address: BTreeMap<&str, BTreeMap<_, _>> = BTreeMap::new();
        for role in roles {
            let address = cluster.address(role.node).unwrap_or(&role.listen);
            by_address.entry(&role.listen).or_default().insert(role.node, Some(address.to_string()));
        }

        let mut ports = Vec::new();
        for (address, roles) in by_address {
            ports.push(open_port(address, roles, "the cluster file or --listen").await?);
        }

        // A server's data determines which cluster it belongs to. Proposers have no data, so a
        // server that runs only proposers may connect to any cluster.
        let has_data = roles.iter().any(|role| !matches!(role.node, NodeId::Proposer(_)));
        let scope =
            if has_data { Scope::Own(Affiliation::of_server(cluster, None)) } else { Scope::AnyCluster };
        let own_cluster = ScopedCluster::new(cluster, scope);
        let server =
            Composition::new(&own_cluster, ports, &plan.gateway_settings.host_whitelist, plan.engine);
        Ok(FileServer { replacer: plan.replacer(), plan, server })
    }

    pub(crate) fn composition(&self) -> &Composition {
        &self.server
    }

    pub(crate) fn replacer(&self) -> &Replacer {
        self.replacer.as_ref().expect("only a server with a replacer reports heal_after")
    }

    /// Starts the roles, and opens the gateway's ports.
    pub(crate) async fn start(&self) -> Result<Started> {
        let FileServer { plan, server, replacer } = self;
        plan.roles.iter().for_each(|role| server.start(role.node, role.directory.clone()));
        if let Some(address) = &plan.gateway {
            let ports = vec![client_port(server.own_cluster(), address)];
            server.open_gateway(ports, &plan.gateway_settings, TokenConfig::default(), None).await?;
        }

        let mut needs_formation = plan.is_new_cluster;
        if needs_formation && let Some(copy) = replacer.as_ref().and_then(|it| it.directory().last_corrupt())
        {
            info!(
                directory = %copy.path.display(),
                "ignoring --new-cluster, because an earlier acceptor directory shows that the cluster already exists"
            );
            needs_formation = false;
        }

        let heal_after = replacer.as_ref().and(plan.cluster.settings.heal_after);
        let listening_time = Some(listening_time(&plan.cluster));
        Ok(Started { needs_formation, heal_after, listening_time, ..Started::default() })
    }

    pub(crate) fn founder(&self) -> Founder<'_> {
        Founder::of_file(&self.plan.cluster)
    }

    /// Determines the progress of the cluster's formation. First waits until this server's roles
    /// have read their data. A learner that has applied a slot proves that a cluster exists, and
    /// this server's learner may be the only such evidence.
    pub(crate) async fn survey(&self) -> Founding {
        self.server.roles().loaded().await;
        self.founder().survey().await
    }

    /// Serves etcd clients, and reports readiness once the roles have loaded their data.
    pub(crate) async fn serve(&self) -> Infallible {
        let gateway = self.server.gateway();
        let ready = async {
            self.server.roles().loaded().await;
            announce(gateway);
        };

        tokio::join!(biased; ready, OptionFuture::from(gateway.map(Gateway::serve)), self.alert_acceptor()).2
    }

    /// Periodically compares the rosters of this server's roles. If they list different disks,
    /// makes the roles ask their peers for the current roster.
    ///
    /// This is needed if another host has replaced this one. This server's acceptor must then learn
    /// of its removal and stop (rule M10). By itself, an acceptor normally asks for the roster only
    /// while no other role is connected to it. But this server's own roles may stay connected, so
    /// it might never ask.
    async fn alert_acceptor(&self) -> Infallible {
        let roles = self.server.roles();
        loop {
            sleep(ROSTER_CHECK_INTERVAL).await;
            let asked =
                Vec::from_iter(self.plan.roles.iter().map(|role| roles.probes().report_of(role.node)));
            let rosters =
                Vec::from_iter(join_all(asked).await.into_iter().flatten().map(|report| report.rosters.now));

            if rosters.iter().all(|roster| roster.is_known())
                && rosters.iter().any(|roster| roster.disks != rosters[0].disks)
            {
                roles.look_around();
            }
        }
    }

    /// Waits until another server has taken over all roles of this server, and returns the address
    /// of the new acceptor.
    ///
    /// Call this only after this server's acceptor has stopped. Otherwise, the acceptor that
    /// answers could be this server's own, under another spelling of its address.
    pub(crate) async fn until_replaced(&self) -> String {
        loop {
            if let Some(address) = self.replacement_address().await {
                return address;
            }
            sleep(REPLY_TIMEOUT).await;
        }
    }

    /// The address of the server that has taken over all roles of this server, if there is one.
    async fn replacement_address(&self) -> Option<String> {
        let file = self.server.own_cluster();
        let members = file.discover_members(REPLY_TIMEOUT).await?;
        let addresses = &members.rosters.now.addresses;
        let acceptor = self.plan.roles.iter().find(|role| matches!(role.node, NodeId::Acceptor(_)))?.node;
        let address = addresses.get(&acceptor)?;

        // An answer alone doesn't prove that a role was replaced. If only the acceptor was
        // replaced, the other roles still answer from this server. So the role's address in the
        // roster must also meet one of these conditions:
        // - It is the same as the acceptor's address.
        // - It is on the acceptor's host. In addition, both the role and the acceptor have moved
        //   from their addresses in the cluster file, or neither has. This excludes a role that
        //   stayed in this server while the acceptor moved to another port of this host.
        let has_moved =
            |node: NodeId| self.plan.cluster.address(node) != addresses.get(&node).map(String::as_str);
        let is_with_acceptor = |node: NodeId, at: &String| {
            at == address || host_of(at) == host_of(address) && has_moved(node) == has_moved(acceptor)
        };

        let current = file.with_rosters(&members.rosters.in_force(), None);
        for RolePlan { node, .. } in &self.plan.roles {
            if !is_with_acceptor(*node, addresses.get(node)?)
                || current.status(*node, REPLY_TIMEOUT).await.is_err()
            {
                return None;
            }
        }
        Some(address.clone())
    }

    /// Stops the roles, and opens their ports again for another start.
    pub(crate) async fn reopen(self) -> Result<FileServer> {
        self.server.finish(Ok(())).await?;
        FileServer::open(self.plan).await
    }

    pub(crate) async fn finish(self, ended: Result<()>) -> Result<()> {
        self.server.finish(ended).await
    }
}

fn host_of(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(host, _)| host)
}
