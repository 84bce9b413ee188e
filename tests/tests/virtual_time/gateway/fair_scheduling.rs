//! A8: limits and guards at a gateway with little memory for each caller.

use std::collections::BTreeMap;

use futures::future::join_all;
use serde_json::{Value, json};

use super::server::Gateway;
use crate::{Daemons, for_seeds, small_caps};

async fn cluster(name: &str) -> (Daemons, Gateway) {
    let daemons = Daemons::prepare(name, (1, 1, 1), "[tuning]\nheld_bytes = 400000\n").serving().await;
    let gateway = Gateway::start(&daemons).await;
    (daemons, gateway)
}

#[track_caller]
fn has(text: impl ToString, words: &str) {
    assert!(text.to_string().contains(words), "A8: no {words:?} in {:.500}", text.to_string());
}

#[test]
fn a8_replies_beyond_the_memory_quota_wait_and_watches_end_at_a_limit() {
    for_seeds(async || {
        let (daemons, gateway) = cluster("held").await;
        let client = daemons.client();
        let watches = |count| Value::Array(vec![json!({"create_request": {"key": "k"}}); count]);
        let mut stream = gateway.open("watch", watches(40)).await;
        stream.take(40).await.into_iter().for_each(|answer| has(answer, "created"));
        for _ in 0..3 {
            client.put("k", "v".repeat(60_000)).await.unwrap();
        }
        let mut heard: BTreeMap<String, String> = BTreeMap::new();
        while heard.values().map(String::len).sum::<usize>() < 3 * 40 {
            let answer = &stream.next().await["result"];
            let versions =
                answer["events"].as_array().unwrap().iter().map(|it| it["kv"]["version"].as_str().unwrap());
            heard.entry(answer["watch_id"].to_string()).or_default().extend(versions);
        }
        assert!(heard.values().all(|versions| versions == "123"), "D18: {heard:?}");
        let mut more = gateway.open("watch", watches(200)).await;
        has(&more.take(200).await[199], "exceed the user's memory quota");
        let list = async |_| {
            assert_eq!(gateway.ask("kv/range", json!({"key": "k", "range_end": "l"})).await["count"], "1")
        };
        join_all((0..16).map(list)).await;
    });
}

#[test]
fn a8_a_transaction_reads_only_what_it_asks_for_and_says_if_it_has_written() {
    for_seeds(async || {
        // With small caps, the learner sends no results that are longer than a few keys.
        let _caps = small_caps();
        let (_daemons, gateway) = cluster("partial").await;
        for key in 10..30 {
            gateway.ask("kv/put", json!({"key": format!("k{key}"), "value": "v".repeat(20_000)})).await;
        }
        let txn = async |mut range: Value| {
            (range["key"], range["range_end"]) = ("k".into(), "l".into());
            gateway
                .ask("kv/txn", json!({"success": [{"request_put": {"key": "k2"}}, {"request_range": range}]}))
                .await
        };
        for (range, keys) in [
            (json!({"count_only": true}), 0),
            (json!({"keys_only": true}), 21),
            (json!({"limit": 1}), 1),
            (json!({"limit": 2, "sort_order": "DESCEND", "sort_target": "MOD"}), 2),
            (json!({"min_mod_revision": 21}), 2),
            // This is more than a quarter of the quota.
            (json!({"limit": 8}), 8),
        ] {
            let answer = txn(range.clone()).await;
            let found = &answer["responses"][1]["response_range"];
            let lengths = json!([found["count"], found["kvs"].as_array().map_or(0, Vec::len)]);
            assert_eq!(lengths, json!(["21", keys]), "{range}: {}", answer["message"]);
        }
        has(txn(json!({})).await, "has taken effect at revision 28");
    });
}

#[test]
fn a8_rights_and_sizes_are_checked_before_a_transaction_is_looked_at() {
    for_seeds(async || {
        let (_daemons, gateway) = cluster("guard").await;
        let perm = json!({"permType": "READWRITE", "key": "own/", "range_end": "own0"});
        let role = json!({"user": "app", "role": "r"});
        for (call, ask) in [
            ("kv/put", json!({"key": "own/large", "value": "v".repeat(70_000)})),
            ("auth/role/add", json!({"name": "r"})),
            ("auth/role/grant", json!({"name": "r", "perm": perm})),
            ("auth/user/add", json!({"name": "app", "password": "open sesame"})),
            ("auth/user/grant", role.clone()),
        ] {
            has(gateway.ask(call, ask).await, "header");
        }
        let root = gateway.log_in().await;
        let login = gateway.ask("auth/authenticate", json!({"name": "app", "password": "open sesame"})).await;
        let ask =
            async |txn: &Value| gateway.ask_as(login["token"].as_str().unwrap(), "kv/txn", txn.clone()).await;
        let twice =
            json!({"success": vec![json!({"request_put": {"key": "own/k", "value": "v".repeat(9_000)}}); 2]});
        has(gateway.ask("kv/txn", twice.clone()).await, "user name is empty");
        gateway.ask_as(&root, "auth/user/revoke", json!({"name": "app", "role": "r"})).await;
        has(ask(&twice).await, "permission denied");
        gateway.ask_as(&root, "auth/user/grant", role).await;
        let nested =
            |depth| (0..depth).fold(twice.clone(), |txn, _| json!({"success": [{"request_txn": txn}]}));
        has(ask(&nested(16)).await, "duplicate key");
        has(ask(&nested(17)).await, "too many operations");
        has(
            ask(&json!({"success": vec![json!({"request_range": {"key": "own/large"}}); 128]})).await,
            "exceed the user's memory quota",
        );
    });
}
