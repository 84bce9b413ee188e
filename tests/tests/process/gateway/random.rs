//! Random calls, the same for each server.

use std::time::{Duration, Instant};

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};
use synod_tests::DEADLINE;

use super::servers::{Server, Stream};

const CALLS: usize = 600;
const WATCHES: usize = 4;
/// The last call of all writes this key.
const LAST: &str = "z";

/// Asks both servers the same, as root, as a user with some rights, or without a login.
pub(super) fn compare(servers: [&dyn Server; 2], seed: u64) {
    let mut draw = Draw(StdRng::seed_from_u64(seed));
    let both = servers.map(|server| (server, log_in(server)));
    let ask = |who: usize, call: &str, ask: Value| {
        let [right, answer] =
            both.each_ref().map(|(server, tokens)| server.ask_as(&tokens[who], call, ask.clone()));
        assert_eq!(answer, right, "seed {seed}: caller {who}: {call} {ask}");
    };
    let all = json!({"create_request": {"key": "\0", "range_end": "\0", "prev_kv": true, "fragment": true}});
    let watches = Value::from_iter((1..WATCHES).map(|_| draw.watch()).chain([all]));
    let heard = both.each_ref().map(|(server, tokens)| {
        let mut stream = server.open_as(&tokens[0], "watch", watches.clone());
        (0..WATCHES).for_each(|_| assert_eq!(stream.next().unwrap()["result"]["created"], true));
        std::thread::spawn(move || events(stream))
    });
    let expiry_at = draw.below(CALLS as u32) as usize;
    for number in 0..CALLS {
        let (call, asked) = draw.call();
        let who = [0, 0, 0, 0, 1, 1, 1, 2][draw.below(8) as usize];
        let has_keys = call.starts_with("kv/") && asked.to_string().contains("\"key\"");
        ask(if has_keys && is_judged_alike(&asked) { who } else { 0 }, call, asked);
        if number == expiry_at {
            let puts = [draw.key(), "e"].map(|key| json!({"request_put": {"key": key, "lease": 9}}));
            both.iter()
                .for_each(|(server, tokens)| let_expire(*server, &tokens[0], &json!({"success": puts})));
        }
    }
    for key in ["1", "2", "3"] {
        ask(0, "kv/put", json!({"key": key, "value": "v".repeat(300_000 + draw.below(600_000) as usize)}));
    }
    ask(0, "kv/deleterange", json!({"key": "1", "range_end": "4"}));
    ask(0, "kv/put", json!({"key": LAST}));
    ask(0, "kv/deleterange", json!({"key": LAST}));
    // Both have delivered the same changes, though perhaps not cut into the same replies.
    let [right, answer] = heard.map(|heard| heard.join().unwrap());
    assert!(answer == right, "seed {seed}: the watches differ: {watches}");
}

/// False where the gateway's README says that other rights are needed.
fn is_judged_alike(ask: &Value) -> bool {
    let is_empty =
        ask["range_end"].as_str().is_some_and(|end| end != "\0" && Some(end) <= ask["key"].as_str());
    let mut inner =
        ask.as_array().into_iter().flatten().chain(ask.as_object().into_iter().flat_map(|all| all.values()));
    let has_lease = !ask["lease"].is_null() || ask["ignore_lease"] == true;
    !is_empty && ask["request_txn"].is_null() && !has_lease && inner.all(is_judged_alike)
}

/// Switches logins on. Returns the tokens of root, of a user, and of nobody.
pub(super) fn log_in(server: &dyn Server) -> [String; 3] {
    for name in ["root", "user"] {
        server.ask("auth/role/add", json!({"name": name}));
        server.ask("auth/user/add", json!({"name": name, "password": "p"}));
        server.ask("auth/user/grant", json!({"user": name, "role": name}));
    }
    for (right, key, end) in [("READ", "a", "b"), ("READWRITE", "b", "d")] {
        server.ask(
            "auth/role/grant",
            json!({"name": "user", "perm": {"permType": right, "key": key, "range_end": end}}),
        );
    }
    server.ask("auth/enable", json!({}));
    let token = |name| {
        server.ask("auth/authenticate", json!({"name": name, "password": "p"}))["token"]
            .as_str()
            .unwrap()
            .into()
    };
    [token("root"), token("user"), String::new()]
}

/// Puts keys with the shortest lease, and waits for its end.
fn let_expire(server: &dyn Server, token: &str, puts: &Value) {
    let began = Instant::now();
    let mut is_put = false;
    while !is_put || !server.ask_as(token, "kv/range", json!({"key": "e"}))["kvs"].is_null() {
        if !is_put {
            server.ask_as(token, "lease/grant", json!({"ID": 9, "TTL": 1}));
            is_put = server.ask_as(token, "kv/txn", puts.clone())["succeeded"] == true;
        }
        assert!(began.elapsed() < DEADLINE, "the lease doesn't end");
        std::thread::sleep(Duration::from_millis(100));
    }
}

/// The events of each watch, up to the first one of the last key.
fn events(mut stream: Stream) -> [Vec<Value>; WATCHES] {
    let (mut all, mut unfinished): ([Vec<Value>; WATCHES], _) = (Default::default(), None);
    let is_over = |events: &Vec<Value>| events.last().is_some_and(|event| event["kv"]["key"] == LAST);
    while !all.iter().all(is_over) {
        let answer = stream.next().expect("the stream goes on")["result"].take();
        let watch: usize = answer["watch_id"].as_str().map_or(0, |id| id.parse().unwrap());
        assert_eq!(unfinished.unwrap_or(watch), watch, "an answer between fragments");
        unfinished = (answer["fragment"] == true).then_some(watch);
        for event in answer["events"].as_array().unwrap_or_else(|| panic!("{answer}")) {
            if !is_over(&all[watch]) {
                all[watch].push(event.clone());
            }
        }
    }
    all
}

