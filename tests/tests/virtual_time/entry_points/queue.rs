//! The wait queue of locks and elections: which keys count, who removes them, and who is notified.
//!
//! No lease expires during these tests, so a key that goes was removed by somebody.

use std::time::Duration;

use anyhow::Result;
use bytes::Bytes;
use futures::FutureExt;
use synod_client::{Failure, LeaseId, ProposerId, RecipeError};
use synod_gateway::api::{etcdserverpb as api, v3electionpb as election, v3lockpb as lock};
use synod_import::etcd_client::EtcdClient;
use synod_supervisor::network::Conditions;
use synod_tests::DEADLINE;
use tokio::time::timeout;

use super::gateway::grant;
use super::library::tickets;
use super::site::{HOSTS, Site};
use super::waiting::{TTL, TTL_S, acquire, wait_for_tickets};
use super::{AGAIN, EntryPoint, LINES, Line, in_time, text, until};
use crate::{Daemons, for_seeds};

async fn open(name: &str) -> (Site, [EtcdClient; 2]) {
    let site = Site::open(Daemons::prepare(name, (1, 1, 1), "")).await;
    let gateways = [site.host(0, DEADLINE).await.gateway, site.host(1, DEADLINE).await.gateway];
    (site, gateways)
}

async fn new_lease(gateway: &EtcdClient) -> i64 {
    grant(gateway, 0, TTL_S as i64).await.unwrap()
}

async fn until_queued(site: &Site, name: &str, count: usize) {
    wait_for_tickets(site, name, count, std::future::pending::<()>()).await;
}

async fn put(gateway: &EtcdClient) -> Result<()> {
    gateway.unary("/etcdserverpb.KV/Put", api::PutRequest { key: "other".into(), ..Default::default() }).await
}

/// Lets a gateway make some round trips, so that it does what it has begun.
async fn settle(gateway: &EtcdClient) {
    for _ in 0..5 {
        until("a put", async || put(gateway).await.ok()).await;
    }
}

#[test]
fn a_holder_that_calls_again_and_gives_up_keeps_its_key() {
    for_seeds(async || {
        let (site, gateways) = open("queue-again").await;
        for line in LINES {
            let (name, lease) = (&format!("{line:?}"), new_lease(&gateways[0]).await);
            acquire(&gateways[0], line, name, lease).await.unwrap();
            let held = tickets(&site.operator, name).await;
            for (host, gateway) in HOSTS.into_iter().zip(&gateways) {
                site.hears(host, Conditions::SILENT);
                timeout(4 * AGAIN, acquire(gateway, line, name, lease)).await.unwrap_err();
                site.heal();
                settle(gateway).await;
                assert_eq!(tickets(&site.operator, name).await, held, "{name}: the holder's key is gone");
            }
        }
    });
}

#[test]
fn of_two_calls_with_one_lease_either_or_both_may_give_up() {
    for_seeds(async || {
        let (site, [one, other]) = open("queue-shared").await;
        for line in LINES {
            for leaving in ["creator", "adopter", "both", "creator-late"] {
                let (name, lease) = (&format!("{line:?}-{leaving}"), new_lease(&one).await);
                let holder = site.operator.lock(name, TTL).await.unwrap();
                let mut creator = acquire(&one, line, name, lease).boxed_local();
                wait_for_tickets(&site, name, 2, &mut creator).await;
                let mut adopter = acquire(&other, line, name, lease).boxed_local();
                tokio::select! {
                    _ = &mut adopter => panic!("{name}: two holders"),
                    () = settle(&other) => {}
                }
                if leaving == "both" {
                    drop((creator, adopter));
                    tokio::join!(settle(&one), settle(&other));
                    until_queued(&site, name, 1).await;
                    continue;
                }
                if leaving == "creator-late" {
                    // The creator's removal arrives after the adopter has reported the lock.
                    let links = site.daemons.nodes().into_iter().flat_map(|to| site.links(HOSTS[0], to));
                    links.for_each(|link| _ = link.cut());
                }
                let (stays, leaves) =
                    if leaving == "adopter" { (creator, adopter) } else { (adopter, creator) };
                drop(leaves);
                if leaving != "creator-late" {
                    tokio::join!(settle(&one), settle(&other));
                }
                holder.unlock().await.unwrap();
                let key = in_time(name, stays).await.unwrap();
                site.heal();
                settle(&one).await;
                assert!(
                    site.operator.get(key).await.unwrap().value.is_some(),
                    "{name}: the holder's key is gone"
                );
            }
        }
    });
}

