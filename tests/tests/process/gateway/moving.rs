//! Migration from an etcd to Synod, and back; and Synod where an etcd is expected.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use synod_backup::backup::Reader;
use synod_tests::{Block, Daemons, command, new_folder};

use super::program::Gateway;
use super::users::operate;
use crate::etcd::Etcd;
use crate::json_client::JsonClient;

/// All keys, without the revision of the answer.
async fn all(server: &JsonClient) -> Value {
    let mut answer = server.ask("kv/range", json!({"key": "\0", "range_end": "\0"})).await;
    assert!(answer["error"].is_null(), "{answer}");
    answer["kvs"].take()
}

/// Keys, values and leases.
async fn contents(server: &JsonClient) -> Vec<Value> {
    let all = all(server).await;
    let kvs = all.as_array().into_iter().flatten();
    kvs.map(|kv| json!([kv["key"], kv["value"], kv["lease"]])).collect()
}

async fn put(server: &JsonClient, key: &str, value: &str, lease: u32) {
    server.ask("kv/put", json!({"key": key, "value": value, "lease": lease})).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_import_copies_keys_and_leases_and_follows() {
    let Some(etcd) = Etcd::start("import-etcd") else { return };
    let daemons = Daemons::formed("import", (1, 1, 1)).await;
    let gateway = Gateway::start(&daemons.file);
    etcd.ask("lease/grant", json!({"ID": 7, "TTL": 60})).await;
    etcd.ask("lease/grant", json!({"ID": 8, "TTL": 60})).await;
    // More than are read at once.
    for number in 0..1_100 {
        put(&etcd, &format!("k{number}"), "old", if number % 9 == 0 { 7 } else { 0 }).await;
    }
    let import = command("synod-gateway")
        .args(["import", etcd.address(), "k", "--without-revisions", "--cluster"])
        .arg(&daemons.file)
        .stdout(Stdio::piped())
        .spawn();
    let mut import = import.unwrap();
    let mut lines = BufReader::new(import.stdout.take().unwrap()).lines().map_while(Result::ok);
    assert!(lines.any(|line| line.starts_with("level: ")), "it becomes level");
    assert_eq!(contents(&gateway).await, contents(&etcd).await);
    etcd.ask("lease/revoke", json!({"ID": 7})).await;
    put(&etcd, "k1", "new", 8).await;
    put(&etcd, "other", "not wanted", 0).await;
    put(&etcd, "k", "last", 0).await;
    daemons
        .wait_for("the last change", async |_| {
            contents(&gateway).await.first().filter(|first| first[1] == "last").map(drop)
        })
        .await;
    let wanted = contents(&etcd).await.into_iter().filter(|kv| kv[0] != "other");
    assert_eq!(contents(&gateway).await, wanted.collect::<Vec<_>>());
    kill_process(Pid::from_child(&import), Signal::INT).unwrap();
    assert!(import.wait().unwrap().success());
    // Once more would mix two copies.
    let again =
        command("synod-gateway").args(["import", etcd.address(), "--cluster"]).arg(&daemons.file).output();
    let text = String::from_utf8(again.unwrap().stderr).unwrap();
    assert!(text.contains("nothing was copied"), "{text}");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_import_of_a_whole_etcd_keeps_its_revisions_and_says_when_they_are_two_stores() {
    let Some(etcd) = Etcd::start("exact-etcd") else { return };
    let mut daemons = Daemons::prepare("exact", (1, 1, 1), "");
    daemons.start_all();
    let program = |subcommand| {
        let mut program = command("synod-gateway");
        program.args(["--lifeline", subcommand, etcd.address(), "--cluster"]).arg(&daemons.file);
        program.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap()
    };
    let compare = || {
        let mut compare = program("compare");
        let _lifeline = compare.stdin.take();
        let output = compare.wait_with_output().unwrap();
        (output.status.code().unwrap(), String::from_utf8(output.stdout).unwrap())
    };
    etcd.ask("lease/grant", json!({"ID": 7, "TTL": 600})).await;
    for number in 0..9 {
        put(&etcd, &format!("k{}", number % 4), "old", 7).await;
    }
    let mut import = program("import");
    let mut lines = BufReader::new(import.stdout.take().unwrap()).lines().map_while(Result::ok);
    assert!(lines.any(|line| line.starts_with("level: ")), "it becomes level");
    etcd.ask("kv/deleterange", json!({"key": "k1", "range_end": "k3"})).await;
    put(&etcd, "k3", "new", 0).await;
    assert_eq!(compare(), (0, "same: 2 keys at revision 12, and 1 leases\n".into()));
    let gateway = Gateway::start(&daemons.file);
    assert_eq!(all(&gateway).await, all(&etcd).await);
    put(&gateway, "own", "", 0).await;
    put(&etcd, "k3", "later", 0).await;
    let _lifeline = import.stdin.take();
    assert_eq!(import.wait().unwrap().code(), Some(1));
    let (code, printed) = compare();
    assert!(code == 1 && printed.contains("own: only in Synod"), "{printed}");
    assert!(printed.contains("k3: the values differ"), "{printed}");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_import_opens_no_key_for_which_etcd_requires_a_login() {
    let Some(etcd) = Etcd::start("login-etcd") else { return };
    let daemons = Daemons::formed("login", (1, 1, 1)).await;
    let client = crate::backups::client(&daemons);
    let start = |arguments: &[&str]| {
        let mut program = command("synod-gateway");
        program.arg("--lifeline").args(arguments).args([etcd.address(), "--user", "root:p", "--cluster"]);
        program.arg(&daemons.file).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap()
    };
    let code = |mut program: Child| {
        let _lifeline = program.stdin.take();
        program.wait().unwrap().code()
    };
    let level = |arguments: &[&str]| {
        let mut import = start(arguments);
        let mut lines = BufReader::new(import.stdout.as_mut().unwrap()).lines().map_while(Result::ok);
        assert!(lines.any(|line| line.starts_with("level: ")), "it becomes level");
        import
    };

    // etcd enables authentication during the import.
    put(&etcd, "open", "", 0).await;
    let import = level(&["import"]);
    etcd.ask("auth/user/add", json!({"name": "root", "password": "p"})).await;
    etcd.ask("auth/user/grant", json!({"user": "root", "role": "root"})).await;
    etcd.ask("auth/enable", json!({})).await;
    let token = etcd.ask("auth/authenticate", json!({"name": "root", "password": "p"})).await["token"].take();
    etcd.ask_as(token.as_str().unwrap(), "kv/put", json!({"key": "secret"})).await;
    assert_eq!(code(import), Some(1));
    assert_eq!(code(start(&["import", "--resume"])), Some(1));
    assert_eq!(client.get("secret").await.unwrap().value, None, "A7: a key is open");

    assert!(level(&["import", "--resume", "--without-authentication"]).wait().unwrap().success());
    assert_eq!(code(start(&["compare"])), Some(1));
    assert_eq!(code(start(&["compare", "--without-authentication"])), Some(0));

    operate(&daemons, &["user", "add", "root", "--password"], "p").await;
    operate(&daemons, &["user", "give", "root", "root"], "").await;
    let mut enable = command("synod");
    enable.env("SYNOD_ALLOW_OPEN_PORT", "1").args(["user", "login", "on", "--cluster"]).arg(&daemons.file);
    assert!(enable.status().unwrap().success());
    assert!(level(&["import", "--resume"]).wait().unwrap().success());
    assert_eq!(code(start(&["compare"])), Some(0));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_import_logs_in_over_tls_and_goes_on_after_breaks() {
    let _caps = synod_tests::small_caps();
    let Some(mut etcd) = Etcd::start("resume-etcd") else { return };
    let daemons = Daemons::formed("resume", (1, 1, 1)).await;
    let gateway = Gateway::start(&daemons.file);
    // What an earlier import has left.
    for key in ["changed", "gone", "same"] {
        put(&gateway, key, "old", 0).await;
    }
    for (key, value) in [("changed", "new"), ("new", "new"), ("same", "old")] {
        put(&etcd, key, value, 0).await;
    }
    let wanted = contents(&etcd).await;
    etcd.ask("auth/user/add", json!({"name": "root", "password": "p"})).await;
    etcd.ask("auth/user/grant", json!({"user": "root", "role": "root"})).await;
    etcd.ask("auth/enable", json!({})).await;
    let keys = daemons.folder.join("keys");
    synod_admin::certificates::make(&daemons.cluster, &keys, std::time::SystemTime::now()).unwrap();
    let [own, authority, client] =
        ["gateway.pem", "ca.pem", "client.pem"].map(|name| keys.join(name).display().to_string());
    let url = format!("https://{}", etcd.address());
    etcd.restart(&[
        "--listen-client-urls",
        &url,
        "--cert-file",
        &own,
        "--key-file",
        &own,
        "--trusted-ca-file",
        &authority,
    ]);
    let access = ["--cacert", &authority, "--cert", &client, "--key", &client, "--user", "root:p"];
    let patient =
        [&access[..], &["--dial-timeout=30s", "--command-timeout=30s", "--endpoints", &url]].concat();
    if !etcdctl(&[&patient[..], &["get"]].concat(), Path::new("same")) {
        return;
    }
    let mut import = command("synod-gateway");
    import
        .args(["--lifeline", "import", &url, "--resume", "--discard-synod-writes"])
        .args(["--without-revisions", "--without-authentication"])
        .args(access)
        .arg("--cluster")
        .arg(&daemons.file);
    let mut import = import.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(import.stdout.take().unwrap()).lines().map_while(Result::ok);
    assert!(lines.any(|line| line.starts_with("level: ")), "it becomes level");
    assert_eq!((contents(&gateway).await, &all(&gateway).await[2]["version"]), (wanted.clone(), &json!("1")));
    // While it is away, etcd forgets its login, and a delete.
    kill_process(Pid::from_child(&import), Signal::STOP).unwrap();
    etcd.restart(&[]);
    for (call, last) in [("del", "changed"), ("compaction", "5")] {
        etcdctl(&[&patient[..], &[call]].concat(), Path::new(last));
    }
    kill_process(Pid::from_child(&import), Signal::CONT).unwrap();
    assert!(lines.any(|line| line.starts_with("level: ")), "it becomes level again");
    assert_eq!(contents(&gateway).await, wanted[1..]);
    assert!(import.wait().unwrap().success());
}

#[tokio::test]
async fn a_member_starts_from_etcds_file_on_any_port_and_keeps_its_keys() {
    let folder = new_folder("etcds-file");
    let (file, any) = (folder.join("etcd.yml"), "http://127.0.0.1:0");
    let data = folder.join("data");
    let text = format!(
        "name: m\ndata-dir: {data:?}\nlisten-client-urls: {any}\nlisten-peer-urls: {any}\nmax-txn-ops: 300"
    );
    std::fs::write(&file, text).unwrap();
    for revision in ["2", "3"] {
        let member = Gateway::like_etcd(&["--config-file", file.to_str().unwrap()]);
        let listed = &member.ask("cluster/member/list", json!({})).await["members"][0];
        assert_eq!(
            json!([listed["name"], listed["clientURLs"]]),
            json!(["m", [format!("http://{}", member.address())]])
        );
        let puts = async |count: u32| {
            let puts =
                Value::from_iter((0..count).map(|key| json!({"request_put": {"key": key.to_string()}})));
            member.ask("kv/txn", json!({"success": puts})).await
        };
        assert_eq!(puts(301).await["code"], 3);
        // So many are refused until a new leader has heard that all learners can do them.
        let began = std::time::Instant::now();
        let mut done = puts(300).await;
        while done["code"] == 3 && began.elapsed() <= synod_tests::DEADLINE {
            done = puts(300).await;
        }
        assert_eq!(done["header"]["revision"], revision);
    }
    let _removed = std::fs::remove_dir_all(folder);
}

/// Runs `etcdctl`.
fn etcdctl(arguments: &[&str], file: &Path) -> bool {
    let mut command = Command::new("etcdctl");
    command.env("ETCDCTL_API", "3").args(arguments).arg(file).stdout(Stdio::null()).stderr(Stdio::null());
    match command.status() {
        Ok(status) => {
            assert!(status.success(), "etcdctl {arguments:?} fails");
            true
        }
        Err(_) => {
            synod_tests::skip("there is no etcdctl; Debian's package is called etcd-client");
            false
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn what_etcd_changes_without_a_revision_wins_over_synods_own_facts() {
    let daemons = Daemons::formed("facts", (1, 1, 1)).await;
    let gateway = Gateway::start(&daemons.file);
    let lease = synod_client::LeaseId(7.try_into().unwrap());
    let ttl = std::time::Duration::from_millis(600_500);
    crate::backups::client(&daemons).grant_as(lease, ttl).await.unwrap();
    put(&gateway, "k", "v", 0).await;

    let file = daemons.folder.join("db");
    let call = |server: &str, line: &str, last: &Path| {
        let line = format!("--command-timeout=30s --dial-timeout=30s --endpoints {server} {line}");
        etcdctl(&Vec::from_iter(line.split(' ')), last)
    };
    if !call(gateway.address(), "user add", "root:r".as_ref()) {
        return;
    }
    call(gateway.address(), "user grant-role root", "root".as_ref());
    call(gateway.address(), "snapshot save", &file);

    // A restore alone changes nothing.
    let folder = new_folder("facts-etcd");
    etcdctl(&["snapshot", "restore", "--data-dir", folder.join("data").to_str().unwrap()], &file);
    let own = Reader::open(&folder.join("data/member/snap/db")).unwrap();
    assert!(own.origin().cluster_id.is_some() && own.moment().0.0 > 0 && !own.rights().login);
    assert_eq!(own.leases()[&lease], 600_500);

    let Some(etcd) = Etcd::start_in(folder) else { return };
    etcd.ask("lease/revoke", json!({"ID": 7})).await;
    etcd.ask("lease/grant", json!({"ID": 7, "TTL": 900})).await;
    call(etcd.address(), "snapshot save", &file);
    let later = Reader::open(&file).unwrap();
    assert_eq!(later.leases()[&lease], 900_000);
    assert!(later.origin().cluster_id.is_none() && later.moment().0.0 == 0, "no slot has this state");

    call(etcd.address(), "auth", "enable".as_ref());
    call(etcd.address(), "--user=root:r snapshot save", &file);
    let later = Reader::open(&file).unwrap();
    assert!(later.rights().login, "A7: logins are off again");
    assert_eq!(later.rights().users, own.rights().users);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_is_one_of_etcds_own() {
    let _caps = synod_tests::small_caps();
    let daemons = Daemons::formed("snapshot", (1, 1, 1)).await;
    let gateway = Gateway::start(&daemons.file);
    gateway.ask("lease/grant", json!({"ID": 7, "TTL": 600})).await;
    // Small and large values, many in one revision, and a deletion at the end.
    let puts = |range: std::ops::Range<u32>| -> Vec<Value> {
        range.map(|number| json!({"request_put": {"key": format!("k{number}"), "value": "v".repeat(number as usize)}})).collect()
    };
    for begin in [0, 100, 200] {
        gateway.ask("kv/txn", json!({"success": puts(begin..begin + 100)})).await;
    }
    put(&gateway, "long", &"long ".repeat(5_000), 7).await;
    put(&gateway, "long", &"longer ".repeat(5_000), 7).await;
    gateway.ask("kv/deleterange", json!({"key": "k7"})).await;
    let folder = new_folder("snapshot-etcd");
    let file = folder.join("db");
    let is_done = |server: &str, line: &str| {
        let mut etcdctl = Command::new("etcdctl");
        etcdctl.env("ETCDCTL_API", "3").args([
            "--command-timeout=30s",
            "--dial-timeout=30s",
            "--endpoints",
            server,
        ]);
        etcdctl.args(line.split(' ')).output().is_ok_and(|output| output.status.success())
    };
    let users = "user add root:r,user grant-role root root,user add ann:a,user add bob:b,role add reader,\
                 role grant-permission reader read k1,user grant-role ann reader,auth enable,--user ann:a get k1";
    let has_users = users.split(',').all(|line| is_done(gateway.address(), line));
    if !etcdctl(
        &["--endpoints", gateway.address(), "--user=root:r", "--dial-timeout=30s", "snapshot", "save"],
        &file,
    ) {
        return;
    }
    assert!(has_users);
    let data = folder.join("data").to_str().unwrap().to_string();
    etcdctl(&["snapshot", "restore", "--data-dir", &data], &file);
    let Some(etcd) = Etcd::start_in(folder) else { return };
    for refused in ["get k1", "--user ann:a get k2", "--user ann:x get k1", "--user bob:x user get bob"] {
        assert!(!is_done(etcd.address(), refused), "A7: {refused}");
    }
    for allowed in [
        "--user ann:a get k1",
        "--user bob:b user get bob",
        "--user root:r user get bob",
        "--user root:r auth disable",
    ] {
        assert!(is_done(etcd.address(), allowed) && is_done(gateway.address(), allowed), "{allowed}");
    }
    assert_eq!(all(&etcd).await, all(&gateway).await);
    let revision = async |server: &JsonClient| {
        server.ask("kv/range", json!({"key": "k1"})).await["header"]["revision"].take()
    };
    assert_eq!(revision(&etcd).await, revision(&gateway).await);
    let lease = etcd.ask("lease/timetolive", json!({"ID": 7, "keys": true})).await;
    assert_eq!((&lease["grantedTTL"], &lease["keys"]), (&json!("600"), &json!(["long"])));

    // The way back, with changes that etcd itself has filed.
    put(&etcd, "k1", "changed", 7).await;
    etcd.ask("kv/deleterange", json!({"key": "k2", "range_end": "k3"})).await;
    let kept = all(&etcd).await;
    assert!(is_done(etcd.address(), "auth enable"));
    let back = daemons.folder.join("back.db");
    etcdctl(
        &["--endpoints", etcd.address(), "--user=root:r", "--dial-timeout=30s", "snapshot", "save"],
        &back,
    );
    let mut new = Daemons::prepare("snapshot-back", (1, 1, 1), "");
    new.start_all();
    for (line, words) in [
        (
            &["verify-backup", back.to_str().unwrap()][..],
            "1 leases, 3 users and 1 roles; authentication is on",
        ),
        (&["verify-backup", &format!("{data}/member/snap/db")], "only in etcd's WAL"),
        (&["get", "k1", "--backup", back.to_str().unwrap()], "changed"),
        (&["restore", back.to_str().unwrap()], "the cluster accepts writes"),
    ] {
        let printed = operate(&new, line, "").await;
        assert!(printed.contains(words), "{line:?}: {printed}");
    }
    let moved = Gateway::start(&new.file);
    for refused in ["get k1", "--user ann:a get k3", "--user ann:x get k1"] {
        assert!(!is_done(moved.address(), refused), "A7: {refused}");
    }
    for allowed in ["--user ann:a get k1", "--user root:r auth disable"] {
        assert!(is_done(moved.address(), allowed), "{allowed}");
    }
    assert_eq!(all(&moved).await, kept);
}

#[test]
fn a_gateway_ends_with_2_only_if_starting_again_is_in_vain() {
    let daemons = Daemons::prepare("wrong-gateway", (1, 1, 1), "");
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = taken.local_addr().unwrap().to_string();
    let code = |file: &Path, flags: &[&str]| {
        let mut gateway = command("synod-gateway");
        gateway.args(["--listen", &address, "--cluster"]).arg(file).args(flags);
        gateway.output().unwrap().status.code()
    };
    assert_eq!(code(Path::new("no-such-file.toml"), &[]), Some(2));
    assert_eq!(code(&daemons.file, &["--tls", "no-such-keys"]), Some(2));
    assert_eq!(code(&daemons.file, &[]), Some(1), "the port may become free");
}

#[test]
fn clients_come_with_the_certificates_that_their_etcd_had() {
    let (ports, folder) = (Block::claim(), new_folder("etcds-certificates"));
    let keys = folder.join("keys");
    let cluster = Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy/five-servers.toml");
    let made =
        command("synod").args(["admin", "certificates"]).arg(&keys).arg("--cluster").arg(cluster).output();
    assert!(made.unwrap().status.success());
    let file = |name: &str| keys.join(name).to_str().unwrap().to_string();
    let (own, authority, client) = (file("gateway.pem"), file("ca.pem"), file("client.pem"));
    let urls: Vec<String> = ports.addresses().map(|address| format!("https://{address}")).collect();
    let data = folder.join("data").to_str().unwrap().to_string();
    let start = |flags: &[&str]| {
        let usual = ["--data-dir", &data, "--listen-client-urls", &urls[0], "--listen-peer-urls", &urls[1]];
        Gateway::like_etcd(&[&usual[..], flags].concat())
    };
    let put = |flags: &[&str]| {
        let arguments =
            [&["--endpoints", &urls[0], "--command-timeout", "2s"][..], flags, &["put", "hello"]].concat();
        Command::new("etcdctl").env("ETCDCTL_API", "3").args(arguments).arg("world").output()
    };
    // A refused client tries until its time is over. One that is let in may take longer.
    let patient = "--command-timeout=30s";
    let trusted = file("trusted.pem");
    std::fs::copy(&authority, &trusted).unwrap();
    let strict = start(&["--cert-file", &own, "--key-file", &own, "--trusted-ca-file", &trusted]);
    let Ok(taken) = put(&[patient, "--cacert", &authority, "--cert", &client, "--key", &client]) else {
        synod_tests::skip("etcdctl isn't there");
        return;
    };
    assert!(taken.status.success(), "{taken:?}");
    assert!(!put(&["--cacert", &authority]).unwrap().status.success(), "without a certificate");
    std::fs::remove_file(trusted).unwrap();
    assert!(!put(&["--cacert", &authority]).unwrap().status.success(), "while that file is replaced");
    drop(strict);
    let _open = start(&["--auto-tls"]);
    assert!(folder.join("data/member/peer-tls").is_dir(), "its own keys lie outside its data directory");
    let taken = put(&[patient, "--insecure-transport=false", "--insecure-skip-tls-verify"]).unwrap();
    assert!(taken.status.success(), "{taken:?}");
    assert!(!put(&["--cacert", &authority]).unwrap().status.success(), "it signs its certificate itself");
}

#[tokio::test]
async fn three_members_start_with_etcds_flags() {
    let (ports, folder) = (Block::claim(), new_folder("like-etcd"));
    let urls: Vec<String> = ports.addresses().map(|address| format!("http://{address}")).collect();
    let all = format!("a={},b={},c={}", urls[0], urls[1], urls[2]);
    let start = |name: &str, number: usize| {
        let data = folder.join(name);
        let flags = ["--name", name, "--initial-cluster", &all, "--listen-client-urls", &urls[number + 3]];
        let flags =
            [&flags[..], &["--snapshot-count=5", "--peer-auto-tls", "--data-dir", data.to_str().unwrap()]]
                .concat();
        Gateway::like_etcd(&flags)
    };
    let members = std::thread::scope(|scope| {
        let starts = ["a", "b", "c"]
            .into_iter()
            .zip(0..)
            .map(|(name, number)| scope.spawn(move || start(name, number)));
        starts.collect::<Vec<_>>().into_iter().map(|one| one.join().unwrap()).collect::<Vec<_>>()
    });
    put(&members[0], "hello", "world", 0).await;
    let mut members = members.into_iter();
    // Its processes end with it, and two of three are a quorum.
    drop(members.next());
    let rest: Vec<_> = members.collect();
    for member in &rest {
        assert_eq!(contents(member).await, [json!(["hello", "world", null])]);
    }
    drop(rest);
    // Processes that still end may write there; nobody is hurt if it stays.
    let _removed = std::fs::remove_dir_all(folder);
}
