//! etcd's flags whose effect is a time.

use std::time::Duration;

use serde_json::json;
use synod_gateway::api::etcdserverpb::watch_request::RequestUnion;
use synod_gateway::api::etcdserverpb::{WatchCreateRequest, WatchRequest, WatchResponse};
use tokio::time::{Instant, sleep};

use super::etcds::{error_of, found, hosts};
use super::peer_port::switch_logins_on;
use super::until;
use crate::for_seeds;
use crate::frames::Connection;

#[test]
fn an_election_waits_as_long_as_its_flag_says() {
    for (flags, seconds) in [("", 0..3), ("--election-timeout 5000", 4..15)] {
        for_seeds(async || {
            let all = hosts::<3>();
            found(&all, flags).await;
            for member in all.iter().cycle().take(15) {
                sleep(Duration::from_secs(1)).await;
                member.put("a", "before").await;
                assert!(member.is_healthy().await);
            }
            let id = all[0].call("maintenance/status", json!({})).await["leader"].take();
            let listed = all[0].members().await;
            let leader = all.iter().position(|it| listed[&it.peer_url()]["ID"] == id).unwrap();
            all[leader].host.isolate();
            let (began, other) = (Instant::now(), &all[(leader + 1) % 3]);
            until("a put", async || other.call("kv/put", json!({"key": "a"})).await["header"].is_object())
                .await;
            assert!(
                seconds.contains(&began.elapsed().as_secs()),
                "{flags}: {:?} of virtual time",
                began.elapsed()
            );
        });
    }
}

#[test]
fn a_retention_of_revisions_keeps_that_many() {
    for_seeds(async || {
        let all = hosts::<1>();
        found(&all, "--election-timeout 5000 --auto-compaction-mode revision --auto-compaction-retention 2")
            .await;
        for _ in 2..=6 {
            all[0].put("a", "").await;
        }
        sleep(Duration::from_secs(310)).await;
        let has = async |revision| {
            all[0].call("kv/range", json!({"key": "a", "revision": revision})).await["header"].is_object()
        };
        assert_eq!([has(3).await, has(4).await], [false, true]);
    });
}

#[test]
fn tokens_of_jwt_outlive_all_members_but_not_their_file() {
    for_seeds(async || {
        let all = hosts::<3>();
        let file = crate::seeds::folder().join("jwt.key");
        std::fs::create_dir_all(crate::seeds::folder()).unwrap();
        std::fs::write(&file, "one").unwrap();
        found(&all, &format!("--auth-token jwt,priv-key={},ttl=1h", file.display())).await;
        let token = switch_logins_on(&all[0]).await;
        let expect = async |error: &str| {
            for member in &all {
                member.ready().await;
                let answer =
                    member.call_within(Duration::from_secs(9), &token, "kv/range", json!({"key": "a"})).await;
                assert_eq!(error_of(&answer), error);
            }
        };
        all.iter().for_each(|member| member.restart(""));
        expect("").await;
        std::fs::write(&file, "another").unwrap();
        for member in &all {
            expect("").await;
            member.restart("");
        }
        sleep(Duration::from_secs(10)).await;
        expect("16 invalid auth token").await;
    });
}

#[test]
fn a7_use_renews_no_token_of_jwt_but_its_watches_go_on() {
    for (flags, is_jwt) in [("--auth-token-ttl 30", false), ("--auth-token jwt,ttl=30s", true)] {
        for_seeds(async || {
            let all = hosts::<2>();
            let [issuer, other] = &all;
            issuer.start_new(&all, flags);
            other.start_new(&all, &flags.replace("jwt,ttl=30s", "jwt,pub-key=file"));
            issuer.ready().await;
            other.ready().await;
            let token = switch_logins_on(issuer).await;

            let connection = Connection::open(&other.address()).await;
            let mut stream = connection.call("/etcdserverpb.Watch/Watch", &[("token", &token)]).await;
            for is_late in [false, false, false, true] {
                let has_ended = is_jwt && is_late;
                for member in &all {
                    let read =
                        member.call_within(Duration::from_secs(9), &token, "kv/range", json!({"key": "a"}));
                    let expected = if has_ended { "16 invalid auth token" } else { "" };
                    assert_eq!(error_of(&read.await), expected, "A7: the token's end with {flags}");
                }

                let create = WatchCreateRequest { key: "a".into(), ..Default::default() };
                stream.send(&WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) });
                let created: WatchResponse = stream.next().await.unwrap().unwrap();
                assert_eq!(created.canceled, has_ended, "A7: a new watch with {flags}");
                sleep(Duration::from_secs(10)).await;
            }

            let root = json!({"name": "root", "password": "word"});
            assert_eq!(other.call("auth/authenticate", root.clone()).await["token"].is_null(), is_jwt);
            let fresh = issuer.call("auth/authenticate", root).await["token"].take();
            issuer
                .call_within(Duration::from_secs(9), fresh.as_str().unwrap(), "kv/put", json!({"key": "a"}))
                .await;
            assert_eq!(stream.next::<WatchResponse>().await.unwrap().unwrap().events.len(), 1);
        });
    }
}

#[test]
fn a_long_election_timeout_does_not_slow_a_removal() {
    for_seeds(async || {
        let all = hosts::<3>();
        found(&all, "--election-timeout 10000").await;
        for member in &all[1..] {
            sleep(Duration::from_secs(10)).await;
            let (id, began) = (all[0].id_of(member).await, Instant::now());
            assert_eq!(all[0].change("remove", id).await, "");
            assert!(began.elapsed().as_secs() < 2, "{:?} of virtual time", began.elapsed());
        }
    });
}
