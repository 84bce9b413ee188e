//! A request's cost grows neither with the number of clients nor with values that it omits.
//! The cost is the learner's traffic in bytes, which includes the log.

use std::time::Duration;

use futures::future::join_all;
use serde_json::{Value, json};
use synod_client::KeyRange;
use synod_protocol::{AcceptorId, LearnerId, NodeId};
use tokio::time::{Instant, sleep};

use super::server::Gateway;
use crate::{Daemons, for_seeds, http, small_caps};

/// The bytes that a member has sent and received.
pub(super) async fn traffic(daemons: &Daemons, member: impl Into<NodeId>) -> usize {
    let (_, metrics) = http::get(daemons, member.into(), "/metrics").await;
    let read = |name| {
        let line = metrics.lines().find(|line| line.starts_with(name)).unwrap();
        line.rsplit(' ').next().unwrap().parse::<usize>().unwrap()
    };
    read("synod_sent_bytes_total") + read("synod_received_bytes_total")
}

/// A request for the keys under `k/`, with these options.
fn prefix(mut options: Value) -> Value {
    options["key"] = "k/".into();
    options["range_end"] = "k0".into();
    options
}

/// Fills `k/`. The first two and the last two keys have small values, and the others have lease 7.
/// Returns the revision that has created the last two.
async fn fill(gateway: &Gateway, value_bytes: usize) -> Value {
    gateway.ask("kv/deleterange", prefix(json!({}))).await;
    let mut revision = Value::Null;
    for (numbers, value, lease) in
        [(0..2, "a".into(), 0), (2..8, "v".repeat(value_bytes), 7), (8..10, "a".into(), 0)]
    {
        let put =
            |number| json!({"request_put": {"key": format!("k/{number}"), "value": value, "lease": lease}});
        let txn = json!({"success": Vec::from_iter(numbers.map(put))});
        revision = gateway.ask("kv/txn", txn).await["header"]["revision"].take();
    }
    revision
}

/// Requests whose responses have no large value, each with its path.
fn requests(revision: &Value) -> Vec<(&'static str, Value)> {
    let ranges = [
        prefix(json!({"count_only": true})),
        prefix(json!({"keys_only": true})),
        prefix(json!({"limit": 1})),
        prefix(json!({"limit": 1, "revision": revision})),
        prefix(json!({"limit": 1, "sort_order": "DESCEND"})),
        prefix(json!({"limit": 1, "sort_order": "ASCEND", "sort_target": "CREATE"})),
        prefix(json!({"limit": 1, "sort_order": "ASCEND", "sort_target": "VALUE"})),
        prefix(json!({"min_mod_revision": revision})),
        json!({"key": "k/5", "keys_only": true}),
        json!({"key": "k/5", "count_only": true}),
    ];

    let mut all = vec![("lease/timetolive", json!({"ID": 7, "keys": true}))];
    for range in ranges {
        let read = json!({"request_range": range});
        all.push(("kv/range", range));
        all.push(("kv/txn", json!({"success": [read]})));
        all.push(("kv/txn", json!({"success": [{"request_put": {"key": "x"}}, read]})));
    }
    all.extend([
        ("kv/put", json!({"key": "k/0", "ignore_lease": true})),
        ("kv/put", json!({"key": "k/2", "ignore_lease": true})),
        ("kv/put", json!({"key": "k/3", "lease": 7})),
        ("kv/txn", json!({"success": [{"request_delete_range": {"key": "k/4"}}]})),
        ("kv/deleterange", prefix(json!({}))),
    ]);
    all
}

/// Each kind of request, with its cost for one of so many concurrent clients.
async fn costs(
    daemons: &Daemons,
    gateway: &Gateway,
    clients: usize,
    value_bytes: usize,
) -> Vec<(String, usize)> {
    let mut costs = Vec::new();
    for (path, request) in requests(&fill(gateway, value_bytes).await) {
        let before = traffic(daemons, LearnerId(1)).await;
        for response in join_all((0..clients).map(|_| gateway.ask(path, request.clone()))).await {
            assert!(response["header"].is_object(), "{request}: {response}");
        }
        costs.push((format!("{path} {request}"), (traffic(daemons, LearnerId(1)).await - before) / clients));
    }

    // Each client has a live watch of a delete, and one that finds it in the history.
    fill(gateway, value_bytes).await;
    let before = traffic(daemons, LearnerId(1)).await;
    let watch = async |start: &Value| {
        let create = prefix(json!({"start_revision": start}));
        let mut watch = gateway.open("watch", json!({"create_request": create})).await;
        watch.next().await;
        watch
    };
    let now = json!(0);
    let mut watches = join_all((0..clients).map(|_| watch(&now))).await;
    let deleted = gateway.ask("kv/deleterange", prefix(json!({}))).await;
    watches.extend(join_all((0..clients).map(|_| watch(&deleted["header"]["revision"]))).await);
    for watch in &mut watches {
        assert_eq!(watch.next().await["result"]["events"].as_array().unwrap().len(), 10);
    }
    costs.push(("watch".into(), (traffic(daemons, LearnerId(1)).await - before) / clients));
    costs
}