struct Draw(StdRng);

impl Draw {
    fn below(&mut self, end: u32) -> u32 {
        self.0.random_range(0..end)
    }

    fn one_in(&mut self, count: u32) -> bool {
        self.below(count) == 0
    }

    fn pick(&mut self, all: &[&'static str]) -> &'static str {
        all[self.below(all.len() as u32) as usize]
    }

    fn key(&mut self) -> &'static str {
        self.pick(&["a", "b", "c", "ca", "d"])
    }

    /// Adds a key and, often, an end.
    fn keys(&mut self, mut ask: Value) -> Value {
        ask["key"] = self.key().into();
        if !self.one_in(3) {
            ask["range_end"] = self.pick(&["b", "c", "d", "e", "\0"]).into();
        }
        ask
    }

    fn call(&mut self) -> (&'static str, Value) {
        match self.below(40) {
            0 => ("lease/grant", json!({"ID": 1 + self.below(3), "TTL": 1_000})),
            1 => ("lease/revoke", json!({"ID": 1 + self.below(3)})),
            2 => ("lease/timetolive", json!({"ID": 1 + self.below(3), "keys": true})),
            // Before 2 there is nothing to compact; etcd remembers even that.
            3 => ("kv/compaction", json!({"revision": 2 + self.below(CALLS as u32)})),
            4..12 => ("kv/txn", self.txn(0)),
            12..22 => ("kv/range", self.range()),
            22..26 => ("kv/deleterange", self.delete()),
            _ => ("kv/put", self.put()),
        }
    }

    fn watch(&mut self) -> Value {
        let filters = Vec::from_iter(self.one_in(2).then(|| self.pick(&["NOPUT", "NODELETE"])));
        let (key, previous, fragment, first) = (self.key(), self.one_in(2), self.one_in(2), self.below(50));
        json!({"create_request": {
            "key": key, "range_end": "\0", "filters": filters, "prev_kv": previous, "fragment": fragment, "start_revision": first,
        }})
    }

    fn put(&mut self) -> Value {
        let mut put =
            json!({"key": self.key(), "value": self.pick(&["", "1", "2", "3"]), "prev_kv": self.one_in(2)});
        if self.one_in(5) {
            put["lease"] = (1 + self.below(3)).into();
        }
        if self.one_in(8) {
            put["ignore_value"] = true.into();
        }
        if self.one_in(8) {
            put["ignore_lease"] = true.into();
        }
        put
    }

    fn delete(&mut self) -> Value {
        let previous = self.one_in(2);
        self.keys(json!({"prev_kv": previous}))
    }

    fn range(&mut self) -> Value {
        let mut range = self.keys(json!({}));
        let revision = self.below(CALLS as u32 / 3);
        for (field, value) in [
            ("limit", self.below(4).into()),
            ("revision", revision.into()),
            ("sort_order", self.pick(&["NONE", "ASCEND", "DESCEND"]).into()),
            ("sort_target", self.pick(&["KEY", "MOD", "CREATE", "VERSION", "VALUE"]).into()),
            ("keys_only", true.into()),
            ("count_only", true.into()),
            ("min_mod_revision", revision.into()),
            (self.pick(&["max_create_revision", "min_create_revision", "max_mod_revision"]), revision.into()),
        ] {
            if self.one_in(5) {
                range[field] = value;
            }
        }
        range
    }

    fn txn(&mut self, depth: u32) -> Value {
        let compare: Vec<Value> = (0..self.below(3)).map(|_| self.compare()).collect();
        let steps = |draw: &mut Draw| -> Vec<Value> {
            let count = draw.below(4);
            (0..count).map(|_| draw.step(depth)).collect()
        };
        json!({"compare": compare, "success": steps(self), "failure": steps(self)})
    }

    fn compare(&mut self) -> Value {
        let number = self.below(CALLS as u32 / 4);
        let (target, field, value): (&str, &str, Value) = match self.below(5) {
            0 => ("VERSION", "version", self.below(4).into()),
            1 => ("CREATE", "create_revision", number.into()),
            2 => ("MOD", "mod_revision", number.into()),
            3 => ("VALUE", "value", self.pick(&["", "1", "2"]).into()),
            _ => ("LEASE", "lease", self.below(4).into()),
        };
        let result = self.pick(&["EQUAL", "GREATER", "LESS", "NOT_EQUAL"]);
        let mut compare = self.keys(json!({"target": target, "result": result}));
        compare[field] = value;
        compare
    }

    fn step(&mut self, depth: u32) -> Value {
        match self.below(if depth < 2 { 5 } else { 4 }) {
            0 => json!({"request_range": self.range()}),
            // Etcd lets one inner transaction put a key, and the next one delete it.
            1 if depth == 0 => {
                let mut delete = self.delete();
                // Etcd lets a transaction put a key and delete it, if it deletes without an end.
                if delete["range_end"] == "\0" {
                    delete["range_end"] = "e".into();
                }
                json!({"request_delete_range": delete})
            }
            4 => json!({"request_txn": self.txn(depth + 1)}),
            _ => json!({"request_put": self.put()}),
        }
    }
}
