//! Members whose directories have the layout, the addresses and the cluster version of release
//! 0.1.1.

use std::time::Duration;

use serde_json::json;
use synod_protocol::cluster::tables;
use synod_protocol::{Cluster, ClusterVersion, NodeId};
use tokio::time::sleep;

use super::etcds::{Etcd, hosts};
use super::machine::{index_of, role_plan, server_plan};
use super::until;
use crate::for_seeds;

/// Runs the roles and an ordinary gateway of each member, as that release did.
fn start_as_before(members: &[Etcd]) -> Cluster {
    let address = |node| {
        let second = match node {
            NodeId::Acceptor(_) => 65,
            NodeId::Proposer(_) => 129,
            _ => 193,
        };
        members[index_of(node)].peer_url().replace("http://127.1.", &format!("127.{second}."))
    };
    let text =
        format!("name = \"like-etcd\"\n[limits]\nvalue_bytes = 1572864\n{}", tables((3, 3, 3), address));
    let mut cluster = Cluster::parse(&text, &[]).unwrap();
    cluster.tuning.segment_bytes = 65_536;
    for (index, member) in members.iter().enumerate() {
        std::fs::create_dir_all(member.directory()).unwrap();
        std::fs::write(member.directory().join("cluster.toml"), &text).unwrap();
        let own = cluster.nodes().filter(|(node, _)| index_of(*node) == index);
        let roles = own.map(|(node, listen)| role_plan(node, listen, &member.directory()));
        let mut plan = server_plan(cluster.clone(), roles, member.engine, Some(member.address()));
        plan.cluster.settings.initial_cluster_version = ClusterVersion::V3;
        plan.gateway_settings.name = Some(member.name.clone());
        plan.gateway_settings.peer_urls = vec![member.peer_url()];
        member.serve(plan);
    }
    cluster
}

#[test]
fn members_of_an_earlier_release_keep_their_ids_and_change_once_upgraded() {
    for_seeds(async || {
        let all = hosts::<4>();
        let (old, new) = (&all[..3], &all[3]);
        let cluster = start_as_before(old);
        until("three members", async || old[0].members().await.len() == 3).await;
        old[0].put("a", "kept").await;
        let before = old[0].members().await;
        for member in old {
            member.terminate().await;
            member.start_new(old, "");
            member.ready().await;
            assert_eq!(member.get("a").await, "kept");
            until("the same list", async || member.members().await == before).await;
            let file = Cluster::read(member.directory().join("cluster.toml")).unwrap();
            assert!(file.nodes().eq(cluster.nodes()));
        }
        until("a warning", async || old[0].log().contains("below cluster version 5, anyone")).await;
        old[2].kill();
        sleep(Duration::from_secs(5)).await;
        old[0].restart("");
        old[0].ready().await;
        assert_eq!(old[0].members().await, before, "a stopped member has left the list");
        let entry = json!({"peerURLs": [new.peer_url()]});
        assert!(old[0].change("add", entry.clone()).await.contains("synod admin upgrade"));

        old[2].restart("");
        old[2].ready().await;
        synod_admin::upgrade(&cluster, Duration::from_secs(30), |_| {}).await.unwrap();
        assert_eq!(old[0].change("add", entry).await, "");
        new.join(old);
        new.ready().await;
        let mut after = new.members().await;
        assert!(after.remove(&new.peer_url()).is_some());
        assert_eq!(after, before);
    });
}
