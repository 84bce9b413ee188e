//! The gateway's shortcuts give the answers of the long way.

use std::time::Duration;

use serde_json::{Value, json};
use synod_client::txn::{Action, Txn};
use tokio::time::sleep;

use super::server::Gateway;
use crate::{Daemons, for_seeds};

#[test]
fn a_transaction_of_gets_needs_no_slot_and_answers_as_the_log_does() {
    for_seeds(async || {
        let daemons = Daemons::formed("txn-of-gets", (1, 1, 1)).await;
        let (gateway, client) = (Gateway::start(&daemons).await, daemons.client());
        gateway.ask("lease/grant", json!({"ID": 7, "TTL": 600})).await;
        gateway.ask("kv/put", json!({"key": "a", "value": "1", "lease": 7})).await;
        gateway.ask("kv/put", json!({"key": "b", "value": "2"})).await;
        let get = |range: Value| json!({"request_range": range});
        let success = [json!({"key": "a"}), json!({"key": "none"}), json!({"key": "b", "count_only": true})];
        let failure = [json!({"key": "b", "keys_only": true}), json!({"key": "a", "min_mod_revision": 3})];
        let (success, failure) = (success.map(get), failure.map(get));
        // It always holds, and its range takes the transaction through the log.
        let of_range = json!({"key": "x", "range_end": "y", "target": "VERSION", "version": 0});
        for compare in [
            json!({"key": "a", "target": "LEASE", "lease": 7}),
            json!({"key": "b", "target": "VALUE", "value": "1"}),
            json!({"key": "none", "target": "VALUE", "result": "NOT_EQUAL", "value": "1"}),
            json!({"key": "none", "target": "CREATE", "create_revision": 0}),
        ] {
            let txn =
                |compare: &[&Value]| json!({"compare": compare, "success": success, "failure": failure});
            let logged = gateway.ask("kv/txn", txn(&[&compare, &of_range])).await;
            assert!(logged["responses"].is_array(), "{logged}");
            let slot = client.get("a").await.unwrap().slot;
            assert_eq!(gateway.ask("kv/txn", txn(&[&compare])).await, logged, "{compare}");
            assert_eq!(client.get("a").await.unwrap().slot, slot);
        }
    });
}

/// The large values between two keys that always change together don't fit one reply.
#[test]
fn d14_a_transaction_of_gets_shows_one_revision_though_it_is_answered_in_parts() {
    for_seeds(async || {
        let daemons = Daemons::formed("txn-in-parts", (1, 1, 1)).await;
        let (gateway, client) = (Gateway::start(&daemons).await, daemons.client());
        client.put("large", vec![0; 1 << 20]).await.unwrap();
        let change = || client.txn(Txn::new().then(Action::put("first", "")).then(Action::put("last", "")));
        change().await.unwrap();
        let keys = [&["first"][..], &["large"; 20], &["last"]].concat();
        let gets =
            Vec::from_iter(keys.iter().map(|key| json!({"request_range": {"key": key, "keys_only": true}})));
        let writes = async {
            while change().await.is_ok() {
                sleep(Duration::from_millis(3)).await;
            }
        };
        let answer = tokio::select! {
            biased;
            answer = gateway.ask("kv/txn", json!({"success": gets})) => answer,
            () = writes => panic!("a write has failed"),
        };
        let version =
            |at: usize| answer["responses"][at]["response_range"]["kvs"][0]["version"].as_str().unwrap();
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
