//! `--max-request-bytes` is raised by restarts, as with etcd.

use serde_json::json;

use super::etcds::{Etcd, error_of, found, hosts};
use super::mishaps::restore;
use super::until;
use crate::for_seeds;

const RAISED: &str = "--max-request-bytes 1600000";

/// The error of a put that is above etcd's default limit; empty if there is none.
async fn large_put(member: &Etcd) -> String {
    error_of(&member.call("kv/put", json!({"key": "large", "value": "x".repeat(1_600_000)})).await)
}

#[test]
fn the_request_size_that_all_members_name_is_in_force_for_good() {
    for_seeds(async || {
        let all = hosts::<2>();
        let [first, last] = &all;
        found(&all, "").await;

        first.restart(RAISED);
        first.ready().await;
        assert_eq!(large_put(first).await, "3 request is too large", "one member has raised the limit");
        until("a warning", async || first.log().contains("requested_bytes=1600000 members=m2")).await;
        assert!(first.log().contains("synod admin limit --value-bytes"));

        last.restart(RAISED);
        last.ready().await;
        until("the new limit", async || large_put(first).await.is_empty()).await;

        // Neither a forced start nor a restore needs the flag again.
        last.kill();
        first.restart("--force-new-cluster");
        first.ready().await;
        restore(&[first]).await;
        first.restart("");
        first.ready().await;
        assert_eq!(large_put(first).await, "");
    });
}

#[test]
fn a_transaction_that_keeps_too_many_bytes_is_refused_with_that_cause() {
    for_seeds(async || {
        let all = hosts::<1>();
        found(&all, "").await;
        let value = "x".repeat(900_000);
        for key in 0..12 {
            let put = all[0].call("kv/put", json!({"key": format!("k{key}"), "value": value})).await;
            assert_eq!(error_of(&put), "");
        }

        let keep = |key| json!({"request_put": {"key": format!("k{key}"), "ignore_value": true}});
        let txn = async |success: Vec<_>| all[0].call("kv/txn", json!({"success": success})).await;
        assert_eq!(error_of(&txn(vec![keep(0)]).await), "");
        for count in [2, 12] {
            let refusal = txn((0..count).map(keep).collect()).await;
            assert_eq!(error_of(&refusal), "3 request is too large");
            assert!(refusal["details"][0]["message"].to_string().contains("ignore_value"), "{refusal}");
        }

        // This one is too large by itself.
        let put = |key| json!({"request_put": {"key": key, "value": value}});
        let refusal = txn(vec![keep(0), put("a"), put("b")]).await;
        assert_eq!(error_of(&refusal), "3 request is too large");
        assert!(refusal["details"].is_null(), "{refusal}");
    });
}
