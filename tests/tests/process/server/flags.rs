//! The effect of each obeyed flag of etcd's, on and off.

use std::collections::BTreeSet;
use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt;
use std::thread::sleep;
use std::time::Duration;

use serde_json::{Value, json};
use synod_server::like_etcd::flag_table::{TABLE, Treatment};

use super::scene::{CA, HOST, HTTPS, LEAF, Scene, showing};
use super::{Process, until};

const KEY: &str = r#"{"key":"aw=="}"#;
const PEER_FILES: &str = "--peer-cert-file host.crt --peer-key-file host.key --peer-trusted-ca-file ca.crt";

/// Makes a test of each function, which must start members with and without each of its flags.
macro_rules! effects {
    ($($test:ident: $flags:literal,)*) => {
        const TESTED: &[&str] = &[$($flags),*];
        mod effect_of {
            $(#[test]
            fn $test() {
                super::check(stringify!($test), $flags, super::$test);
            })*
        }
    };
}

effects! {
    names: "name data-dir advertise-client-urls initial-advertise-peer-urls initial-cluster-token",
    other_sources: "config-file version",
    ports: "listen-client-urls listen-client-http-urls listen-metrics-urls listen-peer-urls",
    membership: "initial-cluster initial-cluster-state force-new-cluster",
    limits: "max-learners max-txn-ops max-request-bytes quota-backend-bytes",
    server_certificates: "cert-file key-file auto-tls",
    client_certificates: "trusted-ca-file client-crl-file client-cert-allowed-hostname client-cert-auth",
    algorithms: "tls-min-version tls-max-version cipher-suites",
    peer_tls: "peer-cert-file peer-key-file peer-trusted-ca-file peer-client-cert-auth peer-auto-tls",
    peer_names: "peer-crl-file peer-cert-allowed-cn peer-cert-allowed-hostname peer-skip-client-san-verification",
    dialing_certificates: "peer-client-cert-file peer-client-key-file",
    web_rules: "host-whitelist cors enable-grpc-gateway",
    tokens: "auth-token auth-token-ttl",
    elections: "election-timeout",
    connections: "grpc-keepalive-interval grpc-keepalive-timeout max-concurrent-streams",
    compaction: "auto-compaction-mode auto-compaction-retention",
    progress: "watch-progress-notify-interval",
    logs: "log-level log-format log-outputs log-output",
    slow_requests: "warning-apply-duration warning-unary-request-duration",
    rotation: "enable-log-rotation log-rotation-config-json",
}

fn check(name: &str, flags: &str, test: fn(&Scene)) {
    let Some(scene) = Scene::new(&format!("flags-{name}"), &[]) else { return };
    test(&scene);
    for flag in flags.split(' ').map(|flag| format!("--{flag}")) {
        let has_it = |start: &String| start.split([' ', '=']).any(|word| word == flag);
        assert_eq!(
            BTreeSet::from_iter(scene.starts.borrow().iter().map(has_it)).len(),
            2,
            "{flag} wasn't on and off"
        );
    }
}

#[test]
fn each_obeyed_flag_has_a_test() {
    let obeyed = TABLE.iter().filter(|row| row.treatment == Treatment::Obeyed).flat_map(|row| row.names());
    assert_eq!(BTreeSet::from_iter(obeyed), TESTED.iter().flat_map(|flags| flags.split(' ')).collect());
}

#[test]
fn each_flag_of_the_installed_etcd_has_a_row() {
    let Some(scene) = Scene::new("flags-of-etcd", &["etcd"]) else { return };
    let ours = scene.run("synod-server", "--like-etcd --help").1;
    let theirs = scene.run("etcd", "--help").1.replace("experimental-", "");
    let flags =
        Vec::from_iter(theirs.lines().filter_map(|line| line.strip_prefix("  --")?.split(' ').next()));
    assert!(flags.len() > 50, "{theirs}");
    assert_eq!(flags.iter().find(|flag| !ours.contains(&format!("--{flag}\n"))), None);
}

fn members(scene: &Scene) -> Vec<Value> {
    scene.call("cluster/member/list", "{}")["members"].as_array().unwrap().clone()
}

fn refusal(scene: &Scene, flags: &str) -> String {
    let mut member = scene.launch("refused", flags);
    assert_ne!(member.exit_code(), Some(0));
    member.log()
}

