//! A stream of random Watch requests, and what a server responds to it.
//!
//! Servers cut events into responses differently, so only each watch's events are compared. A sweep
//! puts and deletes every key, and a watch is over with the last of those changes that it matches.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::draw::{Draw, KEYS};
use crate::json_client::Stream;

const WATCHES: usize = 40;
/// The id of the stream's last watch. Its creation shows that all requests were handled.
const LAST_ID: &str = "9999";

/// The calls of a sweep.
pub(super) fn sweep() -> impl Iterator<Item = (&'static str, Value)> {
    KEYS.into_iter().flat_map(|key| ["kv/put", "kv/deleterange"].map(|call| (call, json!({"key": key}))))
}

/// The requests of one stream. `compacted` is the revision of the latest compaction.
pub(super) fn requests(draw: &mut Draw, compacted: i64) -> Vec<Value> {
    let mut requests = Vec::new();
    // The first watch has the id 0 that a cancellation may name.
    requests.push(json!({"create_request": {"key": "unused"}}));
    for _ in 0..WATCHES {
        let mut create = draw.watch();
        // etcd 3.4 loses a deletion at the revision of a compaction.
        if create["start_revision"] == compacted {
            create["start_revision"] = (compacted + 1).into();
        }
        // Cancelled watches and reused ids have no events, which would race with the requests.
        if create["watch_id"] == 77 {
            create["start_revision"] = 0.into();
        }
        requests.push(json!({"create_request": create}));
        if draw.one_in(8) {
            requests.push(json!({"cancel_request": draw.cancel()}));
        }
        if draw.one_in(20) {
            requests.push(json!({}));
        }
    }
    requests.push(json!({"create_request": {"key": "unused", "watch_id": LAST_ID}}));
    requests
}

/// What a stream has delivered.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Heard {
    /// The responses to requests, in order.
    replies: Vec<Value>,
    /// The events of each watch, and the response that ends it after a compaction.
    events: BTreeMap<String, Vec<Value>>,
}

fn id(response: &Value) -> String {
    response["watch_id"].as_str().unwrap_or("0").into()
}

fn revision(event: &Value) -> i64 {
    event["kv"]["mod_revision"].as_str().map_or(i64::MAX, |revision| revision.parse().unwrap())
}

impl Heard {
    async fn hear(&mut self, stream: &mut Stream) {
        let mut response = stream.next().await;
        assert!(response["result"].is_object(), "{response}");
        let mut response = response["result"].take();
        let events = self.events.entry(id(&response)).or_default();
        if let Value::Array(more) = response["events"].take() {
            events.extend(more);
        } else if !response["compact_revision"].is_null() {
            events.push(json!({"compacted": response["compact_revision"]}));
        } else if response["created"] == true || response["canceled"] == true {
            self.replies.push(response);
        }
    }

    /// Reads until all requests are answered.
    pub(super) async fn replies(stream: &mut Stream) -> Heard {
        let mut heard = Heard::default();
        while heard.replies.last().is_none_or(|last| id(last) != LAST_ID) {
            heard.hear(stream).await;
        }
        heard
    }

    /// Reads until the watches are over, and keeps those that match a change of the sweep that has
    /// ended at `swept`.
    pub(super) async fn finish(mut self, mut stream: Stream, requests: &[Value], swept: i64) -> Heard {
        let mut creates = requests.iter().filter_map(|request| request.get("create_request"));
        let mut ends = BTreeMap::new();
        for reply in &self.replies {
            let create = (reply["created"] == true).then(|| creates.next().unwrap());
            match create.filter(|_| reply["canceled"] != true) {
                Some(create) => ends.extend(last_change(create, reply, swept).map(|end| (id(reply), end))),
                None => _ = ends.remove(&id(reply)),
            }
        }
        for (id, end) in &ends {
            while self.events[id].last().is_none_or(|last| revision(last) < *end) {
                self.hear(&mut stream).await;
            }
        }
        self.events.retain(|id, _| ends.contains_key(id));
        self
    }

    pub(super) fn assert_same(&self, right: &Heard, context: &str) {
        for (number, (reply, right)) in self.replies.iter().zip(&right.replies).enumerate() {
            assert_eq!(reply, right, "reply {number}: {context}");
        }
        for (id, right) in &right.events {
            assert_eq!(self.events.get(id), Some(right), "watch {id}: {context}");
        }
        assert!(self == right, "{context}");
    }
}

/// The revision of the sweep's last change that a watch gets.
fn last_change(create: &Value, created: &Value, swept: i64) -> Option<i64> {
    let (first, end) = (create["key"].as_str().unwrap_or("\0"), create["range_end"].as_str().unwrap_or(""));
    let now: i64 = created["header"]["revision"].as_str().unwrap().parse().unwrap();
    let start = create["start_revision"].as_i64().filter(|start| *start > 0).unwrap_or(now + 1);
    let changes = KEYS.into_iter().flat_map(|key| [(key, "NOPUT"), (key, "NODELETE")]).rev();
    let wanted = changes.zip((start..=swept).rev()).find(|((key, filter), _)| {
        let is_watched =
            if end.is_empty() { *key == first } else { *key >= first && (end == "\0" || *key < end) };
        is_watched && create["filters"].as_array().is_none_or(|filters| !filters.contains(&json!(filter)))
    });
    wanted.map(|(_, revision)| revision)
}
