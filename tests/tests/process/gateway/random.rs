//! Random calls, the same for etcd and the gateway: first with a quorum, then without one.

mod draw;
mod watches;

use std::time::{Duration, Instant};

use futures::future::{join_all, try_join_all};
use serde_json::{Value, json};
use synod_protocol::AcceptorId;
use synod_tests::{DEADLINE, Daemons};
use tokio::sync::watch;

use super::program::Gateway;
use crate::etcd::Etcd;
use crate::json_client::{JsonClient, Stream};
use draw::Draw;
use watches::{Heard, sweep};

const CALLS: usize = 600;
/// Calls without a quorum. They are made at once, since many wait for their timeout.
const CALLS_WITHOUT_QUORUM: usize = 100;
/// The last call before the random watches deletes this key.
const LAST: &str = "z";

/// etcd and the gateway, each with the tokens of root, of a user with some rights, and of nobody.
struct Pair {
    servers: [(JsonClient, [String; 3]); 2],
    draw: Draw,
    /// The revision of the latest compaction.
    compacted: i64,
    /// For each watch of all keys, the revision of its latest event.
    watched: Vec<watch::Receiver<i64>>,
}

#[tokio::test(flavor = "multi_thread")]
async fn random_calls_are_answered_as_by_etcd() {
    let _caps = synod_tests::small_caps();
    let Some(etcd) = Etcd::start("etcd-random") else { return };
    let mut daemons = Daemons::formed("gateway-random", (1, 1, 1)).await;
    let gateway = Gateway::start(&daemons.file);
    let mut pair = Pair {
        servers: [(etcd.clone(), log_in(&etcd).await), (gateway.clone(), log_in(&gateway).await)],
        draw: Draw::new(daemons.seed),
        compacted: 0,
        watched: Vec::new(),
    };
    pair.compare_calls().await;
    pair.compare_watches(true).await;

    // A second member that never starts costs etcd its quorum.
    let added = etcd
        .ask_as(&pair.servers[0].1[0], "cluster/member/add", json!({"peerURLs": [etcd.unused_url()]}))
        .await;
    assert!(added["members"].is_array(), "{added}");
    daemons.kill(AcceptorId(1));
    let mut calls = Vec::new();
    for _ in 0..CALLS_WITHOUT_QUORUM {
        let (call, ask) =
            if pair.draw.one_in(4) { ("kv/txn", pair.draw.read_only_txn()) } else { pair.draw.call() };
        let is_empty = |branch: &str| ask[branch].as_array().is_none_or(Vec::is_empty);
        // The manual lists both as differences.
        if call.starts_with("lease/") || (call == "kv/txn" && is_empty("success") && is_empty("failure")) {
            continue;
        }
        let (who, servers) = (pair.caller(call, &ask), pair.servers.clone());
        calls.push(async move { compare_without_quorum(&servers, who, call, &ask).await });
    }
    tokio::join!(join_all(calls), pair.compare_watches(false));
}

async fn compare_without_quorum(
    servers: &[(JsonClient, [String; 3]); 2],
    who: usize,
    call: &str,
    ask: &Value,
) {
    let (right, answer) = ask_both(servers, who, call, ask).await;
    // UNAVAILABLE, or in etcd 3.4 also UNKNOWN. A gateway refuses a missing login only later.
    let is_unavailable = right["code"] == 14 || right["code"] == 2;
    if !(answer["code"] == 14 && (is_unavailable || (who == 2 && right["code"] == 3))) {
        assert_eq!(answer, right, "without a quorum: caller {who}: {call} {ask}");
    }
}

/// The answers of etcd and of the gateway.
async fn ask_both(
    servers: &[(JsonClient, [String; 3]); 2],
    who: usize,
    call: &str,
    ask: &Value,
) -> (Value, Value) {
    let [etcd, gateway] = servers.each_ref().map(|(at, tokens)| at.ask_as(&tokens[who], call, ask.clone()));
    tokio::join!(etcd, gateway)
}

impl Pair {
    async fn ask(&mut self, who: usize, call: &str, ask: Value) {
        let (right, answer) = ask_both(&self.servers, who, call, &ask).await;
        assert_eq!(answer, right, "caller {who}: {call} {ask}");
        if let Some(revision) = answer["header"]["revision"].as_str() {
            self.draw.revision = revision.parse().unwrap();
            self.compacted =
                if call == "kv/compaction" { ask["revision"].as_i64().unwrap() } else { self.compacted };
        }
    }

    fn caller(&mut self, call: &str, ask: &Value) -> usize {
        let who = [0, 0, 0, 0, 1, 1, 1, 2][self.draw.below(8) as usize];
        if call.starts_with("kv/") && ask.to_string().contains("\"key\"") && is_judged_alike(ask) {
            who
        } else {
            0
        }
    }

    async fn ask_random(&mut self, may_compact: bool) {
        let (call, ask) = self.draw.call();
        if call == "kv/compaction" {
            if !may_compact {
                return;
            }
            self.await_watches().await;
        }
        let who = self.caller(call, &ask);
        self.ask(who, call, ask).await;
    }

    /// Waits until the watches of all keys have every change. In both servers, a watch that a
    /// compaction overtakes may lose its `prev_kv`, or end.
    async fn await_watches(&mut self) {
        let (etcd, tokens) = &self.servers[0];
        let answer = etcd.ask_as(&tokens[0], "kv/range", json!({"key": LAST})).await;
        let newest: i64 = answer["header"]["revision"].as_str().unwrap().parse().unwrap();
        for watched in &mut self.watched {
            let caught_up = tokio::time::timeout(DEADLINE, watched.wait_for(|revision| *revision >= newest));
            assert!(matches!(caught_up.await, Ok(Ok(_))), "a watch doesn't reach revision {newest}");
        }
    }

