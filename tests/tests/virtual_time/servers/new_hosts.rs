//! A manager replaces all members in turn, more quickly than they fetch the history.

use std::time::Duration;

use serde_json::{Value, json};
use tokio::time::sleep;

use super::etcds::{Etcd, found, hosts};
use super::until;
use crate::for_seeds;

/// The log is truncated early, and the history takes a minute to fetch.
const TUNING: &[(&str, &str)] = &[
    ("SYNOD_CHECKPOINT_BYTES", "65536"),
    ("SYNOD_LEARNER_TAIL_BYTES", "1000"),
    ("SYNOD_JOIN_BYTES_PER_S", "65536"),
];

/// Replaces the first two members, and finds the third held back.
async fn replace_two(all: &[Etcd; 3]) {
    all.iter().for_each(|member| member.tuning.set(TUNING));
    found(all, "").await;
    all[0].put("k", "first").await;
    for _ in 0..60 {
        all[0].put("k", &"x".repeat(30_000)).await;
    }
    sleep(Duration::from_secs(3)).await;

    let last = &all[2];
    for member in &all[..2] {
        assert_eq!(last.change("remove", last.id_of(member).await).await, "", "another has the history");
        last.bring_in(member).await;
    }
    let refused = all[0].change("remove", last.id_of(last).await).await;
    assert!(refused == "14 unhealthy cluster", "not held: {refused}");
}

async fn first_value(member: &Etcd) -> Value {
    member.call("kv/range", json!({"key": "k", "revision": 2})).await["kvs"][0]["value"].clone()
}

#[test]
fn the_last_member_with_the_history_is_removed_once_another_has_it() {
    for_seeds(async || {
        let all = hosts();
        replace_two(&all).await;
        let [first, _, last] = &all;

        // Other calls keep the gateway at its own learner, unless that sends it on.
        let others = until("the older read", async || {
            first.get("other").await;
            false
        });
        tokio::select! {
            biased;
            value = first_value(first) => assert_eq!(value, "first", "no peer serves it meanwhile"),
            () = others => {}
        }

        first.insist("remove", first.id_of(last).await).await;
        first.bring_in(last).await;
        for member in &all {
            assert_eq!(first_value(member).await, "first", "{}", member.name);
        }
    });
}

#[test]
fn the_history_never_holds_up_the_removal_of_a_dead_member() {
    for_seeds(async || {
        let all = hosts();
        replace_two(&all).await;
        let [first, _, last] = &all;
        let id = first.id_of(last).await;

        last.kill();
        first.put("k", "without it").await;
        assert_eq!(first.change("remove", id).await, "");
    });
}
