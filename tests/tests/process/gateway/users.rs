//! Users with certificates, and users who log in at gateways: each does what its roles may, and
//! nothing else.

use std::process::Output;

use serde_json::{Value, json};
use synod_client::{Client, KeyRange, Options};
use synod_protocol::Cluster;
use synod_protocol::cluster::{OpenPort, Protection};
use synod_tests::{Daemons, command};

use super::program::Gateway;
use crate::command::synod;

/// What no log, metric or page may show.
const SECRETS: [&str; 3] = ["open sesame", "$argon2", "a secret value"];

fn hex(name: &str) -> String {
    name.bytes().map(|byte| format!("{byte:02x}")).collect()
}

fn text(output: &Output) -> String {
    String::from_utf8([&output.stdout[..], &output.stderr].concat()).unwrap()
}

/// Runs `synod` as the cluster's operator. It must work.
pub(super) async fn operate(daemons: &Daemons, arguments: &[&str], input: &str) -> String {
    let output = synod(&daemons.file, arguments, input.as_bytes()).await;
    assert!(output.status.success(), "{arguments:?}: {}", text(&output));
    text(&output)
}

/// User app may read `config/`, and read and write `own/`.
async fn with_a_user(daemons: &Daemons) {
    for arguments in [
        &["put", "config/a", "1"][..],
        &["put", "other", "a secret value"],
        &["role", "add", "r"],
        &["role", "grant", "r", "read", "config/"],
        &["role", "grant", "r", "read-write", "own/"],
        &["user", "add", "app", "--password"],
        &["user", "give", "app", "r"],
    ] {
        operate(daemons, arguments, "open sesame\n").await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a7_a_certificate_lets_a_user_do_what_its_roles_may() {
    let mut daemons = Daemons::prepare("user-certificate", (1, 1, 1), "");
    daemons.encrypt();
    daemons.bring_up().await;
    with_a_user(&daemons).await;
    let keys = daemons.folder.join("keys");
    let made =
        operate(&daemons, &["admin", "certificates", keys.to_str().unwrap(), "--user", "app"], "").await;
    assert!(made.contains("keys/app"), "{made}");
    let own = keys.join("app");
    let run = async |arguments: &[&str]| {
        let arguments = [&["--tls", own.to_str().unwrap()], arguments].concat();
        let output = synod(&daemons.file, &arguments, b"").await;
        (output.status.code(), text(&output))
    };
    let backup = daemons.folder.join("a.backup");
    for (arguments, expected) in [
        (&["get", "config/a"][..], Ok("1")),
        (&["put", "own/a", "mine"], Ok("ok")),
        (&["list", "own/"], Ok("mine")),
        (&["user", "list"], Ok("app\tr")),
        (&["role", "list"], Ok("r\tread config/, read-write own/")),
        (&["status"], Ok("leading")),
        (&["explain", "1"], Ok("slot 1")),
        (&["get", "other"], Err("permission denied")),
        (&["put", "config/a", "2"], Err("permission denied")),
        (&["delete", "other"], Err("permission denied")),
        (&["list"], Err("permission denied")),
        (&["watch", "other"], Err("permission denied")),
        (&["txn", "if absent other", "then put own/b 1"], Err("permission denied")),
        (&["user", "give", "app", "root"], Err("permission denied")),
        (&["compact", "1"], Err("permission denied")),
        (&["backup", backup.to_str().unwrap()], Err("client.pem")),
        (&["admin", "form"], Err("client.pem")),
    ] {
        let (code, printed) = run(arguments).await;
        let (right, words) = match expected {
            Ok(words) => (0, words),
            Err(words) => (1, words),
        };
        assert!(code == Some(right) && printed.contains(words), "{arguments:?}: {code:?} {printed}");
        assert!(!printed.contains(SECRETS[2]), "{arguments:?}: {printed}");
    }

    // A right that is taken away counts at once, also for a watch that has begun.
    let cluster = Cluster { protection: Protection::Tls(own.clone()), ..daemons.cluster.clone() };
    let client = Client::connect(cluster, Options::default());
    let mut watch = client.watch(KeyRange::prefix("config/"));
    watch.begin().await.unwrap();
    operate(&daemons, &["role", "revoke", "r", "config/"], "").await;
    operate(&daemons, &["put", "config/a", "a secret value"], "").await;
    let ended = watch.next().await.unwrap_err().to_string();
    assert!(ended.contains("permission denied"), "{ended}");

    // Users are in a backup.
    operate(&daemons, &["backup", backup.to_str().unwrap()], "").await;
    let before = operate(&daemons, &["user", "list"], "").await;
    let other = Daemons::formed("users-restored", (1, 1, 1)).await;
    operate(&other, &["restore", backup.to_str().unwrap()], "").await;
    assert_eq!(operate(&other, &["user", "list"], "").await, before);
}

#[tokio::test(flavor = "multi_thread")]
async fn a7_a_login_counts_at_every_gateway_and_shows_nowhere() {
    let mut daemons = Daemons::prepare("user-logins", (1, 1, 1), "");
    daemons.bring_up().await;
    with_a_user(&daemons).await;
    for arguments in [
        &["user", "add", "root", "--password"][..],
        &["user", "give", "root", "root"],
        &["user", "login", "on"],
    ] {
        operate(&daemons, arguments, "open sesame\n").await;
    }
    let [one, other] = [Gateway::start(&daemons.file), Gateway::start(&daemons.file)];
    let login = one.ask("auth/authenticate", json!({ "name": "app", "password": "open sesame" })).await;
    let token = login["token"].as_str().unwrap_or_else(|| panic!("{login}"));
    for gateway in [&one, &other] {
        let get =
            async |token: &str, key: &str| gateway.ask_as(token, "kv/range", json!({ "key": key })).await;
        assert_eq!(get(token, "config/a").await["count"], "1");
        assert_eq!(get(token, "other").await["code"], 7);
        assert_ne!(get("", "config/a").await["code"], Value::Null);
        assert_eq!(get(&format!("Bearer {token}"), "config/a").await["count"], "1");
        for call in ["cluster/member/list", "maintenance/status"] {
            assert_eq!(gateway.ask(call, json!({})).await["code"], 3);
            assert_eq!(gateway.ask_as(token, call, json!({})).await["code"], Value::Null);
        }
        assert_eq!(gateway.ask_as(token, "kv/compaction", json!({ "revision": 2 })).await["code"], 7);
        let forged = token.replacen(&hex("app"), &hex("root"), 1);
        assert_ne!(forged, token);
        assert_eq!(get(&forged, "other").await["code"], 16, "somebody else's name with the same seal");
    }
    let logs: String = daemons.nodes().into_iter().map(|node| daemons.log(node)).collect();
    assert!(logs.contains("changed users, roles or authentication"), "{logs}");
    for secret in SECRETS.into_iter().chain([token]) {
        assert!(!logs.contains(secret), "{secret:?} is in a log");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a7_the_name_of_a_removed_user_gets_certificates_only_with_a_flag() {
    let mut daemons = Daemons::prepare("user-name", (1, 1, 1), "[settings]\ninitial_cluster_version = 6");
    daemons.encrypt();
    daemons.start_all();
    operate(&daemons, &["admin", "form"], "").await;
    with_a_user(&daemons).await;
    let keys = daemons.folder.join("keys");
    operate(&daemons, &["admin", "certificates", keys.to_str().unwrap(), "--user", "app"], "").await;
    let own = keys.join("app");
    let as_app = async |arguments: &[&str]| {
        text(&synod(&daemons.file, &[&["--tls", own.to_str().unwrap()], arguments].concat(), b"").await)
    };
    let is_denied = async |arguments: &[&str]| as_app(arguments).await.contains("permission denied");

    // At version 6, only the command's own check keeps a writer from compacting.
    assert!(is_denied(&["compact", "1"]).await);
    let removed = operate(&daemons, &["user", "remove", "app"], "").await;
    assert!(removed.contains("can't protect the name"), "{removed}");

    for arguments in [&["admin", "upgrade"][..], &["user", "add", "app"], &["user", "remove", "app"]] {
        assert!(!operate(&daemons, arguments, "").await.contains("can't protect"), "{arguments:?}");
    }
    let refused = synod(&daemons.file, &["user", "add", "app"], b"").await;
    assert!(!refused.status.success() && text(&refused).contains("--reuse-name"), "{}", text(&refused));

    operate(&daemons, &["user", "add", "app", "--password"], "open sesame\n").await;
    operate(&daemons, &["user", "give", "app", "r"], "").await;
    assert!(is_denied(&["get", "config/a"]).await);
    operate(&daemons, &["user", "add", "app", "--reuse-name"], "").await;
    assert!(as_app(&["get", "config/a"]).await.starts_with('1'));
}

#[tokio::test(flavor = "multi_thread")]
async fn a7_without_tls_authentication_needs_consent_and_gets_a_warning() {
    let daemons = Daemons::formed("open-port", (1, 1, 1)).await;
    operate(&daemons, &["user", "add", "root", "--password"], "open sesame\n").await;
    operate(&daemons, &["user", "give", "root", "root"], "").await;
    let by_default = |program: &str, arguments: &[&str]| {
        let mut command = command(program);
        command.env_remove(OpenPort::VARIABLE).args(arguments).arg("--cluster").arg(&daemons.file);
        command
    };
    let gateway = Gateway::spawn(&mut by_default("synod-gateway", &["--listen", "127.0.0.1:0"]));
    let login_on = || by_default("synod", &["user", "login", "on"]).output().unwrap();
    let is_warned =
        async || operate(&daemons, &["status", "--check", "--wait", "1m"], "").await.contains("own port");

    let refused = gateway.ask("auth/enable", json!({})).await;
    assert!(refused["code"] == 9 && refused.to_string().contains(OpenPort::VARIABLE), "{refused}");
    let refused = login_on();
    assert!(!refused.status.success() && text(&refused).contains(OpenPort::VARIABLE), "{}", text(&refused));
    assert!(!is_warned().await);

    // Once it is enabled, a script may enable it again without the variable.
    operate(&daemons, &["user", "login", "on"], "").await;
    assert!(is_warned().await);
    assert!(login_on().status.success());
    let login = gateway.ask("auth/authenticate", json!({ "name": "root", "password": "open sesame" })).await;
    let again = gateway.ask_as(login["token"].as_str().unwrap(), "auth/enable", json!({})).await;
    assert_eq!(again["code"], Value::Null, "{again}");
}
