//! A8: limits and guards, through the command and a gateway with little memory for each caller.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use synod_tests::Daemons;

use super::servers::{Gateway, Server};
use super::users::{operate, with_a_user};
use crate::command::synod;

async fn cluster(name: &str) -> (Daemons, Gateway) {
    let mut daemons = Daemons::prepare(name, (1, 1, 1), "[tuning]\nheld_bytes = 400000\n");
    daemons.start_all();
    daemons.form().await;
    daemons.wait_until_serving().await;
    let gateway = Gateway::start(&daemons.file);
    (daemons, gateway)
}

#[track_caller]
fn has(text: impl ToString, words: &str) {
    assert!(text.to_string().contains(words), "A8: no {words:?} in {:.500}", text.to_string());
}

#[tokio::test(flavor = "multi_thread")]
async fn a8_a_full_cluster_says_so_and_its_backup_has_the_limit() {
    let (daemons, gateway) = cluster("limit").await;
    let value = "v".repeat(600);
    operate(&daemons, &["put", "a", &value], "").await;
    has(operate(&daemons, &["admin", "limit", "--total-bytes", "1kB"], "").await, "of 1000 bytes");
    has(String::from_utf8_lossy(&synod(&daemons.file, &["put", "b", &value], b"").await.stderr), "is full");
    has(gateway.ask("kv/put", json!({"key": "b", "value": value})), "database space exceeded");
    let backup = daemons.folder.join("backup");
    for arguments in [&["delete", "a"][..], &["put", "b", &value], &["backup", backup.to_str().unwrap()]] {
        operate(&daemons, arguments, "").await;
    }
    let other = Daemons::formed("limit-restored", (1, 1, 1)).await;
    operate(&other, &["restore", backup.to_str().unwrap()], "").await;
    has(operate(&other, &["status"], "").await, "% full");
    for (node, address) in other.cluster.nodes() {
        let ask = |host| ureq::get(format!("http://{address}/metrics")).header("host", host).call().is_ok();
        assert_eq!(["localhost:1", "[::1]", "other.example"].map(ask), [true, true, false], "{node}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a8_replies_beyond_the_memory_quota_wait_and_watches_end_at_a_limit() {
    let (daemons, gateway) = cluster("held").await;
    let put = async || operate(&daemons, &["put", "k"], &"v".repeat(60_000)).await;
    let watches = |count| Value::Array(vec![json!({"create_request": {"key": "k"}}); count]);
    let mut stream = gateway.open("watch", watches(40));
    stream.by_ref().take(40).for_each(|answer| has(answer, "created"));
    for _ in 0..3 {
        put().await;
    }
    let mut heard: BTreeMap<String, String> = BTreeMap::new();
    while heard.values().map(String::len).sum::<usize>() < 3 * 40 {
        let answer = &stream.next().unwrap()["result"];
        let versions =
            answer["events"].as_array().unwrap().iter().map(|it| it["kv"]["version"].as_str().unwrap());
        heard.entry(answer["watch_id"].to_string()).or_default().extend(versions);
    }
    assert!(heard.values().all(|versions| versions == "123"), "D18: {heard:?}");
    let mut more = gateway.open("watch", watches(200));
    has(more.nth(199).unwrap(), "too much memory");
    let list = || assert_eq!(gateway.ask("kv/range", json!({"key": "k", "range_end": "l"}))["count"], "1");
    std::thread::scope(|threads| (0..16).for_each(|_| drop(threads.spawn(list))));
}

#[tokio::test(flavor = "multi_thread")]
async fn a8_a_transaction_reads_only_what_it_asks_for_and_says_if_it_has_written() {
    // With small caps, the learner sends no results that are longer than a few keys.
    let _caps = synod_tests::small_caps();
    let (_daemons, gateway) = cluster("partial").await;
    (10..30).for_each(|key| {
        drop(gateway.ask("kv/put", json!({"key": format!("k{key}"), "value": "v".repeat(20_000)})))
    });
    let txn = |mut range: Value| {
        (range["key"], range["range_end"]) = ("k".into(), "l".into());
        gateway.ask("kv/txn", json!({"success": [{"request_put": {"key": "k2"}}, {"request_range": range}]}))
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
        let answer = txn(range.clone());
        let found = &answer["responses"][1]["response_range"];
        let lengths = json!([found["count"], found["kvs"].as_array().map_or(0, Vec::len)]);
        assert_eq!(lengths, json!(["21", keys]), "{range}: {}", answer["message"]);
    }
    has(txn(json!({})), "has taken effect at revision 28");
}

#[tokio::test(flavor = "multi_thread")]
async fn a8_rights_and_sizes_are_checked_before_a_transaction_is_looked_at() {
    let (daemons, gateway) = cluster("guard").await;
    with_a_user(&daemons).await;
    for line in ["put own/large", "user add root", "user give root root", "user login on"] {
        operate(
            &daemons,
            &Vec::from_iter(line.split(' ')),
            &"v".repeat(if line.starts_with("put") { 70_000 } else { 0 }),
        )
        .await;
    }
    let login = gateway.ask("auth/authenticate", json!({"name": "app", "password": "open sesame"}));
    let ask = |txn: &Value| gateway.ask_as(login["token"].as_str().unwrap(), "kv/txn", txn.clone());
    let twice =
        json!({"success": vec![json!({"request_put": {"key": "own/k", "value": "v".repeat(9_000)}}); 2]});
    has(gateway.ask("kv/txn", twice.clone()), "user name is empty");
    operate(&daemons, &["user", "take", "app", "r"], "").await;
    has(ask(&twice), "permission denied");
    operate(&daemons, &["user", "give", "app", "r"], "").await;
    let nested = |depth| (0..depth).fold(twice.clone(), |txn, _| json!({"success": [{"request_txn": txn}]}));
    has(ask(&nested(16)), "duplicate key");
    has(ask(&nested(17)), "too many operations");
    has(
        ask(&json!({"success": vec![json!({"request_range": {"key": "own/large"}}); 128]})),
        "too much memory",
    );
}
