//! Synod beside a real etcd: what each grants to certificates and tokens, and what it counts.

use super::scene::{HOST, HTTPS, Scene, showing};
use super::until;

const URLS: [&str; 2] = ["https://@0", "https://@1"];
const KEY: &str = "\n\x01k";
/// The id of a lease that exists, and has no key.
const LEASE: &str = "\x08\x07";

/// Calls, with etcd 3.5's gRPC codes for a certificate with an unknown common name, and with none.
const WITHOUT_USER: [(&str, &str, [u8; 2]); 21] = [
    ("Cluster/MemberList", "", [0, 0]),
    ("Cluster/MemberList", "\x08\x01", [0, 0]),
    ("Maintenance/Alarm", "", [0, 0]),
    ("Lease/LeaseTimeToLive", LEASE, [0, 0]),
    ("Lease/LeaseLeases", "", [0, 0]),
    ("KV/Range", KEY, [7, 7]),
    ("KV/Range", "\n\x01k\x12\x01a", [7, 7]),
    ("KV/Put", KEY, [7, 7]),
    ("KV/DeleteRange", KEY, [7, 7]),
    ("KV/Txn", "\x12\x05\n\x03\n\x01k", [7, 7]),
    ("KV/Compact", "\x08\x01", [9, 3]),
    ("Maintenance/Alarm", "\x08\x02", [9, 3]),
    ("Maintenance/Status", "", [9, 3]),
    ("Maintenance/Defragment", "", [9, 3]),
    ("Maintenance/Snapshot", "", [9, 3]),
    ("Cluster/MemberRemove", "\x08\x07", [9, 3]),
    ("Auth/UserAdd", "\n\x01u\x12\x01w", [9, 3]),
    ("Auth/UserGet", "\n\x04root", [9, 3]),
    ("Auth/UserList", "", [9, 3]),
    ("Auth/RoleAdd", "\n\x01r", [9, 3]),
    ("Auth/AuthDisable", "", [9, 3]),
];

