//! Every call and stream that waits can be cancelled half-way, and the others go on.

use std::num::NonZeroU64;
use std::time::Duration;

use futures::future::join_all;
use futures::{FutureExt, StreamExt, stream};
use rand::SeedableRng;
use rand::rngs::StdRng;
use synod_client::{KeyRange, LeaseId};
use synod_gateway::api::etcdserverpb::watch_request::RequestUnion;
use synod_gateway::api::{etcdserverpb as api, v3electionpb as election, v3lockpb as lock};
use synod_supervisor::network::Conditions;
use synod_tests::{DEADLINE, Daemons};
use tokio::time::timeout;

use super::calls::{Call, span};
use super::gateway::grant;
use super::library::tickets;
use super::site::{HOSTS, Site};
use super::{AGAIN, End, Heard, LINES, in_time, until};

/// No lease expires during a test, so a ticket goes only because its call is cancelled.
const TTL_S: u64 = 3_600;

/// Grants the lease whose key in a queue is `NAME/1`.
async fn first_lease(site: &Site) -> LeaseId {
    let lease = LeaseId(NonZeroU64::MIN);
    site.operator.grant_as(lease, Duration::from_secs(TTL_S)).await.unwrap();
    lease
}

/// Polls a future until the wait queue has so many tickets.
pub(super) async fn wait_for_tickets<T>(
    site: &Site,
    name: &str,
    count: usize,
    waiting: impl Future<Output = T>,
) {
    tokio::select! {
        _ = waiting => panic!("{name}: it doesn't wait"),
        () = until(name, async || (tickets(&site.operator, name).await.len() == count).then_some(())) => {}
    }
}

#[tokio::test]
async fn a_cancelled_waiter_at_any_entry_point_blocks_nobody() {
    let site = Site::open(Daemons::prepare("leaving-lines", (1, 1, 1), "")).await;
    let host = site.host(0, DEADLINE).await;
    for (entry_point, line) in
        host.entry_points().into_iter().flat_map(|entry_point| LINES.map(|line| (entry_point, line)))
    {
        let name = format!("{}-{line:?}", entry_point.name());
        let first = in_time(&name, entry_point.hold(line, &name, TTL_S)).await.unwrap();
        let mut second = entry_point.hold(line, &name, TTL_S);
        wait_for_tickets(&site, &name, 2, &mut second).await;
        let mut third = entry_point.hold(line, &name, TTL_S);
        wait_for_tickets(&site, &name, 3, &mut third).await;
        drop(second);
        wait_for_tickets(&site, &name, 2, &mut third).await;
        assert!(timeout(2 * AGAIN, &mut third).await.is_err(), "{name}: two holders");
        in_time(&name, (first.end)(End::GiveUp)).await;
        in_time(&name, third).await.unwrap();
    }

    // The ticket is created, but the gateway hasn't got the reply.
    let _first = site.operator.lock("early", DEADLINE * 10).await.unwrap();
    let lease = grant(&host.gateway, 0, TTL_S as i64).await.unwrap();
    site.hears(HOSTS[0], Conditions { delay_ms: 250, ..Conditions::default() });
    let request = lock::LockRequest { name: "early".into(), lease };
    wait_for_tickets(&site, "early", 2, host.gateway.unary::<_, ()>("/v3lockpb.Lock/Lock", request)).await;
    wait_for_tickets(&site, "early", 1, std::future::pending::<()>()).await;
}