#[test]
fn a_waiter_that_gives_up_in_an_outage_leaves_the_queue_after_it() {
    for_seeds(async || {
        let (mut site, [gateway, _]) = open("queue-outage").await;
        let library = site.host(0, Duration::from_secs(2)).await.library;
        let (_holder, mut waiters) = (site.operator.lock("job", TTL).await.unwrap(), Vec::new());
        for entry_point in [&gateway as &dyn EntryPoint, &library] {
            for line in LINES {
                let mut waiter = entry_point.hold(line, "job", TTL_S);
                wait_for_tickets(&site, "job", waiters.len() + 2, &mut waiter).await;
                waiters.push(waiter);
            }
        }
        site.daemons.kill(ProposerId(1));
        drop(waiters);
        // The first attempt at each removal fails before this later call does.
        tokio::time::sleep(4 * AGAIN).await;
        put(&gateway).await.unwrap_err();
        site.daemons.start(ProposerId(1));
        until_queued(&site, "job", 1).await;
    });
}

#[test]
fn keys_as_etcds_recipes_write_them_hold_the_lock() {
    for_seeds(async || {
        let (site, [gateway, _]) = open("queue-etcd").await;
        let [negative, first, second] = [u64::MAX - 0x10, 0x694d_7a3c_5e1f_0b07, 7];
        let lease = |id: u64| LeaseId(id.try_into().unwrap());
        for id in [negative, first, second] {
            site.operator.grant_as(lease(id), TTL).await.unwrap();
        }
        // Go prints a lease with its sign, and a resumed election moves its key to another lease.
        for (key, leases) in [("e/-11", &[negative][..]), ("e/694d7a3c5e1f0b07", &[first, second])] {
            for id in leases {
                site.operator.put_leased(key, "theirs", lease(*id)).await.unwrap();
            }
            assert_eq!(text(&site.operator.wait_queue("e").leader().await.unwrap().0.unwrap().key), key);
            site.operator.delete(key).await.unwrap();
        }

        // A Proclaim without a lease at a gateway of release 0.1.0 leaves the key without one.
        let key = site.operator.wait_queue("e").enter(lease(first), "theirs").await.unwrap().key;
        site.operator.put(key.clone(), "proclaimed").await.unwrap();
        assert_eq!(site.operator.wait_queue("e").leader().await.unwrap().0.unwrap().key, key);
        site.operator.delete(key).await.unwrap();

        // No Proclaim takes the leader's key out of the queue.
        let key = acquire(&gateway, Line::Election, "e", second as i64).await.unwrap();
        let rev = tickets(&site.operator, "e").await[0] as i64;
        for (named, is_done) in [(0, true), (first as i64, false), (second as i64, true)] {
            let leader = Some(election::LeaderKey { name: "e".into(), key: key.clone(), rev, lease: named });
            let request = election::ProclaimRequest { leader, value: "news".into() };
            assert_eq!(
                gateway.unary::<_, ()>("/v3electionpb.Election/Proclaim", request).await.is_ok(),
                is_done
            );
            let record =
                site.operator.wait_queue("e").leader().await.unwrap().0.expect("it still leads").record;
            assert_eq!((text(&record.value), record.lease), ("news".into(), Some(lease(second))));
        }
    });
}

#[test]
fn a_resumed_election_keeps_its_leader_or_is_refused() {
    for_seeds(async || {
        let (site, [gateway, _]) = open("queue-resumed").await;
        let resumed = grant(&gateway, 0, 3_600).await.unwrap();

        // This is the transaction of a Proclaim in etcd's client library.
        let transaction = |key: &Bytes, created: i64, lease: i64| {
            let guard = api::Compare {
                key: key.clone(),
                target: api::compare::CompareTarget::Create.into(),
                target_union: Some(api::compare::TargetUnion::CreateRevision(created)),
                ..Default::default()
            };
            let put = api::PutRequest { key: key.clone(), lease, ..Default::default() };
            let success = vec![api::RequestOp { request: Some(api::request_op::Request::RequestPut(put)) }];
            api::TxnRequest { compare: vec![guard], success, failure: Vec::new() }
        };
        let proclaim = async |key: &Bytes, created: i64, lease: i64| {
            let txn = transaction(key, created, lease);
            let response = gateway.unary::<_, api::TxnResponse>("/etcdserverpb.KV/Txn", txn).await;
            response.ok().map(|response| response.succeeded)
        };

        for (id, may_move) in [(7, false), (-7, false), (0x694d_7a3c_5e1f_0b07, true)] {
            grant(&gateway, id, 3_600).await.unwrap();
            let key = acquire(&gateway, Line::Election, "e", id).await.unwrap();
            let created = tickets(&site.operator, "e").await[0] as i64;
            assert_eq!(proclaim(&key, created, id).await, Some(true), "{id}");
            assert_eq!(proclaim(&key, created + 1, resumed).await, Some(false), "{id}");
            for lease in [resumed, 0] {
                assert_eq!(proclaim(&key, created, lease).await, may_move.then_some(true), "{id}");
                assert_eq!(
                    site.operator.wait_queue("e").leader().await.unwrap().0.expect("it still leads").key,
                    key
                );
            }
            site.operator.delete(key).await.unwrap();
        }

        // A nested transaction is checked too.
        let key = acquire(&gateway, Line::Election, "e", 7).await.unwrap();
        let inner = transaction(&key, tickets(&site.operator, "e").await[0] as i64, resumed);
        let success = vec![api::RequestOp { request: Some(api::request_op::Request::RequestTxn(inner)) }];
        let outer = api::TxnRequest { success, ..Default::default() };
        gateway.unary::<_, ()>("/etcdserverpb.KV/Txn", outer).await.unwrap_err();
        site.operator.delete(key).await.unwrap();

        // An ordinary key may have a number as its name.
        let created = site.operator.put("e/7", "data").await.unwrap().value.0 as i64 + 1;
        assert_eq!(proclaim(&"e/7".into(), created, resumed).await, Some(true));
    });
}

