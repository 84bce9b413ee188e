//! A8 and I14: greedy, slow and modest clients share a gateway with little memory.

use std::cell::Cell;
use std::time::Duration;

use futures::future::{join, join_all};
use synod_client::KeyRange;
use synod_client::txn::{Action, Txn};
use synod_gateway::api::etcdserverpb::watch_request::RequestUnion;
use synod_gateway::api::etcdserverpb::{
    RangeRequest, RangeResponse, RangeStreamResponse, WatchCancelRequest, WatchCreateRequest, WatchRequest,
    WatchResponse,
};
use synod_gateway::settings::Settings;
use synod_gateway::{ListenConfig, Server};
use synod_link::host::Host;
use synod_protocol::LearnerId;
use synod_protocol::random::Random;
use tokio::time::{Instant, sleep, timeout};

use super::costs::traffic;
use super::server::Gateway;
use crate::frames::{Call, Connection};
use crate::seeds::for_several_seeds;
use crate::{Daemons, for_seeds, seed};

const RANGE: &str = "/etcdserverpb.KV/Range";
/// The gateway's memory limit, and the response budget that results from it.
const MEMORY_BYTES: u64 = 48 << 20;
const BUDGET_BYTES: usize = 8 << 20;
const VALUE_BYTES: usize = 200_000;
/// The virtual time within which a request that doesn't wait is answered.
const AT_ONCE: Duration = Duration::from_millis(500);

/// Starts a cluster with `keys` large values under the prefix `k`, and a small key after them.
async fn cluster(name: &str, held_bytes: u64, keys: usize) -> Daemons {
    let tuning = format!("[tuning]\nheld_bytes = {held_bytes}\n");
    let daemons = Daemons::prepare(name, (1, 1, 1), &tuning).serving().await;
    let client = daemons.client();
    for key in 0..keys {
        client.put(format!("k{key:02}"), vec![b'v'; VALUE_BYTES]).await.unwrap();
    }
    client.put("kz", "small").await.unwrap();
    daemons
}

/// Connects from a new host, which makes the connection a tenant of its own.
async fn tenant(gateway: &Gateway) -> Connection {
    let address = gateway.address().to_string();
    Host::add().spawn(async move { Connection::open(&address).await }).await.unwrap()
}

fn get(key: &'static str) -> RangeRequest {
    RangeRequest { key: key.into(), ..Default::default() }
}

fn list() -> RangeRequest {
    RangeRequest { range_end: "l".into(), ..get("k") }
}

async fn read(mut call: Call, pause: Duration) -> RangeResponse {
    call.next_slowly(pause).await.expect("A8: a reader was evicted").expect("A8: a request was refused")
}

/// Sends `count` large gets without waiting for responses, and pauses after each frame that it
/// reads. `held` counts the responses of all clients that the gateway still holds. Returns the
/// longest time for which a get has waited.
async fn flood(connection: &Connection, count: u32, pause: Duration, held: &Cell<usize>) -> Duration {
    let ask = async |number: u32| {
        sleep(Duration::from_millis(50) * number).await;
        let sent = Instant::now();
        let mut call = connection.unary(RANGE, &get("k00")).await;
        call.begin().await.expect("A8: a reader was evicted");
        let begun = Instant::now();

        // The gateway holds a response at least until the client has read eight frames of 16 KiB,
        // because the rest doesn't fit into the client's window.
        let count_as_held = async {
            held.set(held.get() + 1);
            assert!(held.get() * VALUE_BYTES <= BUDGET_BYTES, "I14: {} responses are held", held.get());
            sleep(8 * pause).await;
            held.set(held.get() - 1);
        };
        let (response, ()) = join(read(call, pause), count_as_held).await;
        assert_eq!(response.kvs[0].value.len(), VALUE_BYTES);
        (sent, begun)
    };

    let times = join_all((0..count).map(ask)).await;
    for (number, pair) in times.windows(2).enumerate() {
        assert!(pair[0].1 <= pair[1].1 + AT_ONCE, "A8: get {number} was overtaken by its tenant's next");
    }
    times.iter().map(|(sent, begun)| *begun - *sent).max().unwrap()
}

