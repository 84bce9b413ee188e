//! Several watches in one stream, and answers that are too long for one piece.

use std::time::Duration;

use futures::stream;
use prost::Message;
use serde_json::json;
use synod_gateway::api::etcdserverpb::watch_request::RequestUnion;
use synod_gateway::api::etcdserverpb::{
    PutRequest, PutResponse, RangeRequest, RangeResponse, RangeStreamResponse, WatchCreateRequest,
    WatchRequest, WatchResponse,
};
use synod_import::etcd_client::EtcdClient;
use synod_tests::DEADLINE;
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::server::Gateway;
use crate::{Daemons, for_seeds};

/// A stream of watches: a function that sends a request, and one that waits for the next reply.
pub(super) async fn watches(
    etcd: &EtcdClient,
) -> (impl Fn(RequestUnion), impl AsyncFnMut() -> WatchResponse) {
    let (ask, mut asked) = mpsc::unbounded_channel();
    let asked = stream::poll_fn(move |context| asked.poll_recv(context));
    let mut answers = etcd.stream::<_, WatchResponse>("/etcdserverpb.Watch/Watch", asked).await.unwrap();
    let hear = async move || timeout(DEADLINE, answers.message()).await.unwrap().unwrap().unwrap();
    (move |one| ask.send(WatchRequest { request_union: Some(one) }).unwrap(), hear)
}

async fn put(etcd: &EtcdClient, key: String, bytes: usize) {
    let put = PutRequest { key: key.into(), value: vec![b'v'; bytes].into(), ..Default::default() };
    etcd.unary::<_, PutResponse>("/etcdserverpb.KV/Put", put).await.unwrap();
}

#[test]
fn progress_ends_no_quiet_watch_and_never_precedes_the_start_of_a_watch() {
    for_seeds(async || {
        let daemons = Daemons::formed("gateway-progress", (1, 1, 1)).await;
        let gateway = Gateway::start(&daemons).await;
        let etcd = EtcdClient::connect(gateway.address(), &Default::default()).await.unwrap();
        let (ask, mut hear) = watches(&etcd).await;
        for start_revision in [0, 7, -1] {
            let (key, range_end) = ("a".into(), "b".into());
            ask(RequestUnion::CreateRequest(WatchCreateRequest {
                key,
                range_end,
                start_revision,
                ..Default::default()
            }));
            assert_eq!(hear().await.cancel_reason.ends_with("has been compacted"), start_revision < 0);
        }
        for _ in 2..=5 {
            put(&etcd, "other".into(), 1).await;
        }
        gateway.ask("kv/compaction", json!({"revision": 5})).await;
        let summary =
            |answer: WatchResponse| (answer.watch_id, answer.header.unwrap().revision, answer.events.len());
        // The refusal of the next request shows that the first one got no response.
        ask(RequestUnion::ProgressRequest(Default::default()));
        ask(RequestUnion::CreateRequest(WatchCreateRequest { start_revision: -1, ..Default::default() }));
        assert!(hear().await.canceled, "D18: a client would resume its second watch from revision 6");
        put(&etcd, "a".into(), 1).await;
        assert_eq!(summary(hear().await), (0, 6, 1));
        ask(RequestUnion::ProgressRequest(Default::default()));
        assert_eq!(summary(hear().await), (-1, 6, 0));
        put(&etcd, "a".into(), 1).await;
        let mut both = [summary(hear().await), summary(hear().await)];
        both.sort_unstable();
        assert_eq!(both, [(0, 7, 1), (1, 7, 1)]);
    });
}

#[test]
fn long_answers_come_in_pieces_that_add_up() {
    for_seeds(async || {
        const KEYS: usize = 20;
        let daemons = Daemons::formed("gateway-long", (1, 1, 1)).await;
        let gateway = Gateway::start(&daemons).await;
        let etcd = EtcdClient::connect(gateway.address(), &Default::default()).await.unwrap();
        let key = |number| format!("k{number:02}");
        for number in 0..KEYS {
            put(&etcd, key(number), 520 << 10).await;
        }
        let range = RangeRequest { key: "k".into(), range_end: "l".into(), limit: 18, ..Default::default() };
        let whole: RangeResponse = etcd.unary("/etcdserverpb.KV/Range", range.clone()).await.unwrap();
        assert!(whole.kvs.iter().map(|kv| kv.key.clone()).eq((0..18).map(key)));
        assert_eq!((whole.count, whole.more, whole.header.unwrap().revision), (20, true, 21));
        let mut pieces =
            etcd.stream("/etcdserverpb.KV/RangeStream", stream::iter([range.clone()])).await.unwrap();
        let mut sum = RangeResponse::default();
        while let Some(RangeStreamResponse { range_response: Some(piece) }) = pieces.message().await.unwrap()
        {
            assert!(sum.header.is_none() && piece.encoded_len() < 4 << 20);
            sum.merge(&piece.encode_to_vec()[..]).unwrap();
        }
        assert!(sum == whole);
        let text = gateway.ask("kv/range", json!({"key": "k", "range_end": "l", "limit": 18})).await;
        assert_eq!(json!([text["kvs"][17]["key"], text["count"], text["more"]]), json!(["k17", "20", true]));
        let last = RangeRequest { limit: 1, sort_order: 2, ..range };
        let last: RangeResponse = etcd.unary("/etcdserverpb.KV/Range", last).await.unwrap();
        assert_eq!((&last.kvs[0].key[..], last.count, last.more), (&b"k19"[..], 20, true));

        let (ask, mut hear) = watches(&etcd).await;
        for fragment in [true, true, false] {
            let (key, range_end) = ("k".into(), "l".into());
            ask(RequestUnion::CreateRequest(WatchCreateRequest {
                key,
                range_end,
                fragment,
                prev_kv: true,
                ..Default::default()
            }));
            assert!(hear().await.created);
        }
        gateway.ask("kv/deleterange", json!({"key": "k", "range_end": "l"})).await;
        for _ in 0..3 {
            let (mut watch, mut events) = (None, 0);
            while events < KEYS {
                let piece = hear().await;
                assert_eq!(*watch.get_or_insert(piece.watch_id), piece.watch_id, "another answer is between");
                assert!(piece.encoded_len() <= 4 << 20);
                events += piece.events.len();
                assert_eq!(piece.fragment, events < KEYS);
            }
        }
    });
}

