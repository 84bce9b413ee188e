//! A server with a cluster file. The operator says which roles it runs, and where their data is.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::path::PathBuf;

use anyhow::Result;
use futures::future::{BoxFuture, OptionFuture};
use synod_link::Affiliation;
use synod_protocol::cluster::Settings;
use synod_protocol::{Cluster, NodeId};

use crate::composition::{
    Calls, Composition, Engine, Stop, announce, form_new_cluster, is_unattended, open_port,
};
use crate::gateway::{ClientPorts, Gateway};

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
pub struct ServerPlan {
    /// The cluster file.
    pub cluster: Cluster,
    /// Its table `[settings]`.
    pub settings: Settings,
    /// The roles.
    pub roles: Vec<RolePlan>,
    /// Where its learner keeps the keys.
    pub engine: Engine,
    /// Its gateway, if it has one.
    pub clients: Option<Box<dyn ClientPorts>>,
    /// More names of this host, for its metrics.
    pub host_whitelist: Vec<String>,
    /// Whether it forms the cluster, if that is new.
    pub is_new_cluster: bool,
}

/// Runs a server until `stop` completes, or it can't go on.
///
/// # Errors
/// With a [`synod_daemon::Failure`] if a role has ended it.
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
    let server = Composition::new(&own_cluster, settings, ports, &plan.host_whitelist, plan.engine);
    roles.iter().for_each(|role| server.start(role.node, role.directory.clone()));
    let calls = Calls::listen(&server);
    let work = async {
        let mut gateway = None;
        if let Some(ports) = &plan.clients {
            gateway = Some(server.open_gateway(&**ports, None).await?);
        }
        let start = async {
            server.roles().loaded().await;
            announce(gateway);
            if plan.is_new_cluster {
                form_new_cluster(cluster, settings, calls).await;
            }
        };
        tokio::join!(biased; start, OptionFuture::from(gateway.map(Gateway::serve)));
        std::future::pending::<Result<Infallible>>().await
    };
    let remedy = "start it with an empty one, and run `synod admin change --replace` for its acceptor";
    let twin = Calls::listen(&server).until_twin(|own| is_unattended(cluster, own), remedy);
    let work = async {
        tokio::select! {
            biased;
            failure = twin => Err(failure.into()),
            failed = work => failed,
        }
    };
    let ended = server.run(|_| false, work, stop).await;
    server.finish(ended).await.map(drop)
}