/// Asks for a little of everything, and expects to wait for no other client's backlog.
async fn ask_modestly(connection: &Connection, keys: usize) {
    let last_key = RangeRequest { limit: 1, sort_order: 2, ..list() };
    for small in [get("kz"), last_key] {
        let response = timeout(AT_ONCE, read(connection.unary(RANGE, &small).await, Duration::ZERO)).await;
        assert_eq!(response.expect("A8: a small response waits").kvs[0].value, "small");
    }

    let last_keys = RangeRequest { limit: 20, sort_order: 2, keys_only: true, ..list() };
    let response = timeout(AT_ONCE, read(connection.unary(RANGE, &last_keys).await, Duration::ZERO)).await;
    assert_eq!(response.expect("A8: a read of the last keys waits").kvs.len(), keys + 1);

    // Sorting by value scans six large values, which is more than a page, but returns only keys.
    let key = format!("k{:02}", keys - 6).into();
    let by_value = RangeRequest { key, limit: 20, sort_target: 4, sort_order: 1, keys_only: true, ..list() };
    let response = timeout(AT_ONCE, read(connection.unary(RANGE, &by_value).await, Duration::ZERO)).await;
    assert_eq!(response.expect("A8: a read of a few sorted keys waits").kvs.len(), 7);

    let short = RangeRequest { key: "kz".into(), ..list() };
    let mut stream = connection.unary("/etcdserverpb.KV/RangeStream", &short).await;
    let page = timeout(AT_ONCE, stream.next::<RangeStreamResponse>()).await;
    assert!(page.expect("A8: a small stream waits").unwrap().is_some());

    // A list needs more memory than any greedy request, and still gets its turn.
    let all = timeout(Duration::from_secs(40), read(connection.unary(RANGE, &list()).await, Duration::ZERO));
    assert_eq!(all.await.expect("A8: a list starves").kvs.len(), keys + 1);
}

#[test]
fn a8_greedy_slow_and_modest_clients_take_turns_in_bounded_memory() {
    const KEYS: usize = 8;
    for_several_seeds(2, async || {
        let mut random = Random::new(seed());
        let daemons = cluster("sharing", 8 << 20, KEYS).await;
        let gateway = Gateway::launch(&daemons, &[], Some(MEMORY_BYTES)).await;
        let held = Cell::new(0);

        // This client never reads.
        let stalled = tenant(&gateway).await;
        let mut stalled_calls = Vec::new();
        for _ in 0..=random.below(3) {
            stalled_calls.push(stalled.unary(RANGE, &list()).await);
        }

        let mut greedy = Vec::new();
        for _ in 0..7 + random.below(3) {
            let count = 12 + random.below(12) as u32;
            let pause = random.between(Duration::from_millis(100), Duration::from_millis(500));
            let (gateway, held) = (&gateway, &held);
            greedy.push(async move { flood(&tenant(gateway).await, count, pause, held).await });
        }
        let slow = async { flood(&tenant(&gateway).await, 120, Duration::from_millis(800), &held).await };
        let modest = async {
            let connection = tenant(&gateway).await;
            for _ in 0..4 {
                sleep(random.between(Duration::from_secs(1), Duration::from_secs(5))).await;
                ask_modestly(&connection, KEYS).await;
            }
        };

        let (longest_wait, _) = join(slow, join(join_all(greedy), modest)).await;
        assert!(longest_wait > Duration::from_secs(60), "the queue was too short: {longest_wait:?}");
        let evicted = stalled_calls[0].next::<RangeResponse>().await;
        assert!(evicted.is_err(), "A8: a client that doesn't read has kept its memory");
    });
}

#[test]
fn a8_thousands_of_requests_wait_and_a_full_queue_refuses_at_once() {
    for_seeds(async || {
        let daemons = cluster("long-queue", 6 << 20, 1).await;
        daemons.client().put("medium", vec![b'v'; 5_000]).await.unwrap();
        let gateway = Gateway::launch(&daemons, &[], Some(MEMORY_BYTES)).await;
        let connection = tenant(&gateway).await;

        // These responses use up the tenant's part of the budget until they are dropped.
        let mut unread = Vec::new();
        for _ in 0..10 {
            unread.push(connection.unary(RANGE, &get("k00")).await);
        }
        sleep(AT_ONCE).await;
        let mut calls = Vec::new();
        for _ in 0..3_300 {
            calls.push(connection.unary(RANGE, &get("medium")).await);
        }

        let early =
            join_all(calls.iter_mut().map(|call| timeout(2 * AT_ONCE, call.next::<RangeResponse>()))).await;
        assert!(early.iter().all(|early| matches!(early, Err(_) | Ok(Ok(None)))), "I14: one didn't wait");
        let waiting = calls.into_iter().zip(early).filter(|(_, early)| early.is_err());
        let waiting = Vec::from_iter(waiting.map(|(call, _)| read(call, Duration::ZERO)));
        assert!((2_500..3_300).contains(&waiting.len()), "A8: {} requests wait", waiting.len());

        drop(unread);
        join_all(waiting).await;
    });
}

