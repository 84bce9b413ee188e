//! What an operator uses in an incident: `synod du`, the slow request log and the audit log.

use std::sync::Arc;

use serde_json::{Value, json};
use synod_protocol::cluster::{Limits, tables};
use synod_protocol::command::{BatchBuilder, Call, Command, Operation};
use synod_store::{ApplyObserver, MemoryStorage, StateMachine};
use synod_tests::command;

use super::scene::Scene;
use super::{Process, until};

/// A server with TLS, and the user `ann`, who may use `a/`, `a/x/` and `c/`.
fn start(scene: &Scene, flags: &str) -> Process {
    let roles = tables((1, 1, 1), |_| "@1".into());
    scene.write("c.toml", &format!("name = 'c'\ntls = 'keys'\ngateways = ['@0']\n{roles}"));
    synod(scene, "admin certificates keys");
    synod(scene, "admin certificates keys --user ann");

    let line = format!("--cluster c.toml --data-dir data --new-cluster {flags}");
    let mut server = command("synod-server");
    server.args(line.split_whitespace()).current_dir(&scene.folder);
    let server = Process::start(&mut server, scene.folder.join("log"));
    server.ready();

    synod(scene, "role add r");
    for prefix in ["a/", "a/x/", "c/"] {
        synod(scene, &format!("role grant r read-write {prefix}"));
    }
    synod(scene, "user add ann");
    synod(scene, "user give ann r");
    server
}

fn synod(scene: &Scene, line: &str) -> String {
    let (is_done, output) = scene.run("synod", &format!("--cluster c.toml --deadline-ms 60s {line}"));
    assert!(is_done, "{line}: {output}");
    output
}

/// Ann's request at the gateway.
fn gateway(scene: &Scene, path: &str, more: &str) -> String {
    scene.curl(&format!("--cacert keys/ca.pem --cert keys/ann/client.pem https://@0/{path} {more}")).1
}

/// These fields of each JSON line that has the first of them.
fn fields(text: &str, names: &str) -> Vec<Value> {
    let lines = text.lines().filter_map(|line| line.parse::<Value>().ok());
    let rows = lines.map(|line| Value::from_iter(names.split(' ').map(|name| line[name].clone())));
    rows.filter(|row| !row[0].is_null()).collect()
}