    /// Compares calls, and a watch of all their changes.
    async fn compare_calls(&mut self) {
        let all =
            json!({"create_request": {"key": "\0", "range_end": "\0", "prev_kv": true, "fragment": true}});
        let mut heard = Vec::new();
        for (at, tokens) in &self.servers {
            let mut stream = at.open_as(&tokens[0], "watch", all.clone()).await;
            assert_eq!(stream.next().await["result"]["created"], true);
            let (progress, watched) = watch::channel(1);
            self.watched.push(watched);
            heard.push(tokio::spawn(events(stream, progress)));
        }
        let expiry_at = self.draw.below(CALLS as u32) as usize;
        for number in 0..CALLS {
            self.ask_random(true).await;
            if number == expiry_at {
                let puts = [self.draw.key(), "e"].map(|key| json!({"request_put": {"key": key, "lease": 9}}));
                for (at, tokens) in &self.servers {
                    let_expire(at, &tokens[0], &json!({"success": puts})).await;
                }
            }
        }
        for key in ["1", "2", "3"] {
            let value = "v".repeat(300_000 + self.draw.below(600_000) as usize);
            self.ask(0, "kv/put", json!({"key": key, "value": value})).await;
        }
        self.ask(0, "kv/deleterange", json!({"key": "1", "range_end": "4"})).await;
        self.ask(0, "kv/put", json!({"key": LAST})).await;
        self.ask(0, "kv/deleterange", json!({"key": LAST})).await;
        // Both have delivered the same changes, though perhaps not cut into the same replies.
        let heard = try_join_all(heard).await.unwrap();
        if let Some((right, event)) = heard[0].iter().zip(&heard[1]).find(|(right, event)| right != event) {
            let [right, event] = [right, event].map(Value::to_string);
            panic!("the watches of all keys differ: etcd has {right:.500}, the gateway {event:.500}");
        }
        assert_eq!(heard[0].len(), heard[1].len(), "the watches of all keys differ");
    }

    /// Compares a stream of random watches. Without new writes, they get only history.
    async fn compare_watches(&mut self, with_writes: bool) {
        let requests = watches::requests(&mut self.draw, self.compacted);
        let mut begun = Vec::new();
        for (at, tokens) in &self.servers {
            let mut stream = at.open_as(&tokens[0], "watch", requests.clone().into()).await;
            begun.push((Heard::replies(&mut stream).await, stream));
        }
        if with_writes {
            for _ in 0..CALLS / 6 {
                self.ask_random(false).await;
            }
            for (call, ask) in sweep() {
                self.ask(0, call, ask).await;
            }
        }
        let heard =
            begun.into_iter().map(|(heard, stream)| heard.finish(stream, &requests, self.draw.revision));
        let heard = join_all(heard).await;
        heard[1].assert_same(&heard[0], &Value::from(requests).to_string());
    }
}

/// False where the manual says that other rights are needed.
fn is_judged_alike(ask: &Value) -> bool {
    let is_empty = ask["range_end"]
        .as_str()
        .is_some_and(|end| !["", "\0"].contains(&end) && Some(end) <= ask["key"].as_str());
    let mut inner =
        ask.as_array().into_iter().flatten().chain(ask.as_object().into_iter().flat_map(|all| all.values()));
    let has_lease = !ask["lease"].is_null() || ask["ignore_lease"] == true;
    !is_empty && ask["request_txn"].is_null() && !has_lease && inner.all(is_judged_alike)
}

/// Switches logins on. Returns the tokens of root, of a user, and of nobody.
pub(super) async fn log_in(server: &JsonClient) -> [String; 3] {
    for name in ["root", "user"] {
        server.ask("auth/role/add", json!({"name": name})).await;
        server.ask("auth/user/add", json!({"name": name, "password": "p"})).await;
        server.ask("auth/user/grant", json!({"user": name, "role": name})).await;
    }
    for (right, key, end) in [("READ", "a", "b"), ("READWRITE", "b", "d")] {
        server
            .ask(
                "auth/role/grant",
                json!({"name": "user", "perm": {"permType": right, "key": key, "range_end": end}}),
            )
            .await;
    }
    server.ask("auth/enable", json!({})).await;
    let token = async |name| {
        server.ask("auth/authenticate", json!({"name": name, "password": "p"})).await["token"]
            .as_str()
            .unwrap()
            .into()
    };
    [token("root").await, token("user").await, String::new()]
}

/// Puts keys with the shortest lease, and waits for its end.
async fn let_expire(server: &JsonClient, token: &str, puts: &Value) {
    let began = Instant::now();
    let mut is_put = false;
    while !is_put || !server.ask_as(token, "kv/range", json!({"key": "e"})).await["kvs"].is_null() {
        if !is_put {
            server.ask_as(token, "lease/grant", json!({"ID": 9, "TTL": 1})).await;
            is_put = server.ask_as(token, "kv/txn", puts.clone()).await["succeeded"] == true;
        }
        assert!(began.elapsed() < DEADLINE, "the lease doesn't end");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// The events of a watch, up to the first one of the last key.
async fn events(mut stream: Stream, progress: watch::Sender<i64>) -> Vec<Value> {
    let mut all: Vec<Value> = Vec::new();
    loop {
        let answer = stream.next().await["result"].take();
        for event in answer["events"].as_array().unwrap_or_else(|| panic!("{answer}")) {
            all.push(event.clone());
            progress.send_replace(event["kv"]["mod_revision"].as_str().unwrap().parse().unwrap());
            if event["kv"]["key"] == LAST {
                return all;
            }
        }
    }
}
