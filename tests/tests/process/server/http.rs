//! Synod beside a real etcd at the level of HTTP, with curl: the status, the headers that clients
//! branch on, trailers and chunks. Each route gets each method and class of refusal, with small and
//! large bodies, in HTTP/1.1 and HTTP/2.

use std::collections::BTreeSet;

use serde_json::Value;

use super::scene::{HTTPS, Scene, showing};
use super::until;

const VERSIONS: [&str; 2] = ["--http1.1", "--http2"];
const URLS: [&str; 2] = ["https://@0", "https://@1"];
/// In this order, each of these succeeds with `BODY`, or fails for a reason of its own.
const ROUTES: &str = "kv/put kv/range kv/txn kv/deleterange kv/compaction lease/grant lease/timetolive kv/lease/timetolive \
    lease/keepalive lease/leases kv/lease/leases lease/revoke kv/lease/revoke cluster/member/list cluster/member/add \
    cluster/member/remove cluster/member/update cluster/member/promote maintenance/alarm maintenance/status maintenance/defragment \
    maintenance/hash maintenance/snapshot maintenance/transfer-leadership auth/authenticate auth/user/add auth/user/get \
    auth/user/list auth/user/changepw auth/user/grant auth/user/revoke auth/role/add auth/role/get auth/role/list auth/role/grant \
    auth/role/revoke auth/role/delete auth/user/delete lock/lock lock/unlock election/campaign election/proclaim election/leader \
    election/resign nothing";
/// These never end, or would change all that follows, so they get no well-formed POST.
const OTHER_ROUTES: &str = "watch election/observe auth/enable auth/disable";
const PAGES: &str = "health version metrics nothing";
const METHODS: &str = "KV/Put KV/Range KV/DeleteRange KV/Nothing Auth/UserGet";
/// Headers that carry metadata or a deadline in JSON, or only seem to.
const METADATA: [&str; 11] = [
    "Grpc-Metadata-Token:TOKEN",
    "Grpc-Metadata-Token:old.1",
    "Grpc-Metadata-Other:TOKEN",
    "Grpc-Metadata-Authorization:TOKEN Token:old.1",
    "Grpc-Metadata-Token:TOKEN Authorization:old.1",
    "Grpc-Metadata-Token:old.1 Authorization:TOKEN",
    "Grpc-Metadata-Token:TOKEN Grpc-Metadata-Token:old.1",
    "Authorization:TOKEN Token:old.1 Grpc-Metadata-Hasleader:true",
    "Authorization:TOKEN Grpc-Timeout:60000000000n",
    "Authorization:TOKEN Grpc-Timeout:0S",
    "Authorization:TOKEN Grpc-Timeout:soon",
];

/// The body with which a route is called.
fn body(route: &str) -> &'static str {
    match route {
        "kv/txn" => r#"{"success":[{"request_range":{"key":"aw=="}}]}"#,
        "kv/compaction" => r#"{"revision":1000}"#,
        "lock/lock" | "election/campaign" => r#"{"name":"bg==","lease":5}"#,
        "election/leader" => r#"{"name":"bg=="}"#,
        "auth/role/grant" => r#"{"name":"n","perm":{"key":"aw=="}}"#,
        "auth/user/add" | "auth/user/changepw" | "auth/authenticate" => r#"{"name":"n","password":"w"}"#,
        _ if route.starts_with("auth") => r#"{"name":"n","user":"n","role":"n","key":"aw=="}"#,
        "cluster/member/update" => r#"{"ID":7,"peerURLs":["http://@9"]}"#,
        _ => r#"{"key":"aw==","ID":7,"TTL":600}"#,
    }
}

struct Comparison {
    scene: Scene,
    /// What each server is sent in place of `TOKEN`.
    tokens: [String; 2],
    is_old: bool,
    differences: BTreeSet<String>,
}