#[test]
fn a_sorted_list_may_be_longer_than_what_the_gateway_holds() {
    for_seeds(async || {
        let daemons = Daemons::formed("gateway-sorted", (1, 1, 1)).await;
        let gateway = Gateway::start(&daemons).await;
        let etcd = EtcdClient::connect(gateway.address(), &Default::default()).await.unwrap();
        for number in 0..36 {
            put(&etcd, format!("k{}", number * 7 % 36), 1_000_000 + number % 5).await;
        }
        let all = RangeRequest { key: "k".into(), range_end: "l".into(), revision: 37, ..Default::default() };
        put(&etcd, "k7".into(), 1).await;
        let ask =
            async |range| etcd.unary::<_, RangeResponse>("/etcdserverpb.KV/Range", range).await.unwrap();
        let whole = ask(all.clone()).await;
        // By the revision of the last change (3), or by value (4).
        for (sort_target, limit) in [(3, 36), (4, 35)] {
            let mut right = RangeResponse { more: limit < 36, ..whole.clone() };
            right
                .kvs
                .sort_by_key(|kv| -if sort_target == 3 { kv.mod_revision } else { kv.value.len() as i64 });
            right.kvs.truncate(limit as usize);
            let sorted = ask(RangeRequest { sort_order: 2, sort_target, limit, ..all.clone() }).await;
            assert!(sorted == right, "by {sort_target}");
        }
    });
}

#[test]
fn d18_progress_names_the_last_change_that_was_delivered_while_others_write() {
    for_seeds(async || {
        let daemons = Daemons::formed("gateway-racing", (1, 1, 1)).await;
        let gateway = Gateway::start(&daemons).await;
        let (etcd, writer) =
            (EtcdClient::connect(gateway.address(), &Default::default()).await.unwrap(), daemons.client());
        let (ask, mut hear) = watches(&etcd).await;
        let create = WatchCreateRequest { key: "k".into(), ..Default::default() };
        ask(RequestUnion::CreateRequest(create));
        let mut reported = hear().await.header.unwrap().revision;
        // A quiet watch must ask its learner for its progress, which takes a moment.
        ask(RequestUnion::CreateRequest(WatchCreateRequest { key: "quiet".into(), ..Default::default() }));
        assert!(hear().await.created);
        let write = move |pause_ms| {
            let writer = writer.clone();
            async move {
                while writer.put("k", "").await.is_ok() {
                    tokio::time::sleep(Duration::from_millis(pause_ms)).await;
                }
            }
        };
        let writing = tokio::spawn(futures::future::join_all([0, 1, 3].map(write)));
        while reported < 120 {
            // They share one query for the newest revision, which the watch passes meanwhile.
            (0..30).for_each(|_| ask(RequestUnion::ProgressRequest(Default::default())));
            for _ in 0..30 {
                let mut answer = hear().await;
                while let Some(last) = answer.events.pop() {
                    (reported, answer) = (last.kv.unwrap().mod_revision, hear().await);
                }
                assert_eq!(answer.header.unwrap().revision, reported, "D18: progress");
            }
        }
        writing.abort();
    });
}