fn names(scene: &Scene) {
    let flags =
        "--name n --data-dir d --advertise-client-urls http://@7 --initial-advertise-peer-urls http://@8";
    let [off, on] = scene.both("", flags, |_| {
        let own = &members(scene)[0];
        let is = |field: &str, url| own[field][0] == scene.expand(url);
        [
            own["name"] == "n",
            scene.folder.join("d/member").exists(),
            is("clientURLs", "http://@7"),
            is("peerURLs", "http://@8"),
        ]
    });
    assert_eq!([off, on], [[false; 4], [true; 4]]);
    let ids = ["", "--initial-cluster-token etcd-cluster", "--initial-cluster-token other"].map(|flags| {
        let _member = scene.start(flags);
        members(scene)[0]["ID"].clone()
    });
    assert!(ids[0] == ids[1] && ids[0] != ids[2]);
}

fn other_sources(scene: &Scene) {
    scene.write(
        "etcd.yml",
        "Name: filed\nlisten-client-URLs: http://@0\nlisten-peer-urls: http://127.0.0.1:0",
    );
    assert_eq!(
        scene.both("", "--config-file etcd.yml", |_| members(scene)[0]["name"].clone()),
        ["m", "filed"]
    );
    let mut asked = scene.launch("v", "--version");
    assert!(asked.exit_code() == Some(0) && asked.log().starts_with("etcd Version"));
}

fn ports(scene: &Scene) {
    let flags = "--listen-client-urls http://@1,unix://socket:0 --listen-client-http-urls http://@2 \
                 --listen-metrics-urls http://@3 --listen-peer-urls http://@4";
    let seen = scene.both("", flags, |_| {
        let serves = |url: String| {
            let json = scene.curl(&format!("-d {KEY} {url}/v3/kv/range")).0;
            let kinds =
                [(scene.answers(&url), "probe"), (json, "+json"), (scene.range(&url) == Some(0), "+grpc")];
            String::from_iter(kinds.iter().filter(|(is_served, _)| *is_served).map(|(_, kind)| *kind))
        };
        [0, 1, 2, 3, 4].map(|port| serves(format!("http://@{port}")))
    });
    assert_eq!(
        seen,
        [["probe+json+grpc", "", "", "", ""], ["", "probe+grpc", "probe+json", "probe", "probe"]]
    );
    fs::create_dir(scene.folder.join("by-umask")).unwrap();
    let mode = |file| scene.folder.join(file).metadata().unwrap().permissions().mode() & 0o777;
    assert_eq!(mode("socket:0"), mode("by-umask"));
}

/// The founders `a` at `@0`, and `b`.
fn pair(scene: &Scene, flags: &str) -> [Process; 2] {
    [("a", 0, 5), ("b", 1, 6)].map(|(name, clients, peers)| {
        let urls = format!("--listen-client-urls http://@{clients} --listen-peer-urls http://@{peers}");
        scene.launch(name, &format!("--initial-cluster a=http://@5,b=http://@6 {urls} {flags}"))
    })
}

fn membership(scene: &Scene) {
    let both = pair(scene, "");
    both.iter().for_each(Process::ready);
    assert!(members(scene).len() == 2 && scene.call("kv/put", KEY).is_object());
    let joins = "--initial-cluster a=http://@5,refused=http://@7 --initial-cluster-state existing";
    assert!(refusal(scene, joins).contains("the cluster has no member at"));
    drop(both);
    let alone = scene.launch("a", "--listen-peer-urls http://@5 --force-new-cluster");
    alone.ready();
    assert_eq!(members(scene).len(), 1);
}

fn limits(scene: &Scene) {
    let flags = "--max-learners 2 --max-txn-ops 1 --max-request-bytes 3000000 --quota-backend-bytes 2500000";
    let seen = scene.both("", flags, |_| {
        let takes = |path, body: Value| scene.call(path, &body.to_string()).is_object();
        let put = |key, thirds| takes("kv/put", json!({"key": key, "value": "AAAA".repeat(thirds)}));
        let add = |url| takes("cluster/member/add", json!({"peerURLs": [url], "isLearner": true}));
        let range = json!({"request_range": {"key": "aw=="}});
        [
            takes("kv/txn", json!({"success": [range, range]})),
            put("aw==", 600_000),
            ["YQ==", "Yg==", "Yw=="].iter().all(|key| put(key, 400_000)),
            add("http://@7") && add("http://@8"),
        ]
    });
    assert_eq!(seen, [[true, false, true, false], [false, true, false, true]]);
}

fn server_certificates(scene: &Scene) {
    assert!(refusal(scene, "--listen-client-urls https://@0").contains("needs --cert-file"));
    let look = |_: &Process| ["https://@0 -k", "https://@0", "http://@0"].map(|url| scene.answers(url));
    assert_eq!(
        scene.both("--listen-client-urls https://@0 --auto-tls", HTTPS, look),
        [[true, false, false], [true, true, false]]
    );
}