impl Comparison {
    /// What a client can branch on in the response to this request.
    fn observe(&self, side: usize, path: &str, options: &str) -> String {
        let options = options.replace("TOKEN", &self.tokens[side]);
        self.scene.write("answer", "");
        let line = format!(
            "-s -D - -o answer -m 60 --noproxy * --cacert ca.crt -H Expect: {options} {}/{path}",
            URLS[side]
        );
        let (is_whole, head) = self.scene.run("curl", &line);
        let head = head.to_lowercase();
        let field = |name: &str| {
            head.lines()
                .find_map(|line| line.strip_prefix(name)?.split([';', '+']).next())
                .unwrap_or_default()
        };
        let answer: Value =
            self.scene.read("answer").lines().next().unwrap_or_default().parse().unwrap_or_default();
        let code =
            answer.get("code").or(answer["error"].get("code")).unwrap_or(&answer["error"]["grpc_code"]);
        let status = head.split(' ').nth(1).unwrap_or_default();
        format!("{status}{}{} {code} {is_whole}", field("content-type:"), field("grpc-status:"))
    }

    fn compare(&mut self, class: &str, path: &str, options: &str) {
        let [ours, mut theirs] = [0, 1].map(|side| self.observe(side, path, options));
        // If etcd refuses a request before its body has arrived, it resets the stream, and curl
        // may lose the answer. Only etcd is asked again: Synod's first answer must be whole.
        for _ in 0..20 {
            if ours != theirs && theirs.ends_with("false") {
                theirs = self.observe(1, path, options);
            }
        }
        if ours != theirs && !is_excused(class, path, [&ours, &theirs], self.is_old) {
            self.differences.insert(format!("{class} /{path}: {ours}; etcd: {theirs}"));
        }
    }

    /// Posts to each route, once in each version. Half of the bodies are padded.
    fn post(&mut self, class: &str, routes: &str, options: &str, body: fn(&str) -> &'static str) {
        for (round, version) in VERSIONS.into_iter().enumerate() {
            for (index, route) in routes.split_whitespace().enumerate() {
                let is_large = (round + index) % 2 == 0 && route != "nothing";
                self.scene.write("body", &(" ".repeat(if is_large { 200_000 } else { 0 }) + body(route)));
                self.compare(
                    class,
                    &format!("v3/{route}"),
                    &format!("{version} {options} --data-binary @body"),
                );
            }
        }
    }

    fn call(&mut self, class: &str, options: &str) {
        for repeats in [1, 70_000] {
            let message = b"\n\x01k".repeat(repeats);
            let frame = [&[0][..], &(message.len() as u32).to_be_bytes(), &message].concat();
            std::fs::write(self.scene.folder.join("body"), frame).unwrap();
            // etcd resets a stream of an unknown method.
            for method in METHODS.split(' ').filter(|method| repeats == 1 || *method != "KV/Nothing") {
                let options = format!(
                    "--http2 -H content-type:application/grpc -H te:trailers {options} --data-binary @body"
                );
                self.compare(class, &format!("etcdserverpb.{method}"), &options);
            }
        }
    }
}

/// The differences that have a reason. Synod follows etcd 3.6 and later, and `is_old` means 3.4.
fn is_excused(class: &str, path: &str, [ours, theirs]: [&str; 2], is_old: bool) -> bool {
    let is_about_login = ["no token", "bad token", "no right"].contains(&class);
    let has = |parts: &str| parts.split(' ').any(|part| path.contains(part));
    ours.ends_with("true")
        && match (&ours[..3], &theirs[..3]) {
            // Probes take any method, and call their JSON by its name.
            ("200", "200" | "405") if has("health version") => true,
            // These services of etcd lose the codes of their errors.
            ("400" | "401" | "403" | "404", "500") => has("lock/ election/ maintenance/"),
            // Of two faults, Synod names that of the login.
            ("200", "200") | ("401" | "403", "400") if has("Nothing member/add") => is_about_login,
            // Only etcd 3.5 and 3.6 keep the status for root.
            ("200", "403") => has("maintenance/status"),
            ("501", "405") | ("400", "412") | ("404", "404") => is_old,
            // It asks for no login there.
            ("400" | "401" | "403", _) => {
                is_old && is_about_login && has("lease/ member/list maintenance/ compaction")
            }
            _ => false,
        }
}

