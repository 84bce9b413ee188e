//! Locks where real programs, signals and runtimes matter.

use std::time::Duration;

use futures::future::join_all;
use rustix::process::Signal;
use synod_client::rights::{ROOT, RightsChange};
use synod_client::{Client, Options};
use synod_supervisor::network::Conditions;
use synod_tests::{DEADLINE, Daemons, signal};

use super::gateway::grant;
use super::library::tickets;
use super::site::{HOSTS, Site};
use super::waiting::{TTL, TTL_S, acquire, outlast, wait_for_tickets};
use super::{AGAIN, EntryPoint, LINES, Line, until};

#[tokio::test]
async fn waiters_leave_the_queue_when_their_gateway_stops_or_their_rights_end() {
    let mut site = Site::open(Daemons::prepare("queue-stop", (1, 1, 1), "")).await;
    let gateways = [site.host(0, DEADLINE).await.gateway, site.host(1, DEADLINE).await.gateway];
    let (_holder, mut waiters) = (site.operator.lock("job", TTL).await.unwrap(), Vec::new());
    acquire(&gateways[0], Line::Lock, "held", grant(&gateways[0], 0, TTL_S as i64).await.unwrap())
        .await
        .unwrap();
    for gateway in &gateways {
        for line in LINES {
            let mut waiter = gateway.hold(line, "job", TTL_S);
            wait_for_tickets(&site, "job", waiters.len() + 2, &mut waiter).await;
            waiters.push(waiter);
        }
    }
    signal(site.gateways[0].process.id(), Signal::TERM);
    until("the gateway's end", async || site.gateways[0].process.try_wait().unwrap()).await;
    assert_eq!(tickets(&site.operator, "job").await.len(), 3, "its waiters are still in the queue");
    assert_eq!(tickets(&site.operator, "held").await.len(), 1, "a reported lock outlives its gateway");

    let (user, role) = (|| ROOT.to_string(), ROOT.to_string());
    for change in
        [RightsChange::AddUser { user: user(), password: None }, RightsChange::Give { user: user(), role }]
    {
        site.operator.change_rights(change).await.unwrap();
    }
    site.operator.require_login(true).await.unwrap();
    drop(waiters);
    wait_for_tickets(&site, "job", 1, std::future::pending::<()>()).await;
}

/// Runs a program as `#[tokio::main]` does.
async fn in_own_runtime<F: Future<Output = ()>>(main: impl FnOnce() -> F + Send + 'static) {
    let runtime = || tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    tokio::task::spawn_blocking(move || runtime().block_on(async { main().await })).await.unwrap();
}

#[tokio::test]
async fn a_caller_without_timers_acquires_a_lock() {
    let daemons = Daemons::formed("queue-timers", (1, 1, 1)).await;
    let client = daemons.client();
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
    drop(until("a lease", async || hasty.lease(TTL).await.ok()).await);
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