fn client_certificates(scene: &Scene) {
    scene.issue("revoked", "ca", "/CN=revoked", HOST);
    scene.issue("root", "ca", "/CN=root", "subjectAltName=DNS:elsewhere.example");
    scene.revoke("revoked");
    let callers = ["host", "revoked", "root"].map(|name| showing("https://@0", name));
    let trusting = format!("{HTTPS} --trusted-ca-file ca.crt --listen-peer-urls http://@1");
    let look = |_: &Process| {
        [
            scene.answers("https://@0"),
            scene.run("synod", "--endpoints @1 put a b --deadline-ms 30s").0,
            scene.curl("http://@1/metrics").0,
        ]
    };
    assert_eq!(
        scene.both(&format!("{HTTPS} --listen-peer-urls http://@1"), &trusting, look),
        [[true; 3], [false; 3]]
    );
    let flags = "--client-crl-file crl --client-cert-allowed-hostname 127.0.0.1";
    assert_eq!(
        scene.both(&trusting, flags, |_| callers.each_ref().map(|url| scene.answers(url))),
        [[true; 3], [true, false, false]]
    );
    let seen = scene.both(&trusting, "--client-cert-auth", |_| {
        scene.switch_logins_on(&callers[0]);
        scene.range(&callers[2])
    });
    assert_eq!(seen, [Some(3), Some(0)], "A7: whom a common name makes the user");
}

fn algorithms(scene: &Scene) {
    let suite = |name| format!("--tls-max 1.2 --ciphers ECDHE-ECDSA-{name}");
    let clients = ["--tlsv1.3".into(), suite("AES128-GCM-SHA256"), suite("AES256-GCM-SHA384")];
    for (flags, expected) in [
        ("--tls-min-version TLS1.3", [true, false, false]),
        ("--tls-max-version TLS1.2", [false, true, true]),
        ("--cipher-suites TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384", [true, false, true]),
    ] {
        let _member = scene.start(&format!("{HTTPS} {flags}"));
        assert_eq!(
            clients.each_ref().map(|more| scene.answers(&format!("https://@0 {more}"))),
            expected,
            "{flags}"
        );
    }
}

fn peer_tls(scene: &Scene) {
    scene.issue("stranger", "stranger", "/CN=stranger", HOST);
    let callers = [showing("https://@1", "host"), showing("https://@1 -k", "stranger")];
    for (flags, expected) in [
        ("", [false, false]),
        (PEER_FILES, [true, false]),
        ("--peer-auto-tls", [false, true]),
        ("--peer-auto-tls --peer-client-cert-auth", [false, false]),
    ] {
        let _member = scene.start(&format!("--listen-peer-urls http://@1 {flags}"));
        assert_eq!(callers.each_ref().map(|url| scene.answers(url)), expected, "{flags}");
    }
}

fn peer_names(scene: &Scene) {
    scene.issue("other", "ca", "/CN=other", &format!("{HOST},DNS:*.etcd.example"));
    scene.issue("hostless", "ca", "/CN=host", LEAF);
    scene.issue("far", "ca", "/CN=host", "subjectAltName=IP:192.0.2.1");
    scene.revoke("other");
    for (flags, expected) in [
        ("", [true, true, false, false]),
        ("--peer-crl-file crl", [true, false, false, false]),
        ("--peer-cert-allowed-cn host", [true, false, true, false]),
        ("--peer-cert-allowed-hostname *.etcd.example", [false, true, false, false]),
        ("--peer-skip-client-san-verification", [true; 4]),
    ] {
        let _member = scene.start(&format!("--listen-peer-urls https://@1 {PEER_FILES} {flags}"));
        let seen =
            ["host", "other", "hostless", "far"].map(|name| scene.answers(&showing("https://@1", name)));
        assert_eq!(seen, expected, "{flags}");
    }
}

fn dialing_certificates(scene: &Scene) {
    scene.issue("host", "ca", "/CN=peer", &format!("{HOST} extendedKeyUsage=serverAuth"));
    let own = format!("{PEER_FILES} --peer-client-cert-file caller.crt --peer-client-key-file caller.key");
    for (flags, extensions, words) in [
        (PEER_FILES, LEAF, "lacks clientAuth"),
        (&own, CA, "CA:TRUE"),
        (&own, LEAF, "can't distinguish it from a client's"),
    ] {
        scene.issue("caller", "ca", "/CN=peer", extensions);
        let said = refusal(scene, &format!("--initial-cluster refused=https://@5,b=https://@6 {flags}"));
        assert!(said.contains(words), "{said}");
    }
    pair(scene, &format!("{own} --peer-cert-allowed-cn peer")).iter().for_each(Process::ready);
}

