//! Members in etcd's place: how they start, and what each of etcd's calls for members answers.

use std::time::Duration;

use serde_json::{Value, json};
use tokio::time::sleep;

use super::etcds::{CALL_TIMEOUT, Etcd, by_url, error_of, found, hosts};
use super::{page, until};
use crate::for_seeds;
use crate::json::HASHED;

const REMOVED: &str = "the member has been permanently removed from the cluster";

fn entry(member: &Etcd, is_learner: bool) -> Value {
    json!({"peerURLs": [member.peer_url()], "isLearner": is_learner})
}

#[test]
fn a_cluster_grows_to_five_and_shrinks_to_its_last_member() {
    for_seeds(async || {
        let all = hosts::<5>();
        found(&all[..1], "").await;
        all[0].put("first", "kept").await;
        for (count, member) in all.iter().enumerate().skip(1) {
            assert_eq!(all[count - 1].change("add", entry(member, false)).await, "");
            member.join(&all[..count]);
            member.ready().await;
            member.put(&member.name, "kept").await;
        }
        let listed = all[0].members().await;
        assert!(all.iter().all(|it| listed[&it.peer_url()]["clientURLs"] == json!([format!("http://{}", it.address())])));
        for (index, member) in all[..4].iter().enumerate() {
            let id = member.id_of(member).await;
            assert_eq!(member.change("remove", id.clone()).await, "", "{}", member.name);
            if index % 2 == 0 {
                assert!(member.ended().await.contains(REMOVED));
                member.restart("");
                assert!(member.ended().await.contains(REMOVED));
            }
            member.wipe();
            assert_eq!(all[4].change("remove", id).await, "5 member not found");
        }
        let last = &all[4];
        let metrics = page(&last.address(), "/metrics").await.1;
        assert!(metrics.contains("etcd_server_is_leader 1"), "{metrics}");
        last.put("last", "without any member that it knew at its start").await;
        last.restart("");
        last.ready().await;
        assert_eq!([last.get("first").await, last.get("m3").await], ["kept"; 2]);
        let refused = last.change("remove", last.id_of(last).await).await;
        assert_eq!(refused, "9 re-configuration failed due to not enough started members");
    });
}

#[test]
fn every_member_lists_a_change_as_soon_as_one_has_confirmed_it() {
    for_seeds(async || {
        let all = hosts::<4>();
        let [members @ .., newcomer] = &all;
        found(members, "").await;
        for round in 0..6 {
            let changer = &members[round % 3];
            let is_added = round % 2 == 0;
            if is_added {
                assert_eq!(changer.change("add", entry(newcomer, true)).await, "");
            } else {
                assert_eq!(changer.change("remove", changer.id_of(newcomer).await).await, "");
            }
            for member in members {
                let listed = member.call("cluster/member/list", json!({"linearizable": round < 3})).await;
                assert_eq!(by_url(&listed).len(), 3 + usize::from(is_added), "an old list: {listed}");
            }
        }
    });
}

#[test]
fn a_member_that_is_cut_off_answers_what_needs_no_quorum_before_etcdctl_gives_up() {
    for_seeds(async || {
        let all = hosts::<5>();
        found(&all, "").await;
        all[0].put("a", "kept").await;
        all[1..].iter().for_each(|other| other.host.isolate());
        let stale_get = ("kv/range", json!({"key": "a", "serializable": true}));
        let calls = [("maintenance/status", json!({})), ("cluster/member/list", json!({})), stale_get];
        for (call, ask) in calls.iter().cycle().take(12) {
            let answer = all[0].call_within(Duration::from_secs(4), "", call, ask.clone()).await;
            assert!(answer["header"].is_object(), "no answer to {call}: {answer}");
        }
    });
}

