//! The wait queue of locks and elections: which keys count, who removes them, and who is notified.
//!
//! No lease expires during these tests, so a key that goes was removed by somebody.

use std::time::Duration;

use anyhow::Result;
use bytes::Bytes;
use futures::FutureExt;
use futures::future::join_all;
use rustix::process::Signal;
use synod_client::rights::{Change, ROOT};
use synod_client::{Client, Failure, LeaseId, Options, ProposerId, RecipeError};
use synod_gateway::api::{etcdserverpb as api, v3electionpb as election, v3lockpb as lock};
use synod_gateway::etcd_client::EtcdClient;
use synod_supervisor::network::Conditions;
use synod_tests::{DEADLINE, Daemons};
use tokio::time::timeout;

use super::cancellation::wait_for_tickets;
use super::gateway::grant;
use super::lease_renewal::outlast;
use super::library::tickets;
use super::site::{HOSTS, Site, signal};
use super::{AGAIN, End, EntryPoint, LINES, Line, in_time, text, until};

pub(super) const TTL_S: u64 = 3_600;
const TTL: Duration = Duration::from_secs(TTL_S);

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

async fn open(name: &str) -> (Site, [EtcdClient; 2]) {
    let site = Site::open(Daemons::prepare(name, (1, 1, 1), "")).await;
    let gateways = [site.host(0, DEADLINE).await.gateway, site.host(1, DEADLINE).await.gateway];
    (site, gateways)
}

async fn new_lease(gateway: &EtcdClient) -> i64 {
    grant(gateway, 0, TTL_S as i64).await.unwrap()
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

async fn until_queued(site: &Site, name: &str, count: usize) {
    wait_for_tickets(site, name, count, std::future::pending::<()>()).await;
}

#[tokio::test]
async fn a_holder_that_calls_again_and_gives_up_keeps_its_key() {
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
}

#[tokio::test]
async fn of_two_calls_with_one_lease_either_or_both_may_give_up() {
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
                let daemons = site.daemons.nodes().into_iter();
                site.network.set(daemons.map(|to| (HOSTS[0], to)), Conditions::SILENT);
            }
            let (stays, leaves) = if leaving == "adopter" { (creator, adopter) } else { (adopter, creator) };
            drop(leaves);
            if leaving != "creator-late" {
                tokio::join!(settle(&one), settle(&other));
            }
            holder.unlock().await.unwrap();
            let key = in_time(name, stays).await.unwrap();
            site.network
                .set(site.daemons.nodes().into_iter().map(|to| (HOSTS[0], to)), Conditions::default());
            settle(&one).await;
            assert!(
                site.operator.get(key).await.unwrap().value.is_some(),
                "{name}: the holder's key is gone"
            );
        }
    }
}

#[tokio::test]
async fn a_waiter_that_gives_up_in_an_outage_leaves_the_queue_after_it() {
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
    site.start(ProposerId(1).into());
    until_queued(&site, "job", 1).await;
}

#[tokio::test]
async fn waiters_leave_the_queue_when_their_gateway_stops_or_their_rights_end() {
    let (mut site, gateways) = open("queue-stop").await;
    let (_holder, mut waiters) = (site.operator.lock("job", TTL).await.unwrap(), Vec::new());
    acquire(&gateways[0], Line::Lock, "held", new_lease(&gateways[0]).await).await.unwrap();
    for gateway in &gateways {
        for line in LINES {
            let mut waiter = gateway.hold(line, "job", TTL_S);
            wait_for_tickets(&site, "job", waiters.len() + 2, &mut waiter).await;
            waiters.push(waiter);
        }
    }
    signal(site.gateways[0].child.id().unwrap(), Signal::TERM);
    in_time("the gateway's end", site.gateways[0].child.wait()).await.unwrap();
    assert_eq!(tickets(&site.operator, "job").await.len(), 3, "its waiters are still in the queue");
    assert_eq!(tickets(&site.operator, "held").await.len(), 1, "a reported lock outlives its gateway");

    let (user, role) = (|| ROOT.to_string(), ROOT.to_string());
    for change in [Change::AddUser { user: user(), password: None }, Change::Give { user: user(), role }] {
        site.operator.change_rights(change).await.unwrap();
    }
    site.operator.require_login(true).await.unwrap();
    drop(waiters);
    until_queued(&site, "job", 1).await;
}

