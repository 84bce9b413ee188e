//! I14: whatever one caller leaves unread, a gateway's resident memory grows by less than three
//! times `held_bytes`.

use std::io::Write;
use std::net::TcpStream;
use std::time::Duration;

use futures::future::try_join_all;
use prost::Message;
use rustix::process::Signal;
use serde_json::json;
use synod_gateway::api::etcdserverpb::watch_request::RequestUnion;
use synod_gateway::api::etcdserverpb::{
    LeaseKeepAliveRequest, PutRequest, PutResponse, RangeRequest, WatchCreateRequest, WatchRequest,
    WatchResponse,
};
use synod_gateway::api::v3electionpb::LeaderRequest;
use synod_gateway::api::v3lockpb::LockRequest;
use synod_supervisor::resource_usage::ResourceUsage;
use synod_tests::{Daemons, command, signal};

use super::program::Gateway;
use crate::backups::client;
use crate::frames::{Call, Connection};

async fn cluster(name: &str, held_bytes: u64) -> Daemons {
    let mut daemons = Daemons::prepare(name, (1, 1, 1), &format!("[tuning]\nheld_bytes = {held_bytes}\n"));
    daemons.start_all();
    daemons.form().await;
    daemons
}

/// Runs `load` against a new gateway, and keeps what it returns while the memory is measured.
async fn stays_small<T>(daemons: &Daemons, kind: &str, load: impl AsyncFnOnce(&Gateway) -> T) {
    let gateway = Gateway::start(&daemons.file);
    gateway.ask("kv/range", json!({"key": "warm"})).await;
    let resident = || ResourceUsage::of(gateway.process.id(), &daemons.folder).memory_bytes;
    let before = resident();
    let _unread = load(&gateway).await;
    // The memory has settled once it hasn't grown for a while.
    let (mut peak, mut quiet) = (before, 0);
    while quiet < 10 && peak - before < 3 * daemons.cluster.tuning.held_bytes {
        tokio::time::sleep(Duration::from_millis(100)).await;
        let now = resident();
        quiet = if now > peak + (64 << 10) { 0 } else { quiet + 1 };
        peak = peak.max(now);
    }
    println!("{kind}: {} MiB", (peak - before) >> 20);
    assert!(
        peak - before < 3 * daemons.cluster.tuning.held_bytes,
        "I14: {kind} take {} MiB",
        (peak - before) >> 20
    );
}

/// So many calls with one request each, on one connection.
async fn calls(gateway: &Gateway, count: usize, path: &str, request: impl Message) -> Vec<Call> {
    let (connection, mut calls) = (Connection::open(gateway.address()).await, Vec::new());
    for _ in 0..count {
        calls.push(connection.unary(path, &request).await);
    }
    calls
}

/// So many JSON calls, each on a connection of its own.
fn posts(gateway: &Gateway, count: usize, call: &str, body: &str) -> Vec<TcpStream> {
    let post = |_| {
        let mut stream = TcpStream::connect(gateway.address()).unwrap();
        let length = body.len();
        write!(
            stream,
            "POST /v3/{call} HTTP/1.1\r\nHost: localhost\r\nContent-Length: {length}\r\n\r\n{body}"
        )
        .unwrap();
        stream
    };
    (0..count).map(post).collect()
}

fn watch(start_revision: i64) -> WatchRequest {
    let create =
        WatchCreateRequest { key: "k".into(), range_end: "l".into(), start_revision, ..Default::default() };
    WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }
}