#[test]
fn every_route_answers_in_http_as_etcds_does() {
    let Some(scene) = Scene::new("http", &["etcd"]) else { return };
    let servers = (scene.start(HTTPS), scene.start_etcd(&format!("{HTTPS} --bcrypt-cost 4")));
    until("etcd to serve", || scene.range(URLS[1]) == Some(0));
    let is_old = scene.run("etcd", "--version").1.contains("Version: 3.4");
    let mut both = Comparison { scene, is_old, tokens: Default::default(), differences: BTreeSet::new() };
    let all = format!("{ROUTES} {OTHER_ROUTES}");
    both.post("open", ROUTES, "", body);
    // etcd 3.5 answers nothing to a malformed stream.
    both.post("malformed", &all.replace("watch", "").replace("lease/keepalive", ""), "", |_| "{");
    both.call("open", "");
    for (version, method) in VERSIONS.into_iter().cycle().zip(["-XGET", "-XPUT", "-I", "-XDELETE", "-XPOST"])
    {
        let routes = all.split_whitespace().filter(|_| method != "-XPOST").map(|route| format!("v3/{route}"));
        for path in routes.chain(PAGES.split(' ').map(String::from)) {
            both.compare(method, &path, &format!("{version} {method}"));
        }
    }
    for version in VERSIONS {
        for bytes in [1_000_000, 2_400_000, 4_000_000] {
            both.scene.write("body", &format!(r#"{{"key":"aw==","value":"{}"}}"#, "A".repeat(bytes)));
            both.compare(&format!("{bytes} bytes"), "v3/kv/put", &format!("{version} --data-binary @body"));
        }
    }
    both.tokens = URLS.map(|url| {
        // The user u may write only the key z.
        for (method, message) in [
            ("UserAdd", "\n\x01u\x12\x01w"),
            ("RoleAdd", "\n\x01r"),
            ("RoleGrantPermission", "\n\x01r\x12\x05\x08\x02\x12\x01z"),
            ("UserGrantRole", "\n\x01u\x12\x01r"),
        ] {
            assert_eq!(both.scene.grpc(url, &format!("Auth/{method}"), message), Some(0));
        }
        both.scene.switch_logins_on(url);
        both.scene.token(url, "u")
    });
    for (class, options) in
        [("no token", ""), ("bad token", "-H authorization:old.1"), ("no right", "-H authorization:TOKEN")]
    {
        both.post(class, ROUTES, options, body);
        both.call(class, options);
    }
    for headers in METADATA {
        let options = String::from_iter(headers.split(' ').map(|header| format!("-H {header} ")));
        both.post(headers, "kv/put kv/range", &options, |_| r#"{"key":"eg=="}"#);
    }
    both.call("no token", "-H grpc-metadata-token:TOKEN");
    both.post("bad token", "kv/put kv/range", "-H authorization:old.1 --limit-rate 500k", body);
    for url in URLS {
        assert!(both.scene.curl(&format!("-XOPTIONS {url}/")).0, "{url} fails a proxy's check");
        let watch =
            format!(r#"-m 1 -H authorization:old.1 -d {{"create_request":{{"key":"aw=="}}}} {url}/v3/watch"#);
        until("a watch to be cancelled", || both.scene.curl(&watch).1.contains(r#""canceled":true"#));
    }
    assert!(both.differences.is_empty(), "{:#?}", both.differences);
    // They must have stopped writing before the scene removes its folder.
    drop(servers);
}

#[test]
fn each_answer_of_a_watch_is_one_chunk_and_json_takes_no_named_certificate() {
    let Some(scene) = Scene::new("chunks", &["etcd"]) else { return };
    let flags = format!("{HTTPS} --trusted-ca-file ca.crt --client-cert-auth");
    let _servers = (scene.start(&flags), scene.start_etcd(&flags));
    for url in URLS {
        until("both to serve", || scene.range(&showing(url, "host")) == Some(0));
        let post = |route: &str, options: &str, body: &str| {
            scene.write("body", body);
            scene
                .curl(&format!(
                    "--http1.1 {options} -d @body {}",
                    showing(&format!("{url}/v3/{route}"), "host")
                ))
                .1
        };
        post("kv/put", "", &format!(r#"{{"key":"aw==","value":"{}"}}"#, "A".repeat(600_000)));
        until("a large answer in one chunk", || {
            let raw = post("watch", "--raw -m 2", r#"{"create_request":{"key":"aw==","start_revision":1}}"#);
            raw.split("\r\n").any(|chunk| chunk.len() > 600_000 && chunk.parse::<Value>().is_ok())
        });
        scene.switch_logins_on(&showing(url, "host"));
        let login = post("auth/authenticate", "", r#"{"name":"root","password":"w"}"#);
        assert!(login.starts_with("HTTP/1.1 400"), "{url}: {login}");
    }
}
