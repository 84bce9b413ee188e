//! Holders and waiters of locks and elections at every entry point: which keys count, who removes
//! them, and who is notified.

use std::time::Duration;

use anyhow::Result;
use bytes::Bytes;
use futures::future::join_all;
use synod_client::Client;
use synod_gateway::api::{v3electionpb as election, v3lockpb as lock};
use synod_import::etcd_client::EtcdClient;
use synod_tests::DEADLINE;
use tokio::time::{Instant, timeout};

use super::gateway::grant;
use super::library::tickets;
use super::site::Site;
use super::{AGAIN, End, LINES, Line, in_time, until};
use crate::Daemons;

/// No lease with this time to live expires during a test, so its key goes only if it is removed.
pub(super) const TTL_S: u64 = 3_600;
pub(super) const TTL: Duration = Duration::from_secs(TTL_S);
pub(super) const SHORT_TTL_S: u64 = 4;

/// Calls a gateway's Lock or Campaign. Returns the key.
pub(super) async fn acquire(gateway: &EtcdClient, line: Line, name: &str, lease: i64) -> Result<Bytes> {
    let name = name.to_string().into();
    if line == Line::Lock {
        let request = lock::LockRequest { name, lease };
        return Ok(gateway.unary::<_, lock::LockResponse>("/v3lockpb.Lock/Lock", request).await?.key);
    }
    let request = election::CampaignRequest { name, lease, value: "me".into() };
    let reply: election::CampaignResponse = gateway.unary("/v3electionpb.Election/Campaign", request).await?;
    Ok(reply.leader.unwrap().key)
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

/// Waits until all leases have ended that are renewed at most once more.
pub(super) async fn outlast(client: &Client) {
    let (began, ttl) = (Instant::now(), Duration::from_secs(SHORT_TTL_S) * 3 / 2);
    let lease = client.grant(ttl).await.unwrap();
    until("a lease to end", async || client.granted(lease).await.unwrap().is_none().then_some(())).await;
    assert!(began.elapsed() >= ttl, "D24: a lease has ended early");
}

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
}

async fn holders_and_waiters_hear_that_their_key_is_deleted_overwritten_or_revoked() {
    let site = Site::open(Daemons::prepare("queue-lost", (1, 1, 1), "")).await;
    let (host, operator) = (site.host(0, DEADLINE).await, &site.operator);
    let overwritten = std::cell::RefCell::new(Vec::<Bytes>::new());
    let remove = async |how: &str, name: &str, token: u64| {
        let mut list = operator.list(synod_client::KeyRange::prefix(format!("{name}/")));
        while let Some(found) = list.next().await.unwrap() {
            match how {
                _ if found.record.stamp.created.0 + 1 != token => {}
                "delete" => drop(operator.delete(found.key).await.unwrap()),
                "put" => {
                    operator.put(found.key.clone(), "data").await.unwrap();
                    overwritten.borrow_mut().push(found.key);
                }
                _ => assert!(operator.revoke(found.record.lease.unwrap()).await.unwrap()),
            }
        }
    };
    for how in ["delete", "put", "revoke"] {
        let ways =
            host.entry_points().into_iter().flat_map(|entry_point| LINES.map(|line| (entry_point, line)));
        join_all(ways.map(async |(entry_point, line)| {
            let name = &format!("{}-{line:?}-{how}", entry_point.name());
            let holder = in_time(name, entry_point.hold(line, name, TTL_S)).await.unwrap();
            let mut waiter = entry_point.hold(line, name, TTL_S);
            wait_for_tickets(&site, name, 2, &mut waiter).await;
            let mut next = entry_point.hold(line, name, TTL_S);
            wait_for_tickets(&site, name, 3, &mut next).await;
            remove(how, name, tickets(operator, name).await[1]).await;
            assert!(in_time(&format!("{name}: the waiter to hear"), waiter).await.is_none(), "{name}");
            remove(how, name, holder.token).await;
            // etcd's API has no call that notifies a holder.
            if entry_point.name() != "gateway" {
                in_time(&format!("{name}: the holder to hear"), (holder.end)(End::HearOfLoss)).await;
            }
            // An overwritten key keeps its place in the queue until it is deleted.
            let keys = overwritten.borrow().clone();
            for key in keys.into_iter().filter(|key| key.starts_with(format!("{name}/").as_bytes())) {
                assert_eq!(operator.wait_queue(name).leader().await.unwrap().0.unwrap().record.lease, None);
                operator.delete(key).await.unwrap();
            }
            in_time(name, next).await.unwrap();
        }))
        .await;
    }
}

