//! A cluster, and two hosts with a gateway and a user each. Each program of tests has its own
//! `wiring`, which starts them and breaks their links.

use synod_client::{Client, Cluster, NodeId, Protection};
use synod_import::etcd_client::{ConnectOptions, EtcdClient};
use synod_protocol::ClientId;

use super::calls::USERS;
pub(super) use super::wiring::Host;
use super::wiring::{Gateway, Wiring};
use crate::Daemons;

pub(super) const HOSTS: [NodeId; 2] = [NodeId::Client(ClientId(1)), NodeId::Client(ClientId(2))];

pub(crate) struct Site {
    pub(crate) gateways: Vec<Gateway>,
    pub(crate) daemons: Daemons,
    /// May do everything, and its links never fail.
    pub(crate) operator: Client,
    pub(super) wiring: Wiring,
}

impl Site {
    pub(super) fn is_encrypted(&self) -> bool {
        matches!(self.daemons.cluster.protection, Protection::Tls(_))
    }

    /// `cluster` with the certificate of a host's user.
    pub(super) fn as_user(&self, host: usize, mut cluster: Cluster) -> Cluster {
        if let Protection::Tls(keys) = &self.daemons.cluster.protection {
            cluster.protection = Protection::Tls(keys.join(USERS[host]));
        }
        cluster
    }

    /// A new connection of a host's user to its gateway.
    pub(super) async fn etcd_client(&self, host: usize) -> EtcdClient {
        let mut access = ConnectOptions::default();
        if let Protection::Tls(keys) = &self.daemons.cluster.protection {
            access.cacert = Some(keys.join(USERS[host]).join("ca.pem"));
            access.cert = Some(keys.join(USERS[host]).join("client.pem"));
        }
        EtcdClient::connect(self.gateways[host].address(), &access).await.unwrap()
    }
}