#[test]
fn neither_other_clients_nor_unwanted_values_multiply_the_cost_of_a_request() {
    for_seeds(async || {
        let daemons = Daemons::formed("costs", (1, 1, 1)).await;
        let gateway = Gateway::start(&daemons).await;
        gateway.ask("lease/grant", json!({"ID": 7, "TTL": 600})).await;

        let base = costs(&daemons, &gateway, 3, 2_000).await;
        let mut excesses = Vec::new();
        for (clients, value_bytes) in [(30, 2_000), (3, 20_000)] {
            let grown = costs(&daemons, &gateway, clients, value_bytes).await;
            for ((request, base), (_, cost)) in base.iter().zip(grown) {
                // A heartbeat or a status report may fall into either measurement.
                if cost > 2 * base + 2_000 / clients {
                    excesses
                        .push(format!("{clients} clients, {value_bytes} B: {base} -> {cost} for {request}"));
                }
            }
        }
        assert!(excesses.is_empty(), "{}", excesses.join("\n"));
    });
}

#[test]
fn the_ranges_of_a_transaction_share_their_round_trips() {
    for_seeds(async || {
        let daemons = Daemons::formed("round-trips", (1, 1, 1)).await;
        let gateway = Gateway::start(&daemons).await;
        gateway.ask("lease/grant", json!({"ID": 7, "TTL": 600})).await;
        let revision = fill(&gateway, 1).await;
        let round_trip = Duration::from_millis(20);
        daemons.hosts.link(gateway.host, LearnerId(1)).delay(round_trip);

        for mut options in [json!({}), json!({"serializable": true}), json!({"revision": revision})] {
            options["limit"] = 1.into();
            let read = |number| json!({"request_range": if number % 3 == 0 { json!({"key": "none", "serializable": true}) } else { prefix(options.clone()) }});
            let start = Instant::now();
            let response =
                gateway.ask("kv/txn", json!({"success": Vec::from_iter((0..100).map(read))})).await;
            assert!(start.elapsed() < 30 * round_trip, "{options}: {:?}", start.elapsed());
            for number in 0..100 {
                assert_eq!(response["responses"][number]["response_range"]["count"] == "10", number % 3 > 0);
            }
        }
    });
}

#[test]
fn progress_notifications_share_their_quorum_reads() {
    for_seeds(async || {
        let daemons = Daemons::formed("notifications", (1, 1, 1)).await;
        let gateway = Gateway::start_with(&daemons, &["--watch-progress-notify-interval=1s"]).await;

        let mut costs = Vec::new();
        for count in [15, 150] {
            let mut watches = Vec::new();
            for number in 0..count {
                let create = json!({"key": number.to_string(), "progress_notify": true});
                watches.push(gateway.open("watch", json!({"create_request": create})).await);
                sleep(Duration::from_secs(1) / count).await;
            }
            let before = traffic(&daemons, AcceptorId(1)).await;
            sleep(Duration::from_secs(2)).await;
            costs.push(traffic(&daemons, AcceptorId(1)).await - before);
            join_all(watches.iter_mut().map(|watch| watch.take(2))).await;
        }
        assert!(costs[1] < 2 * costs[0], "{costs:?}");
    });
}