/// Adds a watch of the prefix `k` to a stream.
async fn watch(stream: &mut Call, fragment: bool) {
    let (key, range_end) = ("k".into(), "l".into());
    let create = WatchCreateRequest { key, range_end, fragment, prev_kv: true, ..Default::default() };
    stream.send(&WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) });
    assert!(next(stream).await.created);
}

async fn next(stream: &mut Call) -> WatchResponse {
    stream.next().await.unwrap().unwrap()
}

#[test]
fn i14_a_revision_larger_than_the_budget_is_fetched_while_its_fragments_are_read() {
    const KEYS: usize = 70;
    for_seeds(async || {
        let daemons = cluster("huge-revision", 64 << 20, KEYS).await;
        let gateway = Gateway::launch(&daemons, &[], Some(MEMORY_BYTES)).await;
        let client = daemons.client();
        let mut stream = tenant(&gateway).await.call("/etcdserverpb.Watch/Watch", &[]).await;
        for fragment in [true, false, true] {
            watch(&mut stream, fragment).await;
        }
        client.txn(Txn::new().then(Action::Delete(KeyRange::prefix("k")))).await.unwrap();

        // Two watchers get the whole revision, although each is cancelled after its first fragment.
        let mut cancelled = 0;
        for _ in 0..2 {
            let mut piece = next(&mut stream).await;
            while piece.canceled {
                cancelled += 1;
                piece = next(&mut stream).await;
            }
            let watch_id = piece.watch_id;
            let cancel = RequestUnion::CancelRequest(WatchCancelRequest { watch_id });
            stream.send(&WatchRequest { request_union: Some(cancel) });

            let mut keys = Vec::new();
            loop {
                assert_eq!(piece.watch_id, watch_id, "D18: another response is between two fragments");
                assert!(prost::Message::encoded_len(&piece) <= if watch_id == 1 { 4 << 20 } else { 2 << 20 });
                keys.extend(piece.events.into_iter().map(|event| event.prev_kv.unwrap().key));
                if !piece.fragment {
                    break;
                }
                piece = next(&mut stream).await;
            }
            assert!(keys.len() == KEYS + 1 && keys.is_sorted(), "D18: {} events", keys.len());
        }

        // The third finds the rest of the revision compacted, so the gateway can't have held it.
        let mut piece = next(&mut stream).await;
        while piece.canceled {
            cancelled += 1;
            piece = next(&mut stream).await;
        }
        assert_eq!(cancelled, 2);
        client.compact(client.put("other", "").await.unwrap().value).await.unwrap();
        while piece.fragment {
            piece = next(&mut stream).await;
        }
        assert!(piece.canceled && piece.compact_revision > 0, "I14: the whole revision was in memory");
    });
}

#[test]
fn watchers_of_the_same_keys_fetch_a_huge_revision_once() {
    const KEYS: usize = 70;
    const WATCHERS: usize = 3;
    for_seeds(async || {
        let daemons = cluster("shared-revision", 256 << 20, KEYS).await;
        let gateway = Gateway::launch(&daemons, &[], Some(1 << 30)).await;
        let mut stream = tenant(&gateway).await.call("/etcdserverpb.Watch/Watch", &[]).await;
        for _ in 0..WATCHERS {
            watch(&mut stream, true).await;
        }

        let before = traffic(&daemons, LearnerId(1)).await;
        daemons.client().txn(Txn::new().then(Action::Delete(KeyRange::prefix("k")))).await.unwrap();
        let mut keys = vec![Vec::new(); WATCHERS];
        while keys.iter().any(|keys| keys.len() <= KEYS) {
            let piece = next(&mut stream).await;
            assert!(!piece.canceled);
            let deleted = piece.events.into_iter().map(|event| event.prev_kv.unwrap().key);
            keys[piece.watch_id as usize].extend(deleted);
        }
        assert!(keys.iter().all(|keys| keys.is_sorted_by(|one, next| one < next)), "D18: {keys:?}");

        let bytes = traffic(&daemons, LearnerId(1)).await - before;
        assert!(bytes < 2 * KEYS * VALUE_BYTES, "the learner's traffic was {bytes} bytes");
    });
}

