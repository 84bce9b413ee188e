//! A cluster works with each setting at the least and the greatest value that its file may have.

use std::time::Duration;

use futures::TryStreamExt;
use serde_json::json;
use synod_client::txn::{Action, Txn};
use synod_client::{AcceptorId, Bytes, KeyRange, LearnerId};
use synod_protocol::Cluster;
use synod_protocol::tuning::Tuning;
use synod_tests::DEADLINE;

use crate::gateway::server::Gateway;
use crate::{Daemons, for_seeds};

const LIMITS: [&str; 4] = ["key_bytes", "value_bytes", "session_window", "sessions"];
/// At their least, these admit one client at a time.
const CLIENT_COUNTS: [&str; 2] = ["sessions", "connections"];

fn keys() -> impl Iterator<Item = &'static str> {
    LIMITS.into_iter().chain(Tuning::KEYS.iter().map(|(key, ..)| *key))
}

/// The tables of a cluster file with these values.
fn tables(values: &[(&str, i64)]) -> String {
    let table = |is_limit| -> String {
        let own = values.iter().filter(|(key, _)| LIMITS.contains(key) == is_limit);
        own.map(|(key, value)| format!("{key} = {value}\n")).collect()
    };
    format!("[limits]\n{}[tuning]\n{}", table(true), table(false))
}

/// The least or the greatest value that a cluster file may have for a key.
fn extreme(key: &'static str, is_greatest: bool) -> (&'static str, i64) {
    let members = synod_protocol::cluster::tables((1, 1, 1), |node| format!("{node}:1"));
    let accepts =
        |value| Cluster::parse(&format!("name = \"x\"\n{members}{}", tables(&[(key, value)])), &[]).is_ok();
    let (mut accepted, mut refused) = (65_536_i64, if is_greatest { i64::MAX } else { 0 });
    if accepts(refused) {
        return (key, refused);
    }
    while accepted.abs_diff(refused) > 1 {
        let middle = accepted.midpoint(refused);
        *(if accepts(middle) { &mut accepted } else { &mut refused }) = middle;
    }
    (key, accepted)
}

/// Uses the largest keys and values, while an acceptor is away and a learner restarts.
async fn works(mut values: Vec<(&'static str, i64)>) {
    println!("{values:?}");
    // Small segments are quick to prepare.
    if values.iter().all(|(key, _)| *key != "segment_bytes") {
        values.push(("segment_bytes", 1 << 20));
    }
    let mut daemons = Daemons::prepare("extremes", (3, 1, 2), &tables(&values));
    daemons.start_all();
    daemons.form().await;
    let (limits, client) = (daemons.cluster.limits, daemons.client());
    let key = |letter: u8| Bytes::from(vec![letter; limits.key_bytes as usize]);
    let value = |letter: u8| Bytes::from(vec![letter; limits.value_bytes as usize]);
    let mut watch = client.watch(KeyRange::one(key(b'a')));
    watch.begin().await.unwrap();
    for letter in *b"xy" {
        let next = tokio::time::timeout(DEADLINE, watch.next());
        let (next, put) = tokio::join!(next, client.put(key(b'a'), value(letter)));
        let event = next.unwrap().unwrap();
        assert!(event.revision == put.unwrap().value && event.after.unwrap().value == value(letter));
    }
    drop(watch);
    daemons.kill(AcceptorId(1));
    daemons.stop(LearnerId(2)).await;
    for letter in *b"bc" {
        client.put(key(letter), value(letter)).await.unwrap();
    }
    let lease = client.grant(Duration::from_secs(600)).await.unwrap();
    client.put_leased("d", "d", lease).await.unwrap();
    assert!(client.txn(Txn::new().then(Action::put("e", "e"))).await.unwrap().value.held);
    daemons.start(AcceptorId(1));
    daemons.start(LearnerId(2));
    assert_eq!(client.list(KeyRange::all()).into_stream().try_collect::<Vec<_>>().await.unwrap().len(), 5);
    assert!(client.get(key(b'b')).await.unwrap().value == Some(value(b'b')));
    client.close().await.unwrap();
    if values.iter().any(|(key, value)| CLIENT_COUNTS.contains(key) && *value == 1) {
        return;
    }

    daemons.back_up(&daemons.folder.join("backup")).await;
    let gateway = Gateway::start(&daemons).await;
    let mut watch = gateway.open("watch", json!({"create_request": {"key": "g"}})).await;
    assert_eq!(watch.next().await["result"]["created"], true);
    let put = async || gateway.ask("kv/put", json!({"key": "g", "value": "v"})).await["header"].is_object();
    daemons.wait_for("a put at the gateway", async |_| put().await.then_some(())).await;
    assert_eq!(watch.next().await["result"]["events"][0]["kv"]["value"], "v");
    assert_eq!(gateway.ask("kv/range", json!({"key": "d", "range_end": "h"})).await["count"], "3");
}

#[test]
fn a_cluster_works_with_all_tuning_at_its_least_and_the_largest_values() {
    for_seeds(async || {
        let is_included = |key: &&str| !CLIENT_COUNTS.contains(key);
        let tuning = keys().filter(|key| !LIMITS.contains(key)).filter(is_included);
        works(tuning.map(|key| extreme(key, false)).chain(LIMITS.map(|key| extreme(key, true))).collect())
            .await;
    });
}

#[test]
#[ignore = "it forms 70 clusters; SYNOD_EXTREMES=KEY,KEY tries only those keys"]
fn not_in_ci_a_cluster_works_with_each_setting_at_its_least_and_greatest() {
    for_seeds(async || {
        let only = std::env::var("SYNOD_EXTREMES").ok();
        for key in
            keys().filter(|key| only.as_ref().is_none_or(|only| only.split(',').any(|one| one == *key)))
        {
            for is_greatest in [false, true] {
                works(vec![extreme(key, is_greatest)]).await;
            }
        }
    });
}

/// The longest election timeout and the largest segment only make the start slow.
#[test]
fn a_cluster_works_with_all_settings_at_their_greatest() {
    for_seeds(async || {
        let quick = keys().filter(|key| !["election_timeout_ms", "segment_bytes"].contains(key));
        works(quick.map(|key| extreme(key, true)).collect()).await;
    });
}
