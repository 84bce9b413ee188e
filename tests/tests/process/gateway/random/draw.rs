//! Random KV and Watch requests. Each field is drawn present and absent, and with values that
//! don't match the other fields.

use std::collections::BTreeSet;

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};

/// The keys of all calls, in order.
pub(super) const KEYS: [&str; 5] = ["a", "b", "c", "ca", "d"];
const PROTO: &str = include_str!("../../../../../crates/gateway/proto/rpc.proto");
const MESSAGES: [&str; 8] = [
    "RangeRequest",
    "PutRequest",
    "DeleteRangeRequest",
    "Compare",
    "TxnRequest",
    "CompactionRequest",
    "WatchCreateRequest",
    "WatchCancelRequest",
];

pub(super) struct Draw {
    random: StdRng,
    /// The newest revision that a response has named.
    pub(super) revision: i64,
}

/// The name and type of each field of a message, also of those in a `oneof`.
fn fields(message: &str) -> impl Iterator<Item = (&'static str, &'static str)> {
    let body = PROTO.split_once(&format!("message {message} {{")).unwrap().1.split_once("\n}").unwrap().0;
    body.lines().filter_map(|line| match Vec::from_iter(line.split_whitespace())[..] {
        [.., kind, field, "=", _] => Some((field, kind)),
        _ => None,
    })
}

impl Draw {
    pub(super) fn new(seed: u64) -> Draw {
        Draw { random: StdRng::seed_from_u64(seed), revision: 1 }
    }

    pub(super) fn below(&mut self, end: u32) -> u32 {
        self.random.random_range(0..end)
    }

    pub(super) fn one_in(&mut self, count: u32) -> bool {
        self.below(count) == 0
    }

    fn pick(&mut self, all: Value) -> Value {
        all.as_array().unwrap().choose(&mut self.random).unwrap().clone()
    }