/// Compares sorted and filtered ranges, in and outside transactions, with a model.
async fn check_selections() {
    let daemons = Daemons::formed("selections", (1, 1, 1)).await;
    let gateway = Gateway::start(&daemons).await;
    for number in 0..20 {
        let put = json!({"key": format!("k/{}", number * 7 % 13), "value": (number % 6).to_string()});
        gateway.ask("kv/put", put).await;
    }
    let all = gateway.ask("kv/range", prefix(json!({}))).await;
    let number = |kv: &Value, field: &str| kv[field].as_str().unwrap().parse::<i64>().unwrap();

    let targets = [
        ("KEY", None),
        ("VERSION", Some("version")),
        ("CREATE", Some("create_revision")),
        ("MOD", Some("mod_revision")),
        ("VALUE", Some("value")),
    ];
    for (target, field) in targets {
        for (sign, order) in [(1, "ASCEND"), (-1, "DESCEND")] {
            for (limit, min_modified, max_created) in [(1, 0, 99), (3, 12, 13), (99, 16, 7), (2, 99, 99)] {
                let mut ranked = Vec::from_iter((0..).zip(all["kvs"].as_array().unwrap()));
                ranked.retain(|(_, kv)| {
                    number(kv, "mod_revision") >= min_modified && number(kv, "create_revision") <= max_created
                });
                ranked.sort_by_key(|(index, kv)| sign * field.map_or(*index, |field| number(kv, field)));
                let expected = Vec::from_iter(ranked.iter().take(limit).map(|(_, kv)| (*kv).clone()));

                let range = prefix(json!({
                    "sort_target": target, "sort_order": order, "limit": limit,
                    "min_mod_revision": min_modified, "max_create_revision": max_created,
                }));
                let txn = json!({"success": [{"request_range": range}, {"request_put": {"key": "x"}}]});
                let inside = gateway.ask("kv/txn", txn).await["responses"][0]["response_range"].take();
                for found in [inside, gateway.ask("kv/range", range.clone()).await] {
                    assert_eq!(found["kvs"].as_array().cloned().unwrap_or_default(), expected, "{range}");
                    assert_eq!(found["count"], "13", "{range}");
                    assert_eq!(found["more"] == true, ranked.len() > limit, "{range}");
                }
            }
        }
    }
}

#[test]
fn learners_select_the_records_of_the_response() {
    for_seeds(check_selections);
    for_seeds(async || {
        let _small = small_caps();
        check_selections().await;
    });
}

#[test]
fn a_put_that_keeps_its_lease_notices_a_new_lease_and_a_delete() {
    for_seeds(async || {
        let daemons = Daemons::formed("kept-lease", (1, 1, 1)).await;
        let gateway = Gateway::start(&daemons).await;
        let rival = Gateway::start(&daemons).await;
        gateway.ask("lease/grant", json!({"ID": 7, "TTL": 600})).await;
        // The rival writes while the reply to the put's read is on its way.
        daemons.hosts.link(LearnerId(1), gateway.host).delay(Duration::from_millis(100));

        for (lease, path, change, expected) in [
            (0, "kv/put", json!({"key": "k", "lease": 7}), json!(["v", "7"])),
            (7, "kv/put", json!({"key": "k"}), json!(["v", null])),
            (0, "kv/deleterange", json!({"key": "k"}), json!([null, null])),
            (7, "kv/deleterange", json!({"key": "k"}), json!([null, null])),
        ] {
            rival.ask("kv/put", json!({"key": "k", "lease": lease})).await;
            let put = gateway.ask("kv/put", json!({"key": "k", "value": "v", "ignore_lease": true}));
            futures::join!(put, async {
                sleep(Duration::from_millis(50)).await;
                rival.ask(path, change).await
            });
            let found = &rival.ask("kv/range", json!({"key": "k"})).await["kvs"][0];
            assert_eq!(json!([found["value"], found["lease"]]), expected);
        }
    });
}

#[test]
fn a_transaction_without_room_for_selections_runs_without_them() {
    for_seeds(async || {
        let daemons = Daemons::formed("many-steps", (1, 1, 1)).await;
        let gateway = Gateway::start_with(&daemons, &["--max-txn-ops=20000"]).await;
        let counts = vec![json!({"request_range": {"key": "k", "count_only": true}}); 17_000];
        let response = gateway.ask("kv/txn", json!({"failure": counts})).await;
        assert_eq!(response["succeeded"], true, "{response}");
    });
}

#[test]
fn watches_on_one_connection_keep_their_old_values_unless_they_opt_out() {
    for_seeds(async || {
        let daemons = Daemons::formed("old-values", (1, 1, 1)).await;
        let client = daemons.client();
        let start = client.put("k", "old").await.unwrap().value;
        let watch_all = || {
            join_all((0..40).map(|number| {
                let watch = client.watch(KeyRange::all()).after(start);
                let (mut watch, expected) =
                    if number % 2 == 0 { (watch.without_old_values(), "") } else { (watch, "old") };
                async move {
                    let before = watch.next().await.unwrap().before.unwrap();
                    assert_eq!((before.value, before.stamp.modified), (expected.into(), start));
                }
            }))
        };

        futures::join!(watch_all(), async {
            sleep(Duration::from_millis(100)).await;
            client.put("k", "new").await.unwrap()
        });
        // These catch up from the history, on a new connection.
        daemons.hosts.stop(LearnerId(1));
        daemons.hosts.start(LearnerId(1));
        client.get("k").await.unwrap();
        watch_all().await;
    });
}
