//! What a compaction means for one caller doesn't depend on other callers, or on other learners
//! (D9).

use std::time::Duration;

use serde_json::{Value, json};
use synod_client::{CallError, Failure, KeyRange, Revision};
use synod_gateway::api::etcdserverpb::{RangeRequest, RangeResponse, RangeStreamResponse};
use synod_protocol::LearnerId;
use tokio::time::sleep;

use super::server::Gateway;
use crate::frames::Connection;
use crate::parameters::each_of;
use crate::{Daemons, for_seeds};

#[test]
fn d14_any_number_of_lists_outlast_each_other_and_a_compaction() {
    for_seeds(async || {
        let daemons =
            Daemons::prepare("many-lists", (1, 1, 2), "[tuning]\nchunk_bytes = 400\n").serving().await;
        let client = daemons.client();
        let value = |round: u8| vec![round; 300];
        let mut lists = Vec::new();
        for round in 0..24 {
            for key in ["a", "b", "c", "d"] {
                client.put(key, value(round)).await.unwrap();
            }
            let mut list = client.list(KeyRange::all());
            for _ in 0..=round % 2 {
                list.next().await.unwrap();
            }
            // Others list the same revision, more often than any table of a fixed size would allow.
            for _ in 0..70 * u8::from(round == 0) {
                client.list(KeyRange::range("b", "z")).next().await.unwrap();
            }
            lists.push(list);
        }
        client.compact(client.put("d", "last").await.unwrap().value).await.unwrap();
        // The lists find their learner again, wherever the session has moved meanwhile.
        client.attach_to(client.cluster(), LearnerId(each_of("LEARNER", &[2, 1])));
        for (round, list) in (0..).zip(&mut lists) {
            let mut last = None;
            while let Some(found) =
                list.next().await.unwrap_or_else(|error| panic!("D14: list {round}: {error}"))
            {
                assert_eq!(found.record.value, value(round), "D14");
                last = Some(found.key);
            }
            assert_eq!(last.unwrap(), "d");
        }
    });
}

#[test]
fn d9_a_compacted_revision_is_refused_by_the_first_learner() {
    for_seeds(async || {
        let mut daemons = Daemons::formed("compacted-at-once", (1, 1, 3)).await;
        let client = daemons.client();
        for _ in 0..4 {
            client.put("k", "").await.unwrap();
        }
        client.compact(Revision(4)).await.unwrap();
        // The compaction is known after a restart too. No other learner could be asked.
        daemons.stop(LearnerId(1)).await;
        daemons.start(LearnerId(1));
        [2, 3].into_iter().for_each(|id| daemons.kill(LearnerId(id)));
        client.get("k").await.unwrap();
        let client = client.with_deadline(Duration::from_millis(900));
        let compacted = CallError::Failed(Failure::Compacted { oldest: Revision(4) });
        assert_eq!(client.list(KeyRange::all()).at(Revision(3)).next().await, Err(compacted.clone()), "D9");
        let mut watch = client.watch(KeyRange::all()).after(Revision(2));
        let refused = tokio::time::timeout(Duration::from_millis(900), watch.next()).await;
        assert_eq!(refused, Ok(Err(compacted)), "D9");
    });
}

#[test]
fn a_range_stream_is_cut_as_etcds_and_its_last_key_comes_with_the_header() {
    for_seeds(async || {
        let daemons = Daemons::formed("range-chunks", (1, 1, 1)).await;
        let (gateway, client) = (Gateway::start(&daemons).await, daemons.client());
        for key in 10..50 {
            client.put(format!("k{key}"), "").await.unwrap();
        }
        for key in 0..4 {
            client.put(format!("m{key}"), vec![b'v'; 530_000]).await.unwrap();
        }
        for (key, end, limit, right, more) in [
            ("k", "l", 0, &[10, 20, 10][..], false),
            ("k", "l", 10, &[10], true),
            ("k", "l", 30, &[10, 20], true),
            ("k", "k40", 0, &[10, 20], false),
            ("l", "m", 0, &[0], false),
            // Two of these values fill a page.
            ("m", "n", 2, &[2], true),
            ("m", "n", 0, &[2, 2], false),
        ] {
            let range = json!({"key": key, "range_end": end, "limit": limit});
            let mut stream = gateway.open("kv/rangestream", range.clone()).await;
            for (number, keys) in (1..).zip(right) {
                let chunk = stream.next().await["result"]["range_response"].take();
                let is_last = number == right.len();
                let found = (
                    chunk["kvs"].as_array().map_or(0, Vec::len),
                    chunk["header"].is_object(),
                    chunk["more"] == true,
                );
                assert_eq!(found, (*keys, is_last, is_last && more), "{range}");
            }
        }
    });
}