#[tokio::test(flavor = "multi_thread")]
async fn i14_large_unread_responses_of_each_kind_stay_within_the_quota() {
    let daemons = cluster("gateway-large-unread", 64 << 20).await;
    let client = client(&daemons);
    for key in 0..7 {
        client.put(format!("k{key}"), vec![b'v'; 1_000_000]).await.unwrap();
    }
    let _leadership = client.elect("e", vec![b'v'; 1_000_000], Duration::from_secs(600)).await.unwrap();
    let one = RangeRequest { key: "k1".into(), ..Default::default() };
    let all = RangeRequest { key: "k".into(), range_end: "l".into(), ..Default::default() };
    let check = async |kind, count, path, request: &RangeRequest| {
        stays_small(&daemons, kind, async |gateway| calls(gateway, count, path, request.clone()).await).await;
    };
    check("gets", 300, "/etcdserverpb.KV/Range", &one).await;
    check("lists", 30, "/etcdserverpb.KV/Range", &all).await;
    check("streamed lists", 60, "/etcdserverpb.KV/RangeStream", &all).await;
    check("downloads", 60, "/etcdserverpb.Maintenance/Snapshot", &RangeRequest::default()).await;
    let in_json = async |kind, call, body| {
        stays_small(&daemons, kind, async |gateway| posts(gateway, 30, call, body)).await;
    };
    in_json("downloads in JSON", "maintenance/snapshot", "{}").await;
    in_json(
        "watches in JSON",
        "watch",
        r#"{"create_request":{"key":"aw==","range_end":"bA==","start_revision":1}}"#,
    )
    .await;
    let watches = async |gateway: &Gateway| calls(gateway, 60, "/etcdserverpb.Watch/Watch", watch(1)).await;
    stays_small(&daemons, "watches", watches).await;
    let observe = LeaderRequest { name: "e".into() };
    let observers =
        async |gateway: &Gateway| calls(gateway, 300, "/v3electionpb.Election/Observe", observe).await;
    stays_small(&daemons, "observers", observers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn i14_watches_that_catch_up_at_once_stay_within_a_small_quota() {
    let daemons = cluster("gateway-catching-up", 16 << 20).await;
    let client = client(&daemons);
    for _ in 0..7 {
        client.put("k", vec![b'v'; 900_000]).await.unwrap();
    }
    let watches = async |gateway: &Gateway| calls(gateway, 200, "/etcdserverpb.Watch/Watch", watch(2)).await;
    stays_small(&daemons, "watches", watches).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn i14_a_large_write_that_many_different_watches_see_stays_within_a_small_quota() {
    let daemons = cluster("gateway-large-event", 8 << 20).await;
    let watches = async |gateway: &Gateway| {
        let mut stream =
            Connection::open(gateway.address()).await.call("/etcdserverpb.Watch/Watch", &[]).await;
        for number in 0..150 {
            let create = WatchCreateRequest {
                key: "k".into(),
                range_end: format!("l{number}").into(),
                ..Default::default()
            };
            stream.send(&WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) });
            assert!(stream.next::<WatchResponse>().await.unwrap().unwrap().created);
        }
        client(&daemons).put("k", vec![b'v'; 1_000_000]).await.unwrap();
        stream
    };
    stays_small(&daemons, "events", watches).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn i14_many_small_calls_of_each_kind_stay_within_the_quota() {
    let daemons = cluster("gateway-small-unread", 32 << 20).await;
    let streams =
        async |gateway: &Gateway| calls(gateway, 8_000, "/etcdserverpb.Watch/Watch", watch(0)).await;
    stays_small(&daemons, "watch streams", streams).await;
    stays_small(&daemons, "watches on one stream", async |gateway| {
        let mut stream =
            Connection::open(gateway.address()).await.call("/etcdserverpb.Watch/Watch", &[]).await;
        for _ in 0..20_000 {
            stream.send(&watch(0));
        }
        for _ in 0..20_000 {
            stream.next::<WatchResponse>().await.unwrap().unwrap();
        }
        stream
    })
    .await;
    stays_small(&daemons, "unfinished calls with large headers", async |gateway| {
        let (connection, mut calls) = (Connection::open(gateway.address()).await, Vec::new());
        let padding = "h".repeat(8_000);
        for _ in 0..4_000 {
            calls.push(connection.call("/etcdserverpb.KV/Put", &[("padding", &padding)]).await);
        }
        calls
    })
    .await;
    stays_small(&daemons, "renewals", async |gateway| {
        let mut streams = Vec::new();
        for _ in 0..16 {
            let connection = Connection::open(gateway.address()).await;
            let mut stream = connection.call("/etcdserverpb.Lease/LeaseKeepAlive", &[]).await;
            (0..30_000).for_each(|_| stream.send(&LeaseKeepAliveRequest { id: 7 }));
            streams.push(stream);
        }
        streams
    })
    .await;
    stays_small(&daemons, "waiting locks", async |gateway| {
        let (connection, mut waiting) = (Connection::open(gateway.address()).await, Vec::new());
        for name in 0..4_000 {
            let lock = LockRequest { name: (name / 2).to_string().into(), lease: 0 };
            waiting.push(connection.unary("/v3lockpb.Lock/Lock", &lock).await);
        }
        waiting
    })
    .await;
    stays_small(&daemons, "logins", async |gateway| {
        super::random::log_in(gateway).await;
        for name in 0..12 {
            gateway.ask("auth/authenticate", json!({"name": name.to_string(), "password": "wrong"})).await;
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn i14_the_waiters_of_one_lock_keep_no_copies_of_its_queue() {
    let daemons = cluster("gateway-long-queue", 32 << 20).await;
    let client = client(&daemons);

    // These tickets fill more than one page of a list. A rewritten key with such a name counts as a
    // ticket even without a lease.
    let put = |number: u64| client.put(format!("queue/{:x}", (1 << 60) + number), "");
    for hundred in (0..101).chain(0..101) {
        try_join_all((100 * hundred..100 * (hundred + 1)).map(put)).await.unwrap();
    }

    let lock = LockRequest { name: "queue".into(), lease: 0 };
    stays_small(&daemons, "waiters", async |gateway| calls(gateway, 400, "/v3lockpb.Lock/Lock", lock).await)
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn i14_watch_streams_that_wait_for_the_cluster_stay_within_the_quota() {
    let daemons = cluster("gateway-waiting-watches", 32 << 20).await;
    let gateway = Gateway::start(&daemons.file);
    gateway.ask("kv/range", json!({"key": "warm"})).await;

    // An unused buffer isn't resident, but it counts towards `RLIMIT_DATA`.
    let allocated_mib = || {
        let status = std::fs::read_to_string(format!("/proc/{}/status", gateway.process.id())).unwrap();
        let size = status.lines().find_map(|line| line.strip_prefix("VmData:")).unwrap();
        size.trim_end_matches("kB").trim().parse::<u64>().unwrap() >> 10
    };
    let before = allocated_mib();

    daemons.pids().into_values().for_each(|pid| signal(pid, Signal::STOP));
    let mut streams = calls(&gateway, 8_000, "/etcdserverpb.Watch/Watch", watch(0)).await;
    let last = streams.last_mut().unwrap().next::<WatchResponse>().await;
    assert!(!matches!(last, Ok(Some(_))), "the quota admits all streams");

    let grown = allocated_mib() - before;
    assert!(grown < 3 * 32, "I14: waiting watch streams take {grown} MiB");
}

#[tokio::test(flavor = "multi_thread")]
async fn i14_uploads_that_wait_for_the_cluster_stay_within_the_quota() {
    let daemons = cluster("gateway-waiting-uploads", 32 << 20).await;
    let gateway = Gateway::start(&daemons.file);
    gateway.ask("kv/range", json!({"key": "warm"})).await;
    let resident_mib = || ResourceUsage::of(gateway.process.id(), &daemons.folder).memory_bytes >> 20;
    let before = resident_mib();

    // Each put waits for its authorization, with one full frame and one short frame.
    daemons.pids().into_values().for_each(|pid| signal(pid, Signal::STOP));
    let put = PutRequest { key: "k".into(), value: vec![b'v'; 17_000].into(), ..Default::default() };
    let mut puts = calls(&gateway, 8_000, "/etcdserverpb.KV/Put", put).await;
    let last = puts.last_mut().unwrap().next::<PutResponse>().await;
    assert!(!matches!(last, Ok(Some(_))), "the quota admits all puts");

    let grown = resident_mib() - before;
    assert!(grown < 3 * 32, "I14: waiting uploads take {grown} MiB");
}

#[tokio::test(flavor = "multi_thread")]
async fn i14_a_full_gateway_returns_the_memory_of_ended_watches() {
    let daemons = cluster("gateway-ended-watches", 256 << 20).await;
    let mut program = command("synod-gateway");
    program.args(["--listen", "127.0.0.1:0", "--cluster"]).arg(&daemons.file);
    let gateway = Gateway::spawn(program.env("SYNOD_MEMORY_BYTES", (128 << 20).to_string()));
    let resident_mib = || ResourceUsage::of(gateway.process.id(), &daemons.folder).memory_bytes >> 20;

    // Watches with a stream each fill the most memory, because they leave the least for events.
    let connection = Connection::open(gateway.address()).await;
    let (mut streams, mut is_refused) = (Vec::new(), false);
    while !is_refused {
        let first = streams.len();
        assert!(first < 20_000, "I14: no watch is refused at {} MiB", resident_mib());
        for number in first..first + 500 {
            let mut stream = connection.call("/etcdserverpb.Watch/Watch", &[]).await;
            let create = WatchCreateRequest { key: format!("k{number}").into(), ..Default::default() };
            stream.send(&WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) });
            streams.push(stream);
        }
        for stream in &mut streams[first..] {
            // Either the stream or its watch may be refused.
            is_refused |= stream.next::<WatchResponse>().await.into_iter().flatten().all(|it| it.canceled);
        }
    }
    let full_mib = resident_mib();

    // They are refused at about 110 MiB. The gateway returns freed memory down to 96 MiB at least.
    drop((streams, connection));
    for _ in 0..600 {
        if resident_mib() + 8 < full_mib {
            return;
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    panic!("I14: {} of {full_mib} MiB are still resident", resident_mib());
}