/// Deletes 14 MB under a watcher, and compacts `later` revisions after the delete once the first
/// fragment has arrived. Returns the number of events that have arrived, and the last response.
async fn compact_between_fragments(name: &str, memory_bytes: u64, later: usize) -> (usize, WatchResponse) {
    let daemons = cluster(name, 64 << 20, 70).await;
    let gateway = Gateway::launch(&daemons, &[], Some(memory_bytes)).await;
    let client = daemons.client();
    let mut stream = tenant(&gateway).await.call("/etcdserverpb.Watch/Watch", &[]).await;
    watch(&mut stream, true).await;
    let deleted = client.txn(Txn::new().then(Action::Delete(KeyRange::prefix("k")))).await.unwrap();
    let mut revision = deleted.value.revision.unwrap();

    let mut piece = next(&mut stream).await;
    for _ in 0..later {
        revision = client.put("other", "").await.unwrap().value;
    }
    client.compact(revision).await.unwrap();

    let mut events = 0;
    loop {
        assert!(piece.events.iter().all(|event| event.prev_kv.is_some()), "an event has lost its prev_kv");
        events += piece.events.len();
        if !piece.fragment {
            return (events, piece);
        }
        piece = next(&mut stream).await;
    }
}

#[test]
fn a_revision_that_fits_the_budget_outlasts_a_compaction() {
    for_seeds(async || {
        let (events, last) = compact_between_fragments("fetched-ahead", 1 << 30, 1).await;
        assert!(events == 71 && !last.canceled, "the watch was cancelled after {events} events");
    });
}

#[test]
fn a_watch_is_cancelled_if_the_rest_of_a_revision_has_lost_its_previous_records() {
    for_seeds(async || {
        let (_, last) = compact_between_fragments("lost-previous", MEMORY_BYTES, 0).await;
        assert!(last.canceled && last.compact_revision > 0);
    });
}

#[test]
fn a_stopping_gateway_finishes_the_list_that_it_has_begun() {
    const KEYS: usize = 30;
    for_seeds(async || {
        let daemons = cluster("stopping-list", 64 << 20, KEYS).await;
        let mut cluster = daemons.hosts.config().clone();
        cluster.settings.memory_bytes = Some(MEMORY_BYTES);
        let ports = vec![ListenConfig::new(&cluster, "127.0.0.1:2379")];
        let settings = Settings::default();
        let server = Server::bind(&cluster, ports, settings).await.unwrap();

        let begin = async {
            // The watch keeps the connection from closing by itself.
            let connection = Connection::open(&server.address).await;
            let mut stream = connection.call("/etcdserverpb.Watch/Watch", &[]).await;
            watch(&mut stream, false).await;
            let mut call = connection.unary(RANGE, &list()).await;
            call.begin().await.unwrap();
            (call, stream)
        };
        let (mut call, mut stream) = tokio::select! {
            biased;
            begun = begin => begun,
            never = server.serve() => match never {},
        };
        server.close();

        sleep(Duration::from_secs(3)).await;
        let all = call.next::<RangeResponse>().await;
        assert_eq!(all.expect("the list was cut off").expect("the list was cut off").kvs.len(), KEYS + 1);

        // On a real network, the end of the list could still be in the gateway's socket.
        let early = timeout(AT_ONCE, stream.next::<WatchResponse>()).await;
        assert!(early.is_err(), "the gateway didn't linger after the list: {early:?}");
        let end = timeout(Duration::from_secs(6), stream.next::<WatchResponse>()).await;
        assert!(!matches!(end, Err(_) | Ok(Ok(Some(_)))), "the watch didn't end: {end:?}");
    });
}
