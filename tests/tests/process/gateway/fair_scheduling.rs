//! A8: the size limit, through the command and a gateway.

use serde_json::json;
use synod_tests::Daemons;

use super::program::Gateway;
use super::users::operate;
use crate::command::synod;

#[track_caller]
fn has(text: impl ToString, words: &str) {
    assert!(text.to_string().contains(words), "A8: no {words:?} in {:.500}", text.to_string());
}

#[tokio::test(flavor = "multi_thread")]
async fn a8_a_full_cluster_says_so_and_its_backup_has_the_limit() {
    let daemons = Daemons::formed("limit", (1, 1, 1)).await;
    let gateway = Gateway::start(&daemons.file);
    let value = "v".repeat(600);
    operate(&daemons, &["put", "a", &value], "").await;
    has(operate(&daemons, &["admin", "limit", "--total-bytes", "1kB"], "").await, "of 1000 bytes");
    has(String::from_utf8_lossy(&synod(&daemons.file, &["put", "b", &value], b"").await.stderr), "is full");
    has(gateway.ask("kv/put", json!({"key": "b", "value": value})).await, "database space exceeded");
    let backup = daemons.folder.join("backup");
    for arguments in [&["delete", "a"][..], &["put", "b", &value], &["backup", backup.to_str().unwrap()]] {
        operate(&daemons, arguments, "").await;
    }
    let other = Daemons::formed("limit-restored", (1, 1, 1)).await;
    operate(&other, &["restore", backup.to_str().unwrap()], "").await;
    has(operate(&other, &["status"], "").await, "% full");
    for (node, address) in other.cluster.nodes() {
        let ask = |host| ureq::get(format!("http://{address}/metrics")).header("host", host).call().is_ok();
        assert_eq!(["localhost:1", "[::1]", "other.example"].map(ask), [true, true, false], "{node}");
    }
}
