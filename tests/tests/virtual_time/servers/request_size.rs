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
        until("a warning", async || first.log().contains(&format!("{RAISED} too: m2"))).await;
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