#[test]
fn a_learner_serves_without_a_vote_until_it_is_promoted() {
    for_seeds(async || {
        let all = hosts::<3>();
        let [first, second, third] = &all;
        found(&all[..1], "").await;
        second.join([first]);
        assert!(second.ended().await.contains("etcdctl member add m2"), "nobody has announced it");
        assert_eq!(second.directory().read_dir().unwrap().count(), 0);
        assert_eq!(
            first.change("add", json!({"peerURLs": ["here"]})).await,
            "3 given member URLs are invalid"
        );
        assert_eq!(first.change("add", entry(second, true)).await, "");
        assert_eq!(first.change("add", entry(second, true)).await, "9 Peer URLs already exists");
        assert_eq!(first.change("add", entry(third, true)).await, "9 too many learner members in cluster");
        let id = first.id_of(second).await;
        let early = first.change("promote", id.clone()).await;
        assert_eq!(early, "9 can only promote a learner member which is in sync with leader");

        second.join([first]);
        until("its name", async || first.members().await[&second.peer_url()]["name"] == "m2").await;
        second.put("a", "by the learner").await;
        assert_eq!(second.call("maintenance/status", json!({})).await["isLearner"], true);
        assert!(page(&second.address(), "/readyz").await.1.contains("[-]non_learner"));
        second.kill();
        first.put("a", "without it").await;
        second.restart("");
        until("the promotion", async || first.change("promote", id.clone()).await.is_empty()).await;
        assert_eq!(first.change("promote", id).await, "9 can only promote a learner member");
        second.ready().await;
        second.kill();
        assert!(first.call("kv/put", json!({"key": "a"})).await["header"].is_null(), "its vote is needed");
    });
}

#[test]
fn a_learner_comes_to_lead_after_all_voters_of_its_start_have_left() {
    for_seeds(async || outlive_the_voters(false).await);
}

#[test]
fn a_learner_is_promoted_that_was_down_while_all_voters_were_replaced() {
    for_seeds(async || outlive_the_voters(true).await);
}

async fn outlive_the_voters(is_down: bool) {
    let all = hosts::<3>();
    let [first, learner, third] = &all;
    found(&all[..1], "").await;
    assert_eq!(first.change("add", entry(learner, true)).await, "");
    learner.join([first]);
    until("its name", async || first.members().await[&learner.peer_url()]["name"] == "m2").await;
    if is_down {
        learner.kill();
    }
    assert_eq!(first.change("add", entry(third, false)).await, "");
    third.join([first, learner]);
    third.ready().await;
    third.put("a", "kept").await;
    assert_eq!(third.change("remove", third.id_of(first).await).await, "");
    first.wipe();
    if is_down {
        learner.restart("");
    }
    let id = third.id_of(learner).await;
    until("the promotion", async || third.change("promote", id.clone()).await.is_empty()).await;
    learner.ready().await;
    assert_eq!(learner.change("remove", learner.id_of(third).await).await, "");
    third.wipe();
    learner.put("b", "alone").await;
    assert_eq!(learner.get("a").await, "kept");
}

#[test]
fn a_dead_member_stays_listed_until_it_is_replaced() {
    for_seeds(async || {
        let all = hosts::<3>();
        let [first, second, third] = &all;
        found(&all, "").await;
        first.put("a", "kept").await;
        let before = second.members().await;
        first.wipe();
        first.host.isolate();
        sleep(Duration::from_secs(10)).await;
        assert_eq!(third.members().await, before);
        assert_eq!(second.change("remove", second.id_of(third).await).await, "14 unhealthy cluster");
        let mistyped = json!({"peerURLs": ["http://127.9.9.9:1"]});
        let added = second.call_within(CALL_TIMEOUT, "", "cluster/member/add", mistyped).await;
        assert_eq!(error_of(&added), "");
        second.put("b", "no quorum has changed").await;

        first.host.mend_routes();
        first.join([second, third]);
        assert!(first.ended().await.contains("etcdctl member remove"), "a voter has lost its disk");
        first.start_new(&all, "");
        assert!(first.ended().await.contains("etcdctl member remove"), "and with the flags of a founder");
        let id = second.id_of(first).await;
        assert_eq!(second.change("remove", id.clone()).await, "");
        assert_eq!(third.change("add", entry(first, false)).await, "");
        first.wipe();
        first.join([second, third]);
        first.ready().await;
        assert_ne!(second.id_of(first).await, id);
        second.kill();
        first.put("a", "it votes").await;
    });
}

