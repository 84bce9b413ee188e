//! Bursts of small requests, each in a frame of its own, hold, also while the cluster doesn't
//! answer.

use std::time::Duration;

use futures::future::join_all;
use serde_json::json;
use synod_gateway::api::etcdserverpb::watch_request::RequestUnion;
use synod_gateway::api::etcdserverpb::{
    LeaseKeepAliveRequest, LeaseKeepAliveResponse, PutRequest, PutResponse, RangeRequest, RangeResponse,
    WatchCancelRequest, WatchCreateRequest, WatchRequest, WatchResponse,
};
use synod_gateway::api::v3electionpb::{LeaderRequest, LeaderResponse};
use synod_protocol::{AcceptorId, LearnerId};
use tokio::time::sleep;

use super::server::Gateway;
use crate::frames::Connection;
use crate::{Daemons, for_seeds, http};

const KEEP_ALIVE: &str = "/etcdserverpb.Lease/LeaseKeepAlive";
const OBSERVE: &str = "/v3electionpb.Election/Observe";
const WATCH: &str = "/etcdserverpb.Watch/Watch";

fn create(key: &'static str) -> WatchRequest {
    let create = WatchCreateRequest { key: key.into(), ..Default::default() };
    WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }
}

#[test]
fn d22_a_hundred_thousand_renewals_on_one_stream_outlast_an_outage_and_block_no_other_call() {
    const RENEWALS: i64 = 100_000;
    for_seeds(async || {
        let daemons = Daemons::formed("renewal-burst", (1, 1, 1)).await;
        let gateway = Gateway::start(&daemons).await;
        // Ids of this size make the burst longer than the stream's window.
        let id = |number: i64| (1 << 62) + number % 3;
        for number in [1, 2] {
            gateway.ask("lease/grant", json!({"ID": id(number), "TTL": 100 * number})).await;
        }
        let connection = Connection::open(gateway.address()).await;
        daemons.hosts.pause(AcceptorId(1));
        let mut stream = connection.call(KEEP_ALIVE, &[]).await;
        (0..RENEWALS).for_each(|number| stream.send(&LeaseKeepAliveRequest { id: id(number) }));
        // That is longer than the deadline of a call.
        sleep(Duration::from_secs(25)).await;
        let get = RangeRequest { key: "k".into(), serializable: true, ..Default::default() };
        connection
            .unary("/etcdserverpb.KV/Range", &get)
            .await
            .next::<RangeResponse>()
            .await
            .unwrap()
            .unwrap();
        daemons.hosts.resume(AcceptorId(1));
        for number in 0..RENEWALS {
            let renewed: LeaseKeepAliveResponse = stream.next().await.unwrap().unwrap();
            assert_eq!((renewed.id, renewed.ttl), (id(number), number % 3 * 100), "D22: renewal {number}");
        }
    });
}

#[test]
fn a_single_renewal_fails_in_an_outage() {
    for_seeds(async || {
        let daemons = Daemons::formed("single-renewal", (1, 1, 1)).await;
        let gateway = Gateway::start(&daemons).await;
        gateway.ask("lease/grant", json!({"ID": 7, "TTL": 100})).await;
        daemons.hosts.pause(AcceptorId(1));
        let answer = gateway.open("lease/keepalive", json!({"ID": 7})).await.next().await;
        assert!(answer.to_string().contains("etcdserver: "), "{answer}");
    });
}

#[test]
fn streams_that_fail_with_frames_under_way_keep_their_connection() {
    for_seeds(async || {
        let mut daemons = Daemons::formed("failed-bursts", (1, 1, 1)).await;
        let gateway = Gateway::start(&daemons).await;
        let connection = Connection::open(gateway.address()).await;
        daemons.kill(AcceptorId(1));
        sleep(Duration::from_secs(10)).await;
        for _ in 0..3 {
            let mut stream = connection.call(KEEP_ALIVE, &[("hasleader", "true")]).await;
            (0..4_000).for_each(|id| stream.send(&LeaseKeepAliveRequest { id }));
            assert_eq!(stream.next::<LeaseKeepAliveResponse>().await.unwrap(), None);
        }
        daemons.start(AcceptorId(1));
        let put = PutRequest { key: "k".into(), ..Default::default() };
        connection.unary("/etcdserverpb.KV/Put", &put).await.next::<PutResponse>().await.unwrap().unwrap();
    });
}

