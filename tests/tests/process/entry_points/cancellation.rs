//! Every call and stream that waits can be cancelled half-way, and the others go on.

use std::num::NonZeroU64;
use std::time::Duration;

use futures::future::join_all;
use futures::{StreamExt, stream};
use rand::SeedableRng;
use rand::rngs::StdRng;
use synod_client::LeaseId;
use synod_gateway::api::etcdserverpb::watch_request::RequestUnion;
use synod_gateway::api::{etcdserverpb as api, v3electionpb as election};
use synod_supervisor::network::Conditions;
use synod_tests::{DEADLINE, Daemons};
use tokio::time::timeout;

use super::calls::{Call, span};
use super::site::{HOSTS, Site};
use super::waiting::TTL;
use super::{AGAIN, Heard, in_time};

/// Grants the lease whose key in a queue is `NAME/1`.
async fn first_lease(site: &Site) -> LeaseId {
    let lease = LeaseId(NonZeroU64::MIN);
    site.operator.grant_as(lease, TTL).await.unwrap();
    lease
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
