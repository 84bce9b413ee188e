//! Users who log in at a gateway before and after its snapshot. Each step has a new gateway, so
//! none remembers a password.

use std::fs;
use std::path::Path;

use futures::{TryStreamExt, stream};
use serde_json::json;
use synod_gateway::api::etcdserverpb::SnapshotResponse;
use synod_gateway::{ListenConfig, Server};
use synod_import::etcd_client::{ConnectOptions, EtcdClient};
use synod_protocol::ClientId;
use synod_test_cluster::VirtualCluster;

use crate::json_client::JsonClient;

pub(super) const USERS: [&str; 3] = ["root", "carol", "dave"];
const GATEWAY: ClientId = ClientId(90);
const ADDRESS: &str = "127.0.0.1:2379";

async fn at_a_gateway(hosts: &VirtualCluster, work: impl AsyncFnOnce(JsonClient)) {
    let ports = vec![ListenConfig::new(hosts.config(), ADDRESS)];
    let server =
        hosts.run_on(GATEWAY, Server::bind(hosts.config(), ports, Default::default())).await.unwrap();
    hosts.spawn_on(GATEWAY, async move { server.serve().await });
    work(JsonClient::new(ADDRESS)).await;
    hosts.stop(GATEWAY);
}

/// Each user's password is its name.
pub(super) async fn switch_on(hosts: &VirtualCluster) {
    at_a_gateway(hosts, async |gateway| {
        for name in USERS {
            gateway.ask("auth/user/add", json!({"name": name, "password": name})).await;
        }
        gateway.ask("auth/user/grant", json!({"user": "root", "role": "root"})).await;
        gateway.ask("auth/enable", json!({})).await;
    })
    .await;
}

pub(super) async fn log_in(hosts: &VirtualCluster, name: &str) {
    at_a_gateway(hosts, async |gateway| {
        let answer = gateway.ask("auth/authenticate", json!({"name": name, "password": name})).await;
        assert!(answer["token"].is_string(), "I25: {name} is locked out: {answer}");
    })
    .await;
}

pub(super) async fn save_snapshot(hosts: &VirtualCluster, file: &Path) {
    at_a_gateway(hosts, async |_| {
        let options = ConnectOptions { user: Some("root:root".into()), ..ConnectOptions::default() };
        let etcd = EtcdClient::connect(ADDRESS, &options).await.unwrap();
        let parts =
            etcd.stream::<_, SnapshotResponse>("/etcdserverpb.Maintenance/Snapshot", stream::iter([()]));
        let parts: Vec<_> = parts.await.unwrap().map_ok(|part| part.blob).try_collect().await.unwrap();
        fs::write(file, parts.concat()).unwrap();
    })
    .await;
}
