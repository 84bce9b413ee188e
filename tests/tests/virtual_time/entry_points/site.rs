//! A cluster, and two hosts with the library and a gateway each.

use std::time::{Duration, SystemTime};

use synod_client::{Client, NodeId, Options, Protection};
use synod_gateway::etcd_client::{ConnectOptions, EtcdClient};
use synod_protocol::ClientId;
use synod_supervisor::network::Conditions;
use synod_test_cluster::Link;

use super::EntryPoint;
use super::calls::{USERS, add_users};
use crate::Daemons;
use crate::gateway::server::Gateway;

pub(super) const HOSTS: [NodeId; 2] = [NodeId::Client(ClientId(1)), NodeId::Client(ClientId(2))];

pub(super) struct Site {
    pub(super) gateways: [Gateway; 2],
    pub(super) daemons: Daemons,
    /// May do everything, and its links never fail.
    pub(super) operator: Client,
}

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
        let daemons = daemons.serving().await;
        let operator = daemons.client();
        if let Protection::Tls(keys) = &daemons.cluster.protection {
            for user in USERS {
                synod::certificates::make_for_user(&daemons.cluster, keys, user, SystemTime::now()).unwrap();
            }
            add_users(&operator).await;
        }
        let gateways = [Gateway::start(&daemons).await, Gateway::start(&daemons).await];
        Site { gateways, daemons, operator }
    }

    pub(super) fn is_encrypted(&self) -> bool {
        matches!(self.daemons.cluster.protection, Protection::Tls(_))
    }

    /// New entry points on a host. Calls of its library have this deadline.
    pub(super) async fn host(&self, host: usize, deadline: Duration) -> Host {
        let (mut cluster, mut access) = (self.daemons.cluster.clone(), ConnectOptions::default());
        if let Protection::Tls(keys) = &mut cluster.protection {
            keys.push(USERS[host]);
            (access.cacert, access.cert) = (Some(keys.join("ca.pem")), Some(keys.join("client.pem")));
        }
        let connect = async { Client::connect(cluster, Options { deadline }) };
        Host {
            library: self.daemons.hosts.run_on(HOSTS[host], connect).await,
            gateway: EtcdClient::connect_with(self.gateways[host].address(), &access).await.unwrap(),
        }
    }

    /// The virtual hosts of a party. A host's gateway has its own, so that it can crash alone.
    pub(super) fn parts(&self, party: NodeId) -> Vec<NodeId> {
        let gateway = HOSTS.iter().position(|host| *host == party).map(|at| self.gateways[at].host.into());
        [party].into_iter().chain(gateway).collect()
    }

    /// The links from one party to another.
    pub(super) fn links(&self, from: NodeId, to: NodeId) -> Vec<Link> {
        let to_all = |from| self.parts(to).into_iter().map(move |to| self.daemons.hosts.link(from, to));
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
        self.daemons.hosts.heal();
    }
}