#[test]
fn a_member_moves_with_its_id_and_only_root_may_move_it() {
    for_seeds(async || {
        let all = hosts::<2>();
        let [first, second] = &all;
        found(&all, "").await;
        let id = first.id_of(second).await;
        first.call("auth/user/add", json!({"name": "root", "hashedPassword": HASHED})).await;
        first.call("auth/user/grant", json!({"user": "root", "role": "root"})).await;
        first.call("auth/user/add", json!({"name": "app", "hashedPassword": HASHED})).await;
        assert_eq!(error_of(&first.call("auth/enable", json!({})).await), "");
        let url = second.peer_url().replace(":2380", ":2381");
        let call_as = async |name: &str, call: &str, ask: Value| {
            let login = first.call("auth/authenticate", json!({"name": name, "password": "new"})).await;
            error_of(&first.call_within(CALL_TIMEOUT, login["token"].as_str().unwrap(), call, ask).await)
        };
        let update = json!({"ID": id["ID"], "peerURLs": [url]});
        for (call, ask) in
            [("update", &update), ("add", &json!({"peerURLs": [url]})), ("remove", &id), ("promote", &id)]
        {
            assert_eq!(
                call_as("app", &format!("cluster/member/{call}"), ask.clone()).await,
                "7 permission denied"
            );
        }
        assert_eq!(call_as("root", "cluster/member/update", update).await, "");
        assert_eq!(call_as("root", "auth/disable", json!({})).await, "");
        second.restart(&format!("--listen-peer-urls {url}"));
        second.ready().await;
        second.put("a", "1").await;
        assert_eq!(second.members().await[&url]["ID"], id["ID"]);
    });
}

#[test]
fn a_new_cluster_is_forced_once() {
    for_seeds(async || {
        let all = hosts::<3>();
        let [first, second, third] = &all;
        found(&all, "").await;
        first.wipe();
        third.put("a", "kept").await;
        let id = third.id_of(third).await;
        second.wipe();
        third.restart("--force-new-cluster");
        third.ready().await;
        assert_eq!(
            (third.get("a").await, third.members().await.len(), third.id_of(third).await),
            ("kept".into(), 1, id)
        );
        assert!(third.directory().join("member.replaced/a3").is_dir());
        assert_eq!(third.change("add", entry(first, false)).await, "");
        first.join([third]);
        first.ready().await;
        third.restart("--force-new-cluster");
        third.ready().await;
        assert_eq!(third.members().await.len(), 2, "the flag has counted twice");
    });
}

#[test]
fn s12_a_first_member_that_has_forgotten_the_others_is_no_second_cluster() {
    for_seeds(async || {
        let all = hosts::<3>();
        let first = &all[0];
        found(&all[..1], "").await;
        let copy = first.directory().with_extension("copy");
        assert!(
            std::process::Command::new("cp")
                .arg("-a")
                .args([&first.directory(), &copy])
                .status()
                .unwrap()
                .success()
        );
        for member in &all[1..] {
            assert_eq!(first.change("add", entry(member, false)).await, "");
            member.join([first]);
            member.ready().await;
        }
        first.wipe();
        sleep(Duration::from_secs(5)).await;
        first.restart("");
        assert!(first.ended().await.contains("no second cluster was formed"));
        first.wipe();
        std::fs::rename(copy, first.directory()).unwrap();
        let led = || crate::seeds::log_of(first.host.address()).matches("became the leader").count();
        let before = led();
        first.restart("");
        assert!(first.ended().await.contains("from before other members were added to its cluster"));
        assert_eq!(led(), before, "S12: it has led");
        all[1].put("a", "1").await;
        first.host.isolate();
        first.restart("");
        assert!(first.ended().await.contains("from before other members were added to its cluster"));
    });
}

#[test]
fn members_with_different_tokens_form_no_cluster() {
    for_seeds(async || {
        let all = hosts::<2>();
        all[0].start_new(&all, "--initial-cluster-token one");
        all[1].start_new(&all, "--initial-cluster-token other");
        for member in &all {
            assert!(member.ended().await.contains("--initial-cluster-token"));
        }
        all[1].start_new(&all, "--initial-cluster-token one --max-request-bytes 3000000");
        sleep(Duration::from_secs(1)).await;
        found(&all, "--initial-cluster-token one").await;
    });
}

#[test]
fn quota_and_retention_are_obeyed() {
    for_seeds(async || {
        let all = hosts::<1>();
        let member = &all[0];
        found(&all, "--quota-backend-bytes 1000 --auto-compaction-retention 20s").await;
        member.put("a", "old").await;
        member.put("a", "new").await;
        let large =
            async || error_of(&member.call("kv/put", json!({"key": "b", "value": "x".repeat(2_000)})).await);
        assert_eq!(large().await, "8 mvcc: database space exceeded");
        let old = async || error_of(&member.call("kv/range", json!({"key": "a", "revision": 2})).await);
        sleep(Duration::from_secs(18)).await;
        assert_eq!(old().await, "");
        until("the compaction", async || old().await.contains("compacted")).await;
        member.restart("--quota-backend-bytes 9000");
        member.ready().await;
        assert_eq!(large().await, "");
    });
}