#[tokio::test]
async fn holders_and_waiters_hear_that_their_key_is_deleted_overwritten_or_revoked() {
    let site = Site::open(Daemons::prepare("queue-lost", (1, 1, 1), "")).await;
    let (host, operator) = (site.host(0, DEADLINE).await, &site.operator);
    let overwritten = std::cell::RefCell::new(Vec::<Bytes>::new());
    let remove = async |how: &str, name: &str, token: u64| {
        let mut list = operator.list(synod_client::KeyRange::prefix(format!("{name}/")));
        while let Some(found) = list.next().await.unwrap() {
            match how {
                _ if found.record.stamp.created.0 != token => {}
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

#[tokio::test]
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

#[tokio::test]
async fn keys_as_etcds_recipes_write_them_hold_the_lock() {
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
    let rev = tickets(&site.operator, "e").await[0] as i64 + 1;
    for (named, is_done) in [(0, true), (first as i64, false), (second as i64, true)] {
        let leader = Some(election::LeaderKey { name: "e".into(), key: key.clone(), rev, lease: named });
        let request = election::ProclaimRequest { leader, value: "news".into() };
        assert_eq!(gateway.unary::<_, ()>("/v3electionpb.Election/Proclaim", request).await.is_ok(), is_done);
        let record = site.operator.wait_queue("e").leader().await.unwrap().0.unwrap().record;
        assert_eq!((text(&record.value), record.lease), ("news".into(), Some(lease(second))));
    }
}

#[tokio::test]
async fn close_notifies_holders_and_then_revokes_the_leases_that_the_client_renews() {
    let site = Site::open(Daemons::prepare("queue-close", (1, 1, 1), "")).await;
    let (client, operator) = (site.host(0, DEADLINE).await.library, &site.operator);
    let (lock, leader) = (client.lock("a", TTL).await.unwrap(), client.elect("b", "me", TTL).await.unwrap());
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
}

/// Runs a program as `#[tokio::main]` does.
async fn in_own_runtime<F: Future<Output = ()>>(main: impl FnOnce() -> F + Send + 'static) {
    let runtime = || tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    tokio::task::spawn_blocking(move || runtime().block_on(async { main().await })).await.unwrap();
}

#[tokio::test]
async fn a_caller_without_timers_acquires_a_lock() {
    let daemons = Daemons::formed("queue-timers", (1, 1, 1)).await;
    let client = Client::connect(daemons.cluster.clone(), Options { deadline: DEADLINE });
    let (line, lease) = (client.wait_queue("a"), client.grant(TTL).await.unwrap());
    let runtime = || tokio::runtime::Builder::new_current_thread().build().unwrap();
    let acquired = tokio::task::spawn_blocking(move || runtime().block_on(line.acquire(lease, None)));
    assert_eq!(acquired.await.unwrap().unwrap().0.key, client.wait_queue("a").key(lease));
}

#[tokio::test]
async fn the_end_of_main_releases_locks() {
    let daemons = Daemons::formed("queue-main", (1, 1, 1)).await;
    let (cluster, options) = (daemons.cluster.clone(), Options { deadline: DEADLINE });
    let operator = Client::connect(cluster.clone(), options);
    in_own_runtime(async move || {
        let client = Client::connect(cluster, options);
        let (_lock, leader) =
            (client.lock("a", TTL).await.unwrap(), client.elect("b", "", TTL).await.unwrap());
        tokio::spawn(async move { leader.lost().await });
        client.grant(TTL).await.unwrap();
    })
    .await;
    until("the revocations", async || (operator.leases().await.unwrap().len() == 1).then_some(())).await;
    assert_eq!((operator.leader("a").await, operator.leader("b").await), (Ok(None), Ok(None)));
}

#[tokio::test]
async fn d24_renewals_have_neither_the_runtime_nor_the_deadline_of_the_first_caller() {
    let site = Site::open(Daemons::prepare("queue-renewals", (1, 1, 1), "")).await;
    let clients = [site.host(0, DEADLINE).await.library, site.host(0, DEADLINE).await.library];
    let first = clients[0].clone();
    in_own_runtime(async move || drop(first.lease(TTL).await.unwrap())).await;
    let hasty = clients[1].with_deadline(4 * AGAIN);
    until("a lease", async || hasty.lease(TTL).await.ok()).await;
    site.hears(HOSTS[0], Conditions { delay_ms: 250, ..Conditions::default() });
    join_all(clients.iter().map(async |client| {
        let lock = client.lock(format!("{client:p}"), Duration::from_secs(4)).await.unwrap();
        tokio::select! {
            () = lock.lost() => panic!("D24: the lock isn't renewed"),
            () = outlast(&site.operator) => {}
        }
    }))
    .await;
}
