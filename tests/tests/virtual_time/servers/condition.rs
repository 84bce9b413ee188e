//! What members say of themselves: probes, Status, alarms, the leader, and `synod status`.

use std::time::Duration;

use serde_json::{Value, json};
use synod_admin::{current_leader, overview};
use tokio::time::sleep;

use super::etcds::{Etcd, error_of, found, hosts};
use super::{pace, page, until};
use crate::seeds::{for_seeds, for_several_seeds};

async fn status(member: &Etcd) -> Value {
    member.call("maintenance/status", json!({})).await
}

async fn defects(member: &Etcd) -> String {
    overview(&member.file()).await.defects().join("\n")
}

pub(super) async fn leader(all: &[Etcd]) -> &Etcd {
    &all[usize::from(current_leader(&all[0].file()).await.unwrap().0) - 1]
}

#[test]
fn the_leader_is_the_member_whose_proposer_leads_and_its_loss_leaves_the_others_healthy() {
    for_seeds(async || {
        let all = hosts::<3>();
        found(&all, "").await;
        for _ in 0..2 {
            let leader = leader(&all).await;
            let id = leader.id_of(leader).await["ID"].take();
            for member in &all {
                assert_eq!(status(member).await["leader"], id, "another member is called the leader");
            }
            leader.host.isolate();
            for other in all.iter().filter(|it| it.name != leader.name).cycle().take(30) {
                assert!(other.is_healthy().await, "an election makes {} unhealthy", other.name);
                sleep(Duration::from_millis(50)).await;
            }
            leader.host.mend_routes();
            leader.restart("");
            leader.ready().await;
        }
    });
}

#[test]
fn a_member_that_no_leader_reaches_is_alive_but_not_healthy() {
    for_several_seeds(2, async || {
        let all = hosts::<3>();
        pace::draw(&all);
        found(&all, "").await;
        assert_eq!(defects(&all[0]).await, "");
        let (leader, member) = loop {
            let before = leader(&all).await;
            let followers = all.iter().filter(|it| it.name != before.name);
            let member = followers.max_by_key(|it| it.host.sync_time()).unwrap();
            member.host.change_route(&before.host, |route| route.is_cut = true);
            // An acceptor notices nothing while it syncs.
            sleep(pace::notice_time() + 2 * member.host.sync_time()).await;

            // A leader that now needs its own slow disk may give way to one that needs none.
            if before.host.sync_time() <= member.host.sync_time() || leader(&all).await.name == before.name {
                break (before, member);
            }
            member.host.mend_routes();
            sleep(Duration::from_secs(5)).await;
        };
        for path in ["/health", "/readyz"] {
            let (code, text) = page(&member.address(), path).await;
            assert!(
                code == 503 && text.contains("no contact with a leader"),
                "it is healthy without a vote: {text}"
            );
        }
        assert!(status(member).await["errors"].to_string().contains("no contact with a leader"));
        assert!(
            page(&member.address(), "/metrics")
                .await
                .1
                .contains(&format!("synod_healthy{{node=\"a{}\"}} 0", &member.name[1..]))
        );
        assert!(defects(leader).await.contains("no contact with a leader"));
        for path in ["/livez", "/health?serializable=true"] {
            assert_eq!(page(&member.address(), path).await.0, 200);
        }
        member.host.mend_routes();
        until("its health", async || member.is_healthy().await).await;
    });
}

#[test]
fn nospace_lasts_until_the_refused_write_would_fit() {
    for_seeds(async || {
        let all = hosts::<2>();
        let [first, second] = &all;
        found(&all, "--quota-backend-bytes 1000").await;
        let alarms = async || second.call("maintenance/alarm", json!({})).await["alarms"].to_string();
        let value = "x".repeat(600);
        first.put("a", &value).await;
        assert_eq!(alarms().await, "null");
        assert!(
            error_of(&first.call("kv/put", json!({"key": "b", "value": value})).await)
                .contains("space exceeded")
        );
        first.put("small", "").await;
        assert!(alarms().await.contains("NOSPACE"), "no alarm");
        assert!(status(second).await["errors"].to_string().contains("alarm:NOSPACE"));
        assert!(page(&second.address(), "/health").await.1.contains("ALARM NOSPACE"));
        for path in ["/health?exclude=NOSPACE", "/readyz", "/livez"] {
            assert_eq!(page(&second.address(), path).await.0, 200, "{path}");
        }
        let disarm = json!({"action": "DEACTIVATE", "alarm": "NOSPACE"});
        assert_eq!(error_of(&second.call("maintenance/alarm", disarm).await), "");
        first.call("kv/deleterange", json!({"key": "a"})).await;
        first.put("b", &value).await;
        until("its end", async || alarms().await == "null" && second.is_healthy().await).await;
    });
}

#[test]
fn a_founder_is_alive_while_it_waits() {
    for_seeds(async || {
        let all = hosts::<2>();
        let probes = all[0].address().replace("2379", "2381");
        all[0].start_new(&all, &format!("--listen-metrics-urls http://{probes}"));
        sleep(Duration::from_secs(1)).await;
        for (path, code) in
            [("/livez", 200), ("/health?serializable=true", 200), ("/health", 503), ("/readyz", 503)]
        {
            assert_eq!(page(&probes, path).await.0, code, "{path}");
        }
        all[1].start_new(&all, "");
        until("readiness", async || page(&probes, "/readyz").await.0 == 200).await;
    });
}

#[test]
fn a_member_that_is_not_at_its_listed_url_is_not_healthy() {
    for_seeds(async || {
        let all = hosts::<3>();
        found(&all, "").await;
        let id = all[0].id_of(&all[1]).await["ID"].take();
        for (port, is_healthy) in [("2390", false), ("2380", true)] {
            all[0]
                .insist("update", json!({"ID": id, "peerURLs": [all[1].peer_url().replace("2380", port)]}))
                .await;
            sleep(Duration::from_secs(3)).await;
            assert_eq!(all[1].is_healthy().await, is_healthy);
        }
        // It advertises the wrong URL too, and both peers remember the right one, and then one.
        let wrong = all[1].peer_url().replace("2380", "2390");
        all[0].insist("update", json!({"ID": id, "peerURLs": [wrong]})).await;
        for (member, flags) in
            [(&all[1], format!("--initial-advertise-peer-urls {wrong}")), (&all[2], String::new())]
        {
            member.restart(&flags);
            sleep(Duration::from_secs(8)).await;
            assert!(page(&all[1].address(), "/health").await.1.contains("its listed URL"));
        }
    });
}

#[test]
fn an_added_member_is_unhealthy_until_it_serves() {
    for_seeds(async || {
        for (is_learner, all) in [false, true].into_iter().zip(hosts::<4>().chunks(2)) {
            let [first, new] = all else { unreachable!() };
            found(&all[..1], "").await;
            first.insist("add", json!({"peerURLs": [new.peer_url()], "isLearner": is_learner})).await;
            assert!(defects(first).await.contains(&new.peer_url()));
            new.join([first]);
            until("its health", async || defects(first).await.is_empty()).await;
            new.kill();
            assert_ne!(defects(first).await, "");
        }
    });
}
