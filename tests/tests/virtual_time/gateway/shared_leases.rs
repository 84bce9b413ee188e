//! A user changes its own key, whose lease has another user's key too.

use serde_json::json;
use synod_client::{CallError, Client, Consistency, Failure, Options, RecipeError, Refusal};
use synod_protocol::rights::Actor;

use super::server::Gateway;
use crate::{Daemons, for_seeds};

#[test]
fn a7_a_counter_keeps_a_shared_lease_and_counts_from_version_5_on() {
    for_seeds(async || {
        for version in [4, 5] {
            let settings = format!("[settings]\ninitial_cluster_version = {version}");
            let daemons = Daemons::prepare("shared-lease", (1, 1, 1), &settings).serving().await;
            let gateway = Gateway::start(&daemons).await;
            for (call, ask) in [
                ("auth/role/add", json!({"name": "r"})),
                ("auth/role/grant", json!({"name": "r", "perm": {"permType": "READWRITE", "key": "own"}})),
                ("auth/role/grant", json!({"name": "r", "perm": {"permType": "READ", "key": "other"}})),
                ("auth/user/add", json!({"name": "app", "password": "open sesame"})),
                ("auth/user/grant", json!({"user": "app", "role": "r"})),
                ("lease/grant", json!({"ID": 7, "TTL": 600})),
                ("kv/put", json!({"key": "own", "value": "1", "lease": 7})),
                ("kv/put", json!({"key": "other", "value": "1", "lease": 7})),
            ] {
                assert!(gateway.ask(call, ask).await["header"].is_object());
            }
            gateway.log_in().await;
            let login =
                gateway.ask("auth/authenticate", json!({"name": "app", "password": "open sesame"})).await;
            let put = async |put| {
                gateway.ask_as(login["token"].as_str().unwrap(), "kv/put", put).await["header"].is_object()
            };
            assert!(!put(json!({"key": "own", "value": "1", "lease": 7})).await, "etcd denies this");
            assert_eq!(put(json!({"key": "own", "value": "1", "ignore_lease": true})).await, version == 5);

            let app = Client::acting_for(
                Some(Actor::User("app".into())),
                daemons.cluster.clone(),
                Options::default(),
            );
            let keys = app.namespace("").json::<i64>();
            let kept = app.transact(async |tx| tx.put_keeping_lease(&keys, "own", 1).await).await;
            assert_eq!(kept.is_ok(), version == 5, "{kept:?}");
            assert_eq!(app.counter("own").add(2).await.ok(), (version == 5).then_some(3));
            let denied = RecipeError::from(CallError::Failed(Failure::Refused(Refusal::Denied)));
            assert_eq!(app.counter("other").add(2).await.unwrap_err().to_string(), denied.to_string());
            let record = app.record("own", Consistency::Linearizable).await.unwrap().value.record.unwrap();
            assert_eq!(
                (&record.value[..], record.lease.is_some()),
                (&(if version == 5 { b"3" } else { b"1" })[..], true)
            );
        }
    });
}