async fn only_keys_of_the_queue_hold_a_lock_or_lead() {
    let site = Site::open(Daemons::prepare("queue-data", (1, 1, 1), "")).await;
    let (host, operator) = (site.host(0, DEADLINE).await, &site.operator);
    let lease = operator.grant(TTL).await.unwrap();
    for _ in 0..2 {
        operator.put("account/42", "100").await.unwrap();
        operator.put("account/0123456789abcdef", "100").await.unwrap();
        for key in ["account/43", "account/1766698000123", "account/17666980001234", "account/-1"] {
            operator.put_leased(key, "100", lease).await.unwrap();
        }
    }
    operator.put_leased("account/fedcba9876543210", "100", lease).await.unwrap();
    let _nested = operator.elect("account/b", "nested", TTL).await.unwrap();
    assert_eq!(operator.leader("account").await.unwrap(), None);
    let mut observer = operator.observe("account");
    for (entry_point, line) in
        host.entry_points().into_iter().flat_map(|entry_point| LINES.map(|line| (entry_point, line)))
    {
        let holder = in_time(entry_point.name(), entry_point.hold(line, "account", TTL_S)).await.unwrap();
        assert_eq!(in_time("a leader", observer.next()).await.unwrap().token.0, holder.token);
        (holder.end)(End::GiveUp).await;
    }

    // Data in the place of a lease's key is neither overwritten nor taken for an early ticket.
    grant(&host.gateway, 0x42, TTL_S as i64).await.unwrap();
    let refused = acquire(&host.gateway, Line::Lock, "account", 0x42).await.unwrap_err();
    assert!(format!("{refused:#}").contains("account/42"), "{refused:#}");
    assert_eq!(operator.get("account/42").await.unwrap().value.unwrap(), "100");
}

async fn d24_at_every_entry_point_a_holder_outlasts_its_lease_and_hears_of_its_loss() {
    let _caps = crate::small_caps();
    let site = Site::open(Daemons::prepare("lasting", (1, 1, 1), "")).await;
    let (host, operator) = (site.host(0, DEADLINE).await, &site.operator);
    let ways = host.entry_points().into_iter().flat_map(|entry_point| LINES.map(|line| (entry_point, line)));
    join_all(ways.map(async |(entry_point, line)| {
        let name = format!("{}-{line:?}", entry_point.name());
        let first = in_time(&name, entry_point.hold(line, &name, SHORT_TTL_S)).await.unwrap();
        let (mut second, mut lost) =
            (entry_point.hold(line, &name, SHORT_TTL_S), (first.end)(End::HearOfLoss));
        tokio::select! {
            _ = &mut second => panic!("D24: {name}: the second waits no more"),
            () = &mut lost => panic!("D24: {name}: lost, though it is renewed"),
            () = outlast(operator) => {}
        }
        let leader = operator.wait_queue(&name).leader().await.unwrap().0.unwrap().record;
        assert_eq!(leader.stamp.created.0 + 1, first.token, "{name}");
        let lease = operator.granted(leader.lease.unwrap()).await.unwrap().unwrap();
        assert_eq!(lease.ttl_ms, 1_000 * SHORT_TTL_S, "{name}");
        operator.revoke(lease.lease).await.unwrap();
        let (second, ()) =
            in_time(&format!("{name} to hear of its loss"), async { tokio::join!(second, lost) }).await;
        assert_eq!(tickets(operator, &name).await, [second.as_ref().unwrap().token], "{name}");
        (second.unwrap().end)(End::GiveUp).await;
        assert_eq!(tickets(operator, &name).await, [0; 0], "{name}");
    }))
    .await;
}

in_both_programs!(
    a_cancelled_waiter_at_any_entry_point_blocks_nobody,
    holders_and_waiters_hear_that_their_key_is_deleted_overwritten_or_revoked,
    only_keys_of_the_queue_hold_a_lock_or_lead,
    d24_at_every_entry_point_a_holder_outlasts_its_lease_and_hears_of_its_loss
);
