//! D9: after a compaction, no way of reading history shows the values from before it.

use serde_json::json;
use synod_client::{KeyRange, Revision};
use synod_protocol::LearnerId;
use synod_tests::Daemons;

use super::program::Gateway;
use crate::backups::client;
use crate::command::synod;

const SECRET: &str = "hunter2";

/// What commands, the library and a gateway show of the history up to revision 3.
async fn shown(daemons: &Daemons, gateway: &Gateway) -> Vec<String> {
    let mut shown = Vec::new();
    for line in [
        "watch k --after 0 --count 1",
        "watch k --after 2 --count 2 --output json",
        "log k1",
        "log k2 --output json",
        "get k1 --revision 2",
    ] {
        let output = synod(&daemons.file, &Vec::from_iter(line.split(' ')), b"").await;
        shown.push(format!("{line}: {}", String::from_utf8_lossy(&output.stdout)));
    }
    let client = client(daemons);
    shown.push(format!("{:?}", client.watch(KeyRange::all()).after(Revision(2)).next_batch(true).await));
    shown.push(format!("{:?}", client.list(KeyRange::all()).at(Revision(2)).next().await));
    let watch = json!({"create_request": {"key": "k2", "start_revision": 4, "prev_kv": true}});
    shown.push(gateway.first(2, "watch", watch).await[1].to_string());
    shown.push(gateway.ask("kv/range", json!({"key": "k1", "revision": 3})).await.to_string());
    shown
}

#[tokio::test(flavor = "multi_thread")]
async fn d9_nothing_shows_a_compacted_value_even_after_a_restart() {
    let mut daemons = Daemons::formed("compacted", (1, 1, 1)).await;
    let gateway = Gateway::start(&daemons.file);
    for key in ["k1", "k2"] {
        gateway.ask("kv/put", json!({"key": key, "value": SECRET})).await;
    }
    let steps =
        json!([{"request_put": {"key": "k1", "value": "new"}}, {"request_delete_range": {"key": "k2"}}]);
    gateway.ask("kv/txn", json!({"success": steps})).await;
    let before = shown(&daemons, &gateway).await;
    assert!(before.iter().all(|text| text.contains(SECRET)), "{before:#?}");
    client(&daemons).compact(Revision(3)).await.unwrap();
    for restart in ["no", "a crash", "a stop"] {
        match restart {
            "a crash" => daemons.kill(LearnerId(1)),
            "a stop" => daemons.stop(LearnerId(1)).await,
            _ => {}
        }
        daemons.start_all();
        let after = shown(&daemons, &gateway).await;
        assert!(!after.concat().contains(SECRET), "D9: after {restart}: {after:#?}");
        assert!(after[1..3].iter().all(|text| text.contains("new")), "the last change is gone: {after:#?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_transaction_over_large_values_fetches_few_and_never_hides_that_it_has_written() {
    let mut daemons = Daemons::prepare("gateway-large-txn", (1, 1, 1), "[tuning]\nhistory_bytes = 1\n");
    daemons.start_all();
    daemons.form().await;
    let client = client(&daemons);
    for number in 10..30 {
        client.put(format!("k{number}"), vec![b'v'; 1 << 20]).await.unwrap();
    }
    let gateway = Gateway::start(&daemons.file);
    let newest =
        json!({"key": "k", "range_end": "l", "limit": 1, "sort_target": "MOD", "sort_order": "DESCEND"});
    let answer = gateway.ask("kv/txn", json!({"success": [{"request_range": newest}]})).await;
    let found = &answer["responses"][0]["response_range"];
    assert_eq!((&found["kvs"][0]["key"], &found["count"]), (&json!("k29"), &json!("20")));
    assert_eq!(found["kvs"][0]["value"].as_str().unwrap().len(), 1 << 20);
    let metrics = ureq::get(format!("http://{}/metrics", gateway.address())).call().unwrap();
    let metrics = metrics.into_body().read_to_string().unwrap();
    let samples = metrics.lines().filter(|line| line.starts_with("etcd_network_peer_received_bytes_total{"));
    let received: u64 = samples.map(|line| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap()).sum();
    assert!((1..10 << 20).contains(&received), "{received}");

    // The delete pushes the revision before it out of the history, sooner or later.
    let count = json!({"request_range": {"key": "k", "range_end": "l", "count_only": true}});
    let delete = json!({"request_delete_range": {"key": "k", "range_end": "l"}});
    let answer = gateway.ask("kv/txn", json!({"success": [count, delete]})).await;
    let is_counted = answer["responses"][0]["response_range"]["count"] == "20";
    assert!(is_counted || answer.to_string().contains("has taken effect"), "{answer}");
}