/// The etcd that the other tests compare with may be older.
#[test]
fn it_answers_as_the_newest_etcd_and_as_kubernetes_expects() {
    for_seeds(async || {
        let daemons = Daemons::formed("gateway-newest", (1, 1, 1)).await;
        let gateway = Gateway::start_with(&daemons, &["--watch-progress-notify-interval", "100ms"]).await;
        for _ in 2..=4 {
            gateway.ask("kv/put", json!({"key": "a"})).await;
        }
        for compacted in [2, 3] {
            gateway.ask("kv/compaction", json!({"revision": compacted})).await;
            let create = json!({"key": "a", "start_revision": 3, "prev_kv": true, "progress_notify": true});
            let mut watch = gateway.open("watch", json!({"create_request": create})).await;
            watch.next().await;
            let events = watch.next().await["result"]["events"].take();
            assert_eq!([0, 1].map(|at| events[at]["prev_kv"].is_object()), [compacted < 3, true]);
            assert_eq!(watch.next().await["result"], json!({"header": {"revision": "4"}}));
        }
        let sorted = gateway.open("kv/rangestream", json!({"key": "a", "sort_order": 2})).await.next().await;
        assert_eq!(sorted["error"]["message"], "RangeStream does not support custom sort orders");
        let text = crate::http::text(gateway.post("", "kv/range", r#"{"key":"YQ=="}"#.into()).await).await;
        assert!(
            text.starts_with(r#"{"header":"#) && text.ends_with(r#""version":"3"}],"count":"1"}"#),
            "{text}"
        );
        assert_eq!(gateway.ask("election/resign", json!({})).await["code"], 2);
        let root = gateway.log_in().await;
        for call in ["lease/leases", "lease/timetolive", "maintenance/status", "cluster/member/list"] {
            assert_eq!(
                gateway.ask(call, json!({})).await["message"],
                "etcdserver: user name is empty",
                "{call}"
            );
            assert!(gateway.ask_as(&root, call, json!({})).await["header"].is_object(), "{call}");
        }
    });
}

#[test]
fn d18_watches_that_share_polls_each_get_every_change_and_wait_for_no_other() {
    for_seeds(async || {
        const PUTS: i64 = 60;
        let daemons = Daemons::formed("gateway-shared", (1, 1, 1)).await;
        let gateway = Gateway::start(&daemons).await;
        let etcd = EtcdClient::connect(gateway.address(), &Default::default()).await.unwrap();
        let create = |start_revision| {
            let (key, range_end) = ("k".into(), "l".into());
            RequestUnion::CreateRequest(WatchCreateRequest {
                key,
                range_end,
                start_revision,
                ..Default::default()
            })
        };
        // Connections go to the gateway's two workers in turn, so this one shares polls with
        // `etcd`.
        let mut stalled = etcd.clone();
        for _ in 0..2 {
            stalled = EtcdClient::connect(gateway.address(), &Default::default()).await.unwrap();
        }
        let (mut quick, mut slow) = (watches(&etcd).await, watches(&stalled).await);
        for (ask, hear) in [&mut quick, &mut slow] {
            for _ in 0..3 {
                ask(create(0));
                assert!(hear().await.created);
            }
        }
        // The watches wait after revision 1. A new one from there must still find it compacted.
        for _ in 2..=3 {
            put(&etcd, "other".into(), 1).await;
        }
        gateway.ask("kv/compaction", json!({"revision": 3})).await;
        quick.0(create(2));
        assert!(quick.1().await.created);
        assert_eq!(quick.1().await.compact_revision, 3, "D9");

        // The slow stream isn't read until the quick one has all, which is more than its buffers
        // take.
        let writer = etcd.clone();
        tokio::spawn(async move {
            for number in 0..PUTS {
                put(&writer, format!("k{}", number % 7), 100 << 10).await;
            }
        });
        for (ask, hear) in [&mut quick, &mut slow] {
            let mut last = [3; 3];
            while last != [3 + PUTS; 3] {
                let response = hear().await;
                for event in &response.events {
                    let last = &mut last[response.watch_id as usize];
                    *last += 1;
                    assert_eq!(
                        event.kv.as_ref().unwrap().mod_revision,
                        *last,
                        "D18: watch {}",
                        response.watch_id
                    );
                }
                if response.watch_id == 0 {
                    ask(RequestUnion::ProgressRequest(Default::default()));
                }
            }
        }
    });
}

#[test]
fn d14_each_page_of_a_list_counts_the_rest_as_it_was() {
    for_seeds(async || {
        const KEYS: usize = 30;
        let daemons = Daemons::formed("gateway-counts", (1, 1, 1)).await;
        let gateway = Gateway::start(&daemons).await;
        let etcd = EtcdClient::connect(gateway.address(), &Default::default()).await.unwrap();
        let key = |number: usize| format!("k{number:02}");
        for number in 0..KEYS {
            put(&etcd, key(number), 1).await;
        }
        // Pages follow each other, skip some that another gateway would have served, and go back.
        for (deleted, first) in [0, 4, 16, 20, 8, 8, 28].into_iter().enumerate() {
            put(&etcd, format!("{}-new", key(KEYS - 1 - deleted)), 1).await;
            gateway.ask("kv/deleterange", json!({"key": key(KEYS - 1 - 2 * deleted)})).await;
            let (key, range_end, revision) = (key(first).into(), "l".into(), KEYS as i64 + 1);
            let range = RangeRequest { key, range_end, revision, limit: 4, ..Default::default() };
            let page: RangeResponse = etcd.unary("/etcdserverpb.KV/Range", range).await.unwrap();
            assert_eq!(
                (page.count as usize, page.more),
                (KEYS - first, first + 4 < KEYS),
                "D14: from {first}"
            );
        }
    });
}
