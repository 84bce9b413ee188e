//! A7: with etcd's flags, the peer port gives an outsider no more than the client ports do.

use std::time::Duration;

use serde_json::json;
use synod_admin::ScopedCluster;
use synod_client::{Client, Consistency, Options};
use synod_link::Scope;
use synod_protocol::member_key::{KeySource, MemberKey};
use synod_protocol::message::ToLearner;
use synod_protocol::transport::handshake::Hello;
use synod_protocol::{AcceptorId, Cluster, LearnerId};
use tokio::time::{sleep, timeout};

use super::etcds::{Etcd, found, hosts};
use super::until;
use crate::parameters::has_tls;
use crate::seeds::for_several_seeds;

const SECOND: Duration = Duration::from_secs(1);

fn client(file: Cluster) -> Client {
    Client::connect(file, Options { deadline: 5 * SECOND })
}

/// The member's cluster file, without the key beside it.
fn bare_file(member: &Etcd) -> Cluster {
    let text = std::fs::read_to_string(member.directory().join("member/cluster.toml")).unwrap();
    Cluster { protection: member.file().protection, ..Cluster::parse(&text, &[]).unwrap() }
}

async fn reads(client: &Client) -> bool {
    client.record("secret", Consistency::Stale).await.is_ok()
}

/// Returns root's token.
pub(super) async fn switch_logins_on(member: &Etcd) -> String {
    let root = json!({"name": "root", "password": "word"});
    member.call("auth/user/add", root.clone()).await;
    member.call("auth/user/grant", json!({"user": "root", "role": "root"})).await;
    member.call("auth/enable", json!({})).await;
    member.call("auth/authenticate", root).await["token"].as_str().unwrap().into()
}

#[test]
fn a7_logins_hold_at_the_peer_port_and_a_members_key_counts_until_its_removal() {
    for_several_seeds(2, async || {
        let all = hosts::<4>();
        let [first, second, third, new] = &all;
        let tls = if has_tls() { "--peer-auto-tls" } else { "" };
        found(&all[..3], &format!("{tls} --initial-cluster-token t")).await;
        first.put("secret", "hidden").await;
        let outsider = client(bare_file(first));
        assert!(reads(&outsider).await, "the client ports are open too");
        let mut watch = outsider.watch(synod_client::KeyRange::one("secret"));
        timeout(SECOND, watch.next()).await.unwrap_err();

        let token = switch_logins_on(first).await;
        assert!(!reads(&client(bare_file(first))).await, "A7: a new outsider reads");
        sleep(2 * SECOND).await;
        assert!(!reads(&outsider).await, "A7: an open connection keeps its rights");
        timeout(30 * SECOND, watch.next()).await.expect("its watch is told").unwrap_err();
        for number in [1, 9] {
            let mut guessed = bare_file(first);
            guessed.identity.set_member_key(KeySource::Own(MemberKey { number, secret: 7 }));
            assert!(!reads(&client(guessed)).await, "A7: a wrong key counts");
        }

        let change = async |call: &str, ask: serde_json::Value| {
            let path = format!("cluster/member/{call}");
            until(call, async || {
                first.call_within(9 * SECOND, &token, &path, ask.clone()).await["header"].is_object()
            })
            .await;
        };
        change("add", json!({"peerURLs": [new.peer_url()]})).await;
        new.set_cluster(&all.each_ref(), "existing");
        new.restart(tls);
        new.ready().await;
        assert!(reads(&client(new.file())).await);

        sleep(3 * SECOND).await;
        third.kill();
        second.restart("");
        second.ready().await;
        for id in [1, 2, 4] {
            let status = ScopedCluster::of(&third.file()).status(LearnerId(id).into(), SECOND).await;
            status.expect("the directory of a member that is down still counts");
        }
        let on_third = client(third.file());
        assert!(reads(&on_third).await);
        let list = first.call_within(SECOND, &token, "cluster/member/list", json!({})).await;
        change("remove", json!({"ID": super::etcds::by_url(&list)[&third.peer_url()]["ID"]})).await;
        sleep(3 * SECOND).await;
        assert!(!reads(&on_third).await, "A7: a removed member's key counts");

        second.kill();
        new.kill();
        assert!(!reads(&client(bare_file(first))).await, "A7: an outsider reads without a quorum");
        assert!(reads(&client(first.file())).await);
    });
}

#[test]
fn a7_an_unlisted_observer_is_an_outsider() {
    for_several_seeds(1, async || {
        let all = hosts::<1>();
        found(&all, "").await;
        let dial = async |file: Cluster| {
            Scope::AnyCluster.dial(&file, &Hello::new(LearnerId(9), AcceptorId(1), &file), SECOND).await
        };
        let mut open = dial(bare_file(&all[0])).await.unwrap();
        switch_logins_on(&all[0]).await;
        let end = async { while open.reader.receive::<ToLearner>().await.is_ok() {} };
        timeout(2 * SECOND, end).await.expect("its connection stays open");
        assert!(dial(bare_file(&all[0])).await.is_err() && dial(all[0].file()).await.is_ok());
    });
}

#[test]
fn a7_a_replaced_key_loses_its_open_connections() {
    for_several_seeds(1, async || {
        let all = hosts::<3>();
        found(&all, "").await;
        switch_logins_on(&all[0]).await;
        let mut old = bare_file(&all[0]);
        old.identity.set_member_key(KeySource::Own(all[0].file().identity.member_key().unwrap()));
        sleep(2 * SECOND).await;
        all[0].kill();
        let holder = client(old);
        assert!(reads(&holder).await);
        std::fs::remove_file(all[0].directory().join("member/member.key")).unwrap();
        all[0].restart("");
        all[0].ready().await;
        sleep(3 * SECOND).await;
        assert!(!reads(&holder).await, "A7: an open connection outlasts its key");
    });
}

#[test]
fn s12_a_members_key_gives_no_quorum_to_its_directory_at_another_address() {
    for_several_seeds(1, async || {
        let all = hosts::<3>();
        found(&all, "").await;
        sleep(3 * SECOND).await;
        all[1].kill();
        all[0].restart(&format!("--listen-peer-urls {}", all[0].peer_url().replace("2380", "3000")));
        sleep(10 * SECOND).await;
        let answer = all[0].call("kv/put", json!({"key": "a"})).await;
        assert!(answer["header"].is_null(), "S12: what may be a copy votes: {answer}");
    });
}
