//! The site on virtual hosts, whose entry points are the library and a gateway.

use std::rc::Rc;
use std::time::{Duration, SystemTime};

use synod_client::{Client, NodeId, Options, Protection};
use synod_import::etcd_client::EtcdClient;
use synod_supervisor::network::Conditions;
use synod_test_cluster::{Link, VirtualCluster};

use super::EntryPoint;
use super::calls::{USERS, add_users};
use super::site::{HOSTS, Site};
use crate::Daemons;
pub(super) use crate::gateway::server::Gateway;

pub(super) type Wiring = Rc<VirtualCluster>;

pub(super) struct Host {
    pub(super) library: Client,
    pub(super) gateway: EtcdClient,
}

impl Host {
    pub(super) fn entry_points(&self) -> [&dyn EntryPoint; 2] {
        [&self.library, &self.gateway]
    }
}

impl Site {
    pub(super) async fn open(daemons: Daemons) -> Site {
        let mut site = Site::without_gateways(daemons, USERS).await;
        if site.is_encrypted() {
            add_users(&site.operator).await;
        }
        site.start_gateways().await;
        site
    }

    /// The serving cluster. If it is encrypted, these users have certificates.
    pub(crate) async fn without_gateways(daemons: Daemons, users: [&str; 2]) -> Site {
        let daemons = daemons.serving().await;
        if let Protection::Tls(keys) = &daemons.cluster.protection {
            for user in users {
                synod_admin::certificates::make_for_user(&daemons.cluster, keys, user, SystemTime::now())
                    .unwrap();
            }
        }
        Site { gateways: Vec::new(), wiring: Rc::clone(&daemons.hosts), operator: daemons.client(), daemons }
    }

    /// Starts the gateways that are missing.
    pub(crate) async fn start_gateways(&mut self) {
        while self.gateways.len() < HOSTS.len() {
            self.gateways.push(Gateway::start(&self.daemons).await);
        }
    }

    /// New entry points on a host. Calls of its library have this deadline.
    pub(super) async fn host(&self, host: usize, deadline: Duration) -> Host {
        let cluster = self.as_user(host, self.daemons.cluster.clone());
        let connect = async { Client::connect(cluster, Options { deadline }) };
        Host {
            library: self.wiring.run_on(HOSTS[host], connect).await,
            gateway: self.etcd_client(host).await,
        }
    }

    /// The virtual hosts of a party. A host's gateway has its own, so that it can crash alone.
    pub(super) fn parts(&self, party: NodeId) -> Vec<NodeId> {
        let gateway = HOSTS.iter().position(|host| *host == party).map(|at| self.gateways[at].host.into());
        [party].into_iter().chain(gateway).collect()
    }

    /// The links from one party to another.
    pub(super) fn links(&self, from: NodeId, to: NodeId) -> Vec<Link> {
        let to_all = |from| self.parts(to).into_iter().map(move |to| self.wiring.link(from, to));
        self.parts(from).into_iter().flat_map(to_all).collect()
    }

    /// Sets the quality of the daemons' links to a party.
    pub(super) fn hears(&self, party: impl Into<NodeId>, conditions: Conditions) {
        let party = party.into();
        for link in self.daemons.nodes().into_iter().flat_map(|from| self.links(from, party)) {
            link.mend().delay(Duration::from_millis(conditions.delay_ms));
            if conditions.silent {
                link.cut();
            }
        }
    }

    pub(super) fn heal(&self) {
        self.wiring.heal();
    }
}
