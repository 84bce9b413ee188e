//! I14: the responses of a gateway with little memory wait for each other, or are refused.

use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use serde_json::json;
use synod_gateway::api::etcdserverpb::RangeRequest;
use tokio::time::{sleep, timeout};

use super::server::Gateway;
use crate::frames::Connection;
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
