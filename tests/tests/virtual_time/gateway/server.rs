//! A gateway on a virtual host of its own.

use std::ops::Deref;
use std::rc::Rc;

use clap::Parser;
use serde_json::json;
use synod_gateway::settings::Settings;
use synod_gateway::{ListenConfig, Server};
use synod_protocol::ClientId;
use synod_test_cluster::VirtualCluster;
use tokio::sync::oneshot;

use crate::daemons::{Daemons, new_host};
use crate::json_client::JsonClient;

/// A running gateway. Dropping it kills it.
pub(crate) struct Gateway {
    pub(crate) host: ClientId,
    hosts: Rc<VirtualCluster>,
    client: JsonClient,
    memory_bytes: Option<u64>,
}

impl Gateway {
    pub(crate) async fn start(daemons: &Daemons) -> Gateway {
        Gateway::start_with(daemons, &[]).await
    }

    pub(crate) async fn start_with(daemons: &Daemons, flags: &[&str]) -> Gateway {
        Gateway::launch(daemons, flags, None).await
    }

    pub(crate) async fn launch(daemons: &Daemons, flags: &[&str], memory_bytes: Option<u64>) -> Gateway {
        let (host, hosts) = (new_host(), Rc::clone(&daemons.hosts));
        // The gateway's certificate names this address.
        let gateway =
            Gateway { host, hosts, client: JsonClient::new(format!("127.0.0.1:{}", host.0)), memory_bytes };
        gateway.run(flags).await;
        gateway
    }

    /// Starts the program, which must not be running, and waits until it listens.
    pub(crate) async fn run(&self, flags: &[&str]) {
        let (mut cluster, settings) =
            (self.hosts.config().clone(), Settings::parse_from([&[""], flags].concat()));
        let ports = vec![ListenConfig::new(&cluster, self.address())];
        cluster.settings.memory_bytes = self.memory_bytes;
        let (listens, listening) = oneshot::channel();
        self.hosts.spawn_on(self.host, async move {
            let server = Server::bind(&cluster, ports, settings).await.unwrap();
            listens.send(()).unwrap();
            server.serve().await
        });
        listening.await.unwrap();
    }

    /// Adds root, and switches logins on. Returns root's token.
    pub(crate) async fn log_in(&self) -> String {
        let root = json!({"name": "root", "password": "p"});
        self.ask("auth/role/add", json!({"name": "root"})).await;
        self.ask("auth/user/add", root.clone()).await;
        self.ask("auth/user/grant", json!({"user": "root", "role": "root"})).await;
        self.ask("auth/enable", json!({})).await;
        self.ask("auth/authenticate", root).await["token"].as_str().unwrap().into()
    }
}

impl Deref for Gateway {
    type Target = JsonClient;

    fn deref(&self) -> &JsonClient {
        &self.client
    }
}

impl Drop for Gateway {
    fn drop(&mut self) {
        self.hosts.stop(self.host);
    }
}