#[test]
fn a_watch_whose_filter_drops_every_event_gets_progress() {
    for_seeds(async || {
        let daemons = Daemons::formed("filtered-progress", (1, 1, 1)).await;
        let (gateway, client) = (Gateway::start(&daemons).await, daemons.client());
        let create = json!({"key": "k", "filters": ["NOPUT"], "progress_notify": true});
        let mut stream = gateway.open("watch", json!({"create_request": create})).await;
        assert_eq!(stream.next().await["result"]["created"], true);
        let write = async {
            while client.put("k", "").await.is_ok() {
                sleep(Duration::from_secs(1)).await;
            }
        };
        let progress: Value = tokio::select! {
            biased;
            () = write => panic!("a put has failed"),
            progress = stream.next() => progress,
        };
        assert!(progress["result"]["events"].is_null() && progress["result"]["header"]["revision"] != "1");
    });
}

#[test]
fn d14_a_stream_with_a_limit_outlasts_a_compaction_while_its_client_pauses() {
    for_seeds(async || {
        let daemons = Daemons::formed("paused-range", (1, 1, 1)).await;
        let (gateway, client) = (Gateway::start(&daemons).await, daemons.client());
        for key in 0..9 {
            client.put(format!("k{key}"), vec![b'v'; 600_000]).await.unwrap();
        }
        let range = RangeRequest { key: "k".into(), range_end: "l".into(), limit: 7, ..Default::default() };
        let connection = Connection::open(gateway.address()).await;
        let mut stream = connection.unary("/etcdserverpb.KV/RangeStream", &range).await;
        let mut all = RangeResponse::default();
        while let Some(chunk) = stream.next::<RangeStreamResponse>().await.unwrap() {
            let chunk = chunk.range_response.unwrap();
            all = RangeResponse { kvs: [all.kvs, chunk.kvs].concat(), ..chunk };
            client.compact(client.put("k9", "").await.unwrap().value).await.unwrap();
            sleep(Duration::from_secs(15)).await;
        }
        assert_eq!((all.kvs.len(), all.count, all.more), (7, 9, true), "D14");
    });
}

#[test]
fn d14_a_long_sorted_range_outlasts_a_compaction_while_its_client_pauses() {
    for_seeds(async || {
        // The quota is too small to buffer the responses.
        let mut daemons = Daemons::prepare("paused-sort", (1, 1, 1), "[tuning]\nheld_bytes = 16777216\n");
        daemons.start_all();
        daemons.form().await;
        let (gateway, client) = (Gateway::start(&daemons).await, daemons.client());
        for key in 10..32 {
            client.put(format!("k{key}"), vec![key; 900_000]).await.unwrap();
        }
        let connection = Connection::open(gateway.address()).await;
        let mut calls = Vec::new();
        // By key (0), whose values are fetched one by one, and by value (4).
        for (sort_target, limit) in [(0, 21), (4, 22)] {
            let (key, range_end) = ("k".into(), "l".into());
            let range =
                RangeRequest { key, range_end, sort_order: 2, sort_target, limit, ..Default::default() };
            calls.push((limit, connection.unary("/etcdserverpb.KV/Range", &range).await));
        }
        sleep(Duration::from_secs(15)).await;
        client.delete("k11").await.unwrap();
        client.compact(client.put("k12", "").await.unwrap().value).await.unwrap();
        sleep(Duration::from_secs(15)).await;
        for (limit, mut call) in calls {
            let all: RangeResponse = call.next().await.unwrap().expect("D14: it has failed");
            let found = Vec::from_iter(all.kvs.iter().map(|kv| (kv.value.len(), kv.value[0])));
            assert_eq!(found, Vec::from_iter((10..32).rev().map(|key| (900_000, key)).take(limit as usize)));
            assert_eq!((all.count, all.more), (22, limit < 22));
        }
    });
}