#[test]
fn a7_a_certificate_without_a_user_may_probe_and_no_more() {
    let Some(scene) = Scene::new("no-user", &["etcd"]) else { return };
    scene.issue("root", "ca", "/CN=root", HOST);
    scene.issue("nameless", "ca", "/O=probes", HOST);
    let flags = format!("{HTTPS} --trusted-ca-file ca.crt --client-cert-auth --bcrypt-cost 4");
    let _servers = (scene.start(&flags), scene.start_etcd(&flags));
    let is_old = scene.run("etcd", "--version").1.contains("Version: 3.4");

    for url in URLS {
        let root = showing(url, "root");
        until("both to serve", || scene.range(&showing(url, "nameless")) == Some(0));
        scene.switch_logins_on(&root);
        assert_eq!(scene.grpc(&root, "Lease/LeaseGrant", "\x08\x7f\x10\x07"), Some(0));

        let expect = |method: &str, message, options: &str, expected: [u8; 2]| {
            let code = |name| scene.grpc(&(showing(url, name) + options), method, message).unwrap();
            let codes = ["host", "nameless"].map(code);
            // Some of etcd's services lose their codes, and 3.4 asks for no login in several.
            let is_excused =
                url == URLS[1] && expected != [0, 0] && (codes == [2, 2] || is_old && codes == [0, 0]);
            assert!(codes == expected || is_excused, "A7: {url} {method} {message:?}{options}: {codes:?}");
        };
        for (method, message, expected) in WITHOUT_USER {
            if !(is_old && url == URLS[1] && method == "KV/Compact") {
                expect(method, message, "", expected);
            }
        }
        expect("Maintenance/Alarm", "", " -H token:old.1", [16, 16]);
        expect("Cluster/MemberList", "", " -H grpcgateway-accept:*", [3, 3]);

        let is_served = |route: &str, options: &str| {
            let target = showing(&format!("{url}/v3/{route}"), "nameless");
            scene.curl(&format!(r#"-d {{"key":"aw=="}} {options} {target}"#)).0
        };
        for route in ["cluster/member/list", "maintenance/alarm", "lease/leases"] {
            assert!(is_served(route, "-H Accept:"), "{url} {route}");
            assert!(!is_served(route, "-H Accept:*/*") || is_old && url == URLS[1], "A7: {url} {route}");
        }
        assert!(!is_served("kv/range", "-H Accept:"), "A7: {url} shows a key");

        assert_eq!(scene.grpc(&root, "KV/Put", "\n\x01k\x18\x07"), Some(0));
        expect("Lease/LeaseLeases", "", "", [7, 7]);
        expect("Lease/LeaseTimeToLive", "\x08\x07\x10\x01", "", [7, 7]);
        expect("Lease/LeaseRevoke", LEASE, "", [7, 7]);
    }
}

#[test]
fn a7_a_token_of_jwt_ends_in_use_and_needs_a_private_key() {
    for (method, private_key, code) in [("HS256", "host.key", 0), ("ES256", "", 2)] {
        let Some(scene) = Scene::new("jwt", &["etcd"]) else { return };
        let jwt = format!("jwt,sign-method={method},ttl=2s,pub-key=host.crt,priv-key={private_key}");
        let flags = format!("{HTTPS} --bcrypt-cost 4 --auth-token {jwt}");
        let (member, _etcd) = (scene.start(&flags), scene.start_etcd(&flags));
        assert_eq!(member.log().contains("refuses all passwords"), code != 0);

        for url in URLS {
            until("both to serve", || scene.range(url) == Some(0));
            scene.switch_logins_on(url);
            let log_in =
                |password| scene.grpc(url, "Auth/Authenticate", &format!("\n\x04root\x12\x01{password}"));
            assert_eq!(["w", "x"].map(log_in), [Some(code), Some(3)], "{url} {jwt}");
            if code == 0 {
                let caller = format!("{url} -H token:{}", scene.token(url, "root"));
                until("the token to end", || scene.range(&caller) == Some(16));
            }
        }
    }
}

#[test]
fn a_plain_token_counts_beside_the_credentials_for_a_proxy() {
    let Some(scene) = Scene::new("proxied", &[]) else { return };
    let (_member, url) = (scene.start(HTTPS), URLS[0]);
    until("it to serve", || scene.range(url) == Some(0));
    scene.switch_logins_on(url);

    let valid = scene.token(url, "root");
    for credentials in ["Basic dTp3", "Bearer e30.e30.c2ln", "opaque"] {
        for (token, is_valid) in [(valid.clone(), true), (format!("{valid}00"), false)] {
            scene.write("headers", &format!("Token: {token}\nAuthorization: {credentials}\n"));
            let is_served = scene.curl(&format!(r#"-H @headers -d {{"key":"aw=="}} {url}/v3/kv/range"#)).0;
            assert_eq!(is_served, is_valid, "{credentials}");
        }
    }
}

/// What the calls of the next test add to these metrics.
const COUNTED: [(&str, f64); 10] = [
    ("etcd_mvcc_put_total", 3.0),
    ("etcd_mvcc_delete_total", 2.0),
    ("etcd_mvcc_range_total", 2.0),
    ("etcd_mvcc_txn_total", 1.0),
    ("etcd_debugging_mvcc_current_revision", 4.0),
    ("etcd_debugging_lease_granted_total", 2.0),
    ("etcd_debugging_lease_renewed_total", 1.0),
    ("etcd_disk_backend_defrag_duration_seconds_count", 1.0),
    ("etcd_server_health_success", 0.0),
    ("etcd_server_health_failures", 0.0),
];
/// Further metrics of common dashboards.
const PRESENT: &str = "etcd_server_slow_apply_total etcd_server_slow_read_indexes_total \
    etcd_server_heartbeat_send_failures_total etcd_debugging_snap_save_total_duration_seconds_sum \
    etcd_debugging_mvcc_slow_watcher_total etcd_debugging_mvcc_watch_stream_total";

#[test]
fn metrics_count_as_etcds_do_and_a_wait_raises_no_alert() {
    let Some(scene) = Scene::new("counted", &["etcd"]) else { return };
    let _servers = (scene.start(HTTPS), scene.start_etcd(HTTPS));
    let value = |page: &str, name: &str| -> f64 {
        let line = page.lines().find(|line| line.starts_with(name));
        line.unwrap_or_else(|| panic!("there is no {name}")).rsplit(' ').next().unwrap().parse().unwrap()
    };

    for url in URLS {
        let scrape = || scene.curl(&format!("{url}/metrics")).1;
        let post = |route: &str, body: &str| scene.curl(&format!("-d {body} {url}/v3/{route}"));
        until("both to serve", || post("kv/range", r#"{"key":"aw=="}"#).0);
        let before = scrape();
        let nested = r#"{"success":[{"request_put":{"key":"YQ=="}},{"request_txn":{"success":[
            {"request_range":{"key":"Yg=="}},{"request_delete_range":{"key":"Yg=="}}]}}],
            "failure":[{"request_put":{"key":"Yw=="}}]}"#;
        scene.write("nested", nested);
        for (route, body) in [
            ("lease/grant", r#"{"ID":1,"TTL":600}"#),
            ("lease/grant", r#"{"ID":2,"TTL":600}"#),
            ("lease/keepalive", r#"{"ID":1}"#),
            ("kv/put", r#"{"key":"aw=="}"#),
            ("kv/put", r#"{"key":"aw==","lease":1}"#),
            ("kv/range", r#"{"key":"aw=="}"#),
            ("kv/deleterange", r#"{"key":"aw=="}"#),
            ("kv/txn", "@nested"),
            ("maintenance/defragment", "{}"),
        ] {
            assert!(post(route, body).0, "{url} {route}");
        }
        assert!(!post("kv/put", r#"{"key":"aw==","lease":3}"#).0);
        let after = scrape();
        let added = COUNTED.map(|(name, _)| (name, value(&after, name) - value(&before, name)));
        assert_eq!(added, COUNTED, "{url}");
        PRESENT.split(' ').for_each(|name| _ = value(&after, name));

        let watch = r#"{"create_request":{"key":"aw==","start_revision":1}}"#;
        until("a watch to end at its deadline", || {
            let (is_whole, text) = post("watch -H Grpc-Timeout:300m", watch);
            is_whole && text.contains("DELETE")
        });
        assert!(post("kv/compaction", r#"{"revision":5,"physical":true}"#).0);
        assert!(scene.curl(&format!("{url}/health")).0);
        let page = scrape();
        assert_eq!(value(&page, "etcd_debugging_mvcc_compact_revision"), 5.0, "{url}");
        assert!(value(&page, "etcd_debugging_mvcc_db_compaction_keys_total") >= 3.0, "{url}");
        assert!(value(&page, "etcd_debugging_mvcc_events_total") >= 3.0, "{url}");
        assert_eq!(value(&page, "etcd_server_health_success"), 1.0, "{url}");

        for (route, method) in [("lock/lock", "Lock"), ("election/campaign", "Campaign")] {
            assert!(post(route, r#"{"name":"bg==","lease":1}"#).0);
            let waited = post(&format!("{route} -H Grpc-Timeout:200m"), r#"{"name":"bg==","lease":2}"#).1;
            if url == URLS[0] {
                assert!(waited.contains(" 504"), "{waited}");
                let cancelled =
                    format!(r#"grpc_server_handled_total{{grpc_code="Canceled",grpc_method="{method}""#);
                assert_eq!(value(&scrape(), &cancelled), 1.0);
            }
        }
        let page = scrape();
        let is_timed = |method| page.contains(&format!(r#"handling_seconds_count{{grpc_method="{method}""#));
        assert_eq!(
            ["Lock", "Campaign", "Defragment", "Put"].map(is_timed),
            [false, false, false, url == URLS[0]]
        );
    }
}
