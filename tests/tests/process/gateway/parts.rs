//! With small caps, a few keys, leases and users overflow every page and table.

use std::io::{BufRead, BufReader};
use std::process::Stdio;

use serde_json::{Value, json};
use synod_client::{KeyRange, LeaseId};
use synod_supervisor::resource_usage::ResourceUsage;
use synod_tests::{Daemons, command};

use super::program::Gateway;
use super::users::operate;
use crate::backups::client;
use crate::history::all;

#[tokio::test(flavor = "multi_thread")]
async fn d14_no_key_or_lease_is_lost_at_the_edge_of_a_page() {
    const KEYS: usize = 122;
    let _caps = synod_tests::small_caps();
    let (daemons, other) =
        tokio::join!(Daemons::formed("parts", (1, 1, 1)), Daemons::formed("parts-copy", (1, 1, 1)));
    let (gateway, here, there) = (Gateway::start(&daemons.file), client(&daemons), client(&other));
    let (granted, ended): (Vec<u64>, Vec<u64>) = (1..=20).partition(|id| id % 3 > 0 && *id < 15);
    for id in &granted {
        gateway.ask("lease/grant", json!({"ID": id, "TTL": 1_000 + id})).await;
    }
    let leases = |ids: &[u64]| Vec::from_iter(ids.iter().map(|id| LeaseId((*id).try_into().unwrap())));
    let mut gone = here.renew(&leases(&Vec::from_iter(1..=20))).await.unwrap();
    gone.sort();
    assert_eq!(gone, leases(&ended), "D24");
    assert_eq!(
        gateway.ask("lease/leases", json!({})).await["leases"],
        Value::from_iter(granted.iter().map(|id| json!({"ID": id.to_string()})))
    );
    let mut renewed = gateway.open("lease/keepalive", (1..=20).map(|id| json!({"ID": id})).collect()).await;
    for id in 1..=20 {
        let ttl = granted.contains(&id).then(|| (1_000 + id).to_string());
        assert_eq!(renewed.next().await["result"]["TTL"], json!(ttl), "D24: lease {id}");
    }

    // One of these values fills a piece to the last byte.
    let key = |number: usize| format!("k{number:03}");
    let put = |number| json!({"request_put": {"key": key(number), "value": "v".repeat(number), "lease": number % 2}});
    gateway.ask("kv/txn", json!({"success": Value::from_iter((0..KEYS).map(put))})).await;
    for first in 0..KEYS - 1 {
        let two = gateway.ask("kv/range", json!({"key": key(first), "range_end": key(first + 2)})).await;
        assert_eq!(json!([two["kvs"][1]["key"], two["count"]]), json!([key(first + 1), "2"]), "D14");
    }
    assert_eq!(
        gateway.ask("lease/timetolive", json!({"ID": 1, "keys": true})).await["keys"],
        Value::from_iter((1..KEYS).step_by(2).map(key))
    );

    let contents = async |client: &synod_client::Client| {
        Vec::from_iter(
            all(client.list(KeyRange::all()))
                .await
                .into_iter()
                .map(|it| (it.key, it.record.value, it.record.lease)),
        )
    };
    let lines: String =
        (0..10).map(|key| format!("{}\n", json!({"key": key.to_string(), "value": "v"}))).collect();
    operate(&other, &["import", "--add-prefix=k05"], &lines).await;
    assert_eq!(contents(&there).await.len(), 10);
    let mut import = command("synod-gateway");
    import
        .args(["--lifeline", "import", gateway.address(), "--resume", "--discard-synod-writes"])
        .args(["--without-revisions", "--cluster"])
        .arg(&other.file);
    let mut import = import.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(import.stdout.take().unwrap()).lines().map_while(Result::ok);
    assert!(lines.any(|line| line.starts_with("level: ")), "it becomes level");
    assert_eq!(contents(&there).await, contents(&here).await);
    let before = there.watch(KeyRange::all()).begin().await.unwrap();
    gateway.ask("lease/revoke", json!({"ID": 1})).await;
    let right = contents(&here).await;
    other.wait_for("the import to follow", async |_| (contents(&there).await == right).then_some(())).await;
    assert_eq!(
        there.watch(KeyRange::all()).begin().await.unwrap(),
        before.next(),
        "one revision is copied as several"
    );
    assert!(import.wait().unwrap().success());

    assert!(operate(&daemons, &["delete", "--prefix", "k0"], "").await.ends_with("50 deleted\n"));
    assert_eq!(contents(&here).await, right[50..]);
}

#[tokio::test(flavor = "multi_thread")]
async fn i14_a_gateway_keeps_no_connections_for_users_that_have_gone() {
    let _caps = synod_tests::small_caps();
    let daemons = Daemons::formed("many-users", (1, 1, 1)).await;
    let gateway = Gateway::start(&daemons.file);
    let [root, ..] = super::random::log_in(&gateway).await;
    let sockets = || ResourceUsage::of(gateway.process.id(), &daemons.folder).sockets;
    // Each thread keeps two users, with two connections each.
    let max_sockets = sockets() + 4 * std::thread::available_parallelism().unwrap().get() as u64 + 4;
    for _ in 0..10 {
        // With each password, it counts as another user.
        let user = json!({"name": "user", "password": "p"});
        gateway.ask_as(&root, "auth/user/changepw", user.clone()).await;
        let token = gateway.ask("auth/authenticate", user).await["token"].take();
        assert!(
            gateway.ask_as(token.as_str().unwrap(), "kv/put", json!({"key": "b"})).await["header"]
                .is_object()
        );
    }
    daemons
        .wait_for("I14: connections to be closed", async |_| (sockets() <= max_sockets).then_some(()))
        .await;
}
