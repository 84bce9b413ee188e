//! The gateway's shortcuts give the answers of the long way.

use std::time::Duration;

use serde_json::json;
use synod_client::txn::{Action, Txn};
use synod_gateway::api::etcdserverpb::request_op::Request;
use synod_gateway::api::etcdserverpb::response_op::Response;
use synod_gateway::api::etcdserverpb::{RangeRequest, RequestOp, TxnRequest, TxnResponse};
use tokio::time::sleep;

use super::server::Gateway;
use crate::frames::Connection;
use crate::{Daemons, for_seeds};

#[test]
fn a_transaction_of_gets_needs_no_slot_and_answers_as_the_log_does() {
    for_seeds(async || {
        let daemons = Daemons::formed("txn-of-gets", (1, 1, 1)).await;
        let (gateway, client) = (Gateway::start(&daemons).await, daemons.client());
        gateway.ask("lease/grant", json!({"ID": 7, "TTL": 600})).await;
        gateway.ask("kv/put", json!({"key": "a", "value": "1", "lease": 7})).await;
        gateway.ask("kv/put", json!({"key": "b", "value": "2"})).await;
        gateway.ask("kv/put", json!({"key": "b", "value": "3"})).await;
        // It always holds, and takes the transaction through the log.
        let compare = json!({"key": "x", "target": "VERSION", "version": 0});
        for (second, slots) in [
            (json!({"key": "none"}), 0),
            (json!({"key": "b", "serializable": true}), 0),
            (json!({"key": "b", "revision": 3}), 0),
            // Gets would fetch values that these responses lack.
            (json!({"key": "b", "keys_only": true}), 1),
            (json!({"key": "b", "count_only": true}), 1),
            (json!({"key": "b", "min_mod_revision": 9}), 1),
        ] {
            let success = json!([{"request_range": {"key": "a"}}, {"request_range": second}]);
            let logged = json!({"compare": [compare], "success": success});
            // Each of the gateway's threads has its session.
            gateway.ask("kv/txn", logged.clone()).await;
            let logged = gateway.ask("kv/txn", logged).await;
            assert!(logged["responses"].is_array(), "{logged}");
            let before = client.get("a").await.unwrap().slot;
            assert_eq!(gateway.ask("kv/txn", json!({"success": success})).await, logged, "{second}");
            assert_eq!(client.get("a").await.unwrap().slot.0 - before.0, slots, "{second}");
        }
    });
}

/// The large values between two keys that always change together don't fit one reply.
#[test]
fn d14_a_transaction_of_gets_shows_one_revision_though_it_is_answered_in_parts() {
    for_seeds(async || {
        let mut daemons =
            Daemons::prepare("txn-in-parts", (1, 1, 1), "[tuning]\npeer_queue_bytes = 16777216\n");
        daemons.start_all();
        daemons.form().await;
        let (gateway, client) = (Gateway::start(&daemons).await, daemons.client());
        client.put("large", vec![0; 1 << 20]).await.unwrap();
        let change = || client.txn(Txn::new().then(Action::put("first", "")).then(Action::put("last", "")));
        change().await.unwrap();
        let keys = [&["first"][..], &["large"; 14], &["last"]].concat();
        let get = |key: &'static str| RequestOp {
            request: Some(Request::RequestRange(RangeRequest { key: key.into(), ..Default::default() })),
        };
        let txn = TxnRequest { success: keys.iter().copied().map(get).collect(), ..Default::default() };
        let mut call = Connection::open(gateway.address()).await.unary("/etcdserverpb.KV/Txn", &txn).await;
        let writes = async {
            while change().await.is_ok() {
                sleep(Duration::from_millis(3)).await;
            }
        };
        let answer = tokio::select! {
            biased;
            answer = call.next::<TxnResponse>() => answer.unwrap().unwrap(),
            () = writes => panic!("a write has failed"),
        };
        let version = |at: usize| match &answer.responses[at].response {
            Some(Response::ResponseRange(range)) => range.kvs[0].version,
            other => panic!("{other:?}"),
        };
        assert_eq!(version(0), version(keys.len() - 1), "D14");
    });
}

#[test]
fn watchers_that_share_an_event_get_it_with_their_own_options() {
    for_seeds(async || {
        let daemons = Daemons::formed("shared-events", (1, 1, 1)).await;
        let (gateway, client) = (Gateway::start(&daemons).await, daemons.client());
        client.put("k", "old").await.unwrap();
        let mut watches = Vec::new();
        for number in 0..12 {
            let (prev_kv, has_filter) = (number % 3 == 0, number >= 8);
            let filters = Vec::from_iter(has_filter.then_some("NOPUT"));
            let create = json!({"key": "k", "prev_kv": prev_kv, "filters": filters});
            let mut watch = gateway.open("watch", json!({"create_request": create})).await;
            watch.next().await;
            watches.push((watch, prev_kv, has_filter));
        }
        client.put("k", "new").await.unwrap();
        client.delete("k").await.unwrap();
        for (mut watch, prev_kv, has_filter) in watches {
            let event = watch.next().await["result"]["events"][0].take();
            assert_eq!(
                (event["prev_kv"].is_object(), event["type"] == "DELETE"),
                (prev_kv, has_filter),
                "{event}"
            );
        }
    });
}

#[test]
fn a_gateway_at_rest_writes_nothing_and_resumes_at_any_moment() {
    for_seeds(async || {
        let mut daemons = Daemons::prepare("at-rest", (1, 1, 1), "[tuning]\nsession_ttl_ms = 1500\n");
        daemons.start_all();
        daemons.form().await;
        let (gateway, client) = (Gateway::start(&daemons).await, daemons.client());
        for number in 1..=12 {
            let put = gateway.ask("kv/put", json!({"key": "k"})).await;
            assert_eq!(put["header"]["revision"], (number + 1).to_string(), "{put}");
            sleep(Duration::from_millis(100 * number)).await;
        }
        sleep(Duration::from_secs(5)).await;
        let slot = client.get("k").await.unwrap().slot;
        sleep(Duration::from_secs(3)).await;
        assert_eq!(client.get("k").await.unwrap().slot, slot, "slots at rest");
    });
}