#[test]
fn du_sums_prefixes_of_a_cluster_or_backup_within_the_users_permissions() {
    let Some(scene) = &Scene::new("incident-du", &[]) else { return };
    let server = start(scene, "--log trace --set slow_request_ms=1");
    for put in ["a/x/1 12345", "a/y::1 1", "b/1 12345678901234567", "c/1 1", "/d/1 1", "hidden-key 1"] {
        synod(scene, &format!("put {put}"));
    }
    synod(scene, "backup saved");

    let du =
        |flags: &str, names| Value::from(fields(&synod(scene, &format!("du --output json {flags}")), names));
    let all = json!([["", 6, 57], ["b/", 1, 20], ["a/", 2, 17], ["/d/", 1, 5], ["c/", 1, 4]]);
    for (flags, expected) in [
        ("", all.clone()),
        ("--backup saved", all),
        ("--depth 2 --limit 3", json!([["", 6, 57], ["b/", 1, 20], ["a/", 2, 17], ["a/x/", 1, 10]])),
        ("a/ --separator ::", json!([["a/", 2, 17], ["a/y::", 1, 7]])),
        ("--at 1 --depth 0", json!([["", 1, 10]])),
        ("none", json!([["none", 0, 0]])),
        ("--tls keys/ann", json!([["", 3, 21], ["a/", 2, 17], ["c/", 1, 4]])),
    ] {
        assert_eq!(du(flags, "prefix keys bytes"), expected, "{flags}");
    }
    assert_eq!(du("--largest-keys --limit 2", "key bytes"), json!([["b/1", 20], ["hidden-key", 11]]));
    assert!(!scene.run("synod", "--cluster c.toml --tls keys/ann du b/").0);

    // Without their settings, neither log has a key, whatever the level is.
    until("a slow put", || {
        synod(scene, &format!("put hidden-key {}", "v".repeat(100_000)));
        server.log().contains(r#"slow request operation="put""#)
    });
    server.terminate();
    assert!(!scene.read("log").contains("hidden-key"));
}

#[test]
fn the_audit_log_has_each_change_with_its_user_and_without_its_value() {
    let Some(scene) = &Scene::new("incident-audit", &[]) else { return };
    let server = start(scene, "--log error --set audit_log=true");
    let long = "k".repeat(256);
    synod(scene, r#"--tls keys/ann put a/"\n\xff secret"#);
    gateway(scene, "v3/kv/put", r#"-d {"key":"Yy8x"}"#);
    gateway(scene, "v3/kv/deleterange", r#"-d {"key":"YS8=","range_end":"YTA="}"#);
    for refused in ["put b/1 secret", "put c/1 secret --if-absent", "delete c/2"] {
        assert!(!scene.run("synod", &format!("--cluster c.toml --tls keys/ann {refused}")).0);
    }
    synod(scene, "delete c/1");
    gateway(scene, "v3/lease/grant", r#"-d {"ID":7,"TTL":600}"#);
    synod(scene, &format!("put {long}k secret --lease 7"));
    synod(scene, "lease revoke 7");
    synod(scene, "admin limit --total-bytes 1MiB");
    synod(scene, "lease grant 1s");

    until("the quota", || {
        gateway(scene, "v3/maintenance/status", "-d {}").contains(r#""dbSizeQuota":"1048576""#)
    });
    until("the expiry", || {
        gateway(scene, "metrics", "").contains("\netcd_debugging_server_lease_expired_total 1\n")
    });
    server.terminate();

    let log = scene.read("log");
    let mut lines = fields(&log, "operation revision user key range_end");
    lines.dedup_by(|one, other| one[0] == "auth" && one == other);
    let expected = json!([
        ["auth", 0, null, null, null],
        ["put", 1, "ann", r#"a/"\x0a\xff"#, null],
        ["put", 2, "ann", "c/1", null],
        ["delete_range", 3, "ann", "a/", "a0"],
        ["delete", 4, null, "c/1", null],
        ["lease_grant", 4, "ann", null, null],
        ["put", 5, null, long + r"\...", null],
        ["lease_revoke", 6, null, null, null],
        ["limit", 6, null, null, null],
        ["lease_grant", 6, null, null, null],
        ["lease_expire", 6, null, null, null],
    ]);
    assert_eq!(Value::from(lines), expected);
    assert!(!log.contains("secret"), "{log}");
}

#[test]
fn the_audit_log_has_the_address_of_each_writes_client() {
    let Some(scene) = &Scene::new("incident-audit-client", &[]) else { return };
    let server = start(scene, "--log error --set audit_log=true");
    let etcd = |path: &str, body: &str| gateway(scene, path, &format!("--interface 127.0.0.9 -d {body}"));
    synod(scene, "put c/1 secret");
    etcd("v3/kv/put", r#"{"key":"Yy8y"}"#);
    etcd("v3/kv/deleterange", r#"{"key":"Yy8y"}"#);
    etcd("v3/lease/grant", r#"{"ID":7,"TTL":600}"#);
    etcd("v3/lock/lock", r#"{"name":"Yy9s","lease":7}"#);
    etcd("v3/lease/revoke", r#"{"ID":7}"#);
    synod(scene, "delete c/1");

    // These change nothing, so they must not claim the revision of another client's write.
    etcd("v3/kv/deleterange", r#"{"key":"Yy8y"}"#);
    etcd("v3/kv/put", r#"{"key":"Yi8x"}"#);
    etcd(
        "v3/kv/txn",
        r#"{"compare":[{"key":"Yy8y","version":5}],"success":[{"request_put":{"key":"Yy8y"}}]}"#,
    );
    assert!(!scene.run("synod", "--cluster c.toml delete c/1").0);
    synod(scene, "role remove r");
    server.terminate();

    let log = scene.read("log");
    let mut lines = fields(&log, "client revision method changed_keys");
    let native = lines[0][0].clone();
    assert!(native.as_str().unwrap().starts_with("127.") && native != "127.0.0.9", "{log}");
    lines.retain(|line| line[1] != 0);
    let expected = json!([
        [native, 1, null, true],
        ["127.0.0.9", 2, "Put", true],
        ["127.0.0.9", 3, "DeleteRange", true],
        ["127.0.0.9", 3, "LeaseGrant", false],
        ["127.0.0.9", 4, "Lock", true],
        ["127.0.0.9", 5, "LeaseRevoke", true],
        [native, 6, null, true],
        [native, 6, null, false],
    ]);
    assert_eq!(Value::from(lines), expected, "{log}");
}

#[test]
fn the_audit_log_describes_changes_of_users_and_roles_without_secrets() {
    let Some(scene) = &Scene::new("incident-audit-auth", &[]) else { return };
    let server = start(scene, "--log error --set audit_log=true");
    let as_operator = |path: &str, body: &str| {
        scene
            .curl(&format!("--cacert keys/ca.pem --cert keys/client.pem https://@0/v3/auth/{path} -d {body}"))
    };
    as_operator("user/add", r#"{"name":"bob","password":"secret"}"#);
    as_operator("user/changepw", r#"{"name":"bob","password":"secret2"}"#);
    server.terminate();

    let log = scene.read("log");
    let lines = fields(&log, "change target_user role permission permission_key permission_range_end");
    let expected = json!([
        ["role_add", null, "r", null, null, null],
        ["role_grant_permission", null, "r", "read-write", "a/", "a0"],
        ["role_grant_permission", null, "r", "read-write", "a/x/", "a/x0"],
        ["role_grant_permission", null, "r", "read-write", "c/", "c0"],
        ["user_add", "ann", null, null, null, null],
        ["user_grant_role", "ann", "r", null, null, null],
        ["user_add", "bob", null, null, null, null],
        ["password_set", "bob", null, null, null, null],
    ]);
    assert_eq!(Value::from(lines), expected, "{log}");
    assert!(!log.contains("secret") && !log.contains('$'), "{log}");
}

#[test]
fn s9_a_retried_write_has_one_audit_line() {
    struct Auditor;
    impl ApplyObserver for Auditor {
        fn audits(&self) -> bool {
            true
        }
    }

    let Some(scene) = &Scene::new("incident-retry", &[]) else { return };
    let file = Arc::new(std::fs::File::create(scene.folder.join("log")).unwrap());
    let log = tracing_subscriber::fmt().json().flatten_event(true).with_writer(file).finish();
    let _logging = tracing::subscriber::set_default(log);

    let mut machine = StateMachine::new(Limits::default(), MemoryStorage::seeded(1));
    let mut apply = |command| {
        let mut batch = BatchBuilder::default();
        batch.push(&command);
        machine.apply_observed(machine.applied().next(), &batch.finish().0, &mut Auditor)
    };
    let session = apply(Command::Open { nonce: 1 }).opened[0].session.unwrap();
    for sequence in [1, 2, 1] {
        apply(Command::Call(Call {
            session,
            sequence,
            lowest: 1,
            operation: Operation::Put { key: b"k", value: b"v" },
        }));
    }
    assert_eq!(fields(&scene.read("log"), "revision"), [json!([1]), json!([2])]);
}

#[test]
fn a_slow_list_has_one_line_for_all_its_pages_and_a_watch_has_none() {
    let Some(scene) = &Scene::new("incident-slow", &[]) else { return };
    let settings = "--set slow_request_ms=1 --set slow_request_keys=true --set chunk_bytes=65536";
    let server = start(scene, &format!("--log-format json {settings}"));
    let line =
        |key| format!("{}\n", json!({ "key": format!("a/{key:02}"), "value": "secret".repeat(10_000) }));
    scene.write("keys.json", &String::from_iter((0..100).map(line)));
    synod(scene, "import keys.json");

    synod(scene, "--tls keys/ann list a/ --output raw");
    gateway(scene, "v3/kv/range", r#"-o listed -d {"key":"YS8=","range_end":"YTA="}"#);
    gateway(scene, "v3/watch", r#"-m 0.5 -d {"create_request":{"key":"YS8="}}"#);
    server.terminate();

    let log = scene.read("log");
    let expected = [
        json!(["ann", "list", "127.0.0.1", "a/", "a0", 6_000_400]),
        json!(["ann", "Range", "127.0.0.1", "a/", "a0", scene.read("listed").len()]),
    ];
    assert_eq!(fields(&log, "user operation client key range_end response_bytes"), expected);
    assert!(!log.contains("secret"), "{log}");
}

#[test]
fn a_slow_write_has_one_line_whether_or_not_it_commits() {
    let Some(scene) = &Scene::new("incident-writes", &[]) else { return };
    let roles = tables((1, 1, 1), |node| if node.to_string() == "p1" { "@2" } else { "@1" }.into());
    scene.write("c.toml", &format!("name = 'c'\n{}", roles.replacen("@1", "@0", 1)));
    let start = |role: &str, flags: &str| {
        let mut daemon = command(&format!("synod-{role}"));
        daemon.args(format!("--cluster c.toml --id 1 {flags}").split_whitespace()).current_dir(&scene.folder);
        Process::start(&mut daemon, scene.folder.join(format!("{role}.log")))
    };
    let _acceptor = start("acceptor", "--data-dir a");
    let learner = start("learner", "--data-dir l --log-format json --set slow_request_keys=true");
    until("the cluster", || scene.run("synod", "--cluster c.toml admin form").0);

    until("a line for a put without a leader", || {
        assert!(!scene.run("synod", "--cluster c.toml --deadline-ms 700 put lost secret").0);
        fields(&learner.log(), "key operation").contains(&json!(["lost", "put"]))
    });

    let mut put = command("synod");
    put.args("--cluster c.toml --deadline-ms 60s put late secret".split(' ')).current_dir(&scene.folder);
    let mut waiting = put.spawn().unwrap();
    assert!(!scene.run("synod", "--cluster c.toml --deadline-ms 3s delete lost").0);
    let _proposer = start("proposer", "");
    assert!(waiting.wait().unwrap().success());
    until("a line for the late put", || learner.log().contains(r#""key":"late""#));
    learner.terminate();

    let log = scene.read("learner.log");
    assert_eq!(log.matches(r#""key":"late""#).count(), 1, "{log}");
    assert!(!log.contains("secret"), "{log}");
}
