//! Calls that few clients make.

use std::cmp::Ordering;

use futures::future::join_all;
use serde_json::{Value, json};

use super::server::Gateway;
use crate::{Daemons, for_seeds, small_caps};

#[test]
fn hashes_numbers_of_watches_and_errors_in_streams_are_right() {
    for_seeds(async || {
        let _caps = small_caps();
        let daemons = Daemons::formed("gateway-edges", (1, 1, 1)).await;
        let gateway = Gateway::start(&daemons).await;
        let hash = async |revision: u32| {
            gateway.ask("maintenance/hashkv", json!({"revision": revision})).await["hash"].take()
        };
        let mut hashes = Vec::new();
        for key in ["a", "a", "b"] {
            gateway.ask("kv/put", json!({"key": key})).await;
            hashes.push(hash(0).await);
        }
        assert!(hashes[0] != hashes[1] && hashes[1] != hashes[2], "{hashes:?}");
        assert_eq!(hashes, [hash(2).await, hash(3).await, hash(4).await]);
        for call in ["kv/range", "watch"] {
            let response = gateway.post("", call, "{}".into()).await;
            let content_type = response.headers().get("content-type");
            assert!(content_type.is_some_and(|it| it == "application/json"), "{call} isn't labelled as JSON");
        }
        // A request without a body.
        assert_eq!(gateway.ask("auth/status", json!([])).await["authRevision"], "1");

        let creates = [1, 0, 0, 2, 7, 0].map(|id| json!({"create_request": {"key": "a", "watch_id": id}}));
        let numbers = gateway
            .first(6, "watch", json!(creates))
            .await
            .into_iter()
            .map(|mut reply| reply["result"]["watch_id"].take());
        assert_eq!(Value::from_iter(numbers), json!(["1", null, "2", "-1", "7", "3"]));

        for (filter, revision, count) in [
            ("min_mod_revision", 4, 1),
            ("max_mod_revision", 3, 1),
            ("min_create_revision", 2, 2),
            ("max_create_revision", 2, 1),
            ("revision", 3, 1),
        ] {
            let range = json!({"key": "a", "range_end": "z", filter: revision});
            let alone = gateway.ask("kv/range", range.clone()).await["kvs"].take();
            assert_eq!(alone.as_array().unwrap().len(), count, "{range}");
            let txn = gateway.ask("kv/txn", json!({"success": [{"request_range": range}]})).await;
            assert_eq!(txn["responses"][0]["response_range"]["kvs"], alone, "{range}");
        }
        let mut future =
            gateway.open("kv/rangestream", json!({"key": "a", "range_end": "z", "revision": 99})).await;
        assert_eq!(future.next().await["error"]["code"], 11);
    });
}

#[test]
fn an_unknown_value_of_an_enum_is_refused_and_not_taken_for_the_default() {
    for_seeds(async || {
        let daemons = Daemons::formed("gateway-enums", (1, 1, 1)).await;
        let gateway = Gateway::start(&daemons).await;
        gateway.ask("auth/role/add", json!({"name": "r"})).await;
        assert_eq!(
            gateway.ask("auth/role/grant", json!({"name": "r"})).await["code"],
            3,
            "it has no permission"
        );
        for unknown in [json!(9), json!("MISSPELT")] {
            for (route, ask) in [
                ("auth/role/grant", json!({"name": "r", "perm": {"key": "k", "permType": unknown}})),
                ("kv/txn", json!({"compare": [{"key": "k", "result": unknown}]})),
                ("kv/txn", json!({"compare": [{"key": "k", "target": unknown}]})),
                ("kv/range", json!({"key": "k", "sort_order": unknown})),
                ("maintenance/alarm", json!({"action": unknown})),
                ("maintenance/alarm", json!({"alarm": unknown})),
                ("watch", json!({"create_request": {"key": "k", "filters": [0, 1, 0, unknown]}})),
            ] {
                let answer = gateway.open(route, ask.clone()).await.next().await;
                assert!(
                    answer["code"] == 3 || answer["result"]["canceled"] == true,
                    "{route} {ask}: {answer}"
                );
            }
        }
    });
}

#[test]
fn lease_ids_compare_as_signed_numbers() {
    for_seeds(async || {
        let daemons = Daemons::formed("gateway-signed-leases", (1, 1, 1)).await;
        let gateway = Gateway::start(&daemons).await;
        let keys = [("a", i64::MIN), ("b", -5), ("c", 0), ("d", 5), ("e", i64::MAX)];
        for (key, lease) in keys {
            if lease != 0 {
                gateway.ask("lease/grant", json!({"ID": lease.to_string(), "TTL": 3_600})).await;
            }
            gateway.ask("kv/put", json!({"key": key, "lease": lease.to_string()})).await;
        }

        let ranges =
            [("b", ""), ("c", ""), ("d", ""), ("x", ""), ("a", "c"), ("b", "e"), ("d", "f"), ("x", "y")];
        for (key, end) in ranges {
            let is_in_range = |other: &str| other == key || (key..end).contains(&other);
            let mut leases = Vec::from_iter(keys.iter().filter(|it| is_in_range(it.0)).map(|it| it.1));
            leases.resize(leases.len().max(1), 0);

            for operand in [i64::MIN, -6, -5, -1, 0, 5, 6, i64::MAX] {
                for (result, order) in [("LESS", Ordering::Less), ("GREATER", Ordering::Greater)] {
                    let compare = json!([{
                        "key": key, "range_end": end, "target": "LEASE", "result": result, "lease": operand.to_string()
                    }]);
                    let expected = leases.iter().all(|lease| lease.cmp(&operand) == order);

                    // The first transaction is evaluated by reads, and the second goes through the
                    // log.
                    let read = json!([{"request_range": {"key": "a", "serializable": true}}]);
                    let outer = gateway.ask("kv/txn", json!({"compare": compare, "success": read})).await;
                    assert_eq!(outer["succeeded"] == true, expected, "{compare}: {outer}");
                    let nested = json!({"success": [{"request_txn": {"compare": compare}}]});
                    let inner = gateway.ask("kv/txn", nested).await;
                    assert_eq!(
                        inner["responses"][0]["response_txn"]["succeeded"] == true,
                        expected,
                        "{compare}: {inner}"
                    );
                }
            }
        }
    });
}

#[test]
fn a_comparison_of_signed_leases_is_atomic_with_its_transaction() {
    for_seeds(async || {
        let daemons = Daemons::formed("gateway-lease-race", (1, 1, 1)).await;
        let gateway = Gateway::start(&daemons).await;
        gateway.ask("lease/grant", json!({"ID": 7, "TTL": 3_600})).await;

        // Each put makes the comparison false for all later transactions.
        for (key, end) in [("k", ""), ("k", "l"), ("j", "l")] {
            gateway.ask("kv/deleterange", json!({"key": "k"})).await;
            gateway.ask("kv/put", json!({"key": "j"})).await;
            let claim = json!({
                "compare": [{"key": key, "range_end": end, "target": "LEASE", "result": "LESS", "lease": 7}],
                "success": [{"request_put": {"key": "k", "lease": 7}}],
            });
            let replies = join_all((0..8).map(|_| gateway.ask("kv/txn", claim.clone()))).await;
            assert_eq!(replies.iter().filter(|reply| reply["succeeded"] == true).count(), 1, "{claim}");
        }
    });
}