#[test]
fn close_notifies_holders_and_then_revokes_the_leases_that_the_client_renews() {
    for_seeds(async || {
        let site = Site::open(Daemons::prepare("queue-close", (1, 1, 1), "")).await;
        let (client, operator) = (site.host(0, DEADLINE).await.library, &site.operator);
        let (lock, leader) =
            (client.lock("a", TTL).await.unwrap(), client.elect("b", "me", TTL).await.unwrap());
        let (lease, granted) = (client.lease(TTL).await.unwrap(), client.grant(TTL).await.unwrap());
        let mut waiter = client.lock("a", TTL).boxed_local();
        wait_for_tickets(&site, "a", 2, &mut waiter).await;

        let mut closing = client.close().boxed_local();
        assert!((&mut closing).now_or_never().is_none());
        // The runtime has one thread, so nothing was sent yet.
        assert!(lock.lost().now_or_never().and(leader.lost().now_or_never()).is_some() && lease.is_lost());
        closing.await.unwrap();
        assert_eq!(Vec::from_iter(operator.leases().await.unwrap().iter().map(|left| left.lease)), [granted]);
        in_time("the lease's end", lease.ended()).await;
        assert_eq!(waiter.await.unwrap_err(), RecipeError::Call(Failure::Closed.into()));
    });
}

#[test]
fn a_leader_of_before_changes_nothing_of_its_successor() {
    for_seeds(async || {
        let site = Site::open(Daemons::prepare("successor", (1, 1, 1), "")).await;
        let gateway = site.host(0, DEADLINE).await.gateway;
        let lease = grant(&gateway, 0, 3_600).await.unwrap();
        let campaign = async |value: &'static str| {
            let ask = election::CampaignRequest { name: "e".into(), lease, value: value.into() };
            gateway
                .unary::<_, election::CampaignResponse>("/v3electionpb.Election/Campaign", ask)
                .await
                .unwrap()
                .leader
        };
        let resign = |leader| {
            gateway.unary::<_, ()>("/v3electionpb.Election/Resign", election::ResignRequest { leader })
        };
        let proclaim = |leader| {
            gateway.unary::<_, ()>(
                "/v3electionpb.Election/Proclaim",
                election::ProclaimRequest { leader, value: "news".into() },
            )
        };
        let leads = async |value: &str| {
            let record = site.operator.wait_queue("e").leader().await.unwrap().0.unwrap().record;
            assert_eq!((text(&record.value), record.lease.is_some()), (value.into(), true));
        };
        let old = campaign("first").await;
        resign(old.clone()).await.unwrap();
        let new = campaign("second").await;
        assert_eq!(campaign("third").await, new, "a repeated campaign keeps its ticket");
        proclaim(old.clone()).await.unwrap_err();
        resign(old).await.unwrap();
        leads("third").await;
        proclaim(new).await.unwrap();
        leads("news").await;
    });
}

#[test]
fn a_waiter_that_gives_up_before_its_ticket_is_reported_leaves_no_key() {
    for_seeds(async || {
        let site = Site::open(Daemons::prepare("leaving-early", (1, 1, 1), "")).await;
        let host = site.host(0, DEADLINE).await;
        // The ticket is created, but the gateway hasn't got the reply.
        let _first = site.operator.lock("early", DEADLINE * 10).await.unwrap();
        let lease = grant(&host.gateway, 0, TTL_S as i64).await.unwrap();
        site.hears(HOSTS[0], Conditions { delay_ms: 250, ..Conditions::default() });
        let request = lock::LockRequest { name: "early".into(), lease };
        wait_for_tickets(&site, "early", 2, host.gateway.unary::<_, ()>("/v3lockpb.Lock/Lock", request))
            .await;
        wait_for_tickets(&site, "early", 1, std::future::pending::<()>()).await;
    });
}