#[test]
fn thousands_of_watches_begin_after_an_outage_and_are_cancelled_during_one() {
    const WATCHES: i64 = 3_000;
    for_seeds(async || {
        let daemons = Daemons::formed("watch-burst", (1, 1, 1)).await;
        let gateway = Gateway::start(&daemons).await;
        let mut stream = Connection::open(gateway.address()).await.call(WATCH, &[]).await;
        daemons.hosts.pause(LearnerId(1));
        (0..WATCHES).for_each(|_| stream.send(&create("k")));
        sleep(Duration::from_secs(3)).await;
        daemons.hosts.resume(LearnerId(1));
        for id in 0..WATCHES {
            let created: WatchResponse = stream.next().await.unwrap().unwrap();
            assert_eq!((created.watch_id, created.created, created.canceled), (id, true, false));
        }
        gateway.ask("kv/put", json!({"key": "other"})).await;
        daemons.hosts.pause(LearnerId(1));
        for watch_id in (0..WATCHES).rev() {
            let cancel = RequestUnion::CancelRequest(WatchCancelRequest { watch_id });
            stream.send(&WatchRequest { request_union: Some(cancel) });
        }
        for id in (0..WATCHES).rev() {
            let WatchResponse { header, watch_id, canceled, .. } = stream.next().await.unwrap().unwrap();
            assert_eq!((watch_id, canceled, header.unwrap().revision), (id, true, 2));
        }
    });
}

#[test]
fn i14_thousands_of_observers_take_turns_to_read_their_leader() {
    for_seeds(async || {
        let daemons = Daemons::formed("observer-burst", (1, 1, 1)).await;
        let gateway = Gateway::start(&daemons).await;
        let leadership = daemons.client().elect("e", "first", Duration::from_secs(600)).await.unwrap();
        let connection = Connection::open(gateway.address()).await;

        // Without a quorum, each read that has begun stays at the learner. The gateway resends
        // those 528 reads, so the learner has a multiple of that.
        daemons.hosts.pause(AcceptorId(1));
        let mut observers = Vec::new();
        for _ in 0..3_000 {
            observers.push(connection.unary(OBSERVE, &LeaderRequest { name: "e".into() }).await);
        }
        sleep(Duration::from_secs(2)).await;
        let (_, metrics) = http::get(&daemons, LearnerId(1).into(), "/metrics").await;
        let line = metrics.lines().find(|line| line.starts_with("synod_learner_waiting_reads")).unwrap();
        let reads: usize = line.rsplit(' ').next().unwrap().parse().unwrap();
        assert!((500..3_000).contains(&reads), "I14: {reads} reads are in flight");
        daemons.hosts.resume(AcceptorId(1));

        for (value, next) in [("first", "second"), ("second", "third")] {
            for observer in &mut observers {
                let response: LeaderResponse = observer.next().await.unwrap().unwrap();
                assert_eq!(response.kv.unwrap().value, value);
            }
            leadership.proclaim(next).await.unwrap();
        }
    });
}

#[test]
fn a8_a_watcher_that_reads_outlasts_those_of_its_caller_that_have_stopped() {
    for_seeds(async || {
        let tuning = "[tuning]\nheld_bytes = 1000000\n";
        let daemons = Daemons::prepare("stalled-watchers", (1, 1, 1), tuning).serving().await;
        let gateway = Gateway::start(&daemons).await;
        let mut streams = Vec::new();
        for _ in 0..9 {
            let mut stream = Connection::open(gateway.address()).await.call(WATCH, &[]).await;
            stream.send(&create("k"));
            assert!(stream.next::<WatchResponse>().await.unwrap().unwrap().created);
            streams.push(stream);
        }
        for version in 1..=3 {
            daemons.client().put("k", vec![0; 300_000]).await.unwrap();
            let response: WatchResponse = streams[0].next().await.unwrap().unwrap();
            assert_eq!(response.events[0].kv.as_ref().unwrap().version, version, "D18");
        }
        let mut evicted = 0;
        for stream in &mut streams[1..] {
            evicted += usize::from(stream.next::<WatchResponse>().await.is_err());
        }
        assert!(evicted >= 4, "I14: only {evicted} stalled streams have given up their memory");
    });
}

#[test]
fn a8_watchers_that_read_slowly_keep_their_connections() {
    for_seeds(async || {
        let daemons =
            Daemons::prepare("slow-watchers", (1, 1, 1), "[tuning]\nheld_bytes = 1000000\n").serving().await;
        let gateway = Gateway::start(&daemons).await;
        daemons.client().put("k", vec![0; 900_000]).await.unwrap();
        let watch = async |_| {
            let mut stream = Connection::open(gateway.address()).await.call(WATCH, &[]).await;
            let create = WatchCreateRequest { key: "k".into(), start_revision: 1, ..Default::default() };
            stream.send(&WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) });
            assert!(stream.next::<WatchResponse>().await.unwrap().unwrap().created);
            let response = stream.next_slowly::<WatchResponse>(Duration::from_millis(500)).await;
            assert_eq!(response.expect("A8: it was evicted").unwrap().events.len(), 1);
        };
        join_all((0..6).map(watch)).await;
    });
}