fn web_rules(scene: &Scene) {
    let seen = scene.both(
        "",
        "--host-whitelist localhost,own.example --cors http://page.example --enable-grpc-gateway=false",
        |_| {
            let get = |more: &str| scene.curl(&format!("http://@0/health {more}"));
            let from = |page| get(&format!("-H Host:localhost -H Origin:{page}")).1.contains("allow-origin");
            assert!(scene.range("http://@0") == Some(0) && !from("http://other.example"));
            let json = scene.curl(&format!("-H Host:localhost -d {KEY} http://@0/v3/kv/range")).0;
            [get("").0, get("-H Host:own.example").0, from("http://page.example"), json]
        },
    );
    assert_eq!(seen, [[true, false, false, true], [false, true, true, false]]);
}

fn tokens(scene: &Scene) {
    for (flags, lasts) in [("", true), ("--auth-token-ttl 1", false), ("--auth-token jwt,ttl=1s", false)] {
        let _member = scene.start(flags);
        scene.switch_logins_on("http://@0");
        let token = scene.call("auth/authenticate", r#"{"name":"root","password":"w"}"#)["token"].take();
        sleep(Duration::from_millis(2_100));
        assert_eq!(
            scene.range(&format!("http://@0 -H token:{}", token.as_str().unwrap())) == Some(0),
            lasts,
            "{flags}"
        );
    }
}

/// In virtual time, `an_election_waits_as_long_as_its_flag_says` sees the time pass.
fn elections(scene: &Scene) {
    let seen = scene.both("", "--election-timeout 10", |member| {
        member.wait_for("listening");
        member.log().contains("election_timeout_ms = 50")
    });
    assert_eq!(seen, [false, true]);
}

/// What a client gets that only greets, and whether the member hangs up within this time.
fn stay_silent(scene: &Scene, time: Duration) -> (Vec<u8>, bool) {
    let mut socket = TcpStream::connect(scene.expand("@0")).unwrap();
    socket.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0\0\0\0\x04\x01\0\0\0\0").unwrap();
    socket.set_read_timeout(Some(time)).unwrap();
    let mut bytes = Vec::new();
    let is_closed = socket.read_to_end(&mut bytes).is_ok();
    (bytes, is_closed)
}

fn connections(scene: &Scene) {
    let flags = "--grpc-keepalive-interval 1s --grpc-keepalive-timeout 1s --max-concurrent-streams 7";
    for (flags, time, expected) in
        [("", Duration::from_secs(3), false), (flags, Duration::from_secs(15), true)]
    {
        let _member = scene.start(flags);
        let (bytes, is_closed) = stay_silent(scene, time);
        let has = |part: &[u8]| bytes.windows(part.len()).any(|window| window == part);
        assert_eq!(
            [has(b"\0\x03\0\0\0\x07"), has(b"\0\0\x08\x06\0"), is_closed],
            [expected; 3],
            "limit, ping, end"
        );
    }
}

fn compaction(scene: &Scene) {
    let has_first = || scene.call("kv/range", r#"{"key":"aw==","revision":2}"#).is_object();
    for flags in ["", "--auto-compaction-retention 1s"] {
        let _member = scene.start(flags);
        (0..3).for_each(|_| drop(scene.call("kv/put", KEY)));
        sleep(Duration::from_secs(2));
        until("the flag's history", || has_first() == flags.is_empty());
    }
    // In virtual time, `a_retention_of_revisions_keeps_that_many` sees its five minutes pass.
    assert!(
        refusal(scene, "--auto-compaction-retention 1s --auto-compaction-mode revision")
            .contains("needs a number of revisions")
    );
}

fn progress(scene: &Scene) {
    for (flags, is_notified) in [("", true), ("--watch-progress-notify-interval 1h", false)] {
        let _member = scene.start(flags);
        let watch =
            r#"-N -m 7 -d {"create_request":{"key":"aw==","progress_notify":true}} http://@0/v3/watch"#;
        until("the flag's notifications", || {
            scene.curl(watch).1.matches("result").count() == 1 + usize::from(is_notified)
        });
    }
}

fn logs(scene: &Scene) {
    let log = |flags: &str| {
        scene.start(&format!("--enable-v2 {flags}")).terminate();
        scene.read("m.log")
    };
    assert!(log("").contains("INFO"));
    let few = log("--log-level warn --log-format json");
    assert!(
        !few.contains("INFO")
            && few.contains(r#""level":"WARN","message":"a setting may not have the intended effect""#)
            && few.contains(r#""reason":"ignoring the unsupported flag --enable-v2"#),
        "{few}"
    );
    assert!(
        !log("--log-outputs one,two").contains("INFO") && log("--log-output three,stdout").contains("INFO")
    );
    assert!(["one", "two", "three"].iter().all(|file| scene.read(file).contains("INFO")));
    assert!(log("--log-outputs none/file").contains("because none/file cannot be opened"));

    let json = format!("{HTTPS} --log-format json");
    let member = scene.start(&format!("{json} --log-outputs stderr,json.log"));
    scene.switch_logins_on("https://@0");
    assert_ne!(scene.range("https://@0"), Some(0));
    assert_ne!(scene.grpc("https://@0", "Auth/Authenticate", "\n\x04root\x12\x01x"), Some(0));
    assert!(!scene.answers("http://@0"));
    assert_eq!(scene.launch("twin", &format!("{json} --log-outputs twin.json")).exit_code(), Some(1));
    member.terminate();

    assert_eq!(scene.read("m.log"), scene.read("json.log"));
    assert_eq!(scene.read("twin.log"), "");
    let all = scene.read("json.log") + &scene.read("twin.json");
    let parse = |line: &str| line.parse::<Value>().expect(line);
    for (level, words) in [
        ("INFO", "ready to serve"),
        ("WARN", "denied Range"),
        ("WARN", "because of a wrong password"),
        ("WARN", "refused a connection"),
        ("ERROR", "cannot listen"),
    ] {
        let says = |line: &Value| line["level"] == level && line["message"].to_string().contains(words);
        assert!(all.lines().map(parse).filter(says).count() > 0, "no {words:?} in {all}");
    }
    assert!(few.lines().map(parse).all(|line| line.is_object()));
}

fn slow_requests(scene: &Scene) {
    // Hashing a password takes more than a millisecond.
    let log = |flags: &str| {
        let member = scene.start(flags);
        scene.switch_logins_on("http://@0");
        member.terminate();
        scene.read("m.log")
    };
    let line = r#"slow request operation="UserAdd" client=127.0.0.1"#;
    assert!(!log("--warning-apply-duration 1h").contains(line));
    assert!(log("--warning-unary-request-duration 1us --log-level warn").contains(line));
    assert!(
        log("--experimental-warning-apply-duration 1ms --warning-unary-request-duration 1h").contains(line)
    );
}

fn rotation(scene: &Scene) {
    let others = ["x-2020-01-01T00-00-00.000.log", "x-2021-01-01T00-00-00.000.log", "x-own.log"];
    others.iter().for_each(|file| scene.write(file, "kept"));
    scene.write("x.log", &"x".repeat(1 << 20));
    let small = r#"--log-rotation-config-json {"maxsize":1,"maxbackups":2}"#;
    for (flags, rotates) in
        [("--enable-log-rotation", false), (small, false), (&format!("--enable-log-rotation {small}"), true)]
    {
        scene.start(&format!("--log-outputs x.log {flags}")).terminate();
        assert_eq!(scene.read("x.log").starts_with('x'), !rotates, "{flags}");
        assert_eq!(others.map(|file| scene.read(file) == "kept"), [!rotates, true, true]);
    }
}

#[test]
fn log_files_are_private_unless_they_are_shared_with_a_group() {
    use std::os::unix::fs::PermissionsExt;

    let Some(scene) = Scene::new("flags-private-logs", &[]) else { return };
    for (file, mode) in [("public", 0o644), ("shared", 0o640), ("linked", 0o644)] {
        scene.write(file, "");
        fs::set_permissions(scene.folder.join(file), fs::Permissions::from_mode(mode)).unwrap();
    }
    std::os::unix::fs::symlink("linked", scene.folder.join("link")).unwrap();
    scene.start("--log-outputs stderr,new,public,shared,link").terminate();
    let mode = |file| scene.folder.join(file).metadata().unwrap().permissions().mode() & 0o777;
    assert_eq!(["new", "public", "shared", "linked"].map(mode), [0o600, 0o600, 0o640, 0o600]);
}

#[test]
fn a_quota_that_the_flags_will_replace_causes_a_warning() {
    let Some(scene) = Scene::new("flags-quota-warning", &[]) else { return };
    let warned = scene.both("--listen-peer-urls http://@1", "--quota-backend-bytes 2500000", |_| {
        ["2500000", "1GiB"].map(|quota| {
            let (is_done, said) =
                scene.run("synod", &format!("--endpoints @1 admin limit --total-bytes {quota}"));
            assert!(is_done, "{said}");
            said.contains("--quota-backend-bytes 2500000")
        })
    });
    assert_eq!(warned, [[false, false], [false, true]], "no warning, or a needless one");
}
