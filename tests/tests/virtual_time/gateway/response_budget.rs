//! I14: the responses of a gateway with little memory wait for each other, or are refused.

use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use serde_json::json;
use synod_gateway::api::etcdserverpb::RangeRequest;
use synod_protocol::LearnerId;
use tokio::time::{sleep, timeout};

use super::server::Gateway;
use crate::frames::Connection;
use crate::http::get;
use crate::{Daemons, for_seeds};

#[test]
fn i14_large_responses_wait_for_memory_and_their_writes_take_effect_once() {
    for_seeds(async || {
        let daemons = Daemons::formed("response-budget", (1, 1, 1)).await;
        let gateway = Gateway::launch(&daemons, &[], Some(48 << 20)).await;
        for key in ["k", "put", "deleted"] {
            daemons.client().put(key, "v".repeat(300_000)).await.unwrap();
        }

        // These results never fit.
        let get = json!({"request_range": {"key": "k"}});
        let mut operations = vec![get.clone(); 30];
        for words in ["too much memory", "has taken effect"] {
            let refused = gateway.ask("kv/txn", json!({"success": operations})).await["message"].to_string();
            assert!(refused.contains(words), "{refused}");
            operations.push(json!({"request_put": {"key": "small"}}));
        }

        // Unread responses use up the budget.
        let connection = Connection::open(gateway.address()).await;
        let mut unread = Vec::new();
        for _ in 0..25 {
            let request = RangeRequest { key: "k".into(), ..Default::default() };
            unread.push(connection.unary("/etcdserverpb.KV/Range", &request).await);
        }
        sleep(Duration::from_secs(2)).await;

        let calls = [
            ("kv/range", json!({"key": "k"})),
            ("kv/range", json!({"key": "k", "range_end": "l"})),
            ("kv/range", json!({"key": "k", "range_end": "l", "sort_order": "DESCEND"})),
            ("kv/txn", json!({"success": [get]})),
            ("kv/txn", json!({"success": [{"request_range": {"key": "k", "revision": 2}}]})),
            ("kv/put", json!({"key": "put", "prev_kv": true})),
            ("kv/deleterange", json!({"key": "deleted", "prev_kv": true})),
        ];
        let mut waiting =
            FuturesUnordered::from_iter(calls.map(|(call, request)| gateway.ask(call, request)));
        assert!(timeout(Duration::from_secs(5), waiting.next()).await.is_err(), "I14: one didn't wait");
        assert_eq!(gateway.ask("kv/range", json!({"key": "small"})).await["kvs"][0]["version"], "1");

        // Their client is disconnected, since it blocks the others.
        while let Some(response) = waiting.next().await {
            assert!(response.to_string().len() > 300_000, "A8: {response}");
        }
        assert_eq!(gateway.ask("kv/range", json!({"key": "put"})).await["kvs"][0]["version"], "2");
    });
}

#[test]
fn a_list_that_has_to_wait_fetches_only_one_reply_twice() {
    for_seeds(async || {
        let daemons = Daemons::formed("queued-lists", (1, 1, 1)).await;
        let gateway = Gateway::launch(&daemons, &[], Some(256 << 20)).await;
        for key in ["k1", "k2", "k3", "k4"] {
            daemons.client().put(key, "v".repeat(600_000)).await.unwrap();
        }
        let sent_bytes = async || {
            let (_, metrics) = get(&daemons, LearnerId(1).into(), "/metrics").await;
            let lines = metrics.lines().filter(|line| line.starts_with("synod_sent_bytes_total"));
            lines.map(|line| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap()).sum::<u64>()
        };

        // Unread lists use up their tenant's part of the budget.
        let connection = Connection::open(gateway.address()).await;
        let request = RangeRequest { key: "k".into(), range_end: "l".into(), ..Default::default() };
        let mut unread = Vec::new();
        let mut fetched_bytes = 0;
        for _ in 0..16 {
            let before = sent_bytes().await;
            unread.push(connection.unary("/etcdserverpb.KV/Range", &request).await);
            sleep(Duration::from_millis(300)).await;
            fetched_bytes = sent_bytes().await - before;
        }
        assert_eq!(fetched_bytes / 600_000, 1, "the last list has fetched {fetched_bytes} bytes");
    });
}

#[test]
fn i14_waiting_calls_are_refused_only_if_memory_is_scarce() {
    for_seeds(async || {
        let daemons =
            Daemons::prepare("waiting-calls", (1, 1, 1), "[tuning]\nheld_bytes = 12000000\n").serving().await;
        for (memory_bytes, is_refused) in [(32 << 20, true), (1 << 30, false)] {
            let gateway = Gateway::launch(&daemons, &[], Some(memory_bytes)).await;
            let connection = Connection::open(gateway.address()).await;
            let mut unfinished = Vec::new();
            for _ in 0..5_000 {
                unfinished.push(connection.call("/etcdserverpb.KV/Put", &[]).await);
            }
            sleep(Duration::from_secs(1)).await;

            let response = gateway.ask("kv/range", json!({"key": "k"})).await.to_string();
            assert_eq!(response.contains("too many requests"), is_refused, "I14: {response}");

            drop(unfinished);
            sleep(Duration::from_secs(1)).await;
            assert!(gateway.ask("kv/range", json!({"key": "k"})).await["header"].is_object());
        }
    });
}

#[test]
fn a8_long_lived_calls_are_charged_only_once() {
    for_seeds(async || {
        let daemons =
            Daemons::prepare("lasting-calls", (1, 1, 1), "[tuning]\nheld_bytes = 16777216\n").serving().await;
        let gateway = Gateway::launch(&daemons, &[], Some(32 << 20)).await;
        let connection = Connection::open(gateway.address()).await;
        let mut unfinished = Vec::new();
        for _ in 0..1_700 {
            unfinished.push(connection.call("/v3lockpb.Lock/Lock", &[]).await);
        }
        sleep(Duration::from_secs(1)).await;

        let response = gateway.ask("kv/put", json!({"key": "k", "value": "v".repeat(400_000)})).await;
        assert!(response["header"].is_object(), "A8: {response}");

        // The buffers of these puts fit only if the locks' waiters don't count as buffers too.
        unfinished.truncate(700);
        sleep(Duration::from_secs(1)).await;
        for _ in 0..4_500 {
            unfinished.push(connection.call("/etcdserverpb.KV/Put", &[]).await);
        }
        sleep(Duration::from_secs(1)).await;

        let response = gateway.ask("kv/range", json!({"key": "other"})).await;
        assert!(response["header"].is_object(), "A8: {response}");
    });
}