#[tokio::test]
async fn calls_and_streams_that_are_left_at_any_entry_point_stop_no_others() {
    let site = Site::open(Daemons::prepare("leaving", (1, 1, 1), "[limits]\nsession_window = 4")).await;
    let (host, mut random) = (site.host(0, DEADLINE).await, StdRng::seed_from_u64(site.daemons.seed));
    for (entry_point, count) in host.entry_points().into_iter().zip([40, 4, 40]) {
        let put = async |value: &str| {
            entry_point.call(&Call::Put("w".into(), value.into())).await.unwrap().changed.unwrap()
        };
        let before = put("first").await - 1;
        let [mut stays, mut leaves] = [(); 2].map(|()| {
            entry_point
                .watch(span("w", "x"), before)
                .filter_map(async |heard| match heard {
                    Heard::Change(change) => change.after,
                    Heard::Upto(_) => None,
                })
                .boxed_local()
        });
        for watch in [&mut stays, &mut leaves] {
            assert_eq!(in_time("a change", watch.next()).await.unwrap(), "first");
            assert!(timeout(AGAIN, watch.next()).await.is_err());
        }
        site.hears(HOSTS[0], Conditions::SILENT);
        let calls = Vec::from_iter((0..count).map(|_| Call::draw(&mut random, "left", 0)));
        let _left =
            timeout(Duration::from_millis(200), join_all(calls.iter().map(|call| entry_point.call(call))))
                .await;
        drop(leaves);
        site.heal();
        put("second").await;
        assert_eq!(in_time("the watch that stays", stays.next()).await.unwrap(), "second");
    }

    // Two observers on one connection, and two watches in one stream.
    let lease = first_lease(&site).await;
    let observe = || stream::iter([election::LeaderRequest { name: "w".into() }]);
    let observe =
        || host.gateway.stream::<_, election::LeaderResponse>("/v3electionpb.Election/Observe", observe());
    let (mut observer, _) = tokio::try_join!(observe(), observe()).unwrap();
    let create =
        RequestUnion::CreateRequest(api::WatchCreateRequest { key: "w/1".into(), ..Default::default() });
    let asks = [create.clone(), create, RequestUnion::CancelRequest(api::WatchCancelRequest { watch_id: 0 })];
    let asks = stream::iter(asks.map(|ask| api::WatchRequest { request_union: Some(ask) }));
    let mut watches =
        host.gateway.stream::<_, api::WatchResponse>("/etcdserverpb.Watch/Watch", asks).await.unwrap();
    for right in [(0, false, 0), (1, false, 0), (0, true, 0), (1, false, 1), (1, false, 1)] {
        if right.2 > 0 {
            site.operator.put_leased("w/1", "", lease).await.unwrap();
            in_time("the observer that stays", observer.message()).await.unwrap().unwrap();
        }
        let reply = in_time("a watch", watches.message()).await.unwrap().unwrap();
        assert_eq!((reply.watch_id, reply.canceled, reply.events.len()), right);
    }
}

/// As in a loop around `select!`: each future is dropped at its first wait, then at its second, ...
async fn impatiently<T>(what: &str, mut ask: impl AsyncFnMut() -> T) -> T {
    let mut polls = 0;
    until(what, async || {
        polls += 1;
        let mut asked = std::pin::pin!(ask());
        for _ in 0..polls {
            tokio::time::sleep(AGAIN / 5).await;
            if let Some(answer) = asked.as_mut().now_or_never() {
                return Some(answer);
            }
        }
        None
    })
    .await
}

#[tokio::test]
async fn lists_watches_and_observers_lose_nothing_when_a_wait_is_left() {
    let site = Site::open(Daemons::prepare(
        "impatient",
        (1, 1, 1),
        "[tuning]\nchunk_bytes = 100\nsegment_bytes = 65536",
    ))
    .await;
    let (client, lease) = (&site.operator, first_lease(&site).await);
    let (mut watch, mut quiet, mut observer) =
        (client.watch(KeyRange::all()), client.watch(KeyRange::one("quiet")), client.observe("line"));
    tokio::try_join!(watch.begin(), quiet.begin()).unwrap();
    for value in ["a", "b", "c"] {
        assert!(
            timeout(AGAIN, async { tokio::join!(watch.next(), quiet.next(), observer.next()) })
                .await
                .is_err()
        );
        let put = client.put_leased("line/1", value, lease).await.unwrap().value;
        assert_eq!(impatiently("a change", async || watch.next().await).await.unwrap().revision, put);
        assert_eq!(impatiently("a leader", async || observer.next().await).await.unwrap().value, value);
        // A watch of keys that never change must not fall behind the learners' history.
        assert_eq!(impatiently("progress", async || quiet.next_batch(true).await).await.unwrap(), []);
        assert_eq!(quiet.cursor().unwrap().revision, put);
    }
    let keys = ["k1", "k2", "k3"];
    join_all(keys.map(|key| client.put(key, "").map(Result::unwrap))).await;
    let mut list = client.list(KeyRange::prefix("k"));
    for key in keys {
        assert_eq!(impatiently("a key", async || list.next().await).await.unwrap().unwrap().key, key);
    }
}
