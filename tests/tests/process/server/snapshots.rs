//! etcd's own runbook moves a cluster in and restores it: snapshot, restore on each member, start.

use std::fs;
use std::process::Command;

use serde_json::json;
use synod_tests::{Block, new_folder};

use super::{Process, run, until};
use crate::json_client::JsonClient;

#[tokio::test]
async fn a_restored_snapshot_is_loaded_or_refused_and_never_ignored() {
    if ["etcd", "etcdctl"].iter().any(|tool| Command::new(tool).arg("--help").output().is_err()) {
        return synod_tests::skip("etcd and etcdctl aren't there");
    }
    let folder = new_folder("restored-members");
    let ports = Block::claim();
    let addresses = Vec::from_iter(ports.addresses());
    let clients = &addresses[2..];
    let urls = |index: usize| {
        let client = &clients[index];
        format!(
            "--listen-peer-urls http://{} --listen-client-urls http://{client} --advertise-client-urls http://{client}",
            addresses[index]
        )
    };
    let etcdctl =
        |line: &str| run(Command::new("etcdctl"), &folder, &format!("--endpoints {} {line}", clients[0]));
    let real_etcd = || {
        let mut etcd = Command::new("etcd");
        Process::start(
            etcd.args(["--data-dir", "m0"]).args(urls(0).split(' ')).current_dir(&folder),
            folder.join("etcd.log"),
        )
    };
    // As in etcd, the restore names the members, and the flags of the start needn't.
    let start = |index| Process::like_etcd(&folder, &format!("m{index}"), &urls(index));
    let restore = |index: usize, file: &str, to: &str| {
        let _may_be_absent = fs::remove_dir_all(folder.join(to));
        let line = format!(
            "snapshot restore {file} --name m{index} --data-dir {to} --initial-advertise-peer-urls http://{} \
             --initial-cluster m0=http://{},m1=http://{}",
            addresses[index], addresses[0], addresses[1]
        );
        let tool = if Command::new("etcdutl").output().is_ok() { "etcdutl" } else { "etcdctl" };
        let (is_done, text) = run(Command::new(tool), &folder, &line);
        assert!(is_done, "{text}");
    };
    let keys = async |index: usize| {
        JsonClient::new(&clients[index]).ask("kv/range", json!({"key": "a"})).await["kvs"].take()
    };

    // Only its value differs from the late snapshot.
    let etcd = real_etcd();
    until("etcd", || etcdctl("put a first").0);
    assert!(etcdctl("put a forked").0 && etcdctl("snapshot save forked.db").0);
    drop(etcd);
    fs::remove_dir_all(folder.join("m0")).unwrap();

    let etcd = real_etcd();
    until("etcd", || etcdctl("put a first").0);
    assert!(etcdctl("snapshot save early.db").0);
    let early = keys(0).await;
    assert!(etcdctl("put a second").0 && etcdctl("snapshot save late.db").0);
    let late = keys(0).await;
    // A role takes no revision.
    assert!(etcdctl("role add r").0 && etcdctl("snapshot save with-role.db").0);
    drop(etcd);
    let mut refused = start(0);
    assert_eq!(refused.exit_code(), Some(3));
    assert!(refused.log().contains("etcd has served from this directory"), "{}", refused.log());

    restore(0, "late.db", "m0");
    let database = fs::read(folder.join("m0/member/snap/db")).unwrap();
    for other in ["early.db", "forked.db", "with-role.db"] {
        restore(1, other, "m1");
        let members = [0, 1].map(start);
        until("a refusal", || members.iter().any(|member| member.log().contains("the same snapshot")));
    }
    restore(1, "late.db", "m1");
    let members = [0, 1].map(start);
    members.iter().for_each(Process::ready);
    assert_eq!(keys(1).await, late);
    assert!(fs::read(folder.join("m0/member.etcd/snap/db")).unwrap() == database);
    JsonClient::new(&clients[0]).ask("kv/put", json!({"key": "a", "value": "to be undone"})).await;

    let [first, second] = members;
    first.terminate();
    assert_ne!(real_etcd().exit_code(), Some(0), "etcd starts in Synod's directory");
    // The restored files are copied over the member's own.
    restore(0, "early.db", "new");
    fs::remove_file(folder.join("m0/member/snap")).unwrap();
    assert!(run(Command::new("cp"), &folder, "-r new/member m0").0);
    start(0).wait_for("others run a cluster that was formed without it");
    second.terminate();
    restore(1, "early.db", "m1");
    let members = [0, 1].map(start);
    members.iter().for_each(Process::ready);
    assert_eq!(keys(0).await, early);
    assert!(folder.join("m0/member.replaced/a1").is_dir(), "the replaced state is kept");
    drop(members);
    fs::remove_dir_all(folder).unwrap();
}