    pub(super) fn key(&mut self) -> &'static str {
        KEYS.choose(&mut self.random).unwrap()
    }

    /// A revision near the newest, or any earlier one.
    fn any_revision(&mut self) -> i64 {
        let first = if self.one_in(3) { 1 } else { (self.revision - 12).max(1) };
        self.random.random_range(first..self.revision + 3)
    }

    /// A message with some of the fields that the gateway's proto names.
    fn message(&mut self, name: &str, depth: u32) -> Value {
        let mut message = json!({});
        for (field, kind) in fields(name) {
            let percent = match field {
                "key" => 98,
                "range_end" | "value" | "result" | "target" | "compare" | "success" | "failure" => 75,
                "prev_kv" | "serializable" | "start_revision" | "limit" | "fragment" => 45,
                "ignore_value" | "ignore_lease" => 12,
                _ => 20,
            };
            if self.below(100) < percent {
                message[field] = self.field(name, field, kind, depth);
            }
        }
        message
    }

    fn field(&mut self, message: &str, field: &str, kind: &str, depth: u32) -> Value {
        match (kind, field) {
            ("bool", _) => (!self.one_in(5)).into(),
            (_, "key") => self.key().into(),
            (_, "range_end") => self.pick(json!(["", "b", "c", "d", "e", "e", "\0", "\0"])),
            (_, "value") => self.pick(json!(["", "1", "2", "3"])),
            (_, "limit" | "version" | "lease") => self.pick(json!([-1, 0, 1, 1, 2, 2, 3])),
            (_, "watch_id") => self.pick(json!([0, 77])),
            ("SortOrder", _) => self.pick(json!(["NONE", "ASCEND", "DESCEND"])),
            ("SortTarget", _) => self.pick(json!(["KEY", "MOD", "CREATE", "VERSION", "VALUE"])),
            ("CompareResult", _) => self.pick(json!(["EQUAL", "GREATER", "LESS", "NOT_EQUAL"])),
            ("CompareTarget", _) => self.pick(json!(["VERSION", "CREATE", "MOD", "VALUE", "LEASE"])),
            ("FilterType", _) => self.pick(json!([[], ["NOPUT"], ["NODELETE"], ["NODELETE", "NOPUT"]])),
            ("Compare", _) => (0..self.below(3)).map(|_| self.compare()).collect(),
            ("RequestOp", _) => (0..self.below(4)).map(|_| self.operation(depth)).collect(),
            (_, "start_revision") => (self.revision + self.random.random_range(-100..=100)).max(0).into(),
            _ if field.ends_with("revision") => match self.below(12) {
                0 => self.pick(json!([-1, 0, 1])),
                _ => self.any_revision().into(),
            },
            _ => panic!("no values are known for {message}.{field}"),
        }
    }

    pub(super) fn call(&mut self) -> (&'static str, Value) {
        match self.below(80) {
            0..2 => ("lease/grant", json!({"ID": 1 + self.below(3), "TTL": 1_000})),
            2 => ("lease/revoke", json!({"ID": 1 + self.below(3)})),
            3 => ("lease/timetolive", json!({"ID": 1 + self.below(3), "keys": true})),
            4..6 => ("kv/compaction", self.compaction()),
            6..26 => ("kv/txn", self.message("TxnRequest", 0)),
            26..32 => ("kv/txn", self.read_only_txn()),
            32..50 => ("kv/range", self.message("RangeRequest", 0)),
            50..55 => ("kv/deleterange", self.message("DeleteRangeRequest", 0)),
            _ => ("kv/put", self.message("PutRequest", 0)),
        }
    }

    fn compaction(&mut self) -> Value {
        let mut compaction = self.message("CompactionRequest", 0);
        // Before 2 there is nothing to compact; etcd remembers even that.
        if (0..2).contains(&compaction["revision"].as_i64().unwrap_or(0)) {
            compaction["revision"] = self.any_revision().max(2).into();
        }
        compaction
    }

    /// A comparison whose operand mostly matches its target.
    fn compare(&mut self) -> Value {
        let operands = [
            ("VERSION", "version"),
            ("CREATE", "create_revision"),
            ("MOD", "mod_revision"),
            ("VALUE", "value"),
            ("LEASE", "lease"),
        ];
        let mut compare = self.message("Compare", 0);
        compare.as_object_mut().unwrap().retain(|field, _| operands.iter().all(|(_, other)| field != other));
        let matching = operands.iter().find(|(target, _)| compare["target"] == *target && !self.one_in(3));
        let (_, operand) = *matching.unwrap_or_else(|| operands.choose(&mut self.random).unwrap());
        if !self.one_in(8) {
            compare[operand] = self.field("Compare", operand, "", 0);
        }
        compare
    }

    fn txn_range(&mut self) -> Value {
        let mut range = self.message("RangeRequest", 0);
        // In a transaction, etcd takes a negative revision for a compacted one.
        if range["revision"] == -1 {
            range["revision"] = 0.into();
        }
        range
    }

    /// A transaction of ranges, which are often all serializable.
    pub(super) fn read_only_txn(&mut self) -> Value {
        let (mut txn, is_serializable) = (json!({"compare": [self.compare()]}), !self.one_in(3));
        for branch in ["success", "failure"] {
            let ranges = (0..=self.below(2)).map(|_| {
                let mut range = self.txn_range();
                range["serializable"] = (is_serializable || self.one_in(2)).into();
                json!({"request_range": range})
            });
            txn[branch] = ranges.collect();
        }
        txn
    }

    fn operation(&mut self, depth: u32) -> Value {
        match self.below(100) {
            0 => json!({}),
            1..40 => json!({"request_range": self.txn_range()}),
            // Etcd lets one inner transaction put a key, and the next one delete it.
            40..55 if depth == 0 => {
                let mut delete = self.message("DeleteRangeRequest", 0);
                // Etcd lets a transaction put a key and delete it, if it deletes without an end.
                if delete["range_end"] == "\0" {
                    delete["range_end"] = "e".into();
                }
                json!({"request_delete_range": delete})
            }
            55..70 if depth < 2 => json!({"request_txn": self.message("TxnRequest", depth + 1)}),
            _ => json!({"request_put": self.message("PutRequest", 0)}),
        }
    }

    pub(super) fn watch(&mut self) -> Value {
        self.message("WatchCreateRequest", 0)
    }

    pub(super) fn cancel(&mut self) -> Value {
        self.message("WatchCancelRequest", 0)
    }
}

#[test]
fn every_field_of_kv_and_watch_requests_is_drawn_present_and_absent() {
    let mut draw = Draw::new(1);
    for name in MESSAGES {
        let mut seen = BTreeSet::new();
        for _ in 0..1_000 {
            let message = if name == "Compare" { draw.compare() } else { draw.message(name, 0) };
            seen.extend(fields(name).map(|(field, _)| (field, message[field].is_null())));
        }
        assert!(!seen.is_empty() && seen.len() == 2 * fields(name).count(), "{name}: {seen:?}");
    }
}
